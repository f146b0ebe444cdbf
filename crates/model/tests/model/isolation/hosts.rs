// SPDX-License-Identifier: Apache-2.0
//! A newer ServiceEntry gets no host that another namespace has, for clients and for routes.

use kinds::Kind;
use model::output::xds::ResourceType;
use proto::waypoint as wire;

use super::Cluster;

/// A gateway of `shop` that routes to this backend, and an entry of `acme` that claims this host and permits that.
fn with_newer_entry(objects: &str, backend: &str, host: &str) -> Cluster {
    Cluster::with_public_entries(&format!(
        "{objects}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: edge, namespace: shop}}
spec: {{gatewayClassName: istio, listeners: [{{name: http, port: 80, protocol: HTTP}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: site, namespace: shop}}
spec: {{parentRefs: [{{name: edge}}], rules: [{{backendRefs: [{{{backend}, port: 80}}]}}]}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: newer, namespace: acme, creationTimestamp: '2026-06-01T00:00:00Z'}}
spec: {{hosts: [{host}], addresses: [192.0.2.1], resolution: DNS, ports: [{{name: http, number: 80, protocol: HTTP}}]}}
---
apiVersion: gateway.networking.k8s.io/v1beta1
kind: ReferenceGrant
metadata: {{name: shop, namespace: acme}}
spec:
  from: [{{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: shop}}]
  to: [{{group: networking.istio.io, kind: ServiceEntry}}]
"
    ))
}

/// The namespace of the service that a client's proxy uses for a host.
fn owner(cluster: &Cluster, host: &str, client: &str) -> Option<String> {
    let store = cluster.store();
    let service = store.service_by_host(host, Some(client))?;
    Some(service.namespace.to_string())
}

fn routes_to(cluster: &Cluster, namespace: &str) -> bool {
    let routes = cluster.decoded::<wire::GatewayRoute>(ResourceType::GatewayRoute);
    format!("{routes:?}").contains(&format!("Destination {{ namespace: {namespace:?}"))
}

#[test]
fn the_name_of_an_external_name_service_belongs_to_its_namespace() {
    const HOST: &str = "alias.shop.svc.cluster.local";
    let services = "
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{name: http, port: 80}]}}
---
{apiVersion: v1, kind: Service, metadata: {name: alias, namespace: shop}, spec: {type: ExternalName, externalName: web.shop.svc.cluster.local}}";
    let mut cluster = with_newer_entry(services, "name: alias", HOST);

    assert!(routes_to(&cluster, "shop"));
    assert_eq!(owner(&cluster, HOST, "shop"), None);
    assert_eq!(owner(&cluster, HOST, "acme").as_deref(), Some("acme"));
    let findings = cluster.findings(Kind::ServiceEntry, "acme/newer");
    assert!(
        findings.contains("ExternalName Service shop/alias"),
        "{findings}"
    );

    cluster.delete(Kind::Service, "shop/alias");
    assert_eq!(owner(&cluster, HOST, "shop").as_deref(), Some("acme"));
}

#[test]
fn the_short_names_of_an_external_name_service_belong_to_its_namespace() {
    let alias = "{apiVersion: v1, kind: Service, metadata: {name: db, namespace: shop}, spec: {type: ExternalName, externalName: db.example}}";
    for (host, expected) in [
        ("db.shop", None),
        ("db.shop.svc", None),
        ("db.bank", Some("acme")),
    ] {
        let cluster = with_newer_entry(alias, "name: db", host);
        assert_eq!(owner(&cluster, host, "shop").as_deref(), expected, "{host}");
    }
}

#[test]
fn the_policies_of_an_entry_apply_to_a_host_that_an_older_entry_owns() {
    let entry = |name: &str, year: u16, hosts: &str| {
        format!(
            "---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: {name}, namespace: acme, labels: {{istio.io/use-waypoint: wp}}, creationTimestamp: '{year}-01-01T00:00:00Z'}}
spec: {{hosts: [{hosts}], resolution: DNS, ports: [{{name: http, number: 80, protocol: HTTP}}]}}
"
        )
    };
    let cluster = Cluster::of(&format!(
        "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: wp, namespace: acme}}
spec: {{gatewayClassName: istio-waypoint, listeners: [{{name: mesh, port: 15008, protocol: HBONE}}]}}
status: {{addresses: [{{type: IPAddress, value: 10.96.0.9}}]}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: no-admin, namespace: acme}}
spec: {{targetRefs: [{{group: networking.istio.io, kind: ServiceEntry, name: b}}], action: DENY, rules: [{{to: [{{operation: {{paths: [/admin]}}}}]}}]}}
{}{}",
        entry("a", 2020, "a.example, b.example"),
        entry("b", 2021, "b.example")
    ));

    let services = cluster.decoded::<wire::Service>(ResourceType::WaypointService);
    let mut policies = Vec::from_iter(
        services
            .iter()
            .map(|service| (&*service.hostname, service.policies.len())),
    );
    policies.sort_unstable();
    assert_eq!(policies, [("a.example", 0), ("b.example", 1)]);
}

#[test]
fn an_older_entry_keeps_its_host_for_the_namespaces_that_it_is_exported_to() {
    const HOST: &str = "api.partner.example";
    let older = "
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: older, namespace: egress, creationTimestamp: '2026-01-01T00:00:00Z'}
spec: {hosts: [api.partner.example], exportTo: [shop], resolution: DNS, ports: [{name: http, number: 80, protocol: HTTP}]}";
    let backend = format!("group: networking.istio.io, kind: Hostname, name: {HOST}");
    let cluster = with_newer_entry(older, &backend, HOST);

    assert!(routes_to(&cluster, "egress"));
    assert_eq!(owner(&cluster, HOST, "shop").as_deref(), Some("egress"));
    assert_eq!(owner(&cluster, HOST, "bank").as_deref(), Some("acme"));
}

#[test]
fn an_entry_with_an_invalid_address_keeps_its_host() {
    let older = "
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: db, namespace: shop, creationTimestamp: '2020-01-01T00:00:00Z'}
spec: {hosts: [db.corp.test], addresses: [10.1.2.3, 10.1.2], ports: [{name: http, number: 80, protocol: HTTP}]}
";
    let cluster = with_newer_entry(older, "name: web", "db.corp.test");

    assert_eq!(
        owner(&cluster, "db.corp.test", "beta").as_deref(),
        Some("shop")
    );
}

/// A gateway in `edge`, a VirtualService in `shop` that routes to this port of `api.partner.example`, and these entries.
fn routed_to_partner(entries: &[(&str, &str, &str)], port: u16) -> Cluster {
    let entries = entries.iter().enumerate().map(|(position, (namespace, port, more))| {
        format!(
            "---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: e{position}, namespace: {namespace}, creationTimestamp: '202{position}-01-01T00:00:00Z'}}
spec: {{hosts: [api.partner.example], resolution: DNS, ports: [{{name: p{port}, number: {port}, protocol: HTTP}}], {more}}}
"
        )
    });
    Cluster::of(&format!(
        "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: edge, namespace: edge}}
spec: {{gatewayClassName: istio, listeners: [{{name: http, port: 80, protocol: HTTP, allowedRoutes: {{namespaces: {{from: All}}}}}}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: site, namespace: shop}}
spec:
  parentRefs: [{{name: edge, namespace: edge}}]
  rules: [{{backendRefs: [{{group: networking.istio.io, kind: Hostname, name: api.partner.example, port: {port}}}]}}]
{}",
        String::from_iter(entries)
    ))
}

#[test]
fn a_route_at_a_gateway_reaches_the_entries_that_are_exported_to_the_gateway() {
    let own = routed_to_partner(&[("shop", "80", "exportTo: [edge]")], 80);
    assert!(routes_to(&own, "shop"));

    let foreign = routed_to_partner(&[("bank", "80", "exportTo: [edge]")], 80);
    assert!(routes_to(&foreign, "bank"));

    // The gateway would not see the TLS settings that are private like the entry.
    let private = routed_to_partner(&[("shop", "80", "exportTo: [.]")], 80);
    assert!(!routes_to(&private, "shop"));
}

#[test]
fn a_newer_public_entry_neither_takes_nor_breaks_a_route_at_a_gateway() {
    let newer = ("beta", "80", "endpoints: [{address: beta.example}]");
    for (owner, exported) in [("shop", "exportTo: [edge]"), ("edge", "exportTo: [.]")] {
        let cluster = routed_to_partner(&[(owner, "80", exported), newer], 80);
        assert!(routes_to(&cluster, owner), "{owner}");
        assert_eq!(cluster.findings(Kind::HTTPRoute, "shop/site"), "");
    }
}

#[test]
fn a_second_entry_with_a_waypoint_gets_no_port_and_keeps_its_address() {
    let entry = |name: &str, address: &str, port: u16| {
        format!(
            "---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: {name}, namespace: shop, labels: {{istio.io/use-waypoint: wp}}}}
spec: {{hosts: [db.corp.test], addresses: [{address}], resolution: DNS, ports: [{{name: http, number: {port}, protocol: HTTP}}]}}
"
        )
    };
    let waypoint = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{value: 10.96.0.9}]}
";
    let cluster = Cluster::of(
        &[
            waypoint,
            &entry("db", "192.0.2.1", 80),
            &entry("db-admin", "192.0.2.1", 9090),
            &entry("db-other", "192.0.2.2", 80),
        ]
        .concat(),
    );

    let store = cluster.store();
    let ports = &store
        .service("shop", "db.corp.test")
        .expect("a service")
        .ports;
    assert_eq!(Vec::from_iter(ports.iter()), [(80, 80)]);
    assert_ne!(cluster.findings(Kind::ServiceEntry, "shop/db-admin"), "");

    let ports_at = |address: [u8; 4]| {
        Some(
            store
                .service_by_vip("", address.into(), Some("shop"))?
                .ports
                .len(),
        )
    };
    assert_eq!(
        [ports_at([192, 0, 2, 1]), ports_at([192, 0, 2, 2])],
        [Some(1), Some(0)]
    );
}

#[test]
fn entries_of_one_namespace_merge_their_ports_if_they_have_the_same_endpoints() {
    let ports = |cluster: &Cluster| {
        let store = cluster.store();
        let service = store.service("shop", "api.partner.example");
        let service = service.expect("a service");
        [80, 81].map(|port| service.ports.target(port).is_some())
    };

    let merged = routed_to_partner(&[("shop", "80", ""), ("shop", "81", "")], 81);
    assert!(routes_to(&merged, "shop"));
    assert_eq!(ports(&merged), [true, true]);

    let other_endpoints = ("shop", "81", "endpoints: [{address: other.example}]");
    let conflicting = routed_to_partner(&[("shop", "80", ""), other_endpoints], 81);
    assert!(!routes_to(&conflicting, "shop"));
    assert_eq!(ports(&conflicting), [true, false]);
}
