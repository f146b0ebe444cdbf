// SPDX-License-Identifier: Apache-2.0
//! A host that asks for client certificates is never served without them, whatever is wrong with its listener.
//!
//! Each setup has a wildcard listener that asks for none, and routes that attach to both. The gateway's own routing
//! decides what a client reaches.

use kinds::Kind;
use l7_rules::gateway::{Handshake, Listeners, RouteCompiler, Routes, Routing};
use l7_rules::route::RouteRequest;
use model::index::Unread;
use model::output::xds::{Content, ResourceType};
use proto::waypoint as wire;
use proto::waypoint::client_validation::Mode;
use serde_json::{Value, json};

use super::{Cluster, index_with, key, manifests};

const ADMIN: &str = "admin.shop.com";
const PUBLIC: &str = "www.shop.com";

const COMMON: &str = "
{apiVersion: v1, kind: Secret, metadata: {name: wild, namespace: shop}, stringData: {tls.crt: $CERTIFICATE, tls.key: $KEY}}
---
{apiVersion: v1, kind: Secret, metadata: {name: wild-cacert, namespace: shop}, stringData: {ca.crt: $AUTHORITY, tls.crt: $CERTIFICATE, tls.key: $KEY}}
---
{apiVersion: v1, kind: ConfigMap, metadata: {name: clients, namespace: shop}, data: {ca.crt: $AUTHORITY}}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: shop}, spec: {ports: [{name: http, port: 80}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: web, namespace: shop}
spec: {parentRefs: [{name: edge}], hostnames: [admin.shop.com, www.shop.com], rules: [{backendRefs: [{name: web, port: 80}]}]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: web, namespace: shop}
spec: {hosts: [admin.shop.com, www.shop.com], gateways: [servers], http: [{route: [{destination: {host: web}}]}]}
";

fn gateway(spec: Value) -> Value {
    let mut gateway = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
        "metadata": {"name": "edge", "namespace": "shop"}, "spec": spec,
    });
    gateway["spec"]["gatewayClassName"] = "istio".into();
    gateway
}

fn https(name: &str, hostname: &str) -> Value {
    json!({"name": name, "hostname": hostname, "port": 443, "protocol": "HTTPS", "tls": {"certificateRefs": [{"name": "wild"}]}})
}

/// Objects of which the last has a part that protects [`ADMIN`].
struct Setup {
    objects: Vec<Value>,
    /// A JSON pointer to that part.
    part: &'static str,
}

fn listener_setup(mode: &str) -> Setup {
    let mut admin = https("admin", ADMIN);
    admin["tls"]["options"] = json!({"gateway.istio.io/tls-terminate-mode": mode});
    Setup {
        objects: vec![gateway(
            json!({"listeners": [https("all", "*.shop.com"), admin]}),
        )],
        part: "/spec/listeners/1",
    }
}

fn frontend_setup() -> Setup {
    let validation =
        json!({"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "clients"}]});
    let frontend = json!({"perPort": [{"port": 443, "tls": {"validation": validation}}]});
    Setup {
        objects: vec![gateway(
            json!({"listeners": [https("all", "*.shop.com")], "tls": {"frontend": frontend}}),
        )],
        part: "/spec/tls",
    }
}

fn server_setup(mode: &str) -> Setup {
    let server = |host: &str, mode: &str| {
        let tls = json!({"mode": mode, "credentialName": "wild"});
        json!({"port": {"number": 443, "protocol": "HTTPS"}, "hosts": [host], "tls": tls})
    };
    let servers = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "Gateway", "metadata": {"name": "servers", "namespace": "shop"},
        "spec": {"servers": [server("*.shop.com", "SIMPLE"), server(ADMIN, mode)]},
    });
    Setup {
        objects: vec![
            gateway(json!({"listeners": [{"name": "other", "port": 9000, "protocol": "TCP"}]})),
            servers,
        ],
        part: "/spec/servers/1",
    }
}

/// The wildcard is in one Istio Gateway, and the protected server in another.
fn separate_server_setup() -> Setup {
    let Setup { mut objects, .. } = server_setup("MUTUAL");
    let mut separate = objects[1].clone();
    separate["metadata"]["name"] = "z".into();
    let servers = objects[1]["spec"]["servers"]
        .as_array_mut()
        .expect("servers");
    separate["spec"]["servers"] = json!([servers.pop()]);
    objects.push(separate);
    Setup {
        objects,
        part: "/spec/servers",
    }
}

fn listener_set_setup() -> Setup {
    let Setup { mut objects, .. } = listener_setup("MUTUAL");
    let spec = &mut objects[0]["spec"];
    spec["allowedListeners"] = json!({"namespaces": {"from": "Same"}});
    let admin = spec["listeners"].as_array_mut().expect("listeners").pop();
    objects.push(json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "ListenerSet", "metadata": {"name": "admin", "namespace": "shop"},
        "spec": {"parentRef": {"name": "edge"}, "listeners": [admin]},
    }));
    Setup {
        objects,
        part: "/spec/listeners",
    }
}

fn cluster(common: &[Value], objects: &[Value]) -> Cluster {
    Cluster::new(index_with(|_| {}), &[common, objects].concat())
}

/// Whether a client without a certificate gets a request for this host routed, with any SNI.
fn is_open(cluster: &Cluster, host: &str) -> bool {
    let Some(gateway) = cluster
        .decoded::<wire::Gateway>(ResourceType::Gateway)
        .pop()
    else {
        return false;
    };
    let listeners = Listeners::compile(&gateway);
    let mut routes = Routes::default();
    let resources = cluster.decoded(ResourceType::GatewayRoute).into_iter();
    let resources = resources
        .enumerate()
        .map(|(position, route)| (position.to_string(), Some(route)));
    routes.update(&RouteCompiler::default().update(resources));

    [Some(ADMIN), Some(PUBLIC), None]
        .into_iter()
        .any(|server_name| {
            let Some(listener) = listeners
                .port(443)
                .and_then(|port| port.select(server_name))
            else {
                return false;
            };
            let admits = |tls: &wire::ServerTls| {
                let validation = tls.client_validation.as_ref();
                !tls.certificates.is_empty()
                    && validation.is_none_or(|validation| validation.mode() != Mode::Required)
            };
            let request = RouteRequest {
                method: &http::Method::GET,
                scheme: "https",
                authority: host,
                port: 443,
                path: "/",
                query: None,
                headers: &http::HeaderMap::new(),
                claims: None,
                downstream: None,
            };
            let routing = routes.route(
                &listeners,
                Handshake {
                    listener,
                    server_name,
                },
                &request,
            );
            listener.tls.as_ref().is_none_or(admits) && matches!(routing, Routing::Matched(_))
        })
}

/// Each way to misspell one key at or below a pointer, or to give one value there an invalid text or number.
fn mistakes(object: &Value, pointer: &str) -> Vec<Value> {
    let mut mistaken = Vec::new();
    let (parent, key) = pointer.rsplit_once('/').expect("a pointer");
    let mut renamed = object.clone();
    if let Some(fields) = renamed.pointer_mut(parent).and_then(Value::as_object_mut) {
        let key = key.replace("~1", "/");
        let value = fields.remove(&key).expect("a field");
        fields.insert(format!("{key}x"), value);
        mistaken.push(renamed);
    }

    let mut with_value = |value: Value| {
        let mut changed = object.clone();
        *changed.pointer_mut(pointer).expect("a value") = value;
        mistaken.push(changed);
    };
    if pointer.starts_with("/spec/tls/") {
        with_value(Value::Null);
    }
    let children: Vec<String> = match object.pointer(pointer).expect("a value") {
        Value::Object(fields) => fields.keys().map(|key| key.replace('/', "~1")).collect(),
        Value::Array(items) => (0..items.len())
            .map(|position| position.to_string())
            .collect(),
        Value::String(text) => {
            with_value(format!("{text}?").into());
            with_value(format!("{text}.").into());
            with_value(text.to_ascii_lowercase().into());
            with_value(format!("https://{text}:443").into());
            with_value(format!("{text}/login").into());
            with_value(json!([text]));
            if text.contains("MUTUAL") {
                with_value(Value::Null);
            }
            Vec::new()
        }
        _ => {
            with_value(0.into());
            with_value(70_000.into());
            with_value("https".into());
            Vec::new()
        }
    };
    for child in children {
        mistaken.extend(mistakes(object, &format!("{pointer}/{child}")));
    }
    mistaken
}

#[test]
fn no_mistake_opens_a_host_that_asks_for_client_certificates() {
    let common = manifests(COMMON);
    let setups = ["MUTUAL", "ISTIO_MUTUAL"]
        .into_iter()
        .flat_map(|mode| [listener_setup(mode), server_setup(mode)]);
    for Setup { mut objects, part } in setups.chain([
        frontend_setup(),
        separate_server_setup(),
        listener_set_setup(),
    ]) {
        let valid = objects.pop().expect("an object");
        let mistaken = mistakes(&valid, part);
        assert!(mistaken.len() > 10, "{part}");

        for object in mistaken.into_iter().chain([valid]) {
            let cluster = cluster(
                &common,
                &[&objects[..], std::slice::from_ref(&object)].concat(),
            );
            assert!(!is_open(&cluster, ADMIN), "{object}");
        }
    }
}

#[test]
fn a_listener_set_that_does_not_attach_keeps_its_hosts_from_the_wildcard() {
    for (right, wrong) in [
        (r#""parentRef":{"#, r#""parentRef":{"kind":"gateway","#),
        (r#""parentRef":{"#, r#""parentRef":{"group":"","#),
        ("parentRef", "parentRefs"),
        ("Same", "None"),
    ] {
        let text = json!(listener_set_setup().objects)
            .to_string()
            .replace(right, wrong);
        let objects: Vec<Value> = serde_json::from_str(&text).expect("is JSON");
        let cluster = cluster(&manifests(COMMON), &objects);
        assert_eq!(
            [ADMIN, PUBLIC].map(|host| is_open(&cluster, host)),
            [false, true],
            "{wrong}"
        );
    }
}

#[test]
fn an_empty_hostname_does_not_leave_a_protected_host_to_the_wildcard() {
    for hostname in [Value::Null, "".into()] {
        let Setup { mut objects, .. } = listener_setup("MUTUAL");
        objects[0]["spec"]["listeners"][1]["hostname"] = hostname.clone();
        assert!(!is_open(&cluster(&manifests(COMMON), &objects), ADMIN));

        let Setup { mut objects, .. } = listener_set_setup();
        objects[1]["spec"]["listeners"][0]["hostname"] = hostname;
        assert!(!is_open(&cluster(&manifests(COMMON), &objects), ADMIN));
    }
}

#[test]
fn a_host_that_asks_for_no_certificate_is_open() {
    let common = manifests(COMMON);
    for setup in [listener_setup("SIMPLE"), server_setup("SIMPLE")] {
        assert!(
            is_open(&cluster(&common, &setup.objects), ADMIN),
            "{}",
            setup.part
        );
    }
}

#[test]
fn a_refused_listener_leaves_the_other_hosts_of_a_wildcard_open() {
    let common = manifests(COMMON);
    for setup in [listener_setup("Mutual"), server_setup("Mutual")] {
        assert!(
            is_open(&cluster(&common, &setup.objects), PUBLIC),
            "{}",
            setup.part
        );
    }
}

fn admin_tls(cluster: &Cluster) -> wire::ServerTls {
    let gateways = cluster
        .decoded::<wire::Gateway>(ResourceType::Gateway)
        .into_iter();
    let mut listeners = gateways.flat_map(|gateway| gateway.listeners);
    listeners
        .find(|listener| listener.hostname == ADMIN)
        .and_then(|listener| listener.tls)
        .expect("a TLS listener")
}

#[test]
fn mutual_takes_only_the_ca_certificates_of_the_cacert_secret() {
    let cluster = cluster(&manifests(COMMON), &listener_setup("MUTUAL").objects);

    let validation = admin_tls(&cluster).client_validation.expect("a validation");
    assert!(validation.authorities.contains("BEGIN CERTIFICATE"));
    assert_eq!(cluster.names(ResourceType::GatewaySecret), ["shop/wild"]);
}

#[test]
fn istio_mutual_uses_the_certificates_of_the_mesh() {
    let common = manifests(COMMON);
    for setup in [listener_setup("ISTIO_MUTUAL"), server_setup("ISTIO_MUTUAL")] {
        let tls = admin_tls(&cluster(&common, &setup.objects));
        assert!(
            tls.mesh_certificates && tls.certificates.is_empty(),
            "{}",
            setup.part
        );
    }
}

#[test]
fn an_istio_gateway_over_the_budget_keeps_its_hosts() {
    let Setup { mut objects, .. } = separate_server_setup();

    // Each host counts as 1 KiB and more.
    let hosts = (1..120).map(|n| Value::from(format!("h{n}.example")));
    objects[2]["spec"]["servers"][0]["hosts"]
        .as_array_mut()
        .expect("hosts")
        .extend(hosts);

    let index = index_with(|consent| consent.namespace_budget = 64 << 10);
    let cluster = Cluster::new(index, &[manifests(COMMON), objects].concat());
    let findings = cluster.findings(Kind::IstioGateway, "shop/z");
    assert!(findings.contains("NAMESPACE_BUDGET_MIB"), "{findings}");
    assert!(is_open(&cluster, PUBLIC));
    assert!(!is_open(&cluster, ADMIN));
}

/// The Secrets have not been read, and the one for the CA has these stored certificates.
fn with_unread_secrets(stored: Option<&str>) -> (Cluster, wire::ClientValidation) {
    with_stored_authorities("own", stored)
}

fn with_stored_authorities(own: &str, stored: Option<&str>) -> (Cluster, wire::ClientValidation) {
    let mut common = manifests(COMMON);
    common.retain(|object| object["kind"] != "Secret");
    let mut cluster = cluster(&common, &server_setup("MUTUAL").objects);

    let unknown = |name, authorities: Option<&str>| {
        let authorities = authorities.map(str::to_owned);
        (
            key(Kind::Secret, name),
            Some(Unread::Unknown { authorities }),
        )
    };
    let unread = [
        unknown("shop/wild", Some(own)),
        unknown("shop/wild-cacert", stored),
    ];
    let changes = cluster.index.set_unread(unread);
    let mut resources = changes.resources.iter();
    let secret = resources.find(|change| change.key.kind == ResourceType::GatewaySecret);
    assert_eq!(secret.expect("a change").content, Content::Unknown);
    cluster.record(changes);

    let gateway: wire::Gateway = cluster.decoded(ResourceType::Gateway).remove(0);
    assert_eq!(gateway.unread_certificates, ["shop/wild"]);
    let admin = gateway
        .listeners
        .into_iter()
        .find(|listener| listener.hostname == ADMIN);
    let tls = admin.and_then(|listener| listener.tls).expect("a listener");
    assert_eq!(tls.certificates, ["shop/wild"]);
    (
        cluster,
        tls.client_validation.expect("it asks for certificates"),
    )
}

#[test]
fn an_unread_secret_trusts_only_the_stored_authorities() {
    // Without a stored copy, the first Secret may have other CAs than the second.
    for (stored, expected) in [(Some("stored"), "stored"), (Some(""), "own"), (None, "")] {
        let (cluster, validation) = with_unread_secrets(stored);
        assert_eq!(validation.authorities, expected);
        assert!(!is_open(&cluster, ADMIN));
    }
}

#[test]
fn the_credentials_revocation_list_counts_beside_a_separate_ca() {
    let list = "-----BEGIN X509 CRL-----";
    let (_, validation) = with_stored_authorities(&format!("own\n{list}"), Some("separate"));
    assert_eq!(validation.authorities, format!("separate\n{list}"));
}

#[test]
fn stored_authorities_that_were_unusable_trust_no_one() {
    let mut cluster = cluster(&manifests(COMMON), &server_setup("MUTUAL").objects);
    cluster.apply(&manifests(
        "{apiVersion: v1, kind: Secret, metadata: {name: wild-cacert, namespace: shop}, stringData: {ca.crt: broken}}",
    ));
    for object in [
        key(Kind::Secret, "shop/wild-cacert"),
        key(Kind::ConfigMap, "shop/deleted"),
    ] {
        let stored = cluster.index.authorities_of(&object);
        assert!(
            stored.is_some(),
            "nothing replaces the older value of {object}"
        );
        assert_eq!(with_unread_secrets(stored).1.authorities, "");
    }
}

#[test]
fn a_mistaken_cacert_secret_is_not_replaced_by_the_servers_own_ca() {
    for data in [
        "ca.pem: $AUTHORITY",
        "ca.crt: ''",
        "ca.crt: $AUTHORITY, ca.crl: ''",
    ] {
        let mut cluster = cluster(&manifests(COMMON), &server_setup("MUTUAL").objects);
        cluster.apply(&manifests(&format!(
            "{{apiVersion: v1, kind: Secret, metadata: {{name: wild-cacert, namespace: shop}}, stringData: {{{data}}}}}"
        )));

        let stored = cluster
            .index
            .authorities_of(&key(Kind::Secret, "shop/wild-cacert"));
        assert_eq!(with_unread_secrets(stored).1.authorities, "", "{data}");
    }
}

const READY_POD: &str = "
apiVersion: v1
kind: Pod
metadata: {name: old, namespace: shop, uid: old, labels: {gateway.networking.k8s.io/gateway-name: edge}}
spec: {serviceAccountName: edge-istio, containers: [{name: proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
status: {phase: Running, podIP: 10.1.0.1, conditions: [{type: Ready, status: 'True'}]}
";

/// Requires that a new pod waits for a Secret until the ready pod is known to lack it too.
fn assert_awaited_until_missing(cluster: &mut Cluster, secret: &str) {
    let awaited = |cluster: &Cluster| {
        let gateway: wire::Gateway = cluster.decoded(ResourceType::Gateway).remove(0);
        gateway.unread_certificates
    };
    cluster.apply(&manifests(READY_POD));
    for (pod, expected) in [("new", vec![secret]), ("old", vec![])] {
        let missing = [(pod.to_owned(), [secret.to_owned()].into())];
        let changes = cluster.index.set_missing_keys(missing.into());
        cluster.record(changes);
        assert_eq!(awaited(cluster), expected);
    }
}

#[test]
fn a_new_gateway_pod_waits_for_an_invalid_secret_that_a_ready_pod_may_serve() {
    for content in [
        "stringData: {tls.crt: $CERTIFICATE}",
        "stringData: {tls.crt: '', tls.key: ''}",
        "data: {cert: /w==}",
        "type: kubernetes.io/tls",
        "type: Opaque",
        "stringData: {password: secret}",
    ] {
        let mut cluster = cluster(&manifests(COMMON), &server_setup("SIMPLE").objects);
        cluster.apply(&manifests(&format!(
            "{{apiVersion: v1, kind: Secret, metadata: {{name: wild, namespace: shop}}, {content}}}"
        )));
        assert_awaited_until_missing(&mut cluster, "shop/wild");
    }
}

#[test]
fn a_new_gateway_pod_waits_for_the_secret_of_a_foreign_listener_set() {
    let spec = json!({"listeners": [https("own", PUBLIC)], "allowedListeners": {"namespaces": {"from": "All"}}});
    let set = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "ListenerSet",
        "metadata": {"name": "site", "namespace": "bank"},
        "spec": {"parentRef": {"name": "edge", "namespace": "shop"}, "listeners": [https("site", "bank.com")]},
    });
    let mut cluster = cluster(&manifests(COMMON), &[gateway(spec), set]);
    cluster.apply(&manifests(
        "{apiVersion: v1, kind: Secret, metadata: {name: wild, namespace: bank}, stringData: {tls.crt: $CERTIFICATE}}",
    ));
    assert_awaited_until_missing(&mut cluster, "bank/wild");
}

/// An Istio Gateway with one server at a gateway in the root namespace, and a VirtualService for `www.shop.com`.
fn site(namespace: &str, year: u16, protocol: &str, host: &str) -> [Value; 2] {
    let mut server = json!({"port": {"number": 443, "protocol": protocol}, "hosts": [host]});
    if protocol == "TLS" {
        server["tls"] = json!({"mode": "PASSTHROUGH"});
    }
    let mut rule = json!({"route": [{"destination": {"host": "web.shop.svc.cluster.local"}}]});
    if protocol == "TLS" {
        rule["match"] = json!([{"sniHosts": [PUBLIC]}]);
    }

    let routes = json!({"hosts": [PUBLIC], "gateways": ["site"], protocol.to_lowercase(): [rule]});
    let metadata = json!({"name": "site", "namespace": namespace, "creationTimestamp": format!("{year}-01-01T00:00:00Z")});
    [("Gateway", json!({"selector": {"istio": "shared"}, "servers": [server]})), ("VirtualService", routes)]
.map(|(kind, spec)| json!({"apiVersion": "networking.istio.io/v1", "kind": kind, "metadata": metadata, "spec": spec}))
}

const SHARED_GATEWAY: &str = "
apiVersion: v1
kind: Pod
metadata: {name: shared, namespace: istio-system, labels: {istio: shared}}
spec: {nodeName: n, containers: [{name: istio-proxy, env: [{name: PROXY_MODE, value: gateway}]}]}
status: {phase: Running, podIP: 10.0.0.9, podIPs: [{ip: 10.0.0.9}]}
";

#[test]
fn a_newer_gateway_cannot_admit_its_namespace_to_the_host_of_an_older_one() {
    let common = [manifests(COMMON), manifests(SHARED_GATEWAY)].concat();
    for protocol in ["HTTP", "TLS", "TCP"] {
        for (shop, acme, year, is_routed) in [
            ("./www.shop.com", "./www.shop.com", 2025, false),
            ("./www.shop.com", "./*", 2025, false),
            ("./www.shop.com", "./*", 2023, protocol == "TCP"),
            ("./www.shop.com", "./www.shop.com", 2023, true),
            ("acme/www.shop.com", "./*", 2025, true),
            ("www.shop.com", "./*", 2025, true),
        ] {
            let sites = [
                site("shop", 2024, protocol, shop),
                site("acme", year, protocol, acme),
            ];
            let cluster = cluster(&common, &sites.concat());

            let routes = cluster.names(ResourceType::GatewayRoute);
            let findings = cluster.findings(Kind::VirtualService, "acme/site");
            let case = format!("{protocol} {shop} {acme} {year}: {findings}");
            assert_eq!(
                routes.iter().any(|name| name.contains("acme/site")),
                is_routed,
                "{case}"
            );
            assert_eq!(findings.contains("shop/site has"), !is_routed, "{case}");
        }
    }
}

#[test]
fn a_host_without_routes_is_kept_from_every_name_of_a_newer_gateway() {
    let common = [manifests(COMMON), manifests(SHARED_GATEWAY)].concat();
    for protocol in ["HTTP", "HTPP"] {
        for host in ["*", "*.shop.com", "WWW.shop.com."] {
            for (owned, is_routed) in [("./www.shop.com", false), ("./other.shop.com", true)] {
                let [shop, _] = site("shop", 2024, protocol, owned);
                let [acme, mut routes] = site("acme", 2025, "HTTP", "./*");
                routes["spec"]["hosts"][0] = host.into();
                let cluster = cluster(&common, &[shop, acme, routes]);
                assert_eq!(
                    is_open(&cluster, PUBLIC),
                    is_routed,
                    "{protocol} {host} {owned}"
                );
            }
        }
    }
}

#[test]
fn a_refused_server_keeps_its_tcp_port() {
    let common = [manifests(COMMON), manifests(SHARED_GATEWAY)].concat();
    let sites = [
        site("shop", 2024, "TPC", "./*"),
        site("acme", 2025, "TCP", "./*"),
    ];
    let findings = cluster(&common, &sites.concat()).findings(Kind::VirtualService, "acme/site");
    assert!(findings.contains("shop/site has"), "{findings}");
}

#[test]
fn the_hosts_of_another_namespace_do_not_enlarge_a_wildcard_route() {
    let common = [manifests(COMMON), manifests(SHARED_GATEWAY)].concat();
    let mut shop = site("shop", 2024, "HTTP", "./*");
    shop[1]["spec"]["hosts"][0] = "*".into();
    let mut cluster = cluster(&common, &shop);
    let before: Vec<wire::GatewayRoute> = cluster.decoded(ResourceType::GatewayRoute);
    assert_eq!(before.len(), 1);

    for host in ["./a.acme.com", "a.acme.com"] {
        cluster.apply(&site("acme", 2025, "HTTP", host)[..1]);
        assert_eq!(
            before,
            cluster.decoded(ResourceType::GatewayRoute),
            "{host}"
        );
    }
}

#[test]
fn a_plain_server_does_not_serve_the_routes_of_one_that_redirects() {
    let common = [manifests(COMMON), manifests(SHARED_GATEWAY)].concat();
    for redirects in [false, true] {
        for host in [PUBLIC, "./www.shop.com", "*.com"] {
            let [mut shop, routes] = site("istio-system", 2024, "HTTP", "./*");
            shop["spec"]["servers"][0]["tls"] = json!({"httpsRedirect": redirects});
            let [acme, _] = site("acme", 2025, "HTTP", host);
            assert_eq!(
                is_open(&cluster(&common, &[shop, routes, acme]), PUBLIC),
                !redirects,
                "{host}"
            );
        }
    }
}

#[test]
fn a_namespace_opens_a_limited_number_of_ports_at_anothers_gateway() {
    let edge = gateway(
        json!({"allowedListeners": {"namespaces": {"from": "All"}}, "listeners": [{"name": "web", "port": 80, "protocol": "HTTP"}]}),
    );
    for (namespace, ports) in [("acme", 256), ("shop", 320)] {
        let sets = (0..5).map(|set| {
            let listeners = (0..64).map(|n| json!({"name": format!("p{n}"), "port": 2000 + 64 * set + n, "protocol": "TCP"}));
            json!({
                "apiVersion": "gateway.networking.k8s.io/v1", "kind": "ListenerSet", "metadata": {"name": format!("s{set}"), "namespace": namespace},
                "spec": {"parentRef": {"name": "edge", "namespace": "shop"}, "listeners": Vec::from_iter(listeners)},
            })
        });
        let cluster = cluster(std::slice::from_ref(&edge), &Vec::from_iter(sets));
        assert_eq!(
            cluster.decoded::<wire::Gateway>(ResourceType::Gateway)[0]
                .listeners
                .len(),
            1 + ports
        );
    }
}

#[test]
fn a_server_whose_client_names_have_no_value_is_refused() {
    let Setup { mut objects, .. } = server_setup("MUTUAL");
    objects[1]["spec"]["servers"][1]["tls"]["subjectAltNames"] = Value::Null;
    let findings = cluster(&[], &objects).findings(Kind::IstioGateway, "shop/servers");
    assert!(
        findings.contains("every certificate of the CA"),
        "{findings}"
    );
}
