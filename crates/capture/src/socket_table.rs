// SPDX-License-Identifier: Apache-2.0
//! Reads the kernel's socket tables of the calling thread's network namespace.

use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

/// From linux/tcp_states.h. An unconnected UDP socket is in the state CLOSE.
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
    let table = read("udp")?;
    let sockets = table.lines().filter_map(|line| {
        let mut addresses = line.split_whitespace().skip(1).map(parse_address);
        Some([addresses.next()??, addresses.next()??])
    });
    Ok(sockets.filter(|[_, remote]| remote.port() != 0).collect())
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
}
