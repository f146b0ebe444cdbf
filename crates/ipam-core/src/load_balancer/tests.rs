// SPDX-License-Identifier: Apache-2.0
//! LB IPAM against a model of the API server, with examples here and random histories in `properties`.

mod properties;

use serde_json::{Value, from_value, json};

use super::*;

const KEY: &str = "lbipam.cilium.io/sharing-key";
const NAMESPACES: &str = "lbipam.cilium.io/sharing-cross-namespace";
const IPS: &str = "lbipam.cilium.io/ips";

fn allocator() -> Allocator {
    Allocator::new(Config {
        families: PerFamily {
            ipv4: true,
            ipv6: true,
        },
        classes: vec![None, Some(L2_CLASS.to_owned())],
    })
}

/// The objects of an API server. Every change gets a new resource version, and one second passes.
#[derive(Debug, Default)]
struct Cluster {
    pools: BTreeMap<String, CiliumLoadBalancerIPPool>,
    services: BTreeMap<String, Service>,
    clock: u64,
}

impl Cluster {
    fn tick(&mut self) -> String {
        self.clock += 1;
        format!("{:08}", self.clock)
    }

    fn pool(&mut self, name: &str, spec: Value) {
        let metadata = json!({"name": name, "creationTimestamp": self.tick()});
        let created = from_value(json!({"metadata": metadata})).unwrap();
        let pool = self.pools.entry(name.to_owned()).or_insert(created);
        pool.spec = from_value(spec).unwrap();
    }

    /// `name` may start with a namespace and a slash.
    fn service(&mut self, name: &str, annotations: Value, spec: Value) {
        let version = self.tick();
        let (namespace, name) = name.split_once('/').unwrap_or(("default", name));
        let metadata = json!({
            "name": name, "namespace": namespace, "uid": version, "creationTimestamp": version,
        });
        let created = from_value(json!({"metadata": metadata})).unwrap();
        let service = self.services.entry(name.to_owned()).or_insert(created);
        service.metadata.resource_version = version;
        service.metadata.annotations = from_value(annotations).unwrap();
        service.spec = from_value(spec).unwrap();
        if service.spec.kind.is_empty() {
            service.spec.kind = "LoadBalancer".into();
        }
    }

    fn plain(&mut self, name: &str) {
        self.service(name, json!({}), json!({}));
    }

    fn show(&mut self, name: &str, address: &str) {
        let mut status = self.services[name].status.clone();
        status.load_balancer = from_value(json!({"ingress": [{"ip": address}]})).unwrap();
        self.write(&self.services[name].clone(), status);
    }

    /// Writes a status, unless the Service has changed since it was `read`.
    fn write(&mut self, read: &Service, status: ServiceStatus) {
        let version = self.tick();
        if let Some(service) = self.services.get_mut(&read.metadata.name)
            && service.metadata.resource_version == read.metadata.resource_version
            && service.status != status
        {
            service.status = status;
            service.metadata.resource_version = version;
        }
    }

    /// Carries out one plan, and returns whether it had anything to write.
    fn step(&mut self, allocator: &mut Allocator) -> bool {
        let (pools, services, now) = (self.pools.clone(), self.services.clone(), self.tick());
        let plan = allocator.plan(pools.values(), services.values(), &now);
        let mut has_writes = !plan.writes.is_empty();
        for (service, status) in plan.writes {
            self.write(service, status);
        }
        for report in plan.pools {
            has_writes |= report.status != report.pool.status;
            let pool = self.pools.get_mut(&report.pool.metadata.name).unwrap();
            pool.status = report.status;
        }
        has_writes
    }

    fn settle(&mut self, allocator: &mut Allocator) {
        assert!((0..10).any(|_| !self.step(allocator)), "{self:#?}");
    }

    /// A Service's addresses, then the reason and message of its condition.
    fn state(&self, name: &str) -> String {
        let service = &self.services[name];
        let mut words: Vec<String> = service.ingress_ips().map(|ip| ip.to_string()).collect();
        if let Some(condition) = Condition::find(&service.status.conditions, REQUEST_SATISFIED) {
            assert_eq!(condition.status == "True", condition.reason == "satisfied");
            words.extend([condition.reason.clone(), condition.message.clone()]);
        }
        words.join(" ").trim().to_owned()
    }

    #[track_caller]
    fn expect(&self, expected: &[(&str, &str)]) {
        for (name, start) in expected {
            let state = self.state(name);
            assert!(state.starts_with(start), "{name}: {state}");
        }
    }

    fn message(&self, pool: &str, kind: &str) -> Option<&str> {
        Condition::find(&self.pools[pool].status.conditions, kind).map(|found| &*found.message)
    }

    fn counts(&self, pool: &str) -> [&str; 3] {
        let count = |kind| self.message(pool, &format!("cilium.io/IPs{kind}")).unwrap();
        ["Total", "Available", "Used"].map(count)
    }
}

fn blocks(cidrs: &[&str]) -> Value {
    json!({"blocks": Vec::from_iter(cidrs.iter().map(|cidr| json!({"cidr": cidr})))})
}

fn with_pool(cidrs: &[&str]) -> (Cluster, Allocator) {
    let mut cluster = Cluster::default();
    cluster.pool("p", blocks(cidrs));
    (cluster, allocator())
}

#[test]
fn a_full_pool_serves_a_waiting_service_when_an_address_is_freed() {
    let (mut cluster, mut allocator) = with_pool(&[]);
    let spec = json!({"blocks": [{"cidr": "10.0.0.0/30"}], "allowFirstLastIPs": "No"});
    cluster.pool("p", spec);
    for name in ["a", "b", "c"] {
        cluster.plain(name);
    }
    cluster.service("d", json!({IPS: "10.0.0.3"}), json!({}));
    cluster.settle(&mut allocator);
    cluster.expect(&[
        ("a", "10.0.0.1 satisfied"),
        ("b", "10.0.0.2 satisfied"),
        ("c", "out_of_ips All enabled"),
        ("d", "already_allocated The IP '10.0.0.3' is reserved"),
    ]);
    assert_eq!(cluster.counts("p"), ["4", "0", "4"]);
    cluster.service("a", json!({}), json!({"type": "ClusterIP"}));
    cluster.settle(&mut allocator);
    assert_eq!(cluster.state("a"), "");
    cluster.expect(&[("c", "10.0.0.1 satisfied")]);
}

#[test]
fn the_smallest_gap_is_filled_first_even_in_a_huge_block() {
    let (mut cluster, mut allocator) = with_pool(&["8000::/1"]);
    let last = "ffff:ffff:ffff:ffff:ffff:ffff:ffff:ffff";
    cluster.service("a", json!({}), json!({"ipFamilies": ["IPv6"]}));
    let requested = format!("8000::5, 8000::8,{last}");
    cluster.service("b", json!({IPS: requested}), json!({}));
    cluster.settle(&mut allocator);
    cluster.expect(&[("a", "8000::6 satisfied"), ("b", "8000::5 8000::8 ffff:")]);
    let total = 1_u128 << 127;
    let expected = [total, total - 4, 4].map(|count| count.to_string());
    assert_eq!(cluster.counts("p"), expected);
}

#[test]
fn families_follow_the_policy_and_the_enabled_families() {
    let cases = [
        ("SingleStack", json!(["IPv6", "IPv4"]), true, "fd00:: sat"),
        ("", json!([]), true, "10.0.0.0 sat"),
        ("PreferDualStack", json!([]), true, "10.0.0.0 fd00:: sat"),
        ("PreferDualStack", json!(["IPv4"]), true, "10.0.0.0 sat"),
        ("PreferDualStack", json!([]), false, "10.0.0.0 sat"),
        ("RequireDualStack", json!([]), true, "10.0.0.0 fd00:: sat"),
        (
            "RequireDualStack",
            json!([]),
            false,
            "10.0.0.0 no_pool IPv6",
        ),
    ];
    for (policy, families, ipv6, expected) in cases {
        let (mut cluster, mut allocator) = with_pool(&["10.0.0.0/24", "fd00::/64"]);
        allocator.config.families.ipv6 = ipv6;
        let spec = json!({"ipFamilyPolicy": policy, "ipFamilies": families});
        cluster.service("a", json!({}), spec);
        cluster.settle(&mut allocator);
        cluster.expect(&[("a", expected)]);
    }
}

#[test]
fn a_request_is_granted_or_gets_its_reason() {
    let (mut cluster, mut allocator) = with_pool(&["10.0.0.0/24"]);
    let selector = json!({"matchLabels": {"io.kubernetes.service.namespace": "blue"}});
    let range = json!([{"start": "10.1.0.5", "stop": "10.1.0.6"}]);
    cluster.pool("q", json!({"blocks": range, "serviceSelector": selector}));
    cluster.service("a", json!({}), json!({"loadBalancerIP": "10.0.0.7"}));
    let older_name = json!({"io.cilium/lb-ipam-ips": "::ffff:10.0.0.7"});
    cluster.service("b", older_name, json!({}));
    for (name, address) in [("c", "10.1.0.6"), ("blue/d", "10.1.0.6"), ("e", "10.2.0.1")] {
        cluster.service(name, json!({IPS: address}), json!({}));
    }
    cluster.service("f", json!({}), json!({"ipFamilies": ["IPv6"]}));
    cluster.settle(&mut allocator);
    cluster.expect(&[
        ("a", "10.0.0.7 satisfied"),
        ("b", "already_allocated The IP '10.0.0.7' is already"),
        ("c", "pool_selector_mismatch"),
        ("d", "10.1.0.6 satisfied"),
        (
            "e",
            "no_pool No pool exists with a CIDR containing '10.2.0.1'",
        ),
        ("f", "no_pool There are no enabled"),
    ]);
    cluster.service("a", json!({IPS: "10.0.0.300"}), json!({}));
    cluster.settle(&mut allocator);
    cluster.expect(&[(
        "a",
        "10.0.0.7 invalid_request lbipam.cilium.io/ips: \"10.0.0.300\"",
    )]);
}

#[test]
fn only_compatible_services_share_an_address() {
    let port = |port, protocol| json!({"ports": [{"port": port, "protocol": protocol}]});
    let local = |app| json!({"externalTrafficPolicy": "Local", "selector": {"app": app}});
    let web = || port(80, "TCP");
    let cases = [
        (web(), "b", "k", "", port(80, "UDP"), ""),
        (web(), "b", "k", "", web(), "same port and protocol"),
        (web(), "b", "other", "", json!({}), "different sharing key"),
        (web(), "blue/b", "k", "*", json!({}), ""),
        (
            web(),
            "blue/b",
            "k",
            "",
            json!({}),
            "not permitted namespace",
        ),
        (
            web(),
            "red/b",
            "k",
            "*",
            json!({}),
            "not permitted namespace",
        ),
        (web(), "b", "k", "", local("x"), "different ExternalTraffic"),
        (local("x"), "b", "k", "", local("x"), ""),
        (
            local("x"),
            "b",
            "k",
            "",
            local("y"),
            "different set of pods",
        ),
    ];
    for (first, name, key, namespaces, second, reason) in cases {
        let (mut cluster, mut allocator) = with_pool(&["10.0.0.0/24"]);
        cluster.service("a", json!({KEY: "k", NAMESPACES: "green, blue"}), first);
        cluster.settle(&mut allocator);
        let mut annotations = json!({KEY: key, NAMESPACES: namespaces});
        cluster.service(name, annotations.clone(), second.clone());
        cluster.settle(&mut allocator);
        if reason.is_empty() {
            cluster.expect(&[("b", "10.0.0.0 satisfied")]);
            continue;
        }
        cluster.expect(&[("b", "10.0.0.1 satisfied")]);
        annotations[IPS] = json!("10.0.0.0");
        cluster.service(name, annotations, second);
        cluster.settle(&mut allocator);
        cluster.expect(&[("b", "already_allocated_incompatible_service")]);
        assert!(cluster.state("b").contains(reason), "{reason}");
    }
}

#[test]
fn editing_an_older_service_takes_no_address_from_another() {
    let (mut cluster, mut allocator) = with_pool(&["10.0.0.0/24"]);
    for name in ["a", "b"] {
        cluster.service(name, json!({KEY: "k"}), json!({}));
    }
    cluster.settle(&mut allocator);
    cluster.plain("a");
    cluster.settle(&mut allocator);
    cluster.expect(&[("a", "10.0.0.1 sat"), ("b", "10.0.0.0 sat")]);
    cluster.show("a", "10.0.0.0");
    cluster.settle(&mut allocator);
    cluster.expect(&[("a", "10.0.0.1 sat"), ("b", "10.0.0.0 sat")]);
}

#[test]
fn the_newer_of_two_overlapping_pools_is_frozen() {
    let (mut cluster, mut allocator) = with_pool(&["10.0.0.0/32"]);
    cluster.pool("a-newer", blocks(&["10.0.0.0/31", "10.1.0.0/24"]));
    cluster.pool("own", blocks(&["10.2.0.0/24", "10.2.0.8/32"]));
    cluster.plain("a");
    cluster.plain("b");
    cluster.settle(&mut allocator);
    cluster.expect(&[("a", "10.0.0.0 satisfied"), ("b", "out_of_ips")]);
    let expected = "Pool conflicts since range '10.0.0.0 - 10.0.0.1' overlaps range '10.0.0.0 - 10.0.0.0' from IP Pool 'p'";
    assert_eq!(cluster.message("a-newer", POOL_CONFLICT), Some(expected));
    assert!(
        cluster
            .message("own", POOL_CONFLICT)
            .unwrap()
            .ends_with("'own'")
    );
    cluster.pools.remove("p");
    cluster.settle(&mut allocator);
    assert_eq!(cluster.message("a-newer", POOL_CONFLICT), Some(""));
    cluster.expect(&[("a", "10.0.0.0 satisfied"), ("b", "10.0.0.1 satisfied")]);
}

#[test]
fn a_disabled_or_invalid_pool_keeps_its_addresses_across_a_restart_and_gives_no_more() {
    let valid = json!([{"cidr": "10.0.0.0/24"}]);
    let selector = json!({"matchExpressions": [{"key": "a", "operator": "Near"}]});
    let cases = [
        (json!({"blocks": valid, "disabled": true}), ""),
        (
            blocks(&["10.0.0.0/33"]),
            "spec.blocks[0]: cidr \"10.0.0.0/33\"",
        ),
        (
            json!({"blocks": [{"start": "10.0.0.9", "stop": "10.0.0.1"}]}),
            "spec.blocks[0]: 10",
        ),
        (
            json!({"blocks": [{"start": "10.0.0.1", "stop": "fd00::"}]}),
            "spec.blocks[0]: 10",
        ),
        (
            json!({"blocks": valid, "serviceSelector": selector}),
            "spec.serviceSelector",
        ),
        (
            json!({"blocks": valid, "disable": true}),
            "spec.disable: unknown field",
        ),
        (
            json!({"serviceSelector": {"matchLabel": {"a": "b"}}}),
            "spec.serviceSelector.matchLabel",
        ),
        (json!({"blocks": 7}), "spec: invalid type"),
    ];
    for (spec, error) in cases {
        let (mut cluster, mut first) = with_pool(&["10.0.0.0/24"]);
        cluster.plain("a");
        cluster.settle(&mut first);
        cluster.pool("p", spec);
        cluster.plain("b");
        cluster.show("b", "10.0.0.9");
        cluster.settle(&mut allocator());
        cluster.expect(&[("a", "10.0.0.0 satisfied"), ("b", "no_pool")]);
        let message = cluster.message("p", INVALID_POOL);
        assert_eq!(message.is_none(), error.is_empty());
        assert!(
            message.unwrap_or_default().starts_with(error),
            "{message:?}"
        );
    }
}

#[test]
fn existing_addresses_are_adopted_and_other_load_balancers_are_left_alone() {
    let (mut cluster, mut allocator) = (Cluster::default(), allocator());
    for (name, address) in [("a", "10.0.0.3"), ("b", "10.0.0.3"), ("c", "192.0.2.1")] {
        cluster.plain(name);
        cluster.show(name, address);
    }
    cluster.service(
        "d",
        json!({}),
        json!({"loadBalancerClass": "example.com/lb"}),
    );
    cluster.show("d", "10.0.0.0");
    assert!(!cluster.step(&mut allocator));
    cluster.pool("p", blocks(&["10.0.0.0/30"]));
    cluster.settle(&mut allocator);
    cluster.expect(&[
        ("a", "10.0.0.3 sat"),
        ("b", "10.0.0.1 sat"),
        ("c", "10.0.0.2 sat"),
    ]);
    assert_eq!(cluster.state("d"), "10.0.0.0");
    cluster.pools.clear();
    cluster.settle(&mut allocator);
    assert_eq!(["a", "d"].map(|name| cluster.state(name)), ["", "10.0.0.0"]);
}

#[test]
fn the_address_of_a_lost_write_that_became_obsolete_is_freed() {
    let only = |name| {
        let selector = json!({"matchLabels": {"io.kubernetes.service.name": name}});
        json!({"blocks": [{"start": "10.0.0.1"}], "serviceSelector": selector})
    };
    let (mut cluster, mut allocator) = with_pool(&[]);
    cluster.plain("a");
    cluster.plain("b");
    cluster.settle(&mut allocator);
    cluster.pool("p", only("a"));
    let lost = allocator.plan(cluster.pools.values(), cluster.services.values(), "now");
    assert_eq!(lost.writes.len(), 1);
    cluster.pool("p", only("b"));
    cluster.step(&mut allocator);
    cluster.expect(&[("b", "out_of_ips")]);
    cluster.settle(&mut allocator);
    cluster.expect(&[("a", "no_pool"), ("b", "10.0.0.1 satisfied")]);
}

#[test]
fn no_service_gets_or_keeps_an_address_of_a_node_or_of_its_pods() {
    let (mut cluster, mut allocator) = with_pool(&["10.0.0.0/28"]);
    for name in ["a", "b"] {
        cluster.service(name, json!({KEY: "k"}), json!({}));
    }
    cluster.settle(&mut allocator);
    cluster.expect(&[("a", "10.0.0.0 sat"), ("b", "10.0.0.0 sat")]);

    let addresses =
        ["10.0.0.0", "::ffff:10.0.0.2", "10.0.0.9", "x"].map(|ip| json!({"address": ip}));
    let node = json!({
        "metadata": {"name": "x"}, "spec": {"podCIDRs": ["10.0.0.4/31"]}, "status": {"addresses": addresses},
    });
    let pools = json!({"allocated": [{"pool": "p", "cidrs": ["10.0.0.8/29"]}]});
    let ipam = json!({"podCIDRs": ["10.0.0.6/31"], "pool": {"10.0.0.3": {}}, "pools": pools});
    let cilium_node = json!({"metadata": {"name": "y"}, "spec": {"ipam": ipam}});
    let (node, cilium_node) = (from_value(node).unwrap(), from_value(cilium_node).unwrap());
    assert!(allocator.set_nodes(NodeRanges::new([&node], [&cilium_node])));
    cluster.plain("c");
    cluster.service("d", json!({IPS: "10.0.0.2"}), json!({}));
    cluster.service("e", json!({IPS: "10.0.0.15"}), json!({}));
    cluster.settle(&mut allocator);
    cluster.expect(&[
        ("a", "10.0.0.1 sat"),
        ("b", "10.0.0.1 sat"),
        ("c", "out_of_ips"),
        ("d", "node_address The IP '10.0.0.2' conflicts with the address 10.0.0.2 of node \"x\""),
        ("e", "node_address The IP '10.0.0.15' conflicts with the pod block 10.0.0.8/29 of node \"y\""),
    ]);
    let overlap = cluster.message("p", NODE_OVERLAP).unwrap();
    assert!(overlap.contains("overlaps the address 10.0.0.0 of node \"x\""));
    assert!(cluster.state("c").ends_with(overlap));
    assert_eq!(cluster.counts("p"), ["16", "0", "16"]);

    allocator.set_nodes(NodeRanges::default());
    cluster.settle(&mut allocator);
    cluster.expect(&[("d", "10.0.0.2 sat")]);
    assert_eq!(cluster.message("p", NODE_OVERLAP), None);
}

#[test]
fn a_dual_stack_service_is_told_which_family_it_lacks() {
    let (mut cluster, mut allocator) = with_pool(&["10.0.0.0/24"]);
    for name in ["a", "b"] {
        cluster.service(
            name,
            json!({}),
            json!({"ipFamilyPolicy": "PreferDualStack"}),
        );
    }
    cluster.settle(&mut allocator);
    cluster.expect(&[("a", "10.0.0.0 no_pool")]);
    assert!(cluster.state("a").ends_with("and have an IPv6 block"));
    cluster.pool("q", blocks(&["fd00::/128"]));
    cluster.settle(&mut allocator);
    cluster.expect(&[("a", "10.0.0.0 fd00:: sat"), ("b", "10.0.0.1 out_of_ips")]);
    assert!(cluster.state("b").ends_with("allocatable IPs for IPv6"));
}
