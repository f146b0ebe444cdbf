// SPDX-License-Identifier: Apache-2.0

use clap::Parser;
use serde_json::{Value, json};

use super::inventory::{Component, Inventory, POD_POOLS};
use super::*;
use crate::client::admin::Error;
use crate::commands::check;
use crate::json::typed;

fn component(app: &str, node: &str, args: &[&str]) -> Value {
    json!({
        "metadata": {"namespace": "istio-system", "name": format!("{app}-{node}"), "labels": {"app": app}},
        "spec": {"nodeName": node, "containers": [{"args": args, "env": [{"name": "CILIUM_IPAM", "value": "multi-pool"}]}]},
        "status": {"conditions": [{"type": "Ready", "status": "True"}]},
    })
}

/// A healthy cluster in the mode `multi-pool`.
fn cluster() -> Value {
    let node = |name: &str, number: u8| {
        json!({
            "kind": "CiliumNode",
            "metadata": {"name": name, "annotations": {"culvert.io/ipam-mode": "multi-pool"}},
            "spec": {
                "addresses": [{"type": "InternalIP", "ip": format!("192.0.2.{number}")}, {"type": "CiliumInternalIP", "ip": format!("10.10.{number}.1")}],
                "ipam": {"pools": {"allocated": [{"pool": "default", "cidrs": [format!("10.10.{number}.0/24")]}]}},
            },
        })
    };
    let pool = |name: &str, cidr: &str| json!({"kind": "CiliumPodIPPool", "metadata": {"name": name}, "spec": {"ipv4": {"cidrs": [cidr], "maskSize": 24}}});
    let pod = |name: &str, status: Value| json!({"kind": "Pod", "metadata": {"namespace": "shop", "name": name}, "spec": {"nodeName": "a"}, "status": status});
    let usage = json!({"pool": "default", "family": "ipv4", "blocks": ["10.10.1.0/24"], "capacity": 254, "used": 2, "available": 252, "pending": 0, "needed": 16});
    let conditions = [("PoolConflict", "False", ""), ("IPsUsed", "Unknown", "1"), ("IPsAvailable", "Unknown", "9")]
        .map(|(kind, status, message)| json!({"type": format!("cilium.io/{kind}"), "status": status, "message": message}));
    json!({
        "operator": component("ipam-operator", "a", &[]),
        "agent": component("ipam-agent", "a", &[]),
        "announcer": component("ipam-l2", "a", &[]),
        "node": {"kind": "Node", "metadata": {"name": "a", "labels": {"zone": "one"}}, "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}},
        "range": {"kind": "ServiceCIDR", "spec": {"cidrs": ["10.96.0.0/16"]}},
        "lease": {"kind": "Lease", "metadata": {"name": "cilium-l2announce-shop-gateway"}, "spec": {"holderIdentity": "a"}},
        "health": {"ipam": {"pools": [usage], "allocations": {"10.10.1.10": "shop/web [restored]", "10.10.1.9": "router"}}},
        "a": node("a", 1), "b": node("b", 2),
        "default": pool("default", "10.10.0.0/16"), "mars": pool("mars", "10.20.0.0/16"),
        "shop": {"kind": "Namespace", "metadata": {"name": "shop"}},
        "web": pod("web", json!({"phase": "Running", "podIPs": [{"ip": "10.10.1.10"}]})),
        "new": pod("new", json!({"phase": "Pending"})),
        "lb": {
            "kind": "CiliumLoadBalancerIPPool", "metadata": {"name": "lb"},
            "spec": {"blocks": [{"start": "192.0.2.200", "stop": "192.0.2.209"}]}, "status": {"conditions": conditions},
        },
        "l2": {"kind": "CiliumL2AnnouncementPolicy", "metadata": {"name": "l2"}, "spec": {"loadBalancerIPs": true}},
        "service": {
            "kind": "Service", "metadata": {"namespace": "shop", "name": "gateway"},
            "spec": {"type": "LoadBalancer", "clusterIPs": ["10.96.0.10"], "ipFamilies": ["IPv4", "IPv6"], "ipFamilyPolicy": "PreferDualStack"},
            "status": {"loadBalancer": {"ingress": [{"ip": "192.0.2.200"}]}},
        },
    })
}

/// The cluster with the values at some paths replaced.
fn inventory(changes: &[(&str, Value)]) -> Inventory {
    let mut cluster = cluster();
    for (path, value) in changes {
        let target = path
            .split(' ')
            .fold(&mut cluster, |parent, key| match key.parse::<usize>() {
                Ok(index) => &mut parent[index],
                Err(_) => &mut parent[key],
            });
        *target = value.clone();
    }
    let mut inventory = Inventory::default();
    inventory.components.extend(
        ["operator", "agent", "announcer"]
            .map(|key| cluster[key].take())
            .into_iter()
            .filter(|pod| !pod.is_null())
            .map(|pod| Component(typed(pod))),
    );
    inventory
        .agents
        .insert("a".to_owned(), Ok(typed(cluster["health"].take())));
    cluster
        .as_object()
        .unwrap()
        .values()
        .for_each(|object| inventory.add(object));
    inventory.add_cluster_pool();
    inventory
}

fn refused() -> Error {
    Error {
        target: "t".to_owned(),
        cause: "refused".to_owned(),
    }
}

#[test]
fn status_lists_everything_although_one_agent_is_unreachable() {
    let mut inventory = inventory(&[]);
    inventory.agents.insert("b".to_owned(), Err(refused()));
    let status = status::Status::new(&inventory, None);
    let expected = "\
POD POOL  CIDRS         MASK  BLOCKS  ASSIGNED  STATE
default   10.10.0.0/16  24    256     2         ready
mars      10.20.0.0/16  24    256     0         ready

LOAD BALANCER POOL  RANGES                   USED  AVAILABLE  STATE
lb                  192.0.2.200-192.0.2.209  1     9          ready

NODE  MODE        BLOCKS        USED  AVAILABLE  ERROR
a     multi-pool  10.10.1.0/24  2     252        -
b     multi-pool  10.10.2.0/24  -     -          the agent can't be queried

ADDRESS     NODE  POOL     OWNER
10.10.1.9   a     default  router
10.10.1.10  a     default  shop/web

ADDRESS      SERVICE
192.0.2.200  shop/gateway
";
    assert_eq!(status.table(), expected);
    let status = json!(status);
    assert_eq!(
        (&status["errors"], &status["addresses"][1]["restored"]),
        (&json!(["node b: t: refused"]), &json!(true))
    );
}

#[test]
fn status_marks_faulty_pools_and_does_not_count_reserved_addresses() {
    let ends = json!({"blocks": [{"cidr": "192.0.2.192/28"}], "allowFirstLastIPs": "No"});
    let status = json!(status::Status::new(
        &inventory(&[
            (
                "default spec podSelecter",
                json!({"matchLabels": {"a": "b"}}),
            ),
            ("mars spec ipv4 cidrs", json!(["10.96.0.0/24"])),
            ("lb spec", ends),
            ("lb status conditions 1 message", json!("3")),
        ]),
        None,
    ));
    assert_eq!(status["podPools"][0]["state"], "invalid");
    assert_eq!(status["podPools"][1]["state"], "conflicting");
    assert_eq!(status["loadBalancerPools"][0]["used"], 1);
}

/// The report without the findings that are `ok`.
fn problems(inventory: &Inventory) -> String {
    let mut findings = findings(inventory);
    findings.retain(|finding| finding.level != Level::Ok);
    check::table(&findings)
}

/// The conditions of a Service whose request is refused.
fn unsatisfied(reason: &str, message: &str) -> (&'static str, Value) {
    let condition = json!({"type": "cilium.io/IPAMRequestSatisfied", "status": "False", "reason": reason, "message": message});
    ("service status conditions", json!([condition]))
}

#[test]
fn valid_configurations_have_no_finding() {
    let reserved = json!([{"cidr": "192.0.0.0/16", "reservedRanges": [{"start": "192.0.2.0", "end": "192.0.2.255"}]}]);
    let mut sharer = cluster()["service"].clone();
    sharer["metadata"]["name"] = json!("sharer");
    #[rustfmt::skip]
    let cases: &[&[(&str, Value)]] = &[
        &[],
        // A Gateway's Service in a dual-stack cluster, with an IPv4 pool.
        &[unsatisfied("no_pool", "There are no enabled CiliumLoadBalancerIPPools that match this service")],
        &[("mars spec ipv4 cidrs", json!(["192.0.0.0/16"])), ("mars spec ipv4 pool", reserved)],
        &[("mars spec ipv4 cidrs", json!(["10.64.0.0/10"]))],
        &[("sharer", sharer)],
        &[("l2 spec nodeSelector matchLabels zone", json!("one"))],
        &[("lease", Value::Null), ("l2 spec serviceSelector matchLabels a", json!("b"))],
        &[("service metadata annotations", json!({"io.cilium/lb-ipam-ips": "192.0.2.200", "k8s.v1.cni.cncf.io/ips": ""}))],
        &[("service metadata labels", json!({"lbipam.cilium.io/pool": "a"}))],
        &[("service status", json!({})), ("service spec loadBalancerClass", json!("io.cilium/node")), ("operator spec containers 0 args", json!(["--enable-node-ipam=true"]))],
    ];
    for changes in cases {
        let findings = findings(&inventory(changes));
        assert!(
            findings.iter().all(|finding| finding.level == Level::Ok),
            "{}",
            check::table(&findings)
        );
    }
}

#[test]
fn a_pool_that_no_pod_needs_is_a_failure_only_while_a_pod_waits_or_it_is_pre_allocated() {
    let error = "failed to allocate ipv4 address from pool \"venus\": no such pool; create it";
    let report = |pod: Value, pending: u8| {
        let usage = json!({"pool": "venus", "family": "ipv4", "blocks": [], "capacity": 0, "used": 0, "available": 0, "pending": pending, "needed": 1});
        problems(&inventory(&[
            ("a status ipam operator-status error", json!(error)),
            (
                "health cilium",
                json!({"state": "Warning", "msg": format!("the CiliumNode's status says: {error}")}),
            ),
            ("health ipam pools", json!([usage])),
            ("new", pod),
        ]))
    };
    assert_eq!(
        report(Value::Null, 1),
        "ipam pod addresses\n  warn  node a still requests or holds pool \"venus\", which none of its pods needs: wait up to 5 minutes\n"
    );
    let mut waiting = cluster()["new"].clone();
    waiting["metadata"]["annotations"] = json!({"ipam.cilium.io/ip-pool": "venus"});
    for report in [report(waiting, 1), report(Value::Null, 0)] {
        assert!(
            report.contains(&format!("FAIL  node a: {error}\n")),
            "{report}"
        );
    }
}

#[test]
fn each_fault_is_reported_with_its_fix() {
    let note = |key: &str, value: &str| json!({format!("ipam.cilium.io/{key}"): value});
    let condition = |kind, status, reason| json!([{"type": kind, "status": status, "reason": reason, "message": "M"}]);
    let cluster_pool = || {
        (
            "a metadata annotations culvert.io/ipam-mode",
            json!("cluster-pool"),
        )
    };
    let flags = json!([
        "operator",
        "--ipam=cluster-pool",
        "--cluster-pool-ipv4-cidr",
        "10.9.0.0/16,10.8.0.0/16",
        "--cluster-pool-ipv4-mask-size=26"
    ]);
    #[rustfmt::skip]
    let cases: &[(&[(&str, Value)], &str)] = &[
        (&[("operator", Value::Null)], "FAIL  no ipam-operator pod exists"),
        (&[("agent status", json!({}))], "FAIL  pod ipam-agent-a is not ready: see kubectl logs"),
        (&[("agent status", json!({})), ("agent spec containers 0 args", json!(["--ipam=crd"]))], "from the mode multi-pool to crd while it has pods: restore --ipam=multi-pool"),
        (&[("health kubernetes", json!({"state": "Warning", "msg": "M"}))], "warn  the agent on node a reports: M"),
        (&[("a status ipam operator-status error", json!("pool empty; add a CIDR\nM"))], "FAIL  node a: pool empty; add a CIDR\n  FAIL  node a: M; see the operator's log\n"),
        (&[("health cilium", json!({"state": "Warning", "msg": "error:\n    eth[0\n       ^\nb\u{1b}"}))], "reports: error: eth[0 b\\u001b\n"),
        (&[("a status ipam operator-status error", json!("E\nF")), ("health cilium", json!({"state": "Warning", "msg": "the CiliumNode's status says: E; F; M"}))], "warn  the agent on node a reports: M\n"),
        (&[("health connectivity unreachable", json!([{"node": "b", "address": "10.10.2.2", "path": "tunnel"}]))], "FAIL  pods on node a cannot reach node b (10.10.2.2)"),
        (&[("policy", json!({"kind": "NetworkPolicy", "metadata": {"namespace": "shop", "name": "istiod"}}))], "FAIL  NetworkPolicy shop/istiod is not enforced"),
        (&[("bgp", json!({"kind": "CiliumBGPClusterConfig", "metadata": {"name": "racks"}}))], "FAIL  CiliumBGPClusterConfig racks has no effect"),
        (&[cluster_pool(), ("health ipam pools 0 available", json!(0))], "FAIL  node a uses 2 of its 254 IPv4 addresses: lower"),
        (&[cluster_pool(), ("health ipam pools 0 available", json!(25))], "warn  node a uses"),
        (&[("health ipam pools 0 available", json!(0)), ("health ipam pools 0 pending", json!(3))], "warn  node a: 3 pod(s) wait"),
        (&[("b spec ipam pools allocated 0 cidrs", json!(["10.10.0.0/20"]))], "FAIL  block 10.10.1.0/24 of node a overlaps 10.10.0.0/20 of node b"),
        (&[("default", Value::Null)], "warn  node a has block 10.10.1.0/24, but pool \"default\" does not exist"),
        (&[("default spec ipv4 maskSize", json!(25))], "now has the mask size 25: delete the pool and create it with the block's mask size"),
        (&[("default spec ipv4 cidrs", json!(["10.11.0.0/16"]))], "no longer contains it: add the removed CIDR again"),
        (&[("operator spec containers 0 args", flags), ("a spec ipam podCIDRs", json!(["10.8.0.0/24"]))], "pool \"(cluster-pool)\" now has the mask size 26: restore the operator's mask size, or drain the node and delete its CiliumNode"),
        (&[("default spec ipv4 cidrs", json!(["10.10.1.0/24", "10.10.2.0/24"]))], "warn  pool \"default\": 2 of its 2 IPv4 blocks are assigned"),
        (&[("mars spec ipv4 cidrs", json!(["10.0.0.0/8"]))], "FAIL  pool \"mars\": 10.0.0.0/8 overlaps 10.10.0.0/16 of pool \"default\""),
        (&[("mars spec ipv4 cidrs", json!(["192.0.0.0/16"]))], "FAIL  pool \"mars\": 192.0.0.0/16 contains the node address 192.0.2.1"),
        (&[("mars spec ipv4 cidrs", json!(["10.96.1.0/24"]))], "FAIL  pool \"mars\": 10.96.1.0/24 is within the Service range 10.96.0.0/16"),
        (&[("mars spec ipv4 cidrs", json!(["10.96.0.0/24"])), ("range", Value::Null)], "FAIL  pool \"mars\": 10.96.0.0/24 contains the Service address 10.96.0.10"),
        (&[("mars spec ipv4 cidrs", json!(["x"]))], "FAIL  CiliumPodIPPool mars is invalid"),
        (&[("mars spec ipv4 maskSize", json!(8))], "FAIL  pool \"mars\": spec.ipv4.maskSize: a /8 block does not fit"),
        (&[("mars spec podSelectors", json!("x"))], "FAIL  pool \"mars\": spec.podSelectors is not a known field"),
        (&[("mars spec podSelector matchLabels a", json!("-"))], "FAIL  pool \"mars\": spec.podSelector selects nothing"),
        (&[("web metadata annotations", note("ipam-pool", "mars"))], "warn  Pod shop/web: the annotation ipam.cilium.io/ipam-pool has no effect: use one of ipam.cilium.io/ip-pool"),
        (&[("web metadata annotations", json!({"ipam.cillium.io/ip-pool": "mars"}))], "the annotation ipam.cillium.io/ip-pool has no effect"),
        (&[("web metadata annotations", json!({"cilium.io/ip-pool": "mars"}))], "the annotation cilium.io/ip-pool has no effect"),
        (&[("shop metadata labels", note("ipv6-pool", "mars"))], "warn  Namespace shop: the label ipam.cilium.io/ipv6-pool has no effect: set the annotation ipam.cilium.io/ipv6-pool"),
        (&[("mars metadata annotations", note("skip-masquerade", "yes"))], "use \"true\" instead of \"yes\""),
        (&[("shop metadata annotations", note("ip-pool", "venus"))], "warn  Namespace shop names the pool \"venus\", but it does not exist"),
        (&[("shop metadata annotations", note("ip-pool", "venus"))], "FAIL  Pod shop/new gets no address: the pool \"venus\" does not exist"),
        (&[("shop metadata annotations", note("ip-pool", "mars")), cluster_pool(), ("b", Value::Null)], "only the mode multi-pool has pools"),
        (&[("shop metadata annotations", note("ip-pool", "mars")), ("a spec addresses 1 ip", json!("fd00::1"))], "the pool \"mars\" has no IPv6 CIDR; add spec.ipv6"),
        (&[("new metadata annotations", note("require-pool-match", "true"))], "is set on pod; make a pool's selector match"),
        (&[("mars spec podSelector", json!({})), ("default spec podSelector", json!({}))], "[default mars]; narrow the pools' selectors"),
        (&[("new status", cluster()["web"]["status"].clone())], "both have the address 10.10.1.10"),
        (&[("lb status conditions", condition("cilium.io/PoolConflict", "True", ""))], "FAIL  CiliumLoadBalancerIPPool lb: M; change its blocks"),
        (&[("lb status conditions 2 message", json!("0"))], "warn  CiliumLoadBalancerIPPool lb has no free address"),
        (&[("l2 status conditions", condition("io.cilium/bad-service-selector", "True", ""))], "FAIL  CiliumL2AnnouncementPolicy l2: M"),
        (&[("l2 spec nodeSelector matchLabels zone", json!("two")), ("lease spec holderIdentity", json!(""))], "FAIL  CiliumL2AnnouncementPolicy l2: no node announces 192.0.2.200 of Service shop/gateway: spec.nodeSelector matches no node"),
        (&[("lease", Value::Null)], "shop/gateway: a selected node needs an interface that is up"),
        (&[("lease", Value::Null), ("service spec externalTrafficPolicy", json!("Local"))], "a selected node needs a ready endpoint"),
        (&[("l2 spec externalIPs", json!(true)), ("service spec externalIPs", json!(["192.0.2.1"]))], "no node announces 192.0.2.1 of Service shop/gateway: it is a node's address"),
        (&[("lb status conditions", condition("culvert.io/NodeOverlap", "True", ""))], "warn  CiliumLoadBalancerIPPool lb: M\n"),
        (&[("health cilium", json!({"state": "Warning", "msg": "failed to configure the node (routes): M"}))], "(routes): M; correct that on the node"),
        (&[("health cilium", json!({"state": "Warning", "msg": "M"})), ("health failures", json!(["M"]))], "FAIL  the agent on node a reports: M; correct that"),
        (&[("announcer", Value::Null)], "warn  CiliumL2AnnouncementPolicy l2: no ipam-l2 pod exists"),
        (&[("l2 spec", json!({}))], "warn  CiliumL2AnnouncementPolicy l2: it selects no address"),
        (&[unsatisfied("out_of_ips", "M")], "FAIL  Service shop/gateway lacks an address: M; add a block to a pool that selects it"),
        (&[unsatisfied("no_pool", "M"), ("service spec ipFamilyPolicy", json!("RequireDualStack"))], "M; add such a block to an enabled pool"),
        (&[unsatisfied("node_address", "M; F")], "lacks an address: M; F\n"),
        (&[unsatisfied("no_pool", "No pool exists with a CIDR containing '::2'")], "'::2'; request an address of an enabled pool"),
        (&[unsatisfied("already_allocated", "reserved by the pool's allowFirstLastIPs")], "request another address, or set that field to \"Yes\""),
        (&[("service status", json!({})), ("service spec loadBalancerClass", json!("io.cilium/l2announcer"))], "Culvert does not serve the loadBalancerClass \"io.cilium/l2announcer\""),
        (&[("service status", json!({})), ("service spec loadBalancerClass", json!("io.cilium/l2-announcer"))], "has no address: its class is not enabled; set the chart's ipam.l2announcements.enabled"),
        (&[("service status", json!({})), ("lb", Value::Null)], "warn  Service shop/gateway has no address: create a CiliumLoadBalancerIPPool"),
        (&[("service metadata annotations", json!({"lbipam.cilium.io/ip": ""}))], "the annotation lbipam.cilium.io/ip has no effect"),
    ];
    for (changes, line) in cases {
        let report = check::table(&findings(&inventory(changes)));
        assert!(report.contains(line), "{line} is not in\n{report}");
    }
}

#[test]
fn another_networks_nodes_and_unlisted_pools_are_no_failure() {
    let foreign = inventory(&[
        ("agent", Value::Null),
        (
            "a status ipam operator-status error",
            json!("allocator full"),
        ),
    ]);
    assert!(
        findings(&foreign)
            .iter()
            .all(|finding| finding.level == Level::Ok)
    );

    let named = (
        "new metadata annotations",
        json!({"ipam.cilium.io/ip-pool": "mars"}),
    );
    let mut forbidden = inventory(&[("default", Value::Null), ("mars", Value::Null), named]);
    forbidden.unlisted.push((POD_POOLS, refused()));
    assert_eq!(
        problems(&forbidden),
        "ipam\n  warn  ciliumpodippools.cilium.io are not checked: t: refused\n"
    );
}

#[test]
fn tunnels_that_pass_the_agent_need_a_control_plane_that_enforces_the_same_kinds() {
    let passes = "--mesh-enforces-network-policy=true";
    for (args, variable, is_open) in [
        (&[][..], "OTHER", false),
        (&[passes], "OTHER", true),
        (&[passes], "ENFORCE_NETWORK_POLICY", true),
        (&[passes], "ENFORCE_CILIUM_NETWORK_POLICY", false),
    ] {
        let mut inventory = inventory(&[("agent", component("ipam-agent", "a", args))]);
        inventory.control_plane = vec![[(variable.to_owned(), "true".to_owned())].into()];

        let failed = findings(&inventory)
            .iter()
            .any(|it| it.level == Level::Failure);
        assert_eq!(failed, is_open, "{args:?}, {variable}");
        assert_eq!(
            problems(&inventory).contains("not every policy applies"),
            is_open
        );
    }
}

#[test]
fn a_long_list_keeps_its_failures() {
    let mut problems = vec![(Level::Warning, String::new()); 30];
    problems.push((Level::Failure, "last".to_owned()));
    let findings = category("c", problems, "");
    assert_eq!(
        [&findings[0].message, &findings[MAX_FINDINGS].message],
        ["last", "and 11 more"]
    );
}

#[test]
fn plan_computes_capacity_and_names_the_mask_that_fits() {
    #[derive(Parser)]
    struct Command {
        #[command(flatten)]
        args: plan::Arguments,
    }
    let plan = |line: &str| {
        plan::run(&Command::parse_from(["plan"].into_iter().chain(line.split(' '))).args)
    };
    for (line, expected) in [
        (
            "10.0.0.0/8 --mask-size=24 --reserved=3",
            "65536 256 254 251 16449536",
        ),
        (
            "10.244.0.0/16 --mask-size=28 --nodes=4096 --pods-per-node=12",
            "4096 16 14 12 49152",
        ),
        (
            "10.0.0.0/24 10.1.0.0/25 --mask-size=26 --allow-first-ip --allow-last-ip",
            "6 64 64 62 372",
        ),
        ("fd00::/104 --mask-size=120", "65536 256 254 252 16515072"),
    ] {
        let (text, code) = plan(line).unwrap();
        assert_eq!(
            text.lines()
                .nth(1)
                .unwrap()
                .split_whitespace()
                .collect::<Vec<_>>()
                .join(" "),
            expected
        );
        assert_eq!(code, ExitCode::SUCCESS);
    }
    let (text, code) = plan("10.0.0.0/16 --mask-size=26 --nodes=1025 --pods-per-node=110").unwrap();
    assert!(
        text.contains("only 1024 of 1025 nodes")
            && text.ends_with("only 60 of 110 pods fit on a node: use --mask-size 25\n")
    );
    assert_eq!(code, ExitCode::FAILURE);
    let huge: Value =
        serde_json::from_str(&plan("::/0 --mask-size=1 --output=json").unwrap().0).unwrap();
    assert!(huge["blocks"] == 2 && huge["pods"].as_f64() > Some(3e38));
    assert!(
        plan("fd00::/104 --mask-size=121")
            .unwrap_err()
            .cause
            .ends_with("at most 120")
    );
    assert!(
        plan("10.0.0.0/8 fd00::/8 --mask-size=24")
            .unwrap_err()
            .cause
            .contains("not an IPv4 CIDR")
    );
}
