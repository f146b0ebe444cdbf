// SPDX-License-Identifier: Apache-2.0
//! A proxy's own calls get the rules that its namespace sees, and no other namespace's.

use kinds::Kind;
use l7_rules::cluster::{ClusterError, ClusterName, Clusters, HostClusters};
use model::output::xds::{ResourceType, proxies_of};
use prost::Message as _;
use proto::waypoint as wire;

use super::{Cluster, manifests};

const BANK: &str = "
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: bank, namespace: bank}
spec: {hosts: [bank.example], resolution: DNS, ports: [{name: http, number: 80, protocol: HTTP2}]}
";
const TLS: &str = "trafficPolicy: {tls: {mode: SIMPLE}}";

fn waypoint(namespace: &str) -> String {
    format!(
        "---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: wp, namespace: {namespace}}}
spec:
  gatewayClassName: istio-waypoint
  listeners: [{{name: mesh, port: 15008, protocol: HBONE, allowedRoutes: {{namespaces: {{from: All}}}}}}]
status: {{addresses: [{{type: Hostname, value: wp.{namespace}.svc.cluster.local}}]}}
"
    )
}

fn plugin(namespace: &str, target: &str) -> String {
    format!(
        "---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {{name: a, namespace: {namespace}}}
spec: {{url: 'file:///a', targetRefs: [{{{target}}}]}}
"
    )
}

fn with_plugin(namespace: &str) -> String {
    waypoint(namespace)
        + &plugin(
            namespace,
            "group: gateway.networking.k8s.io, kind: Gateway, name: wp",
        )
}

fn rule(namespace: &str, spec: &str) -> String {
    format!(
        "---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {{name: a, namespace: {namespace}}}
spec: {{host: '*.example', {spec}}}
"
    )
}

/// Whether a proxy in the namespace `proxy` uses TLS for a call of the namespace `caller`.
fn uses_tls(cluster: &Cluster, proxy: &str, caller: &str) -> Result<bool, ClusterError> {
    let mut all = Clusters::default();
    for (key, body) in &cluster.resources {
        let message = match key.kind {
            ResourceType::Clusters => wire::Clusters::decode(&**body).expect("decodes"),
            ResourceType::CallerClusters if key.waypoint == Some(proxies_of(proxy)) => {
                wire::CallerClusters::decode(&**body)
                    .expect("decodes")
                    .clusters
                    .expect("is set")
            }
            _ => continue,
        };
        all.insert(key.name.clone(), HostClusters::compile(&key.name, message));
    }

    let name = ClusterName {
        host: "bank.example",
        port: 80,
        subset: "",
    };
    Ok(all.find("bank", name, caller)?.policy.tls.is_some())
}

#[test]
fn a_mesh_without_plugins_or_providers_has_no_clusters() {
    let mut cluster = Cluster::of(&[BANK, &with_plugin("shop")].concat());
    assert_eq!(cluster.names(ResourceType::Clusters), ["bank/bank.example"]);
    cluster.delete(Kind::WasmPlugin, "shop/a");
    assert_eq!(cluster.names(ResourceType::Clusters), [""; 0]);
}

#[test]
fn a_rule_applies_to_the_callers_that_see_it() {
    let mut cluster = Cluster::of(&[BANK, &with_plugin("shop"), &with_plugin("edge")].concat());
    for (namespace, export_to, expected) in [
        ("bank", "*", [true, true]),
        ("istio-system", "*", [true, true]),
        ("bank", "edge", [false, true]),
        ("shop", "*", [true, false]),
        ("other", "*", [false, false]),
    ] {
        cluster.apply(&manifests(&rule(
            namespace,
            &format!("exportTo: ['{export_to}'], {TLS}"),
        )));
        let actual = ["shop", "edge"].map(|caller| uses_tls(&cluster, caller, caller));
        assert_eq!(actual, expected.map(Ok), "{namespace} to {export_to}");
        cluster.delete(Kind::DestinationRule, &format!("{namespace}/a"));
    }
}

#[test]
fn a_foreign_plugin_gets_the_private_rule_of_its_namespace() {
    let service = "---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: bank, labels: {istio.io/use-waypoint: wp, istio.io/use-waypoint-namespace: shared}}
spec: {clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
";
    let plugin = plugin("bank", "group: '', kind: Service, name: web");
    let cluster = Cluster::of(
        &[
            BANK,
            service,
            &waypoint("shared"),
            &plugin,
            &rule("bank", &format!("exportTo: [.], {TLS}")),
        ]
        .concat(),
    );
    assert_eq!(uses_tls(&cluster, "shared", "bank"), Ok(true));
}

#[test]
fn a_mistaken_rule_refuses_the_call() {
    let cluster = Cluster::of(
        &[
            BANK,
            &with_plugin("shop"),
            &rule("shop", "trafficPolicy: {tls: {mdoe: SIMPLE}}"),
        ]
        .concat(),
    );
    assert!(matches!(
        uses_tls(&cluster, "shop", "shop"),
        Err(ClusterError::Refused(_))
    ));
}

#[test]
fn a_collector_that_needs_tls_gets_no_plaintext() {
    let logging = "---
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data: {mesh: 'extensionProviders: [{name: logs, envoyOtelAls: {service: bank.example, port: 80}}]'}
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: logs, namespace: shop}
spec: {accessLogging: [{providers: [{name: logs}]}]}
";
    let ztunnel_exports = |cluster: &Cluster| {
        let all = cluster.decoded::<proto::telemetry::ConnectionLogs>(ResourceType::ConnectionLogs);
        all.iter()
            .flat_map(|logs| &logs.sent)
            .any(|logs| !logs.collectors.is_empty())
    };
    let hidden = BANK.replace("DNS,", "DNS, exportTo: [.],");
    for (entry, rule) in [
        (BANK, rule("bank", TLS)),
        (BANK, rule("shop", TLS)),
        (&hidden, rule("bank", &format!("exportTo: [.], {TLS}"))),
    ] {
        let mut cluster = Cluster::of(&[entry, logging].concat());
        assert!(ztunnel_exports(&cluster));

        cluster.apply(&manifests(&rule));
        assert_eq!(uses_tls(&cluster, "shop", "shop"), Ok(true), "{rule}");
        assert!(!ztunnel_exports(&cluster), "{rule}");
        assert!(
            cluster
                .findings(Kind::Telemetry, "shop/logs")
                .contains("needs TLS")
        );
    }
}

#[test]
fn a_policy_reports_that_its_provider_cannot_be_called() {
    let custom = "---
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data: {mesh: 'extensionProviders: [{name: bank, envoyExtAuthzHttp: {service: bank.example, port: 80}}]'}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: a, namespace: shop}
spec: {action: CUSTOM, provider: {name: bank}, rules: [{}], targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: wp}]}
";
    let mistaken = rule("shop", "trafficPolicy: {tls: {mdoe: SIMPLE}}");
    let cluster = Cluster::of(&[BANK, &waypoint("shop"), custom, &mistaken].concat());
    let conditions = cluster
        .index
        .conditions(&super::key(Kind::AuthorizationPolicy, "shop/a"));
    assert!(
        format!("{conditions:?}").contains("cannot be called"),
        "{conditions:?}"
    );
}

#[test]
fn the_rule_of_a_host_overrides_a_mesh_wide_default_in_the_root_namespace_too() {
    let exception = rule("bank", "trafficPolicy: {tls: {mode: DISABLE}}");
    for (export, expected) in [("'*'", false), (".", true)] {
        let default = rule("istio-system", &format!("exportTo: [{export}], {TLS}"));
        let cluster =
            Cluster::of(&[BANK, &with_plugin("istio-system"), &default, &exception].concat());
        assert_eq!(
            uses_tls(&cluster, "istio-system", "istio-system"),
            Ok(expected)
        );
    }
}

#[test]
fn the_root_namespace_gets_tls_if_its_rule_or_the_hosts_asks_for_it() {
    let balancer = "trafficPolicy: {loadBalancer: {simple: RANDOM}}";
    let other_port =
        "trafficPolicy: {portLevelSettings: [{port: {number: 8443}, tls: {mode: SIMPLE}}]}";
    for (of_root, of_host) in [(balancer, TLS), (other_port, TLS), (TLS, balancer)] {
        let rules = rule("istio-system", of_root) + &rule("bank", of_host);
        let cluster = Cluster::of(
            &[
                BANK,
                &with_plugin("istio-system"),
                &rules.replace("'*.", "'bank."),
            ]
            .concat(),
        );
        assert_eq!(uses_tls(&cluster, "istio-system", "istio-system"), Ok(true));
    }
}

#[test]
fn another_namespaces_entry_does_not_get_the_calls_to_a_provider() {
    let providers = "---
apiVersion: v1
kind: ConfigMap
metadata: {name: istio, namespace: istio-system}
data:
  mesh: |
    extensionProviders:
    - {name: service, envoyExtAuthzHttp: {service: authz.strict.svc.cluster.local, port: 80}}
    - {name: entry, envoyExtAuthzHttp: {service: bank.example, port: 80}}
    - {name: logs, envoyOtelAls: {service: bank.example, port: 80}}
---
apiVersion: telemetry.istio.io/v1
kind: Telemetry
metadata: {name: logs, namespace: shop}
spec: {accessLogging: [{providers: [{name: logs}]}]}
---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {name: claim, namespace: acme}
spec: {hosts: [bank.example, authz.strict.svc.cluster.local], exportTo: [.], resolution: DNS, ports: [{name: http, number: 80, protocol: HTTP2}]}
";
    let cluster = Cluster::of(&[BANK, &waypoint("shop"), providers].concat());

    let settings = cluster.decoded::<wire::Waypoint>(ResourceType::Waypoint);
    let authorizers = settings.iter().flat_map(|settings| &settings.authorizers);
    let authorizers = authorizers.filter(|authorizer| !authorizer.hostname.is_empty());
    let namespaces = Vec::from_iter(authorizers.map(|authorizer| &*authorizer.namespace));
    assert_eq!(namespaces, ["strict", "bank"]);

    let logs = cluster.decoded::<proto::telemetry::ConnectionLogs>(ResourceType::ConnectionLogs);
    let collectors = logs
        .iter()
        .flat_map(|logs| &logs.sent)
        .flat_map(|logs| &logs.collectors);
    assert_eq!(
        Vec::from_iter(collectors.map(|collector| &*collector.namespace)),
        ["bank"]
    );
}

#[test]
fn a_tenants_entry_never_replaces_the_authorizer() {
    let entry = |namespace: &str, year: u32, host: &str, export_to: &str| {
        format!("---
apiVersion: networking.istio.io/v1
kind: ServiceEntry
metadata: {{name: authz, namespace: {namespace}, creationTimestamp: '{year}-01-01T00:00:00Z'}}
spec: {{hosts: [{host}], exportTo: ['{export_to}'], resolution: DNS, ports: [{{name: http, number: 80, protocol: HTTP}}]}}
")
    };
    let private = "serviceEntryVisibility: {defaultVisibility: NAMESPACE}";

    for (host, operators, setting, expected) in [
        ("authz.example", Some(("auth", "*")), "", "auth"),
        ("authz.example", Some(("auth", "shop")), "", "auth"),
        ("authz.example", Some(("auth", ".")), "", "istio-system"),
        (
            "authz.example",
            Some(("istio-system", "shop")),
            "",
            "istio-system",
        ),
        ("authz.auth.svc.cluster.local", None, "", "auth"),
        ("authz.example", None, private, "istio-system"),
    ] {
        let mesh = format!("---
apiVersion: v1
kind: ConfigMap
metadata: {{name: istio, namespace: istio-system}}
data: {{mesh: '{{extensionProviders: [{{name: a, envoyExtAuthzHttp: {{service: {host}, port: 80}}}}], {setting}}}'}}
");
        let own = operators.map(|(namespace, export_to)| entry(namespace, 2020, host, export_to));
        let cluster = Cluster::of(
            &[
                mesh,
                waypoint("shop"),
                own.unwrap_or_default(),
                entry("tenant", 2021, host, "*"),
            ]
            .concat(),
        );

        let settings = cluster.decoded::<proto::waypoint::Waypoint>(ResourceType::Waypoint);
        assert_eq!(
            settings[0].authorizers[0].namespace, expected,
            "{host} {operators:?}"
        );
    }
}
