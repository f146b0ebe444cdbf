// SPDX-License-Identifier: Apache-2.0

use proto::waypoint::load_balancer::Choice;
use serde_json::{Value, json};

use super::*;

fn parse_spec(spec: Value) -> DestinationRule {
    let mesh = Mesh {
        cluster_id: "c".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "root".into(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    };
    let rule = json!({"metadata": {"namespace": "shop", "name": "r"}, "spec": spec});
    parse(&serde_json::from_value(rule).expect("a rule"), &mesh).value
}

fn problems(spec: Value) -> Vec<String> {
    let rule = parse_spec(spec);
    rule.problems.iter().map(ToString::to_string).collect()
}

#[test]
fn port_and_subset_settings_override_the_top_level_policy() {
    use wire::load_balancer::Simple;

    let rule = parse_spec(json!({
        "host": "books",
        "trafficPolicy": {
            "loadBalancer": {"simple": "RANDOM"}, "outlierDetection": {},
            "portLevelSettings": [{"port": {"number": 81}, "connectionPool": {"tcp": {"maxConnections": 3}}}],
        },
        "subsets": [
            {"name": "plain", "labels": {"v": "1"}},
            {"name": "own", "labels": {"v": "2"}, "trafficPolicy": {"loadBalancer": {"simple": "LEAST_CONN"}}},
        ],
    }));
    assert_eq!(rule.host.as_deref(), Some("books.shop.svc.cluster.local"));
    let simple = |policy: &wire::TrafficPolicy| {
        let choice = policy.load_balancer.as_ref()?.choice.as_ref()?;
        match choice {
            Choice::Simple(simple) => Simple::try_from(*simple).ok(),
            Choice::Hash(_) => None,
        }
    };
    let default = rule.policy(80).expect("a policy");
    assert_eq!(simple(&default), Some(Simple::Random));
    let outliers = default.outlier_detection.expect("configured");
    assert_eq!((outliers.consecutive_5xx, outliers.max_percent), (5, 10));
    let port = rule.policy(81).expect("a policy");
    assert_eq!(
        (simple(&port), port.limits.map(|limits| limits.connections)),
        (None, Some(3))
    );
    let subset = |name: &str| {
        rule.subset(name, 80, &rule)
            .map(|(labels, policy)| (labels["v"].clone(), simple(&policy)))
    };
    assert_eq!(
        subset("plain"),
        Some(("1".to_owned(), Some(Simple::Random)))
    );
    assert_eq!(
        subset("own"),
        Some(("2".to_owned(), Some(Simple::LeastRequest)))
    );
    assert_eq!(subset("none"), None);
    assert!(
        rule.blocked_by_default().is_none() && rule.problems.is_empty(),
        "{:?}",
        rule.problems
    );
}

#[test]
fn unsupported_wire_settings_block_the_host() {
    for (policy, field) in [
        (
            json!({"tls": {"mode": "LATER"}}),
            "spec.trafficPolicy.tls.mode",
        ),
        (
            json!({"proxyProtocol": {"version": "V3"}}),
            "spec.trafficPolicy.proxyProtocol.version",
        ),
        (
            json!({"portLevelSettings": [{"port": {"number": 1}, "tls": {"mode": "MUTUAL"}}]}),
            "spec.trafficPolicy.portLevelSettings[0].tls.clientCertificate",
        ),
        (json!({"tunnel": {}}), "spec.trafficPolicy.tunnel"),
        (
            json!({"proxyProtocl": {}}),
            "spec.trafficPolicy.proxyProtocl",
        ),
        (
            json!({"tls": {"mode": "SIMPLE", "caCrl": "/crl.pem"}}),
            "spec.trafficPolicy.tls.caCrl",
        ),
        (
            json!({"tls": {"mode": "SIMPLE", "sni": "example.com:443"}}),
            "spec.trafficPolicy.tls.sni",
        ),
        (
            json!({"tls": {"mode": "SIMPLE", "subjectAltNames": ["a.example", "b.example:443"]}}),
            "spec.trafficPolicy.tls.subjectAltNames[1]",
        ),
        (
            json!({"tls": {"mode": "SIMPLE", "caCertificates": "/etc/../shadow"}}),
            "spec.trafficPolicy.tls.caCertificates",
        ),
        (
            json!({"tls": {"mode": "SIMPLE", "credentialName": "../other"}}),
            "spec.trafficPolicy.tls.credentialName",
        ),
        (
            json!({"tls": {"mode": "SIMPLE", "credentialName": "a", "caCertificates": "/b"}}),
            "spec.trafficPolicy.tls.caCertificates",
        ),
    ] {
        let rule = parse_spec(json!({"host": "a.example.com", "trafficPolicy": policy}));
        let reason = rule.blocked(1, None).unwrap();
        assert!(reason.starts_with(field), "{reason}");
    }
    for mode in ["DISABLE", "ISTIO_MUTUAL"] {
        let policy = json!({"tls": {"mode": mode}});
        let rule = parse_spec(json!({"host": "a.example.com", "trafficPolicy": policy}));
        assert_eq!(rule.blocked(1, None), None);
    }
}

#[test]
fn an_unsupported_setting_blocks_only_its_port_or_subset() {
    let unsupported = json!({"mode": "SIMPLE", "caCrl": "/crl.pem"});
    let rule = parse_spec(json!({
        "host": "a.example.com",
        "trafficPolicy": {"portLevelSettings": [{"port": {"number": 443}, "tls": unsupported}]},
        "subsets": [{"name": "good"}, {"name": "bad", "trafficPolicy": {"tls": unsupported}}],
    }));

    for (port, subset, is_blocked) in [
        (80, None, false),
        (443, None, true),
        (80, Some("good"), false),
        (443, Some("good"), true),
        (80, Some("bad"), true),
    ] {
        assert_eq!(
            rule.blocked(port, subset).is_some(),
            is_blocked,
            "{port} {subset:?}"
        );
    }
}

#[test]
fn an_invalid_entry_without_a_port_blocks_all_ports() {
    let entry = json!({"port": {"number": 0}, "tls": {"mode": "LATER"}});
    let rule = parse_spec(
        json!({"host": "a.example.com", "trafficPolicy": {"portLevelSettings": [entry]}}),
    );
    assert!(rule.blocked(80, None).is_some());
}

#[test]
fn subsets_inherit_the_proxy_protocol_but_port_level_settings_do_not() {
    let rule = parse_spec(json!({
        "host": "a.example.com",
        "trafficPolicy": {"proxyProtocol": {}, "portLevelSettings": [{"port": {"number": 81}}]},
        "subsets": [{"name": "old"}, {"name": "new", "trafficPolicy": {"proxyProtocol": {"version": "V2"}}}],
    }));
    let version = |policy: wire::TrafficPolicy| policy.proxy_protocol.map(|header| header.version);

    assert_eq!(version(rule.policy(80).unwrap()), Some(1));
    assert_eq!(version(rule.policy(81).unwrap()), None);
    assert_eq!(version(rule.subset("old", 80, &rule).unwrap().1), Some(1));
    assert_eq!(version(rule.subset("new", 80, &rule).unwrap().1), Some(2));
}

#[test]
fn unusable_settings_are_reported_by_field() {
    let spec = json!({"host": "a.example.com", "later": 1, "trafficPolicy": {
        "loadBalancer": {"simple": "PASSTHROUGH", "localityLbSetting": {
            "distribute": [{"from": "a/b", "to": {"a/*": 60}}, {"from": "*/b", "to": {"a": 100}}],
            "failover": [{"from": "a", "to": "a"}],
            "failoverPriority": ["topology.istio.io/network", "version", "topology.kubernetes.io/zone"],
        }},
        "connectionPool": {"tcp": {"maxConnections": -1, "connectTimeout": "soon"}, "http": {"h2UpgradePolicy": "LATER"}},
        "outlierDetection": {"maxEjectionPercent": 101},
    }});
    let report = problems(spec).join("\n");
    for field in [
        "spec.later",
        "spec.trafficPolicy.loadBalancer.simple",
        "spec.trafficPolicy.loadBalancer.localityLbSetting.distribute[0]",
        "spec.trafficPolicy.loadBalancer.localityLbSetting.distribute[1]",
        "spec.trafficPolicy.loadBalancer.localityLbSetting.failover[0]",
        "spec.trafficPolicy.loadBalancer.localityLbSetting.failoverPriority[1]",
        "spec.trafficPolicy.connectionPool.tcp.maxConnections",
        "spec.trafficPolicy.connectionPool.tcp.connectTimeout",
        "spec.trafficPolicy.connectionPool.http.h2UpgradePolicy",
        "spec.trafficPolicy.outlierDetection.maxEjectionPercent",
    ] {
        assert!(
            report.contains(&format!("{field}: ")),
            "{field} is not in {report}"
        );
    }
    assert_eq!(problems(json!({"host": "*.example.com"})), [""; 0]);
    assert_eq!(problems(json!({"host": "*x.example.com"})).len(), 1);
}

#[test]
fn tls_origination_refers_to_files_on_the_waypoint() {
    let check = |tls: Value, expected: wire::Tls| {
        let rule = parse_spec(json!({"host": "a.example.com", "trafficPolicy": {"tls": tls}}));
        assert_eq!(rule.blocked(1, None), None);
        assert_eq!(
            rule.policy(443).and_then(|policy| policy.tls),
            Some(expected)
        );
    };
    check(
        json!({"mode": "SIMPLE", "caCertificates": "system"}),
        wire::Tls::default(),
    );
    check(
        json!({"mode": "SIMPLE", "sni": "B.example.com", "caCertificates": "/etc/ca.pem",
            "subjectAltNames": ["C.example.com", "spiffe://td/ns/a/sa/b"]}),
        wire::Tls {
            server_name: "b.example.com".into(),
            subject_alt_names: vec!["c.example.com".into(), "spiffe://td/ns/a/sa/b".into()],
            authorities: "/etc/ca.pem".into(),
            ..wire::Tls::default()
        },
    );
    let client_cert = |chain: &str, key: &str| wire::ClientCertificate {
        chain: chain.into(),
        key: key.into(),
        namespace: "shop".into(),
    };
    check(
        json!({"mode": "MUTUAL", "clientCertificate": "/c.pem", "privateKey": "/k.pem"}),
        wire::Tls {
            certificate: Some(client_cert("/c.pem", "/k.pem")),
            ..wire::Tls::default()
        },
    );
    let dir = "/var/run/secrets/credentials/far";
    check(
        json!({"mode": "MUTUAL", "credentialName": "far"}),
        wire::Tls {
            authorities: format!("{dir}/ca.crt"),
            certificate: Some(client_cert(
                &format!("{dir}/tls.crt"),
                &format!("{dir}/tls.key"),
            )),
            ..wire::Tls::default()
        },
    );
}

#[test]
fn a_subset_inherits_unset_settings_from_the_host() {
    let rule = parse_spec(json!({
        "host": "a.example.com",
        "trafficPolicy": {"tls": {"mode": "SIMPLE"}, "retryBudget": {}},
        "subsets": [
            {"name": "own", "trafficPolicy": {"loadBalancer": {"simple": "RANDOM"}}},
            {"name": "plain", "trafficPolicy": {"tls": {"mode": "DISABLE"}}},
        ],
    }));
    let subset = |name: &str| rule.subset(name, 80, &rule).expect("a subset").1;
    assert!(subset("own").tls.is_some() && subset("own").retry_budget.is_some());
    assert!(subset("own").load_balancer.is_some());
    assert_eq!(subset("plain").tls, None);
}

#[test]
fn locality_settings_are_translated_as_written() {
    use wire::locality_preference::Scope;
    let parse = |setting: Value| {
        let policy = json!({"loadBalancer": {"localityLbSetting": setting}});
        let rule = parse_spec(json!({"host": "a.example.com", "trafficPolicy": policy}));
        assert!(rule.problems.is_empty(), "{:?}", rule.problems);
        let balancer = rule.policy(80).and_then(|policy| policy.load_balancer);
        balancer
            .and_then(|balancer| balancer.locality)
            .expect("a locality preference")
    };
    let scopes = |preference: &wire::LocalityPreference| preference.scopes().collect::<Vec<_>>();
    let failover = parse(json!({"enabled": true, "failover": [{"from": "a", "to": "b"}]}));
    assert_eq!(
        scopes(&failover),
        [Scope::Region, Scope::Zone, Scope::Subzone]
    );
    assert_eq!(
        (
            failover.failover[0].from.as_str(),
            failover.failover[0].to.as_str()
        ),
        ("a", "b")
    );
    assert_eq!(
        parse(json!({"enabled": false})),
        wire::LocalityPreference::default()
    );
    let labels =
        json!({"failoverPriority": ["topology.istio.io/cluster", "kubernetes.io/hostname"]});
    assert_eq!(scopes(&parse(labels)), [Scope::Cluster, Scope::Node]);
    let to = json!({"a/b/*": 70, "a/c": 30});
    let distributed = parse(json!({"distribute": [{"from": "a/*", "to": to}]})).distribute;
    assert_eq!(distributed[0].from, "a/*");
    let to = distributed[0]
        .to
        .iter()
        .map(|share| (share.to.as_str(), share.weight));
    assert_eq!(to.collect::<Vec<_>>(), [("a/b/*", 70), ("a/c", 30)]);
}

#[test]
fn tls_settings_that_work_in_istio_refuse_no_traffic() {
    for tls in [
        json!({"mode": "SIMPLE", "sni": "*.example.com"}),
        json!({"mode": "SIMPLE", "subjectAltNames": ["urn:example:db", "https://example.com/db"]}),
        json!({"mode": "SIMPLE", "insecureSkipVerify": true, "caCrl": "/crl.pem"}),
    ] {
        let rule = parse_spec(json!({"host": "a.example.com", "trafficPolicy": {"tls": tls}}));
        assert_eq!(rule.blocked(1, None), None, "{tls}");
    }
}
