// SPDX-License-Identifier: Apache-2.0
//! Passes a request and its response through their plugins, and validates what the plugins have changed.
//!
//! Each plugin that has seen the request sees the response, in reverse order, even if it is a local reply. A reply from
//! a response callback goes straight to the client. Once the response's headers are sent, an interrupt resets the stream.

use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{Either, try_join};
use http::header::{self, HeaderMap, HeaderValue};
use http::request::Parts;
use http::uri::PathAndQuery;
use http::{Method, Response, StatusCode};
use hyper::body::Body;
use l7_rules::gateway::headers::FORWARDED_PROTO;
use l7_rules::plugin::{PluginKind, PluginRef};
use l7_rules::validate::path::Normalization;
use l7_rules::{attributes, validate};
use tokio::io::{AsyncRead, AsyncWrite, split};

use super::attempt::{Forwarder, PreparedRequest, UpstreamState};
use super::filter::{FilterRequest, FilterState};
use super::reply::LocalReply;
use super::response_body::ResponseBody;
use super::uri::{NormalizedUri, normalize_uri};
use super::{Forwarded, RequestContext, routing};
use crate::body::{self, AnyBody, Incoming};
use crate::downstream::DownstreamConnection;
use crate::failure::{Failure, PluginFault};
use crate::plugin::runtime::{
    Chain, Connection, ConnectionFacts, Direction, Head, Interrupt, Pseudo, RequestFacts,
};
use crate::telemetry::request_record::RequestRecord;

impl RequestContext<'_> {
    /// Shows the request's headers to the plugins of one phase.
    pub(super) async fn run_plugins(
        &mut self,
        plugins: &[&PluginRef],
        request: &mut FilterRequest<'_>,
    ) -> Result<(), LocalReply> {
        self.ensure_request_id(&mut request.head.headers);
        let scheme = HeaderValue::from_static(self.downstream.scheme());
        request
            .head
            .headers
            .entry(FORWARDED_PROTO)
            .or_insert(scheme);
        let (downstream, record) = (self.downstream, &self.record);
        let chain = self.filters.plugins.get_or_insert_with(|| {
            let facts = RequestFacts {
                started_at: std::time::SystemTime::now() - record.started_at().elapsed(),
                version: request.head.version,
                received: Arc::clone(record.received()),
                route_seed: *self.filters.route_seed.insert(rand::random()),
                summary: record.summary(),
            };
            Box::new(Chain::new(Arc::clone(downstream) as _, Some(facts)))
        });
        chain.update_request(|request| request.summary = record.summary());
        let kept = ConnectionHeaders::of(&request.head.headers);
        let head = request_head(downstream, request);
        chain.with_head(Direction::Request, |slot| *slot = Some(head));
        // The data of an upgraded connection follows as a body.
        let is_end = request.body.is_end_stream() && !self.is_upgrade;
        let vms = (&downstream.proxy.plugins, downstream.peer.worker);
        for plugin in plugins {
            chain.on_request_headers(vms, plugin, is_end).await?;
        }
        let edited = chain.with_head(Direction::Request, |head| {
            let head = head.get_or_insert_default();
            request.head.headers = head.headers.clone();
            head.is_edited.then(|| {
                kept.sanitize(&mut request.head.headers);
                match head.is_pseudo_edited {
                    true => retarget(head, request.head, request.policies.settings.normalization)
                        .map(|uri| *request.uri = uri),
                    false => Ok(()),
                }
            })
        });
        match edited {
            Some(Ok(())) => {
                self.set_client_identity(&mut request.head.headers);
                self.record.record_edited_request(&request.head.headers);
            }
            Some(Err(reason)) => return Err(chain.reject_edits(&reason).into()),
            None => {}
        }
        Ok(())
    }

    /// Routes the request's body through the plugins that have seen its headers.
    pub(super) fn filter_request_body(&mut self, request: &mut FilterRequest<'_>) {
        let Some(chain) = &mut self.filters.plugins else {
            return;
        };
        let headers = &mut request.head.headers;
        let filters =
            (!request.body.is_end_stream()).then(|| chain.body_filters(Direction::Request));
        match filters.flatten() {
            Some(filters) => {
                let length = enforced_length(headers);
                request.body.filter(|body| filters.wrap(body, length));
            }
            None => correct_length(headers, request.body),
        }
    }

    /// Like [`Self::into_response`], for a request that has plugins.
    pub(super) async fn respond_through_plugins(
        mut self,
        mut chain: Box<Chain>,
        result: Result<Forwarded, LocalReply>,
    ) -> Response<ResponseBody> {
        let result = match chain.take_interrupt() {
            Some(interrupt) => Err(interrupt.into()),
            None => result,
        };
        let mut result = match result {
            Err(reply) if !reply.is_reset() => {
                let mut response = self.local_response(reply);
                if let Some(length @ 1..) = response.body().size_hint().exact() {
                    let headers = response.headers_mut();
                    headers.insert(header::CONTENT_LENGTH, length.into());
                }
                Ok(Forwarded::Local(response))
            }
            result => result,
        };
        if let Ok(forwarded) = &mut result
            && let Err(interrupt) = filter_response(&mut chain, forwarded, &mut self.record).await
        {
            result = Err(interrupt.into());
        }
        match &mut result {
            Ok(Forwarded::Upgraded(_, upgraded)) => upgraded.plugins = Some(chain),
            _ => self.record.set_observer(chain),
        }
        self.into_response(result)
    }
}

/// Like [`Forwarder::run`], but a plugin can end the request meanwhile. One future for both cases, because a second
/// await would enlarge the future of every request.
pub(super) fn forward(
    filters: &FilterState,
    forwarder: &mut Forwarder<'_>,
    request: &mut PreparedRequest,
    record: &mut RequestRecord,
) -> impl Future<Output = Result<(Response<Incoming>, UpstreamState), LocalReply>> {
    match &filters.plugins {
        None => Either::Left(forwarder.run(request, record)),
        Some(chain) => Either::Right(Box::pin(forward_interruptibly(
            chain, forwarder, request, record,
        ))),
    }
}

async fn forward_interruptibly(
    chain: &Chain,
    forwarder: &mut Forwarder<'_>,
    request: &mut PreparedRequest,
    record: &mut RequestRecord,
) -> Result<(Response<Incoming>, UpstreamState), LocalReply> {
    chain.update_request(|request| request.summary = record.summary());
    let forwarding = pin!(forwarder.run(request, record));
    chain.unless_interrupted(forwarding).await?
}

/// Relays an upgraded connection through the plugins. Returns the bytes sent to the endpoint and to the client.
pub(super) async fn relay(
    chain: &Chain,
    client: impl AsyncRead + AsyncWrite,
    endpoint: impl AsyncRead + AsyncWrite,
) -> Result<(u64, u64), Failure> {
    let ((from_client, to_client), (from_endpoint, to_endpoint)) = (split(client), split(endpoint));
    let relaying = pin!(try_join(
        chain.forward(Direction::Request, from_client, to_endpoint),
        chain.forward(Direction::Response, from_endpoint, to_client),
    ));
    let relayed = chain.unless_interrupted(relaying).await;
    relayed.map_err(|interrupt| interrupt.failure())?
}

/// Moves the request's headers into the form that plugins see.
fn request_head(downstream: &DownstreamConnection, request: &mut FilterRequest<'_>) -> Head {
    let (method, uri) = (&request.head.method, &*request.uri);
    let host = request.head.headers.get(header::HOST);
    let host = host.filter(|host| host.as_bytes() == uri.authority.as_bytes());
    let host = host.cloned().or_else(|| uri.authority.parse().ok());
    let path = match &uri.query {
        Some(query) => HeaderValue::try_from(format!("{}?{query}", uri.path).into_bytes()),
        None => HeaderValue::from_bytes(uri.path.as_bytes()),
    };
    let method = match *method {
        Method::GET => Ok(HeaderValue::from_static("GET")),
        _ => HeaderValue::from_bytes(method.as_str().as_bytes()),
    };
    let mut head = Head::new(std::mem::take(&mut request.head.headers));
    head.set_pseudo(Pseudo::Authority, host);
    head.set_pseudo(Pseudo::Path, path.ok());
    head.set_pseudo(Pseudo::Method, method.ok());
    let scheme = HeaderValue::from_static(downstream.scheme());
    head.set_pseudo(Pseudo::Scheme, Some(scheme));
    head
}

/// Validates and normalizes the method, authority and path that plugins have set, as if the client had sent them.
fn retarget(
    edited: &Head,
    head: &mut Parts,
    normalization: Normalization,
) -> Result<NormalizedUri, String> {
    let pseudo = |pseudo, name| {
        let value = edited.pseudo(pseudo);
        value.ok_or_else(|| format!("missing required header: {name}"))
    };
    let method = Method::from_bytes(pseudo(Pseudo::Method, ":method")?.as_bytes()).ok();
    let method = method.filter(|method| method != Method::CONNECT);
    head.method = method.ok_or("the method is invalid")?;
    let path = PathAndQuery::try_from(pseudo(Pseudo::Path, ":path")?.as_bytes());
    head.uri = path.map_err(|_| "the path is invalid")?.into();
    let authority = pseudo(Pseudo::Authority, ":authority")?;
    head.headers.insert(header::HOST, authority.clone());
    normalize_uri(head, normalization).map_err(LocalReply::into_reason)
}

impl Connection for DownstreamConnection {
    fn facts(&self) -> ConnectionFacts<'_> {
        ConnectionFacts {
            recorder: &self.proxy.recorder,
            info: &self.info,
        }
    }

    fn attributes(&self, kind: PluginKind) -> Arc<attributes::Connection> {
        match kind {
            PluginKind::Http => Arc::clone(Self::attributes(self)),
            PluginKind::Network => Arc::new(self.current_attributes()),
        }
    }

    fn route(&self, request: Option<(&RequestFacts, &Head)>) -> Option<Arc<attributes::Route>> {
        let Some((facts, edited)) = request else {
            return Some(
                self.tcp_route(self.destination.service(), self.destination.port_number()),
            );
        };

        let (mut head, ()) = http::Request::new(()).into_parts();
        head.version = facts.version;
        head.headers = edited.headers.clone();
        let normalization = self.proxy.state.read().settings.as_ref()?.normalization;
        let uri = retarget(edited, &mut head, normalization).ok()?;

        let claims = facts.summary.progress.claims.as_deref();
        let request = routing::route_request(self, &head, &uri, claims, None);
        routing::preview(self, &request, facts.route_seed)
    }
}

async fn filter_response(
    chain: &mut Chain,
    forwarded: &mut Forwarded,
    record: &mut RequestRecord,
) -> Result<(), Interrupt> {
    let is_upgrade = matches!(forwarded, Forwarded::Upgraded(..));
    let (Forwarded::Response(response, _)
    | Forwarded::Upgraded(response, _)
    | Forwarded::Local(response)) = forwarded;
    let (status, kept) = (response.status(), ConnectionHeaders::of(response.headers()));
    let mut head = Head::new(std::mem::take(response.headers_mut()));
    let status_text = match status {
        StatusCode::OK => HeaderValue::from_static("200"),
        status => status.as_u16().into(),
    };
    head.set_pseudo(Pseudo::Status, Some(status_text));
    chain.with_head(Direction::Response, |slot| *slot = Some(head));
    chain.update_request(|request| request.summary = record.summary());
    let is_end = response.body().is_end_stream() && !is_upgrade;
    chain.on_response_headers(is_end).await?;

    let edited_status = chain.with_head(Direction::Response, |head| {
        let head = head.get_or_insert_default();
        *response.headers_mut() = head.headers.clone();
        let status = head.pseudo(Pseudo::Status);
        let status = status.and_then(|status| StatusCode::from_bytes(status.as_bytes()).ok());
        head.is_edited.then_some(status)
    });
    if let Some(edited) = edited_status {
        let is_valid = |edited: &StatusCode| {
            *edited == status || !is_upgrade && (200..600).contains(&edited.as_u16())
        };
        let invalid = || chain.reject_edits("the response's :status is missing or invalid");
        *response.status_mut() = edited.filter(is_valid).ok_or_else(invalid)?;
        kept.sanitize(response.headers_mut());
        record.record_response(response.status(), response.headers());
    }
    *response = filter_response_body(chain, std::mem::take(response), record.method());
    if response.body().is_end_stream()
        && !is_end
        && let Forwarded::Response(_, upstream) = forwarded
    {
        // The body was dropped unread, so its connection cannot be reused.
        upstream.lease = None;
    }
    Ok(())
}

fn filter_response_body(
    chain: &mut Chain,
    response: Response<AnyBody>,
    method: &Method,
) -> Response<AnyBody> {
    let (mut head, body) = response.into_parts();
    let (status, headers) = (head.status, &mut head.headers);
    let body = if method == Method::HEAD || matches!(status.as_u16(), 204 | 304) {
        // `Content-Length` describes a body that is not sent.
        declared_length(headers);
        body::empty()
    } else if !body.is_end_stream()
        && let Some(filters) = chain.body_filters(Direction::Response)
    {
        filters.wrap(body, enforced_length(headers))
    } else {
        correct_length(headers, &body);
        body
    };
    Response::from_parts(head, body)
}

/// The value of `Content-Length`. Removes the header if it is not one number.
fn declared_length(headers: &mut HeaderMap) -> Option<u64> {
    let mut values = headers.get_all(header::CONTENT_LENGTH).iter();
    let (first, is_single) = (values.next()?, values.next().is_none());
    let is_number = |text: &&str| is_single && text.bytes().all(|byte| byte.is_ascii_digit());
    let length = first.to_str().ok().filter(is_number);
    let length = length.and_then(|text| text.parse().ok());
    if length.is_none() {
        headers.remove(header::CONTENT_LENGTH);
    }
    length
}

/// The length that a body must have after its plugins. A length of 0 is removed: the body would never be read.
fn enforced_length(headers: &mut HeaderMap) -> Option<u64> {
    let length = declared_length(headers)?;
    if length == 0 {
        headers.remove(header::CONTENT_LENGTH);
    }
    (length > 0).then_some(length)
}

/// Removes a `Content-Length` that is wrong for a body that no plugin changes. hyper then frames the body itself.
fn correct_length(headers: &mut HeaderMap, body: &impl Body) {
    let actual = body.size_hint().exact();
    if declared_length(headers).is_some_and(|declared| Some(declared) != actual) {
        headers.remove(header::CONTENT_LENGTH);
    }
}

/// The hop-by-hop headers that the proxy has set on a message.
struct ConnectionHeaders([Option<HeaderValue>; 2]);

impl ConnectionHeaders {
    const NAMES: [header::HeaderName; 2] = [header::CONNECTION, header::UPGRADE];

    fn of(headers: &HeaderMap) -> Self {
        Self(Self::NAMES.map(|name| headers.get(name).cloned()))
    }

    /// Replaces the hop-by-hop headers of an edited message with these.
    fn sanitize(self, headers: &mut HeaderMap) {
        if headers.contains_key(header::TRANSFER_ENCODING) {
            headers.remove(header::CONTENT_LENGTH);
        }
        validate::remove_hop_by_hop(headers);
        for (name, value) in Self::NAMES.into_iter().zip(self.0) {
            headers.extend(value.map(|value| (name, value)));
        }
    }
}

impl From<Interrupt> for LocalReply {
    fn from(interrupt: Interrupt) -> Self {
        match interrupt {
            Interrupt::Reply(mut reply) => {
                validate::remove_hop_by_hop(&mut reply.headers);
                reply.headers.remove(header::CONTENT_LENGTH);
                if matches!(reply.status.as_u16(), 204 | 304) {
                    reply.body.clear();
                }
                Self::from_plugin(*reply)
            }
            Interrupt::Failed(
                failure @ Failure::Plugin {
                    fault: PluginFault::Closed,
                    ..
                },
            ) => Self::reset(failure),
            Interrupt::Failed(failure) => failure.into(),
        }
    }
}
