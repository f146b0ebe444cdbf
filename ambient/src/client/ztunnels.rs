// SPDX-License-Identifier: Apache-2.0
//! Discovers and queries ztunnels: those of a cluster, through its API server and port-forwards, or those at given
//! addresses. The control plane, node agents and waypoints are reached in the same way.

use std::sync::OnceLock;

use clap::Args;

use crate::client::admin::{AdminRequest, Error};
use crate::client::kubectl::{Cluster, name};
use crate::client::port::Port;
use crate::client::response::{self, Response};
use crate::kubernetes::{self, Object};

pub(crate) const ADMIN_PORT: u16 = 15000;
pub(crate) const ISTIOD_ADMIN_PORT: u16 = 8080;
pub(crate) const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";
/// The revision of an install beside Istio.
pub(crate) const SIDE_BY_SIDE_REVISION: &str = "culvert";
const MAX_CONCURRENT_QUERIES: usize = 16;

#[derive(Debug, Args)]
pub(crate) struct Ztunnels {
    /// Admin address of a ztunnel to query instead of a cluster's; may be repeated
    #[arg(long, value_name = "HOST:PORT")]
    pub(super) ztunnel: Vec<String>,
    /// Only query the ztunnel on this node
    #[arg(long, value_parser = name)]
    pub(crate) node: Option<String>,
    /// The namespace of the mesh's components
    #[arg(long, value_parser = name, default_value = "istio-system")]
    pub(crate) system_namespace: String,
    /// The revision of the install. Default: culvert if the Deployment istiod-culvert exists, else default
    #[arg(long, value_parser = name)]
    revision: Option<String>,
    #[arg(skip)]
    is_side_by_side: OnceLock<bool>,
    #[command(flatten)]
    pub(crate) cluster: Cluster,
}

/// The result of a query to one pod or address.
pub(crate) struct QueryResult<T> {
    pub(crate) target: String,
    pub(crate) result: Result<T, Error>,
}

impl Ztunnels {
    /// The mesh components of a cluster, on all nodes.
    pub(crate) fn of_cluster(
        cluster: Cluster,
        system_namespace: String,
        revision: Option<String>,
    ) -> Self {
        Self {
            ztunnel: Vec::new(),
            node: None,
            system_namespace,
            revision,
            is_side_by_side: OnceLock::new(),
            cluster,
        }
    }

    /// Whether the ztunnels are discovered in a cluster, rather than given by address.
    pub(crate) fn uses_cluster(&self) -> bool {
        self.ztunnel.is_empty()
    }

    /// None for the default revision.
    pub(crate) fn revision(&self) -> Option<&str> {
        let is_side_by_side = || {
            let namespace = &self.system_namespace;
            let deployments = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
            let path = format!("{deployments}/istiod-{SIDE_BY_SIDE_REVISION}");
            self.cluster.get::<Object>(&path).is_ok()
        };
        match self.revision.as_deref() {
            Some(revision) => Some(revision).filter(|revision| *revision != "default"),
            None => (*self.is_side_by_side.get_or_init(is_side_by_side))
                .then_some(SIDE_BY_SIDE_REVISION),
        }
    }

    /// The object name of a component in this revision.
    pub(crate) fn name_of(&self, component: &str) -> String {
        match self.revision() {
            Some(revision) => format!("{component}-{revision}"),
            None => component.to_owned(),
        }
    }

    /// The API path that lists a component's pods. The control planes of all revisions have the same `app` label.
    fn pods_path(&self, key: &str, component: &str) -> String {
        let namespace = &self.system_namespace;
        match self.revision() {
            Some(revision) if component == "istiod" => {
                format!(
                    "{},istio.io/rev%3D{revision}",
                    selector_path(namespace, (key, component))
                )
            }
            _ => selector_path(namespace, (key, &self.name_of(component))),
        }
    }

    /// Queries each ztunnel's admin port. The results are ordered by node.
    ///
    /// # Errors
    /// The ztunnel pods cannot be listed, or there are none.
    pub(crate) fn query<T: Response>(
        &self,
        request: AdminRequest<'_>,
    ) -> Result<Vec<QueryResult<T>>, Error> {
        if !self.uses_cluster() {
            return Ok(concurrently(&self.ztunnel, |address| QueryResult {
                target: address.clone(),
                result: response::query(address, request),
            }));
        }
        let pods = self.running("ztunnel", self.node.as_deref())?;
        Ok(self.query_each(&pods, ADMIN_PORT, request))
    }

    /// The response of the first ztunnel that answers.
    pub(crate) fn query_any<T: Response>(&self, request: AdminRequest<'_>) -> Option<T> {
        if !self.uses_cluster() {
            return self
                .ztunnel
                .iter()
                .find_map(|address| response::query(address, request).ok());
        }
        let pods = self.running("ztunnel", self.node.as_deref()).ok()?;
        pods.chunks(1)
            .find_map(|pod| self.query_each(pod, ADMIN_PORT, request).pop()?.result.ok())
    }

    /// Queries a waypoint: the one at HOST:PORT, or each pod of the cluster's NAMESPACE/NAME.
    ///
    /// # Errors
    /// No pod of the waypoint is found, or it is an ingress gateway.
    pub(crate) fn query_waypoint<T: Response>(
        &self,
        waypoint: &str,
        request: AdminRequest<'_>,
    ) -> Result<Vec<QueryResult<T>>, Error> {
        let Some((namespace, gateway)) = waypoint.split_once('/') else {
            return Ok(vec![QueryResult {
                target: waypoint.to_owned(),
                result: response::query(waypoint, request),
            }]);
        };
        let failed = |cause| Error {
            target: format!("waypoint {waypoint}"),
            cause,
        };
        name(namespace).and(name(gateway)).map_err(failed)?;
        let list = self
            .cluster
            .items(&selector_path(namespace, (GATEWAY_NAME, gateway)))?;
        if list.iter().any(runs_ingress_gateway) {
            return Err(failed(
                "it is an ingress gateway, not a waypoint".to_owned(),
            ));
        }
        let pods = pods(&list, None);
        if pods.is_empty() {
            return Err(failed("it has no pod".to_owned()));
        }
        Ok(self.query_each(&pods, ADMIN_PORT, request))
    }

    /// Whether the pod NAMESPACE/NAME is known to run an ingress gateway.
    pub(crate) fn is_ingress_gateway(&self, pod: &str) -> bool {
        let Some((namespace, pod)) = pod.split_once('/') else {
            return false;
        };
        let path = format!("/api/v1/namespaces/{namespace}/pods/{pod}");
        self.uses_cluster()
            && name(namespace).and(name(pod)).is_ok()
            && self
                .cluster
                .get(&path)
                .is_ok_and(|pod| runs_ingress_gateway(&pod))
    }

    /// The mesh's own pods that are not terminating. `--node` filters the agents and ztunnels.
    pub(crate) fn mesh_pods(&self) -> Result<MeshPods, Error> {
        let active = |(key, component), node| -> Result<Vec<Pod>, Error> {
            let mut pods = pods(&self.cluster.items(&self.pods_path(key, component))?, node);
            pods.retain(|pod| !pod.is_terminating);
            Ok(pods)
        };
        Ok(MeshPods {
            replicas: active(("app", "istiod"), None)?,
            agents: active(("k8s-app", "istio-cni-node"), self.node.as_deref())?,
            ztunnels: active(("app", "ztunnel"), self.node.as_deref())?,
        })
    }

    /// A component's pods that no Deployment or DaemonSet owns, as in the lab.
    pub(crate) fn bare_pods(&self, (key, component): (&str, &str)) -> Vec<Pod> {
        let listed = self.cluster.items(&self.pods_path(key, component));
        let mut pods = pods(&listed.unwrap_or_default(), None);
        pods.retain(|pod| pod.is_bare && !pod.is_terminating);
        pods
    }

    pub(crate) fn query_each<T: Response>(
        &self,
        pods: &[Pod],
        port: u16,
        request: AdminRequest<'_>,
    ) -> Vec<QueryResult<T>> {
        concurrently(pods, |pod| {
            pod.query_result(self.query_pod(pod, port, request))
        })
    }

    /// Runs a command in each pod and parses its JSON output.
    pub(crate) fn exec_each<T: Response>(
        &self,
        pods: &[Pod],
        command: &[&str],
    ) -> Vec<QueryResult<T>> {
        concurrently(pods, |pod| {
            pod.query_result(self.cluster.exec(&pod.namespace, &pod.name, command))
        })
    }

    /// Queries the cluster's control plane. Replicas are equivalent, so the first response is returned.
    ///
    /// # Errors
    /// There is no replica, or all fail; then the last error is returned.
    pub(crate) fn query_istiod<T: Response>(&self, request: AdminRequest<'_>) -> Result<T, Error> {
        let pods = self.running("istiod", None)?;
        let mut last_error = None;
        for pod in &pods {
            match self.query_pod(pod, ISTIOD_ADMIN_PORT, request) {
                Ok(response) => return Ok(response),
                Err(error) => last_error = Some(error),
            }
        }
        Err(last_error.expect("there is at least one pod"))
    }

    /// Lists the pods of a mesh component. Fails if there are none.
    pub(super) fn running(&self, app: &str, node: Option<&str>) -> Result<Vec<Pod>, Error> {
        let path = self.pods_path("app", app);
        let list = self.cluster.items(&path)?;
        let pods = pods(&list, node);
        if pods.is_empty() {
            let location = node.map(|node| format!(" on node {node}"));
            return Err(Error {
                target: path,
                cause: format!("no {app} runs{}", location.unwrap_or_default()),
            });
        }
        Ok(pods)
    }

    fn query_pod<T: Response>(
        &self,
        pod: &Pod,
        port: u16,
        request: AdminRequest<'_>,
    ) -> Result<T, Error> {
        if pod.phase != "Running" {
            return Err(Error {
                target: format!("pod {}", pod.name),
                cause: format!("it is {}", pod.phase),
            });
        }
        Port::of_pod(&self.cluster, &pod.namespace, &pod.name, port).json(request)
    }
}

pub(crate) struct MeshPods {
    /// Control plane replicas.
    pub(crate) replicas: Vec<Pod>,
    pub(crate) agents: Vec<Pod>,
    pub(crate) ztunnels: Vec<Pod>,
}

#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Pod {
    pub(crate) node: String,
    pub(crate) namespace: String,
    pub(crate) name: String,
    pub(crate) phase: String,
    pub(crate) image: String,
    pub(crate) pull_secrets: Vec<String>,
    pub(crate) is_terminating: bool,
    pub(crate) is_ready: bool,
    /// No Deployment or DaemonSet owns it.
    pub(crate) is_bare: bool,
    /// Of its first container, those with a literal value.
    pub(crate) variables: std::collections::BTreeMap<String, String>,
}

impl MeshPods {
    /// A setting of the node agents.
    pub(crate) fn agent_variable(&self, name: &str) -> Option<&str> {
        self.agents.first()?.variables.get(name).map(String::as_str)
    }

    /// A setting of the control plane.
    pub(crate) fn control_variable(&self, name: &str) -> Option<&str> {
        let replica = self.replicas.first()?;
        replica.variables.get(name).map(String::as_str)
    }
}

impl Pod {
    fn query_result<T>(&self, result: Result<T, Error>) -> QueryResult<T> {
        QueryResult {
            target: format!("{} ({})", self.node, self.name),
            result,
        }
    }
}

pub(crate) const CONFIG_DUMP: AdminRequest<'_> = AdminRequest::Get("/config_dump");

/// The API path that lists the pods with a label.
fn selector_path(namespace: &str, (key, value): (&str, &str)) -> String {
    format!("/api/v1/namespaces/{namespace}/pods?labelSelector={key}%3D{value}")
}

pub(super) fn runs_ingress_gateway(pod: &kubernetes::Pod) -> bool {
    let mut containers = pod.spec.containers.iter();
    containers.any(|container| container.variable("PROXY_MODE") == Some("gateway"))
}

/// Summarizes the pods, optionally filtered by node, and sorts them by node.
fn pods(list: &[kubernetes::Pod], node: Option<&str>) -> Vec<Pod> {
    let found = list.iter().map(|pod| Pod {
        node: pod.spec.node_name.clone(),
        namespace: pod.metadata.namespace.clone(),
        name: pod.metadata.name.clone(),
        phase: pod.status.phase.clone(),
        image: (pod.spec.containers.first()).map_or_else(String::new, |main| main.image.clone()),
        pull_secrets: pod
            .spec
            .image_pull_secrets
            .iter()
            .map(|secret| secret.name.clone())
            .collect(),
        is_terminating: pod.metadata.deletion_timestamp.is_some(),
        is_ready: pod.is_ready(),
        is_bare: pod.metadata.owner_references.is_empty(),
        variables: (pod.spec.containers.iter().take(1))
            .flat_map(|main| &main.env)
            .filter_map(|variable| Some((variable.name.clone(), variable.value.clone()?)))
            .collect(),
    });
    let mut pods: Vec<Pod> = found
        .filter(|pod| node.is_none_or(|node| pod.node == node))
        .collect();
    pods.sort();
    pods
}

/// Runs a blocking query for each target, and returns the results in the same order.
pub(crate) fn concurrently<T: Sync, R: Send>(
    targets: &[T],
    query: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let query = &query;
    let mut results = Vec::new();
    for chunk in targets.chunks(MAX_CONCURRENT_QUERIES) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = chunk
                .iter()
                .map(|target| scope.spawn(move || query(target)))
                .collect();
            let joined = threads.into_iter().map(|thread| thread.join());
            results.extend(joined.map(|result| result.expect("a query thread does not panic")));
        });
    }
    results
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_are_sorted_and_optionally_filtered_by_node() {
        let pod = |node: &str, name: &str| {
            json!({
                "metadata": {"name": name}, "spec": {"nodeName": node}, "status": {"phase": "Running"},
            })
        };
        let list = [pod("b", "z-1"), pod("a", "z-2"), pod("b", "z-0")].map(crate::json::typed);
        let names = |node| -> Vec<String> {
            let pods = pods(&list, node).into_iter();
            pods.map(|pod| pod.name).collect()
        };
        assert_eq!(names(None), ["z-2", "z-0", "z-1"]);
        assert_eq!(names(Some("b")), ["z-0", "z-1"]);
        assert_eq!(names(Some("c")), [""; 0]);
    }

    #[test]
    fn concurrent_results_keep_the_order_of_their_targets() {
        let targets: Vec<usize> = (0..MAX_CONCURRENT_QUERIES * 2 + 1).collect();
        let results = concurrently(&targets, |number| QueryResult {
            target: number.to_string(),
            result: Ok(json!(number)),
        });
        let numbers: Vec<_> = results
            .into_iter()
            .map(|entry| entry.result.unwrap())
            .collect();
        assert_eq!(json!(numbers), json!(targets));
    }
}
