// SPDX-License-Identifier: Apache-2.0
//! Fixture: a namespace with a server, a waypoint and an ingress gateway. Its Services and policies are a [`Mesh`].

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{LazyLock, Mutex, MutexGuard, PoisonError};

use anyhow::Result;
use e2e::handle::Lab;
use e2e::handle::waypoints::Waypoint;
use e2e::harness::ingress::Ingress;
use e2e::topology::{Cluster, Node};
use serde_json::{Value, json};

use super::model::{Action, Mesh, Policy, Rule, Service, Source, TARGET_PORT};

pub(super) const SERVER: &str = "site/api";
pub(super) const LOAD_BALANCER: &str = "10.77.3.20";
pub(super) const NODE_PORT: u16 = 30080;
/// The server's.
pub(super) const HOST_PORT: u16 = 18080;
pub(super) const WAYPOINT: Waypoint = Waypoint {
    namespace: "site",
    name: "wp",
    node: Node::A,
    waypoint_for: "service",
    vip_suffix: 70,
};

/// In each cluster.
const NAMESPACE: &str = r#"
{apiVersion: v1, kind: Namespace, metadata: {name: site, labels: {istio.io/dataplane-mode: ambient}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: routed, namespace: site}
spec:
  parentRefs: [{group: "", kind: Service, name: routed}]
  rules: [{backendRefs: [{name: side, port: 81}]}]
---
"#;

/// In the last cluster.
const PODS: &str = "
{apiVersion: v1, kind: ServiceAccount, metadata: {name: peer, namespace: site}}
---
apiVersion: v1
kind: Pod
metadata: {name: api, namespace: site, labels: {app: api}}
spec:
  nodeName: node-b
  containers:
  - name: app
    image: culvert/app
    ports: [{containerPort: 8080, hostPort: 18080}]
    readinessProbe: {httpGet: {path: /healthz, port: 8080}}
---
apiVersion: v1
kind: Pod
metadata: {name: peer, namespace: site}
spec:
  nodeName: node-b
  serviceAccountName: peer
  containers: [{name: app, image: culvert/app, readinessProbe: {httpGet: {path: /healthz, port: 8080}}}]
";

/// In the first cluster.
const GATEWAY: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: site}
spec: {gatewayClassName: istio, listeners: [{name: http, port: 80, protocol: HTTP}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: edge, namespace: site}
spec:
  parentRefs: [{name: edge}]
  rules: [{backendRefs: [{name: front, port: 80}]}]
";

pub(super) struct Site {
    pub lab: &'static Lab,
    /// All have the same Services, and a waypoint.
    clusters: &'static [Cluster],
    pub gateway: IpAddr,
    /// The names of the AuthorizationPolicies that exist, by cluster.
    policies: BTreeMap<String, Vec<String>>,
}

/// The site, for one test at a time.
pub(super) fn site() -> MutexGuard<'static, Site> {
    static SITE: LazyLock<Mutex<Site>> =
        LazyLock::new(|| Mutex::new(deploy(super::lab(), &[Cluster::First]).expect("the site")));
    SITE.lock().unwrap_or_else(PoisonError::into_inner)
}

pub(super) fn deploy(lab: &'static Lab, clusters: &'static [Cluster]) -> Result<Site> {
    for cluster in clusters {
        let waypoint = Waypoint {
            node: cluster.node(),
            ..WAYPOINT
        };
        let lab = lab.in_cluster(*cluster);
        lab.apply(&(NAMESPACE.to_owned() + &waypoint.manifest()))?;
        lab.wait_ready(&waypoint.pod())?;
    }
    let last = lab.in_cluster(clusters[clusters.len() - 1]);
    last.apply(PODS)?;
    lab.apply(GATEWAY)?;
    for pod in [SERVER, "site/peer"] {
        last.wait_ready(pod)?;
    }
    Ok(Site {
        lab,
        clusters,
        gateway: Ingress::wait(lab, "site", "edge")?.address,
        policies: BTreeMap::new(),
    })
}

/// All Services, with a waypoint and without policies.
pub(super) fn open_mesh() -> Mesh {
    let service = |name, port| Service {
        name,
        port,
        is_headless: name == "headless",
        selects_pod: name != "routed",
        has_waypoint: true,
        policies: Vec::new(),
    };
    Mesh {
        services: vec![
            service("front", 80),
            service("side", 81),
            service("routed", 82),
            service("headless", TARGET_PORT),
        ],
        of_waypoint: Vec::new(),
        of_pod: Vec::new(),
    }
}

impl Site {
    pub(super) fn has_other_cluster(&self) -> bool {
        self.clusters.len() > 1
    }

    /// Replaces the Services and policies in the server's cluster. Returns their manifest.
    pub(super) fn apply(&mut self, mesh: &Mesh) -> Result<String> {
        self.apply_in(self.clusters[self.clusters.len() - 1], mesh)
    }

    pub(super) fn apply_in(&mut self, cluster: Cluster, mesh: &Mesh) -> Result<String> {
        let waypoint =
            json!({"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "wp"});
        let mut targets = vec![
            ("wp", json!({"targetRefs": [waypoint]}), &mesh.of_waypoint),
            (
                "pod",
                json!({"selector": {"matchLabels": {"app": "api"}}}),
                &mesh.of_pod,
            ),
        ];
        targets.extend(mesh.services.iter().map(|it| {
            let target = json!({"targetRefs": [{"group": "", "kind": "Service", "name": it.name}]});
            (it.name, target, &it.policies)
        }));

        let mut objects = Vec::from_iter(mesh.services.iter().map(service));
        let mut names = Vec::new();
        for (prefix, target, policies) in targets {
            for (number, one) in policies.iter().enumerate() {
                let name = format!("{prefix}-{number}");
                objects.push(policy(&name, target.clone(), one));
                names.push(name);
            }
        }
        let manifest = Vec::from_iter(objects.iter().map(Value::to_string)).join("\n---\n");
        let lab = self.lab.in_cluster(cluster);
        lab.apply(&manifest)?;
        let before = self.policies.insert(cluster.id().to_owned(), names.clone());
        for name in before.iter().flatten().filter(|it| !names.contains(it)) {
            lab.delete("authorizationpolicy", &format!("site/{name}"))?;
        }
        Ok(manifest)
    }
}

fn service(service: &Service) -> Value {
    let mut spec =
        json!({"ports": [{"name": "http", "port": service.port, "targetPort": TARGET_PORT}]});
    if service.selects_pod {
        spec["selector"] = json!({"app": "api"});
    }
    if service.is_headless {
        spec["clusterIP"] = "None".into();
    }
    if service.name == "front" {
        spec["type"] = "LoadBalancer".into();
        spec["loadBalancerIP"] = LOAD_BALANCER.into();
        spec["ports"][0]["nodePort"] = NODE_PORT.into();
    }
    let waypoint = if service.has_waypoint { "wp" } else { "none" };
    let labels = json!({"istio.io/use-waypoint": waypoint, "istio.io/global": "true"});
    json!({
        "apiVersion": "v1", "kind": "Service", "spec": spec,
        "metadata": {"namespace": "site", "name": service.name, "labels": labels},
    })
}

fn policy(name: &str, mut spec: Value, policy: &Policy) -> Value {
    spec["action"] = match policy.action {
        Action::Allow => "ALLOW",
        Action::Deny => "DENY",
    }
    .into();
    spec["rules"] = policy.rules.iter().map(rule).collect();
    let annotations = json!({"istio.io/dry-run": policy.is_dry_run.to_string()});
    json!({
        "apiVersion": "security.istio.io/v1", "kind": "AuthorizationPolicy", "spec": spec,
        "metadata": {"namespace": "site", "name": name, "annotations": annotations},
    })
}

fn rule(rule: &Rule) -> Value {
    let source = match rule.source {
        Source::Any => None,
        Source::Namespace(namespace) => Some(json!({"namespaces": [namespace]})),
        Source::NotNamespace(namespace) => Some(json!({"notNamespaces": [namespace]})),
        Source::Principal(caller) => caller.account.map(|account| {
            json!({"principals": [format!("cluster.local/ns/{}/sa/{account}", caller.namespace)]})
        }),
    };
    let mut operation = serde_json::Map::new();
    operation.extend(rule.path.map(|path| ("paths".into(), json!([path]))));
    operation.extend(
        rule.port
            .map(|port| ("ports".into(), json!([port.to_string()]))),
    );

    let mut written = json!({});
    if let Some(source) = source {
        written["from"] = json!([{"source": source}]);
    }
    if !operation.is_empty() {
        written["to"] = json!([{"operation": operation}]);
    }
    written
}
