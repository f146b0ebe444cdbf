// SPDX-License-Identifier: Apache-2.0
//! Encodes and decodes handover messages. Input is untrusted: any bytes yield a message or an error, never a panic.

use std::io;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use capture::seqpacket::{Packet, SeqPacket};
use capture::{Netns, NetnsId};
use mesh::PodUid;
use prost::Message as _;
use proto::handover::{
    Done, Hello, Operators, Pod, Refused, Report, Request, Response, Serving, Sockets as Names,
    request, response,
};
use tokio::time::timeout;

use super::NamedSockets;

/// Both processes must use this version. Increment it when an older process could misinterpret a newer one.
pub(super) const VERSION: u32 = 1;
/// Timeout for sending a message or waiting for a reply.
pub(super) const IO_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_PACKET_SIZE: usize = 64 * 1024;
/// How many identities a hello lists. They fill half of a packet.
pub(super) const MAX_CERTIFIED: usize = 4096;

/// Stands for an identity in a hello.
pub(super) fn identity_hash(identity: &spiffe::SpiffeId) -> u64 {
    xxhash_rust::xxh64::xxh64(identity.as_str().as_bytes(), 0)
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum HandoverError {
    #[error("{operation}: {cause}")]
    Io {
        operation: &'static str,
        cause: io::Error,
    },
    #[error("the other process did not respond within {IO_TIMEOUT:?}")]
    Timeout,
    #[error("the other process closed the channel")]
    Closed,
    #[error("this process is terminating or was replaced")]
    Stopped,
    #[error("the other process runs as user {peer_uid}, this one as {own_uid}")]
    WrongUser { peer_uid: u32, own_uid: u32 },
    #[error("the other process uses handover protocol version {0}, this one {VERSION}")]
    Version(u32),
    #[error("the other process rejected the request: {0}")]
    Rejected(String),
    #[error("invalid message from the other process: {0}")]
    Malformed(String),
}

/// A validated request of the successor.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum HandoverRequest {
    Hello(Hello),
    Pod { uid: PodUid, netns: NetnsId },
    AdminSockets,
    Serving,
}

/// Builds this process's hello.
///
/// # Errors
/// This process's network namespace cannot be opened.
pub(crate) fn hello() -> io::Result<Hello> {
    let netns = Netns::current()?.id();
    Ok(Hello {
        certified: Vec::new(),
        version: VERSION,
        pid: std::process::id(),
        build: format!(
            "{} ({})",
            env!("CARGO_PKG_VERSION"),
            build_info::git_revision!()
        ),
        netns: Some(netns_to_proto(netns)),
    })
}

pub(super) fn request(kind: request::Kind) -> Vec<u8> {
    Request { kind: Some(kind) }.encode_to_vec()
}

pub(super) fn pod(uid: &PodUid, netns: NetnsId) -> request::Kind {
    request::Kind::Pod(Pod {
        uid: uid.to_string(),
        netns: Some(netns_to_proto(netns)),
    })
}

pub(super) fn admin_sockets() -> request::Kind {
    request::Kind::Operators(Operators {})
}

pub(super) fn serving() -> request::Kind {
    request::Kind::Serving(Serving {})
}

pub(super) fn rejection(reason: impl ToString) -> response::Kind {
    response::Kind::Refused(Refused {
        reason: reason.to_string(),
    })
}

pub(super) fn done() -> response::Kind {
    response::Kind::Done(Done {})
}

/// Sends a response without sockets.
pub(super) async fn respond(
    channel: &SeqPacket,
    kind: response::Kind,
) -> Result<(), HandoverError> {
    let bytes = Response { kind: Some(kind) }.encode_to_vec();
    send(channel, &bytes, &NamedSockets::default()).await
}

/// Sends a response with named sockets.
pub(super) async fn respond_with_sockets(
    channel: &SeqPacket,
    sockets: &NamedSockets,
) -> Result<(), HandoverError> {
    let names = Names {
        names: sockets.names(),
    };
    let kind = Some(response::Kind::Sockets(names));
    send(channel, &Response { kind }.encode_to_vec(), sockets).await
}

pub(super) async fn send(
    channel: &SeqPacket,
    bytes: &[u8],
    sockets: &NamedSockets,
) -> Result<(), HandoverError> {
    send_with(channel, bytes, &sockets.fds()).await
}

/// Sends one packet. After an error, the other process has not received it and never will.
pub(super) async fn send_with(
    channel: &SeqPacket,
    bytes: &[u8],
    descriptors: &[BorrowedFd<'_>],
) -> Result<(), HandoverError> {
    let sent = timeout(IO_TIMEOUT, channel.send_with(bytes, descriptors)).await;
    sent.map_err(|_| HandoverError::Timeout)?
        .map_err(|cause| match cause.kind() {
            io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset => HandoverError::Closed,
            _ => HandoverError::Io {
                operation: "sending",
                cause,
            },
        })
}

/// Receives the next packet, without a timeout.
pub(super) async fn receive(channel: &SeqPacket) -> Result<Packet, HandoverError> {
    receive_up_to(channel, MAX_PACKET_SIZE).await
}

pub(super) async fn receive_up_to(
    channel: &SeqPacket,
    max_size: usize,
) -> Result<Packet, HandoverError> {
    let packet = channel.recv(max_size).await;
    let packet = packet.map_err(|cause| match cause.kind() {
        io::ErrorKind::ConnectionReset => HandoverError::Closed,
        _ => HandoverError::Io {
            operation: "receiving",
            cause,
        },
    })?;
    if packet.is_eof() {
        return Err(HandoverError::Closed);
    }
    if packet.truncated {
        return Err(HandoverError::Malformed("the packet is too long".into()));
    }
    Ok(packet)
}

pub(super) async fn receive_with_timeout(channel: &SeqPacket) -> Result<Packet, HandoverError> {
    timeout(IO_TIMEOUT, receive(channel))
        .await
        .map_err(|_| HandoverError::Timeout)?
}

/// Decodes a successor's request. A hello with another version is [`HandoverError::Version`].
pub(super) fn read_request(packet: &Packet) -> Result<HandoverRequest, HandoverError> {
    if !packet.fds.is_empty() {
        return Err(malformed("a request with file descriptors"));
    }
    let request = Request::decode(packet.bytes.as_slice()).map_err(malformed)?;
    match request.kind.ok_or_else(|| malformed("an empty request"))? {
        request::Kind::Hello(hello) => {
            check_version(&hello)?;
            Ok(HandoverRequest::Hello(hello))
        }
        request::Kind::Pod(pod) if pod.uid.is_empty() => Err(malformed("a pod without uid")),
        request::Kind::Pod(pod) => Ok(HandoverRequest::Pod {
            netns: netns_of(pod.netns).ok_or_else(|| malformed("a pod without namespace"))?,
            uid: PodUid::from(pod.uid.as_str()),
        }),
        request::Kind::Operators(_) => Ok(HandoverRequest::AdminSockets),
        request::Kind::Serving(_) => Ok(HandoverRequest::Serving),
    }
}

/// Decodes a predecessor's response. A rejection becomes an error.
pub(super) fn read_response(
    packet: Packet,
) -> Result<(response::Kind, NamedSockets), HandoverError> {
    let response = Response::decode(packet.bytes.as_slice()).map_err(malformed)?;
    match response
        .kind
        .ok_or_else(|| malformed("an empty response"))?
    {
        response::Kind::Refused(refused) => Err(HandoverError::Rejected(refused.reason)),
        response::Kind::Hello(hello) => {
            check_version(&hello)?;
            Ok((response::Kind::Hello(hello), NamedSockets::default()))
        }
        response::Kind::Sockets(names) => {
            let sockets =
                NamedSockets::from_wire(names.names.clone(), packet.fds).map_err(malformed)?;
            Ok((response::Kind::Sockets(names), sockets))
        }
        other => Ok((other, NamedSockets::default())),
    }
}

/// Decodes a drain report.
pub(super) fn read_report(packet: Packet) -> Result<Report, HandoverError> {
    match read_response(packet)?.0 {
        response::Kind::Report(report) => Ok(report),
        _ => Err(malformed("expected a report")),
    }
}

fn netns_to_proto(NetnsId { dev, ino }: NetnsId) -> proto::handover::Netns {
    proto::handover::Netns { dev, ino }
}

pub(super) fn netns_of(netns: Option<proto::handover::Netns>) -> Option<NetnsId> {
    netns.map(|netns| NetnsId {
        dev: netns.dev,
        ino: netns.ino,
    })
}

fn check_version(hello: &Hello) -> Result<(), HandoverError> {
    match hello.version {
        VERSION => Ok(()),
        other => Err(HandoverError::Version(other)),
    }
}

pub(super) fn malformed(cause: impl ToString) -> HandoverError {
    HandoverError::Malformed(cause.to_string())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn packet(bytes: Vec<u8>) -> Packet {
        Packet {
            bytes,
            fds: vec![],
            truncated: false,
        }
    }

    #[test]
    fn requests_round_trip() {
        let netns = NetnsId { dev: 4, ino: 9 };
        let uid = PodUid::from("u");
        for (sent, expected) in [
            (pod(&uid, netns), HandoverRequest::Pod { uid, netns }),
            (admin_sockets(), HandoverRequest::AdminSockets),
            (serving(), HandoverRequest::Serving),
        ] {
            let read = read_request(&packet(request(sent))).expect("decodes");
            assert_eq!(read, expected);
        }
    }

    #[test]
    fn a_version_mismatch_is_an_error_on_both_sides() {
        let hello = Hello {
            version: 2,
            ..Hello::default()
        };
        let bytes = request(request::Kind::Hello(hello.clone()));
        assert!(matches!(
            read_request(&packet(bytes)),
            Err(HandoverError::Version(2))
        ));
        let reply = Response {
            kind: Some(response::Kind::Hello(hello)),
        };
        assert!(matches!(
            read_response(packet(reply.encode_to_vec())),
            Err(HandoverError::Version(2))
        ));
    }

    #[test]
    fn a_rejection_is_an_error_with_its_reason() {
        let reply = Response {
            kind: Some(rejection("busy")),
        };
        let error = read_response(packet(reply.encode_to_vec())).expect_err("is an error");
        assert!(matches!(error, HandoverError::Rejected(reason) if reason == "busy"));
    }

    proptest! {
        #[test]
        fn no_packet_panics(bytes in proptest::collection::vec(any::<u8>(), 0..200)) {
            let _ = read_request(&packet(bytes.clone()));
            let _ = read_response(packet(bytes));
        }
    }
}
