// SPDX-License-Identifier: Apache-2.0
//! Builds a request's tap event, and its entry in the recent failures.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use admin_api::tap::Tls;
use http::HeaderMap;
use mesh::Workload;
use proxy_core::tap::{Peers, peer, peers};

use super::RequestRecord;
use crate::endpoints::{ResolvedEndpoint, UpstreamTransport};
use crate::failure::Flag;
use crate::labels::ConnectionSecurity;
use crate::telemetry::failure_entry::Outcome;
use crate::telemetry::tap::{TapEvent, TapHeaders, publish};

/// What only a tap needs of a request. It is kept if a tap was open when the request arrived.
#[derive(Default)]
pub(super) struct TapCapture {
    client: Option<Arc<Workload>>,
    server: Option<Arc<Workload>>,
    via_waypoint: bool,
    request_headers: HeaderMap,
    response_headers: HeaderMap,
    /// The time until the response head.
    latency: Option<Duration>,
}

impl TapCapture {
    pub(super) fn record_attempt(&mut self, endpoint: &ResolvedEndpoint) {
        self.server = Some(Arc::clone(&endpoint.workload));
        self.via_waypoint = matches!(endpoint.transport, UpstreamTransport::Waypoint(_));
    }

    pub(super) fn record_response(&mut self, headers: &HeaderMap, latency: Duration) {
        (self.response_headers, self.latency) = (headers.clone(), Some(latency));
    }
}

impl RequestRecord {
    /// Keeps the request's headers and its client's pod for the open taps.
    pub(crate) fn capture_for_taps(&mut self, headers: &HeaderMap, client: Option<Arc<Workload>>) {
        self.tap = Some(Box::new(TapCapture {
            client,
            request_headers: headers.clone(),
            ..TapCapture::default()
        }));
    }

    /// Like a tap, the list of recent failures shows no credentials.
    #[cold]
    pub(crate) fn push_recent_failure(
        &self,
        flag: Flag,
        reason: &str,
        cause: admin_api::cause::Cause,
    ) {
        const MAX_CHARS: usize = 256;

        let shortened = |text: &str| Some(text.chars().take(MAX_CHARS).collect());
        let path = self.path.split('?').next().unwrap_or_default();
        let mut entry = self.recorder.failure_entry(
            &self.conn,
            &self.key.labels,
            Outcome {
                flag,
                cause,
                reason: reason.to_owned(),
            },
        );
        entry.details.protocol = Some(self.conn.scheme.to_owned());
        entry.details.method = shortened(self.method.as_str());
        entry.details.host = shortened(&self.authority);
        entry.details.path = shortened(&self.credentials.hide_in_uri(path));
        self.recorder.recent_failures().push(entry);
    }

    pub(super) fn send_to_taps(&self, flag: Flag, error: Option<&str>, duration: Duration) {
        let now = SystemTime::now().duration_since(UNIX_EPOCH);
        let (tap, source) = (self.tap.as_deref(), &self.key.labels.source);
        let milliseconds = |duration: Duration| duration.as_secs_f64() * 1000.0;
        let source = format!("{}/{}", source.namespace, source.workload);

        let event = TapEvent {
            unix_milliseconds: now.unwrap_or_default().as_millis() as u64,
            method: Some(self.method.as_str()),
            path: Some(&self.path),
            authority: Some(&self.authority),
            status: Some(self.key.code),
            grpc_status: self.key.grpc_status,
            flags: flag.as_str(),
            source: Some(&source),
            identity: Some(self.conn.principal().unwrap_or_default()),
            peers: self.tap_peers(),
            service: self.key.labels.service_host(),
            proxy: Some(self.recorder.reporter.direction()),
            tls: match (&self.conn.identity, self.conn.scheme) {
                (Some(_), _) => Tls::Mutual,
                (None, "https") => Tls::Terminated,
                (None, _) => Tls::None,
            },
            upstream_mutual_tls: (self.upstream)
                .map(|_| self.key.labels.security == ConnectionSecurity::MutualTls),
            endpoint: self.upstream,
            route: self.route.as_deref(),
            policy: self.decision.policy.as_deref(),
            attempts: Some(self.attempts),
            bytes_received: Some(self.received.bytes()),
            bytes_sent: Some(self.sent),
            latency_milliseconds: tap.and_then(|tap| tap.latency).map(milliseconds),
            milliseconds: Some(milliseconds(duration)),
            request_id: self.request_id.as_deref(),
            error,
            ..TapEvent::default()
        };
        publish(&event, self.recorder.taps(), || {
            tap.map(|tap| TapHeaders {
                request: self.credentials.hide_in_headers(&tap.request_headers),
                response: self.credentials.hide_in_headers(&tap.response_headers),
            })
        });
    }

    fn tap_peers(&self) -> Peers<'_> {
        fn pod(workload: Option<&Workload>) -> &str {
            workload.map_or("", |workload| &workload.name)
        }
        let (tap, labels) = (self.tap.as_deref(), &self.key.labels);
        let client_pod = pod(tap.and_then(|tap| tap.client.as_deref()));
        let server_pod = pod(tap.and_then(|tap| tap.server.as_deref()));
        let (address, identity) = (Some(self.conn.source), self.conn.identity.as_ref());
        let client = peer(address, &labels.source, client_pod, identity);
        let identity = labels.destination.principal.as_ref();
        let server = peer(self.upstream, &labels.destination, server_pod, identity);
        Peers {
            via_waypoint: tap.is_some_and(|tap| tap.via_waypoint),
            ..peers(client, server, labels.service.as_ref())
        }
    }
}
