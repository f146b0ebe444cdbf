// SPDX-License-Identifier: Apache-2.0
//! HBONE wire format: the port, and the authority and headers of a CONNECT request.
//!
//! Encoding always produces valid HTTP: values that cannot be represented are omitted. Parsing is strict for the
//! authority, which determines routing, and lenient for metadata: an unparsable header counts as absent. All sizes are
//! bounded.

mod address;
mod authority;
mod baggage;
mod connect_udp;
mod forwarded;
mod traceparent;

pub use address::DisplayAddr;
pub use authority::{Authority, AuthorityError};
pub use baggage::{Baggage, WorkloadKind};
pub use forwarded::Forwarded;
pub use traceparent::TraceParent;

use std::net::IpAddr;
use std::sync::Arc;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri};
use spiffe::SpiffeId;

/// The port on which workloads accept tunnels.
pub const PORT: u16 = 15008;

const BAGGAGE: HeaderName = HeaderName::from_static("baggage");
const FORWARDED: HeaderName = HeaderName::from_static("forwarded");
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
const FORWARDED_NETWORK: HeaderName = HeaderName::from_static("x-forwarded-network");
const CAPSULE_PROTOCOL: HeaderName = HeaderName::from_static("capsule-protocol");
const CALLER: HeaderName = HeaderName::from_static("x-culvert-caller");
const CALLER_ADDRESS: HeaderName = HeaderName::from_static("x-culvert-caller-address");
const ENFORCED: HeaderName = HeaderName::from_static("x-culvert-enforced");
const CHECKS: HeaderName = HeaderName::from_static("x-culvert-checks");
const SOURCE: HeaderName = HeaderName::from_static("x-istio-source");
const ENDPOINT: HeaderName = HeaderName::from_static("x-culvert-endpoint");

/// Maximum length of a metadata header, in bytes; longer ones count as absent.
const MAX_HEADER: usize = 8 * 1024;

/// What a stream carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Payload {
    /// The bytes of a TCP connection.
    Tcp,
    /// [Datagrams](crate::datagrams). A client does not wait for the setting of RFC 8441 §3, so it must know that its
    /// peer accepts them.
    Udp,
}

/// An HBONE CONNECT request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ConnectRequest {
    /// Where the peer is to connect.
    pub authority: Authority,
    pub payload: Payload,
    /// The source's metadata, for telemetry. Not authenticated.
    pub baggage: Option<Baggage>,
    /// The client's address and the service that it requested.
    pub forwarded: Option<Forwarded>,
    /// The trace that the connection belongs to.
    pub traceparent: Option<TraceParent>,
    /// The source's network, when a gateway may be on the path. The empty string is the unnamed network.
    pub network: Option<String>,
    /// The identity on whose behalf a waypoint connects. Only as trustworthy as the peer that sends it.
    pub caller: Option<SpiffeId>,
    /// The address of that client. As trustworthy as `caller`.
    pub caller_address: Option<IpAddr>,
    /// The digest of the destination's rules that a waypoint enforces on this stream's requests. As trustworthy as `caller`.
    pub enforced: Option<u64>,
    /// The policies that a waypoint has applied to this stream, or is to apply. As trustworthy as `caller`.
    pub checks: Option<Box<str>>,
    /// What an east-west gateway is asked for besides the service.
    pub gateway: Option<Box<GatewayRequest>>,
}

/// The headers that only an east-west gateway reads.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct GatewayRequest {
    /// The kind of proxy that the request has passed. Only as trustworthy as the peer that sends it.
    pub source: Option<RequestSource>,
    /// The endpoint that the client has picked: its workload's UID without the cluster.
    pub endpoint: Option<Arc<str>>,
}

/// A value of Istio's `x-istio-source`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum RequestSource {
    Waypoint,
    IngressGateway,
}

impl GatewayRequest {
    /// `None` if it has no header.
    pub fn boxed(self) -> Option<Box<Self>> {
        (self != Self::default()).then(|| Box::new(self))
    }

    fn write(&self, headers: &mut HeaderMap) {
        if let Some(source) = self.source {
            let value = match source {
                RequestSource::Waypoint => "waypoint",
                RequestSource::IngressGateway => "gateway",
            };
            headers.insert(SOURCE, HeaderValue::from_static(value));
        }
        if let Some(endpoint) = &self.endpoint
            && let Ok(value) = HeaderValue::from_bytes(endpoint.as_bytes())
        {
            headers.insert(ENDPOINT, value);
        }
    }

    fn read(headers: &HeaderMap) -> Self {
        Self {
            source: match single_value(headers, &SOURCE) {
                Some("waypoint") => Some(RequestSource::Waypoint),
                Some("gateway") => Some(RequestSource::IngressGateway),
                _ => None,
            },
            endpoint: single_value(headers, &ENDPOINT).map(Arc::from),
        }
    }
}

/// Why a request is not a valid CONNECT.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MalformedRequest {
    /// The method is not CONNECT.
    #[error("method is {0}, not CONNECT")]
    Method(Box<str>),
    /// The authority is missing or invalid.
    #[error("authority: {0}")]
    Authority(#[from] AuthorityError),
    /// An extended CONNECT that this server does not accept.
    #[error("its :protocol is not supported here")]
    Protocol,
    #[error("the path is not /.well-known/masque/udp/HOST/PORT/")]
    UdpTarget,
}

impl ConnectRequest {
    /// A request with only an authority.
    pub fn new(authority: Authority) -> Self {
        Self {
            authority,
            payload: Payload::Tcp,
            baggage: None,
            forwarded: None,
            traceparent: None,
            network: None,
            caller: None,
            caller_address: None,
            enforced: None,
            checks: None,
            gateway: None,
        }
    }

    /// Converts to an HTTP request.
    pub(crate) fn to_http(&self) -> Result<Request<()>, http::Error> {
        let mut request = Request::new(());
        *request.method_mut() = Method::CONNECT;
        match self.payload {
            Payload::Tcp => {
                *request.uri_mut() = Uri::builder()
                    .authority(self.authority.to_string())
                    .build()?
            }
            Payload::Udp => {
                *request.uri_mut() = connect_udp::uri(&self.authority)?;
                request
                    .extensions_mut()
                    .insert(h2::ext::Protocol::from_static(connect_udp::PROTOCOL));
                announce_capsules(request.headers_mut());
            }
        }

        let headers = request.headers_mut();
        if let Some(baggage) = &self.baggage {
            headers.insert(BAGGAGE, baggage.to_header());
        }
        if let Some(value) = self.forwarded.as_ref().and_then(Forwarded::to_header) {
            headers.insert(FORWARDED, value);
        }
        if let Some(traceparent) = &self.traceparent {
            headers.insert(TRACEPARENT, traceparent.to_header());
        }
        if let Some(network) = &self.network
            && let Ok(value) = HeaderValue::from_bytes(network.as_bytes())
        {
            headers.insert(FORWARDED_NETWORK, value);
        }
        if let Some(caller) = &self.caller
            && let Ok(value) = HeaderValue::from_bytes(caller.as_str().as_bytes())
        {
            headers.insert(CALLER, value);
        }
        if let Some(address) = self.caller_address {
            headers.insert(CALLER_ADDRESS, address.to_string().try_into()?);
        }
        if let Some(digest) = self.enforced {
            headers.insert(ENFORCED, digest.into());
        }
        if let Some(checks) = &self.checks {
            headers.insert(CHECKS, HeaderValue::from_bytes(checks.as_bytes())?);
        }
        if let Some(gateway) = &self.gateway {
            gateway.write(headers);
        }
        Ok(request)
    }

    /// Parses an HTTP request.
    pub(crate) fn from_http<B>(request: &Request<B>) -> Result<Self, MalformedRequest> {
        if request.method() != Method::CONNECT {
            return Err(MalformedRequest::Method(request.method().as_str().into()));
        }
        let (authority, payload) = match request.extensions().get().map(h2::ext::Protocol::as_str) {
            None => (
                request
                    .uri()
                    .authority()
                    .map_or("", |a| a.as_str())
                    .parse()?,
                Payload::Tcp,
            ),
            Some(connect_udp::PROTOCOL) => (connect_udp::target(request.uri())?, Payload::Udp),
            Some(_) => return Err(MalformedRequest::Protocol),
        };
        let headers = request.headers();
        Ok(Self {
            authority,
            payload,
            baggage: Baggage::from_headers(headers.get_all(BAGGAGE).iter()),
            forwarded: first_value(headers, &FORWARDED).and_then(Forwarded::parse),
            traceparent: first_value(headers, &TRACEPARENT).and_then(TraceParent::parse),
            network: first_value(headers, &FORWARDED_NETWORK).map(str::to_owned),
            caller: single_value(headers, &CALLER)
                .and_then(|caller| SpiffeId::parse_any(caller).ok()),
            caller_address: single_value(headers, &CALLER_ADDRESS)
                .and_then(|address| address.parse().ok()),
            enforced: single_value(headers, &ENFORCED).and_then(|digest| digest.parse().ok()),
            // An unreadable one must not count as absent.
            checks: headers
                .contains_key(CHECKS)
                .then(|| single_value(headers, &CHECKS).unwrap_or_default().into()),
            gateway: GatewayRequest::read(headers).boxed(),
        })
    }
}

/// A 200 response, optionally with the destination's baggage.
pub(crate) fn accepted(baggage: Option<&Baggage>) -> Response<()> {
    let mut response = Response::new(());
    if let Some(baggage) = baggage {
        response.headers_mut().insert(BAGGAGE, baggage.to_header());
    }
    response
}

/// RFC 9297 §3.4.
pub(crate) fn announce_capsules(headers: &mut HeaderMap) {
    headers.insert(CAPSULE_PROTOCOL, HeaderValue::from_static("?1"));
}

/// An error response.
pub(crate) fn rejected(status: StatusCode) -> Response<()> {
    let mut response = Response::new(());
    *response.status_mut() = status;
    response
}

/// The destination's baggage in a response.
pub(crate) fn response_baggage<B>(response: &Response<B>) -> Option<Baggage> {
    Baggage::from_headers(response.headers().get_all(BAGGAGE).iter())
}

/// The first value of a header, if it is ASCII and not too long.
fn first_value<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h str> {
    headers.get(name).and_then(header_str)
}

/// The value of a security-relevant header. Returns `None` if the header is repeated.
fn single_value<'h>(headers: &'h HeaderMap, name: &HeaderName) -> Option<&'h str> {
    let mut values = headers.get_all(name).iter();
    let first = values.next()?;
    values.next().is_none().then(|| header_str(first)).flatten()
}

fn header_str(value: &HeaderValue) -> Option<&str> {
    (value.len() <= MAX_HEADER)
        .then(|| value.to_str().ok())
        .flatten()
}

#[cfg(test)]
mod tests;
