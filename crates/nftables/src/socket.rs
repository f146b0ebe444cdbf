// SPDX-License-Identifier: Apache-2.0
//! Opens a netfilter netlink socket with a port ID of its own.
//!
//! The kernel ties a queue, a log group and an owned table to a port ID, and deletes them when a socket with that ID is closed.
//! It frees the ID first, and can then wait for a transaction. A socket that gets the same ID meanwhile silently loses what it
//! has bound. The ID that the kernel assigns is the process ID, so all threads and all containers' first processes share it.

use std::os::fd::{AsRawFd as _, OwnedFd};

use nix::sys::socket::{
    AddressFamily, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, socket,
};
use nix::sys::stat::fstat;

/// The IDs that the kernel assigns are process IDs, which are lower, or have the top bit set.
const FIRST_PORT_ID: u32 = 1 << 30;

pub(crate) fn open(flags: SockFlag) -> nix::Result<OwnedFd> {
    let socket = socket(
        AddressFamily::Netlink,
        SockType::Raw,
        SockFlag::SOCK_CLOEXEC | flags,
        SockProtocol::NetlinkNetFilter,
    )?;

    // One counter numbers the inodes of all sockets.
    let port_id = FIRST_PORT_ID + fstat(&socket)?.st_ino as u32 % FIRST_PORT_ID;
    bind(socket.as_raw_fd(), &NetlinkAddr::new(port_id, 0))?;
    Ok(socket)
}

#[cfg(test)]
mod tests {
    use capture::Netns;
    use nix::sys::socket::getsockname;

    use super::*;

    #[test]
    fn a_socket_does_not_get_the_port_id_of_a_closed_socket() {
        let port_id = || {
            let socket = open(SockFlag::empty()).unwrap();
            let address: NetlinkAddr = getsockname(socket.as_raw_fd()).unwrap();
            address.pid()
        };

        let netns = Netns::create().unwrap();
        let [first, second] = netns.enter(|| [port_id(), port_id()]).unwrap();
        assert_ne!(first, second);
        assert_ne!(first, std::process::id());
    }
}
