// SPDX-License-Identifier: Apache-2.0
//! Each kind of consent: what is refused without it, and what it allows.

use kinds::Kind;
use kinds::parse::Format;
use mesh::AddressOwner;
use model::consent::IstioGatewayScope;
use model::output::xds::ResourceType;
use proto::{waypoint, workload};

use super::{Cluster, index_with, key, manifests, source_events};

const SHARED_GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: shop}
spec:
  gatewayClassName: istio
  listeners: [{name: http, port: 80, protocol: HTTP, allowedRoutes: {namespaces: {from: All}}}]
---
{apiVersion: v1, kind: Service, metadata: {name: ledger, namespace: bank}, spec: {ports: [{name: http, port: 80}]}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: vault, namespace: bank}
spec: {hosts: [vault.internal], resolution: STATIC, ports: [{name: http, number: 80, protocol: HTTP}], workloadSelector: {labels: {app: vault}}}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: api, namespace: bank}
spec: {hosts: [api.example.com], resolution: DNS, ports: [{name: http, number: 80, protocol: HTTP}]}
---
{apiVersion: v1, kind: Service, metadata: {name: alias, namespace: acme}, spec: {type: ExternalName, externalName: ledger.bank.svc.cluster.local}}
---
{apiVersion: v1, kind: Service, metadata: {name: alias-of-alias, namespace: acme}, spec: {type: ExternalName, externalName: alias.acme.svc.cluster.local}}
---
";

const GRANT: &str = "
apiVersion: gateway.networking.k8s.io/v1beta1
kind: ReferenceGrant
metadata: {name: acme, namespace: bank}
spec:
  from: [{group: gateway.networking.k8s.io, kind: HTTPRoute, namespace: acme}]
  to: [{group: '', kind: Service}, {group: networking.istio.io, kind: ServiceEntry}]
";

/// A route of `acme` that uses a reference as its backend and as its mirror.
fn with_route(reference: &str) -> Cluster {
    Cluster::of(&format!(
        "{SHARED_GATEWAY}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {{name: mine, namespace: acme}}
spec:
  parentRefs: [{{name: edge, namespace: shop}}]
  rules: [{{backendRefs: [{{{reference}, port: 80}}], filters: [{{type: RequestMirror, requestMirror: {{backendRef: {{{reference}, port: 80}}}}}}]}}]
"
    ))
}

/// How many destinations in `bank` the gateway's routes have.
fn destinations_in_bank(cluster: &Cluster) -> usize {
    let routes = cluster.decoded::<waypoint::GatewayRoute>(ResourceType::GatewayRoute);
    format!("{routes:?}")
        .matches("Destination { namespace: \"bank\"")
        .count()
}

#[test]
fn a_backend_of_another_namespace_needs_a_grant_under_any_name() {
    for reference in [
        "name: ledger, namespace: bank",
        "name: alias",
        "name: alias-of-alias",
        "group: networking.istio.io, kind: Hostname, name: ledger.bank.svc.cluster.local",
        "group: networking.istio.io, kind: Hostname, name: alias.acme.svc.cluster.local",
        "group: networking.istio.io, kind: Hostname, name: vault.internal",
    ] {
        let mut cluster = with_route(reference);
        cluster.apply(&manifests(super::PUBLIC_ENTRIES));
        assert_eq!(destinations_in_bank(&cluster), 0, "{reference}");
        let parents = cluster.index.parents(&key(Kind::HTTPRoute, "acme/mine"));
        assert!(
            parents[0]
                .conditions
                .iter()
                .any(|condition| condition.reason == "RefNotPermitted"),
            "{reference}"
        );

        cluster.apply(&manifests(GRANT));
        assert_eq!(destinations_in_bank(&cluster), 2, "{reference}");
    }
}

#[test]
fn a_grant_with_a_mistaken_name_covers_no_object() {
    for (name, expected) in [
        ("name: ledger", 2),
        ("name: other", 0),
        ("nmae: other", 0),
        ("names: [other]", 0),
        ("name: null", 0),
    ] {
        let mut cluster = with_route("name: ledger, namespace: bank");
        let grant = GRANT.replace("kind: Service}", &format!("kind: Service, {name}}}"));
        cluster.apply_events(source_events(&grant, Format::Yaml));
        assert_eq!(destinations_in_bank(&cluster), expected, "{name}");
    }
}

#[test]
fn a_mistaken_listener_admits_no_other_namespace() {
    let selector =
        |text| format!("allowedRoutes: {{namespaces: {{from: Selector, selector: {text}}}}}");
    let all = "allowedRoutes: {namespaces: {from: All}}";
    for (fields, expected) in [
        (selector("{}"), 2),
        (selector("{matchLables: {team: shop}}"), 0),
        (selector("{team: shop}"), 0),
        (selector("{matchLabels: null}"), 0),
        (selector("{matchLabels: {team: null}}"), 0),
        (format!("{all}, hostnames: [acme.example]"), 0),
    ] {
        let mut cluster =
            with_route("group: networking.istio.io, kind: Hostname, name: api.example.com");
        let objects = SHARED_GATEWAY.replace(all, &fields)
            + "{apiVersion: v1, kind: Namespace, metadata: {name: acme}}";
        cluster.apply_events(source_events(&objects, Format::Yaml));
        assert_eq!(destinations_in_bank(&cluster), expected, "{fields}");
    }
}

#[test]
fn an_external_host_needs_no_grant() {
    let cluster = with_route("group: networking.istio.io, kind: Hostname, name: api.example.com");
    assert_eq!(destinations_in_bank(&cluster), 2);
}

const ISTIO_GATEWAY: &str = "
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: mine, namespace: acme}
spec: {servers: [{port: {number: 80, protocol: HTTP}, hosts: [pay.example]}]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: mine, namespace: acme}
spec: {hosts: [pay.example], gateways: [mine], http: [{route: [{destination: {host: ledger.bank.svc.cluster.local}}]}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: manual, namespace: shop}
spec: {gatewayClassName: istio, addresses: [{type: Hostname, value: manual}], listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: v1
kind: Pod
metadata: {name: classic, namespace: shop}
spec: {containers: [{name: proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
";

fn with_istio_gateway(scope: IstioGatewayScope) -> Cluster {
    let index = index_with(|consent| consent.istio_gateways = scope);
    Cluster::new(
        index,
        &manifests(&format!("{SHARED_GATEWAY}{ISTIO_GATEWAY}")),
    )
}

#[test]
fn the_operator_decides_which_gateways_take_an_istio_gateway_of_another_namespace() {
    for (scope, expected) in [
        (IstioGatewayScope::OwnNamespace, &[][..]),
        (
            IstioGatewayScope::Unmanaged,
            &["manual", "workload:classic"],
        ),
        (
            IstioGatewayScope::All,
            &["edge", "manual", "workload:classic"],
        ),
    ] {
        let cluster = with_istio_gateway(scope);
        let mut gateways = cluster.decoded::<waypoint::Gateway>(ResourceType::Gateway);
        gateways.retain(|gateway| {
            gateway
                .listeners
                .iter()
                .any(|listener| listener.hostname == "pay.example")
        });

        assert_eq!(
            Vec::from_iter(gateways.iter().map(|gateway| &gateway.name)),
            expected
        );
        // As in Istio, its destinations need no grant.
        assert_eq!(destinations_in_bank(&cluster), expected.len());
    }
}

#[test]
fn a_refused_istio_gateway_is_told_the_setting() {
    let cluster = with_istio_gateway(IstioGatewayScope::OwnNamespace);
    let findings = cluster.findings(Kind::IstioGateway, "acme/mine");
    assert!(
        findings.contains("PILOT_SCOPE_GATEWAY_TO_NAMESPACE"),
        "{findings}"
    );
}

#[test]
fn a_newer_istio_gateway_cannot_redirect_the_plain_site_of_another_namespace() {
    let mut cluster = with_istio_gateway(IstioGatewayScope::Unmanaged);
    cluster.apply(&manifests(
        "
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: redirect, namespace: other, creationTimestamp: '2030-01-01T00:00:00Z'}
spec: {servers: [{port: {number: 80, protocol: HTTP}, hosts: [pay.example], tls: {httpsRedirect: true}}]}
",
    ));

    let gateways = cluster.decoded::<waypoint::Gateway>(ResourceType::Gateway);
    assert!(
        gateways
            .iter()
            .flat_map(|gateway| &gateway.listeners)
            .all(|listener| !listener.https_redirect)
    );
    assert!(
        cluster
            .findings(Kind::IstioGateway, "other/redirect")
            .contains("the same port and host")
    );
}

const NETWORK_GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: remote, namespace: acme, labels: {topology.istio.io/network: far}}
spec: {gatewayClassName: istio-remote, addresses: [{value: 192.0.2.1}], listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
";

#[test]
fn a_network_gateway_counts_only_in_a_listed_namespace() {
    let refused = Cluster::of(NETWORK_GATEWAY);
    assert_eq!(refused.names(ResourceType::Address), [""; 0]);
    assert!(
        refused
            .findings(Kind::Gateway, "acme/remote")
            .contains("NETWORK_GATEWAY_NAMESPACES")
    );

    let index = index_with(|consent| consent.network_gateways = ["acme".to_owned()].into());
    let listed = Cluster::new(index, &manifests(NETWORK_GATEWAY));
    assert_eq!(listed.names(ResourceType::Address).len(), 1);
}

#[test]
fn an_allocated_address_is_not_sent_even_for_an_older_entry() {
    let cluster = Cluster::of(
        "
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: pay, namespace: shop, creationTimestamp: '2026-01-01T00:00:00Z'}
spec: {hosts: [pay.example], resolution: DNS, ports: [{name: http, number: 80}]}
status: {addresses: [{host: pay.example, value: 240.240.0.1}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: mine, namespace: acme}
spec: {hosts: [mine.example], addresses: [240.240.0.1], resolution: DNS, ports: [{name: http, number: 80}]}
",
    );

    let addresses = cluster
        .decoded::<workload::Address>(ResourceType::Address)
        .into_iter();
    let owners = addresses.filter_map(|address| match address.r#type? {
        workload::address::Type::Service(service) if !service.addresses.is_empty() => {
            Some(service.hostname)
        }
        _ => None,
    });
    assert_eq!(Vec::from_iter(owners), ["pay.example"]);
    assert!(
        cluster
            .findings(Kind::ServiceEntry, "acme/mine")
            .contains("allocated to ServiceEntry shop/pay")
    );
}

#[test]
fn no_newer_object_takes_the_address_of_an_endpoint_that_uses_hbone() {
    let entry = |namespace: &str, year: u32, more: &str| {
        format!(
            "
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: db, namespace: {namespace}, creationTimestamp: '{year}-01-01T00:00:00Z', labels: {{networking.istio.io/tunnel: http}}}}
spec: {{hosts: [db.{namespace}.example], resolution: STATIC, ports: [{{name: tcp, number: 5432}}], {more}}}
---"
        )
    };
    let endpoint = "endpoints: [{address: 192.0.2.1}]";
    let machine = "
apiVersion: networking.istio.io/v1
kind: WorkloadEntry
metadata: {name: db, namespace: acme, creationTimestamp: '2030-01-01T00:00:00Z'}
spec: {address: 192.0.2.1}";

    for newer in [
        entry("acme", 2030, endpoint),
        entry("acme", 2030, "addresses: [192.0.2.1]"),
        machine.to_owned(),
    ] {
        let cluster = Cluster::with_public_entries(&(entry("shop", 2020, endpoint) + &newer));

        let owner = cluster
            .store()
            .find("", [192, 0, 2, 1].into(), Some("other"));
        assert!(
            matches!(owner, Some(AddressOwner::Workload(workload)) if &*workload.namespace == "shop"),
            "{newer}"
        );
    }
}

#[test]
fn a_selector_policy_applies_to_a_gateway_whose_name_exceeds_a_label() {
    let name = "storefront-edge-gateway-for-the-european-production-cluster-number-one";
    let label = model::input::gateway_api::names::label_value(name);
    let cluster = Cluster::of(&format!(
        "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: {name}, namespace: shop}}
spec: {{gatewayClassName: istio, listeners: [{{name: http, port: 80, protocol: HTTP}}]}}
---
apiVersion: v1
kind: Pod
metadata: {{name: edge, namespace: shop, labels: {{tier: public, gateway.networking.k8s.io/gateway-name: {label}}}}}
spec: {{containers: [{{name: proxy, env: [{{name: PROXY_MODE, value: gateway}}]}}]}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: no-admin, namespace: shop}}
spec: {{selector: {{matchLabels: {{tier: public}}}}, action: DENY, rules: [{{to: [{{operation: {{paths: [/admin]}}}}]}}]}}
"
    ));

    let settings = cluster.decoded::<waypoint::Waypoint>(ResourceType::Waypoint);
    let policies = settings.iter().flat_map(|settings| &settings.policies);
    assert_eq!(
        Vec::from_iter(policies.map(|policy| &policy.name)),
        ["no-admin"]
    );
}

const SHARED_WAYPOINT: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {team: a}}}}}]
status: {addresses: [{type: Hostname, value: wp.shop.svc.cluster.local}]}
---
{apiVersion: v1, kind: Namespace, metadata: {name: acme, labels: {team: a, istio.io/use-waypoint: wp, istio.io/use-waypoint-namespace: shop}}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: acme}, spec: {ports: [{name: http, port: 80}]}}
";

#[test]
fn a_mistake_in_a_shared_waypoint_does_not_let_traffic_skip_it() {
    let refused = "invalid-listener.waypoint.invalid";
    for (right, wrong, expected) in [
        ("", "", "wp.shop.svc"),
        ("{team: a}", "{team: b}", "waypoint: None"),
        ("matchLabels", "matchLables", refused),
        (
            "matchLabels: {team: a}",
            "matchExpressions: [{key: team, operator: Exists, values: [a]}]",
            refused,
        ),
        ("allowedRoutes", "allowedRoute", refused),
        ("from: Selector", "from: selector", refused),
        ("from: Selector", "from: null", refused),
        ("HBONE", "hbone", refused),
    ] {
        let cluster = Cluster::of(&SHARED_WAYPOINT.replace(right, wrong));
        let addresses = format!(
            "{:?}",
            cluster.decoded::<workload::Address>(ResourceType::Address)
        );
        assert!(addresses.contains(expected), "{wrong}: {addresses}");
    }
}

#[test]
fn a_plugin_with_a_misspelt_kind_closes_its_target() {
    let plugin = "{apiVersion: extensions.istio.io/v1alpha1, kind: WASMPlugin, metadata: {name: a, namespace: acme},
      spec: {url: 'file:///a', targetRefs: [{group: '', kind: Service, name: web}]}}";
    let mut cluster = Cluster::of(SHARED_WAYPOINT);
    cluster.apply_events(source_events(plugin, Format::Yaml));
    let services = format!(
        "{:?}",
        cluster.decoded::<waypoint::Service>(ResourceType::WaypointService)
    );
    assert!(services.contains("because it is invalid"), "{services}");
}
