// SPDX-License-Identifier: Apache-2.0
//! Applies the GatewayPolicies of a request's listener and rule.
//!
//! The listener's address lists are checked before any authorizer or plugin sees the request, and again after plugins,
//! which may have changed its host. The rule's are checked once the request is routed.

use std::sync::Arc;

use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::{Method, Response};
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use hyper::body::Body as _;
use l7_rules::gateway::Listeners;
use l7_rules::gateway_policy::{
    BodyLimit, Compression, Encoding, ErrorPage, ErrorSource, Policies,
};
use l7_rules::route::Rule;

use super::ClientRequest;
use super::outgoing::REQUEST_ID;
use super::reply::LocalReply;
use crate::body::compressed::{CompressedBody, encoder_bytes};
use crate::body::{self, AnyBody, RequestBody};
use crate::downstream::DownstreamConnection;
use crate::failure::Failure;
use crate::telemetry::request_record::RequestRecord;

/// A longer id is replaced, because it is copied into logs and spans.
const MAX_REQUEST_ID_BYTES: usize = 256;

/// The policies of one request at an ingress gateway. Empty at a waypoint.
#[derive(Default)]
pub(super) struct RequestPolicies(Option<Box<Applied>>);

#[derive(Default)]
struct Applied {
    /// Set if any of them has a policy.
    listeners: Option<Arc<Listeners>>,
    policies: Policies,
    /// What the client accepts of the policies' compression.
    encoding: Option<Encoding>,
    /// Of the route. It pays for the memory of the encoder.
    namespace: Option<Arc<str>>,
}

impl RequestPolicies {
    /// Finds the policies of a request's listener, before the request is validated.
    pub(super) fn of_listener(downstream: &DownstreamConnection, head: &Parts) -> Self {
        let find = || {
            let client = downstream.outside()?;
            let xds = downstream.proxy.state.read();
            let listeners = xds.listeners.as_ref().filter(|all| all.has_policies())?;

            let host = || head.headers.get(header::HOST)?.to_str().ok();
            let authority = head.uri.authority().map(|name| name.as_str()).or_else(host);
            let policies = listeners
                .request_policies(client.listener.target_port, authority.unwrap_or_default());
            Some(Box::new(Applied {
                policies: policies.clone(),
                listeners: Some(Arc::clone(listeners)),
                ..Applied::default()
            }))
        };
        Self(find())
    }

    /// The client's `X-Request-Id`, if a policy keeps it.
    pub(super) fn kept_request_id(&self, headers: &HeaderMap) -> Option<HeaderValue> {
        self.0
            .as_ref()
            .filter(|applied| applied.policies.keeps_request_id())?;
        let id = headers.get(REQUEST_ID)?;
        let is_valid = (1..=MAX_REQUEST_ID_BYTES).contains(&id.len())
            && id.as_bytes().iter().all(u8::is_ascii_graphic);
        is_valid.then(|| id.clone())
    }

    /// Finds the listener's policies again by the validated host, and checks the client's address.
    pub(super) fn admit_at_listener(
        &mut self,
        downstream: &DownstreamConnection,
        request: &ClientRequest,
    ) -> Result<(), LocalReply> {
        let Some(applied) = &mut self.0 else {
            return Ok(());
        };
        if let Some((listeners, client)) = applied.listeners.as_ref().zip(downstream.outside()) {
            let policies =
                listeners.request_policies(client.listener.target_port, &request.uri.authority);
            applied.policies = policies.clone();
        }
        check_address(&applied.policies, downstream, request)
    }

    /// Adds the policies of the matching rule, checks the client's address, and limits the body.
    pub(super) fn admit_at_rule(
        &mut self,
        downstream: &DownstreamConnection,
        rule: &Rule,
        request: &mut ClientRequest,
        record: &mut RequestRecord,
    ) -> Result<(), LocalReply> {
        if self.0.is_none() && rule.policies.is_empty() {
            return Ok(());
        }
        let applied = self.0.get_or_insert_default();
        applied.policies = rule.policies.before(&applied.policies);
        applied.namespace = Some(Arc::clone(&rule.name.namespace));
        let compression = applied.policies.compression();
        applied.encoding =
            compression.and_then(|compression| compression.negotiate(&request.head.headers));

        record.set_route(Arc::clone(&rule.text));
        check_address(&rule.policies, downstream, request)?;
        match applied.policies.body_limit() {
            Some(limit) => limit_body(&mut request.body, limit, record),
            None => Ok(()),
        }
    }

    /// Gives a local reply the body of its error page, if it has one.
    pub(super) fn edit_reply(&self, reply: &mut LocalReply) {
        if let Some(applied) = &self.0
            && let Some((status, source)) = reply.error()
            && let Some(page) = applied.policies.error_page(status, source)
        {
            reply.set_page(page);
        }
    }

    /// Replaces the body of a backend's response with its error page. Returns whether it has one.
    pub(super) fn replace_error(
        &self,
        response: &mut Response<AnyBody>,
        record: &RequestRecord,
    ) -> bool {
        let applied = self.0.as_ref().filter(|_| !record.is_grpc());
        let Some(page) = applied.and_then(|applied| {
            applied
                .policies
                .error_page(response.status(), ErrorSource::Application)
        }) else {
            return false;
        };

        describe_page(page, response.headers_mut());
        response
            .headers_mut()
            .insert(header::CONTENT_LENGTH, page.body.len().into());
        *response.body_mut() = if record.method() == Method::HEAD {
            body::empty()
        } else {
            body::text(page.body.clone())
        };
        true
    }

    /// Compresses a backend's response, if a policy says so and there is memory for an encoder.
    pub(super) fn compress(
        &self,
        downstream: &DownstreamConnection,
        response: &mut Response<AnyBody>,
    ) {
        let Some(applied) = &self.0 else {
            return;
        };
        let compression = applied.policies.compression();
        if !compression.is_some_and(|compression| {
            compression.applies_to(response.status(), response.headers())
        }) {
            return;
        }

        let namespace = applied.namespace.as_deref().unwrap_or_default();
        let encoding = applied
            .encoding
            .filter(|_| !response.body().is_end_stream());
        let encoder = encoding.and_then(|encoding| {
            let quota = &downstream.proxy.compression_quota;
            Some((encoding, quota.acquire(namespace, encoder_bytes(encoding))?))
        });
        Compression::edit_headers(
            encoder.as_ref().map(|(encoding, _)| *encoding),
            response.headers_mut(),
        );
        if let Some((encoding, memory)) = encoder {
            let inner = std::mem::replace(response.body_mut(), body::empty());
            *response.body_mut() = body::streamed(CompressedBody::new(inner, encoding, memory));
        }
    }
}

/// Replaces the headers that describe a response's body with those of a page.
pub(super) fn describe_page(page: &ErrorPage, headers: &mut HeaderMap) {
    for name in [
        header::CONTENT_LENGTH,
        header::CONTENT_ENCODING,
        header::CONTENT_LANGUAGE,
        header::CONTENT_DISPOSITION,
        header::ETAG,
        header::TRAILER,
    ] {
        headers.remove(name);
    }
    headers.insert(header::CONTENT_TYPE, page.content_type.clone());
}

fn check_address(
    policies: &Policies,
    downstream: &DownstreamConnection,
    request: &ClientRequest,
) -> Result<(), LocalReply> {
    if policies.is_empty() {
        return Ok(());
    }
    let DownstreamConnection { proxy, peer, .. } = downstream;
    let settings = proxy.state.read().settings.clone();
    let address = settings
        .and_then(|settings| settings.remote_ip(peer.addr.ip(), None, &request.head.headers));
    if let Some(simulation) = &proxy.simulation {
        simulation.compare_address(policies, address);
    }
    policies
        .check_address(address)
        .map_err(|denial| LocalReply::denied(&crate::failure::Denial::other(denial)))
}

/// A body of unknown length is forwarded until it exceeds the limit. The backend then sees it break off.
fn limit_body(
    body: &mut RequestBody,
    limit: BodyLimit,
    record: &RequestRecord,
) -> Result<(), LocalReply> {
    let size = body.size_hint();
    if size.lower() > limit.max_bytes {
        return Err(Failure::BodyTooLarge(limit).into());
    }
    if body.is_end_stream() || size.exact().is_some() {
        return Ok(());
    }

    let received = Arc::clone(record.received());
    let max_bytes = usize::try_from(limit.max_bytes).unwrap_or(usize::MAX);
    let blame_client = move |error: body::Error| {
        if error.is::<LengthLimitError>() {
            received.set_failure(Failure::BodyTooLarge(limit.clone()));
        }
        error
    };
    body.filter(|body| {
        Limited::new(body, max_bytes)
            .map_err(blame_client)
            .boxed_unsync()
    });
    Ok(())
}
