// SPDX-License-Identifier: Apache-2.0
//! Linkerd's inbound policy: the translation decides as Linkerd does, fails closed, and is shared by replicas.

mod equivalence;
mod evaluator;

use std::net::{IpAddr, SocketAddr};

use kinds::{Event, Kind, ObjectKey};
use l7_rules::route::RouteRequest;
use l7_rules::route::inbound::{Filtered, InboundPolicy, InboundVerdict};
use linkerd_policy::{Authentication, IdentityMatch, Protocol, Settings};
use mesh::{Connection, Decision, PolicySet};
use model::index::{Changes, Index, Startup};
use model::installation::Installation;
use model::output::xds::ResourceType;
use prost::Message as _;
use proto::{security, workload};
use serde_json::{Value, json};
use spiffe::SpiffeId;

use super::apply;

const POLICY: &str = "policy.linkerd.io";
const SUFFIX: &str = "serviceaccount.identity.linkerd.cluster.local";

fn index(settings: Settings) -> Index {
    super::index().with_startup(Startup {
        installation: Installation {
            linkerd: Some(settings),
            ..Installation::new("istio-system".into(), &[])
        },
        config: Default::default(),
        multi_root: false,
    })
}

fn resource(kind: &str, name: &str, spec: Value) -> Value {
    let version = if matches!(kind, "Server" | "HTTPRoute") {
        "v1beta3"
    } else {
        "v1alpha1"
    };
    json!({"apiVersion": format!("{POLICY}/{version}"), "kind": kind, "metadata": {"namespace": "shop", "name": name}, "spec": spec})
}

fn reference(kind: &str, name: &str) -> Value {
    json!({"group": POLICY, "kind": kind, "name": name})
}

fn pod(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": "shop", "name": name, "labels": {"app": "web"},
                     "annotations": {"ambient.istio.io/redirection": "enabled"}},
        "spec": {"containers": [{"name": "app", "ports": [{"name": "http", "containerPort": 8080}],
                                 "readinessProbe": {"httpGet": {"path": "/ready?full", "port": "http"}}}]},
        "status": {"podIP": "10.77.1.1"},
    })
}

fn server() -> Value {
    resource(
        "Server",
        "web",
        json!({"podSelector": {"matchLabels": {"app": "web"}}, "port": "http"}),
    )
}

fn allow(target: Value, account: &str) -> Value {
    let required = json!([{"kind": "ServiceAccount", "name": account}]);
    resource(
        "AuthorizationPolicy",
        "allow",
        json!({"targetRef": target, "requiredAuthenticationRefs": required}),
    )
}

fn route() -> Value {
    let rules = json!([{"matches": [{"path": {"type": "PathPrefix", "value": "/api"}}]}]);
    resource(
        "HTTPRoute",
        "api",
        json!({"parentRefs": [reference("Server", "web")], "rules": rules}),
    )
}

/// A waypoint with a pod, and a Service for port 8080 of the pods `app=web` that uses it.
fn waypoint() -> [Value; 3] {
    let gateway = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway", "metadata": {"namespace": "shop", "name": "gate"},
        "spec": {"gatewayClassName": "istio-waypoint", "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}]},
        "status": {"addresses": [{"type": "IPAddress", "value": "10.96.0.9"}]},
    });
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"namespace": "shop", "name": "gate", "labels": {"gateway.networking.k8s.io/gateway-name": "gate"}},
        "spec": {"serviceAccountName": "gate", "containers": []}, "status": {"podIP": "10.77.1.9"},
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": "shop", "name": "web", "labels": {"istio.io/use-waypoint": "gate"}},
        "spec": {"clusterIP": "10.96.0.1", "selector": {"app": "web"}, "ports": [{"port": 80, "targetPort": 8080}]},
    });
    [gateway, pod, service]
}

/// The namespace and service account of a client, unless it sends plaintext, and its address.
#[derive(Debug, Clone, Copy)]
struct Client(Option<(&'static str, &'static str)>, IpAddr);

fn client(account: &'static str) -> Client {
    Client(Some(("shop", account)), [10, 77, 2, 2].into())
}

#[derive(Debug, Clone, Copy)]
struct Request {
    method: &'static str,
    host: &'static str,
    path: &'static str,
    /// The value of the header `x-a`.
    header: Option<&'static str>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Outcome {
    Allowed,
    Audited,
    Denied,
    NoRoute,
}

/// The policies of one pod, compiled as the proxies do.
struct Enforced {
    at_ztunnel: PolicySet,
    at_waypoints: Vec<InboundPolicy>,
}

impl Enforced {
    /// Reads them from the changes that filled an index.
    fn new(changes: &Changes, pod: &str) -> Self {
        Self::of_workload(changes, &format!("Kubernetes//Pod/shop/{pod}"))
    }

    fn of_workload(changes: &Changes, uid: &str) -> Self {
        let body = |name: &str| {
            let mut resources = changes.resources.iter();
            let change = resources.find(|change| &*change.key.name == name);
            change
                .and_then(|change| change.content.body().cloned())
                .expect(name)
        };
        let address = workload::Address::decode(body(uid)).expect("an address");
        let Some(workload::address::Type::Workload(workload)) = address.r#type else {
            panic!("{uid} is not a workload");
        };
        let (mut at_ztunnel, mut at_waypoints) = (PolicySet::default(), Vec::new());
        for name in &workload.authorization_policies {
            let message = security::Authorization::decode(body(name)).expect("a policy");
            if !message.at_waypoints.is_empty() {
                at_waypoints.push(
                    InboundPolicy::compile("shop", &message.at_waypoints).expect("valid rules"),
                );
            }
            at_ztunnel.add(
                &mesh::Policy::try_from(message)
                    .expect("a valid policy")
                    .into(),
            );
        }
        Self {
            at_ztunnel,
            at_waypoints,
        }
    }

    fn with_connection<T>(
        Client(account, source_ip): Client,
        port: u16,
        decide: impl FnOnce(&Connection<'_>) -> T,
    ) -> T {
        let identity = account.map(|(namespace, name)| {
            SpiffeId::new(&Default::default(), namespace, name).expect("an id")
        });
        decide(&Connection {
            source_ip,
            identity: identity.as_ref(),
            caller: None,
            destination: SocketAddr::from(([10, 77, 1, 1], port)),
        })
    }

    fn ztunnel(&self, client: Client, port: u16) -> Outcome {
        Self::with_connection(client, port, |connection| {
            match mesh::authorize(&self.at_ztunnel, connection) {
                Decision::Deny { .. } => Outcome::Denied,
                Decision::Allow { .. } if self.at_ztunnel.dry_run(connection).is_empty() => {
                    Outcome::Allowed
                }
                Decision::Allow { .. } => Outcome::Audited,
            }
        })
    }

    /// The outcome of a request, or of an opaque connection if there is none.
    fn waypoint(&self, client: Client, port: u16, request: Option<Request>) -> Outcome {
        let method = request
            .map_or("GET", |request| request.method)
            .parse()
            .expect("a method");
        let header = request
            .and_then(|request| request.header)
            .map(http::HeaderValue::from_static);
        let headers = header
            .map(|value| (http::HeaderName::from_static("x-a"), value))
            .into_iter()
            .collect();
        let request = request.map(|request| RouteRequest {
            method: &method,
            scheme: "http",
            authority: request.host,
            port,
            path: request.path,
            query: None,
            headers: &headers,
            claims: None,
            downstream: None,
        });
        let outcome = |policy: &InboundPolicy| {
            let decide = |connection: &Connection<'_>| policy.decide(connection, request.as_ref());
            let filtered = request.as_ref().and_then(|request| policy.filter(request));
            match Self::with_connection(client, port, decide) {
                _ if matches!(filtered, Some(Filtered::Refused(_))) => Outcome::Denied,
                InboundVerdict::Allowed => Outcome::Allowed,
                InboundVerdict::Audited(_) => Outcome::Audited,
                InboundVerdict::Denied(_) => Outcome::Denied,
                InboundVerdict::NoRoute => Outcome::NoRoute,
            }
        };
        self.at_waypoints
            .iter()
            .map(outcome)
            .max()
            .unwrap_or(Outcome::Allowed)
    }
}

fn enforced(objects: &[Value]) -> (Index, Enforced) {
    let mut index = index(Settings::default());
    let enforced = Enforced::new(&apply(&mut index, objects), "web");
    (index, enforced)
}

fn findings(index: &Index) -> Vec<String> {
    let findings = index
        .findings()
        .into_iter()
        .filter(|(object, _)| object.kind.is_linkerd());
    let lines = findings.flat_map(|(object, problems)| {
        problems
            .into_iter()
            .map(move |problem| format!("{object}: {problem}"))
    });
    lines.collect()
}

fn changed(changes: &Changes, kind: ResourceType) -> Vec<&str> {
    let resources = changes
        .resources
        .iter()
        .filter(|change| change.key.kind == kind);
    resources.map(|change| &*change.key.name).collect()
}

#[test]
fn replicas_share_a_policy_and_an_authorization_changes_no_pod() {
    const NAME: &str = "shop/linkerd:server:web:8080";
    let mut index = index(Settings::default());
    let changes = apply(&mut index, &[server(), pod("a"), pod("b")]);
    assert_eq!(changed(&changes, ResourceType::Authorization), [NAME]);
    assert_eq!(
        changed(&apply(&mut index, &[pod("c")]), ResourceType::Authorization),
        [""; 0]
    );
    let changes = apply(&mut index, &[allow(reference("Server", "web"), "client")]);
    assert_eq!(
        (
            changed(&changes, ResourceType::Authorization),
            changes.resources.len()
        ),
        (vec![NAME], 1)
    );
    let delete = |name| Event::Deleted(ObjectKey::namespaced(Kind::Pod, "shop", name));
    assert_eq!(
        changed(
            &index.apply([delete("a"), delete("b")]),
            ResourceType::Authorization
        ),
        [""; 0]
    );
    assert_eq!(
        changed(&index.apply([delete("c")]), ResourceType::Authorization),
        [NAME]
    );
}

#[test]
fn a_connection_must_pass_the_policies_of_both_linkerd_and_istio() {
    let istio = |account: &str| {
        let rules = json!([{"from": [{"source": {"principals": [format!("cluster.local/ns/shop/sa/{account}")]}}]}]);
        json!({
            "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "metadata": {"namespace": "shop", "name": "istio"},
            "spec": {"selector": {"matchLabels": {"app": "web"}}, "rules": rules},
        })
    };
    for (by_linkerd, by_istio, expected) in [
        ("a", "a", Outcome::Allowed),
        ("a", "b", Outcome::Denied),
        ("b", "a", Outcome::Denied),
    ] {
        let linkerd = allow(reference("Server", "web"), by_linkerd);
        let (_, enforced) = enforced(&[pod("web"), server(), linkerd, istio(by_istio)]);
        assert_eq!(
            enforced.ztunnel(client("a"), 8080),
            expected,
            "{by_linkerd} {by_istio}"
        );
    }
}

#[test]
fn invalid_objects_admit_no_client_and_name_their_field() {
    let networks = |networks: Value| {
        resource(
            "NetworkAuthentication",
            "net",
            json!({"networks": networks}),
        )
    };
    let identities = |spec: Value| resource("MeshTLSAuthentication", "tls", spec);
    let required = json!([
        reference("MeshTLSAuthentication", "tls"),
        reference("NetworkAuthentication", "net")
    ]);
    let policy = resource(
        "AuthorizationPolicy",
        "allow",
        json!({"targetRef": reference("Server", "web"), "requiredAuthenticationRefs": required}),
    );
    let valid = [
        pod("web"),
        server(),
        networks(json!([{"cidr": "10.0.0.0/8"}])),
        identities(json!({"identities": ["*"]})),
        policy.clone(),
    ];
    let (index, baseline) = enforced(&valid);
    assert_eq!(
        (baseline.ztunnel(client("a"), 8080), findings(&index)),
        (Outcome::Allowed, Vec::new())
    );

    let with = |object: &Value, key: &str, value: Value| {
        let mut object = object.clone();
        object["spec"][key] = value;
        object
    };
    let refs = |refs: Value| with(&policy, "requiredAuthenticationRefs", refs);
    let illegal = json!({"matchExpressions": [{"key": "app", "operator": "Is"}]});
    for (object, expected) in [
        (
            with(&server(), "port", json!(0)),
            "Server shop/web: spec.port: ",
        ),
        (
            with(&server(), "proxyProtocol", json!("http")),
            "Server shop/web: spec.proxyProtocol: ",
        ),
        (
            with(&server(), "podSelector", illegal),
            "Server shop/web: spec.podSelector.matchExpressions[0]: ",
        ),
        (
            with(&server(), "podSelector", Value::Null),
            "Server shop/web: spec: must have exactly one",
        ),
        (
            with(&server(), "acessPolicy", json!("deny")),
            "Server shop/web: spec.acessPolicy: ",
        ),
        (networks(json!([])), "shop/net: spec.networks: "),
        (
            networks(json!([{"cidr": "10.0.0.0/8", "except": ["11.0.0.0/16"]}])),
            "spec.networks[0].except[0]: 11.0.0.0/16 is not within",
        ),
        (
            networks(json!([{"cidr": "10.0.0.0/8", "except": ["10.77"]}])),
            "spec.networks[0].except[0]: \"10.77\" is not",
        ),
        (
            networks(json!([{"cidr": "10.0.0.0/8", "excepts": ["10.77.0.0/16"]}])),
            "spec.networks[0].excepts: ",
        ),
        (
            identities(json!({"identities": ["*", "a.*"]})),
            "shop/tls: spec.identities[1]: ",
        ),
        (
            identities(json!({"identityRefs": [{"kind": "Pod", "name": "a"}]})),
            "shop/tls: spec.identityRefs[0]: ",
        ),
        (
            refs(Value::Null),
            "shop/allow: spec.requiredAuthenticationRefs: is required",
        ),
        (
            refs(json!([{"kind": "MeshTLSAuthentication", "name": "tls"}])),
            "spec.requiredAuthenticationRefs[0]: kind",
        ),
        (
            refs(json!([required[0], {"kind": "ServiceAccount", "name": "a"}])),
            "spec.requiredAuthenticationRefs[1]: only one",
        ),
        (
            refs(json!([reference("MeshTLSAuthentication", "gone")])),
            "there is no valid MeshTLSAuthentication shop/gone",
        ),
        (
            with(
                &policy,
                "targetRef",
                json!({"kind": "Namespace", "name": "bank"}),
            ),
            "spec.targetRef.name: must be",
        ),
    ] {
        let (index, enforced) = enforced(&[&valid[..], &[object]].concat());
        assert_eq!(
            enforced.ztunnel(client("a"), 8080),
            Outcome::Denied,
            "{expected}"
        );
        let findings = findings(&index);
        assert_eq!(
            findings
                .iter()
                .filter(|line| line.contains(expected))
                .count(),
            1,
            "{expected}: {findings:#?}"
        );
    }
}

#[test]
fn routes_fail_closed_and_say_so_until_the_service_has_a_waypoint() {
    let key = ObjectKey::namespaced(Kind::LinkerdHTTPRoute, "shop", "api");
    let reason = |index: &Index| {
        index.parents(&key)[0]
            .conditions
            .last()
            .expect("a condition")
            .reason
    };
    let objects = [
        pod("web"),
        server(),
        route(),
        allow(reference("Server", "web"), "a"),
    ];
    let (mut index, direct) = enforced(&objects);
    assert_eq!(
        (direct.ztunnel(client("a"), 8080), reason(&index)),
        (Outcome::Denied, "NoWaypoint")
    );
    assert!(
        matches!(&findings(&index)[..], [only] if only.contains("Server web needs a waypoint")),
        "{:?}",
        findings(&index)
    );

    let changes = apply(&mut index, &waypoint());
    assert_eq!(
        (reason(&index), findings(&index)),
        ("ResolvedWaypoints", Vec::new())
    );
    let served = Enforced::new(&changes, "web");
    assert_eq!(
        [client("a"), client("gate")].map(|client| served.ztunnel(client, 8080)),
        [Outcome::Denied, Outcome::Allowed]
    );
}

#[test]
fn a_route_that_a_waypoint_cannot_enforce_denies_requests() {
    let request = |path| {
        Some(Request {
            method: "GET",
            host: "web",
            path,
            header: None,
        })
    };
    let filters = json!([{"type": "URLRewrite", "urlRewrite": {"hostname": "a.example"}}]);
    let invalid = json!([{"path": {"type": "RegularExpression", "value": "/api/("}}]);
    for (rule, other_path) in [
        (
            json!({"matches": [{"path": {"value": "/api"}}], "filters": filters}),
            Outcome::Allowed,
        ),
        (json!({"matches": invalid}), Outcome::Denied),
    ] {
        let mut route = route();
        route["spec"]["rules"] = json!([rule, {}]);
        let objects = [
            pod("web"),
            server(),
            route,
            allow(reference("Server", "web"), "a"),
        ];
        let (index, enforced) = enforced(&[&objects[..], &waypoint()].concat());
        let outcomes =
            ["/api/", "/"].map(|path| enforced.waypoint(client("a"), 8080, request(path)));
        assert_eq!(outcomes, [Outcome::Denied, other_path]);
        assert!(
            findings(&index).concat().contains("spec.rules[0]."),
            "{:?}",
            findings(&index)
        );
    }
}

#[test]
fn a_sidecar_gets_probe_routes_opaque_ports_and_its_waypoint() {
    let key = ObjectKey::namespaced(Kind::Pod, "shop", "web");
    let routes = |index: &Index| {
        let routes = index
            .linkerd_inbound(&key, 8080)
            .expect("a policy")
            .http_routes
            .into_iter();
        routes.map(|route| route.reference.name).collect::<Vec<_>>()
    };
    let (mut index, _) = enforced(&[pod("web"), server()]);
    assert_eq!(routes(&index), ["default", "probe"]);
    let inbound = index.linkerd_inbound(&key, 8080).expect("a policy");
    assert!(format!("{:?}", inbound.http_routes[1].rules).contains("Some(\"/ready\")"));
    let unselected = index.linkerd_inbound(&key, 3306).expect("a policy");
    assert_eq!(
        (&*unselected.server.name, unselected.protocol),
        ("all-unauthenticated", Protocol::Opaque)
    );

    apply(&mut index, &[&waypoint()[..], &[route()]].concat());
    assert_eq!(routes(&index), ["api"]);
    let inbound = index.linkerd_inbound(&key, 8080).expect("a policy");
    let admitted: Vec<_> = inbound
        .authorizations
        .into_iter()
        .map(|authorization| authorization.authentication)
        .collect();
    assert_eq!(
        admitted,
        [Authentication::Identities(vec![IdentityMatch::Exact(
            format!("gate.shop.{SUFFIX}")
        )])]
    );
}

#[test]
fn a_server_that_protects_nothing_is_reported() {
    let web = json!({"matchLabels": {"app": "web"}});
    let others = json!({"matchExpressions": [{"key": "app", "operator": "DoesNotExist"}]});
    let mut portless = pod("old");
    portless["spec"]["containers"] = json!([{"name": "app"}]);
    portless["status"]["podIP"] = "10.77.1.2".into();
    for (spec, expected) in [
        (json!({"podSelector": web, "port": "http"}), None),
        (json!({"podSelector": web, "port": 9}), None),
        (json!({"podSelector": web, "port": "linkerd-admin"}), None),
        (
            json!({"podSelector": web, "port": "htpp"}),
            Some(r#"spec.port: no selected pod has a TCP port named "htpp""#),
        ),
        // Only the waypoint's pod has no such label.
        (
            json!({"podSelector": others, "port": 80}),
            Some("spec.podSelector: matches no pod"),
        ),
        (
            json!({"externalWorkloadSelector": web, "port": 80}),
            Some("spec.externalWorkloadSelector: matches no ExternalWorkload"),
        ),
    ] {
        let objects = [
            pod("web"),
            portless.clone(),
            resource("Server", "web", spec),
        ];
        let mut index = index(Settings::default());
        apply(&mut index, &[&objects[..], &waypoint()].concat());
        let expected =
            expected.map(|text| format!("Server shop/web: {text}, so the Server protects nothing"));
        assert_eq!(findings(&index), Vec::from_iter(expected));
        index.apply([Event::Deleted(ObjectKey::namespaced(
            Kind::LinkerdServer,
            "shop",
            "web",
        ))]);
        assert_eq!(findings(&index), [""; 0]);
    }
}

#[test]
fn the_waypoint_of_an_external_workload_checks_its_callers_and_is_admitted() {
    let machine = json!({
        "apiVersion": "workload.linkerd.io/v1beta1", "kind": "ExternalWorkload",
        "metadata": {"namespace": "shop", "name": "web", "labels": {"app": "web"}},
        "spec": {"meshTLS": {"identity": "spiffe://example.org/web", "serverName": "web.example"}, "workloadIPs": [{"ip": "192.0.2.1"}]},
    });
    let selector =
        json!({"externalWorkloadSelector": {"matchLabels": {"app": "web"}}, "port": 8080});
    let mut objects = vec![
        machine,
        resource("Server", "web", selector),
        allow(reference("Server", "web"), "friend"),
    ];
    objects.extend(waypoint());
    let mut index = index(Settings::default());

    let changes = apply(&mut index, &objects);

    let enforced = Enforced::of_workload(
        &changes,
        "Kubernetes/workload.linkerd.io/ExternalWorkload/shop/web",
    );
    assert_eq!(
        enforced.waypoint(client("friend"), 8080, None),
        Outcome::Allowed
    );
    assert_eq!(
        enforced.waypoint(client("other"), 8080, None),
        Outcome::Denied
    );
    let key = ObjectKey::namespaced(Kind::ExternalWorkload, "shop", "web");
    let at_proxy = index.linkerd_inbound(&key, 8080).expect("a policy");
    assert!(
        at_proxy.authorizations[0]
            .authentication
            .admits(Some(&format!("gate.shop.{SUFFIX}")))
    );
}
