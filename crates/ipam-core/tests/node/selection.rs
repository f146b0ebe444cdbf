// SPDX-License-Identifier: Apache-2.0
//! The precedence of annotations, selectors and the default pool.

use ipam_core::Family;
use ipam_core::selection::Pools;
use serde_json::{Value, from_value, json};

fn pools() -> Pools {
    let ranges = json!({"cidrs": ["10.0.0.0/8"], "maskSize": 24});
    let labels = |labels: Value| json!({"matchLabels": labels});
    let invalid = json!({"matchExpressions": [{"key": "a", "operator": "NotIn"}]});
    let mut pools = Pools::default();
    for (name, spec) in [
        ("plain", json!({"ipv4": ranges})),
        (
            "invalid",
            json!({"ipv4": ranges, "podSelector": invalid, "namespaceSelector": {}}),
        ),
        (
            "red",
            json!({"ipv4": ranges, "podSelector": labels(json!({"color": "red"}))}),
        ),
        (
            "named",
            json!({"ipv4": ranges, "podSelector": labels(json!({"io.kubernetes.pod.name": "web", "named": ""}))}),
        ),
        (
            "both",
            json!({"ipv4": ranges, "podSelector": labels(json!({"a": "b"})), "namespaceSelector": labels(json!({"c": "d"}))}),
        ),
    ] {
        let annotations = json!({"ipam.cilium.io/skip-masquerade": (name == "red").to_string()});
        pools.insert(
            from_value(
                json!({"metadata": {"name": name, "annotations": annotations}, "spec": spec}),
            )
            .unwrap(),
        );
    }
    pools
}

#[test]
fn the_first_source_that_names_a_pool_wins() {
    let note =
        |key: &str, value: &str| json!({"annotations": {format!("ipam.cilium.io/{key}"): value}});
    let label = |labels: Value| json!({"labels": labels});
    let (none, required) = (json!({}), note("require-pool-match", "true"));
    let split =
        json!({"annotations": {"ipam.cilium.io/ip-pool": "a", "ipam.cilium.io/ipv6-pool": "b"}});
    let no_match = |family, set_on| {
        format!(
            "no matching CiliumPodIPPool found for pod shop/web (family={family}) and require-pool-match annotation is set on {set_on}"
        )
    };
    let ambiguous = "multiple CiliumPodIPPools match pod shop/web (family=ipv4): [named red]";
    let invalid = "invalid IPAM pool annotation on namespace shop: pool name \"A\" is not a valid CiliumPodIPPool name";
    for (pod, namespace, expected) in [
        (&none, &none, ["node", "node"]),
        (&split, &note("ipv4-pool", "c"), ["a", "b"]),
        (&note("ipv4-pool", "a"), &note("ip-pool", "c"), ["a", "c"]),
        (&note("ip-pool", ""), &note("ipv6-pool", "c"), ["node", "c"]),
        (&note("ipam-pool", "a"), &none, ["node", "node"]),
        (
            &label(json!({"color": "red"})),
            &note("ip-pool", "c"),
            ["c", "c"],
        ),
        (
            &label(json!({"color": "red"})),
            &required,
            ["red", &no_match("ipv6", "namespace")],
        ),
        (
            &required,
            &required,
            [&no_match("ipv4", "pod"), &no_match("ipv6", "pod")],
        ),
        (&label(json!({"a": "b"})), &none, ["node", "node"]),
        (
            &label(json!({"a": "b"})),
            &label(json!({"c": "d"})),
            ["both", "node"],
        ),
        (
            &label(json!({"color": "red", "named": ""})),
            &none,
            [ambiguous, "node"],
        ),
        (&none, &note("ipv4-pool", "A"), [invalid, "node"]),
    ] {
        let objects = (
            from_value(json!({"metadata": pod})).unwrap(),
            from_value(json!({"metadata": namespace})).unwrap(),
        );
        let select = |family| {
            pools().select(
                "shop/web",
                family,
                Some(&objects.0),
                Some(&objects.1),
                "node",
            )
        };
        let chosen = Family::ALL.map(|family| {
            select(family).map_or_else(|error| error.to_string(), |choice| choice.name)
        });
        assert_eq!(chosen, expected, "{pod} in {namespace}");
    }
}

#[test]
fn an_unknown_pod_is_refused_and_other_owners_get_the_default() {
    let select = |owner| pools().select(owner, Family::Ipv4, None, None, "red");
    assert_eq!(
        select("shop/web").unwrap_err().to_string(),
        "resource Pod \"shop/web\" not found"
    );
    let choice = select("router").unwrap();
    assert_eq!(
        (choice.name.as_str(), choice.skip_masquerade),
        ("red", true)
    );
    assert!(!pools().choice("plain").skip_masquerade);
}
