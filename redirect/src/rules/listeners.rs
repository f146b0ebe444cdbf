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
    const LOOPBACK_INDEX: u32 = 1;
    let address = (Ipv4Addr::LOCALHOST, DNS_PORT).into();

    // Reading a table walks the sockets of the whole node, so lookups come first. They need the modules `udp_diag` and `tcp_diag`.
    let lookup = ListenerLookup::open().ok();
    let finds = |find: fn(&ListenerLookup, SocketAddr, u32) -> io::Result<bool>| {
        let lookup = lookup.as_ref();
        lookup.is_some_and(|lookup| find(lookup, address, LOOPBACK_INDEX).unwrap_or(false))
    };
    let has_udp = finds(ListenerLookup::finds_udp) || has_port(&udp_listeners()?, DNS_PORT);
    Ok(has_udp && (finds(ListenerLookup::finds) || has_port(&tcp_listeners()?, DNS_PORT)))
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
