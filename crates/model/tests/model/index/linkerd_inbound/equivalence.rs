// SPDX-License-Identifier: Apache-2.0
//! On random clusters, ztunnel's and the waypoint's authorization agree with a direct evaluator of Linkerd's rules.

use std::collections::BTreeMap;

use linkerd_policy::Settings;
use proptest::prelude::Rng as _;
use proptest::test_runner::{RngAlgorithm, TestRng};
use serde_json::{Value, json};

use super::evaluator::Cluster;
use super::{
    Client, Enforced, Outcome, POLICY, Request, SUFFIX, apply, client, index, pod, reference,
    resource, waypoint,
};

const GATEWAY: &str = "gateway.networking.k8s.io";
const DEFAULTS: [&str; 6] = [
    "all-unauthenticated",
    "all-authenticated",
    "cluster-unauthenticated",
    "cluster-authenticated",
    "deny",
    "audit",
];

struct Generator(TestRng);

impl Generator {
    fn pick<T: Clone>(&mut self, values: &[T]) -> T {
        values[self.0.next_u32() as usize % values.len()].clone()
    }

    /// One entry of a JSON array.
    fn one_of(&mut self, values: Value) -> Value {
        self.pick(values.as_array().expect("an array"))
    }

    /// An array of one or two entries.
    fn some_of(&mut self, values: Value) -> Value {
        (0..self.pick(&[1, 2]))
            .map(|_| self.one_of(values.clone()))
            .collect()
    }

    fn name(&mut self) -> &'static str {
        self.pick(&["a", "b"])
    }

    fn annotate(&mut self, object: &mut Value) {
        let policy = self.pick(&DEFAULTS);
        let ports = self.pick(&["7000", "8000-9090", "1-65535"]);
        for (key, value) in [
            ("default-inbound-policy", policy),
            ("proxy-require-identity-inbound-ports", ports),
        ] {
            if self.pick(&[true, false, false]) {
                object["metadata"]["annotations"][format!("config.linkerd.io/{key}")] =
                    value.into();
            }
        }
    }

    fn selector(&mut self) -> Value {
        let expression = |operator, values| json!({"matchExpressions": [{"key": "tier", "operator": operator, "values": values}]});
        self.one_of(json!([
            {}, {}, {"matchLabels": {"tier": "1"}}, expression("In", json!(["1", "2"])), expression("NotIn", json!(["1"])),
            expression("Exists", Value::Null), expression("DoesNotExist", Value::Null),
        ]))
    }

    fn networks(&mut self) -> Value {
        self.some_of(json!([
            {"cidr": "0.0.0.0/0"}, {"cidr": "::/0"}, {"cidr": "10.77.2.0/24"}, {"cidr": "192.0.2.1"},
            {"cidr": "10.0.0.0/8", "except": ["10.77.2.0/24"]}, {"cidr": "0.0.0.0/0", "except": ["10.77.3.3", "192.0.2.0/24"]},
        ]))
    }

    fn identities(&mut self) -> Value {
        let name = |start: &str| format!("{start}.{SUFFIX}");
        self.some_of(json!([
            "*",
            "*.cluster.local",
            "*.local.example",
            name("*"),
            name("*.shop"),
            name("*.hop"),
            name("*.web.shop"),
            name("web.shop"),
            name("v1.web.shop"),
            name("web.bank"),
            "web.shop.serviceaccount.identity.other.cluster.local",
        ]))
    }

    fn account(&mut self) -> Value {
        json!({"kind": "ServiceAccount", "name": self.pick(&["web", "v1.web"]), "namespace": self.pick(&[None, Some("bank")])})
    }

    fn server(&mut self) -> Value {
        let kind = self.pick(&[
            "podSelector",
            "podSelector",
            "podSelector",
            "podSelector",
            "externalWorkloadSelector",
        ]);
        let policy = self.pick(&DEFAULTS);
        json!({
            kind: self.selector(), "port": self.one_of(json!([8080, 8080, 9090, "http", "other"])),
            "proxyProtocol": self.one_of(json!([null, null, "HTTP/1", "HTTP/2", "gRPC", "gRPC", "opaque", "TLS"])),
            "accessPolicy": self.pick(&[None, Some(policy)]),
        })
    }

    fn authorization_policy(&mut self) -> Value {
        let name = self.name();
        let gateway = |kind| json!({"group": GATEWAY, "kind": kind, "name": name});
        let target = json!([
            reference("Server", name), {"kind": "Namespace", "name": "shop"}, reference("HTTPRoute", name), gateway("HTTPRoute"), gateway("GRPCRoute"),
        ]);
        let [tls, network] = ["MeshTLSAuthentication", "NetworkAuthentication"].map(|kind| {
            json!({"group": POLICY, "kind": kind, "name": self.name(), "namespace": self.pick(&[None, Some("bank")])})
        });
        let account = self.account();
        let required = json!([
            [],
            [tls],
            [tls],
            [account],
            [network],
            [tls, network],
            [network, account]
        ]);
        json!({"targetRef": self.one_of(target), "requiredAuthenticationRefs": self.one_of(required)})
    }

    fn server_authorization(&mut self) -> Value {
        let server = json!([{"name": self.name()}, {"selector": self.selector()}]);
        let mut account = self.account();
        account.as_object_mut().expect("an object").remove("kind");
        let client = json!([
            {"unauthenticated": true}, {"meshTLS": {"unauthenticatedTLS": true}}, {"meshTLS": {"identities": self.identities()}},
            {"meshTLS": {"serviceAccounts": [account]}},
        ]);
        let mut client = self.one_of(client);
        let networks = self.networks();
        if let Some(networks) = self.pick(&[None, Some(networks)]) {
            client["networks"] = networks;
        }
        json!({"server": self.one_of(server), "client": client})
    }

    fn route(&mut self, kind: &str) -> Value {
        let header = json!([{"name": "x-a", "value": "1"}]);
        let path = |kind, value| json!({"type": kind, "value": value});
        let matches = match kind {
            "GRPCRoute" => json!([
                {"method": {"service": "a"}}, {"method": {"service": "a", "method": "b"}}, {"method": {"method": "b"}},
                {"method": {"service": "a"}, "headers": header},
            ]),
            _ => json!([
                {"path": path("PathPrefix", "/")}, {"path": path("PathPrefix", "/a")}, {"path": path("Exact", "/a/b")},
                {"path": path("RegularExpression", "/a.*")}, {"path": path("PathPrefix", "/a"), "method": "POST"},
                {"path": path("PathPrefix", "/a"), "headers": header}, {"method": "GET"},
            ]),
        };
        json!({
            "parentRefs": self.some_of(json!([reference("Server", "a"), reference("Server", "b")])),
            "hostnames": self.one_of(json!([[], [], [], ["web.shop"], ["*.shop", "other"]])),
            "rules": [{"matches": self.some_of(matches)}],
        })
    }

    /// A policy resource, or none with a probability of `absent` in four.
    fn resource(
        &mut self,
        (group, kind): (&str, &str),
        (namespace, name): (&str, &str),
        absent: usize,
    ) -> Option<Value> {
        let spec = match kind {
            "Server" => self.server(),
            "AuthorizationPolicy" => self.authorization_policy(),
            "ServerAuthorization" => self.server_authorization(),
            "NetworkAuthentication" => json!({"networks": self.networks()}),
            "MeshTLSAuthentication" => {
                let references = json!([self.account(), {"kind": "Namespace", "name": self.pick(&["shop", "bank"])}]);
                let specs = json!([{"identities": self.identities()}, {"identityRefs": self.some_of(references)}]);
                self.one_of(specs)
            }
            _ => self.route(kind),
        };
        let mut object = resource(kind, name, spec);
        if group == GATEWAY {
            object["apiVersion"] = format!("{GATEWAY}/v1").into();
        }
        object["metadata"] = json!({
            "namespace": namespace, "name": name, "labels": self.one_of(json!([{}, {"tier": "1"}])),
            "creationTimestamp": self.pick(&["2024-01-01T00:00:00Z", "2025-01-01T00:00:00Z"]),
        });
        (self.pick(&[0, 1, 2, 3]) >= absent).then_some(object)
    }

    fn pod(&mut self) -> Value {
        let mut pod = pod("web");
        self.annotate(&mut pod);
        if let Some(tier) = self.pick(&[None, Some("1"), Some("2")]) {
            pod["metadata"]["labels"]["tier"] = tier.into();
        }
        let port = json!({"name": self.pick(&["http", "other"]), "containerPort": 9090, "protocol": self.pick(&["TCP", "UDP"])});
        let containers = pod["spec"]["containers"]
            .as_array_mut()
            .expect("containers");
        containers.push(json!({"name": "second", "ports": [port]}));
        pod
    }

    fn objects(&mut self) -> Vec<Value> {
        let mut namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "shop"}});
        self.annotate(&mut namespace);
        let mut objects = vec![self.pod(), namespace];
        for name in ["a", "b"] {
            for (kind, absent) in [
                ((POLICY, "Server"), 0),
                ((POLICY, "ServerAuthorization"), 3),
                ((POLICY, "HTTPRoute"), 3),
                ((GATEWAY, "HTTPRoute"), 3),
            ] {
                objects.extend(self.resource(kind, ("shop", name), absent));
            }
            for namespace in ["shop", "bank"] {
                for kind in ["MeshTLSAuthentication", "NetworkAuthentication"] {
                    objects.extend(self.resource((POLICY, kind), (namespace, name), 1));
                }
            }
        }
        objects.extend(self.resource((GATEWAY, "GRPCRoute"), ("shop", "a"), 3));
        for name in ["a", "b", "c", "d"] {
            objects.extend(self.resource((POLICY, "AuthorizationPolicy"), ("shop", name), 1));
        }
        objects
    }

    fn client(&mut self) -> Client {
        let account = self.pick(&[
            None,
            Some(("shop", "web")),
            Some(("shop", "v1.web")),
            Some(("bank", "web")),
            Some(("bank", "v1.web")),
        ]);
        Client(
            account,
            self.pick(&["10.77.2.2", "10.77.3.3", "192.0.2.1", "fd00::1"])
                .parse()
                .expect("an address"),
        )
    }

    fn request(&mut self) -> Request {
        Request {
            method: self.pick(&["GET", "POST"]),
            host: self.pick(&["web.shop:80", "api.shop", "web"]),
            path: self.pick(&["/a/b", "/a/c", "/ab/b", "/c/d"]),
            header: self.pick(&[None, Some("1")]),
        }
    }
}

#[test]
fn the_translation_decides_as_linkerds_rules_do() {
    let mut random = Generator(TestRng::from_seed(RngAlgorithm::ChaCha, &[1; 32]));
    let mut seen = BTreeMap::<_, usize>::new();
    for _ in 0..300 {
        let (mut objects, default_policy) = (random.objects(), random.pick(&DEFAULTS));
        let has_waypoint = random.pick(&[true, false]);
        objects.extend(waypoint().into_iter().filter(|_| has_waypoint));
        let settings = Settings {
            default_policy: default_policy.parse().expect("a policy"),
            ..Settings::default()
        };
        let mut index = index(settings);
        let enforced = Enforced::new(&apply(&mut index, &objects), "web");
        assert_eq!(index.problems().next(), None);
        let (cluster, pod) = (
            Cluster {
                objects: &objects,
                default_policy,
            },
            &objects[0],
        );
        let context = |case: &dyn std::fmt::Debug| {
            format!("{case:?}, default {default_policy}, in {}", json!(objects))
        };
        for port in [8080, 9090, 7000] {
            let is_served = has_waypoint && cluster.server(pod, port) == cluster.server(pod, 8080);
            let as_client = cluster.decide(pod, port, client("gate"), None);
            let admitted = enforced.ztunnel(client("gate"), port);
            // Other ports under the same Server or default policy may admit the waypoint too.
            let is_expected = match is_served {
                true => admitted == Outcome::Allowed || port != 8080 && admitted == as_client,
                false => admitted == as_client,
            };
            assert!(is_expected, "{}", context(&("waypoint", port, admitted)));
            for _ in 0..16 {
                let (client, request) = (random.client(), Some(random.request()));
                let [connection, by_request] =
                    [None, request].map(|request| cluster.decide(pod, port, client, request));
                let actual = [
                    enforced.ztunnel(client, port),
                    enforced.waypoint(client, port, None),
                    enforced.waypoint(client, port, request),
                ];
                assert_eq!(
                    actual,
                    [connection, connection, by_request],
                    "{}",
                    context(&(client, port, request))
                );
                *seen.entry((connection, by_request)).or_default() += 1;
            }
        }
    }
    // Each outcome without routes, and each outcome of a request to a port that denies connections.
    assert!(
        seen.len() == 6 && seen.values().all(|count| *count >= 10),
        "{seen:?}"
    );
}
