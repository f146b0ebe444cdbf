// SPDX-License-Identifier: Apache-2.0
//! Protocol upgrades, usually WebSocket: negotiates with the client and the endpoint, then relays bytes both ways.
//!
//! HTTP/1.1 uses `Upgrade` and 101. HTTP/2 uses extended CONNECT and 200 (RFC 8441), here for WebSockets only. Each
//! side may use either version, and the handshake is translated. Routes always see the HTTP/1.1 form, a GET.

use std::io;
use std::sync::Arc;

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use h2::ext::Protocol;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::request::Parts;
use http::{Method, Request, StatusCode};
use hyper::upgrade::Upgraded;
use hyper_util::rt::TokioIo;
use l7_rules::detect::HttpVersion;
use l7_rules::validate;
use l7_rules::validate::InvalidRequest;
use tokio::io::copy_bidirectional;
use tokio_util::either::Either;

use super::recheck::Revocation;
use crate::downstream::DownstreamConnection;
use crate::failure::Failure;
use crate::http2::{OnTunnel, Tunnel};
#[cfg(feature = "wasm")]
use crate::plugin::runtime::Chain;
use crate::telemetry::request_record::RequestRecord;
use crate::upstream::pool::Lease;

const WEBSOCKET: &str = "websocket";

/// The GUID for computing `Sec-WebSocket-Accept` (RFC 6455 §1.3).
const GUID: &[u8] = b"258EAFA5-E914-47DA-95CA-C5AB0DC85B11";

/// A client's request for a protocol upgrade.
#[derive(Debug, Clone)]
pub(super) struct UpgradeRequest {
    protocol: HeaderValue,
    mechanism: UpgradeMechanism,
}

#[derive(Debug, Clone)]
enum UpgradeMechanism {
    /// HTTP/1.1 `Upgrade`, with the `Sec-WebSocket-Key` if there is one.
    Upgrade(Option<HeaderValue>),
    /// HTTP/2 extended CONNECT.
    Connect,
}

impl UpgradeRequest {
    /// Returns the requested upgrade, if any, and rewrites an extended CONNECT to GET for routing. An `Upgrade` to a
    /// protocol that is not `allowed` is ignored (RFC 9110 §7.8): no policy could inspect the tunnel.
    ///
    /// # Errors
    /// For any CONNECT other than an allowed WebSocket.
    pub(super) fn parse(
        head: &mut Parts,
        allowed: &[HeaderValue],
    ) -> Result<Option<Self>, InvalidRequest> {
        if head.method == Method::CONNECT {
            let protocol = head.extensions.get::<Protocol>();
            let is_allowed = allowed.iter().any(|allowed| allowed == WEBSOCKET);
            if !is_allowed || protocol.is_none_or(|protocol| protocol.as_str() != WEBSOCKET) {
                return Err(InvalidRequest::Connect);
            }
            head.method = Method::GET;
            return Ok(Some(Self {
                protocol: HeaderValue::from_static(WEBSOCKET),
                mechanism: UpgradeMechanism::Connect,
            }));
        }
        let requested = validate::upgrade(head.version, &head.headers);
        let protocol = allowed
            .iter()
            .find(|allowed| matches_protocol(requested.as_ref(), allowed));
        // RFC 6455 §4.1 requires GET. An HTTP/2 endpoint would also treat any other method as GET.
        let protocol =
            protocol.filter(|protocol| *protocol != WEBSOCKET || head.method == Method::GET);
        Ok(protocol.map(|protocol| Self {
            protocol: protocol.clone(),
            mechanism: UpgradeMechanism::Upgrade(
                head.headers.get(header::SEC_WEBSOCKET_KEY).cloned(),
            ),
        }))
    }

    /// The upgrade to a protocol other than WebSocket. HTTP itself is excluded, since no policy would see its requests.
    pub(super) fn unlisted(head: &Parts) -> Option<Self> {
        let protocol = validate::upgrade(head.version, &head.headers)?;
        let name = protocol.to_str().ok()?.to_ascii_lowercase();
        let is_excluded = [WEBSOCKET, "h2", "http/", "tls/"]
            .iter()
            .any(|excluded| name.contains(excluded));
        (!is_excluded).then_some(Self {
            protocol,
            mechanism: UpgradeMechanism::Upgrade(None),
        })
    }

    /// Writes the `Connection` and `Upgrade` headers of HTTP/1.1.
    pub(super) fn write_headers(&self, headers: &mut HeaderMap) {
        headers.insert(header::CONNECTION, UPGRADE);
        headers.insert(header::UPGRADE, self.protocol.clone());
    }

    /// Whether this is a WebSocket, the only upgrade that is supported over HTTP/2.
    pub(super) fn is_websocket(&self) -> bool {
        self.protocol == WEBSOCKET
    }

    /// Adds the upgrade to an upstream request of this HTTP version.
    pub(super) fn apply_to(&self, version: HttpVersion, request: &mut Request<()>) {
        match version {
            HttpVersion::Http1 => {
                let headers = request.headers_mut();
                self.write_headers(headers);
                if matches!(self.mechanism, UpgradeMechanism::Connect) {
                    let key = BASE64.encode(rand::random::<[u8; 16]>());
                    if let Ok(key) = HeaderValue::try_from(key) {
                        headers.insert(header::SEC_WEBSOCKET_KEY, key);
                    }
                }
            }
            HttpVersion::Http2 => {
                *request.method_mut() = Method::CONNECT;
                request.headers_mut().remove(header::SEC_WEBSOCKET_KEY);
                let protocol = Protocol::from_static(WEBSOCKET);
                request.extensions_mut().insert(protocol);
            }
        }
    }

    /// Whether the endpoint's response accepts the upgrade to this protocol.
    pub(super) fn is_accepted(
        &self,
        version: HttpVersion,
        status: StatusCode,
        headers: &HeaderMap,
    ) -> bool {
        match version {
            HttpVersion::Http1 => {
                status == StatusCode::SWITCHING_PROTOCOLS
                    && matches_protocol(headers.get(header::UPGRADE), &self.protocol)
            }
            HttpVersion::Http2 => status == StatusCode::OK,
        }
    }

    /// Whether the client would interpret `status` as an accepted upgrade.
    pub(super) fn looks_accepted(&self, status: StatusCode) -> bool {
        match self.mechanism {
            UpgradeMechanism::Upgrade(_) => status == StatusCode::SWITCHING_PROTOCOLS,
            UpgradeMechanism::Connect => {
                status.is_success() || status == StatusCode::SWITCHING_PROTOCOLS
            }
        }
    }

    /// Writes the headers that accept the upgrade in the client's HTTP version, and returns the status.
    pub(super) fn write_acceptance(&self, headers: &mut HeaderMap) -> StatusCode {
        match &self.mechanism {
            UpgradeMechanism::Upgrade(key) => {
                self.write_headers(headers);
                // An HTTP/2 endpoint has not seen the key.
                if let Some(key) = key
                    && let Ok(accept) = HeaderValue::try_from(websocket_accept(key.as_bytes()))
                {
                    headers.entry(ACCEPT).or_insert(accept);
                }
                StatusCode::SWITCHING_PROTOCOLS
            }
            UpgradeMechanism::Connect => {
                headers.remove(ACCEPT);
                StatusCode::OK
            }
        }
    }
}

/// Whether an `Upgrade` header names this protocol.
fn matches_protocol(header: Option<&HeaderValue>, protocol: &HeaderValue) -> bool {
    header.is_some_and(|header| header.as_bytes().eq_ignore_ascii_case(protocol.as_bytes()))
}

const UPGRADE: HeaderValue = HeaderValue::from_static("upgrade");
const ACCEPT: HeaderName = header::SEC_WEBSOCKET_ACCEPT;

/// Computes `Sec-WebSocket-Accept` from the client's key (RFC 6455 §4.2.2).
fn websocket_accept(key: &[u8]) -> String {
    let digest = digest(&SHA1_FOR_LEGACY_USE_ONLY, &[key, GUID].concat());
    BASE64.encode(digest)
}

/// Yields one side's byte stream once the upgrade is accepted.
pub(super) enum OnUpgrade {
    Http1(hyper::upgrade::OnUpgrade),
    Http2(OnTunnel),
}

impl OnUpgrade {
    pub(super) fn take(extensions: &mut http::Extensions) -> Option<Self> {
        let http1 = extensions.remove().map(Self::Http1);
        http1.or_else(|| extensions.remove().map(Self::Http2))
    }

    async fn stream(self) -> io::Result<Either<TokioIo<Upgraded>, Tunnel>> {
        Ok(match self {
            Self::Http1(upgrade) => {
                Either::Left(TokioIo::new(upgrade.await.map_err(io::Error::other)?))
            }
            Self::Http2(tunnel) => Either::Right(tunnel.accepted().await?),
        })
    }
}

pub(super) struct UpgradedStreams {
    pub(super) client: OnUpgrade,
    pub(super) endpoint: OnUpgrade,
    /// The upstream connection, or a stream slot on it.
    pub(super) lease: Option<Lease>,
    /// They see the relayed data as the bodies of the request and the response.
    #[cfg(feature = "wasm")]
    pub(super) plugins: Option<Box<Chain>>,
}

impl UpgradedStreams {
    /// Spawns a task that relays the upgraded connection and then finishes the request's record.
    pub(super) fn spawn_relay(
        mut self,
        mut record: Box<RequestRecord>,
        downstream: Arc<DownstreamConnection>,
        revocation: Option<Revocation>,
    ) {
        tokio::spawn(async move {
            if let Some(lease) = &mut self.lease {
                lease.upgrade();
            }
            let relay = async {
                let (mut client, mut endpoint) =
                    tokio::try_join!(self.client.stream(), self.endpoint.stream())
                        .map_err(Failure::upstream_reset)?;
                #[cfg(feature = "wasm")]
                if let Some(chain) = &self.plugins {
                    return Box::pin(super::plugins::relay(chain, client, endpoint)).await;
                }
                copy_bidirectional(&mut client, &mut endpoint)
                    .await
                    .map_err(Failure::upstream_reset)
            };
            let result = tokio::select! {
                result = relay => result,
                reason = downstream.tracked.stop().stopped() => Err(Failure::PolicyChanged(reason)),
                Some(reason) = futures_util::future::OptionFuture::from(revocation) => Err(Failure::PolicyChanged(reason)),
            };
            let result = result.map(|(received, sent)| record.add_upgraded_bytes(received, sent));
            #[cfg(feature = "wasm")]
            if let Some(chain) = self.plugins {
                record.set_observer(chain);
            }
            record.finish(result);
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unlisted_upgrade_never_leads_to_http() {
        for (protocol, is_passed) in [
            ("SPDY/3.1", true),
            ("tcp", true),
            ("H2C", false),
            ("h2c-14", false),
            ("TLS/1.2", false),
        ] {
            let request = Request::builder()
                .header("connection", "upgrade")
                .header("upgrade", protocol);
            let (head, ()) = request.body(()).unwrap().into_parts();
            assert_eq!(
                UpgradeRequest::unlisted(&head).is_some(),
                is_passed,
                "{protocol}"
            );
        }
    }

    #[test]
    fn websocket_accept_matches_the_rfc_example() {
        let accepted = websocket_accept(b"dGhlIHNhbXBsZSBub25jZQ==");
        assert_eq!(accepted, "s3pPLMBiTxaQ9kYGzzhZRbK+xOo=");
    }
}
