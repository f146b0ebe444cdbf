// SPDX-License-Identifier: Apache-2.0
//! Reads the kernel's socket tables of the calling thread's network namespace.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// From linux/tcp_states.h. An unconnected UDP socket is in the state CLOSE.
const TIME_WAIT: &str = "06";
const CLOSE: &str = "07";
const LISTEN: &str = "0A";

pub fn tcp_listeners() -> io::Result<Vec<SocketAddr>> {
    Ok(local_addresses(&read("tcp")?, Some(LISTEN)))
}

/// A connected socket is left out: it receives only from its peer.
pub fn udp_listeners() -> io::Result<Vec<SocketAddr>> {
    Ok(local_addresses(&read("udp")?, Some(CLOSE)))
}

/// The local address of each UDP socket.
pub fn udp_sockets() -> io::Result<Vec<SocketAddr>> {
    Ok(local_addresses(&read("udp")?, None))
}

/// The local and the remote address of each connected UDP socket.
pub fn udp_connections() -> io::Result<Vec<[SocketAddr; 2]>> {
    Ok(connections(&read("udp")?))
}

/// The local and the remote address of each TCP connection that can still exchange packets.
pub fn tcp_connections() -> io::Result<Vec<[SocketAddr; 2]>> {
    Ok(connections(&read("tcp")?))
}

fn connections(table: &str) -> Vec<[SocketAddr; 2]> {
    let sockets = table.lines().filter_map(|line| {
        let mut columns = line.split_whitespace().skip(1);
        let mut address = || parse_address(columns.next()?);
        let ends = [address()?, address()?];
        (![TIME_WAIT, CLOSE, LISTEN].contains(&columns.next()?)).then_some(ends)
    });
    sockets.collect()
}

/// The tables of both address families.
pub(crate) fn read(kind: &str) -> io::Result<String> {
    let read = |family| std::fs::read_to_string(format!("/proc/thread-self/net/{kind}{family}"));
    match read("6") {
        // IPv6 is compiled out or switched off.
        Err(cause) if cause.kind() == io::ErrorKind::NotFound => read(""),
        ipv6 => Ok(read("")? + &ipv6?),
    }
}

/// Lines are `sl local_address rem_address st …`, all in hexadecimal.
fn local_addresses(table: &str, state: Option<&str>) -> Vec<SocketAddr> {
    let addresses = table.lines().filter_map(|line| {
        let mut columns = line.split_whitespace().skip(1);
        let local = parse_address(columns.next()?)?;
        (state.is_none() || columns.nth(1) == state).then_some(local)
    });
    addresses.collect()
}

/// Parses `0100007F:1F90`: the address as native-endian 32-bit words, then the port.
pub fn parse_address(text: &str) -> Option<SocketAddr> {
    let (address, port) = text.split_once(':')?;
    let words = address.as_bytes().chunks(8).map(|word| {
        let word = std::str::from_utf8(word).ok()?;
        Some(u32::from_str_radix(word, 16).ok()?.to_ne_bytes())
    });
    let octets = words.collect::<Option<Vec<_>>>()?.concat();
    let ip = match octets.len() {
        4 => IpAddr::from(<[u8; 4]>::try_from(octets).ok()?),
        16 => Ipv6Addr::from(<[u8; 16]>::try_from(octets).ok()?).to_canonical(),
        _ => return None,
    };
    Some(SocketAddr::new(ip, u16::from_str_radix(port, 16).ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sockets_are_selected_by_state() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue\n\
            0: 0100007F:3ACD 00000000:0000 0A 00000000:00000000\n\
            1: 0100007F:1F90 0100007F:3ACD 01 00000000:00000000\n\
            2: 00000000000000000000000001000000:0050 00000000000000000000000000000000:0000 0A 0:0\n\
            3: :3ACD\n\n4:";
        let ports =
            |state| Vec::from_iter(local_addresses(table, state).iter().map(SocketAddr::port));
        assert_eq!(ports(Some(LISTEN)), [15053, 80]);
        assert_eq!(ports(None), [15053, 8080, 80]);
    }

    #[test]
    #[cfg(target_endian = "little")]
    fn open_connections_are_read_for_both_families() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue\n\
            0: 0100007F:1F90 00000000:0000 0A 0:0\n\
            1: 0A01A8C0:D431 0B01A8C0:0050 01 0:0\n\
            2: 0A01A8C0:D432 0B01A8C0:0050 06 0:0\n\
            3: 0000000000000000FFFF00000A01A8C0:D433 0000000000000000FFFF00000B01A8C0:0050 08 0\n\
            4: 000077FD000000000000000002000000:0050 000077FD000000000000000001000000:D431 01 0\n";
        let expected = [
            ["192.168.1.10:54321", "192.168.1.11:80"],
            ["192.168.1.10:54323", "192.168.1.11:80"],
            ["[fd77::2]:80", "[fd77::1]:54321"],
        ];
        let expected = expected.map(|ends| ends.map(|end| end.parse::<SocketAddr>().unwrap()));
        assert_eq!(connections(table), expected);
    }
}
