// SPDX-License-Identifier: Apache-2.0

use super::*;
use crate::address::{GatewayAddress, NetworkCidr, Ports};
use crate::policy::{Action, Clause, Enforcement, Match, PolicyScope, Rule, StringMatch};
use crate::service::Visibility;
use crate::workload::{Membership, NetworkMode, TunnelProtocol};

pub(crate) fn workload(uid: &str, address: &str) -> Workload {
    let mut workload = Workload::new(uid, "shop", id("cart"));
    workload.name = uid.rsplit('/').next().unwrap().into();
    workload.node = "n1".into();
    workload.addresses = [ip(address)].into();
    workload
}

fn endpoint_of(uid: &str, address: &str, services: &[&str]) -> Workload {
    let memberships = services.iter().map(|name| Membership {
        service: name.parse().unwrap(),
        ports: Ports::from_iter([(80, 8080)]),
    });
    workload(uid, address).with_template(|t| t.services = memberships.collect())
}

fn service(namespace: &str, hostname: &str, vip: &str) -> Service {
    let mut service = Service::new(namespace, hostname);
    service.vips = vec![format!("/{vip}").parse().unwrap()];
    service
}

fn cidr_service(namespace: &str, hostname: &str, cidr: &str) -> Service {
    let mut service = Service::new(namespace, hostname);
    service.cidr_vips = vec![NetworkCidr {
        network: "".into(),
        cidr: cidr.parse().unwrap(),
    }];
    service
}

pub(crate) fn policy(namespace: &str, name: &str, scope: PolicyScope) -> Policy {
    Policy {
        name: name.into(),
        namespace: namespace.into(),
        scope,
        action: Action::Allow,
        rules: vec![],
        enforcement: Enforcement::Enforced,
        sources: crate::policy::Sources::default(),
        at_waypoints: None,
        request_rules: None,
        guard: None,
        whole: None,
    }
}

pub(crate) fn id(account: &str) -> SpiffeId {
    format!("spiffe://cluster.local/ns/shop/sa/{account}")
        .parse()
        .unwrap()
}

pub(crate) fn ip(text: &str) -> IpAddr {
    text.parse().unwrap()
}

fn uids(workloads: &[Arc<Workload>]) -> Vec<&str> {
    workloads.iter().map(|workload| &*workload.uid).collect()
}

#[test]
fn workload_is_found_by_uid_address_hostname_and_pod_name() {
    let mut store = Store::new(Some("n1"));
    let mut pod = workload("c1//Pod/shop/cart-0", "10.0.0.1");
    pod.network = "net".into();
    pod.hostname = "cart-0.cart".into();
    store.upsert_workload(pod);
    assert!(store.workload("c1//Pod/shop/cart-0").is_some());
    assert!(store.workload_by_ip("net", ip("10.0.0.1")).is_some());
    assert!(store.workload_by_ip("", ip("10.0.0.1")).is_none());
    assert!(store.workload_by_hostname("shop", "cart-0.cart").is_some());
    assert!(store.workload_by_hostname("other", "cart-0.cart").is_none());
    assert!(
        store
            .local_workloads("shop", "cart", "cart-0")
            .next()
            .is_some()
    );
    assert!(
        store
            .local_workloads("shop", "other", "cart-0")
            .next()
            .is_none()
    );
    store.remove("c1//Pod/shop/cart-0");
    assert!(store.workload("c1//Pod/shop/cart-0").is_none());
    assert!(store.workload_by_ip("net", ip("10.0.0.1")).is_none());
    assert!(store.workload_by_hostname("shop", "cart-0.cart").is_none());
    assert!(
        store
            .local_workloads("shop", "cart", "cart-0")
            .next()
            .is_none()
    );
}

#[test]
fn workload_update_removes_the_old_index_entries() {
    let mut store = Store::new(None);
    store.upsert_workload(endpoint_of("u", "10.0.0.1", &["shop/a"]));
    store.upsert_workload(endpoint_of("u", "10.0.0.2", &["shop/b"]));
    assert!(store.workload_by_ip("", ip("10.0.0.1")).is_none());
    assert!(store.workload_by_ip("", ip("10.0.0.2")).is_some());
    assert!(store.endpoints(&Service::new("shop", "a")).is_empty());
    assert_eq!(uids(store.endpoints(&Service::new("shop", "b"))), ["u"]);
}

#[test]
fn shared_address_prefers_pods_then_hbone_workloads() {
    let mut store = Store::new(None);
    let owner_uid = |store: &Store| {
        store
            .workload_by_ip("", ip("10.0.0.1"))
            .unwrap()
            .uid
            .to_string()
    };
    store.upsert_workload(workload("c1//WorkloadEntry/shop/a", "10.0.0.1"));
    store.upsert_workload(workload("c1//WorkloadEntry/shop/b", "10.0.0.1"));
    assert_eq!(owner_uid(&store), "c1//WorkloadEntry/shop/a");
    store.upsert_workload(Workload {
        protocol: TunnelProtocol::Hbone,
        ..workload("c1//WorkloadEntry/shop/c", "10.0.0.1")
    });
    assert_eq!(owner_uid(&store), "c1//WorkloadEntry/shop/c");
    store.upsert_workload(workload("c1//Pod/shop/d", "10.0.0.1"));
    assert_eq!(owner_uid(&store), "c1//Pod/shop/d");
    store.remove("c1//Pod/shop/d");
    assert_eq!(owner_uid(&store), "c1//WorkloadEntry/shop/c");
}

#[test]
fn host_network_workload_is_an_endpoint_but_not_indexed_by_ip() {
    let mut store = Store::new(None);
    store.upsert_service(service("shop", "cart", "10.96.0.1"));
    store.upsert_workload(Workload {
        network_mode: NetworkMode::HostNetwork,
        ..endpoint_of("u", "192.168.0.1", &["shop/cart"])
    });
    assert!(store.workload_by_ip("", ip("192.168.0.1")).is_none());
    let service = store.service("shop", "cart").unwrap();
    assert_eq!(uids(store.endpoints(service)), ["u"]);
}

#[test]
fn a_workload_on_another_node_is_not_local() {
    let mut store = Store::new(Some("n2"));
    store.upsert_workload(workload("c1//Pod/shop/cart-0", "10.0.0.1"));
    assert!(
        store
            .local_workloads("shop", "cart", "cart-0")
            .next()
            .is_none()
    );
}

#[test]
fn endpoints_are_staged_until_their_service_arrives() {
    let mut store = Store::new(None);
    store.upsert_workload(endpoint_of("b", "10.0.0.2", &["shop/cart"]));
    store.upsert_workload(endpoint_of("a", "10.0.0.1", &["shop/cart"]));
    assert!(store.service("shop", "cart").is_none());
    let staged: Vec<_> = store
        .staged()
        .map(|(key, list)| (key.to_string(), uids(list)))
        .collect();
    assert_eq!(staged, [("shop/cart".to_owned(), vec!["a", "b"])]);
    store.upsert_service(service("shop", "cart", "10.96.0.1"));
    assert_eq!(store.staged().count(), 0);
    let service = store.service("shop", "cart").unwrap();
    assert_eq!(uids(store.endpoints(service)), ["a", "b"]);
}

#[test]
fn recreated_service_keeps_its_endpoints() {
    let mut store = Store::new(None);
    store.upsert_service(service("shop", "cart", "10.96.0.1"));
    store.upsert_workload(endpoint_of("a", "10.0.0.1", &["shop/cart"]));
    store.remove("shop/cart");
    assert!(store.service("shop", "cart").is_none());
    assert!(store.service_by_vip("", ip("10.96.0.1"), None).is_none());
    store.upsert_service(service("shop", "cart", "10.96.0.2"));
    let service = store.service_by_vip("", ip("10.96.0.2"), None).unwrap();
    assert_eq!(uids(store.endpoints(service)), ["a"]);
}

/// Removes `name` from a store in which a workload and a service are both called `shop/cart`, and checks what remains.
fn check_removal(name: &str, changed: bool, remaining: (usize, usize)) {
    let mut store = Store::new(None);
    store.upsert_workload(workload("shop/cart", "10.0.0.1"));
    store.upsert_workload(workload("c1//Pod/shop/cart-0", "10.0.0.2"));
    store.upsert_service(service("shop", "cart", "10.96.0.1"));
    store.upsert_service(service("shop", "other", "10.96.0.2"));
    assert_eq!(!store.remove(name).is_empty(), changed, "{name}");
    assert_eq!(
        (store.workload_count(), store.service_count()),
        remaining,
        "{name}"
    );
}

#[test]
fn removal_tries_workload_uid_before_service_key() {
    check_removal("shop/cart", true, (1, 2));
    check_removal("c1//Pod/shop/cart-0", true, (1, 2));
    check_removal("shop/other", true, (2, 1));
    check_removal("c1//Pod/shop/cart-9", false, (2, 2));
    check_removal("shop/other/more", false, (2, 2));
    check_removal("other", false, (2, 2));
    check_removal("", false, (2, 2));
}

/// Checks the namespace of the service that `address` resolves to for a client.
fn check_vip(services: &[Service], client: Option<&str>, address: &str, expected: Option<&str>) {
    let mut store = Store::new(None);
    for service in services {
        store.upsert_service(service.clone());
    }
    let found = store.service_by_vip("", ip(address), client);
    assert_eq!(
        found.map(|service| &*service.namespace),
        expected,
        "{client:?} {address}"
    );
}

#[test]
fn shared_vip_prefers_client_namespace_then_canonical_service() {
    let a = service("a", "cart", "10.96.0.1");
    let b = service("b", "cart", "10.96.0.1");
    let canonical = Service {
        canonical: true,
        ..service("c", "cart", "10.96.0.1")
    };
    let all = [a.clone(), b.clone(), canonical];
    check_vip(&all, Some("b"), "10.96.0.1", Some("b"));
    check_vip(&all, Some("x"), "10.96.0.1", Some("c"));
    check_vip(&all, None, "10.96.0.1", Some("c"));
    check_vip(&[b, a], Some("x"), "10.96.0.1", Some("a"));
}

#[test]
fn namespace_local_service_is_invisible_to_other_namespaces() {
    let hidden = Service {
        visibility: Visibility::Namespace,
        ..service("a", "cart", "10.96.0.1")
    };
    let range = cidr_service("b", "wide", "10.96.0.0/16");
    check_vip(
        std::slice::from_ref(&hidden),
        Some("a"),
        "10.96.0.1",
        Some("a"),
    );
    check_vip(std::slice::from_ref(&hidden), Some("x"), "10.96.0.1", None);
    check_vip(std::slice::from_ref(&hidden), None, "10.96.0.1", Some("a"));
    check_vip(&[hidden, range], Some("x"), "10.96.0.1", Some("b"));
}

#[test]
fn cidr_lookup_prefers_client_namespace_then_longest_prefix_then_canonical() {
    let wide = cidr_service("a", "wide", "10.0.0.0/8");
    let narrow = cidr_service("b", "narrow", "10.96.0.0/16");
    let canonical = Service {
        canonical: true,
        ..cidr_service("c", "canonical", "10.96.0.0/16")
    };
    let all = [wide, narrow, canonical];
    check_vip(&all, Some("a"), "10.96.0.1", Some("a"));
    check_vip(&all, Some("x"), "10.96.0.1", Some("c"));
    check_vip(&all[..2], Some("x"), "10.96.0.1", Some("b"));
    check_vip(&all, Some("x"), "10.1.0.1", Some("a"));
    check_vip(&all, Some("x"), "11.1.0.1", None);
}

#[test]
fn hostname_lookup_prefers_client_namespace() {
    let mut store = Store::new(None);
    store.upsert_service(service("a", "cart.example.com", "10.96.0.1"));
    store.upsert_service(service("b", "cart.example.com", "10.96.0.2"));
    let by_host = |client| {
        let found = store.service_by_host("cart.example.com", client);
        found.map(|service| service.namespace.to_string())
    };
    assert_eq!(by_host(Some("b")).as_deref(), Some("b"));
    assert_eq!(by_host(Some("x")).as_deref(), Some("a"));
    assert!(store.service_by_host("other.example.com", None).is_none());
}

#[test]
fn address_resolves_to_workload_before_service() {
    let mut store = Store::new(None);
    store.upsert_service(service("a", "cart", "10.0.0.1"));
    assert!(matches!(
        store.find("", ip("10.0.0.1"), None),
        Some(AddressOwner::Service(_))
    ));
    store.upsert_workload(workload("u", "10.0.0.1"));
    assert!(matches!(
        store.find("", ip("10.0.0.1"), None),
        Some(AddressOwner::Workload(_))
    ));
}

#[test]
fn the_endpoint_of_a_private_entry_owns_its_address_only_for_that_namespace() {
    let mut store = Store::new(None);
    store.upsert_service(cidr_service("shop", "rest.invalid", "0.0.0.0/0"));
    store.upsert_service(Service {
        visibility: Visibility::Namespace,
        ..service("acme", "mine.example", "240.0.0.1")
    });
    let uid = "c/networking.istio.io/ServiceEntry/acme/mine/192.0.2.1";
    let endpoint = endpoint_of(uid, "192.0.2.1", &["acme/mine.example"]);
    store.upsert_workload(Workload {
        protocol: TunnelProtocol::Hbone,
        ..endpoint
    });

    let find = |client| store.find("", ip("192.0.2.1"), Some(client));
    assert!(matches!(find("acme"), Some(AddressOwner::Workload(_))));
    assert!(matches!(find("shop"), Some(AddressOwner::Service(_))));
    assert_eq!(
        store.visible_workload("", ip("192.0.2.1"), Some("shop")),
        None
    );
}

#[test]
fn policies_apply_by_scope_and_by_reference() {
    let mut store = Store::new(None);
    for (namespace, name, scope) in [
        ("root", "everywhere", PolicyScope::Global),
        ("", "nowhere-in-particular", PolicyScope::Namespace),
        ("shop", "here", PolicyScope::Namespace),
        ("other", "there", PolicyScope::Namespace),
        ("shop", "selected", PolicyScope::WorkloadSelector),
        ("shop", "unselected", PolicyScope::WorkloadSelector),
    ] {
        store.upsert_policy(
            format!("{namespace}/{name}"),
            policy(namespace, name, scope),
        );
    }
    let mut pod = workload("u", "10.0.0.1");
    pod.authorization_policies = vec![
        "shop/selected".into(),
        "shop/late".into(),
        "shop/here".into(),
    ];
    let set = store.policies_for(&pod);
    let names: Vec<_> = set.names().map(|name| name.to_string()).collect();
    assert_eq!(
        names,
        [
            "/nowhere-in-particular",
            "root/everywhere",
            "shop/here",
            "shop/selected"
        ]
    );
    assert_eq!(set.missing, [Arc::from("shop/late")]);
    store.remove_policy("shop/here");
    store.remove_policy("root/everywhere");
    assert_eq!(store.policies_for(&pod).missing.len(), 2);
    assert_eq!(
        store
            .policies_for(&workload("v", "10.0.0.2"))
            .names()
            .count(),
        1
    );
}

#[test]
fn policies_need_the_caller_only_if_they_reference_other_identities() {
    let with_principal = |principal: &str| Match {
        principals: vec![StringMatch::Exact(principal.into())].into(),
        ..Match::default()
    };
    let put = |store: &mut Store, name: &str, namespace: &str, scope, m: Match| {
        let clause = Clause { matches: vec![m] };
        let rule = Rule {
            clauses: vec![clause],
        };
        store.upsert_policy(
            format!("{namespace}/{name}"),
            Policy {
                rules: vec![rule],
                ..policy(namespace, name, scope)
            },
        );
    };
    let mut store = Store::new(None);
    let mut pod = workload("u", "10.0.0.1");
    pod.authorization_policies = vec!["shop/named".into()];
    let needs_caller =
        |store: &Store| store.caller_need(&pod, &id("waypoint")) != CallerNeed::Nothing;
    assert!(!needs_caller(&store));
    let waypoint = with_principal("cluster.local/ns/shop/sa/waypoint");
    put(
        &mut store,
        "named",
        "shop",
        PolicyScope::WorkloadSelector,
        waypoint,
    );
    assert!(!needs_caller(&store), "only the waypoint is referenced");
    let any = Match {
        not_principals: vec![StringMatch::Presence].into(),
        ..Match::default()
    };
    put(&mut store, "strict", "shop", PolicyScope::Namespace, any);
    assert!(!needs_caller(&store), "any identity is accepted");
    let ports = Match {
        destination_ports: vec![80].into(),
        ..Match::default()
    };
    put(&mut store, "ports", "shop", PolicyScope::Namespace, ports);
    let client = || with_principal("cluster.local/ns/shop/sa/client");
    put(
        &mut store,
        "elsewhere",
        "other",
        PolicyScope::Namespace,
        client(),
    );
    put(
        &mut store,
        "of-others",
        "shop",
        PolicyScope::WorkloadSelector,
        client(),
    );
    assert!(
        !needs_caller(&store),
        "no applicable policy references a client"
    );
    for (name, namespace, scope) in [
        ("named", "shop", PolicyScope::WorkloadSelector),
        ("here", "shop", PolicyScope::Namespace),
        ("everywhere", "root", PolicyScope::Global),
    ] {
        put(&mut store, name, namespace, scope, client());
        assert!(needs_caller(&store), "{name}");
        store.remove_policy(&format!("{namespace}/{name}"));
        assert!(!needs_caller(&store), "{name} is gone");
    }
}

#[test]
fn scope_change_removes_the_policy_from_its_old_index() {
    let mut store = Store::new(None);
    store.upsert_policy("shop/p", policy("shop", "p", PolicyScope::Global));
    store.upsert_policy("shop/p", policy("shop", "p", PolicyScope::WorkloadSelector));
    assert!(store.policies_for(&workload("u", "10.0.0.1")).is_empty());
}

fn hbone_workload(uid: &str, account: &str, node: &str) -> Workload {
    Workload {
        protocol: TunnelProtocol::Hbone,
        node: node.into(),
        ..workload(uid, "10.0.0.1")
    }
    .with_template(|t| t.identity = id(account))
}

#[test]
fn local_identity_is_added_with_its_first_workload_and_removed_with_its_last() {
    let mut store = Store::new(Some("n1"));
    assert_eq!(
        store
            .upsert_workload(hbone_workload("a", "cart", "n1"))
            .identities_added,
        [id("cart")]
    );
    assert!(
        store
            .upsert_workload(hbone_workload("b", "cart", "n1"))
            .identities_added
            .is_empty()
    );
    assert!(
        store
            .upsert_workload(hbone_workload("c", "cart", "n2"))
            .identities_added
            .is_empty()
    );
    assert!(store.remove("a").identities_removed.is_empty());
    assert_eq!(store.remove("b").identities_removed, [id("cart")]);
    assert!(store.remove("c").identities_removed.is_empty());
}

#[test]
fn pod_uid_is_kept_only_for_local_workloads() {
    let mut store = Store::new(Some("n1"));
    let with_uid = |name: &str, node, uid: &str| Workload {
        pod_uid: Some(Box::new(uid.into())),
        ..hbone_workload(name, "cart", node)
    };
    store.upsert_workload(with_uid("here", "n1", "u1"));
    store.upsert_workload(with_uid("there", "n2", "u1"));
    let kept = |store: &Store, name| store.workload(name).unwrap().pod_uid.is_some();
    assert_eq!((kept(&store, "here"), kept(&store, "there")), (true, false));
    // A recreated pod that differs only in its UID is a change only on its own node.
    assert_eq!(
        store
            .upsert_workload(with_uid("here", "n1", "u2"))
            .workloads,
        ["here".into()]
    );
    assert!(
        store
            .upsert_workload(with_uid("there", "n2", "u2"))
            .is_empty()
    );
    let mut all_local = Store::new(None);
    all_local.upsert_workload(with_uid("there", "n2", "u1"));
    assert!(kept(&all_local, "there"));
}

#[test]
fn a_plain_workload_needs_no_certificate_until_it_is_in_the_mesh() {
    let mut store = Store::new(Some("n1"));
    let plain = Workload {
        protocol: TunnelProtocol::None,
        ..hbone_workload("a", "cart", "n1")
    };
    assert!(
        store
            .upsert_workload(plain.clone())
            .identities_added
            .is_empty()
    );
    assert_eq!(store.local_identities().count(), 0);
    assert_eq!(
        store
            .upsert_workload(hbone_workload("a", "cart", "n1"))
            .identities_added,
        [id("cart")]
    );
    assert_eq!(store.local_identities().collect::<Vec<_>>(), [&id("cart")]);
    assert!(store.upsert_workload(plain).identities_removed.is_empty());
    assert_eq!(store.remove("a").identities_removed, [id("cart")]);
}

#[test]
fn a_workload_that_is_replaced_in_one_batch_loses_no_certificate() {
    let mut store = Store::new(Some("n1"));
    store.upsert_workload(hbone_workload("a", "cart", "n1"));
    let changes = store.apply_addresses(AddressBatch {
        workloads: vec![hbone_workload("b", "cart", "n1")],
        removed: vec!["a".into()],
        ..AddressBatch::default()
    });
    assert!(changes.identities_added.is_empty());
    assert!(changes.identities_removed.is_empty());
    assert_eq!(changes.workloads, [Arc::from("a"), Arc::from("b")]);
}

#[test]
fn without_a_node_name_only_identity_removals_are_reported() {
    let mut store = Store::new(None);
    assert!(
        store
            .upsert_workload(hbone_workload("a", "cart", "n1"))
            .identities_added
            .is_empty()
    );
    assert_eq!(store.remove("a").identities_removed, [id("cart")]);
}

#[test]
fn a_repeated_update_changes_nothing() {
    let mut store = Store::new(Some("n1"));
    let apply_all = |store: &mut Store| {
        let mut changes = vec![
            store.upsert_workload(endpoint_of("a", "10.0.0.1", &["shop/cart"])),
            store.upsert_service(service("shop", "cart", "10.96.0.1")),
            store.upsert_policy("shop/p", policy("shop", "p", PolicyScope::Global)),
        ];
        changes.retain(|changes| !changes.is_empty());
        changes.len()
    };
    assert_eq!(apply_all(&mut store), 3);
    let generation = store.generation();
    assert_eq!(apply_all(&mut store), 0);
    assert!(store.remove("unknown").is_empty());
    assert!(store.remove_policy("shop/none").is_empty());
    assert_eq!(store.generation(), generation);
}

#[test]
fn equal_strings_and_identities_are_interned() {
    let mut store = Store::new(None);
    let gateway = || GatewayAddress {
        destination: "shop/wp".parse().unwrap(),
        hbone_mtls_port: 15008,
    };
    for (uid, address) in [("a", "10.0.0.1"), ("b", "10.0.0.2")] {
        let waypoint = Some(gateway());
        store.upsert_workload(
            endpoint_of(uid, address, &["shop/cart"])
                .with_template(|t| t.waypoint = waypoint.map(Arc::new)),
        );
    }
    let (a, b) = (store.workload("a").unwrap(), store.workload("b").unwrap());
    assert!(Arc::ptr_eq(&a.namespace, &b.namespace));
    assert!(Arc::ptr_eq(
        &a.services[0].service.hostname,
        &b.services[0].service.hostname
    ));
    assert_eq!(a.identity.as_str().as_ptr(), b.identity.as_str().as_ptr());
}

impl Store {
    pub(crate) fn remove_policy(&mut self, key: &str) -> Changes {
        self.apply_policies(PolicyBatch {
            network_policies: Vec::new(),
            policies: Vec::new(),
            removed: vec![key.to_owned()],
        })
    }

    /// The identities that workloads of this node need certificates for.
    pub(crate) fn local_identities(&self) -> impl Iterator<Item = &SpiffeId> {
        self.identities
            .iter()
            .filter(|(_, counts)| counts.need_cert > 0)
            .map(|(identity, _)| identity)
    }
}
