// SPDX-License-Identifier: Apache-2.0
//! Request mirroring: fire-and-forget copies of a request.

use std::sync::Arc;
use std::time::Instant;

use hyper::body::Body as _;
use l7_rules::route::{Destination, ForwardAction};
use l7_rules::traffic::retry::RetryPolicy;
use l7_rules::traffic::timeouts::Timeouts;
use ops::quota::QuotaPermit;

use super::RequestContext;
use super::attempt::{Forwarder, Origin};
use super::outgoing::{OutgoingHead, REQUEST_ID};
use super::reauthorize::{AuthorizedMirror, RewrittenRequest};
use super::target::UpstreamTarget;
use crate::body;
use crate::body::{AnyBody, RequestBody};
use crate::downstream::DownstreamConnection;
use crate::failure::Failure;
use crate::policy::request_rules::Credentials;

impl RequestContext<'_> {
    /// Sends the request to the route's mirrors. `rewritten` is set for a cross-namespace route.
    pub(super) fn mirror(
        &mut self,
        (forward, rewritten): (&ForwardAction<'_>, Option<&RewrittenRequest>),
        head: &OutgoingHead,
        request_body: &mut RequestBody,
        client_version: http::Version,
    ) {
        let is_empty = request_body.is_end_stream();
        let sampled: Vec<_> = forward.mirrors(&mut rand::rng()).collect();
        for destination in sampled {
            let prepared = match rewritten {
                None => self
                    .backend_target(destination, None)
                    .ok()
                    .map(|target| (head.clone(), target, self.credentials.clone())),
                Some(rewritten) => self.cross_namespace_mirror(rewritten, destination, head),
            };
            let Some((mut head, mut target, credentials)) = prepared else {
                continue;
            };
            let quota = &self.downstream.proxy.mirror_quota;
            let Some(permit) = quota.acquire(&forward.rule.name.namespace, 1) else {
                tracing::debug!(rule = %forward.rule.text, "too many mirrored requests are in flight, dropping one");
                continue;
            };
            let mirror_body = if is_empty {
                body::empty()
            } else {
                request_body.tee()
            };
            self.record.propagate_to_mirror(&mut head.headers);
            let origin = Origin::Client(credentials);
            if self.downstream.outside().is_some() {
                target.protocol = super::ingress::upstream_protocol(target.protocol, &head.headers);
            }
            send(
                self.downstream,
                origin,
                target,
                client_version,
                head,
                mirror_body,
                permit,
            );
        }
    }

    fn cross_namespace_mirror(
        &mut self,
        rewritten: &RewrittenRequest,
        to: &Destination,
        original: &OutgoingHead,
    ) -> Option<(OutgoingHead, UpstreamTarget, Credentials)> {
        let authorized = self
            .authorize_mirror(rewritten, to)
            .map_err(Failure::Denied);
        let recorder = &self.downstream.proxy.recorder;
        let AuthorizedMirror {
            mut head,
            caller,
            jwt,
        } = authorized
            .inspect_err(|failure| recorder.record_rejection(self.record.conn(), failure))
            .ok()?;
        let target = self.backend_target(to, caller).ok()?;
        if let Some(id) = original.headers.get(REQUEST_ID) {
            head.headers.insert(REQUEST_ID, id.clone());
        }
        let credentials = Credentials {
            claims: jwt.map(|jwt| Arc::new(jwt.claims)),
            remote_ip: self.credentials.remote_ip,
            checks: self.downstream.checks(Default::default()),
            is_upgrade: false,
        };
        let head = self.outgoing_head(head, &rewritten.uri, None).ok()?;
        Some((head, target, credentials))
    }
}

/// Sends a mirrored request in a background task and discards the response.
fn send(
    downstream: &Arc<DownstreamConnection>,
    origin: Origin,
    target: UpstreamTarget,
    client_version: http::Version,
    head: OutgoingHead,
    mirror_body: AnyBody,
    permit: QuotaPermit,
) {
    let downstream = Arc::clone(downstream);
    tokio::spawn(async move {
        let _permit = permit;
        let forwarder = Forwarder {
            proxy: &downstream.proxy,
            peer: &downstream.peer,
            origin,
            target: target.for_request(&head.headers),
            retry: &RetryPolicy::safe(),
            deadlines: Timeouts::default().start(Instant::now()),
            pin: None,
            hash_key: None,
        };
        let version = forwarder.target.version(client_version, None);
        let request = head.into_request(version, forwarder.target.policy.tls.as_deref());
        let round_trip = async {
            let request = request.map(|()| mirror_body);
            let (response, guard) = forwarder.send_once(version, request).await?;
            if body::discard(response.into_body()).await {
                guard.lease.release();
            }
            Ok::<_, Failure>(())
        };
        match Box::pin(round_trip).await {
            Ok(()) => {}
            Err(failure) if failure.is_forbidden() => {
                downstream
                    .proxy
                    .recorder
                    .record_rejection(&downstream.info, &failure);
            }
            Err(failure) => {
                tracing::debug!(error = %failure, "mirrored request failed")
            }
        }
    });
}
