// SPDX-License-Identifier: Apache-2.0
//! A guard that Culvert cannot run closes what its owner may configure, until its annotation says otherwise.

use model::finding::Code::{self, AccessMayOpen, NoEffect, UnsupportedGuard};
use model::output::xds::ResourceType;
use proto::waypoint as wire;
use serde_json::{Value, json};

use super::{CHALLENGE, Cluster, OPERATOR, PAY, cluster, ingress, object, served_by};

fn envoy_filter(namespace: &str, patch: &str) -> Value {
    let patch = patch.replace("TYPE.", "type.googleapis.com/envoy.extensions.filters.");
    let patch: Value = serde_saphyr::from_str(&format!("{{{patch}}}")).expect("YAML");
    let spec = json!({"workloadSelector": {"labels": {"istio": "ingressgateway"}}, "configPatches": [patch]});
    object(
        "networking.istio.io/v1alpha3",
        "EnvoyFilter",
        namespace,
        spec,
    )
}

fn adding(filter: &str) -> String {
    format!(
        "applyTo: HTTP_FILTER, patch: {{operation: INSERT_BEFORE, value: {{name: own, typed_config: {{'@type': TYPE.http.{filter}.v3.Config}}}}}}"
    )
}

fn signed_plugin() -> Value {
    let spec =
        json!({"url": "example.com/auth:1", "verificationKey": "key", "failStrategy": "FAIL_OPEN"});
    object("extensions.istio.io/v1alpha1", "WasmPlugin", OPERATOR, spec)
}

fn annotated(mut object: Value, key: &str, value: &str) -> Value {
    object["metadata"]["annotations"][key] = value.into();
    object
}

fn codes(cluster: &Cluster) -> Vec<Code> {
    let findings = cluster.index.findings().into_values().flatten();
    findings
        .map(|finding| finding.code)
        .filter(|code| matches!(code, UnsupportedGuard | AccessMayOpen | NoEffect))
        .collect()
}

/// `gateway`, and the namespace of each route that has a closed rule.
fn closed(cluster: &Cluster) -> Vec<String> {
    let settings = cluster
        .decoded::<wire::Waypoint>(ResourceType::Waypoint)
        .remove(0);
    let mut closed = Vec::from_iter(settings.closures.first().map(|_| "gateway".to_owned()));
    for route in cluster.decoded::<wire::GatewayRoute>(ResourceType::GatewayRoute) {
        if let Some(wire::gateway_route::Route::Http(route)) = route.route
            && route.rules.iter().any(|rule| !rule.invalid.is_empty())
        {
            closed.push(route.namespace);
        }
    }
    assert_eq!(cluster.index.closed_by_guards().len(), closed.len());
    closed
}

#[test]
fn an_envoy_filter_closes_its_gateway_only_if_it_adds_a_guard_there() {
    let mut cases = Vec::from_iter(
        ["ext_authz", "oauth2", "jwt_authn", "basic_auth", "rbac"]
            .into_iter()
            .chain(["lua", "wasm", "golang", "dynamic_modules", "ext_proc"])
            .map(|filter| (adding(filter), UnsupportedGuard)),
    );
    cases.extend([
        (adding("rbac") + ", match: {context: SIDECAR_OUTBOUND}", AccessMayOpen),
        (adding("jwt_authn").replace("INSERT_BEFORE", "MERGE"), AccessMayOpen),
        (adding("rbac").replace("INSERT_BEFORE", "REMOVE"), NoEffect),
        (adding("compressor") + ", match: {listener: {filterChain: {filter: {subFilter: {name: envoy.filters.http.rbac}}}}}", NoEffect),
    ]);
    cases.extend([
        ("apply_to: 4, patch: {operation: 6, value: {name: envoy.ext_authz}}", UnsupportedGuard),
        ("applyTo: EXTENSION_CONFIG, patch: {operation: ADD, value: {typedConfig: {typeUrl: TYPE.http.oauth2.v3.OAuth2}}}", UnsupportedGuard),
        ("applyTo: NETWORK_FILTER, patch: {operation: MERGE, value: {typed_config: {http_filters: [{name: envoy.filters.http.rbac}]}}}", UnsupportedGuard),
        ("applyTo: CLUSTER, patch: {operation: ADD, value: {name: ext_authz}}", NoEffect),
        ("applyTo: HTTP_FILTER, patch: {operation: INSERT_FIRST, value: {name: envoy.filters.http.csrf}}", AccessMayOpen),
        ("applyTo: HTTP_ROUTE, patch: {operation: INSERT_FIRST, value: {direct_response: {status: 403}}}", AccessMayOpen),
        ("applyTo: HTTP_ROUTE, patch: {operation: INSERT_FIRST, value: {directResponse: {status: 200}}}", NoEffect),
        ("applyTo: HTTP_ROUTE, patch: {operation: MERGE, value: {typed_per_filter_config: {a: {'@type': TYPE.http.ext_authz.v3.ExtAuthzPerRoute, disabled: true}}}}", NoEffect),
    ].map(|(patch, code)| (patch.to_owned(), code)));

    for (patch, code) in cases {
        let cluster = cluster(&[envoy_filter(OPERATOR, &patch)]);
        assert_eq!(codes(&cluster), [code], "{patch}");
        assert_eq!(
            closed(&cluster) == ["gateway"],
            code == UnsupportedGuard,
            "{patch}"
        );
    }
}

#[test]
fn an_envoy_filter_closes_no_gateway_outside_its_scope() {
    let of_tenant = envoy_filter("acme", &adding("rbac"));
    let mut for_class = of_tenant.clone();
    for_class["spec"]["targetRefs"] =
        json!([{"group": "gateway.networking.k8s.io", "kind": "GatewayClass", "name": "istio"}]);
    let mut for_other = envoy_filter(OPERATOR, &adding("rbac"));
    for_other["spec"]["workloadSelector"]["labels"]["istio"] = "internal".into();

    for filter in [of_tenant, for_class, for_other] {
        assert_eq!(closed(&cluster(&[filter])), [""; 0]);
    }
}

#[test]
fn an_annotation_that_restricts_access_closes_only_its_own_ingress() {
    for (key, value, code) in [
        (
            "nginx.ingress.kubernetes.io/auth-url",
            "https://login.example",
            Some(UnsupportedGuard),
        ),
        (
            "nginx.ingress.kubernetes.io/whitelist-source-range",
            "10.0.0.0/8",
            Some(UnsupportedGuard),
        ),
        (
            "traefik.ingress.kubernetes.io/auth-type",
            "basic",
            Some(UnsupportedGuard),
        ),
        (
            "haproxy.org/allow-list",
            "10.0.0.0/8",
            Some(UnsupportedGuard),
        ),
        ("haproxy.org/deny-list", "0.0.0.0/0", Some(UnsupportedGuard)),
        (
            "traefik.ingress.kubernetes.io/router.middlewares",
            "shop-a@kubernetescrd",
            Some(UnsupportedGuard),
        ),
        (
            "nginx.ingress.kubernetes.io/configuration-snippet",
            "access_by_lua_block { check_key() }",
            Some(UnsupportedGuard),
        ),
        (
            "nginx.ingress.kubernetes.io/whitelist-source-range",
            "0.0.0.0/0,::/0",
            None,
        ),
        ("alb.ingress.kubernetes.io/auth-type", "none", None),
        ("example.com/auth-url", "https://login.example", None),
    ] {
        let cluster = cluster(&[
            annotated(ingress("shop", None, "/cart"), key, value),
            ingress("acme", None, "/news"),
        ]);

        assert_eq!(codes(&cluster), code.as_slice(), "{key}");
        assert_eq!(
            closed(&cluster),
            (code == Some(UnsupportedGuard))
                .then_some("shop")
                .as_slice(),
            "{key}"
        );
    }
}

#[test]
fn a_guarded_ingress_still_answers_acme_challenges() {
    let solver = annotated(
        ingress("shop", Some(PAY), CHALLENGE),
        "haproxy.org/auth-type",
        "basic-auth",
    );
    assert_eq!(closed(&cluster(&[solver])), [""; 0]);
}

#[test]
fn only_its_own_annotation_opens_a_guard() {
    let site = annotated(
        ingress("shop", Some(PAY), "/"),
        "haproxy.org/auth-type",
        "basic-auth",
    );
    for guard in [
        envoy_filter(OPERATOR, &adding("ext_authz")),
        envoy_filter(OPERATOR, &adding("lua")),
        signed_plugin(),
        site,
    ] {
        let mut cluster = cluster(std::slice::from_ref(&guard));
        assert_eq!(codes(&cluster), [UnsupportedGuard], "{guard}");

        for (key, value, is_open) in [
            ("culvert.io/ignore-guard", "true", true),
            ("culvert.io/ignore-guard", "false", false),
            ("culvert.io/suppress-findings", "*", false),
        ] {
            cluster.apply(&[annotated(guard.clone(), key, value)]);
            assert_eq!(
                closed(&cluster).is_empty(),
                is_open,
                "{key}={value}: {guard}"
            );
        }
    }
}

#[test]
fn a_guard_of_another_revision_is_reported() {
    let mut filter = envoy_filter(OPERATOR, &adding("rbac"));
    filter["metadata"]["labels"]["istio.io/rev"] = "1-24".into();

    let index = super::index_with(|_| {}).with_revisions(vec!["default".to_owned()]);
    let findings =
        Cluster::new(index, &[filter]).findings(kinds::Kind::EnvoyFilter, "istio-system/site");
    assert!(findings.contains("ignores the object"), "{findings}");
}

#[test]
fn a_wider_path_gets_no_request_that_the_guards_own_controller_would_check() {
    for (public, guarded, closed, open) in [
        (
            "/",
            "/admin",
            &["/admin", "/admin/users", "/admin.php"][..],
            "/news",
        ),
        (
            "/",
            "/api(/|$)(.*)",
            &["/api", "/api?a=b", "/api/x", "/API/x"],
            "/apiary",
        ),
        (
            "/api",
            "/api/(admin|debug)",
            &["/api/admin/x", "/api/debug"],
            "/api/items",
        ),
        ("/", "/api/(?!public)", &["/api/x"], "/news"),
        ("/admin/help", "/admin", &["/admin/users"], "/admin/help"),
        ("/news", "/", &["/", "/admin"], "/news"),
    ] {
        let mut site = annotated(
            ingress("shop", None, guarded),
            "nginx.ingress.kubernetes.io/auth-type",
            "basic",
        );
        site["spec"]["rules"][0]["http"]["paths"][0]["pathType"] = "ImplementationSpecific".into();
        let cluster = cluster(&[ingress("acme", None, public), site]);

        for path in closed {
            assert_eq!(
                served_by(&cluster, PAY, path).as_deref(),
                Some("shop"),
                "{guarded}: {path}"
            );
        }
        assert_eq!(
            served_by(&cluster, PAY, open).as_deref(),
            Some("acme"),
            "{guarded}"
        );
    }
}

#[test]
fn a_guard_for_the_sidecars_of_selected_pods_closes_those_pods() {
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "namespace": "acme", "labels": {"app": "web"}},
        "spec": {"nodeName": "a"}, "status": {"phase": "Running", "podIP": "10.9.9.9"}});
    let filter = |namespace, context: &str, app: &str| {
        let patch = format!("{}, match: {{context: {context}}}", adding("lua"));
        let mut filter = envoy_filter(namespace, &patch);
        filter["spec"]["workloadSelector"] = match app {
            "" => json!(null),
            app => json!({"labels": {"app": app}}),
        };
        filter
    };
    let is_closed = |cluster: &Cluster| {
        let store = cluster.store();
        let pod = store.workload_by_ip("", [10, 9, 9, 9].into());
        let pod = pod.expect("the pod");
        let applied = store.policies_for(pod).objects(pod);
        applied.iter().any(|object| object.kind == "EnvoyFilter")
    };

    for (filter, expected) in [
        (filter("acme", "SIDECAR_INBOUND", "web"), true),
        (filter("acme", "ANY", "web"), true),
        (filter(OPERATOR, "SIDECAR_INBOUND", "web"), true),
        (filter("acme", "SIDECAR_INBOUND", ""), true),
        (filter(OPERATOR, "ANY", ""), true),
        (filter("shop", "SIDECAR_INBOUND", ""), false),
        (filter("acme", "GATEWAY", ""), false),
        (filter("acme", "SIDECAR_INBOUND", "other"), false),
        (filter("acme", "SIDECAR_OUTBOUND", "web"), false),
        (filter("acme", "GATEWAY", "web"), false),
        (filter("shop", "SIDECAR_INBOUND", "web"), false),
    ] {
        let mut cluster = cluster(&[pod.clone(), filter.clone()]);
        assert_eq!(is_closed(&cluster), expected, "{filter}");

        cluster.apply(&[annotated(filter, "culvert.io/ignore-guard", "true")]);
        assert!(!is_closed(&cluster));
    }
}
