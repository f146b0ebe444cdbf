// SPDX-License-Identifier: Apache-2.0
//! Detects ztunnel's optional listeners in the calling thread's network namespace. Reads the kernel's socket
//! tables, so no query is sent.

use std::io;

use capture::contract::{DNS_PORT, INBOUND_HBONE_PORT, UDP_PORTS};

/// From linux/tcp_states.h. An unconnected UDP socket is in the state CLOSE.
const CLOSE: &str = "07";
const LISTEN: &str = "0A";

/// Whether the DNS port has both a UDP and a TCP listener.
pub(crate) fn has_dns() -> io::Result<bool> {
    Ok(has_socket(&sockets("udp")?, DNS_PORT, CLOSE)
        && has_socket(&sockets("tcp")?, DNS_PORT, LISTEN))
}

pub(crate) fn has_hbone() -> io::Result<bool> {
    Ok(has_socket(&sockets("tcp")?, INBOUND_HBONE_PORT, LISTEN))
}

pub(crate) fn has_abstract_socket(name: &str) -> io::Result<bool> {
    let table = std::fs::read("/proc/thread-self/net/unix")?;
    Ok(String::from_utf8_lossy(&table).contains(&format!(" @{name}\n")))
}

/// Whether all ports for captured UDP have a socket.
pub(crate) fn has_udp() -> io::Result<bool> {
    let table = sockets("udp")?;
    let mut ports = UDP_PORTS;
    Ok(ports.all(|port| has_socket(&table, port, CLOSE)))
}

/// Whether the application has a UDP socket.
pub(crate) fn has_other_udp() -> io::Result<bool> {
    let table = sockets("udp")?;
    let mut ports = table.lines().filter_map(|line| {
        let (_, port) = line.split_whitespace().nth(1)?.split_once(':')?;
        u16::from_str_radix(port, 16).ok()
    });
    Ok(ports.any(|port| port != DNS_PORT && !UDP_PORTS.contains(&port)))
}

/// The tables of both address families.
fn sockets(kind: &str) -> io::Result<String> {
    let read = |family| std::fs::read_to_string(format!("/proc/thread-self/net/{kind}{family}"));
    match read("6") {
        // IPv6 is compiled out or switched off.
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => read(""),
        ipv6 => Ok(read("")? + &ipv6?),
    }
}

/// Lines are `sl local_address rem_address st …`, addresses `ADDRESS:PORT`, all in hexadecimal.
fn has_socket(table: &str, port: u16, state: &str) -> bool {
    let port = format!(":{port:04X}");
    table.lines().skip(1).any(|line| {
        let mut columns = line.split_whitespace().skip(1);
        let local = columns.next().unwrap_or_default();
        local.ends_with(&port) && columns.nth(1) == Some(state)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn socket_is_matched_by_port_and_state() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid\n\
            \x20  0: 0100007F:3ACD 00000000:0000 0A 00000000:00000000 00:00000000 00000000     0\n\
            \x20  1: 0100007F:1F90 0100007F:3ACD 01 00000000:00000000 00:00000000 00000000     0\n";
        assert!(has_socket(table, 15053, LISTEN));
        assert!(!has_socket(table, 15053, CLOSE));
        assert!(!has_socket(table, 8080, LISTEN), "it is connected");
        assert!(!has_socket(table, 53, LISTEN));
        for text in ["", "\n", "x\ny\n", "head\n 0: :3ACD\n", "head\n 0:\n"] {
            assert!(!has_socket(text, 15053, LISTEN), "{text:?}");
        }
        let v6 = "head\n  0: 00000000000000000000000001000000:3ACD 00000000000000000000000000000000:0000 07 0:0\n";
        assert!(has_socket(v6, 15053, CLOSE));
    }
}
