// SPDX-License-Identifier: Apache-2.0
//! Creates conntrack entries for connections that were opened before a pod is captured.
//!
//! Connection tracking starts with the first rule that needs it. An older connection would look new at its next packet,
//! be redirected mid-stream and get reset. NAT applies only to the first packet of a tracked connection, so creating an
//! entry for each open connection before the redirect rules exempts it. The inbound ones get a mark, by which ztunnel
//! finds and judges them. Works in the calling thread's network namespace. Blocking.

use std::collections::HashSet;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use capture::contract::{INBOUND_HBONE_PORT, INBOUND_PLAINTEXT_PORT, OLDER_CONNECTION_MARK};
use capture::socket_table;
use netlink_bindings::utils::{finalize_nested_header, push_header, push_nested_header};
use netlink_socket2::NetlinkSocket;
use nftables::conntrack::{Operation, Request, Tuple};

use crate::rules::plan::Skipped;

#[derive(Debug, thiserror::Error)]
pub(crate) enum ConntrackError {
    #[error("reading the open connections: {0}")]
    Read(#[from] io::Error),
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

/// Ensures that every open TCP connection is tracked, and returns their number. With `inbound_but`, marks the inbound ones
/// that it does not exempt.
pub(crate) fn adopt(inbound_but: Option<&Skipped>) -> Result<usize, ConntrackError> {
    let open = open_connections()?;
    let listeners = socket_table::tcp_listeners()?;
    let all: HashSet<&Connection> = open.iter().collect();
    let is_judged = |&Connection { local, remote }: &Connection, skipped: &Skipped| {
        let other_end = Connection {
            local: remote,
            remote: local,
        };
        let port = local.port();
        listeners.iter().any(|listener| listener.port() == port)
            && ![INBOUND_HBONE_PORT, INBOUND_PLAINTEXT_PORT].contains(&port)
            // The pod calls itself, or ztunnel calls it from a client's address.
            && !all.contains(&other_end)
            && !skipped.inbound_ports.contains(port)
            && !skipped.sources.iter().any(|range| range.contains(&remote.ip()))
    };

    let mut socket = NetlinkSocket::new();
    let mut adopted = Vec::new();
    for connection in &open {
        let failed = |cause| ConntrackError::Track {
            local: connection.local,
            remote: connection.remote,
            cause,
        };
        let outcome = track(&mut socket, connection).map_err(failed)?;
        if inbound_but.is_some_and(|skipped| is_judged(connection, skipped)) {
            mark(&mut socket, connection).map_err(failed)?;
        }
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

/// The open TCP connections of the namespace that are not on loopback.
fn open_connections() -> io::Result<Vec<Connection>> {
    let all = socket_table::tcp_connections()?.into_iter();
    let all = all.map(|[local, remote]| Connection { local, remote });
    Ok(all.filter(|it| !it.remote.ip().is_loopback()).collect())
}

fn mark(socket: &mut NetlinkSocket, &Connection { local, remote }: &Connection) -> io::Result<()> {
    let mut payload = header(local);
    tuple(&mut payload, CTA_TUPLE_ORIG, TCP, local, remote);
    put(
        &mut payload,
        CTA_MARK,
        &OLDER_CONNECTION_MARK.value.to_be_bytes(),
    );
    put(
        &mut payload,
        CTA_MARK_MASK,
        &OLDER_CONNECTION_MARK.mask.to_be_bytes(),
    );
    let request = Request {
        operation: Operation::Update,
        payload,
    };
    match request.send(socket) {
        // It has been reset in the meantime.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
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
const CTA_MARK: u16 = 8;
const CTA_MARK_MASK: u16 = 21;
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
