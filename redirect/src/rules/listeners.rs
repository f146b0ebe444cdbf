// SPDX-License-Identifier: Apache-2.0
//! Detects ztunnel's optional listeners in the calling thread's network namespace. Reads the kernel's socket
//! tables, so no query is sent.

use std::io;
use std::net::{Ipv4Addr, SocketAddr};

use capture::contract::{DNS_PORT, ENTRY_UDP_PORT, INBOUND_HBONE_PORT, UDP_PORTS};
use capture::listener_lookup::ListenerLookup;
use capture::socket_table::{tcp_listeners, udp_listeners, udp_sockets};

/// Whether the DNS port has both a UDP and a TCP listener.
pub(crate) fn has_dns() -> io::Result<bool> {
    Ok(has_port(&udp_listeners()?, DNS_PORT) && has_tcp_listener(DNS_PORT)?)
}

/// Reading the TCP table walks the connections of the whole node, so a lookup comes first. It needs the module `tcp_diag`.
fn has_tcp_listener(port: u16) -> io::Result<bool> {
    const LOOPBACK_INDEX: u32 = 1;
    let address = (Ipv4Addr::LOCALHOST, port).into();
    let found = ListenerLookup::open().and_then(|lookup| lookup.finds(address, LOOPBACK_INDEX));
    Ok(found.unwrap_or(false) || has_port(&tcp_listeners()?, port))
}

pub(crate) fn has_hbone() -> io::Result<bool> {
    Ok(has_port(&tcp_listeners()?, INBOUND_HBONE_PORT))
}

pub(crate) fn has_abstract_socket(name: &str) -> io::Result<bool> {
    let table = std::fs::read("/proc/thread-self/net/unix")?;
    Ok(String::from_utf8_lossy(&table).contains(&format!(" @{name}\n")))
}

/// Whether all ports for captured UDP have a socket.
pub(crate) fn has_udp() -> io::Result<bool> {
    let sockets = udp_listeners()?;
    let mut ports = UDP_PORTS;
    Ok(ports.all(|port| has_port(&sockets, port)))
}

/// Whether the application has a UDP socket.
pub(crate) fn has_other_udp() -> io::Result<bool> {
    Ok(udp_sockets()?
        .iter()
        .map(SocketAddr::port)
        .any(|port| ![DNS_PORT, ENTRY_UDP_PORT].contains(&port) && !UDP_PORTS.contains(&port)))
}

fn has_port(sockets: &[SocketAddr], port: u16) -> bool {
    sockets.iter().any(|socket| socket.port() == port)
}
