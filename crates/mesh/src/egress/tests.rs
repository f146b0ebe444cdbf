// SPDX-License-Identifier: Apache-2.0

use super::EgressMode::{Allow, Audit, Deny};
use super::*;
use crate::address::NamespacedHostname;
use crate::address::{GatewayAddress, GatewayDestination, NetworkCidr, Ports};
use crate::service::Visibility;
use crate::store::tests::workload;
use crate::workload::{Membership, NetworkMode};

const HOST: &str = "192.0.2.1:443";

fn entry(namespace: &str, host: &str) -> Service {
    Service {
        name: "outside".into(),
        entry: Some(Box::default()),
        ports: Ports::from_iter([(443, 443)]),
        ..Service::new(namespace, host)
    }
}

fn at(address: &str, service: Service) -> Service {
    Service {
        vips: vec![format!("/{address}").parse().unwrap()],
        ..service
    }
}

fn behind_waypoint(service: Service) -> Service {
    let waypoint = GatewayAddress {
        destination: GatewayDestination::Hostname(NamespacedHostname::new("shop", "waypoint")),
        hbone_mtls_port: 15008,
    };
    Service {
        waypoint: Some(Arc::new(waypoint)),
        ..service
    }
}

/// A Service at 10.96.0.1, whose hand-written EndpointSlice names [`HOST`].
fn with_declared_endpoint(namespace: &str, name: &str) -> Store {
    let service = Service {
        name: name.into(),
        entry: None,
        ..at(
            "10.96.0.1",
            entry(namespace, &format!("{name}.{namespace}.svc.cluster.local")),
        )
    };
    let mut endpoint = workload("c/discovery.k8s.io/EndpointSlice/a/b", "192.0.2.1");
    endpoint.network_mode = NetworkMode::HostNetwork;
    endpoint.services = [Membership {
        service: service.key(),
        ports: service.ports.clone(),
    }]
    .into();

    let mut store = store_of([service]);
    store.upsert_workload(endpoint);
    store
}

fn store_of(services: impl IntoIterator<Item = Service>) -> Store {
    let mut store = Store::new(None);
    for service in services {
        store.upsert_service(service);
    }
    store
}

fn plain(original: &str, to: &str) -> Call {
    Call {
        original: original.parse().unwrap(),
        next_hop: NextHop::Plain(to.parse().unwrap()),
    }
}

fn policy(mesh: EgressMode, namespace: EgressMode) -> EgressPolicy {
    EgressPolicy {
        mesh,
        namespace,
        entry_namespaces: vec!["operator".to_owned()],
        registry_only: false,
    }
}

/// The client is in the namespace `shop`, and has resolved `api.example.com` to the address that it dials.
fn violation(store: &Store, policy: &EgressPolicy, call: Call) -> Option<Violation> {
    let client = workload("c//Pod/shop/client", "10.0.0.1");
    let outside = call.outside(store, &client, || vec!["api.example.com".to_owned()])?;
    policy.check("shop", &outside)
}

fn is_denied(store: &Store, call: Call) -> bool {
    violation(store, &policy(Allow, Deny), call).is_some()
}

#[test]
fn an_entry_counts_only_where_its_namespace_is_trusted() {
    for (owner, mesh, namespace, expected) in [
        ("operator", Deny, Deny, Allow),
        ("shop", Allow, Deny, Allow),
        ("shop", Audit, Deny, Audit),
        ("shop", Deny, Allow, Deny),
        ("tenant", Allow, Deny, Deny),
        ("tenant", Allow, Audit, Audit),
        ("tenant", Audit, Deny, Deny),
        ("tenant", Deny, Audit, Deny),
        ("tenant", Audit, Allow, Audit),
    ] {
        let store = store_of([entry(owner, "api.example.com")]);
        let found = violation(&store, &policy(mesh, namespace), plain(HOST, HOST));
        let mode = found.map_or(Allow, |violation| violation.mode);
        assert_eq!(mode, expected, "{owner}, {mesh:?}, {namespace:?}");
    }
}

#[test]
fn a_denial_names_the_host_and_the_entry_that_does_not_count() {
    let store = store_of([entry("tenant", "*.example.com")]);
    let found = violation(&store, &policy(Allow, Deny), plain(HOST, HOST));
    assert_eq!(
        found.unwrap().to_string(),
        "egress to api.example.com port 443 is denied by the namespace shop: no ServiceEntry in shop or operator lists that \
         host and port; tenant/outside does, but its namespace does not count"
    );
}

#[test]
fn a_name_is_allowed_by_its_own_host_or_a_wildcard_above_it() {
    for (host, expected) in [
        ("api.example.com", false),
        ("*.example.com", false),
        ("*.com", false),
        ("example.com", true),
        ("*.api.example.com", true),
        ("*.ample.com", true),
    ] {
        let store = store_of([entry("shop", host)]);
        assert_eq!(is_denied(&store, plain(HOST, HOST)), expected, "{host}");
    }
}

#[test]
fn a_call_that_another_name_of_its_address_allows_keeps_its_own_name() {
    let store = store_of([entry("shop", "api.example.com")]);
    let client = workload("c//Pod/shop/client", "10.0.0.1");
    let names = || vec!["db.example.com".to_owned(), "api.example.com".to_owned()];
    let outside = plain(HOST, HOST).outside(&store, &client, names).unwrap();

    assert_eq!(policy(Allow, Deny).check("shop", &outside), None);
    assert_eq!(outside.host, "db.example.com");
    assert!(outside.listed_by.is_empty());
}

#[test]
fn only_the_listed_ports_are_allowed() {
    let store = store_of([at("240.240.0.1", entry("shop", "api.example.com"))]);
    assert!(!is_denied(&store, plain("240.240.0.1:443", HOST)));
    assert!(is_denied(&store, plain("240.240.0.1:22", "192.0.2.1:22")));
    assert!(is_denied(&store, plain("192.0.2.1:22", "192.0.2.1:22")));
}

#[test]
fn a_range_allows_its_addresses() {
    let range = NetworkCidr {
        network: "".into(),
        cidr: "192.0.2.0/24".parse().unwrap(),
    };
    let store = store_of([Service {
        cidr_vips: vec![range],
        ..entry("shop", "partners.invalid")
    }]);
    assert!(!is_denied(&store, plain(HOST, HOST)));
    assert!(is_denied(&store, plain("192.0.3.1:443", "192.0.3.1:443")));
}

#[test]
fn an_allowed_name_does_not_cover_the_endpoint_of_another_tenants_entry() {
    let store = store_of([
        entry("operator", "*.example.com"),
        at("192.0.2.1", entry("tenant", "lure.invalid")),
    ]);
    assert!(is_denied(&store, plain(HOST, "203.0.113.9:443")));
}

#[test]
fn an_entry_that_the_client_does_not_see_allows_nothing() {
    let store = store_of([Service {
        visibility: Visibility::Namespace,
        ..entry("operator", "api.example.com")
    }]);
    assert!(is_denied(&store, plain(HOST, HOST)));
}

#[test]
fn an_entry_with_a_waypoint_allows_no_way_around_it() {
    let service = behind_waypoint(at("240.240.0.1", entry("shop", "api.example.com")));
    let store = store_of([service]);
    let through_waypoint = Call {
        original: "240.240.0.1:443".parse().unwrap(),
        next_hop: NextHop::Waypoint,
    };

    assert!(!is_denied(&store, through_waypoint));
    assert!(violation(&store, &policy(Deny, Allow), through_waypoint).is_some());
    assert!(is_denied(&store, plain(HOST, HOST)));
}

#[test]
fn a_service_with_a_declared_endpoint_counts_like_an_entry() {
    for call in [plain("10.96.0.1:443", HOST), plain(HOST, HOST)] {
        assert!(!is_denied(&with_declared_endpoint("shop", "db"), call));
        assert!(is_denied(&with_declared_endpoint("tenant", "db"), call));
    }
}

#[test]
fn the_api_server_is_in_the_cluster() {
    let store = with_declared_endpoint("default", "kubernetes");
    assert!(!is_denied(&store, plain("10.96.0.1:443", HOST)));
    assert!(!is_denied(&store, plain(HOST, HOST)));
    assert!(is_denied(&store, plain("192.0.2.1:22", "192.0.2.1:22")));
}

#[test]
fn only_a_pod_puts_an_address_in_the_cluster() {
    for (uid, network_mode, expected) in [
        ("c//Pod/a/b", NetworkMode::Standard, false),
        ("c//Pod/a/b", NetworkMode::HostNetwork, false),
        (
            "c/networking.istio.io/WorkloadEntry/shop/b",
            NetworkMode::Standard,
            true,
        ),
        (
            "c/networking.istio.io/ServiceEntry/shop/b",
            NetworkMode::HostNetwork,
            true,
        ),
    ] {
        let mut store = Store::new(None);
        store.upsert_workload(Workload {
            network_mode,
            ..workload(uid, "192.0.2.1")
        });
        assert_eq!(is_denied(&store, plain(HOST, HOST)), expected, "{uid}");

        store.remove(uid);
        assert!(is_denied(&store, plain(HOST, HOST)), "{uid}");
    }
}

#[test]
fn a_name_is_listed_only_by_an_entry_that_can_allow_it() {
    let store = store_of([
        entry("shop", "*.own.example"),
        entry("operator", "shared.example"),
        entry("bank", "*.example"),
        behind_waypoint(entry("shop", "routed.example")),
    ]);
    let mut client = workload("c//Pod/shop/client", "10.0.0.1");
    client.egress = Some(policy(Allow, Deny).into());
    for (name, expected) in [
        ("a.own.example", true),
        ("shared.example", true),
        ("other.example", false),
        ("routed.example", false),
    ] {
        assert_eq!(is_listed_name(&store, &client, name), expected, "{name}");
    }
}

#[test]
fn under_registry_only_every_visible_entry_counts() {
    let registry_only = EgressPolicy {
        registry_only: true,
        ..policy(Allow, Allow)
    };
    let public = entry("tenant", "api.example.com");
    let private = Service {
        visibility: Visibility::Namespace,
        ..public.clone()
    };
    let mode = |services: Vec<Service>, policy| {
        violation(&store_of(services), policy, plain(HOST, HOST)).map(|it| it.mode)
    };

    assert_eq!(mode(vec![], &registry_only), Some(Deny));
    assert_eq!(mode(vec![private], &registry_only), Some(Deny));
    assert_eq!(mode(vec![public.clone()], &registry_only), None);

    let stricter = EgressPolicy {
        mesh: Deny,
        ..registry_only.clone()
    };
    assert_eq!(mode(vec![public], &stricter), Some(Deny));
}

#[test]
fn a_host_without_an_address_of_its_own_requires_tls_by_its_name() {
    let required = crate::service::RequiredTls {
        namespace: String::new(),
        ports: vec![443],
        rule: "shop/tls".into(),
        unapplied_ports: Vec::new(),
    };
    let wildcard = Service {
        required_tls: [required].into(),
        ..entry("shop", "*.example.com")
    };
    let store = store_of([wildcard, entry("shop", "plain.example.com")]);
    let client = workload("c//Pod/shop/client", "10.0.0.1");
    let rule = |name: &str| {
        let missing = plain(HOST, HOST).missing_tls(&store, &client, || Some(name.to_owned()));
        missing.map(|missing| missing.rule)
    };

    assert_eq!(rule("api.example.com").as_deref(), Some("shop/tls"));
    assert_eq!(rule("plain.example.com"), None);
    assert_eq!(rule("example.org"), None);
}

#[test]
fn the_endpoints_of_a_headless_service_require_its_tls() {
    let required = crate::service::RequiredTls {
        namespace: String::new(),
        ports: vec![80],
        rule: "bank/tls".into(),
        unapplied_ports: Vec::new(),
    };
    let headless = Service {
        entry: None,
        ports: Ports::from_iter([(80, 443)]),
        required_tls: [required].into(),
        ..entry("bank", "db.bank.svc.cluster.local")
    };
    let rule = |service: Service, to: &str| {
        let mut endpoint = workload("c//Pod/bank/db", "192.0.2.1");
        endpoint.services = [Membership {
            service: service.key(),
            ports: service.ports.clone(),
        }]
        .into();
        let mut store = store_of([service]);
        store.upsert_workload(endpoint);

        let client = workload("c//Pod/shop/client", "10.0.0.1");
        let missing = plain(to, to).missing_tls(&store, &client, || None);
        missing.map(|missing| missing.rule)
    };

    assert_eq!(rule(headless.clone(), HOST).as_deref(), Some("bank/tls"));
    assert_eq!(rule(headless.clone(), "192.0.2.1:9090"), None);
    assert_eq!(rule(at("10.96.0.1", headless), HOST), None);
}
