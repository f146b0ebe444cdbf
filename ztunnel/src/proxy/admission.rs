// SPDX-License-Identifier: Apache-2.0
//! Admission control: applies the pod's connection limits and records rejections.

use std::net::SocketAddr;
use std::time::Instant;

use spiffe::SpiffeId;
use tokio::net::TcpStream;

use super::{ListenerKind, PodProxy, canonical, reset};
use crate::failure::Failure;
use crate::limits::{ConnectionPermit, HandshakePermit, LimitExceeded, ThrottleDecision};
use crate::record::{Reporter, Security};
use crate::relay::original_destination;

/// The permits of an accepted socket.
pub(super) struct SocketPermits {
    /// Held until the socket is closed.
    pub(super) _connection: ConnectionPermit,
    /// Only for tunnels; held until the handshake completes.
    pub(super) half_open: Option<HandshakePermit>,
}

impl PodProxy {
    pub(super) fn admit(
        &self,
        kind: ListenerKind,
        peer: SocketAddr,
    ) -> Result<SocketPermits, LimitExceeded> {
        let connection = self.limiters.connections.try_acquire(Instant::now())?;
        Ok(SocketPermits {
            _connection: connection,
            half_open: match kind {
                ListenerKind::Hbone => Some(self.limiters.half_open_tunnels.acquire(peer.ip())),
                ListenerKind::Outbound | ListenerKind::Plaintext | ListenerKind::Socks5 => None,
            },
        })
    }

    /// Records a tunnel that was evicted during its handshake to admit another.
    pub fn record_eviction(&self, peer: SocketAddr, local_addr: SocketAddr) {
        let error = self.limiters.eviction_error(Instant::now());
        self.record_limit_exceeded(Reporter::Destination, peer, local_addr, None, error);
    }

    /// Records and resets an accepted socket that exceeds the limit.
    pub(super) fn reject_socket(
        &self,
        kind: ListenerKind,
        socket: TcpStream,
        peer: SocketAddr,
        error: LimitExceeded,
    ) {
        let destination = match kind {
            ListenerKind::Hbone => socket.local_addr(),
            _ => original_destination(&socket),
        };
        if let Ok(destination) = destination.map(canonical) {
            self.record_limit_exceeded(kind.reporter(), peer, destination, None, error);
        }
        reset(socket);
    }

    /// Acquires a permit for an authenticated connection, or records the rejection.
    pub fn admit_stream(
        &self,
        peer: SocketAddr,
        local_addr: SocketAddr,
        identity: &SpiffeId,
        security: Security,
    ) -> Option<ConnectionPermit> {
        match self.limiters.connections.try_acquire(Instant::now()) {
            Ok(permit) => Some(permit),
            Err(error) => {
                let identity = Some((identity, security));
                self.record_limit_exceeded(
                    Reporter::Destination,
                    peer,
                    local_addr,
                    identity,
                    error,
                );
                None
            }
        }
    }

    fn record_limit_exceeded(
        &self,
        reporter: Reporter,
        src: SocketAddr,
        dst: SocketAddr,
        identity: Option<(&SpiffeId, Security)>,
        error: LimitExceeded,
    ) {
        let reason = error.kind.label();
        metrics::counter!("culvert_connections_refused_total", "reason" => reason).increment(1);
        let failure = Failure::Limit(error);
        let labels = self.rejection_labels(reporter, identity);
        let recorder = &self.shared.recorder;
        match error.throttle {
            ThrottleDecision::Log { .. } => recorder.record_rejection(&labels, src, dst, &failure),
            ThrottleDecision::Suppress => recorder.count_rejection(&labels, &failure),
        }
    }
}
