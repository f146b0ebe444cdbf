// SPDX-License-Identifier: Apache-2.0
//! Fuzzes waypoint routing: a service's xDS resource, and requests against its routes.
//!
//! Parts: 0 a resource; 1 a request head ("METHOD target", then one header per line), which the latest resource routes;
//! 2 a path; 3 a TLS server name.

use std::fmt::Debug;

use http::{HeaderMap, HeaderName, HeaderValue, Method, Uri, Version};
use l7_rules::route::session::UnixTime;
use l7_rules::route::{
    ForwardAction, LocalAction, RouteAction, RouteError, RouteRequest, Service, Table,
};
use l7_rules::validate;
use l7_rules::validate::path::{self, Normalization};
use mesh::Endpoint;
use prost::Message as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

const NOW: UnixTime = UnixTime(1_700_000_000);

const MODES: [Normalization; 4] = [
    Normalization::None,
    Normalization::Base,
    Normalization::MergeSlashes,
    Normalization::DecodeAndMergeSlashes,
];

pub(crate) fn run(data: &[u8]) {
    let mut service = None;
    for (kind, part) in crate::input::parts(data).take(16) {
        match kind {
            0 => {
                let wire = proto::waypoint::Service::decode(part).ok();
                service = wire.and_then(|wire| Service::compile(&wire).ok());
                if let Some(service) = &service {
                    let problems = service.problems();
                    assert!(
                        problems
                            .map(|(_, reason)| reason)
                            .all(|reason| !reason.is_empty())
                    );
                }
            }
            1 => check_request(part, service.as_ref()),
            2 => {
                if let Ok(path) = std::str::from_utf8(part) {
                    check_path(path);
                }
            }
            _ => check_server_name(part, service.as_ref()),
        }
    }
}

/// Runs a decision twice with the same seed and asserts that the results are equal.
fn deterministic<A: Debug>(decide: impl Fn(&mut StdRng) -> A) -> A {
    let call = || decide(&mut StdRng::seed_from_u64(1));
    let first = call();
    assert_eq!(format!("{first:?}"), format!("{:?}", call()));
    first
}

fn tables(service: Option<&Service>) -> impl Iterator<Item = (u16, &Table)> {
    let ports = service.into_iter().flat_map(Service::ports);
    ports.flat_map(|(number, port)| {
        let tables = ["shop", ""].map(|namespace| port.table(namespace));
        tables
            .into_iter()
            .flatten()
            .map(move |table| (number, table))
    })
}

fn check_request(head: &[u8], service: Option<&Service>) {
    let mut lines = head.split(|byte| *byte == b'\n');
    let mut first = lines
        .next()
        .unwrap_or_default()
        .splitn(2, |byte| *byte == b' ');
    let method = first
        .next()
        .and_then(|method| Method::from_bytes(method).ok());
    let uri = first.next().and_then(|target| Uri::try_from(target).ok());
    let (Some(method), Some(uri)) = (method, uri) else {
        return;
    };
    let mut headers = HeaderMap::new();
    for line in lines.take(100) {
        let mut parts = line.splitn(2, |byte| *byte == b':');
        let name = parts
            .next()
            .and_then(|name| HeaderName::from_bytes(name).ok());
        let value = parts
            .next()
            .and_then(|value| HeaderValue::from_bytes(value.trim_ascii()).ok());
        if let (Some(name), Some(value)) = (name, value) {
            headers.append(name, value);
        }
    }
    for version in [Version::HTTP_11, Version::HTTP_2] {
        let upgrade = validate::upgrade(version, &headers);
        assert!(upgrade.is_none() || version == Version::HTTP_11);
        let Ok(target) = validate::request(&method, version, &uri, &headers) else {
            continue;
        };
        let (host, _) = validate::split_host(target.authority).expect("it was checked");
        assert!(!host.is_empty() && !host.contains(['@', '/', ',', ' ']));
        let Ok(normalized) = path::normalize(target.path, Normalization::default()) else {
            continue;
        };
        for (port, table) in tables(service) {
            let Table::Http(table) = table else { continue };
            let request = RouteRequest {
                method: &method,
                scheme: "http",
                authority: target.authority,
                port,
                path: &normalized,
                query: target.query,
                headers: &headers,
                downstream: None,
                claims: None,
            };
            match deterministic(|rng| table.route(&request, NOW, rng)) {
                RouteAction::Forward(forward) => check_forward(&forward, &headers),
                RouteAction::Local(LocalAction::Redirect {
                    status,
                    location,
                    edits,
                    ..
                }) => {
                    assert!(status.is_redirection());
                    assert!(location.as_bytes().starts_with(b"http"));
                    edits.apply(&mut HeaderMap::new());
                }
                RouteAction::Local(LocalAction::Preflight { headers, .. }) => {
                    assert!(headers.contains_key("access-control-allow-origin"))
                }
                RouteAction::Local(LocalAction::Direct {
                    response, edits, ..
                }) => {
                    assert!((200..600).contains(&response.status.as_u16()));
                    edits.apply(&mut HeaderMap::new());
                }
                RouteAction::Local(LocalAction::Reject { reason, .. }) => {
                    let is_injected = matches!(reason, RouteError::Fault(_));
                    assert!(is_injected || reason.status().as_u16() >= 400);
                    assert!(!reason.flag().is_empty());
                }
            }
        }
    }
    validate::remove_hop_by_hop(&mut headers);
    for name in [
        "connection",
        "transfer-encoding",
        "upgrade",
        "keep-alive",
        "proxy-connection",
    ] {
        assert!(!headers.contains_key(name));
    }
    assert!(headers.get("te").is_none_or(|te| te == "trailers"));
}

fn check_forward(forward: &ForwardAction<'_>, sent: &HeaderMap) {
    let path = forward.path_and_query.as_ref();
    assert!(path.is_none_or(|path| path.path().starts_with('/')));
    let mut headers = sent.clone();
    forward.edit_request(&mut headers);
    for name in [
        "host",
        "connection",
        "content-length",
        "transfer-encoding",
        "upgrade",
    ] {
        assert_eq!(
            sent.get(name),
            headers.get(name),
            "filters must not change framing headers"
        );
    }
    let copies = forward.mirrors(&mut StdRng::seed_from_u64(1)).count();
    assert!(copies <= 32);
    let mut response = HeaderMap::new();
    forward.response_edits().apply(&mut response);
    let Some(session) = forward.session else {
        return;
    };
    // A client's session cookie or header only pins to an allowed destination, and one that is issued round-trips.
    assert!(
        forward
            .pin
            .is_none_or(|pin| pin.matches_destination(forward.destination))
    );
    let endpoint = Endpoint {
        workload: "pod".into(),
        port: 8080,
    };
    let mut response = HeaderMap::new();
    session.write(None, forward.destination, &endpoint, NOW, &mut response);
    for (name, value) in &response {
        let mut next_request = HeaderMap::new();
        if name == "set-cookie" {
            let cookie = value
                .as_bytes()
                .split(|byte| *byte == b';')
                .next()
                .unwrap_or_default();
            let cookie =
                HeaderValue::from_bytes(cookie).expect("a prefix of a header value is valid");
            next_request.insert("cookie", cookie);
        } else {
            next_request.insert(name, value.clone());
        }
        let pin = session
            .read(&next_request, NOW)
            .expect("it was just written");
        assert!(pin.matches_destination(forward.destination) && pin.matches_endpoint(&endpoint));
    }
}

fn check_path(path: &str) {
    for mode in MODES {
        let Ok(normalized) = path::normalize(path, mode) else {
            continue;
        };
        assert!(normalized.starts_with('/') || normalized == "*" || mode == Normalization::None);
        if mode != Normalization::None {
            assert!(
                !normalized
                    .split('/')
                    .any(|element| element == "." || element == "..")
            );
            assert!(!normalized.contains('\\'));
        }
        if matches!(mode, Normalization::Base | Normalization::MergeSlashes) {
            assert_eq!(
                path::normalize(&normalized, mode).as_deref(),
                Ok(&*normalized)
            );
        }
    }
}

fn check_server_name(name: &[u8], service: Option<&Service>) {
    let name = std::str::from_utf8(name).ok();
    for (_, table) in tables(service) {
        match table {
            Table::Tls(table) => drop(deterministic(|rng| table.select(name, None, rng).cloned())),
            Table::Tcp(table) => drop(deterministic(|rng| table.select(None, rng).cloned())),
            Table::Http(_) => {}
        }
    }
}
