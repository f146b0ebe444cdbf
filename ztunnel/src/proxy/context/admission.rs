// SPDX-License-Identifier: Apache-2.0
//! Admission control: applies the pod's connection limits and records rejections.

use std::net::SocketAddr;
use std::time::Instant;

use spiffe::SpiffeId;

use super::PodContext;
use crate::failure::Failure;
use crate::limits::{ConnectionPermit, LimitExceeded};
use crate::telemetry::{Reporter, Security};

impl PodContext {
    /// Records a tunnel that was evicted during its handshake to admit another.
    pub(crate) fn record_eviction(&self, peer: SocketAddr, local_addr: SocketAddr) {
        let error = self.limiters.eviction_error(Instant::now());
        self.record_limit_exceeded(Reporter::Destination, peer, local_addr, None, error);
    }

    /// Acquires a permit for an authenticated connection, or records the rejection.
    pub(crate) fn admit_stream(
        &self,
        peer: SocketAddr,
        local_addr: SocketAddr,
        identity: &SpiffeId,
        security: Security,
    ) -> Option<ConnectionPermit> {
        match self.limiters.connections.try_acquire(Instant::now()) {
            Ok(permit) => Some(permit),
            Err(error) => {
                let (reporter, identity) = (Reporter::Destination, Some((identity, security)));
                self.record_limit_exceeded(reporter, peer, local_addr, identity, error);
                None
            }
        }
    }

    pub(crate) fn record_limit_exceeded(
        &self,
        reporter: Reporter,
        src: SocketAddr,
        dst: SocketAddr,
        identity: Option<(&SpiffeId, Security)>,
        error: LimitExceeded,
    ) {
        let reason = error.kind.label();
        metrics::counter!("culvert_connections_refused_total", "reason" => reason).increment(1);
        let labels = self.rejection_labels(reporter, identity);
        let recorder = &self.shared.recorder;
        recorder.record_rejection(&labels, src, dst, &Failure::Limit(error));
    }
}
