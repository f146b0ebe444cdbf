// SPDX-License-Identifier: Apache-2.0
//! Tests which objects produce which migration findings.

use super::findings::Effect::{
    BecomesPublic, DecidesDifferently, NotChecked, StopsWorking, Unsupported,
};
use super::*;

fn analyze(manifests: &str) -> Vec<Finding> {
    findings::collect(
        &Documents::parse("x.yaml", manifests.as_bytes()),
        "istio-system",
    )
}

fn fields(manifests: &str) -> Vec<(Effect, String)> {
    let all = analyze(manifests).into_iter();
    all.map(|finding| (finding.effect, finding.field.unwrap_or_default()))
        .collect()
}

fn object(api_version: &str, kind: &str, labels: &str, rest: &str) -> String {
    let namespace = if kind == "Namespace" {
        ""
    } else {
        "namespace: istio-system,"
    };
    format!(
        "---\napiVersion: {api_version}\nkind: {kind}\nmetadata: {{name: istio-a, {namespace} labels: {{{labels}}}}}\n{rest}\n"
    )
}

fn policy(spec: &str) -> String {
    object(
        "security.istio.io/v1",
        "AuthorizationPolicy",
        "",
        &format!("spec: {{{spec}}}"),
    )
}

fn gateway(class: &str) -> String {
    let spec = format!(
        "spec: {{gatewayClassName: {class}, listeners: [{{name: mesh, port: 15008, protocol: HBONE}}]}}"
    );
    object("gateway.networking.k8s.io/v1", "Gateway", "", &spec)
}

fn rule(tls: &str) -> String {
    let spec = format!(
        "spec: {{host: a.example, subsets: [{{name: a, trafficPolicy: {{tls: {{mode: SIMPLE, {tls}}}}}}}]}}"
    );
    object("networking.istio.io/v1", "DestinationRule", "", &spec)
}

fn pod(role: &str) -> String {
    let spec = format!(
        "spec: {{initContainers: [{{name: istio-proxy, args: [proxy, {role}]}}], containers: []}}"
    );
    object("v1", "Pod", "", &spec)
}

#[test]
fn objects_that_need_envoy_sidecars_or_istiod_stop_working() {
    let injected = "spec: {template: {metadata: {labels: {sidecar.istio.io/inject: 'true'}}}}";
    let revision = r#"metadata.labels["istio.io/rev"]"#;
    let cases = [
        (
            object("networking.istio.io/v1alpha3", "EnvoyFilter", "", ""),
            "",
        ),
        (object("networking.istio.io/v1", "Sidecar", "", ""), ""),
        (
            object(
                "networking.k8s.io/v1",
                "Ingress",
                "",
                "spec: {ingressClassName: istio}",
            ),
            "",
        ),
        (
            object("v1", "Namespace", "istio-injection: enabled", ""),
            "metadata.labels.istio-injection",
        ),
        (
            object("v1", "Namespace", "istio.io/rev: canary", ""),
            revision,
        ),
        (object("v1", "Secret", "istio/multiCluster: 'true'", ""), ""),
        (
            object("v1", "ConfigMap", "", "data: {mesh: '{}'}"),
            "data.mesh",
        ),
        (object("apps/v1", "StatefulSet", "", injected), ""),
        (
            object(
                "security.istio.io/v1",
                "PeerAuthentication",
                "istio.io/rev: canary",
                "spec: {}",
            ),
            revision,
        ),
        (gateway("istio-agentgateway"), "spec.gatewayClassName"),
        (pod("sidecar"), ""),
        (
            object(
                "extensions.istio.io/v1alpha1",
                "TrafficExtension",
                "",
                "spec: {lua: {inlineCode: a}, targetRefs: [{kind: Service, name: s}]}",
            ),
            "spec.lua",
        ),
        (
            rule("credentialName: bank, subjectAltNames: [bank.example]"),
            "spec.subsets[0].trafficPolicy.tls.credentialName",
        ),
        (pod("router"), ""),
    ];
    for (manifest, field) in cases {
        assert_eq!(
            fields(&manifest),
            [(StopsWorking, field.to_owned())],
            "{manifest}"
        );
    }
}

#[test]
fn compatible_objects_have_no_finding() {
    let ambient = "istio.io/rev: canary, istio.io/dataplane-mode: ambient";
    let cases = [
        object("v1", "Namespace", ambient, ""),
        object("v1", "Namespace", "istio-injection: disabled", ""),
        object(
            "networking.k8s.io/v1",
            "Ingress",
            "",
            "spec: {ingressClassName: nginx}",
        ),
        object("example.com/v1", "Sidecar", "", ""),
        gateway("istio-waypoint"),
        gateway("nginx"),
        gateway("istio").replace("port: 15008, protocol: HBONE", "port: 80, protocol: HTTP"),
        pod("router").replace("args:", "env: [{name: PROXY_MODE, value: gateway}], args:"),
        pod("router").replace("args:", "env: [{name: PROXY_MODE, value: gateway}], args:")
            + &object(
                "extensions.istio.io/v1alpha1",
                "WasmPlugin",
                "",
                "spec: {url: a.example/b, imagePullSecret: pull}",
            ),
        pod("waypoint"),
        pod("ztunnel"),
        policy("rules: [{to: [{operation: {paths: [/a]}}]}]"),
        policy("action: DENY, rules: [{to: [{operation: {paths: [/a], ports: ['80']}}]}]"),
        policy(
            "action: DENY, targetRefs: [{kind: Service, name: s}], rules: [{to: [{operation: {paths: [/a]}}]}]",
        ),
    ];
    for manifest in cases {
        assert_eq!(analyze(&manifest), [], "{manifest}");
    }
}

#[test]
fn policies_that_culvert_reads_more_strictly_are_listed_once() {
    let entry = "spec: {hosts: [a.example], exportTo: [.], ports: [{name: tcp, number: 1}]}";
    let cases = [
        (policy("selector: {}"), "spec.selector"),
        (
            policy("action: DENY, rules: [{to: [{operation: {paths: ['/admin*']}}]}]"),
            "spec.rules[0].to[0].operation",
        ),
        (
            policy(
                "action: DENY, rules: [{from: [{source: {namespaces: [a]}}, {source: {notRequestPrincipals: ['*']}}]}]",
            ),
            "spec.rules[0].from[1].source",
        ),
        (
            policy("action: DENY, rules: [{when: [{key: 'request.headers[x]', values: [a]}]}]"),
            "spec.rules[0].when[0]",
        ),
        (
            policy("rules: [{from: [{source: {trustDomains: [a.example]}}]}]"),
            "spec.rules[0].from[0].source",
        ),
        (
            object("networking.istio.io/v1", "ServiceEntry", "", entry),
            "spec.exportTo",
        ),
    ];
    for (manifest, field) in cases {
        assert_eq!(
            fields(&manifest),
            [(DecidesDifferently, field.to_owned())],
            "{manifest}"
        );
    }
}

#[test]
fn unsupported_fields_and_unreadable_documents_are_listed_with_their_lines() {
    let spec = "spec:\n  host: a.example\n  trafficPolicy:\n    tunnel: {targetHost: a.example, targetPort: 1}";
    let findings =
        analyze(&(object("networking.istio.io/v1", "DestinationRule", "", spec) + "---\n["));
    let locations: Vec<_> = findings
        .iter()
        .map(|finding| (finding.effect, finding.line))
        .collect();
    assert_eq!(
        locations,
        [(NotChecked, Some(10)), (Unsupported, Some(8))],
        "{findings:?}"
    );
}

#[test]
fn a_policy_on_callers_behind_a_waypoint_differs_unless_the_mesh_follows_istio() {
    let waypoint =
        gateway("istio-waypoint") + "status: {addresses: [{type: IPAddress, value: 10.0.0.9}]}\n";
    let running = "spec: {containers: []}\nstatus: {phase: Running, podIP: 10.0.0.1}";
    let pod = object("v1", "Pod", "app: web", running);
    let service = "spec: {clusterIP: 10.0.0.2, selector: {app: web}, ports: [{port: 80}]}";
    let service = object("v1", "Service", "istio.io/use-waypoint: istio-a", service);
    let deny = policy("action: DENY, rules: [{from: [{source: {namespaces: [other]}}]}]");
    let instance = object(
        "v1",
        "Pod",
        "gateway.networking.k8s.io/gateway-name: istio-a",
        running,
    );
    let instance = instance
        .replacen("istio-a", "waypoint", 1)
        .replace("10.0.0.1", "10.0.0.3");
    let mesh = [waypoint, instance, pod, service, deny].concat();
    assert_eq!(
        fields(&mesh),
        [(DecidesDifferently, "spec.rules".to_owned())]
    );
    let setting = object(
        "v1",
        "ConfigMap",
        "",
        "data: {mesh: 'sourceBehindWaypoint: WAYPOINT'}",
    );
    assert_eq!(
        analyze(&(mesh + &setting.replace("istio-a", "istio-culvert"))),
        []
    );
}

#[test]
fn a_deny_with_only_http_attributes_differs_unless_the_mesh_follows_istio() {
    let deny = policy("action: DENY, rules: [{to: [{operation: {paths: [/a]}}]}]");
    let differs = |manifests: &str| {
        let mut findings = analyze(manifests).into_iter();
        findings.any(|finding| {
            finding.effect == DecidesDifferently && finding.message.contains("httpOnlyDeny: IGNORE")
        })
    };
    assert!(differs(&deny));

    let setting = object(
        "v1",
        "ConfigMap",
        "",
        "data: {mesh: 'httpOnlyDeny: IGNORE'}",
    );
    assert!(!differs(
        &(deny + &setting.replace("istio-a", "istio-culvert"))
    ));
}

#[test]
fn an_istio_setting_is_listed_until_culverts_install_repeats_it() {
    let workload = |kind, name, container: &str, volume: &str| {
        let volumes = format!("[{{name: {volume}, hostPath: {{path: /own/bin}}}}]");
        let spec = format!(
            "spec: {{template: {{spec: {{containers: [{{{container}}}], volumes: {volumes}}}}}}}"
        );
        object("apps/v1", kind, "", &spec).replace("istio-a", name)
    };
    let config = |name, data: &str| {
        object("v1", "ConfigMap", "", &format!("data: {data}")).replace("istio-a", name)
    };
    let messages = |manifests: &[String]| -> Vec<String> {
        analyze(&manifests.concat())
            .into_iter()
            .map(|finding| finding.message)
            .collect()
    };
    let mut manifests = vec![
        workload(
            "Deployment",
            "istiod",
            "args: [discovery, --domain, corp.local], env: [{name: CLUSTER_ID, value: east}]",
            "a",
        ),
        workload("DaemonSet", "istio-cni-node", "", "cni-bin-dir"),
        config(
            "istio-cni-config",
            "{AMBIENT_DNS_CAPTURE: 'false', AMBIENT_IPV6: 'true'}",
        ),
        config("istio", "{mesh: 'trustDomain: corp.example'}"),
    ];
    let before = messages(&manifests);
    let values = before
        .iter()
        .filter_map(|message| Some(message.split_once("chart value ")?.1));
    assert_eq!(
        values.collect::<Vec<_>>(),
        [
            "cni.env.AMBIENT_DNS_CAPTURE",
            "cni.binDir, or platform",
            "clusterDomain",
            "clusterId"
        ]
    );
    manifests.extend([
        workload(
            "Deployment",
            "istiod-culvert",
            "args: [--cluster-id=east], env: [{name: CLUSTER_DOMAIN, value: corp.local}]",
            "a",
        ),
        workload(
            "DaemonSet",
            "istio-cni-node-culvert",
            "env: [{name: AMBIENT_DNS_CAPTURE, value: 'false'}]",
            "cni-bin",
        ),
    ]);
    assert_eq!(messages(&manifests), [""; 0]);
    manifests.extend([
        workload(
            "DaemonSet",
            "ztunnel",
            "env: [{name: CA_ADDRESS, value: 'csr.example:443'}]",
            "a",
        ),
        config("istio-culvert", "{mesh: 'sourceBehindWaypoint: WAYPOINT'}"),
    ]);
    let after = messages(&manifests);
    assert!(
        matches!(&after[..], [ca, key] if ca.contains("external CA") && key.contains("lacks trustDomain")),
        "{after:?}"
    );
}

#[test]
fn the_pods_of_one_owner_are_one_finding() {
    let pods = ["a", "b"].map(|name| {
        let owners = json!([{ "apiVersion": "apps/v1", "kind": "ReplicaSet", "name": "web-5f6", "uid": "1" }]);
        let annotations = json!({ "sidecar.istio.io/status": "{}", "pod-template-hash": "5f6" });
        let metadata = json!({ "name": name, "namespace": "shop", "ownerReferences": owners, "annotations": annotations });
        json!({ "apiVersion": "v1", "kind": "Pod", "metadata": metadata }).into()
    });
    let documents = Documents {
        objects: pods.into(),
        problems: Vec::new(),
    };
    let findings = findings::collect(&documents, "istio-system");
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert!(
        findings[0]
            .to_string()
            .starts_with("Deployment shop/web: has a sidecar")
    );
}

#[test]
fn the_steps_are_those_of_the_guide() {
    let guide = include_str!("../../../../docs/guides/migrating-from-istio.md");
    let headings = guide
        .lines()
        .filter_map(|line| line.strip_prefix("## ")?.split_once(". "));
    let steps = headings.filter(|(number, _)| number.parse::<u8>().is_ok());
    assert_eq!(steps.map(|(_, step)| step).collect::<Vec<_>>(), STEPS);
}

#[test]
fn a_private_ca_without_names_is_checked_more_strictly() {
    for (names, differs) in [("[]", true), ("[bank.example]", false)] {
        let tls = format!("{{mode: SIMPLE, caCertificates: /ca.pem, subjectAltNames: {names}}}");
        let spec = format!("spec: {{host: bank.example, trafficPolicy: {{tls: {tls}}}}}");
        let findings = analyze(&object(
            "networking.istio.io/v1",
            "DestinationRule",
            "",
            &spec,
        ));
        assert_eq!(
            findings
                .iter()
                .any(|finding| finding.effect == DecidesDifferently),
            differs,
            "{findings:?}"
        );
    }
}

const INGRESS: &str = "
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: web
  namespace: shop
  annotations: {nginx.ingress.kubernetes.io/rewrite-target: /}
spec:
  ingressClassName: istio
  rules: [{host: shop.example, http: {paths: [{path: /, pathType: Prefix, backend: {service: {name: web, port: {number: 80}}}}]}}]
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{name: http, port: 80}]}}
";

#[test]
fn an_annotation_of_ingress_nginx_is_named() {
    let field = r#"metadata.annotations["nginx.ingress.kubernetes.io/rewrite-target"]"#;
    let found = fields(INGRESS);
    assert!(
        found.contains(&(Unsupported, field.to_owned())),
        "{found:?}"
    );
}

#[test]
fn a_certificate_whose_challenges_would_be_refused_stops_working() {
    for (namespace, class, is_reported) in [
        ("other", "istio", true),
        ("shop", "istio", false),
        ("other", "nginx", false),
    ] {
        let manifests = format!(
            "{INGRESS}---
apiVersion: cert-manager.io/v1
kind: ClusterIssuer
metadata: {{name: acme}}
spec: {{acme: {{solvers: [{{http01: {{ingress: {{ingressClassName: {class}}}}}}}]}}}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{name: web, namespace: {namespace}}}
spec: {{dnsNames: [shop.example], issuerRef: {{kind: ClusterIssuer, name: acme}}}}
"
        );
        let found = fields(&manifests);
        let stops = |field: &str| found.contains(&(StopsWorking, field.to_owned()));
        assert_eq!(
            stops("spec.dnsNames"),
            is_reported,
            "{namespace} {class}: {found:?}"
        );
        assert_eq!(
            stops("spec.acme.solvers[0].http01.ingress"),
            class == "istio",
            "{found:?}"
        );
    }
}

#[test]
fn a_known_envoy_filter_is_given_its_replacement() {
    for (patch, expected) in [
        (
            "patch: {value: {name: envoy.filters.http.compressor}}",
            Some("GatewayPolicy's compression"),
        ),
        (
            "patch: {value: {name: envoy.filters.http.buffer}}",
            Some("GatewayPolicy's requestBody"),
        ),
        (
            "match: {name: envoy.filters.http.ext_authz}, patch: {value: {name: envoy.lua}}",
            None,
        ),
    ] {
        let spec = format!("spec: {{configPatches: [{{{patch}}}]}}");
        let findings = analyze(&object(
            "networking.istio.io/v1alpha3",
            "EnvoyFilter",
            "",
            &spec,
        ));
        let message = &findings[0].message;
        assert_eq!(
            message.contains("at an ingress gateway, use"),
            expected.is_some(),
            "{message}"
        );
        assert!(message.contains(expected.unwrap_or_default()), "{message}");
    }
}

#[test]
fn only_the_solver_that_cert_manager_would_choose_is_checked() {
    for (selector, is_reported) in [
        ("{}", true),
        ("{dnsZones: [other.example]}", true),
        ("{dnsZones: [example]}", false),
    ] {
        let manifests = format!(
            "{INGRESS}---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata: {{name: acme, namespace: other}}
spec:
  acme:
    solvers:
    - http01: {{ingress: {{ingressTemplate: {{metadata: {{annotations: {{kubernetes.io/ingress.class: istio}}}}}}}}}}
    - {{selector: {selector}, dns01: {{}}}}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata: {{name: web, namespace: other}}
spec: {{commonName: shop.example, issuerRef: {{name: acme}}}}
"
        );
        let found = fields(&manifests);
        assert_eq!(
            found.contains(&(StopsWorking, "spec.dnsNames".to_owned())),
            is_reported,
            "{selector}: {found:?}"
        );
    }
}

#[test]
fn a_plugin_that_needs_the_operators_permission_is_named() {
    let manifests = "
{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {istio.io/use-waypoint-namespace: shared}}}
---
apiVersion: extensions.istio.io/v1alpha1
kind: WasmPlugin
metadata: {name: a, namespace: shop}
spec:
  url: registry.tools:5000/a
  targetRefs: [{group: '', kind: Service, name: web}]
  vmConfig: {env: [{name: POD_NAME, valueFrom: HOST}, {name: API_KEY, valueFrom: HOST}]}
";
    let mut found = fields(manifests);
    found.retain(|(effect, _)| *effect != Unsupported);
    let expected = [
        (StopsWorking, "spec.vmConfig.env[1]"),
        (DecidesDifferently, "spec.targetRefs"),
        (DecidesDifferently, "spec.url"),
    ];
    assert_eq!(
        found,
        expected.map(|(effect, field)| (effect, field.to_owned()))
    );
}

#[test]
fn what_may_be_a_guard_is_reported_as_opening_access() {
    let lua = "spec: {configPatches: [{applyTo: HTTP_FILTER, match: {context: SIDECAR_OUTBOUND}, patch: {operation: INSERT_FIRST, value: {name: envoy.filters.http.lua}}}]}";
    for manifest in [
        object("networking.istio.io/v1alpha3", "EnvoyFilter", "", lua),
        object("gateway.envoyproxy.io/v1alpha1", "SecurityPolicy", "", ""),
    ] {
        let findings = analyze(&manifest);
        assert!(
            findings
                .iter()
                .any(|finding| finding.effect == BecomesPublic
                    && finding.message.contains("access may open")),
            "{findings:?}"
        );
    }
}

/// Istio's gateway, as its chart deploys it, with objects that select its pods.
const ISTIO_INGRESS: &str = "
apiVersion: apps/v1
kind: Deployment
metadata: {name: edge, namespace: istio-system}
spec:
  template:
    metadata: {labels: {istio: edge}, annotations: {inject.istio.io/templates: gateway}}
    spec: {containers: [{name: istio-proxy, image: auto}]}
---
apiVersion: security.istio.io/v1
kind: RequestAuthentication
metadata: {name: tokens, namespace: istio-system}
spec: {selector: {matchLabels: {istio: edge}}, jwtRules: [{issuer: a, jwksUri: 'https://a.example/keys'}]}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: site, namespace: one, creationTimestamp: '2025-01-01T00:00:00Z'}
spec: {selector: {istio: edge}, servers: [{port: {name: a, number: 80, protocol: HTTP}, hosts: [a.example]}]}
---
";

/// The effect, object and field of each finding besides that for the gateway's Deployment.
fn beside_istios_gateway(manifests: &str) -> Vec<(Effect, String)> {
    let findings = analyze(&format!("{ISTIO_INGRESS}{manifests}")).into_iter();
    let located = findings.map(|finding| {
        let place = [finding.object, finding.field].into_iter().flatten();
        (finding.effect, Vec::from_iter(place).join(" "))
    });
    located
        .filter(|(_, place)| place != "Deployment istio-system/edge")
        .collect()
}

#[test]
fn the_objects_of_a_gateway_are_judged_as_after_its_replacement() {
    assert_eq!(beside_istios_gateway(""), []);

    let redirecting = "{apiVersion: networking.istio.io/v1, kind: Gateway,
        metadata: {name: late, namespace: two, creationTimestamp: '2025-02-01T00:00:00Z'}, spec: {selector: {istio: edge},
        servers: [{port: {name: a, number: 80, protocol: HTTP}, hosts: [a.example], tls: {httpsRedirect: true}}]}}";
    assert_eq!(
        beside_istios_gateway(redirecting),
        [(
            StopsWorking,
            "Gateway.networking.istio.io two/late spec.servers[0]".to_owned()
        )]
    );
}

#[test]
fn a_rule_that_the_gateway_cannot_evaluate_is_listed() {
    let policy = "{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: sql, namespace: istio-system},
        spec: {selector: {matchLabels: {istio: edge}}, action: DENY,
        rules: [{when: [{key: 'experimental.envoy.filters.network.mysql_proxy[db.table]', values: [update]}]}]}}";
    let findings = analyze(&format!("{ISTIO_INGRESS}{policy}"));
    assert!(
        findings
            .iter()
            .any(|finding| finding.message.contains("the rule denies")),
        "{findings:?}"
    );
}

#[test]
fn a_custom_policy_stops_working_if_its_provider_cannot_be_used() {
    let manifests = |settings: &str| {
        let provider = format!(
            "{{name: login, envoyExtAuthzHttp: {{service: a.b.svc.cluster.local, port: 80, {settings}}}}}"
        );
        let config = object(
            "v1",
            "ConfigMap",
            "",
            &format!("data: {{mesh: 'extensionProviders: [{provider}]'}}"),
        );
        let custom = policy(
            "selector: {matchLabels: {istio: edge}}, action: CUSTOM, provider: {name: login}, rules: [{}]",
        );
        config.replace("istio-a", "istio") + &custom
    };
    assert_eq!(beside_istios_gateway(&manifests("failOpen: false")), []);
    assert_eq!(
        beside_istios_gateway(&manifests("newField: 1")),
        [(
            StopsWorking,
            "AuthorizationPolicy istio-system/istio-a spec.provider.name".to_owned()
        )]
    );
}
