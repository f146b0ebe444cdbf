// SPDX-License-Identifier: Apache-2.0
//! Fuzzes waypoint authorization: the xDS resource with its policies, path templates, and requests.
//!
//! Parts: 0 a resource; 1 a request ("METHOD authority path", then one header per line), which the latest policies
//! evaluate both as HTTP and as a TCP connection; 2 a template and a path, one line each.

use std::net::IpAddr;

use http::{HeaderMap, HeaderName, HeaderValue};
use l7_rules::authz::rbac::{AccessContext, RequestAttrs, ServerName, Template, decide, remote_ip};
use l7_rules::settings::Settings;
use prost::Message as _;
use spiffe::SpiffeId;

pub(crate) fn run(data: &[u8]) {
    let identity: SpiffeId = "spiffe://cluster.local/ns/shop/sa/client"
        .parse()
        .expect("an identity");
    let mut settings = None;
    for (kind, part) in crate::input::parts(data).take(16) {
        match kind {
            0 => {
                let wire = proto::waypoint::Waypoint::decode(part).ok();
                settings = wire.and_then(|wire| Settings::compile(&wire).ok());
            }
            1 => {
                if let (Some(settings), Ok(text)) = (&settings, std::str::from_utf8(part)) {
                    check_request(settings, &identity, text);
                }
            }
            2 => {
                let text = std::str::from_utf8(part).unwrap_or_default();
                let (template, path) = text.split_once('\n').unwrap_or((text, "/"));
                if let Ok(template) = Template::parse(template) {
                    let _ = template.matches(path);
                }
            }
            _ => {}
        }
    }
}

fn check_request(settings: &Settings, identity: &SpiffeId, text: &str) {
    let mut lines = text.lines();
    let mut first = lines.next().unwrap_or_default().splitn(3, ' ');
    let mut field = || first.next().unwrap_or_default();
    let (method, authority, path) = (field(), field(), field());
    let mut headers = HeaderMap::new();
    for (name, value) in lines.take(32).filter_map(|line| line.split_once(':')) {
        if let (Ok(name), Ok(value)) = (name.parse::<HeaderName>(), HeaderValue::from_bytes(value.as_bytes())) {
            headers.append(name, value);
        }
    }
    let peer = IpAddr::from([10, 0, 0, 1]);
    let access = AccessContext {
        identity: Some(identity),
        source_ip: peer,
        remote_ip: remote_ip(peer, &headers, settings.trusted_hops),
        destination_ips: &[peer],
        destination_port: 80,
        trust_domains: &settings.trust_domains,
        address_owner: None,
        server_name: ServerName::Absent,
        request: Some(RequestAttrs {
            method,
            authority,
            path,
query: None,
            headers: &headers,
            jwt: None,
            assumption: None,
        }),
    };
    let policies = settings.policies.iter();
    let decision = decide(policies.clone(), &access);
    assert_eq!(
        decision,
        decide(policies.clone(), &access),
        "the decision is deterministic"
    );
    for server_name in [ServerName::NotInspected, ServerName::Named(authority)] {
        let tcp = AccessContext {
            request: None,
            server_name,
            ..access
        };
        let _ = decide(policies.clone(), &tcp);
    }
}
