// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: session tokens and affinity cookies as the second release gave them to clients. See
//! `tests/fixtures/v2/README.md`.

use super::*;
use crate::route::Protocol;
use crate::traffic::affinity::{HashInput, HashSource};

const COOKIE_RESPONSE: &str = include_str!("../../../tests/fixtures/v2/session-cookie.txt");
const HEADER_RESPONSE: &str = include_str!("../../../tests/fixtures/v2/session-header.txt");
const ISSUED: UnixTime = UnixTime(1_798_373_162);

/// The headers that a client sends after this response.
fn next_request(response: &str) -> HeaderMap {
    let mut headers = HeaderMap::new();
    for line in response.lines() {
        let (name, value) = line.split_once(": ").unwrap();
        let name = name.strip_prefix("set-").unwrap_or(name);
        let value = value.split(';').next().unwrap();
        headers.append(HeaderName::try_from(name).unwrap(), value.parse().unwrap());
    }
    headers
}

fn session(carrier: Wire, name: &str) -> Session {
    let rule = RuleName {
        kind: "HTTPRoute".into(),
        namespace: "shop".into(),
        route: "books".into(),
        rule: "#0".into(),
    };
    let wire = SessionPersistence {
        name: name.into(),
        carrier: carrier.into(),
        ..SessionPersistence::default()
    };
    Session::compile(&wire, &rule).unwrap()
}

fn endpoint(pod: &str) -> Endpoint {
    Endpoint {
        workload: format!("Kubernetes//Pod/shop/{pod}").as_str().into(),
        port: 8080,
    }
}

fn assert_pins_to_web_a(pin: SessionPin) {
    let service = Destination {
        namespace: "shop".into(),
        hostname: "books.shop.svc.cluster.local".into(),
        port: 80,
        protocol: Protocol::Http1,
        policy: Default::default(),
    };

    assert!(pin.matches_destination(&service));
    assert!(pin.matches_endpoint(&endpoint("web-a")));
    assert!(!pin.matches_endpoint(&endpoint("web-b")));
    assert_eq!(pin.created, ISSUED);
    assert_eq!(pin.last_used, ISSUED);
}

#[test]
fn a_cookie_with_a_generated_name_still_pins_its_client() {
    let pin = session(Wire::Cookie, "").read(&next_request(COOKIE_RESPONSE), ISSUED);
    assert_pins_to_web_a(pin.unwrap());
}

#[test]
fn a_header_still_pins_its_client() {
    let pin = session(Wire::Header, "x-session").read(&next_request(HEADER_RESPONSE), ISSUED);
    assert_pins_to_web_a(pin.unwrap());
}

#[test]
fn an_affinity_cookie_still_selects_its_endpoint() {
    let endpoints = [endpoint("web-b"), endpoint("web-a")];

    for response in [COOKIE_RESPONSE, HEADER_RESPONSE] {
        let input = HashInput {
            headers: &next_request(response),
            query: None,
            client: [10, 77, 1, 15].into(),
        };
        let key = HashSource::Cookie("affinity".into(), None)
            .key(input)
            .unwrap();

        let weighted = endpoints.iter().map(|endpoint| (endpoint, 1));
        assert_eq!(mesh::hash::choose(key, weighted), Some(1));
    }
}
