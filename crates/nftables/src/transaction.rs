// SPDX-License-Identifier: Apache-2.0
//! An atomic nftables transaction, sent as one netlink batch.

mod modules;

use std::io;
use std::net::IpAddr;
use std::os::fd::{AsRawFd as _, OwnedFd};

use netlink_bindings::nftables::{self, Nfgenmsg};
use netlink_bindings::traits::{NetlinkChained as _, Pusher};
use netlink_bindings::utils::{finalize_nested_header, push_nested_header};
use nix::errno::Errno;
use nix::sys::socket::{MsgFlags, SockFlag, recv, send, setsockopt, sockopt};

pub(crate) use self::modules::UsedModules;
use super::{NftError, encode_comment, hook_number, inet};
use crate::expression::{Expression, lower_in};
use crate::model::{BaseChain, Family, Rule, Table};

/// Socket buffer space for one step or its ACK, with a margin.
const BUFFER_PER_STEP: usize = 2048;
/// Fits an error reply with the longest message that it may quote.
const MAX_REPLY_SIZE: usize = 128 << 10;
/// The name of the table and the chain in [`Transaction::trial`].
const TRIAL: &str = "culvert-trial";
const NFTA_LIST_ELEM: u16 = 1;
const NLMSG_HEADER: usize = 16;
// The kernel stores these for the nft tool.
const NFT_TYPE_IPV4_ADDR: u32 = 7;
const NFT_TYPE_IPV6_ADDR: u32 = 8;

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum PutMode {
    /// Flush the table's chains and refill them.
    InPlace,
    /// Delete and re-create the table.
    Recreate,
}

#[derive(Clone, Copy)]
pub(crate) struct ChainPath<'a> {
    pub(crate) family: &'a Nfgenmsg,
    pub(crate) table: &'a str,
    pub(crate) chain: &'a str,
}

/// A batch of netlink messages, each with a description for error reports.
pub(crate) struct Transaction {
    chain: nftables::Chained<'static>,
    steps: Vec<(String, Vec<u8>)>,
    modules: UsedModules,
}

impl Default for Transaction {
    fn default() -> Self {
        let mut chain = nftables::Chained::new(1);
        chain.request().op_batch_begin_do(&batch());
        Self {
            chain,
            steps: Vec::new(),
            modules: UsedModules::default(),
        }
    }
}

impl Transaction {
    fn record_step(&mut self, start: usize, describe: impl FnOnce() -> String) {
        let payload = self.chain.buf()[start..].to_vec();
        self.steps.push((describe(), payload));
    }

    /// Where the payload of the next message will start.
    fn next_offset(&self) -> usize {
        let length = self.chain.buf().len();
        length.next_multiple_of(4) + NLMSG_HEADER
    }

    fn add_table(&mut self, name: &str) {
        let start = self.next_offset();
        self.chain
            .request()
            .set_create()
            .op_newtable_do(&inet())
            .encode()
            .push_name_bytes(name.as_bytes());
        self.record_step(start, || format!("creating table {name}"));
    }

    /// The table belongs to the socket that commits the transaction.
    pub(crate) fn add_owned_table(&mut self, table: &Table) {
        let start = self.next_offset();
        self.chain
            .request()
            .set_create()
            .op_newtable_do(&inet())
            .encode()
            .push_name_bytes(table.name.as_bytes())
            .push_flags(nftables::TableFlags::Owner as u32);
        self.record_step(start, || {
            format!("creating table {} with an owner", table.name)
        });
        self.fill_table(table);
    }

    pub(crate) fn delete_table(&mut self, name: &str) {
        let start = self.next_offset();
        self.chain
            .request()
            .op_deltable_do(&inet())
            .encode()
            .push_name_bytes(name.as_bytes());
        self.record_step(start, || format!("deleting table {name}"));
    }

    pub(crate) fn delete_rule(&mut self, family: &Nfgenmsg, table: &str, chain: &str, handle: u64) {
        let start = self.next_offset();
        self.chain
            .request()
            .op_delrule_do(family)
            .encode()
            .push_table_bytes(table.as_bytes())
            .push_chain_bytes(chain.as_bytes())
            .push_handle(handle);
        self.record_step(start, || {
            format!("deleting a rule of chain {chain} of table {table}")
        });
    }

    pub(crate) fn delete_chain(&mut self, family: &Nfgenmsg, table: &str, chain: &str) {
        let start = self.next_offset();
        self.chain
            .request()
            .op_delchain_do(family)
            .encode()
            .push_table_bytes(table.as_bytes())
            .push_name_bytes(chain.as_bytes());
        self.record_step(start, || format!("deleting chain {chain} of table {table}"));
    }

    pub(crate) fn put_table(&mut self, table: &Table, mode: PutMode) {
        self.add_table(table.name);
        if mode == PutMode::Recreate {
            self.delete_table(table.name);
            self.add_table(table.name);
        } else {
            self.flush_rules(table.name);
        }
        self.fill_table(table);
    }

    fn fill_table(&mut self, table: &Table) {
        for set in &table.sets {
            self.add_set(table.name, set.name, set.family);
        }
        // All chains before the first rule, since rules jump.
        for chain in &table.chains {
            self.add_chain(table.name, chain.name, chain.base);
        }
        for chain in &table.chains {
            let path = ChainPath {
                family: &inet(),
                table: table.name,
                chain: chain.name,
            };
            for (index, rule) in chain.rules.iter().enumerate() {
                self.append_rule(path, index, rule, None);
            }
        }
    }

    /// `index` is the rule's position in the plan, for error reports.
    pub(crate) fn append_rule(
        &mut self,
        path: ChainPath<'_>,
        index: usize,
        rule: &Rule,
        comment: Option<&str>,
    ) {
        let start = self.next_offset();
        self.append_expressions(path, lower_in(path.family.nfgen_family, rule), comment);
        self.record_step(start, || {
            let ChainPath { table, chain, .. } = path;
            format!(
                "adding rule {} to chain {chain} of table {table}: {rule}",
                index + 1
            )
        });
    }

    fn append_expressions(
        &mut self,
        path: ChainPath<'_>,
        rule: Vec<Expression>,
        comment: Option<&str>,
    ) {
        let ChainPath {
            family,
            table,
            chain,
        } = path;
        let mut request = self
            .chain
            .request()
            .set_create()
            .set_append()
            .op_newrule_do(family);
        let mut attributes = request
            .encode()
            .push_table_bytes(table.as_bytes())
            .push_chain_bytes(chain.as_bytes());
        if let Some(comment) = comment {
            attributes = attributes.push_userdata(&encode_comment(comment));
        }

        let mut expressions = attributes.nested_expressions();
        let buffer = expressions.as_vec_mut();
        for expression in rule {
            let element = push_nested_header(buffer, NFTA_LIST_ELEM);
            expression.encode(buffer);
            finalize_nested_header(buffer, element);
            self.modules.add_expression(expression);
        }
    }

    /// The kernel's first error for a chain with one rule. The batch has no end, so the kernel discards it.
    fn trial(base: Option<BaseChain>, rule: Vec<Expression>) -> Option<Errno> {
        let mut transaction = Self::default();
        transaction.add_table(TRIAL);
        transaction.add_chain(TRIAL, TRIAL, base);
        let path = ChainPath {
            family: &inet(),
            table: TRIAL,
            chain: TRIAL,
        };
        transaction.append_expressions(path, rule, None);

        let messages = transaction.chain.finalize();
        let (errno, _) = exchange(messages.payload(), 3).ok()??;
        Some(errno)
    }

    fn flush_rules(&mut self, table: &str) {
        let start = self.next_offset();
        self.chain
            .request()
            .op_delrule_do(&inet())
            .encode()
            .push_table_bytes(table.as_bytes());
        self.record_step(start, || format!("emptying table {table}"));
    }

    pub(crate) fn flush_chain(&mut self, table: &str, chain: &str) {
        let start = self.next_offset();
        self.chain
            .request()
            .op_delrule_do(&inet())
            .encode()
            .push_table_bytes(table.as_bytes())
            .push_chain_bytes(chain.as_bytes());
        self.record_step(start, || format!("emptying chain {chain} of table {table}"));
    }

    pub(crate) fn delete_set(&mut self, table: &str, set: &str) {
        let start = self.next_offset();
        self.chain
            .request()
            .op_delset_do(&inet())
            .encode()
            .push_table_bytes(table.as_bytes())
            .push_name_bytes(set.as_bytes());
        self.record_step(start, || format!("deleting set {set} of table {table}"));
    }

    pub(crate) fn add_chain(&mut self, table: &str, chain: &str, base: Option<BaseChain>) {
        let start = self.next_offset();
        {
            let mut request = self.chain.request().set_create().op_newchain_do(&inet());
            let attributes = request
                .encode()
                .push_table_bytes(table.as_bytes())
                .push_name_bytes(chain.as_bytes());
            if let Some(base) = base {
                self.modules.add_chain(base);
                attributes
                    .nested_hook()
                    .push_num(hook_number(base.hook))
                    .push_priority(base.priority)
                    .end_nested()
                    .push_type_bytes(base.kind.name().as_bytes());
            }
        }
        self.record_step(start, || format!("creating chain {chain} of table {table}"));
    }

    pub(crate) fn add_set(&mut self, table: &str, set: &str, family: Family) {
        let (kind, length) = match family {
            Family::V4 => (NFT_TYPE_IPV4_ADDR, 4),
            Family::V6 => (NFT_TYPE_IPV6_ADDR, 16),
        };
        let start = self.next_offset();
        self.chain
            .request()
            .set_create()
            .op_newset_do(&inet())
            .encode()
            .push_table_bytes(table.as_bytes())
            .push_name_bytes(set.as_bytes())
            .push_key_type(kind)
            .push_key_len(length)
            .push_id(length);
        self.record_step(start, || format!("creating set {set} of table {table}"));
    }

    pub(crate) fn add_elements(&mut self, table: &str, set: &str, members: &[(&IpAddr, &String)]) {
        let start = self.next_offset();
        {
            let mut request = self.chain.request().set_create().op_newsetelem_do(&inet());
            let mut list = request
                .encode()
                .push_table_bytes(table.as_bytes())
                .push_set_bytes(set.as_bytes())
                .nested_elements();
            for (address, owner) in members {
                let mut element = list
                    .nested_elem()
                    .nested_key()
                    .push_value(&octets(**address))
                    .end_nested();
                if !owner.is_empty() {
                    element = element.push_userdata(&encode_comment(owner));
                }
                list = element.end_nested();
            }
        }
        self.record_step(start, || {
            format!(
                "adding {} addresses to set {set} of table {table}",
                members.len()
            )
        });
    }

    pub(crate) fn delete_elements(
        &mut self,
        table: &str,
        set: &str,
        members: &[(&IpAddr, &String)],
    ) {
        let start = self.next_offset();
        {
            let mut request = self.chain.request().op_delsetelem_do(&inet());
            let mut list = request
                .encode()
                .push_table_bytes(table.as_bytes())
                .push_set_bytes(set.as_bytes())
                .nested_elements();
            for (address, _) in members {
                list = list
                    .nested_elem()
                    .nested_key()
                    .push_value(&octets(**address))
                    .end_nested()
                    .end_nested();
            }
        }
        self.record_step(start, || {
            format!(
                "removing {} addresses from set {set} of table {table}",
                members.len()
            )
        });
    }

    pub(crate) fn commit(self) -> Result<(), NftError> {
        self.commit_with(exchange)
    }

    pub(crate) fn commit_with(
        mut self,
        exchange: impl FnOnce(&[u8], usize) -> nix::Result<Option<(Errno, Vec<u8>)>>,
    ) -> Result<(), NftError> {
        if self.steps.is_empty() {
            return Ok(());
        }
        self.chain.request().op_batch_end_do(&batch());
        let messages = self.chain.finalize();
        let (errno, rejected) = match exchange(messages.payload(), self.steps.len()) {
            Ok(None) => return Ok(()),
            Ok(Some(error)) => error,
            Err(errno) => (errno, Vec::new()),
        };
        if errno == Errno::ENOENT
            && let missing = self.modules.missing()
            && !missing.is_empty()
        {
            return Err(NftError::MissingModules(missing));
        }
        Err(NftError::Rejected {
            operation: failed_step(&self.steps, &rejected),
            cause: io::Error::from(errno).to_string(),
        })
    }
}

/// Sends a batch, and returns the kernel's first error with the message that it quotes. Uses its own socket, because
/// the batch and all its ACKs must fit into the buffers at once, and the library's buffers fit only about 250 steps.
pub(crate) fn exchange(batch: &[u8], steps: usize) -> nix::Result<Option<(Errno, Vec<u8>)>> {
    exchange_on(&crate::socket::open(SockFlag::empty())?, batch, steps)
}

/// After an error, further replies may be left in the socket.
pub(crate) fn exchange_on(
    netlink: &OwnedFd,
    batch: &[u8],
    steps: usize,
) -> nix::Result<Option<(Errno, Vec<u8>)>> {
    let buffer_size = MAX_REPLY_SIZE + batch.len() + steps * BUFFER_PER_STEP;
    // Fails in a user namespace, where probes are not tagged and the default size is enough.
    _ = setsockopt(netlink, sockopt::SndBufForce, &buffer_size);
    _ = setsockopt(netlink, sockopt::RcvBufForce, &buffer_size);
    send(netlink.as_raw_fd(), batch, MsgFlags::empty())?;
    // The kernel has processed the batch by now. Each reply is a header, an errno or 0, and the quoted request.
    let mut buffer = vec![0; MAX_REPLY_SIZE];
    loop {
        let length = match recv(netlink.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT) {
            Err(Errno::EAGAIN) => return Ok(None),
            received => received?,
        };
        let body = buffer.get(NLMSG_HEADER..length).unwrap_or_default();
        let (error, quoted) = body.split_first_chunk().ok_or(Errno::EBADMSG)?;
        let error = i32::from_ne_bytes(*error);
        if error != 0 {
            let rejected = quoted.get(NLMSG_HEADER..).unwrap_or_default();
            return Ok(Some((
                Errno::from_raw(error.saturating_neg()),
                rejected.to_vec(),
            )));
        }
    }
}

/// Finds the step that failed by matching the message that the kernel quotes.
fn failed_step(steps: &[(String, Vec<u8>)], rejected: &[u8]) -> String {
    steps
        .iter()
        .filter(|(_, payload)| rejected.starts_with(payload))
        // A message may begin with the bytes of a shorter one.
        .max_by_key(|(_, payload)| payload.len())
        .map_or_else(
            || format!("a transaction of {} steps", steps.len()),
            |(description, _)| description.clone(),
        )
}

fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

fn batch() -> Nfgenmsg {
    let mut header = Nfgenmsg::new();
    header.set_res_id(libc::NFNL_SUBSYS_NFTABLES as u16);
    header
}
