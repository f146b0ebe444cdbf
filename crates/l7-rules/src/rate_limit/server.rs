// SPDX-License-Identifier: Apache-2.0
//! The client side of Envoy's rate limit protocol. No I/O.
//!
//! Each call carries the route's limit, so the server needs no configuration but the domain. Its descriptor has the entries
//! `gateway`, `route` and `client`.

use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::{HeaderMap, response};
use prost::Message as _;
use proto::ratelimit::limit::Unit;
use proto::ratelimit::rate_limit_response::Code;
use proto::ratelimit::{Descriptor, Limit, RateLimitRequest, RateLimitResponse, descriptor};
use proto::waypoint as wire;
use spiffe::SpiffeId;

use super::{RateLimit, RateLimitStatus};
use crate::provider::{self, CheckCall, CheckError, ProviderService};

const METHOD: &str = "/envoy.service.ratelimit.v3.RateLimitService/ShouldRateLimit";

#[derive(Debug)]
pub struct RateLimitServer {
    pub name: Box<str>,
    pub service: ProviderService,
    /// Whether requests are allowed if the call fails.
    pub fail_open: bool,
    domain: Box<str>,
}

/// What a server counts for a route.
#[derive(Debug)]
pub struct SharedLimit {
    pub server: Box<str>,
    limit: Limit,
}

/// Why a server's response has no decision.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServerError {
    #[error("{0}")]
    Invalid(#[from] CheckError),
    #[error("it has applied no limit: does its configuration have the domain {0:?}?")]
    NoLimit(Box<str>),
}

impl SharedLimit {
    /// `None` if no server is named.
    pub(super) fn compile(
        server: &str,
        requests: u32,
        per: Duration,
    ) -> Result<Option<Self>, String> {
        if server.is_empty() {
            return Ok(None);
        }
        let unit = match per.as_millis() {
            1000 => Unit::Second,
            60_000 => Unit::Minute,
            3_600_000 => Unit::Hour,
            86_400_000 => Unit::Day,
            _ => return Err(format!("rate_limit.per {per:?} is no unit of a server")),
        };
        Ok(Some(Self {
            server: server.into(),
            limit: Limit {
                requests_per_unit: requests,
                unit: unit.into(),
            },
        }))
    }
}

impl RateLimitServer {
    pub(crate) fn compile(wire: &wire::RateLimitServer) -> Result<Self, String> {
        let timeout = wire.timeout.and_then(|timeout| timeout.try_into().ok());
        Ok(Self {
            name: wire.name.as_str().into(),
            service: ProviderService::compile(
                &wire.namespace,
                &wire.hostname,
                wire.port,
                timeout.unwrap_or_default(),
            )?,
            fail_open: wire.fail_open,
            domain: wire.domain.as_str().into(),
        })
    }

    /// The call that counts one request at `gateway`, which is `namespace/name`.
    pub fn encode(
        &self,
        gateway: &str,
        limit: &RateLimit,
        identity: Option<&SpiffeId>,
        headers: &HeaderMap,
    ) -> CheckCall {
        // A header may be a credential, and may have any length.
        let client = match limit.key(identity, headers) {
            [] => "all".to_owned(),
            key => STANDARD_NO_PAD.encode(&digest(&SHA256, key).as_ref()[..16]),
        };
        let entries = [
            ("gateway", gateway),
            ("route", &limit.route),
            ("client", &client),
        ];
        let entries = entries.map(|(key, value)| descriptor::Entry {
            key: key.to_owned(),
            value: value.to_owned(),
        });

        let request = RateLimitRequest {
            domain: self.domain.to_string(),
            descriptors: vec![Descriptor {
                entries: entries.into(),
                limit: limit.shared.as_ref().map(|shared| shared.limit),
            }],
        };
        provider::grpc_call(&self.service, METHOD, &request)
    }

    /// The result for a request that `local` has allowed. `overall_code` decides, and a status only adds the counts.
    ///
    /// # Errors
    /// If the response is an error, or the server says that it has not counted the request.
    pub fn decode(
        &self,
        local: RateLimitStatus,
        head: &response::Parts,
        body: &[u8],
        trailers: Option<&HeaderMap>,
    ) -> Result<RateLimitStatus, ServerError> {
        let message = provider::grpc_reply(head, body, trailers)?;
        let response = RateLimitResponse::decode(message)
            .map_err(|_| CheckError::Malformed("not a RateLimitResponse"))?;

        let status = response.statuses.first();
        let limit = status.and_then(|status| status.current_limit);
        let reset = status.and_then(|status| Duration::try_from(status.duration_until_reset?).ok());
        let reset = reset.unwrap_or(local.reset);
        let (remaining, retry_after) = match (response.overall_code(), status) {
            (Code::OverLimit, _) => (0, Some(reset)),
            (Code::Ok, None) => (local.remaining, None),
            (Code::Ok, Some(status)) if limit.is_some() => (status.limit_remaining, None),
            // A server that does not know the domain allows everything, which must not pass for a limit.
            (Code::Ok, Some(_)) => return Err(ServerError::NoLimit(self.domain.clone())),
            (Code::Unknown, _) => return Err(CheckError::Malformed("no overall_code").into()),
        };
        Ok(RateLimitStatus {
            limit: limit.map_or(local.limit, |limit| limit.requests_per_unit),
            remaining,
            reset,
            retry_after,
        })
    }
}
