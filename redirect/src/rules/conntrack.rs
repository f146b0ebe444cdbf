// SPDX-License-Identifier: Apache-2.0
//! Creates conntrack entries for connections that were opened before a pod is captured.
//!
//! Connection tracking starts with the first rule that needs it. An older connection would look new at its next packet,
//! be redirected mid-stream and get reset. NAT applies only to the first packet of a tracked connection, so creating an
//! entry for each open connection before the redirect rules exempts it. Works in the calling thread's network
//! namespace. Blocking.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use capture::socket_table::parse_address;
use netlink_bindings::utils::{finalize_nested_header, push_header, push_nested_header};
use netlink_socket2::NetlinkSocket;
use nftables::conntrack::{Operation, Request, Tuple};

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConntrackError {
    #[error("reading open connections from {path}: {cause}")]
    Read {
        path: &'static str,
        cause: io::Error,
    },
    #[error("{path}: failed to parse line {line:?}")]
    Line { path: &'static str, line: String },
    #[error("tracking the connection {local} – {remote}: {cause}")]
    Track {
        local: SocketAddr,
        remote: SocketAddr,
        cause: io::Error,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Connection {
    local: SocketAddr,
    remote: SocketAddr,
}

/// Ensures that every open TCP connection is tracked, and returns their number.
pub(crate) fn adopt() -> Result<usize, ConntrackError> {
    let open = open_connections()?;
    let mut socket = NetlinkSocket::new();
    let mut adopted = Vec::new();
    for connection in &open {
        let outcome = track(&mut socket, connection).map_err(|cause| ConntrackError::Track {
            local: connection.local,
            remote: connection.remote,
            cause,
        })?;
        if outcome == TrackOutcome::Created {
            adopted.push(*connection);
        }
    }
    untrack_closed(&mut socket, &adopted, &open_connections()?);
    Ok(open.len())
}

/// Creates an entry for each of these UDP flows that has none.
pub(crate) fn adopt_udp(flows: &[Tuple]) -> io::Result<()> {
    let mut socket = NetlinkSocket::new();
    flows
        .iter()
        .try_for_each(|flow| track_udp(&mut socket, *flow))
}

/// Also replaces the entries that exist, in either direction.
pub(crate) fn replace_udp(flows: &[Tuple]) -> io::Result<()> {
    let mut socket = NetlinkSocket::new();
    for flow in flows {
        let _had_none = delete(UDP, flow.source, flow.destination).send(&mut socket);
        track_udp(&mut socket, *flow)?;
    }
    Ok(())
}

fn track_udp(socket: &mut NetlinkSocket, flow: Tuple) -> io::Result<()> {
    let mut payload = entry(UDP, flow);
    put(&mut payload, CTA_TIMEOUT, &UDP_TIMEOUT_SECS.to_be_bytes());
    create(socket, payload).map(drop)
}

/// Deletes the entries of connections that closed before they were tracked. No packet would end such an entry, so the
/// next connection with the same ports could bypass the mesh for days.
fn untrack_closed(socket: &mut NetlinkSocket, adopted: &[Connection], open: &[Connection]) {
    let open: HashSet<&Connection> = open.iter().collect();
    for connection in adopted
        .iter()
        .filter(|connection| !open.contains(connection))
    {
        // Best effort: the entry may be gone already, and otherwise it expires.
        let _ = delete(TCP, connection.local, connection.remote).send(socket);
    }
}

/// All open TCP connections of the namespace, IPv4 and IPv6.
fn open_connections() -> Result<Vec<Connection>, ConntrackError> {
    let mut open = Vec::new();
    for path in ["/proc/thread-self/net/tcp", "/proc/thread-self/net/tcp6"] {
        let text = match std::fs::read_to_string(path) {
            Ok(text) => text,
            // IPv6 is compiled out or switched off.
            Err(cause) if cause.kind() == io::ErrorKind::NotFound && path.ends_with('6') => {
                continue;
            }
            Err(cause) => return Err(ConntrackError::Read { path, cause }),
        };
        open.extend(parse(path, &text)?);
    }
    Ok(open)
}

/// Parses `/proc/net/tcp` or `tcp6` and returns the non-loopback connections that can still exchange packets.
fn parse(path: &'static str, text: &str) -> Result<Vec<Connection>, ConntrackError> {
    let lines = text.lines().skip(1);
    let parsed = lines.map(|line| {
        let mut columns = line.split_whitespace().skip(1);
        let mut endpoint = || parse_address(columns.next()?);
        let (local, remote) = (endpoint()?, endpoint()?);
        let state = u8::from_str_radix(columns.next()?, 16).ok()?;
        Some((Connection { local, remote }, state))
    });
    let results = parsed.zip(text.lines().skip(1)).map(|(parsed, line)| {
        parsed.ok_or_else(|| ConntrackError::Line {
            path,
            line: line.to_owned(),
        })
    });
    let mut connections = Vec::new();
    for parsed in results {
        let (connection, state) = parsed?;
        if is_active(state) && !connection.remote.ip().is_loopback() {
            connections.push(connection);
        }
    }
    Ok(connections)
}

/// From linux/tcp_states.h: all but TIME_WAIT (6), CLOSE (7) and LISTEN (10).
fn is_active(state: u8) -> bool {
    matches!(state, 1..=5 | 8 | 9 | 11 | 12)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum TrackOutcome {
    Created,
    AlreadyTracked,
}

fn track(socket: &mut NetlinkSocket, connection: &Connection) -> io::Result<TrackOutcome> {
    create(socket, payload(connection))
}

fn create(socket: &mut NetlinkSocket, payload: Vec<u8>) -> io::Result<TrackOutcome> {
    let request = Request {
        operation: Operation::Create,
        payload,
    };
    match request.send(socket) {
        Ok(()) => Ok(TrackOutcome::Created),
        Err(error) if error.raw_os_error() == Some(libc::EEXIST) => {
            Ok(TrackOutcome::AlreadyTracked)
        }
        Err(error) => Err(error),
    }
}

fn delete(protocol: u8, source: SocketAddr, destination: SocketAddr) -> Request {
    let mut payload = header(source);
    tuple(&mut payload, CTA_TUPLE_ORIG, protocol, source, destination);
    Request {
        operation: Operation::Delete,
        payload,
    }
}

const CTA_TUPLE_ORIG: u16 = 1;
const CTA_TUPLE_REPLY: u16 = 2;
const CTA_STATUS: u16 = 3;
const CTA_PROTOINFO: u16 = 4;
const CTA_TIMEOUT: u16 = 7;
/// IPS_SEEN_REPLY, IPS_ASSURED and IPS_CONFIRMED.
const ENTRY_STATUS: u32 = 1 << 1 | 1 << 2 | 1 << 3;
/// TCP_CONNTRACK_ESTABLISHED.
const ESTABLISHED: u8 = 3;
/// IP_CT_TCP_FLAG_BE_LIBERAL, as value and mask, because the TCP windows are unknown.
const LIBERAL: [u8; 2] = [0x08, 0x08];
/// The kernel's default for established connections: five days, refreshed by each packet.
const ENTRY_TIMEOUT_SECS: u32 = 432_000;
/// The kernel's default for UDP flows that have had a reply.
const UDP_TIMEOUT_SECS: u32 = 120;
const TCP: u8 = libc::IPPROTO_TCP as u8;
const UDP: u8 = libc::IPPROTO_UDP as u8;

/// The header that each message begins with.
fn header(address: SocketAddr) -> Vec<u8> {
    let family = match address {
        SocketAddr::V4(_) => libc::AF_INET,
        SocketAddr::V6(_) => libc::AF_INET6,
    };
    vec![family as u8, libc::NFNETLINK_V0 as u8, 0, 0]
}

/// The attributes that the entries of both protocols have.
fn entry(
    protocol: u8,
    Tuple {
        source,
        destination,
    }: Tuple,
) -> Vec<u8> {
    let mut buffer = header(source);
    tuple(&mut buffer, CTA_TUPLE_ORIG, protocol, source, destination);
    tuple(&mut buffer, CTA_TUPLE_REPLY, protocol, destination, source);
    put(&mut buffer, CTA_STATUS, &ENTRY_STATUS.to_be_bytes());
    buffer
}

fn payload(connection: &Connection) -> Vec<u8> {
    let mut buffer = entry(
        TCP,
        Tuple {
            source: connection.local,
            destination: connection.remote,
        },
    );
    nest(&mut buffer, CTA_PROTOINFO, |buffer| {
        // CTA_PROTOINFO_TCP with its state and the flags of both directions.
        nest(buffer, 1, |buffer| {
            put(buffer, 1, &[ESTABLISHED]);
            put(buffer, 4, &LIBERAL);
            put(buffer, 5, &LIBERAL);
        });
    });
    put(&mut buffer, CTA_TIMEOUT, &ENTRY_TIMEOUT_SECS.to_be_bytes());
    buffer
}

fn tuple(
    buffer: &mut Vec<u8>,
    kind: u16,
    protocol: u8,
    source: SocketAddr,
    destination: SocketAddr,
) {
    nest(buffer, kind, |buffer| {
        // CTA_TUPLE_IP: source and destination of the family.
        nest(buffer, 1, |buffer| match (source.ip(), destination.ip()) {
            (IpAddr::V4(source), IpAddr::V4(destination)) => {
                put(buffer, 1, &source.octets());
                put(buffer, 2, &destination.octets());
            }
            (source, destination) => {
                put(buffer, 3, &v6(source).octets());
                put(buffer, 4, &v6(destination).octets());
            }
        });
        // CTA_TUPLE_PROTO: number and ports.
        nest(buffer, 2, |buffer| {
            put(buffer, 1, &[protocol]);
            put(buffer, 2, &source.port().to_be_bytes());
            put(buffer, 3, &destination.port().to_be_bytes());
        });
    });
}

fn v6(ip: IpAddr) -> Ipv6Addr {
    match ip {
        IpAddr::V4(ip) => ip.to_ipv6_mapped(),
        IpAddr::V6(ip) => ip,
    }
}

fn put(buffer: &mut Vec<u8>, kind: u16, value: &[u8]) {
    push_header(buffer, kind, value.len() as u16);
    buffer.extend_from_slice(value);
    // Attributes are aligned to four bytes, and the last one is padded too.
    buffer.resize(buffer.len().next_multiple_of(4), 0);
}

fn nest(buffer: &mut Vec<u8>, kind: u16, content: impl FnOnce(&mut Vec<u8>)) {
    let start = push_nested_header(buffer, kind);
    content(buffer);
    finalize_nested_header(buffer, start);
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEADER: &str =
        "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt\n";

    #[test]
    #[cfg(target_endian = "little")]
    fn proc_net_tcp_is_parsed_for_both_families() {
        let text = format!(
            "{HEADER}   0: 0100007F:1F90 00000000:0000 0A 00000000:00000000 00:00000000 00000000\n\
                1: 0A01A8C0:D431 0B01A8C0:0050 01 00000000:00000000 00:00000000 00000000\n\
                2: 0A01A8C0:D432 0B01A8C0:0050 06 00000000:00000000 00:00000000 00000000\n\
                3: 0100007F:D433 0100007F:0050 01 00000000:00000000 00:00000000 00000000\n"
        );
        let expected = Connection {
            local: "192.168.1.10:54321".parse().unwrap(),
            remote: "192.168.1.11:80".parse().unwrap(),
        };
        assert_eq!(parse("tcp", &text).unwrap(), [expected]);
        let mapped = format!(
            "{HEADER}0: 0000000000000000FFFF00000A01A8C0:D431 0000000000000000FFFF00000B01A8C0:0050 08 0\n"
        );
        assert_eq!(parse("tcp6", &mapped).unwrap(), [expected]);
        let v6 = format!(
            "{HEADER}0: 000077FD000000000000000002000000:0050 000077FD000000000000000001000000:D431 01 0\n"
        );
        let found = parse("tcp6", &v6).unwrap();
        assert_eq!(found[0].remote, "[fd77::1]:54321".parse().unwrap());
        let error = parse("tcp", &format!("{HEADER}0: nonsense\n")).unwrap_err();
        assert!(error.to_string().contains("nonsense"), "{error}");
    }

    #[test]
    fn an_entry_is_a_list_of_aligned_attributes() {
        let connection = Connection {
            local: "10.9.0.2:40528".parse().unwrap(),
            remote: "10.9.0.1:80".parse().unwrap(),
        };
        let bytes = payload(&connection);
        assert_eq!(bytes.len() % 4, 0);
        let mut rest = &bytes[4..];
        let mut kinds = Vec::new();
        while let [a, b, c, d, ..] = rest {
            kinds.push(u16::from_ne_bytes([*c, *d]) & 0x3fff);
            rest = &rest[usize::from(u16::from_ne_bytes([*a, *b])).next_multiple_of(4)..];
        }
        assert_eq!(
            kinds,
            [
                CTA_TUPLE_ORIG,
                CTA_TUPLE_REPLY,
                CTA_STATUS,
                CTA_PROTOINFO,
                CTA_TIMEOUT
            ]
        );
    }

    #[test]
    fn connection_closed_in_the_meantime_is_untracked() {
        let connection = |port| Connection {
            local: SocketAddr::from(([10, 9, 0, 2], port)),
            remote: "10.9.0.1:80".parse().unwrap(),
        };
        let (open, closed) = (connection(40_001), connection(40_002));
        let netns = capture::Netns::create().unwrap();
        let thread = netns.spawn_thread_in("conntrack", move || {
            let mut socket = NetlinkSocket::new();
            for connection in [open, closed] {
                assert_eq!(
                    track(&mut socket, &connection).unwrap(),
                    TrackOutcome::Created
                );
                assert_eq!(
                    track(&mut socket, &connection).unwrap(),
                    TrackOutcome::AlreadyTracked
                );
            }
            untrack_closed(&mut socket, &[open, closed], &[open]);
            assert_eq!(
                track(&mut socket, &open).unwrap(),
                TrackOutcome::AlreadyTracked
            );
            assert_eq!(track(&mut socket, &closed).unwrap(), TrackOutcome::Created);
        });
        thread.unwrap().join().unwrap().unwrap();
    }
}
