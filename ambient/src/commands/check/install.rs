// SPDX-License-Identifier: Apache-2.0
//! Checks that each component of the mesh is installed and ready, from its Kubernetes objects. No I/O.

use serde_json::Value;

use super::{Finding, Level};
use crate::client::admin::Error;
use crate::client::ztunnels::Pod;
use crate::commands::waypoint::gateway;
use crate::json::{items, text};

const INGRESS_CLASS: &str = "istio";

/// A component of the install, and the API path of its object.
pub(crate) struct Component {
    category: &'static str,
    pub(crate) path: String,
    /// The label of its pods.
    pub(crate) label: Option<(&'static str, &'static str)>,
    check: fn(&Value) -> Vec<(Level, String)>,
    /// The finding to report if the object does not exist.
    missing: (Level, &'static str),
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
            check: deployment,
            missing: absent,
        },
        Component {
            category: "node agents",
            path: apps("daemonsets", "istio-cni-node"),
            label: Some(("k8s-app", "istio-cni-node")),
            check: daemon_set,
            missing: absent,
        },
        Component {
            category: "ztunnels",
            path: apps("daemonsets", "ztunnel"),
            label: Some(("app", "ztunnel")),
            check: daemon_set,
            missing: absent,
        },
        Component {
            category: "waypoints",
            path: "/apis/gateway.networking.k8s.io/v1/gateways".to_owned(),
            label: None,
            check: waypoints,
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
        let level = match ready {
            0 => Level::Failure,
            ready if ready < pods.len() => Level::Warning,
            _ => Level::Ok,
        };
        let message = format!(
            "{ready} of {} pods are ready ({})",
            pods.len(),
            pods.first()?.image
        );
        Some(Finding::new(self.category, level, message))
    }

    pub(crate) fn check(&self, response: Result<Value, Error>) -> Vec<Finding> {
        let ingress = response.as_ref().map(ingress_gateways).unwrap_or_default();
        let results = match response {
            Ok(object) => (self.check)(&object),
            Err(error) if error.cause.contains("(NotFound)") => {
                let (level, message) = self.missing;
                vec![(level, message.to_owned())]
            }
            Err(error) => vec![(Level::Warning, format!("can't be read: {error}"))],
        };
        let finding = |(level, message)| Finding {
            category: self.category.to_owned(),
            level,
            message,
        };
        results.into_iter().map(finding).chain(ingress).collect()
    }
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

/// The container images, whose tags show the version.
fn images(workload: &Value) -> String {
    let containers = items(&workload["spec"]["template"]["spec"], "containers");
    let names: Vec<String> = containers
        .iter()
        .map(|container| text(&container["image"]))
        .collect();
    names.join(", ")
}

fn deployment(object: &Value) -> Vec<(Level, String)> {
    let desired = object["spec"]["replicas"].as_u64().unwrap_or(1);
    let ready = number(&object["status"]["readyReplicas"]);
    let level = match ready {
        0 => Level::Failure,
        ready if ready < desired => Level::Warning,
        _ => Level::Ok,
    };
    let image = images(object);
    vec![(
        level,
        format!("{ready} of {desired} replicas are ready ({image})"),
    )]
}

fn daemon_set(object: &Value) -> Vec<(Level, String)> {
    let status = &object["status"];
    let desired = number(&status["desiredNumberScheduled"]);
    let (ready, updated) = (
        number(&status["numberReady"]),
        number(&status["updatedNumberScheduled"]),
    );
    let level = match ready {
        0 => Level::Failure,
        ready if ready < desired => Level::Warning,
        _ => Level::Ok,
    };
    let image = images(object);
    let mut results = vec![(
        level,
        format!("ready on {ready} of {desired} nodes ({image})"),
    )];
    if updated < desired {
        let message = format!("{updated} of {desired} nodes have this version");
        results.push((Level::Warning, message));
    }
    results
}

fn waypoints(object: &Value) -> Vec<(Level, String)> {
    let waypoints = gateway::waypoints(object, None);
    let mut results = Vec::new();
    for waypoint in waypoints
        .iter()
        .filter(|waypoint| !gateway::is_programmed(waypoint))
    {
        let (namespace, name) = (gateway::namespace(waypoint), gateway::name(waypoint));
        let message = format!(
            "{namespace}/{name} is not ready: ambient waypoint status {name} -n {namespace}"
        );
        results.push((Level::Warning, message));
    }
    if results.is_empty() {
        results.push((Level::Ok, format!("{} are ready", waypoints.len())));
    }
    results
}

/// One finding for each ingress gateway in a list of Gateways.
fn ingress_gateways(list: &Value) -> Vec<Finding> {
    let check = |gateway: &Value| {
        let name = format!("{}/{}", gateway::namespace(gateway), gateway::name(gateway));
        let (level, message) = if gateway::is_programmed(gateway) {
            let address = text(&gateway["status"]["addresses"][0]["value"]);
            (Level::Ok, format!("{name} is ready at {address}"))
        } else {
            let [.., reason, message] = gateway::condition(gateway, "Programmed");
            (
                Level::Warning,
                format!("{name} is not ready: {reason}: {message}"),
            )
        };
        Finding::new("ingress gateways", level, message)
    };
    let gateways = items(list, "items").into_iter();
    gateways
        .filter(|gateway| gateway["spec"]["gatewayClassName"] == INGRESS_CLASS)
        .map(check)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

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
        let findings = component.check(response);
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
            (Level::Warning, "ready on 2 of 3 nodes (i:1)"),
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
    fn ingress_gateways_are_reported_apart_from_waypoints() {
        let ingress = |name: &str, status: &str| {
            let condition = json!({"type": "Programmed", "status": status, "reason": "Pending", "message": "no pod"});
            json!({
                "metadata": {"namespace": "shop", "name": name}, "spec": {"gatewayClassName": "istio"},
                "status": {"addresses": [{"value": "192.0.2.1"}], "conditions": [condition]},
            })
        };
        let [.., gateways] = components("istio-system", str::to_owned);
        let findings = gateways.check(Ok(
            json!({"items": [ingress("a", "True"), ingress("b", "False")]}),
        ));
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
