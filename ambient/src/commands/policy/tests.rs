// SPDX-License-Identifier: Apache-2.0

use std::collections::BTreeSet;

use cluster::Documents;
use proptest::prelude::*;
use serde_json::{Value, json};

use super::allowed::{Grant, Policy, Target};
use super::*;
use crate::json::typed;

const CLIENT: &str = "spiffe://cluster.local/ns/shop/sa/client";

fn namespace() -> Namespace {
    let pod = |name: &str, labels: Value| {
        typed(json!({"metadata": {
            "name": name, "labels": labels, "ownerReferences": [{"kind": "ReplicaSet", "name": format!("{name}-1")}],
        }}))
    };
    let replica_set = json!({
        "metadata": {"name": "web-1"},
        "spec": {"selector": {"matchLabels": {"app": "web", "pod-template-hash": "1"}}},
    });
    let route = json!({"spec": {
        "parentRefs": [{"kind": "Service", "name": "api"}],
        "rules": [{"matches": [{"path": {"type": "PathPrefix", "value": "/users/"}}, {"path": {"type": "PathPrefix", "value": "/"}}]}],
    }});
    Namespace {
        name: "shop".to_owned(),
        pods: vec![
            pod(
                "web",
                json!({"app": "web", "version": "1.2", "pod-template-hash": "1"}),
            ),
            pod("edge", json!({"istio": "edge", "pod-template-hash": "1"})),
        ],
        controllers: [("ReplicaSet", vec![typed(replica_set)])].into(),
        routes: vec![route.into()],
        ..Namespace::default()
    }
}

fn add(observations: &mut Observations, namespace: &Namespace, mut traffic: Value, minute: i64) {
    traffic["uptimeSeconds"] = json!(10_000);
    let now = OffsetDateTime::UNIX_EPOCH + time::Duration::minutes(minute);
    let responses = [("ztunnel a".to_owned(), typed(traffic))];
    observations.add(namespace, &responses, now, PERIOD);
}

fn generate(detail: Detail, traffic: Value) -> String {
    let mut observations = Observations::new(Some(detail));
    add(&mut observations, &namespace(), traffic, 60);
    observations.yaml("shop", Enforcement::DryRun)
}

fn requests(requests: &[(&str, &str)]) -> Value {
    let calls = requests.iter().map(
        |(method, path)| json!({"identity": CLIENT, "port": 80, "method": method, "path": path}),
    );
    json!({"servers": [{"kind": "Service", "name": "api", "calls": Vec::from_iter(calls)}]})
}

fn host(name: &str, listed_by: Option<&str>) -> Value {
    json!({"externalHosts": [{"host": name, "port": 443, "connections": 1, "listedBy": listed_by}]})
}

#[test]
fn an_application_gets_one_object_for_each_server_and_host() {
    let traffic = json!({
        "servers": [
            {"kind": "Pod", "name": "web", "calls": [
                {"identity": CLIENT, "port": 8080}, {"identity": CLIENT, "port": 9000},
                {"plaintextClient": "outside/legacy", "port": 8080},
            ]},
            {"kind": "GatewayPod", "name": "edge"},
            {"kind": "Service", "name": "unused"},
        ],
        "externalHosts": [
            {"host": "api.example.com", "port": 443, "connections": 1},
            {"host": "2001:db8::", "port": 5432, "connections": 1},
        ],
    });
    assert_eq!(
        generate(Detail::Port, traffic),
        include_str!("application.yaml")
    );
}

#[test]
fn a_path_becomes_the_prefix_of_its_route_or_stays_exact() {
    let seen = requests(&[
        ("GET", "/users/7"),
        ("GET", "/usersettings"),
        ("POST", "/users"),
    ]);
    let text = generate(Detail::Route, seen.clone());
    let operations = Vec::from_iter(
        text.lines()
            .filter_map(|line| line.strip_prefix("    - operation: ")),
    );
    assert_eq!(
        operations,
        [
            r#"{ports: ["80"], methods: [GET], paths: [/usersettings]}"#,
            r#"{ports: ["80"], methods: [GET, POST], paths: [/users, "/users/*"]}"#,
        ]
    );
    assert!(generate(Detail::Method, seen).contains(r#"{ports: ["80"], methods: [GET, POST]}"#));
}

#[test]
fn observed_text_never_becomes_a_pattern() {
    for traffic in [
        requests(&[("GET", "/admin*")]),
        requests(&[("GET", "*")]),
        requests(&[("GET", "/{*}/x")]),
        requests(&[("*", "/")]),
        host("*.example.com", None),
        host("a\n---\nkind: b", None),
    ] {
        let text = generate(Detail::Route, traffic);
        let (comments, objects) = text.split_once("\n---\n").unwrap();
        assert!(comments.contains("is not allowed, because"), "{text}");
        assert!(
            comments.lines().all(|line| line.starts_with("# ")),
            "{text}"
        );
        assert!(
            !objects.contains("rules") && !objects.contains("hosts"),
            "{text}"
        );
    }
}

#[test]
fn a_written_allow_policy_is_not_widened() {
    let mut traffic = requests(&[("GET", "/")]);
    traffic["servers"][0]["allowPolicies"] = json!(["shop/needs-token"]);
    let text = generate(Detail::Port, traffic.clone());
    assert!(
        text.contains("would widen the ALLOW policy shop/needs-token"),
        "{text}"
    );
    assert!(!text.contains("targetRefs"), "{text}");

    let generated =
        json!({"metadata": {"name": "needs-token", "labels": {manifests::LABEL: "true"}}});
    let namespace = Namespace {
        policies: vec![generated.into()],
        ..namespace()
    };
    let mut observations = Observations::new(Some(Detail::Port));
    add(&mut observations, &namespace, traffic, 60);
    assert_eq!(observations.allowed.policies.len(), 1);
}

#[test]
fn a_host_of_another_entry_is_generated_again_only_if_that_entry_was() {
    let first = generate(Detail::Port, host("api.example.com", None));
    let namespace = Namespace {
        entries: Documents::parse("", first.as_bytes()).objects,
        ..namespace()
    };
    for (listed_by, expected) in [
        ("shop/observed-api.example.com", 1),
        ("shop/own", 0),
        ("egress/api", 0),
    ] {
        let mut observations = Observations::new(Some(Detail::Port));
        add(
            &mut observations,
            &namespace,
            host("api.example.com", Some(listed_by)),
            60,
        );
        assert_eq!(observations.allowed.hosts.len(), expected, "{listed_by}");
    }
}

#[test]
fn a_host_whose_last_call_was_denied_gets_no_entry() {
    let mut traffic = host("api.example.com", None);
    traffic["externalHosts"][0]["isDenied"] = json!(true);
    let text = generate(Detail::Port, traffic);
    assert!(
        text.contains("it is denied today") && !text.contains("hosts:"),
        "{text}"
    );
}

#[test]
fn entries_that_the_meshs_mode_ignores_get_a_note() {
    let mut traffic = host("api.example.com", None);
    traffic["ignoresOwnEntries"] = json!(true);
    assert!(generate(Detail::Port, traffic).contains("# Note: these ServiceEntries do not count"));
}

#[test]
fn a_merge_keeps_the_rules_the_periods_and_the_plaintext_clients() {
    let earlier = include_str!("application.yaml");
    let mut observations = Observations::new(Some(Detail::Port));
    observations.merge("shop", earlier).unwrap();
    assert_eq!(observations.yaml("shop", Enforcement::DryRun), earlier);

    add(&mut observations, &namespace(), json!({}), 65);
    add(
        &mut observations,
        &namespace(),
        host("new.example.com", None),
        120,
    );
    let text = observations.yaml("shop", Enforcement::Enforced);
    assert!(
        text.starts_with(
            "# Observed: 1970-01-01T00:50:59Z to 1970-01-01T01:05:00Z\n# Observed: 1970-01-01T01:50:59Z to 1970-01-01T02:00:00Z\n# Plaintext"
        ),
        "{text}"
    );
    assert!(text.contains("[api.example.com]") && text.contains("[new.example.com]"));
    assert!(!text.contains("dry-run"));
}

#[test]
fn a_merge_keeps_the_methods_and_paths_unless_it_is_told_otherwise() {
    let traffic = || requests(&[("GET", "/status")]);
    for (earlier, by, expected) in [
        (Detail::Route, None, Detail::Route),
        (Detail::Method, None, Detail::Method),
        (Detail::Route, Some(Detail::Port), Detail::Port),
    ] {
        let mut observations = Observations::new(by);
        let earlier = generate(earlier, traffic());
        observations.merge("shop", &earlier).unwrap();
        add(&mut observations, &namespace(), traffic(), 60);
        let merged = observations.yaml("shop", Enforcement::DryRun);
        assert_eq!(merged, generate(expected, traffic()));
    }
}

#[test]
fn an_edited_output_is_refused_with_its_object_and_field() {
    let earlier = include_str!("application.yaml");
    for (edited, expected) in [
        (
            earlier.replace("    to:", "    when: []\n    to:"),
            "AuthorizationPolicy observed-web cannot be merged",
        ),
        (
            earlier.replace("[\".\"]", "[\"*\"]"),
            "ServiceEntry observed-api.example.com cannot be merged",
        ),
        (
            earlier.replace("namespace: shop", "namespace: other"),
            "is in another namespace",
        ),
        (String::new(), "holds no object"),
    ] {
        let error = Observations::new(Some(Detail::Port))
            .merge("shop", &edited)
            .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
    }
}

#[test]
fn a_restarted_proxy_and_a_full_table_are_gaps() {
    let server = json!([{"kind": "Pod", "name": "web", "lost": 3}]);
    let responses = [
        (
            "ztunnel a".to_owned(),
            typed(json!({"uptimeSeconds": 10_000})),
        ),
        (
            "ztunnel b".to_owned(),
            typed(json!({"uptimeSeconds": 120, "servers": server, "hasLostHosts": true})),
        ),
    ];
    let mut observations = Observations::new(Some(Detail::Port));
    let now = OffsetDateTime::UNIX_EPOCH + time::Duration::hours(1);
    observations.add(&namespace(), &responses, now, PERIOD);

    assert_eq!(
        observations.report.warnings(),
        [
            "Gap: the history of web had no room for some calls",
            "Gap: the table of outside hosts of ztunnel b was full",
            "Gap: ztunnel b has seen nothing from before its start at about 1970-01-01T00:58:00Z",
        ]
    );
}

fn grant() -> impl Strategy<Value = Grant> {
    let text =
        |values: &'static [&'static str]| prop::sample::select(values).prop_map(str::to_owned);
    let request = (
        text(&["GET", "no"]),
        prop::option::of(text(&["/a", "/b: #\"é"])),
    );
    (text(&["a", "b", "c"]), 1..3_u16, prop::option::of(request)).prop_map(
        |(principal, port, request)| {
            let (method, path) = request.unzip();
            Grant {
                principal,
                port,
                method,
                path: path.flatten(),
            }
        },
    )
}

fn allows(grants: &BTreeSet<Grant>, call: &Grant) -> bool {
    grants.iter().any(|grant| {
        (&grant.principal, grant.port) == (&call.principal, call.port)
            && (grant.method.is_none() || grant.method == call.method)
            && (grant.path.is_none() || grant.path == call.path)
    })
}

proptest! {
    #[test]
    fn the_written_rules_allow_exactly_the_grants(
        grants in prop::collection::btree_set(grant(), 0..12),
        calls in prop::collection::vec(grant(), 30),
    ) {
        let target = Target::Service("api".to_owned());
        let mut written = Observations::new(Some(Detail::Route));
        let policy = Policy { name: "a".to_owned(), grants: grants.clone(), is_public: false };
        written.allowed.policies.insert(target.clone(), policy);
        let text = written.yaml("shop", Enforcement::DryRun);

        let mut read = Observations::new(Some(Detail::Route));
        read.merge("shop", &text).unwrap();
        for call in calls.iter().chain(&grants) {
            prop_assert_eq!(allows(&read.allowed.policies[&target].grants, call), allows(&grants, call), "{}", text);
        }
        prop_assert_eq!(read.yaml("shop", Enforcement::DryRun), text);
    }
}
