// SPDX-License-Identifier: Apache-2.0
//! Builders for route rules.

use proto::waypoint::http_backend::Target;
use proto::waypoint::http_filter::Kind;
use proto::waypoint::{Destination, HttpBackend, HttpFilter, HttpRule, Protocol};

use crate::harness::host;

pub(crate) fn destination(name: &str) -> Destination {
    Destination {
        namespace: "shop".into(),
        hostname: host(name).to_string(),
        port: 80,
        protocol: Protocol::Http1.into(),
        traffic_policy: None,
    }
}

pub(crate) fn backend_ref(name: &str, weight: u32) -> HttpBackend {
    HttpBackend {
        weight,
        target: Some(Target::Destination(destination(name))),
        filters: vec![],
    }
}

pub(crate) fn rule(backends: Vec<HttpBackend>) -> HttpRule {
    HttpRule {
        backends,
        ..HttpRule::default()
    }
}

pub(crate) fn filter(kind: Kind) -> HttpFilter {
    HttpFilter { kind: Some(kind) }
}
