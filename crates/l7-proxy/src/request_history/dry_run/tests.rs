// SPDX-License-Identifier: Apache-2.0

use std::sync::Arc;

use l7_rules::route::Service;
use l7_rules::settings::Settings;
use proto::waypoint as wire;
use wire::pattern::Kind as Text;

use super::*;
use crate::state::XdsState;

fn service() -> NamespacedHostname {
    NamespacedHostname::new("shop", "app.shop.svc")
}

fn condition(attribute: wire::Attribute, text: &str) -> wire::Condition {
    wire::Condition {
        attribute: attribute.into(),
        key: match attribute {
            wire::Attribute::RequestHeader => vec!["x-a".into()],
            _ => vec![],
        },
        patterns: vec![wire::Pattern {
            kind: Some(Text::Exact(text.into())),
        }],
        ..wire::Condition::default()
    }
}

fn policy(name: &str, action: wire::PolicyAction, conditions: &[wire::Condition]) -> wire::Policy {
    let clause = |condition: &wire::Condition| wire::PolicyClause {
        matches: vec![wire::PolicyMatch {
            conditions: vec![condition.clone()],
        }],
    };
    wire::Policy {
        namespace: "shop".into(),
        name: name.into(),
        action: action.into(),
        rules: vec![wire::PolicyRule {
            index: 0,
            clauses: conditions.iter().map(clause).collect(),
        }],
        ..wire::Policy::default()
    }
}

fn state(policies: Vec<wire::Policy>) -> SharedState {
    let served = Service::compile(&wire::Service {
        namespace: "shop".into(),
        hostname: "app.shop.svc".into(),
        policies,
        ..wire::Service::default()
    });
    SharedState::with_xds(XdsState {
        served: [(service(), Arc::new(served.unwrap()))]
            .into_iter()
            .collect(),
        settings: Some(Arc::new(Settings::default())),
        ..XdsState::default()
    })
}

/// A history of two requests for `/a`, one for `/b`, and one TCP connection.
fn history() -> RequestHistory {
    let history = RequestHistory::default();
    let service_history = history.for_service(&service()).unwrap();
    let identity = "spiffe://cluster.local/ns/shop/sa/client".parse().unwrap();
    let headers = HeaderMap::new();
    let request = |path| RequestAttrs {
        method: "GET",
        authority: "app",
        path,
        query: None,
        headers: &headers,
        jwt: None,
        assumption: None,
    };
    for request in [
        Some(request("/a")),
        Some(request("/a")),
        Some(request("/b")),
        None,
    ] {
        service_history.record(
            mesh::AccessOutcome::Allowed,
            &AccessContext {
                identity: Some(&identity),
                source_ip: [10, 0, 0, 1].into(),
                remote_ip: Some([10, 0, 0, 1].into()),
                destination_ips: &[],
                destination_port: 80,
                trust_domains: &[],
                address_owner: None,
                server_name: ServerName::Absent,
                request,
            },
        );
    }
    history
}

/// Checks how many of the four accesses would be denied, might be denied and would be allowed.
#[track_caller]
fn check(enforced: Vec<wire::Policy>, submitted: &wire::Policy, expected: (u64, u64, u64)) {
    let candidates = DryRunPolicies::Submitted {
        policy: Policy::compile(submitted).unwrap(),
        services: None,
    };
    let report = evaluate(&history(), &state(enforced), &candidates);
    let result = &report["shop/p"];
    assert_eq!(result.accesses, 4);
    let WaypointResult {
        would_deny,
        might_deny,
        would_allow,
        ..
    } = *result;
    assert_eq!((would_deny, might_deny, would_allow), expected);
    let reported: u64 = result
        .changes
        .iter()
        .map(|access| u64::from(access.count))
        .sum();
    assert_eq!(reported, would_deny + might_deny + would_allow);
}

#[test]
fn verdict_changes_are_counted() {
    use wire::Attribute::*;
    use wire::PolicyAction::*;

    let a = || condition(Path, "/a");
    let header = || condition(RequestHeader, "x");
    // For TCP, a DENY rule matches on its non-HTTP conditions alone.
    check(vec![], &policy("p", Deny, &[a()]), (3, 0, 0));
    check(vec![], &policy("p", Allow, &[a()]), (2, 0, 0));
    check(vec![], &policy("p", Deny, &[a(), header()]), (1, 2, 0));
    check(vec![], &policy("p", Allow, &[header()]), (1, 3, 0));
    let all = || policy("all", Deny, &[]);
    check(vec![all()], &policy("p", Deny, &[a()]), (0, 0, 0));
    let other = || policy("other", Allow, &[condition(Path, "/c")]);
    check(vec![other()], &policy("p", Allow, &[a()]), (0, 0, 2));
    check(
        vec![other()],
        &policy("p", Allow, &[a(), header()]),
        (0, 0, 0),
    );
    // The candidate replaces the enforced policy of the same name.
    check(
        vec![policy("p", Deny, &[])],
        &policy("p", Deny, &[a()]),
        (0, 0, 1),
    );
}

#[test]
fn policies_are_evaluated_only_for_services_they_apply_to() {
    let dry_run_policy = wire::Policy {
        dry_run: true,
        ..policy(
            "p",
            wire::PolicyAction::Deny,
            &[condition(wire::Attribute::Path, "/b")],
        )
    };
    let state = state(vec![dry_run_policy]);
    let report = evaluate(&history(), &state, &DryRunPolicies::Marked);
    let result = &report["shop/p"];
    assert_eq!((result.services, result.would_deny), (1, 2));
    let paths: Vec<_> = result
        .changes
        .iter()
        .map(|access| access.path.as_deref())
        .collect();
    assert_eq!(paths, [None, Some("/b")]);
    let elsewhere = DryRunPolicies::Submitted {
        policy: Policy::compile(&policy("p", wire::PolicyAction::Deny, &[])).unwrap(),
        services: Some(vec!["shop/other.shop.svc".into()]),
    };
    assert_eq!(
        evaluate(&history(), &state, &elsewhere),
        DryRunReport::default()
    );
}

#[test]
fn oversized_request_is_counted_as_missed() {
    let history = history();
    let service_history = history.for_service(&service()).unwrap();
    let (identity, headers) = (
        "spiffe://cluster.local/ns/shop/sa/client".parse().unwrap(),
        HeaderMap::new(),
    );
    service_history.record(
        mesh::AccessOutcome::Allowed,
        &AccessContext {
            identity: Some(&identity),
            source_ip: [10, 0, 0, 1].into(),
            remote_ip: Some([10, 0, 0, 1].into()),
            destination_ips: &[],
            destination_port: 80,
            trust_domains: &[],
            address_owner: None,
            server_name: ServerName::Absent,
            request: Some(RequestAttrs {
                method: "GET",
                authority: "app",
                path: &"/x".repeat(1024),
                query: None,
                headers: &headers,
                jwt: None,
                assumption: None,
            }),
        },
    );
    let candidates = DryRunPolicies::Submitted {
        policy: Policy::compile(&policy("p", wire::PolicyAction::Deny, &[])).unwrap(),
        services: None,
    };
    let report = evaluate(&history, &state(vec![]), &candidates);
    assert_eq!((report["shop/p"].accesses, report["shop/p"].missed), (4, 1));
}
