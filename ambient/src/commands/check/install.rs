// SPDX-License-Identifier: Apache-2.0
//! Checks that each component of the mesh is installed and ready, from its Kubernetes objects. No I/O.

use super::{Finding, Level};
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::client::ztunnels::Pod;
use crate::commands::waypoint::gateway;
use crate::kubernetes::{Controller, Gateway, Metadata};

const INGRESS_CLASS: &str = "istio";
const WAYPOINT_DEPLOYMENTS: &str =
    "/apis/apps/v1/deployments?labelSelector=gateway.istio.io/managed%3Distio.io-mesh-controller";
const MAX_NAMED_WAYPOINTS: usize = 5;

/// What `scripts/cluster` puts into the tag of unoptimized images.
const EVALUATION_TAG: &str = "-evaluation.";

/// A component of the install, and the API path of its object.
pub(crate) struct Component {
    category: &'static str,
    pub(crate) path: String,
    /// The label of its pods.
    pub(crate) label: Option<(&'static str, &'static str)>,
    kind: Kind,
    /// The finding to report if the object does not exist.
    missing: (Level, &'static str),
}

/// What is at a component's API path.
enum Kind {
    Deployment,
    DaemonSet,
    Gateways,
}

/// The components in `namespace`. `name_of` maps a component to its object name in this revision.
pub(crate) fn components(namespace: &str, name_of: impl Fn(&str) -> String) -> [Component; 4] {
    let apps = |kind: &str, name: &str| {
        format!(
            "/apis/apps/v1/namespaces/{namespace}/{kind}/{}",
            name_of(name)
        )
    };
    let absent = (Level::Failure, "is not installed");
    [
        Component {
            category: "control plane",
            path: apps("deployments", "istiod"),
            label: Some(("app", "istiod")),
            kind: Kind::Deployment,
            missing: absent,
        },
        Component {
            category: "node agents",
            path: apps("daemonsets", "istio-cni-node"),
            label: Some(("k8s-app", "istio-cni-node")),
            kind: Kind::DaemonSet,
            missing: absent,
        },
        Component {
            category: "ztunnels",
            path: apps("daemonsets", "ztunnel"),
            label: Some(("app", "ztunnel")),
            kind: Kind::DaemonSet,
            missing: absent,
        },
        Component {
            category: "waypoints",
            path: "/apis/gateway.networking.k8s.io/v1/gateways".to_owned(),
            label: None,
            kind: Kind::Gateways,
            missing: (
                Level::Warning,
                "the cluster has no Gateway API: waypoints cannot be created",
            ),
        },
    ]
}

impl Component {
    /// Checks a component that runs as pods without a Deployment or DaemonSet. `None` if there are no pods.
    pub(crate) fn check_bare(&self, pods: &[Pod]) -> Option<Finding> {
        let ready = pods.iter().filter(|pod| pod.is_ready).count();
        let level = readiness(ready as u64, pods.len() as u64);
        let message = format!(
            "{ready} of {} pods are ready ({})",
            pods.len(),
            pods.first()?.image
        );
        Some(Finding::new(self.category, level, message))
    }

    /// Reads the component's object and checks it.
    pub(crate) fn read(&self, cluster: &Cluster) -> Result<Vec<Finding>, Error> {
        Ok(match self.kind {
            Kind::Deployment => deployment(self.category, &cluster.get(&self.path)?),
            Kind::DaemonSet => daemon_set(self.category, &cluster.get(&self.path)?),
            Kind::Gateways => {
                let mut findings = gateways(self.category, &cluster.items(&self.path)?);
                let single = single_pods(
                    self.category,
                    &cluster.items(WAYPOINT_DEPLOYMENTS).unwrap_or_default(),
                );
                findings.splice(0..0, single);
                findings
            }
        })
    }

    /// The findings of [`Self::read`], or one for its error.
    pub(crate) fn findings(&self, checked: Result<Vec<Finding>, Error>) -> Vec<Finding> {
        let (level, message) = match checked {
            Ok(findings) => return findings,
            Err(error) if error.cause.contains("(NotFound)") => {
                (self.missing.0, self.missing.1.to_owned())
            }
            Err(error) => (Level::Warning, format!("can't be read: {error}")),
        };
        vec![Finding::new(self.category, level, message)]
    }
}

fn readiness(ready: u64, desired: u64) -> Level {
    match ready {
        0 => Level::Failure,
        ready if ready < desired => Level::Warning,
        _ => Level::Ok,
    }
}

/// The container images, whose tags show the version.
fn images(controller: &Controller) -> String {
    let containers = controller.spec.template.spec.containers.iter();
    Vec::from_iter(containers.map(|container| &*container.image)).join(", ")
}

fn deployment(category: &str, object: &Controller) -> Vec<Finding> {
    let desired = object.spec.replicas.unwrap_or(1);
    let ready = object.status.ready_replicas;
    let message = format!(
        "{ready} of {desired} replicas are ready ({})",
        images(object)
    );
    let mut findings = vec![Finding::new(category, readiness(ready, desired), message)];

    // All images of an install have one tag, so only the control plane reports it.
    let is_evaluation = |image: &str| {
        let name = image.rsplit('/').next().unwrap_or_default();
        name.contains(EVALUATION_TAG)
    };
    let mut containers = object.spec.template.spec.containers.iter();
    if containers.any(|container| is_evaluation(&container.image)) {
        let message = "this is an evaluation build, which is slow; to replace it, repeat your `scripts/cluster` command with --optimized";
        findings.push(Finding::new(category, Level::Warning, message.to_owned()));
    }
    findings
}

fn daemon_set(category: &str, object: &Controller) -> Vec<Finding> {
    let desired = object.status.desired_number_scheduled;
    let ready = object.status.number_ready;
    let message = format!("ready on {ready} of {desired} nodes ({})", images(object));
    // No other node's pod can stand in for a missing one.
    let level = if ready < desired {
        Level::Failure
    } else {
        readiness(ready, desired)
    };
    let mut findings = vec![Finding::new(category, level, message)];

    let updated = object.status.updated_number_scheduled;
    if updated < desired {
        let message = format!("{updated} of {desired} nodes have this version");
        findings.push(Finding::new(category, Level::Warning, message));
    }
    findings
}

/// The findings on the waypoints, then one for each ingress gateway.
fn gateways(category: &str, list: &[Gateway]) -> Vec<Finding> {
    let mut waypoints = Vec::from_iter(list.iter().filter(|object| gateway::is_waypoint(object)));
    waypoints.sort_by_key(|waypoint| (&waypoint.metadata.namespace, &waypoint.metadata.name));

    let mut findings = Vec::new();
    for waypoint in &waypoints {
        if !gateway::is_programmed(waypoint) {
            let Metadata {
                namespace, name, ..
            } = &waypoint.metadata;
            let message = format!(
                "{namespace}/{name} is not ready: ambient waypoint status {name} -n {namespace}"
            );
            findings.push(Finding::new(category, Level::Warning, message));
        }
    }
    if findings.is_empty() {
        let message = format!("{} are ready", waypoints.len());
        findings.push(Finding::new(category, Level::Ok, message));
    }

    let is_ingress = |object: &&Gateway| object.spec.gateway_class_name == INGRESS_CLASS;
    findings.extend(list.iter().filter(is_ingress).map(ingress_gateway));
    findings
}

/// One warning for all waypoints that have a single pod.
fn single_pods(category: &str, deployments: &[Controller]) -> Option<Finding> {
    let single = deployments
        .iter()
        .filter(|deployment| deployment.spec.replicas.unwrap_or(1) == 1);
    let mut names = Vec::from_iter(single.map(|deployment| deployment.metadata.full_name()));
    if names.len() > MAX_NAMED_WAYPOINTS {
        let omitted = names.split_off(MAX_NAMED_WAYPOINTS).len();
        names.push(format!("and {omitted} more"));
    }

    let message = format!(
        "a single pod serves {}, so calls fail while it moves; the chart value gatewayClasses.istio-waypoint.deployment.spec.replicas=2 changes that for all",
        names.join(", ")
    );
    (!names.is_empty()).then(|| Finding::new(category, Level::Warning, message))
}

fn ingress_gateway(object: &Gateway) -> Finding {
    let name = object.metadata.full_name();
    let (level, message) = if gateway::is_programmed(object) {
        let address = object.status.addresses.first();
        let address = address.map_or("", |address| &address.value);
        (Level::Ok, format!("{name} is ready at {address}"))
    } else {
        let [.., reason, message] = gateway::condition(object, "Programmed");
        (
            Level::Warning,
            format!("{name} is not ready: {reason}: {message}"),
        )
    };
    Finding::new("ingress gateways", level, message)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::json::typed;

    fn check(category: &str, response: Result<Value, &str>, expected: &[(Level, &str)]) {
        let components = components("istio-system", str::to_owned);
        let component = components
            .iter()
            .find(|component| component.category == category)
            .unwrap();
        let response = response.map_err(|cause| Error {
            target: component.path.clone(),
            cause: cause.to_owned(),
        });
        let findings = component.findings(response.map(|json| match component.kind {
            Kind::Deployment => deployment(category, &typed(json)),
            Kind::DaemonSet => daemon_set(category, &typed(json)),
            Kind::Gateways => gateways(category, &typed::<Vec<_>>(&json["items"])),
        }));
        let findings: Vec<_> = findings
            .iter()
            .map(|finding| (finding.level, finding.message.as_str()))
            .collect();
        assert_eq!(findings, expected);
    }

    #[test]
    fn missing_or_unready_components_are_reported_by_severity() {
        let template = json!({"spec": {"containers": [{"image": "i:1"}]}});
        let istiod = |ready| {
            json!({
                "spec": {"replicas": 2, "template": template}, "status": {"readyReplicas": ready},
            })
        };
        for (ready, level) in [(2, Level::Ok), (1, Level::Warning), (0, Level::Failure)] {
            let message = format!("{ready} of 2 replicas are ready (i:1)");
            check("control plane", Ok(istiod(ready)), &[(level, &message)]);
        }
        let daemon_set = |ready, updated| {
            json!({
                "spec": {"template": template},
                "status": {"desiredNumberScheduled": 3, "numberReady": ready, "updatedNumberScheduled": updated},
            })
        };
        let (all_ready, some_ready, none_ready) = (
            (Level::Ok, "ready on 3 of 3 nodes (i:1)"),
            (Level::Failure, "ready on 2 of 3 nodes (i:1)"),
            (Level::Failure, "ready on 0 of 3 nodes (i:1)"),
        );
        check("ztunnels", Ok(daemon_set(3, 3)), &[all_ready]);
        check("node agents", Ok(daemon_set(0, 3)), &[none_ready]);
        let old = (Level::Warning, "1 of 3 nodes have this version");
        check("ztunnels", Ok(daemon_set(2, 1)), &[some_ready, old]);
        let not_found = Err("Error from server (NotFound): daemonsets.apps \"ztunnel\" not found");
        check(
            "ztunnels",
            not_found,
            &[(Level::Failure, "is not installed")],
        );
        let all = components("istio-system", str::to_owned);
        let message = format!("can't be read: {}: forbidden", all[0].path);
        check(
            "control plane",
            Err("forbidden"),
            &[(Level::Warning, &message)],
        );
    }

    #[test]
    fn the_tag_of_an_evaluation_build_gets_a_warning() {
        let levels = |image| {
            let template = json!({"spec": {"containers": [{"image": image}]}});
            let object = json!({"spec": {"template": template}, "status": {"readyReplicas": 1}});
            Vec::from_iter(
                deployment("", &typed(object))
                    .iter()
                    .map(|finding| finding.level),
            )
        };
        assert_eq!(
            levels("r.test/i:1.0.0-evaluation.1a"),
            [Level::Ok, Level::Warning]
        );
        assert_eq!(levels("r-evaluation.test/i:1.0.0-1a"), [Level::Ok]);
    }

    #[test]
    fn only_a_waypoint_with_a_single_pod_gets_a_warning() {
        let deployment = |name, replicas| {
            typed(
                json!({"metadata": {"namespace": "shop", "name": name}, "spec": {"replicas": replicas}}),
            )
        };
        assert_eq!(single_pods("", &[deployment("a", 2)]), None);
        let warning = single_pods("", &[deployment("a", 2), deployment("b", 1)]).unwrap();
        assert!(
            warning
                .message
                .starts_with("a single pod serves shop/b, so"),
            "{warning:?}"
        );
    }

    #[test]
    fn ingress_gateways_are_reported_apart_from_waypoints() {
        let ingress = |name: &str, status: &str| {
            let condition = json!({"type": "Programmed", "status": status, "reason": "Pending", "message": "no pod"});
            json!({
                "metadata": {"namespace": "shop", "name": name}, "spec": {"gatewayClassName": "istio"},
                "status": {"addresses": [{"value": "192.0.2.1"}], "conditions": [condition]},
            })
        };
        let findings = gateways(
            "waypoints",
            &[ingress("a", "True"), ingress("b", "False")].map(typed),
        );
        assert_eq!(
            crate::commands::check::table(&findings),
            "waypoints\n  ok    0 are ready\n\
             ingress gateways\n  ok    shop/a is ready at 192.0.2.1\n  warn  shop/b is not ready: Pending: no pod\n"
        );
    }

    #[test]
    fn waypoints_that_are_not_programmed_are_reported() {
        let waypoint = |name: &str, status: &str| {
            let mut gateway = gateway::object("shop", name, None, None);
            gateway["status"]["conditions"] = json!([{"type": "Programmed", "status": status}]);
            gateway
        };
        let list = |status| Ok(json!({"items": [waypoint("a", "True"), waypoint("b", status)]}));
        check("waypoints", list("True"), &[(Level::Ok, "2 are ready")]);
        let message = "shop/b is not ready: ambient waypoint status b -n shop";
        check("waypoints", list("False"), &[(Level::Warning, message)]);
    }
}
