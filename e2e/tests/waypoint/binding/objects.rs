// SPDX-License-Identifier: Apache-2.0
//! The pods, services and waypoints for the table of waypoint bindings.

use std::fmt::Write as _;
use std::net::SocketAddr;

use e2e::handle::waypoints::Waypoint;
use e2e::topology::Node;

use super::Destination;

pub(super) const SVC: Waypoint = waypoint("svc", Node::A, "service", 80);
pub(super) const WL: Waypoint = waypoint("wl", Node::B, "workload", 81);
pub(super) const ALL: Waypoint = waypoint("all", Node::B, "all", 82);
/// Has `waypoint-for: none`, so nothing may use it.
const NONE: Waypoint = waypoint("none-at-all", Node::B, "none", 83);
/// Has an address but no pod.
const GHOST: Waypoint = waypoint("ghost", Node::B, "all", 84);

const fn waypoint(name: &'static str, node: Node, serves: &'static str, number: u8) -> Waypoint {
    Waypoint {
        namespace: "who",
        name,
        node,
        waypoint_for: serves,
        vip_suffix: number,
    }
}

/// A server pod, with its `use-waypoint` label and annotations.
pub(super) struct Server {
    pub(super) namespace: &'static str,
    pub(super) name: &'static str,
    node: Node,
    waypoint: &'static str,
    annotations: &'static str,
}

const fn server(namespace: &'static str, name: &'static str, waypoint: &'static str) -> Server {
    Server {
        namespace,
        name,
        node: Node::B,
        waypoint,
        annotations: "",
    }
}

const REQUIRE_WAYPOINT: &str = r#"culvert.io/require-waypoint: "true""#;

pub(super) const PODS: &[Server] = &[
    server("who", "plain", ""),
    server("who", "by-wl", "wl"),
    Server {
        node: Node::A,
        ..server("who", "by-all", "all")
    },
    server("who", "by-svc", "svc"),
    server("who", "by-ghost", "ghost"),
    server("who-svc", "server", ""),
    server("who-all", "inherits", ""),
    server("who-all", "declines", "none"),
    Server {
        annotations: REQUIRE_WAYPOINT,
        ..server("who", "closed", "wl")
    },
    Server {
        annotations: REQUIRE_WAYPOINT,
        ..server("who", "closed-by-absent", "absent")
    },
];

/// A service: the last octet of its VIP, its backend pod, its labels and annotations.
struct TestService {
    namespace: &'static str,
    name: &'static str,
    number: u8,
    pod: &'static str,
    labels: &'static str,
    annotations: &'static str,
}

const fn service(
    name: &'static str,
    number: u8,
    pod: &'static str,
    labels: &'static str,
) -> TestService {
    TestService {
        namespace: "who",
        name,
        number,
        pod,
        labels,
        annotations: "",
    }
}

const SERVICES: &[TestService] = &[
    service("by-svc", 90, "plain", "istio.io/use-waypoint: svc"),
    service("by-wl", 91, "plain", "istio.io/use-waypoint: wl"),
    service("by-all", 92, "plain", "istio.io/use-waypoint: all"),
    service("by-none", 93, "plain", "istio.io/use-waypoint: none-at-all"),
    service("by-ghost", 94, "plain", "istio.io/use-waypoint: ghost"),
    service("by-absent", 95, "plain", "istio.io/use-waypoint: absent"),
    service("over-by-wl", 96, "by-wl", ""),
    TestService {
        annotations: r#"istio.io/use-waypoint-canary-weight: "50""#,
        ..service(
            "canary",
            97,
            "plain",
            "istio.io/use-waypoint: svc, istio.io/use-waypoint-canary: all",
        )
    },
    service(
        "ingress",
        98,
        "plain",
        r#"istio.io/use-waypoint: svc, istio.io/ingress-use-waypoint: "true""#,
    ),
    service("closed", 99, "closed", "istio.io/use-waypoint: svc"),
    service("over-closed", 100, "closed", ""),
    TestService {
        namespace: "who-svc",
        ..service("inherits", 101, "server", "")
    },
    TestService {
        namespace: "who-svc",
        ..service("declines", 102, "server", "istio.io/use-waypoint: none")
    },
    TestService {
        namespace: "who-all",
        ..service("inherits", 103, "inherits", "")
    },
];

fn find(namespace: &str, name: &str) -> &'static TestService {
    let mut services = SERVICES.iter();
    let found = services.find(|service| service.namespace == namespace && service.name == name);
    found.unwrap_or_else(|| panic!("the table has no service {namespace}/{name}"))
}

/// A service's VIP and port.
pub(super) fn address(namespace: &str, name: &str) -> SocketAddr {
    SocketAddr::from(([10, 96, 0, find(namespace, name).number], 80))
}

/// The pod that is expected to respond.
pub(super) fn backend(to: Destination) -> &'static str {
    match to {
        Destination::Pod(pod) => pod.split('/').nth(1).unwrap_or(pod),
        Destination::Service(namespace, name) => find(namespace, name).pod,
    }
}

/// The manifests of all objects.
pub(super) fn manifest() -> String {
    let mut text = String::new();
    for (namespace, waypoint) in [("who", ""), ("who-svc", "svc"), ("who-all", "all")] {
        let waypoint = match waypoint {
            "" => String::new(),
            name => {
                format!(", istio.io/use-waypoint: {name}, istio.io/use-waypoint-namespace: who")
            }
        };
        let _ = write!(
            text,
            "apiVersion: v1
kind: Namespace
metadata: {{name: {namespace}, labels: {{istio.io/dataplane-mode: ambient{waypoint}}}}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {{name: server, namespace: {namespace}}}
---
"
        );
    }
    for waypoint in [SVC, WL, ALL] {
        text.push_str(&waypoint.manifest());
    }
    text.push_str(&NONE.manifest_without_pod());
    text.push_str(&GHOST.manifest_without_pod());
    for pod in PODS {
        text.push_str(&pod.manifest());
    }
    for service in SERVICES {
        text.push_str(&service.manifest());
    }
    text
}

impl Server {
    /// All pods are replicas of one Deployment.
    fn manifest(&self) -> String {
        let Self {
            namespace,
            name,
            node,
            waypoint,
            annotations,
        } = self;
        let waypoint = match *waypoint {
            "" => String::new(),
            name => format!(", istio.io/use-waypoint: {name}"),
        };
        format!(
            "apiVersion: v1
kind: Pod
metadata:
  name: {name}
  namespace: {namespace}
  labels: {{app: server, pod: {name}, pod-template-hash: '1'{waypoint}}}
  annotations: {{{annotations}}}
  ownerReferences: [{{apiVersion: apps/v1, kind: ReplicaSet, name: server-1, uid: server-1, controller: true}}]
spec:
  nodeName: {node}
  serviceAccountName: server
  terminationGracePeriodSeconds: 1
  containers:
  - name: app
    image: culvert/app
    args: [http]
    env: [{{name: POD_NAME, valueFrom: {{fieldRef: {{fieldPath: metadata.name}}}}}}]
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
    securityContext: {{capabilities: {{drop: [ALL]}}}}
---
"
        )
    }
}

impl TestService {
    fn manifest(&self) -> String {
        let Self {
            namespace,
            name,
            number,
            pod,
            labels,
            annotations,
        } = self;
        format!(
            "apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: {namespace}, labels: {{{labels}}}, annotations: {{{annotations}}}}}
spec:
  selector: {{pod: {pod}}}
  clusterIP: 10.96.0.{number}
  clusterIPs: [10.96.0.{number}]
  ports: [{{name: http, port: 80, targetPort: 8080}}]
---
"
        )
    }
}
