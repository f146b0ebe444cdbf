// SPDX-License-Identifier: Apache-2.0

use mesh::service::{IpFamilies, LoadBalancer, ServiceEntryInfo, Visibility};
use mesh::workload::Membership;
use mesh::{NamespacedHostname, NetworkAddress, Ports, Workload};

use super::super::message::RecordType;
use mesh::service::HealthPolicy;
use mesh::workload::HealthStatus;

use super::*;

fn rng() -> rand::rngs::StdRng {
    rand::SeedableRng::seed_from_u64(1)
}

fn domains() -> Domains {
    Domains {
        cluster: "cluster.local".into(),
        preferred_namespace: None,
    }
}

const CLIENT: Client<'static> = Client {
    cluster: mesh::workload::DEFAULT_CLUSTER,
    namespace: "shop",
    network: "",
    ipv6: Ipv6::Enabled,
};

fn service(namespace: &str, host: &str, vips: &[&str]) -> Service {
    Service {
        vips: vips.iter().map(|vip| vip_on("", vip)).collect(),
        ..Service::new(namespace, host)
    }
}

fn vip_on(network: &str, address: &str) -> NetworkAddress {
    NetworkAddress {
        network: network.into(),
        address: address.parse().unwrap(),
    }
}

fn store(services: Vec<Service>) -> Store {
    let mut store = Store::new(None);
    for service in services {
        store.upsert_service(service);
    }
    store
}

fn endpoint(name: &str, owner: &Service, addresses: &[&str]) -> Workload {
    let identity = format!("spiffe://cluster.local/ns/shop/sa/{name}");
    Workload {
        addresses: addresses.iter().map(|ip| ip.parse().unwrap()).collect(),
        ..Workload::new(
            format!("c//Pod/shop/{name}"),
            "shop",
            identity.parse().unwrap(),
        )
    }
    .with_template(|t| {
        t.services = vec![Membership {
            service: NamespacedHostname::new(owner.namespace.clone(), owner.hostname.clone()),
            ports: Ports::default(),
        }]
        .into()
    })
}

/// Formats the decision for a query: the sorted addresses, `-` for NODATA, or `forward`.
fn resolve(store: &Store, client: Client<'_>, host: &str, record_type: RecordType) -> String {
    let query = Query::for_host(host, record_type).unwrap();
    match decide(store, &domains(), client, &query, &mut rng()) {
        Decision::Forward(NameScope::External) => "forward".to_owned(),
        Decision::Forward(NameScope::Mesh) => "forward known".to_owned(),
        Decision::Answer(Answer { addresses, .. }) if addresses.is_empty() => "-".to_owned(),
        Decision::Answer(Answer { mut addresses, .. }) => {
            addresses.sort();
            Vec::from_iter(addresses.iter().map(IpAddr::to_string)).join(" ")
        }
    }
}

fn check(store: &Store, host: &str, expected: &str) {
    assert_eq!(
        resolve(store, CLIENT, host, RecordType::A),
        expected,
        "{host}"
    );
}

#[test]
fn short_names_are_expanded_by_the_search_path() {
    let store = store(vec![
        service("shop", "echo.shop.svc.cluster.local", &["10.96.0.1"]),
        service("shop", "web.shop.svc.cluster.local", &["10.96.0.2"]),
        service("bank", "echo.bank.svc.cluster.local", &["10.96.0.3"]),
    ]);
    for (host, expected) in [
        ("echo.shop.svc.cluster.local", "10.96.0.1"),
        ("echo.shop.svc.cluster", "forward"),
        ("echo.shop.svc", "10.96.0.1"),
        ("echo.shop", "10.96.0.1"),
        ("echo", "10.96.0.1"),
        ("ECHO.Shop", "10.96.0.1"),
        ("echo.bank", "10.96.0.3"),
        ("echo.bank.svc", "10.96.0.3"),
        ("other", "forward"),
        ("echo.other", "forward"),
        ("svc.cluster.local", "forward"),
        ("cluster.local", "forward"),
        ("local", "forward"),
        ("shop.svc.cluster.local", "forward"),
    ] {
        check(&store, host, expected);
    }
    let bank = Client {
        namespace: "bank",
        ..CLIENT
    };
    assert_eq!(resolve(&store, bank, "echo", RecordType::A), "10.96.0.3");
    assert_eq!(resolve(&store, bank, "web", RecordType::A), "forward");
}

#[test]
fn a_search_domain_is_stripped() {
    let store = store(vec![
        service("shop", "echo.shop.svc.cluster.local", &["10.96.0.1"]),
        service("shop", "api.example.com", &["240.0.0.1"]),
        service("shop", "*.wild.example.com", &["240.0.0.2"]),
    ]);
    for (host, expected) in [
        // Search path expansions, which a stub resolver tries before the name itself.
        ("echo.shop.shop.svc.cluster.local", "10.96.0.1"),
        ("echo.shop.svc.cluster.local", "10.96.0.1"),
        ("api.example.com", "240.0.0.1"),
        ("api.example.com.shop.svc.cluster.local", "240.0.0.1"),
        ("api.example.com.svc.cluster.local", "240.0.0.1"),
        ("api.example.com.cluster.local", "240.0.0.1"),
        // The queried name matches the wildcard just like the stripped one.
        ("x.wild.example.com.shop.svc.cluster.local", "240.0.0.2"),
        // Another namespace's search domain is not the client's: only `svc.cluster.local` is stripped.
        ("api.example.com.bank.svc.cluster.local", "forward"),
    ] {
        check(&store, host, expected);
    }
}

#[test]
fn any_other_form_of_a_name_is_an_alias_of_the_full_name() {
    let full = "echo.bank.svc.cluster.local";
    let store = store(vec![
        service("bank", full, &["10.96.0.1"]),
        service("shop", "api.example.com", &["240.0.0.1"]),
        service("shop", "*.wild.example.com", &["240.0.0.2"]),
    ]);
    for (host, expected) in [
        (full, None),
        ("ECHO.bank.svc.cluster.local", None),
        ("echo.bank", Some(full)),
        ("echo.bank.svc", Some(full)),
        ("echo.bank.svc.shop.svc.cluster.local", Some(full)),
        ("api.example.com", None),
        ("api.example.com.svc.cluster.local", Some("api.example.com")),
        ("x.wild.example.com", None),
    ] {
        let query = Query::for_host(host, RecordType::A).unwrap();
        let Decision::Answer(answer) = decide(&store, &domains(), CLIENT, &query, &mut rng())
        else {
            panic!("{host} is forwarded");
        };
        assert_eq!(answer.alias_of.as_deref(), expected, "{host}");
    }
}

#[test]
fn the_most_specific_name_wins() {
    let store = store(vec![
        service("shop", "*.example.com", &["240.0.0.1"]),
        service("shop", "*.b.example.com", &["240.0.0.2"]),
        service("shop", "a.b.example.com", &["240.0.0.3"]),
        service("shop", "*.com", &["240.0.0.4"]),
    ]);
    for (host, expected) in [
        ("a.b.example.com", "240.0.0.3"),
        ("x.b.example.com", "240.0.0.2"),
        ("y.x.b.example.com", "240.0.0.2"),
        ("b.example.com", "240.0.0.1"),
        ("example.com", "240.0.0.4"),
        ("*.example.com", "240.0.0.1"),
        ("com", "forward"),
        ("example.org", "forward"),
    ] {
        check(&store, host, expected);
    }
}

#[test]
fn the_clients_namespace_wins_then_canonical_then_the_preferred_namespace() {
    let host = "api.example.com";
    let mut services = vec![
        service("a", host, &["240.0.0.1"]),
        service("b", host, &["240.0.0.2"]),
        service("c", host, &["240.0.0.3"]),
    ];
    let preferring = Domains {
        preferred_namespace: Some("c".into()),
        ..domains()
    };
    let chosen = |services: &[Service], domains: &Domains, namespace: &str| {
        let client = Client {
            namespace,
            ..CLIENT
        };
        let store = store(services.to_vec());
        let found = pick(&store, domains, client, host, Family::V4, &mut rng());
        found.flatten().map(|address| address.to_string()).unwrap()
    };
    assert_eq!(chosen(&services, &domains(), "shop"), "240.0.0.1");
    assert_eq!(chosen(&services, &domains(), "b"), "240.0.0.2");
    assert_eq!(chosen(&services, &preferring, "shop"), "240.0.0.3");
    services[1].canonical = true;
    assert_eq!(chosen(&services, &preferring, "shop"), "240.0.0.2");
    assert_eq!(chosen(&services, &preferring, "a"), "240.0.0.1");
    services[1].visibility = Visibility::Namespace;
    assert_eq!(chosen(&services, &preferring, "shop"), "240.0.0.3");
    assert_eq!(chosen(&services, &preferring, "b"), "240.0.0.2");
}

#[test]
fn the_oldest_of_several_canonical_services_wins() {
    let host = "api.example.com";
    let services =
        [("a", "240.0.0.1", 2), ("b", "240.0.0.2", 1)].map(|(namespace, vip, created)| Service {
            canonical: true,
            entry: Some(Box::new(ServiceEntryInfo {
                created,
                export_to: Vec::new(),
            })),
            ..service(namespace, host, &[vip])
        });
    let store = store(services.to_vec());
    let found = pick(&store, &domains(), CLIENT, host, Family::V4, &mut rng());
    assert_eq!(found.flatten().unwrap().to_string(), "240.0.0.2");
}

#[test]
fn a_service_that_is_not_visible_to_the_client_is_forwarded() {
    let hidden = Service {
        visibility: Visibility::Namespace,
        ..service("bank", "api.example.com", &["240.0.0.1"])
    };
    check(&store(vec![hidden]), "api.example.com", "forward");
}

#[test]
fn answers_have_only_the_queried_family_and_the_clients_network() {
    let store = store(vec![Service {
        vips: vec![
            vip_on("", "10.96.0.1"),
            vip_on("", "fd96::1"),
            vip_on("far", "10.96.0.2"),
        ],
        ..Service::new("shop", "echo.shop.svc.cluster.local")
    }]);
    let resolve_echo = |client, record_type| resolve(&store, client, "echo", record_type);
    assert_eq!(resolve_echo(CLIENT, RecordType::A), "10.96.0.1");
    assert_eq!(resolve_echo(CLIENT, RecordType::AAAA), "fd96::1");
    let far = Client {
        network: "far",
        ..CLIENT
    };
    assert_eq!(resolve_echo(far, RecordType::A), "10.96.0.2");
    assert_eq!(resolve_echo(far, RecordType::AAAA), "-");
    let without_ipv6 = Client {
        ipv6: Ipv6::Disabled,
        ..CLIENT
    };
    assert_eq!(resolve_echo(without_ipv6, RecordType::AAAA), "-");
    assert_eq!(resolve_echo(CLIENT, RecordType(33)), "forward known");
    assert_eq!(resolve(&store, CLIENT, "x.org", RecordType(33)), "forward");
}

#[test]
fn the_services_ip_families_are_respected() {
    let with = |ip_families| {
        let both = service("shop", "api.example.com", &["240.0.0.1", "fd00::1"]);
        store(vec![Service {
            ip_families,
            ..both
        }])
    };
    let both = |families| {
        [RecordType::A, RecordType::AAAA]
            .map(|record_type| resolve(&with(families), CLIENT, "api.example.com", record_type))
    };
    assert_eq!(both(IpFamilies::Automatic), ["240.0.0.1", "fd00::1"]);
    assert_eq!(both(IpFamilies::Dual), ["240.0.0.1", "fd00::1"]);
    assert_eq!(both(IpFamilies::V4Only), ["240.0.0.1", "-"]);
    assert_eq!(both(IpFamilies::V6Only), ["-", "fd00::1"]);
}

#[test]
fn a_headless_service_is_answered_with_its_endpoints() {
    let headless = service("shop", "web.shop.svc.cluster.local", &[]);
    let mut store = store(vec![headless.clone()]);
    store.upsert_workload(endpoint(
        "a",
        &headless,
        &["10.0.0.1", "10.0.0.9", "fd00::1"],
    ));
    store.upsert_workload(endpoint("b", &headless, &["10.0.0.2"]));
    store.upsert_workload(
        endpoint("c", &headless, &["10.0.0.3"]).with_template(|t| t.network = "far".into()),
    );
    store.upsert_workload(Workload {
        status: HealthStatus::Unhealthy,
        ..endpoint("d", &headless, &["10.0.0.4"])
    });
    check(&store, "web", "10.0.0.1 10.0.0.2");
    // The control plane does not send the DNS names of individual pods, so they are forwarded.
    for pod in [
        "a.web",
        "a.web.shop",
        "a.web.shop.svc",
        "a.web.shop.svc.cluster.local",
    ] {
        check(&store, pod, "forward");
    }
    assert_eq!(resolve(&store, CLIENT, "web", RecordType::AAAA), "fd00::1");
    store.upsert_service(Service {
        load_balancer: LoadBalancer {
            health_policy: HealthPolicy::AllowAll,
            ..LoadBalancer::default()
        },
        ..headless
    });
    check(&store, "web", "10.0.0.1 10.0.0.2 10.0.0.4");
}

#[test]
fn a_headless_service_without_a_ready_pod_is_left_to_the_cluster() {
    let headless = service("shop", "db.shop.svc.cluster.local", &[]);
    let mut store = store(vec![
        headless.clone(),
        service("other", "db", &["240.240.0.1"]),
    ]);
    check(&store, "db", "forward");
    check(&store, "db.shop.svc.cluster.local", "forward");

    store.upsert_workload(endpoint("a", &headless, &["10.0.0.1"]));
    check(&store, "db", "10.0.0.1");
    assert_eq!(resolve(&store, CLIENT, "db", RecordType::AAAA), "-");
}

#[test]
fn an_external_host_without_a_vip_is_forwarded() {
    let mut ranged = service("shop", "ranged.example.com", &[]);
    ranged.cidr_vips = vec![mesh::NetworkCidr {
        network: "".into(),
        cidr: "240.0.0.0/8".parse().unwrap(),
    }];
    let store = store(vec![service("shop", "bare.example.com", &[]), ranged]);
    check(&store, "bare.example.com", "forward");
    check(&store, "ranged.example.com", "forward");
}

#[test]
fn a_host_without_a_vip_is_forwarded_under_a_wildcard_that_has_one() {
    let store = store(vec![
        service("shop", "*.example.com", &["240.0.0.1"]),
        service("shop", "db.example.com", &[]),
        service("shop", "*.rds.example.com", &[]),
        service("shop", "api.rds.example.com", &["240.0.0.2"]),
        service("shop", "both.example.com", &[]),
        service("bank", "both.example.com", &["240.0.0.3"]),
    ]);
    for (host, expected) in [
        ("db.example.com", "forward"),
        ("db.example.com.shop.svc.cluster.local", "forward"),
        ("orders.rds.example.com", "forward"),
        ("api.rds.example.com", "240.0.0.2"),
        ("both.example.com", "240.0.0.3"),
        ("www.example.com", "240.0.0.1"),
    ] {
        check(&store, host, expected);
    }
}

#[test]
fn other_classes_are_forwarded() {
    let store = store(vec![service(
        "shop",
        "echo.shop.svc.cluster.local",
        &["10.96.0.1"],
    )]);
    let mut message = Query::for_host("echo", RecordType::A)
        .unwrap()
        .bytes()
        .to_vec();
    *message.last_mut().unwrap() = 3;
    let query = Query::parse(&message).unwrap();
    let decision = decide(&store, &domains(), CLIENT, &query, &mut rng());
    assert_eq!(decision, Decision::Forward(NameScope::External));
}

#[test]
fn addresses_are_shuffled_for_each_query() {
    let addresses: Vec<String> = (1..=8).map(|n| format!("240.0.0.{n}")).collect();
    let addresses: Vec<&str> = addresses.iter().map(String::as_str).collect();
    let store = store(vec![service("shop", "api.example.com", &addresses)]);
    let query = Query::for_host("api.example.com", RecordType::A).unwrap();
    let mut random = rng();
    let firsts: BTreeSet<IpAddr> = (0..200)
        .map(
            |_| match decide(&store, &domains(), CLIENT, &query, &mut random) {
                Decision::Answer(answer) => answer.addresses[0],
                Decision::Forward(_) => panic!("expected a mesh answer"),
            },
        )
        .collect();
    assert_eq!(firsts.len(), 8);
}

#[test]
fn a_service_entry_of_another_namespace_cannot_shadow_a_service_or_pod() {
    const CLAIMED: &str = "192.0.2.1";
    let search = [
        ".shop.svc.cluster.local",
        ".svc.cluster.local",
        ".cluster.local",
        "",
    ];
    let names = [
        "app",
        "app.shop",
        "app.shop.svc",
        "app.shop.svc.cluster.local",
        "db-0.db.shop",
        "db-0.db.shop.svc.cluster.local",
    ];
    let queries: Vec<_> = names
        .iter()
        .flat_map(|name| search.map(|domain| format!("{name}{domain}")))
        .collect();
    let wildcards = [
        "*.local",
        "*.cluster.local",
        "*.svc.cluster.local",
        "*.shop.svc.cluster.local",
        "*.shop",
        "*.svc",
    ];
    for host in queries.iter().map(String::as_str).chain(wildcards) {
        let store = store(vec![
            Service {
                canonical: true,
                ..service("shop", "app.shop.svc.cluster.local", &["10.96.0.1"])
            },
            service("shop", "db.shop.svc.cluster.local", &[]),
            Service {
                entry: Some(Box::default()),
                ..service("acme", host, &[CLAIMED])
            },
        ]);
        // A resolver takes the first answer on its search path.
        for name in names {
            let answers = search
                .map(|domain| resolve(&store, CLIENT, &format!("{name}{domain}"), RecordType::A));
            let first = answers.iter().find(|answer| *answer != "forward");
            assert!(
                first.is_none_or(|answer| !answer.contains(CLAIMED)),
                "{host}, {name}: {answers:?}"
            );
        }
    }
}

#[test]
fn an_entry_of_another_namespace_answers_for_no_name_that_the_search_path_completes() {
    const CLAIMED: &str = "192.0.2.1";
    for (host, query, expected) in [
        // An ExternalName Service may have these names.
        ("db", "db.shop.svc.cluster.local", "forward"),
        ("*.shop", "db.shop.svc.cluster.local", "forward"),
        ("*.shop", "db.shop.shop.svc.cluster.local", "forward"),
        ("*.svc", "db.shop.svc.shop.svc.cluster.local", "forward"),
        // The application asked for `api.example.com`.
        (
            "*.shop",
            "api.example.com.shop.svc.cluster.local",
            "forward",
        ),
        ("*.svc", "api.example.com.shop.svc.cluster.local", "forward"),
        ("db", "db", CLAIMED),
        ("*.shop", "example.shop", CLAIMED),
        ("*.shop", "www.example.shop.shop.svc.cluster.local", CLAIMED),
        (
            "example.com",
            "example.com.shop.svc.cluster.local",
            "192.0.2.1",
        ),
    ] {
        let store = store(vec![Service {
            entry: Some(Box::default()),
            ..service("acme", host, &[CLAIMED])
        }]);
        let answer = resolve(&store, CLIENT, query, RecordType::A);
        assert_eq!(answer, expected, "{host}, {query}");
    }
}
