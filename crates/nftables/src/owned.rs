// SPDX-License-Identifier: Apache-2.0
//! Tables that belong to a netlink socket. No other program can change them, `nft flush ruleset` skips them, and the kernel
//! removes them when the socket closes. They need Linux 5.12.

use std::os::fd::OwnedFd;

use nix::sys::socket::SockFlag;

use crate::model::Table;
use crate::transaction::Transaction;
use crate::{NftError, fib};

/// The tables exist for as long as this does.
#[derive(Debug, Default)]
pub struct OwnedTables {
    socket: Option<OwnedFd>,
    tables: Vec<Table>,
}

impl OwnedTables {
    /// Replaces the tables in one transaction.
    ///
    /// # Errors
    /// If the kernel refuses them. None is left then, and the same tables are not tried again.
    pub fn replace(&mut self, tables: Vec<Table>) -> Result<(), NftError> {
        if tables == self.tables {
            return Ok(());
        }
        let before = std::mem::replace(&mut self.tables, tables);

        let mut transaction = Transaction::default();
        let socket = match self.socket.take() {
            Some(socket) => {
                for table in &before {
                    transaction.delete_table(table.name);
                }
                socket
            }
            None => crate::socket::open(SockFlag::empty()).map_err(|errno| NftError::Rejected {
                operation: "opening a socket".to_owned(),
                cause: errno.to_string(),
            })?,
        };
        for table in &*fib::for_this_kernel(&self.tables)? {
            transaction.add_owned_table(table);
        }
        transaction
            .commit_with(|batch, steps| crate::transaction::exchange_on(&socket, batch, steps))?;
        self.socket = Some(socket);
        Ok(())
    }
}
