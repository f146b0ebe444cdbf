// SPDX-License-Identifier: Apache-2.0
//! `redirect machine watch`: restores the rules and routes that `apply` has installed, as soon as the kernel reports a change.
//!
//! It also holds a copy of the tables that a firewall's `flush ruleset` cannot remove, so that traffic stays captured until then.
//! The originals must outlive this process, and `apply` must be able to change them, so they have no owner.
//!
//! It decides nothing again. In the middle of a firewall reload, `apply` would find no firewall and open the tunnel port.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::IpAddr;
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd};
use std::time::{Duration, Instant};

use anyhow::Context as _;
use capture::Netns;
use capture::contract::{
    BRIDGES_TABLE, CONNECTION_MARK, DIVERTED_MARK, INBOUND_HBONE_PORT, PACKET_MARK,
};
use nftables::ApplyOutcome;
use nftables::conntrack::{self, TrackedFlow, Tuple};
use nftables::model::Table;
use nftables::owned::OwnedTables;
use nix::errno::Errno;
use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::socket::{
    self, AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType,
};

use super::applied::{self, AppliedOptions};
use super::host;
use crate::rules::plan::{Families, MachineOptions, POD_TABLES};
use crate::rules::routes;

/// The kernel removes some routes without a notification.
const CHECK_INTERVAL_MILLIS: u16 = 10_000;

/// Bounds the backoff while repairs fail, or another program keeps undoing them.
const MAX_BACKOFF: Duration = Duration::from_secs(1);

#[expect(
    clippy::disallowed_methods,
    reason = "this command has no async runtime"
)]
pub(super) fn run() -> anyhow::Result<Infallible> {
    let netns = Netns::resident().context("own network namespace")?;
    let changes = Changes::subscribe().context("subscribing to changes of rules and routes")?;
    let applied = AppliedOptions::lock(&netns).and_then(|applied| applied.read());
    match applied.context(applied::DIRECTORY)? {
        Some(_) => eprintln!("watching the capture rules"),
        None => eprintln!("there is nothing to restore until `redirect machine apply` has run"),
    }

    let mut copies = OwnedTables::default();
    let mut backoff = Duration::ZERO;
    loop {
        let start = Instant::now();
        match restore(&netns, &mut copies) {
            Ok(restored) if restored.is_empty() => {
                // A machine with constant changes of its own must not keep a CPU busy.
                std::thread::sleep(start.elapsed());
                changes.wait().context("waiting for changes")?;
                backoff = Duration::ZERO;
                continue;
            }
            Ok(restored) => eprintln!("restored {}", restored.join(", ")),
            Err(error) => eprintln!("error: failed to restore the capture rules: {error:#}"),
        }
        std::thread::sleep(backoff);
        backoff = (2 * backoff).clamp(Duration::from_millis(1), MAX_BACKOFF);
    }
}

/// Returns what had to be restored.
fn restore(netns: &Netns, copies: &mut OwnedTables) -> anyhow::Result<Vec<&'static str>> {
    let applied = AppliedOptions::lock(netns).context(applied::DIRECTORY)?;
    let Some(options) = applied.read().context(applied::DIRECTORY)? else {
        *copies = OwnedTables::default();
        return Ok(Vec::new());
    };
    let plan = host::plan(&options);
    let tables = plan.tables.iter().cloned().zip(host::COPIED_TABLES);
    let tables = tables.map(|(table, name)| Table { name, ..table });
    if let Err(error) = copies.replace(tables.collect()) {
        eprintln!(
            "warning: a firewall reload will interrupt the capture, because tables with an owner need Linux 5.12: {error}"
        );
    }

    let mut restored = Vec::new();
    if nftables::apply(&plan.tables, &POD_TABLES)? != ApplyOutcome::Unchanged {
        reset_uncaptured(netns, &options).context("resetting uncaptured connections")?;
        restored.push("the capture rules");
    }
    if nftables::apply(&[host::bridges()?], &[BRIDGES_TABLE])? != ApplyOutcome::Unchanged {
        restored.push("the rules for bridges");
    }
    if routes::apply(&plan.routing)? == routes::SyncOutcome::Changed {
        restored.push("the routes");
    }
    Ok(restored)
}

/// A connection that began while the rules were gone is plaintext, and has passed no policy. Without its conntrack entry, its
/// next packet goes to ztunnel's port, and the kernel answers with a reset.
fn reset_uncaptured(netns: &Netns, options: &MachineOptions) -> std::io::Result<()> {
    let own = netns.addresses()?;
    conntrack::delete_tcp_flows(|flow| bypasses_ztunnel(flow, &own, options))
}

fn bypasses_ztunnel(flow: TrackedFlow, own: &BTreeSet<IpAddr>, options: &MachineOptions) -> bool {
    let Tuple {
        source,
        destination,
    } = flow.original;
    let is_marked = [DIVERTED_MARK, CONNECTION_MARK, PACKET_MARK]
        .iter()
        .any(|mark| flow.mark & mark.mask == mark.value);
    let is_redirected = flow.reply.source.ip().is_loopback();
    if is_marked
        || is_redirected
        || destination.port() == INBOUND_HBONE_PORT
        || (source.is_ipv6() && options.families == Families::V4)
    {
        return false;
    }

    match [source, destination].map(|end| end.ip().is_loopback() || own.contains(&end.ip())) {
        [false, true] => !options.inbound.contains(source.ip(), destination.port()),
        // An inbound connection from before the first capture, such as an SSH session, may be tracked in this direction.
        [true, false] => {
            !options
                .outbound
                .contains(destination.ip(), destination.port())
                && !options.inbound.contains(destination.ip(), source.port())
        }
        // It is forwarded, or stays on the machine.
        _ => false,
    }
}

/// The kernel's notifications about nftables, routing rules and routes.
struct Changes([OwnedFd; 2]);

impl Changes {
    fn subscribe() -> nix::Result<Self> {
        let subscribe = |protocol: SockProtocol, groups: &[u32]| -> nix::Result<OwnedFd> {
            let flags = SockFlag::SOCK_CLOEXEC | SockFlag::SOCK_NONBLOCK;
            let socket = socket::socket(AddressFamily::Netlink, SockType::Raw, flags, protocol)?;
            let mask = groups.iter().map(|group| 1 << (group - 1)).sum();
            socket::bind(socket.as_raw_fd(), &NetlinkAddr::new(0, mask))?;
            Ok(socket)
        };
        let routing = [
            libc::RTNLGRP_IPV4_RULE,
            libc::RTNLGRP_IPV6_RULE,
            libc::RTNLGRP_IPV4_ROUTE,
            libc::RTNLGRP_IPV6_ROUTE,
        ];
        Ok(Self([
            subscribe(
                SockProtocol::NetlinkNetFilter,
                &[libc::NFNLGRP_NFTABLES as u32],
            )?,
            subscribe(SockProtocol::NetlinkRoute, &routing)?,
        ]))
    }

    /// Waits for a change since the last call, or for the next periodic check.
    fn wait(&self) -> nix::Result<()> {
        let mut sockets = self
            .0
            .each_ref()
            .map(|socket| PollFd::new(socket.as_fd(), PollFlags::POLLIN));
        match poll(&mut sockets, CHECK_INTERVAL_MILLIS) {
            Ok(_) | Err(Errno::EINTR) => {}
            Err(error) => return Err(error),
        }

        // The contents do not matter, and so neither does an overflow.
        for socket in &self.0 {
            while matches!(
                socket::recv(socket.as_raw_fd(), &mut [0], MsgFlags::empty()),
                Ok(_) | Err(Errno::ENOBUFS)
            ) {}
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::plan::{Dns, Exclusions, Tunnels};

    #[test]
    fn only_connections_that_the_rules_would_have_captured_are_reset() {
        let except = |port| Exclusions {
            ports: vec![port],
            ranges: Vec::new(),
        };
        let options = MachineOptions {
            families: Families::Dual,
            dns: Dns::Captured,
            inbound: except(22),
            outbound: except(2049),
            tunnels: Tunnels::Accepted,
        };
        let own = BTreeSet::from([[10, 0, 0, 1].into()]);

        for (source, destination, server, mark, expected) in [
            ("10.0.0.2:4000", "10.0.0.1:80", None, 0, true),
            (
                "10.0.0.2:4000",
                "10.0.0.1:80",
                Some("172.17.0.2:80"),
                0,
                true,
            ),
            (
                "10.0.0.2:4000",
                "10.0.0.1:80",
                None,
                DIVERTED_MARK.value,
                false,
            ),
            (
                "10.0.0.2:4000",
                "10.0.0.1:80",
                None,
                CONNECTION_MARK.value,
                false,
            ),
            ("10.0.0.2:4000", "10.0.0.1:15008", None, 0, false),
            ("10.0.0.2:4000", "10.0.0.1:22", None, 0, false),
            ("10.0.0.1:22", "10.0.0.2:4000", None, 0, false),
            ("10.0.0.1:4000", "10.0.0.2:80", None, 0, true),
            (
                "10.0.0.1:4000",
                "10.0.0.2:80",
                Some("127.0.0.1:15001"),
                0,
                false,
            ),
            (
                "10.0.0.1:4000",
                "10.0.0.2:80",
                None,
                PACKET_MARK.value,
                false,
            ),
            ("10.0.0.1:4000", "10.0.0.2:2049", None, 0, false),
            ("172.17.0.2:4000", "10.0.0.2:80", None, 0, false),
        ] {
            let to = |destination: &str| Tuple {
                source: source.parse().unwrap(),
                destination: destination.parse().unwrap(),
            };
            let flow = TrackedFlow {
                original: to(destination),
                reply: to(server.unwrap_or(destination)).reversed(),
                mark,
            };
            assert_eq!(bypasses_ztunnel(flow, &own, &options), expected, "{flow:?}");
        }
    }
}
