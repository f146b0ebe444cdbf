// SPDX-License-Identifier: Apache-2.0

use serde_json::{Value, json};

use super::*;

fn entry(object: Value) -> Parsed<ServiceEntry> {
    let entry: kinds::ServiceEntry = serde_json::from_value(object).expect("an entry");
    parse(&entry)
}

/// Parses an entry and asserts which fields are reported as problems.
fn check(spec: Value, fields: &[&str]) -> ServiceEntry {
    let parsed = entry(json!({"metadata": {"name": "e"}, "spec": spec}));
    let reported: Vec<_> = parsed.problems.iter().map(|p| p.field.as_str()).collect();
    assert_eq!(reported, fields);
    parsed.value
}

#[test]
fn addresses_may_be_cidrs_and_host_bits_are_cleared() {
    let entry = check(
        json!({"hosts": ["a"], "addresses": ["192.0.2.1", "198.51.100.7/24", "2001:db8::1/128"]}),
        &[],
    );
    let vips: Vec<_> = entry.vips.iter().map(ToString::to_string).collect();
    assert_eq!(vips, ["192.0.2.1/32", "198.51.100.0/24", "2001:db8::1/128"]);
}

#[test]
fn an_invalid_address_leaves_the_hosts_and_the_other_addresses() {
    let parsed =
        entry(json!({"spec": {"hosts": ["a"], "addresses": ["192.0.2.1", "192.0.2.1/33"]}}));
    assert_eq!(parsed.value.hosts, ["a".into()]);
    assert_eq!(
        parsed.value.vips,
        ["192.0.2.1/32".parse().expect("a range")]
    );
    assert_eq!(parsed.problems[0].field, "spec.addresses[1]");
}

#[test]
fn hosts_are_lowercased_and_invalid_ones_skipped() {
    let entry = check(
        json!({"hosts": ["API.example.com", "*.example.com", "a b", "api.example.com", "*x"]}),
        &["spec.hosts[2]", "spec.hosts[4]"],
    );
    let hosts: Vec<_> = entry.hosts.iter().map(|host| &**host).collect();
    assert_eq!(hosts, ["api.example.com", "*.example.com"]);
    check(json!({}), &["spec.hosts"]);
}

#[test]
fn invalid_and_duplicate_ports_are_skipped() {
    let entry = check(
        json!({"hosts": ["a"], "ports": [
            {"number": 80, "name": "http", "protocol": "HTTP", "targetPort": 8080},
            {"number": 443, "protocol": "https"},
            {"number": 0}, {"number": 81, "targetPort": 65536}, {"number": 80}]}),
        &[
            "spec.ports[2].number",
            "spec.ports[3].targetPort",
            "spec.ports[4].number",
        ],
    );
    let ports: Vec<_> = entry
        .ports
        .iter()
        .map(|p| (p.port, p.target.clone(), p.protocol))
        .collect();
    assert_eq!(
        ports,
        [
            (80, TargetPort::Number(8080), AppProtocol::Http11),
            (443, TargetPort::Number(443), AppProtocol::Tls),
        ]
    );
}

#[test]
fn first_endpoint_with_an_address_wins() {
    let entry = check(
        json!({"hosts": ["a"], "resolution": "STATIC", "endpoints": [
            {"address": "192.0.2.1", "weight": 3}, {"address": "192.0.2.1"}, {"address": "?"},
            {"address": "192.0.2.1"}]}),
        &[
            "spec.endpoints[1].address",
            "spec.endpoints[2].address",
            "spec.endpoints[3].address",
        ],
    );
    assert_eq!(entry.endpoints.len(), 1);
    assert_eq!(entry.endpoints[0].capacity, Some(3));
}

#[test]
fn only_dns_hosts_without_endpoints_or_selector_are_endpoints() {
    let hosts_are_endpoints = |resolution: &str, more: Value| {
        let mut spec = json!({"hosts": ["a"], "resolution": resolution});
        spec.as_object_mut()
            .expect("an object")
            .extend(more.as_object().expect("an object").clone());
        check(spec, &[]).hosts_are_endpoints()
    };
    for resolution in ["DNS", "DNS_ROUND_ROBIN", "DYNAMIC_DNS"] {
        assert!(hosts_are_endpoints(resolution, json!({})));
    }
    assert!(!hosts_are_endpoints("STATIC", json!({})));
    assert!(!hosts_are_endpoints("NONE", json!({})));
    assert!(!hosts_are_endpoints(
        "DNS",
        json!({"endpoints": [{"address": "192.0.2.1"}]})
    ));
    assert!(!hosts_are_endpoints(
        "DNS",
        json!({"workloadSelector": {"labels": {"app": "a"}}})
    ));
}

#[test]
fn vips_are_allocated_only_for_resolvable_hosts_without_addresses() {
    let hosts = |object: Value| -> Vec<String> {
        let value = entry(object).value;
        value
            .hosts_needing_vips()
            .map(ToString::to_string)
            .collect()
    };
    let both = json!(["a.example.com", "*.example.com"]);
    let spec = |resolution: &str| json!({"hosts": both, "resolution": resolution});
    assert_eq!(hosts(json!({ "spec": spec("STATIC") })), ["a.example.com"]);
    assert_eq!(hosts(json!({ "spec": spec("DNS") })), ["a.example.com"]);
    assert_eq!(
        hosts(json!({ "spec": spec("DYNAMIC_DNS") })),
        ["a.example.com", "*.example.com"]
    );
    assert!(hosts(json!({ "spec": spec("NONE") })).is_empty());
    let mut with_address = spec("STATIC");
    with_address["addresses"] = json!(["192.0.2.1"]);
    assert!(hosts(json!({ "spec": with_address })).is_empty());
    let opted_out = json!({"labels": {"networking.istio.io/enable-autoallocate-ip": "false"}});
    assert!(hosts(json!({"metadata": opted_out, "spec": spec("STATIC")})).is_empty());
}

#[test]
fn allocated_addresses_are_read_from_the_status() {
    let parsed = entry(json!({
        "spec": {"hosts": ["a"]},
        "status": {"addresses": [{"value": "240.240.0.1", "host": "A"}, {"value": "x", "host": "a"}]},
    }));
    assert_eq!(parsed.problems[0].field, "status.addresses[1].value");
    let allocated = parsed.value.allocated;
    assert_eq!(
        allocated,
        [("a".into(), "240.240.0.1".parse().expect("an address"))]
    );
}

#[test]
fn an_invalid_export_counts_as_the_own_namespace_and_those_that_it_seems_to_name() {
    let exported = |value: &str| {
        let parsed = entry(
            json!({"metadata": {"namespace": "default"}, "spec": {"hosts": ["a"], "exportTo": [value]}}),
        );
        assert_eq!(parsed.problems[0].field, "spec.exportTo[0]");
        let entry = parsed.value;
        entry
            .export_to
            .map(|namespaces| Vec::from_iter(namespaces).join(" "))
    };
    assert_eq!(exported("./*").as_deref(), Some("default"));
    assert_eq!(exported("Shop, bank").as_deref(), Some("bank default shop"));
    assert_eq!(exported("?").as_deref(), Some("default"));
    assert_eq!(exported("*/*"), None);
}
