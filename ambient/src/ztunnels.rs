// SPDX-License-Identifier: Apache-2.0
//! Which ztunnels are asked, and their answers: those of a cluster, found and reached through its API server, or those at
//! addresses that somebody names. The control plane, agents and waypoints are reached in the same way.

use std::sync::OnceLock;

use clap::Args;
use serde_json::Value;

use crate::admin::{self, Error, Question};
use crate::kubectl::{Cluster, name};
use crate::ps::{items, text};

const ADMIN_PORT: u16 = 15000;
pub(crate) const ISTIOD_ADMIN_PORT: u16 = 8080;
const GATEWAY_NAME: &str = "gateway.networking.k8s.io/gateway-name";
/// The revision of an install beside Istio.
pub(crate) const SIDE_BY_SIDE_REVISION: &str = "culvert";
/// As many are asked at once.
const AT_ONCE: usize = 16;

#[derive(Debug, Args)]
pub(crate) struct Ztunnels {
    /// Admin address of a ztunnel, HOST:PORT, instead of a cluster's; may be given again
    #[arg(long, value_name = "HOST:PORT")]
    ztunnel: Vec<String>,
    /// The ztunnel of this node alone
    #[arg(long, value_parser = name)]
    node: Option<String>,
    /// Where the mesh's own programs run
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

/// What one of them says.
pub(crate) struct Answer {
    pub(crate) who: String,
    pub(crate) said: Result<Value, Error>,
}

impl Ztunnels {
    /// Whether a cluster says which they are.
    pub(crate) fn of_cluster(&self) -> bool {
        self.ztunnel.is_empty()
    }

    /// None for the default revision.
    fn revision(&self) -> Option<&str> {
        let is_side_by_side = || {
            let namespace = &self.system_namespace;
            let deployments = format!("/apis/apps/v1/namespaces/{namespace}/deployments");
            let path = format!("{deployments}/istiod-{SIDE_BY_SIDE_REVISION}");
            self.cluster.get(&path).is_ok()
        };
        match self.revision.as_deref() {
            Some(revision) => Some(revision).filter(|revision| *revision != "default"),
            None => (*self.is_side_by_side.get_or_init(is_side_by_side))
                .then_some(SIDE_BY_SIDE_REVISION),
        }
    }

    /// The name that a part of the mesh has in this revision.
    pub(crate) fn name_of(&self, part: &str) -> String {
        match self.revision() {
            Some(revision) => format!("{part}-{revision}"),
            None => part.to_owned(),
        }
    }

    /// Where the API server lists the pods of a part. All revisions' control planes have the same `app` label.
    fn pods_of(&self, key: &str, part: &str) -> String {
        let namespace = &self.system_namespace;
        match self.revision() {
            Some(revision) if part == "istiod" => {
                format!("{},istio.io/rev%3D{revision}", list(namespace, (key, part)))
            }
            _ => list(namespace, (key, &self.name_of(part))),
        }
    }

    /// What their admin ports answer, in the order of the nodes.
    ///
    /// # Errors
    /// Nobody can say which ztunnels there are, or there is none.
    pub(crate) fn ask(&self, question: Question<'_>) -> Result<Vec<Answer>, Error> {
        if !self.of_cluster() {
            return Ok(at_once(&self.ztunnel, |address| Answer {
                who: address.clone(),
                said: admin::ask(address, question),
            }));
        }
        let pods = self.running("ztunnel", self.node.as_deref())?;
        Ok(self.ask_each(&pods, ADMIN_PORT, question))
    }

    /// What a waypoint answers: the one at HOST:PORT, or each instance of the cluster's NAMESPACE/NAME.
    ///
    /// # Errors
    /// No instance of it can be found.
    pub(crate) fn ask_waypoint(
        &self,
        waypoint: &str,
        question: Question<'_>,
    ) -> Result<Vec<Answer>, Error> {
        let Some((namespace, gateway)) = waypoint.split_once('/') else {
            return Ok(vec![Answer {
                who: waypoint.to_owned(),
                said: admin::ask(waypoint, question),
            }]);
        };
        let failed = |cause| Error {
            asked: format!("waypoint {waypoint}"),
            cause,
        };
        name(namespace).and(name(gateway)).map_err(failed)?;
        let found = self
            .cluster
            .get(&list(namespace, (GATEWAY_NAME, gateway)))?;
        let pods = pods(&found, None);
        if pods.is_empty() {
            return Err(failed("it has no pod".to_owned()));
        }
        Ok(self.ask_each(&pods, ADMIN_PORT, question))
    }

    /// The mesh's own pods that are not on their way out; of agents and ztunnels those of the node that is asked for.
    pub(crate) fn own_pods(&self) -> Result<OwnPods, Error> {
        let staying = |(key, part), node| -> Result<Vec<Pod>, Error> {
            let mut pods = pods(&self.cluster.get(&self.pods_of(key, part))?, node);
            pods.retain(|pod| !pod.leaves);
            Ok(pods)
        };
        Ok(OwnPods {
            replicas: staying(("app", "istiod"), None)?,
            agents: staying(("k8s-app", "istio-cni-node"), self.node.as_deref())?,
            ztunnels: staying(("app", "ztunnel"), self.node.as_deref())?,
        })
    }

    /// The pods of a part that no Deployment or DaemonSet owns, as in the lab.
    pub(crate) fn bare_pods(&self, (key, part): (&str, &str)) -> Vec<Pod> {
        let listed = self.cluster.get(&self.pods_of(key, part));
        let mut pods = pods(&listed.unwrap_or_default(), None);
        pods.retain(|pod| pod.is_bare && !pod.leaves);
        pods
    }

    pub(crate) fn ask_each(&self, pods: &[Pod], port: u16, question: Question<'_>) -> Vec<Answer> {
        at_once(pods, |pod| pod.answer(self.ask_pod(pod, port, question)))
    }

    /// What a command prints in each of these.
    pub(crate) fn run_in_each(&self, pods: &[Pod], command: &[&str]) -> Vec<Answer> {
        at_once(pods, |pod| {
            pod.answer(self.cluster.exec(&pod.namespace, &pod.name, command))
        })
    }

    /// What the cluster's control plane answers, of which any replica knows the same.
    ///
    /// # Errors
    /// There is none, or none that answers: the last one's reason.
    pub(crate) fn ask_istiod(&self, question: Question<'_>) -> Result<Value, Error> {
        let pods = self.running("istiod", None)?;
        let mut said = None;
        for pod in &pods {
            match self.ask_pod(pod, ISTIOD_ADMIN_PORT, question) {
                Ok(answer) => return Ok(answer),
                Err(error) => said = Some(error),
            }
        }
        Err(said.expect("there is one at least"))
    }

    /// The pods of one of the mesh's own programs.
    fn running(&self, app: &str, node: Option<&str>) -> Result<Vec<Pod>, Error> {
        let list = self.pods_of("app", app);
        let found = self.cluster.get(&list)?;
        let pods = pods(&found, node);
        if pods.is_empty() {
            let on = node.map(|node| format!(" on node {node}"));
            return Err(Error {
                asked: list,
                cause: format!("no {app} runs{}", on.unwrap_or_default()),
            });
        }
        Ok(pods)
    }

    fn ask_pod(&self, pod: &Pod, port: u16, question: Question<'_>) -> Result<Value, Error> {
        if pod.phase != "Running" {
            return Err(Error {
                asked: format!("pod {}", pod.name),
                cause: format!("it is {}", pod.phase),
            });
        }
        let way = self.cluster.forward(&pod.namespace, &pod.name, port)?;
        admin::ask(&way.address, question)
    }
}

pub(crate) struct OwnPods {
    /// Of the control plane.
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
    pub(crate) leaves: bool,
    pub(crate) is_ready: bool,
    /// No Deployment or DaemonSet owns it.
    pub(crate) is_bare: bool,
}

impl Pod {
    fn answer(&self, said: Result<Value, Error>) -> Answer {
        Answer {
            who: format!("{} ({})", self.node, self.name),
            said,
        }
    }
}

/// Where the API server lists the pods with a label.
fn list(namespace: &str, (key, value): (&str, &str)) -> String {
    format!("/api/v1/namespaces/{namespace}/pods?labelSelector={key}%3D{value}")
}

/// Those of a list that are on this node, or on any.
fn pods(list: &Value, node: Option<&str>) -> Vec<Pod> {
    let items = items(list, "items");
    let found = items.into_iter().map(|pod| Pod {
        node: text(&pod["spec"]["nodeName"]),
        namespace: text(&pod["metadata"]["namespace"]),
        name: text(&pod["metadata"]["name"]),
        phase: text(&pod["status"]["phase"]),
        image: text(&pod["spec"]["containers"][0]["image"]),
        leaves: !pod["metadata"]["deletionTimestamp"].is_null(),
        is_ready: crate::ps::items(&pod["status"], "conditions")
            .iter()
            .any(|one| one["type"] == "Ready" && one["status"] == "True"),
        is_bare: pod["metadata"]["ownerReferences"][0].is_null(),
    });
    let mut pods: Vec<Pod> = found
        .filter(|pod| node.is_none_or(|node| pod.node == node))
        .collect();
    pods.sort();
    pods
}

fn at_once<T: Sync>(asked: &[T], ask: impl Fn(&T) -> Answer + Sync) -> Vec<Answer> {
    let ask = &ask;
    let mut answers = Vec::new();
    for some in asked.chunks(AT_ONCE) {
        std::thread::scope(|scope| {
            let threads: Vec<_> = some
                .iter()
                .map(|one| scope.spawn(move || ask(one)))
                .collect();
            let joined = threads.into_iter().map(|thread| thread.join());
            answers.extend(joined.map(|answer| answer.expect("asking does not panic")));
        });
    }
    answers
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_come_in_the_order_of_nodes_and_of_one_node_if_asked() {
        let pod = |node: &str, name: &str| {
            json!({
                "metadata": {"name": name}, "spec": {"nodeName": node}, "status": {"phase": "Running"},
            })
        };
        let list = json!({"items": [pod("b", "z-1"), pod("a", "z-2"), pod("b", "z-0")]});
        let names = |node| -> Vec<String> {
            let pods = pods(&list, node).into_iter();
            pods.map(|pod| pod.name).collect()
        };
        assert_eq!(names(None), ["z-2", "z-0", "z-1"]);
        assert_eq!(names(Some("b")), ["z-0", "z-1"]);
        assert_eq!(names(Some("c")), [""; 0]);
    }

    #[test]
    fn every_answer_stands_where_its_question_stood() {
        let asked: Vec<usize> = (0..AT_ONCE * 2 + 1).collect();
        let answers = at_once(&asked, |number| Answer {
            who: number.to_string(),
            said: Ok(json!(number)),
        });
        let numbers: Vec<Value> = answers.into_iter().map(|one| one.said.unwrap()).collect();
        assert_eq!(json!(numbers), json!(asked));
    }
}
