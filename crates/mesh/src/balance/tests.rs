// SPDX-License-Identifier: Apache-2.0

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use proptest::prelude::*;
use rand::SeedableRng;
use rand::rngs::StdRng;

use super::*;
use crate::address::{GatewayAddress, NamespacedHostname, Ports};
use crate::endpoint_health::EndpointHealth;
use crate::service::HealthPolicy;
use crate::service::IpFamilies;
use crate::workload::HealthStatus;
use crate::workload::{ApplicationProtocol, ApplicationTunnel, Locality, Membership};

const HOST: &str = "cart.shop.svc.cluster.local";

fn workload(uid: &str, address: &str) -> Workload {
    let identity = "spiffe://cluster.local/ns/shop/sa/cart".parse().unwrap();
    let mut workload = Workload::new(uid, "shop", identity);
    workload.addresses = [address.parse().unwrap()].into();
    workload.services = vec![Membership {
        service: NamespacedHostname::new("shop", HOST),
        ports: Ports::from_iter([(80, 8080)]),
    }]
    .into();
    workload
}

fn workload_at(uid: &str, location: &str) -> Workload {
    let mut parts = location.split('/').map(Arc::<str>::from);
    let mut part = || parts.next().unwrap();
    let network = part();
    Workload {
        locality: Arc::new(Locality {
            region: part(),
            zone: part(),
            subzone: "".into(),
        }),
        node: part(),
        ..workload(uid, "10.0.0.1")
    }
    .with_template(|t| t.network = network)
}

fn service() -> Service {
    let mut service = Service::new("shop", HOST);
    service.ports = Ports::from_iter([(80, 8000), (90, 0)]);
    service
}

fn store(service: Service, endpoints: Vec<Workload>) -> (Store, Arc<Service>) {
    let mut store = Store::new(None);
    store.upsert_service(service);
    for endpoint in endpoints {
        store.upsert_workload(endpoint);
    }
    let service = store.service("shop", HOST).unwrap().clone();
    (store, service)
}

/// Picks an endpoint with no recorded failures or load.
fn pick_without_history(
    store: &Store,
    service: &Arc<Service>,
    source: &Workload,
    port: u16,
    rng: &mut StdRng,
) -> Result<Upstream, NoEndpoint> {
    let ctx = PickContext {
        health: &EndpointHealth::default(),
        tried: &[],
        now: Instant::now(),
    };
    pick(store, service, source, port, PortRule::Defined, ctx, rng)
}

/// How often each endpoint is chosen in 1,000 picks.
fn picks(service: Service, source: &Workload, endpoints: Vec<Workload>) -> BTreeMap<String, u32> {
    picks_with_health(&EndpointHealth::default(), service, source, endpoints)
}

fn picks_with_health(
    health: &EndpointHealth,
    service: Service,
    source: &Workload,
    endpoints: Vec<Workload>,
) -> BTreeMap<String, u32> {
    let (store, service) = store(service, endpoints);
    let mut rng = StdRng::seed_from_u64(7);
    let mut picks = BTreeMap::new();
    let ctx = PickContext {
        health,
        tried: &[],
        now: Instant::now(),
    };
    for _ in 0..1000 {
        let rule = PortRule::Defined;
        let upstream = pick(&store, &service, source, 80, rule, ctx, &mut rng).unwrap();
        *picks.entry(upstream.workload.uid.to_string()).or_default() += 1;
    }
    picks
}

fn picked(service: Service, source: &Workload, endpoints: Vec<Workload>) -> Vec<String> {
    picks(service, source, endpoints).into_keys().collect()
}

fn pick_error(service: Service, endpoints: Vec<Workload>, port: u16) -> NoEndpoint {
    let (store, service) = store(service, endpoints);
    let source = workload("source", "10.0.0.9");
    let mut rng = StdRng::seed_from_u64(7);
    pick_without_history(&store, &service, &source, port, &mut rng).unwrap_err()
}

fn balanced(mode: Mode, scopes: &[Scope]) -> Service {
    let mut service = service();
    service.load_balancer.mode = mode;
    service.load_balancer.routing_preferences = scopes.to_vec();
    service
}

#[test]
fn endpoints_are_picked_in_proportion_to_capacity() {
    let weighted = |uid, capacity| Workload {
        capacity,
        ..workload(uid, "10.0.0.1")
    };
    let source = workload("source", "10.0.0.9");
    let picks = picks(
        service(),
        &source,
        vec![weighted("a", 3), weighted("b", 1), weighted("c", 0)],
    );
    assert!((650..850).contains(&picks["a"]), "{picks:?}");
    assert!((150..350).contains(&picks["b"]), "{picks:?}");
    assert!(!picks.contains_key("c"));
}

/// The health-tracking key of an endpoint of the test service.
fn endpoint_key(uid: &str) -> Endpoint {
    Endpoint {
        workload: uid.into(),
        port: 8080,
    }
}

fn with_ejected(uids: &[&str]) -> EndpointHealth {
    let mut health = EndpointHealth::default();
    for uid in uids {
        health.record_failure(&endpoint_key(uid), Instant::now());
    }
    health
}

#[test]
fn ejected_endpoints_are_skipped_unless_all_are_ejected() {
    let source = workload("source", "10.0.0.9");
    let check = |ejected: &[&str], expected: &[&str]| {
        let endpoints = ["a", "b", "c"].map(|uid| workload(uid, "10.0.0.1")).into();
        let picks = picks_with_health(&with_ejected(ejected), service(), &source, endpoints);
        let picked: Vec<_> = picks.into_keys().collect();
        assert_eq!(picked, expected, "while {ejected:?} are ejected");
    };
    check(&[], &["a", "b", "c"]);
    check(&["b"], &["a", "c"]);
    check(&["a", "b"], &["c"]);
    check(&["a", "b", "c"], &["a", "b", "c"]);
    check(&["unrelated"], &["a", "b", "c"]);
}

#[test]
fn zero_capacity_endpoint_is_not_a_fallback() {
    let source = workload("source", "10.0.0.9");
    let idle = Workload {
        capacity: 0,
        ..workload("idle", "10.0.0.1")
    };
    let endpoints = vec![workload("a", "10.0.0.1"), idle];
    let picks = picks_with_health(&with_ejected(&["a"]), service(), &source, endpoints);
    assert_eq!(picks.into_keys().collect::<Vec<_>>(), ["a"]);
}

#[test]
fn failover_leaves_a_locality_whose_endpoints_fail_and_strict_does_not() {
    let source = workload_at("source", "n/r/z/1");
    let check = |mode, ejected: &[&str], expected: &[&str]| {
        let localities = [
            ("near", "n/r/z/1"),
            ("near2", "n/r/z/2"),
            ("far", "n/q/y/1"),
        ];
        let endpoints = localities
            .map(|(uid, location)| workload_at(uid, location))
            .into();
        let service = balanced(mode, &[Scope::Region, Scope::Zone]);
        let picks = picks_with_health(&with_ejected(ejected), service, &source, endpoints);
        let picked: Vec<_> = picks.into_keys().collect();
        assert_eq!(picked, expected, "{mode:?} while {ejected:?} are ejected");
    };
    check(Mode::Failover, &[], &["near", "near2"]);
    check(Mode::Failover, &["near"], &["near2"]);
    check(Mode::Failover, &["near", "near2"], &["far"]);
    check(
        Mode::Failover,
        &["near", "near2", "far"],
        &["near", "near2"],
    );
    check(Mode::Strict, &["near", "near2"], &["near", "near2"]);
}

#[test]
fn failover_leaves_a_locality_without_capacity() {
    let source = workload_at("source", "n/r/z/1");
    let near = Workload {
        capacity: 0,
        ..workload_at("near", "n/r/z/1")
    };
    let endpoints = vec![near, workload_at("far", "n/q/y/1")];
    let service = balanced(Mode::Failover, &[Scope::Region]);
    assert_eq!(picked(service, &source, endpoints), ["far"]);
}

#[test]
fn a_connection_never_tries_an_endpoint_twice() {
    let endpoints = ["a", "b"].map(|uid| workload(uid, "10.0.0.1")).into();
    let (store, service) = store(service(), endpoints);
    let source = workload("source", "10.0.0.9");
    let mut rng = StdRng::seed_from_u64(7);
    let mut tried = Vec::new();
    let health = EndpointHealth::default();
    let mut next = |tried: &[Endpoint]| {
        let ctx = PickContext {
            health: &health,
            tried,
            now: Instant::now(),
        };
        let rule = PortRule::Defined;
        pick(&store, &service, &source, 80, rule, ctx, &mut rng)
    };
    for _ in 0..2 {
        let upstream = next(&tried).unwrap();
        let endpoint = endpoint_key(&upstream.workload.uid);
        assert!(!tried.contains(&endpoint));
        tried.push(endpoint);
    }
    assert_eq!(next(&tried).unwrap_err(), NoEndpoint::AllTried);
}

proptest! {
    /// Long-lived connections are distributed in proportion to capacity, for any capacities.
    #[test]
    fn open_connections_spread_by_capacity(
        capacities in prop::collection::vec(0..5_u32, 2..6),
        seed in any::<u64>(),
    ) {
        prop_assume!(capacities.iter().any(|capacity| *capacity > 0));
        let endpoints = capacities.iter().enumerate().map(|(index, capacity)| Workload {
            capacity: *capacity,
            ..workload(&index.to_string(), "10.0.0.1")
        });
        let (store, service) = store(service(), endpoints.collect());
        let source = workload("source", "10.0.0.9");
        let mut rng = StdRng::seed_from_u64(seed);
        let mut health = EndpointHealth::default();
        let now = Instant::now();
        let total: u32 = capacities.iter().sum();
        for _ in 0..total * 40 {
            let ctx = PickContext { health: &health, tried: &[], now };
            let rule = PortRule::Defined;
            let upstream = pick(&store, &service, &source, 80, rule, ctx, &mut rng).unwrap();
            health.start_attempt(&endpoint_key(&upstream.workload.uid), now);
        }
        for (index, capacity) in capacities.iter().enumerate() {
            let load = health.load(&endpoint_key(&index.to_string()));
            let fair = capacity * 40;
            prop_assert!(
                load.abs_diff(fair) <= 12,
                "{capacities:?}: endpoint {index} has {load} connections instead of about {fair}"
            );
        }
    }

    /// Of two endpoints, the one with the higher load per capacity is never picked.
    #[test]
    fn p2c_picks_the_less_loaded_endpoint(
        capacity in 1..9_u32,
        other_capacity in 1..9_u32,
        load in 0..20_u32,
        other_load in 0..20_u32,
        seed in any::<u64>(),
    ) {
        let endpoints = [("a", capacity), ("b", other_capacity)]
            .map(|(uid, capacity)| Workload { capacity, ..workload(uid, "10.0.0.1") });
        let (store, service) = store(service(), endpoints.into());
        let mut health = EndpointHealth::default();
        let now = Instant::now() + Duration::from_secs(1);
        for (uid, load) in [("a", load), ("b", other_load)] {
            (0..load).for_each(|_| health.start_attempt(&endpoint_key(uid), now));
        }
        let ctx = PickContext { health: &health, tried: &[], now };
        let source = workload("source", "10.0.0.9");
        let mut rng = StdRng::seed_from_u64(seed);
        let rule = PortRule::Defined;
        let picked = pick(&store, &service, &source, 80, rule, ctx, &mut rng).unwrap();
        let (a, b) = (load * other_capacity, other_load * capacity);
        match &*picked.workload.uid {
            "a" => prop_assert!(a <= b),
            _ => prop_assert!(b <= a),
        }
    }
}

#[test]
fn without_a_mode_the_locality_does_not_matter() {
    let source = workload_at("source", "n/r/z/1");
    let endpoints = vec![
        workload_at("near", "n/r/z/1"),
        workload_at("far", "n/q/y/2"),
    ];
    let service = balanced(Mode::Standard, &[Scope::Region]);
    assert_eq!(picked(service, &source, endpoints), ["far", "near"]);
}

#[test]
fn failover_uses_the_closest_locality() {
    let scopes = [Scope::Region, Scope::Zone, Scope::Node];
    let source = workload_at("source", "n/r/z/1");
    let check = |endpoints: &[(&str, &str)], expected: &[&str]| {
        let endpoints = endpoints
            .iter()
            .map(|(uid, location)| workload_at(uid, location))
            .collect();
        assert_eq!(
            picked(balanced(Mode::Failover, &scopes), &source, endpoints),
            expected
        );
    };
    check(&[("node", "n/r/z/1"), ("zone", "n/r/z/2")], &["node"]);
    check(
        &[
            ("zone", "n/r/z/2"),
            ("region", "n/r/y/2"),
            ("far", "n/q/z/1"),
        ],
        &["zone"],
    );
    // A mismatch ends the comparison: the same node name in another region has rank 0.
    check(&[("region", "n/r/y/2"), ("odd", "n/q/z/1")], &["region"]);
    check(&[("a", "n/q/z/1"), ("b", "n/p/y/3")], &["a", "b"]);
}

#[test]
fn leading_network_scope_outweighs_the_other_scopes() {
    let scopes = [Scope::Network, Scope::Region, Scope::Zone];
    let source = workload_at("source", "n/r/z/1");
    let check = |endpoints: &[(&str, &str)], expected: &[&str]| {
        let endpoints = endpoints
            .iter()
            .map(|(uid, location)| workload_at(uid, location))
            .collect();
        assert_eq!(
            picked(balanced(Mode::Failover, &scopes), &source, endpoints),
            expected
        );
    };
    check(&[("near", "n/q/y/2"), ("other", "m/r/z/1")], &["near"]);
    // Among other networks the remaining scopes still count.
    check(
        &[
            ("region", "m/r/y/2"),
            ("zone", "m/r/z/2"),
            ("far", "m/q/y/2"),
        ],
        &["zone"],
    );
    check(&[("near", "n/r/z/2"), ("less", "n/r/y/2")], &["near"]);
}

#[test]
fn strict_uses_only_endpoints_that_match_every_scope() {
    let scopes = [Scope::Region, Scope::Zone];
    let source = workload_at("source", "n/r/z/1");
    let endpoints = vec![
        workload_at("both", "n/r/z/2"),
        workload_at("one", "n/r/y/1"),
    ];
    assert_eq!(
        picked(balanced(Mode::Strict, &scopes), &source, endpoints),
        ["both"]
    );
    let far = vec![workload_at("one", "n/r/y/1")];
    let (store, service) = store(balanced(Mode::Strict, &scopes), far);
    let mut rng = StdRng::seed_from_u64(7);
    let error = pick_without_history(&store, &service, &source, 80, &mut rng).unwrap_err();
    assert_eq!(error, NoEndpoint::Locality);
}

#[test]
fn health_policy_change_makes_unhealthy_endpoints_eligible() {
    let unhealthy = Workload {
        status: HealthStatus::Unhealthy,
        ..workload("sick", "10.0.0.1")
    };
    let (mut store, strict) = store(service(), vec![unhealthy]);
    let source = workload("source", "10.0.0.9");
    let mut rng = StdRng::seed_from_u64(7);
    let mut try_pick = |store: &Store, service: &Arc<Service>| {
        pick_without_history(store, service, &source, 80, &mut rng)
    };
    assert_eq!(
        try_pick(&store, &strict).unwrap_err(),
        NoEndpoint::NoneReady(1)
    );
    let mut lenient = (*strict).clone();
    lenient.load_balancer.health_policy = HealthPolicy::AllowAll;
    store.upsert_service(lenient);
    let lenient = store.service("shop", HOST).unwrap().clone();
    assert_eq!(&*try_pick(&store, &lenient).unwrap().workload.uid, "sick");
}

#[test]
fn a_draining_endpoint_is_used_only_while_no_eligible_one_is_ready() {
    let draining = Workload {
        status: HealthStatus::Unhealthy,
        ..workload_at("draining", "n/r/z/node-a")
    };
    let endpoints = [
        draining.with_template(|t| t.draining = true),
        workload_at("ready", "n/r/z/node-b"),
    ];
    let source = workload_at("source", "n/r/z/node-a");

    for (service, endpoints, expected) in [
        (service(), &endpoints[..], "ready"),
        (service(), &endpoints[..1], "draining"),
        (
            balanced(Mode::Strict, &[Scope::Node]),
            &endpoints[..],
            "draining",
        ),
    ] {
        let (store, service) = store(service, endpoints.to_vec());
        let eligible =
            eligible_endpoints(&store, &service, &source, 80, PortRule::Defined, &[]).unwrap();
        let uids = Vec::from_iter(eligible.iter().map(|(workload, _)| &*workload.uid));
        assert_eq!(uids, [expected]);
    }
}

#[test]
fn error_identifies_the_step_that_left_no_endpoint() {
    let unreachable = Workload {
        addresses: [].into(),
        ..workload("a", "10.0.0.1")
    };
    let idle = Workload {
        capacity: 0,
        ..workload("a", "10.0.0.1")
    };
    assert_eq!(pick_error(service(), vec![], 80), NoEndpoint::Empty);
    assert_eq!(
        pick_error(service(), vec![unreachable], 80),
        NoEndpoint::NoneReachable
    );
    assert_eq!(
        pick_error(service(), vec![workload("a", "10.0.0.1")], 81),
        NoEndpoint::Port(81)
    );
    assert_eq!(
        pick_error(service(), vec![workload("a", "10.0.0.1")], 90),
        NoEndpoint::Port(90)
    );
    assert_eq!(
        pick_error(service(), vec![idle], 80),
        NoEndpoint::NoCapacity
    );
}

#[test]
fn endpoint_without_address_is_reachable_only_via_a_remote_gateway() {
    let source = workload_at("source", "n/r/z/1");
    let gateway = GatewayAddress {
        destination: "m/10.9.9.9".parse().unwrap(),
        hbone_mtls_port: 15008,
    };
    let behind_gateway = |network: &str| {
        Workload {
            addresses: [].into(),
            ..workload("a", "10.0.0.1")
        }
        .with_template(|t| {
            t.network = network.into();
            t.network_gateway = Some(gateway.clone().into());
        })
    };
    assert!(is_reachable(&behind_gateway("m"), &source));
    assert!(!is_reachable(&behind_gateway("n"), &source));
    assert!(!is_reachable(
        &behind_gateway("m").with_template(|t| t.network_gateway = None),
        &source
    ));
    let named = behind_gateway("n").with_template(|t| t.hostname = "db.example.com".into());
    assert!(is_reachable(&named, &source));
}

#[test]
fn endpoint_target_port_overrides_the_service_target_port() {
    let service = service();
    let port_of = |workload: &Workload, port, rule| target_port(&service, workload, port, rule);
    let mapped = workload("a", "10.0.0.1");
    assert_eq!(port_of(&mapped, 80, PortRule::Defined), Some(8080));
    let plain = workload("a", "10.0.0.1").with_template(|t| {
        t.services = vec![Membership {
            service: service.key(),
            ports: Ports::default(),
        }]
        .into()
    });
    assert_eq!(port_of(&plain, 80, PortRule::Defined), Some(8000));
    assert_eq!(
        port_of(&plain, 90, PortRule::Defined),
        None,
        "no endpoint maps the named port"
    );
    assert_eq!(port_of(&plain, 15008, PortRule::DefinedOrTunnelled), None);
    let tunnelled = |port| {
        plain.clone().with_template(|t| {
            t.application_tunnel = Some(ApplicationTunnel {
                protocol: ApplicationProtocol::None,
                port,
            })
        })
    };
    let tunnel = PortRule::DefinedOrTunnelled;
    assert_eq!(port_of(&tunnelled(Some(15088)), 15008, tunnel), Some(15008));
    assert_eq!(port_of(&tunnelled(None), 15008, tunnel), None);
    assert_eq!(
        port_of(&tunnelled(Some(15088)), 15008, PortRule::Defined),
        None
    );
    assert_eq!(port_of(&tunnelled(Some(15088)), 80, tunnel), Some(8000));
}

#[test]
fn address_choice_respects_original_destination_and_ip_families() {
    let dual = Workload {
        addresses: ["10.0.0.1", "10.0.0.2", "fd00::1"]
            .map(|a| a.parse().unwrap())
            .into(),
        ..workload("a", "10.0.0.1")
    };
    let families = |ip_families| Service {
        ip_families,
        ..service()
    };
    let check = |service: Option<&Service>, original: &str, expected: &str| {
        let chosen = choose_address(&dual, service, original.parse().unwrap());
        assert_eq!(
            chosen,
            EndpointAddress::Ip(expected.parse().unwrap()),
            "for {original}"
        );
    };
    check(None, "10.0.0.2", "10.0.0.2");
    check(None, "10.9.9.9", "10.0.0.1");
    check(None, "fd99::9", "fd00::1");
    check(Some(&families(IpFamilies::V4Only)), "fd99::9", "10.0.0.1");
    check(Some(&families(IpFamilies::V6Only)), "10.9.9.9", "fd00::1");
    check(Some(&families(IpFamilies::Dual)), "10.9.9.9", "10.0.0.1");
}

#[test]
fn workload_without_address_uses_its_hostname_or_is_unreachable() {
    let original = "10.9.9.9".parse().unwrap();
    let no_address = Workload {
        addresses: [].into(),
        ..workload("a", "10.0.0.1")
    };
    assert_eq!(
        choose_address(&no_address, None, original),
        EndpointAddress::Unreachable
    );
    let named = no_address.with_template(|t| t.hostname = "db.example.com".into());
    let by_name = EndpointAddress::Hostname("db.example.com".into());
    assert_eq!(choose_address(&named, None, original), by_name);
    let wrong_family = workload("a", "fd00::1");
    let v4 = Service {
        ip_families: IpFamilies::V4Only,
        ..service()
    };
    assert_eq!(
        choose_address(&wrong_family, Some(&v4), original),
        EndpointAddress::Unreachable
    );
}

#[test]
fn client_ip_affinity_keeps_each_client_with_one_endpoint_and_spreads_clients() {
    let mut sticky = service();
    sticky.load_balancer.client_ip_affinity = true;
    let endpoints = ["a", "b", "c"].map(|uid| workload(uid, "10.0.0.1"));
    let (store, sticky) = store(sticky, endpoints.into());
    let mut rng = StdRng::seed_from_u64(1);
    let mut used = std::collections::BTreeSet::new();
    for client in 0..30 {
        let source = workload(&format!("client-{client}"), "10.0.1.1");
        let mut pick = || pick_without_history(&store, &sticky, &source, 80, &mut rng).unwrap();
        let first = pick();
        assert!((0..10).all(|_| pick() == first));
        used.insert(first.workload.uid.clone());
    }
    assert_eq!(used.len(), 3);
}

mod failover;
