// SPDX-License-Identifier: Apache-2.0
//! A newer ServiceEntry gets no host that another namespace has, for clients and for routes.

use kinds::Kind;
use model::output::xds::ResourceType;
use proto::waypoint as wire;

use super::Cluster;

/// A gateway of `shop` that routes to this backend, and an entry of `acme` that claims this host and permits that.
fn with_newer_entry(objects: &str, backend: &str, host: &str) -> Cluster {
    Cluster::of(&format!(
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
