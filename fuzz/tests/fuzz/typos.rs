// SPDX-License-Identifier: Apache-2.0
//! Property: no single misspelt or misplaced key in a security resource admits a caller that the correct resource
//! denies.
//!
//! Each key of seeded random resources is misspelt, left without a value, and moved to every position that wrong
//! indentation can put it in. All forms pass through the parser and the control plane to the evaluators of ztunnel and
//! the waypoint. The same holds for the values that the admission policy rejects.

#![expect(clippy::unwrap_used, reason = "a test's helpers may end the test")]

mod annotations;
mod plugins;

use std::net::IpAddr;

use cluster::{Event, Kind, Object};
use l7_rules::authz::rbac::{self, AccessContext, RequestAttrs, ServerName, Verdict};
use l7_rules::settings::Settings;
use mesh::{AddressBatch, PolicyBatch, Store, Update};
use model::Mesh;
use model::index::Index;
use model::input::istio::{authorization_policy, peer_authentication, request_authentication};
use model::output::xds::{ResourceChange, ResourceType};
use prost::Message as _;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::{Value, json};
use spiffe::SpiffeId;

const CLUSTER: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: shop}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{type: IPAddress, value: 10.0.0.9}]}
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: shop, labels: {istio.io/use-waypoint: wp}}
spec: {clusterIP: 10.96.0.1, ports: [{name: http, port: 80}]}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: shop, labels: {app: web, tier: front}}
spec: {nodeName: a}
status: {phase: Running, podIP: 10.1.0.1}
---
apiVersion: v1
kind: Pod
metadata: {name: vault, namespace: shop, labels: {app: vault, tier: front}}
spec: {nodeName: a}
status: {phase: Running, podIP: 10.1.0.2}
";

/// Background policies. The first set exposes a lost DENY or STRICT; the second exposes an ALLOW that is too broad.
const OTHER_POLICIES: [&str; 2] = [
    "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicyList
items:
- {metadata: {name: a, namespace: shop}, spec: {rules: [{}]}}
- {metadata: {name: b, namespace: shop}, spec: {rules: [{}], targetRefs: [{kind: Service, name: web}]}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: a, namespace: shop}
spec: {mtls: {mode: PERMISSIVE}}
",
    "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicyList
items:
- {metadata: {name: a, namespace: shop}, spec: {rules: [{to: [{operation: {ports: ['81']}}]}]}}
- {metadata: {name: b, namespace: shop}, spec: {targetRefs: [{kind: Service, name: web}]}}
---
apiVersion: security.istio.io/v1
kind: PeerAuthentication
metadata: {name: a, namespace: istio-system}
spec: {mtls: {mode: STRICT}}
",
];

fn objects(yaml: &str) -> Vec<Object> {
    cluster::fuzzing::manifests(yaml, false)
}

fn translate(objects: &[Object], resource: Object) -> Vec<ResourceChange> {
    let mut index = Index::new(Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: Default::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    });
    let objects = objects.iter().cloned().chain([resource]);
    index.apply(objects.map(Event::Applied)).resources
}

/// For each attempt at ztunnel and at the waypoint, whether it is admitted.
fn admitted(objects: &[Object], resource: Object) -> Vec<(String, bool)> {
    let resources = translate(objects, resource);
    let callers = ["shop/sa/client", "shop/sa/stranger", "bank/sa/client"];
    let callers = callers.map(|caller| {
        format!("spiffe://cluster.local/ns/{caller}")
            .parse()
            .unwrap()
    });
    [
        at_ztunnel(&resources, &callers),
        at_waypoint(&resources, &callers),
    ]
    .concat()
}

fn updates(resources: &[ResourceChange], kind: ResourceType) -> impl Iterator<Item = Update<'_>> {
    let matching = resources
        .iter()
        .filter(move |change| change.key.kind == kind);
    matching.map(|change| Update {
        name: &change.key.name,
        body: change.content.body().unwrap(),
    })
}

fn at_ztunnel(resources: &[ResourceChange], callers: &[SpiffeId]) -> Vec<(String, bool)> {
    let mut store = Store::new(Some("a"));
    let policies = updates(resources, ResourceType::Authorization);
    store.apply_policies(PolicyBatch::decode(policies, Vec::new()).0);
    let addresses = updates(resources, ResourceType::Address);
    store.apply_addresses(AddressBatch::decode(addresses, Vec::new()).0);
    let mut attempts = Vec::new();
    for ip in [[10, 1, 0, 1], [10, 1, 0, 2]].map(IpAddr::from) {
        let policies = store.policies_for(store.workload_by_ip("", ip).unwrap());
        for identity in callers.iter().map(Some).chain([None]) {
            for port in [80, 81] {
                let connection = mesh::Connection {
                    source_ip: [10, 1, 0, 7].into(),
                    identity,
                    caller: None,
                    destination: (ip, port).into(),
                };
                let allowed = mesh::authorize(&policies, &connection).is_allowed();
                attempts.push((format!("{identity:?} to {ip}:{port}"), allowed));
            }
        }
    }
    attempts
}

fn at_waypoint(resources: &[ResourceChange], callers: &[SpiffeId]) -> Vec<(String, bool)> {
    let body = |kind| updates(resources, kind).next().unwrap().body;
    let mut config = proto::waypoint::Waypoint::decode(body(ResourceType::Waypoint)).unwrap();
    let service = proto::waypoint::Service::decode(body(ResourceType::WaypointService)).unwrap();
    config.policies.extend(service.policies);
    config.token_rules.extend(service.token_rules);
    let settings = Settings::compile(&config).unwrap();
    let ip = IpAddr::from([10, 1, 0, 7]);
    let mut attempts = Vec::new();
    for identity in callers {
        for (method, header) in [("GET", "x-other"), ("PUT", "x-other"), ("GET", "x-token")] {
            let request = http::Request::get("/").header(header, "Key forged");
            let (mut head, ()) = request.body(()).unwrap().into_parts();
            let token =
                l7_rules::authz::jwt::authenticate(settings.jwt_rules.iter(), &mut head, 0, |_| {});
            let access = AccessContext {
                identity: Some(identity),
                source_ip: ip,
                remote_ip: Some(ip),
                destination_ips: &[ip],
                destination_port: 80,
                trust_domains: &settings.trust_domains,
                address_owner: None,
                server_name: ServerName::Absent,
                request: Some(RequestAttrs {
                    method,
                    authority: "web",
                    path: "/",
                    query: None,
                    headers: &head.headers,
                    jwt: None,
                    assumption: None,
                }),
            };
            let policies = settings.policies.iter();
            // Assume that the external authorizer denies.
            let allowed = token.is_ok()
                && rbac::custom_matches(policies.clone(), &access)
                    .next()
                    .is_none()
                && matches!(rbac::decide(policies, &access).verdict, Verdict::Allowed(_));
            attempts.push((format!("{identity}: {method} with {header}"), allowed));
        }
    }
    attempts
}

/// The fields of one random choice from each list, as one mapping.
fn merged(rng: &mut StdRng, choices: &[Value]) -> Value {
    let chosen = choices
        .iter()
        .map(|choice| choice.as_array().unwrap().choose(rng).unwrap());
    Value::Object(
        chosen
            .flat_map(|choice| choice.as_object().unwrap().clone())
            .collect(),
    )
}

fn random_spec(rng: &mut StdRng, kind: Kind) -> Value {
    let selector = json!({"selector": {"matchLabels": {"app": "web", "tier": "front"}}});
    let service = json!({"targetRefs": [{"kind": "Service", "name": "web"}]});
    let gateway = json!({"targetRef": {"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "wp"}});
    let clauses = [
        json!([
            {"from": [{"source": {"principals": ["*/sa/client"], "namespaces": ["shop"]}}]},
            {"from": [{"source": {"notNamespaces": ["shop"]}}, {"source": {"principals": ["*/sa/stranger"]}}]},
        ]),
        json!([{}, {"to": [{"operation": {"ports": ["80"]}}]}, {"to": [{"operation": {"notMethods": ["PUT"]}}]}]),
        json!([{}, {"when": [{"key": "source.principal", "values": ["*"], "notValues": ["*/sa/stranger"]}]}]),
    ];
    let choices = match kind {
        Kind::AuthorizationPolicy => vec![
            json!([{}, selector, service, gateway]),
            json!([{}, {"action": "ALLOW"}, {"action": "DENY"}, {"action": "DENY"}, {"action": "AUDIT"},
                {"action": "CUSTOM", "provider": {"name": "external"}}]),
            json!([{"rules": [merged(rng, &clauses)]}, {"rules": [merged(rng, &clauses), merged(rng, &clauses)]}]),
        ],
        Kind::PeerAuthentication => vec![
            json!([{}, selector, {"selector": selector["selector"], "portLevelMtls": {"80": {"mode": "STRICT"}}}]),
            json!([{"mtls": {"mode": "STRICT"}}, {"mtls": {"mode": "PERMISSIVE"}}]),
        ],
        _ => vec![
            json!([service, gateway]),
            json!([{"jwtRules": [{
                "issuer": "https://issuer", "jwks": include_str!("../../fixtures/jwks.json"),
                "fromHeaders": [{"name": "x-token", "prefix": "Key "}],
            }]}]),
        ],
    };
    merged(rng, &choices)
}

/// The JSON pointer of every mapping in a value.
fn mappings(value: &Value, pointer: &str, out: &mut Vec<String>) {
    match value {
        Value::Object(fields) => {
            out.push(pointer.to_owned());
            for (key, field) in fields {
                mappings(field, &format!("{pointer}/{key}"), out);
            }
        }
        Value::Array(items) => {
            for (index, item) in items.iter().enumerate() {
                mappings(item, &format!("{pointer}/{index}"), out);
            }
        }
        _ => {}
    }
}

/// Every variant of the resource with one misspelt or misplaced key, in or below `spec`.
fn typos(resource: &Value) -> Vec<Value> {
    let mut pointers = Vec::new();
    mappings(resource, "", &mut pointers);
    let is_within =
        |inner: &str, outer: &str| format!("{inner}/").starts_with(&format!("{outer}/"));
    let mut forms = Vec::new();
    for from in &pointers {
        let fields = resource.pointer(from).unwrap().as_object().unwrap();
        for (key, value) in fields
            .iter()
            .filter(|(key, _)| format!("{from}/{key}").starts_with("/spec"))
        {
            let mut add = |to: &str, name: &str| {
                let mut form = resource.clone();
                form.pointer_mut(from)
                    .unwrap()
                    .as_object_mut()
                    .unwrap()
                    .remove(key);
                let target = form.pointer_mut(to).and_then(Value::as_object_mut);
                if target.is_some_and(|target| target.insert(name.into(), value.clone()).is_none())
                {
                    forms.push(form);
                }
            };
            // A misspelt label is just another label: the resource is valid, so the typo is undetectable.
            if !from.ends_with("matchLabels") {
                add(from, &format!("{key}x"));
            }
            for to in pointers.iter().filter(|to| *to != from) {
                if is_within(from, to) || is_within(to, from) {
                    add(to, key);
                }
            }
            // The last entry of a rule's list, indented as a rule of its own.
            if let ("from" | "to" | "when", Some([rest @ .., last])) =
                (key.as_str(), value.as_array().map(Vec::as_slice))
            {
                let mut form = resource.clone();
                form.pointer_mut(from).unwrap()[key] = if rest.is_empty() {
                    Value::Null
                } else {
                    json!(rest)
                };
                form["spec"]["rules"]
                    .as_array_mut()
                    .unwrap()
                    .push(last.clone());
                forms.push(form);
            }
        }
    }
    forms
}

/// Every variant of the resource in which one key below `spec` has no value.
fn nulls(resource: &Value) -> Vec<Value> {
    let mut pointers = Vec::new();
    mappings(&resource["spec"], "/spec", &mut pointers);
    let mut forms = Vec::new();
    for pointer in &pointers {
        for key in resource
            .pointer(pointer)
            .unwrap()
            .as_object()
            .unwrap()
            .keys()
        {
            let mut form = resource.clone();
            form.pointer_mut(pointer).unwrap()[key] = Value::Null;
            forms.push(form);
        }
    }
    forms
}

fn check(kind: Kind, resources: u64) {
    let clusters = OTHER_POLICIES.map(|others| [objects(CLUSTER), objects(others)].concat());
    assert!(clusters.iter().all(|cluster| cluster.len() == 7));
    let mut denials = 0;
    for seed in 0..resources {
        let correct = json!({
            "apiVersion": "security.istio.io/v1", "kind": kind.as_str(),
            "metadata": {"name": "t", "namespace": "shop", "annotations": {}},
            "spec": random_spec(&mut StdRng::seed_from_u64(seed), kind),
        });
        let read = |form: &Value| {
            cluster::fuzzing::object_or_placeholder(kind, &form.to_string()).unwrap()
        };
        for cluster in &clusters {
            let expected = admitted(cluster, read(&correct));
            denials += expected.iter().filter(|(_, allowed)| !allowed).count();
            for form in [typos(&correct), nulls(&correct)].concat() {
                let actual = admitted(cluster, read(&form));
                for ((attempt, expected), (_, actual)) in expected.iter().zip(actual) {
                    assert!(
                        *expected || !actual,
                        "seed {seed}: {attempt}\n is denied by {correct}\n and admitted by {form}"
                    );
                }
            }
        }
    }
    assert!(denials > 0);
}

#[test]
fn a_typo_in_an_authorization_policy_admits_no_new_caller() {
    check(Kind::AuthorizationPolicy, 48);
}

#[test]
fn a_typo_in_a_peer_authentication_admits_no_new_caller() {
    check(Kind::PeerAuthentication, 16);
}

#[test]
fn a_typo_in_a_request_authentication_admits_no_new_caller() {
    check(Kind::RequestAuthentication, 6);
}

/// Checks that each invalid form is reported, and admits no caller that the intended spec denies. A form is the intended
/// spec with some keys replaced.
fn check_forms(kind: Kind, intended: &Value, forms: &[Value]) {
    let read = |spec: &Value| {
        let resource = json!({"metadata": {"name": "t", "namespace": "shop"}, "spec": spec});
        cluster::fuzzing::object_or_placeholder(kind, &resource.to_string()).unwrap()
    };
    let clusters = [OTHER_POLICIES[0], OTHER_POLICIES[1], ""];
    let clusters = clusters.map(|others| [objects(CLUSTER), objects(others)].concat());
    for form in forms {
        let mut spec = intended.as_object().unwrap().clone();
        spec.extend(form.as_object().unwrap().clone());
        let spec = Value::Object(spec);
        let mut denials = 0;
        for cluster in &clusters {
            let actual = admitted(cluster, read(&spec));
            for ((attempt, expected), (_, actual)) in
                admitted(cluster, read(intended)).iter().zip(actual)
            {
                denials += usize::from(!expected);
                assert!(*expected || !actual, "{attempt} is admitted by {spec}");
            }
        }
        assert!(denials > 0);
        let invalid = match read(&spec) {
            Object::AuthorizationPolicy(resource) => {
                authorization_policy::translate(&resource, "root")
                    .value
                    .invalid
            }
            Object::RequestAuthentication(resource) => {
                request_authentication::translate(&resource, "root")
                    .value
                    .invalid
            }
            Object::PeerAuthentication(resource) => {
                peer_authentication::parse(&resource).value.invalid
            }
            other => panic!("{other:?}"),
        };
        assert!(invalid.is_some(), "{spec} is not reported");
    }
}

fn invalid_targets() -> Vec<Value> {
    let references = [
        json!({"kind": "service", "group": "", "name": "web"}),
        json!({"kind": "Gateway", "name": "wp"}),
        json!({"name": "web"}),
        json!({"kind": "Service", "name": ""}),
        json!({"kind": "Service", "name": "web", "namespace": "bank"}),
    ];
    references
        .map(|reference| json!({"targetRefs": [reference]}))
        .into()
}

fn invalid_selectors() -> Vec<Value> {
    let labels = [
        json!({"app": "w*"}),
        json!({"app": "w*", "tier": "front"}),
        json!({"*": "web"}),
        json!({"": "web"}),
        json!({"app": "w".repeat(64)}),
    ];
    labels
        .map(|labels| json!({"selector": {"matchLabels": labels}}))
        .into()
}

#[test]
fn an_invalid_value_in_an_authorization_policy_admits_no_new_caller() {
    let kind = Kind::AuthorizationPolicy;
    let selector = json!({"matchLabels": {"app": "web"}});
    let rules = json!([{"from": [{"source": {"namespaces": ["shop"]}}]}]);
    for action in ["ALLOW", "DENY"] {
        let mut shared = vec![
            json!({"action": null}),
            json!({"provider": {"name": "external"}}),
        ];
        if action == "DENY" {
            shared.push(json!({"rules": []}));
        }
        let targeted = json!({"action": action, "rules": rules, "targetRefs": [{"kind": "Service", "name": "web"}]});
        check_forms(kind, &targeted, &invalid_targets());
        check_forms(kind, &targeted, &[json!({"selector": selector})]);
        check_forms(kind, &targeted, &shared);
        let selecting = json!({"action": action, "rules": rules, "selector": selector});
        check_forms(kind, &selecting, &invalid_selectors());
        check_forms(
            kind,
            &selecting,
            &[json!({"targetRefs": targeted["targetRefs"]})],
        );
        check_forms(kind, &selecting, &shared);
    }
}

#[test]
fn an_invalid_value_in_a_peer_authentication_admits_no_new_caller() {
    let intended = json!({
        "selector": {"matchLabels": {"app": "web"}},
        "mtls": {"mode": "PERMISSIVE"}, "portLevelMtls": {"80": {"mode": "STRICT"}},
    });
    let forms = [
        json!({"selector": null}),
        json!({"selector": {}}),
        json!({"mtls": {"mode": null}}),
        json!({"portLevelMtls": {}}),
        json!({"portLevelMtls": {"0": {"mode": "STRICT"}}}),
        json!({"portLevelMtls": {"80": {"mode": null}}}),
    ];
    check_forms(Kind::PeerAuthentication, &intended, &forms);
    check_forms(Kind::PeerAuthentication, &intended, &invalid_selectors());
}

#[test]
fn an_invalid_value_in_a_request_authentication_admits_no_new_caller() {
    let kind = Kind::RequestAuthentication;
    let intended = random_spec(&mut StdRng::seed_from_u64(0), kind);
    let values = [
        ("issuer", json!("")),
        ("jwksUri", json!("https://issuer/keys")),
        ("audiences", json!([""])),
        ("fromHeaders", json!([{"name": ""}])),
        ("fromParams", json!([""])),
        ("outputClaimToHeaders", json!([{"header": "x-user"}])),
    ];
    let forms = values.map(|(key, value)| {
        let mut rule = intended["jwtRules"][0].clone();
        rule[key] = value;
        json!({"jwtRules": [rule]})
    });
    check_forms(kind, &intended, &forms);
    let targeted = json!({"jwtRules": intended["jwtRules"], "targetRefs": [{"kind": "Service", "name": "web"}]});
    check_forms(kind, &targeted, &invalid_targets());
}
