// SPDX-License-Identifier: Apache-2.0
//! Translates an HTTPLocalRateLimitPolicy into the limits that a waypoint checks for each endpoint.

use std::time::Duration;

use linkerd_policy::{Protocol, RateLimit};
use proto::waypoint as wire;
use proto::waypoint::rate_limit::By;
use spiffe::TrustDomain;

use crate::input::route::values::proto_duration;

/// The highest rate that waypoints accept.
const MAX_RATE: u32 = 1_000_000;

/// Whether Linkerd limits the requests to a Server with this protocol.
pub(crate) fn applies(protocol: Protocol) -> bool {
    matches!(
        protocol,
        Protocol::Detect | Protocol::Http1 | Protocol::Http2
    )
}

/// The total first, then the overrides, then the limit for every other client.
pub(crate) fn to_proto(
    policy: &RateLimit,
    namespace: &str,
    domain: &TrustDomain,
) -> Vec<wire::PortRateLimit> {
    let limit = |key: String, rate: u32, by, clients| wire::PortRateLimit {
        name: format!("HTTPLocalRateLimitPolicy {namespace}/{}", policy.name),
        key,
        limit: Some(wire::RateLimit {
            server: String::new(),
            requests: rate.min(MAX_RATE),
            per: Some(proto_duration(Duration::from_secs(1))),
            burst: 0,
            by,
        }),
        clients,
    };
    let per_client = || Some(By::Identity(()));
    let total = policy
        .total
        .map(|rate| limit("total".to_owned(), rate, None, Vec::new()));
    let overrides = policy
        .overrides
        .iter()
        .filter(|entry| !entry.clients.is_empty());
    // As in Linkerd, the last override that names a client applies to it.
    let overrides = overrides.rev().map(|entry| {
        let id = |(namespace, account): &(String, String)| {
            format!("spiffe://{domain}/ns/{namespace}/sa/{account}")
        };
        let clients = entry.clients.iter().map(id).collect();
        limit(
            "override".to_owned(),
            entry.requests_per_second,
            per_client(),
            clients,
        )
    });
    let identity = policy
        .identity
        .map(|rate| limit("identity".to_owned(), rate, per_client(), Vec::new()));
    total.into_iter().chain(overrides).chain(identity).collect()
}
