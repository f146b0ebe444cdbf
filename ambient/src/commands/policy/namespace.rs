// SPDX-License-Identifier: Apache-2.0
//! The objects of the namespace that decide how its traffic is written as policies.

use std::collections::BTreeMap;

use cluster::{Document, Kind};
use network_policy::Labels;
use serde::Deserialize;

use super::allowed::Host;
use super::manifests::{self, LABEL};
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::client::objects::of_kind;
use crate::client::proxies::workload_name;
use crate::json::parse_leniently;
use crate::kubernetes::{Controller, Metadata, Object, Reference};

/// The ends of the labels that controllers set for one revision, replica or run.
const GENERATED_LABELS: [&str; 10] = [
    "pod-template-hash",
    "controller-revision-hash",
    "pod-template-generation",
    "statefulset.kubernetes.io/pod-name",
    "apps.kubernetes.io/pod-index",
    "controller-uid",
    "job-name",
    "job-completion-index",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];

#[derive(Default)]
pub(super) struct Namespace {
    pub name: String,
    pub pods: Vec<Object>,
    /// The ReplicaSets, StatefulSets and DaemonSets, by kind.
    pub controllers: BTreeMap<&'static str, Vec<Controller>>,
    pub policies: Vec<Document>,
    pub entries: Vec<Document>,
    pub routes: Vec<Document>,
}

/// The pods that one policy selects.
pub(super) struct Workload {
    pub name: String,
    /// Empty if the pod has no label of its own.
    pub selector: Labels,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct RouteSpec {
    parent_refs: Vec<Reference>,
    rules: Vec<RouteRule>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RouteRule {
    matches: Vec<RouteMatch>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct RouteMatch {
    path: PathMatch,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PathMatch {
    #[serde(rename = "type")]
    kind: String,
    value: String,
}

impl Namespace {
    pub(super) fn read(cluster: &Cluster, name: &str) -> Result<Self, Error> {
        let mut controllers = BTreeMap::new();
        for kind in ["ReplicaSet", "StatefulSet", "DaemonSet"] {
            let path = format!("/apis/apps/v1/namespaces/{name}/{}s", kind.to_lowercase());
            controllers.insert(kind, cluster.items(&path)?);
        }
        Ok(Self {
            name: name.to_owned(),
            pods: cluster.items(&format!("/api/v1/namespaces/{name}/pods"))?,
            controllers,
            policies: of_kind(cluster, Kind::AuthorizationPolicy, Some(name))?,
            entries: of_kind(cluster, Kind::ServiceEntry, Some(name))?,
            routes: of_kind(cluster, Kind::HTTPRoute, Some(name))?,
        })
    }

    pub(super) fn pod(&self, name: &str) -> Option<&Metadata> {
        let mut pods = self.pods.iter().map(|pod| &pod.metadata);
        pods.find(|pod| pod.name == name)
    }

    /// Its selector is that of the pod's controller, or else the pod's labels, so it also fits the pod's successors.
    pub(super) fn workload_of(&self, pod: &Metadata) -> Workload {
        let controller = pod.owner_references.iter().find_map(|owner| {
            let mut controllers = self.controllers.get(&*owner.kind)?.iter();
            controllers.find(|controller| controller.metadata.name == owner.name)
        });
        let lasting = |mut labels: Labels| {
            labels.retain(|key, _| !GENERATED_LABELS.iter().any(|end| key.ends_with(end)));
            labels
        };
        let own = || {
            let keys = pod.labels.keys();
            let labels = keys.filter_map(|key| Some((key.clone(), pod.label(key)?.to_owned())));
            lasting(labels.collect())
        };

        let selector = controller.map(|it| lasting(it.spec.selector.match_labels.clone()));
        Workload {
            name: workload_name(pod),
            selector: selector.filter(|it| !it.is_empty()).unwrap_or_else(own),
        }
    }

    /// Whether the policy NAMESPACE/NAME is one of this namespace's generated ones.
    pub(super) fn is_generated_policy(&self, key: &str) -> bool {
        self.generated(&self.policies, key).is_some()
    }

    /// Whether someone has written a policy of this name.
    pub(super) fn has_written_policy(&self, name: &str) -> bool {
        let mut policies = self.policies.iter();
        policies.any(|policy| policy.name() == name && !is_generated(policy))
    }

    /// The host of the ServiceEntry NAMESPACE/NAME, if that is one of this namespace's generated ones.
    pub(super) fn generated_host(&self, key: &str) -> Option<Host> {
        let (host, _) = manifests::read_entry(self.generated(&self.entries, key)?).ok()?;
        Some(host)
    }

    fn generated<'d>(&self, objects: &'d [Document], key: &str) -> Option<&'d Document> {
        let name = key.strip_prefix(&self.name)?.strip_prefix('/')?;
        let mut objects = objects.iter();
        objects.find(|object| object.name() == name && is_generated(object))
    }

    /// The longest `PathPrefix` of a service's HTTPRoutes that includes the path, without a trailing slash. `/` does not count.
    pub(super) fn route_prefix(&self, service: &str, path: &str) -> Option<String> {
        let is_parent = |parent: &Reference| {
            matches!(&*parent.kind, "Service" | "ServiceEntry")
                && parent.name == service
                && parent.namespace.as_ref().is_none_or(|it| *it == self.name)
        };
        let routes = self.routes.iter();
        let routes = routes.map(|route| parse_leniently::<RouteSpec>(&route.value["spec"]));
        let rules = routes
            .filter(|route| route.parent_refs.iter().any(is_parent))
            .flat_map(|route| route.rules);

        let includes_path = |prefix: &String| {
            let rest = path.strip_prefix(prefix).filter(|_| !prefix.is_empty());
            rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
        };
        rules
            .flat_map(|rule| rule.matches)
            .filter(|matcher| matcher.path.kind == "PathPrefix")
            .map(|matcher| matcher.path.value.trim_end_matches('/').to_owned())
            .filter(includes_path)
            .max_by_key(String::len)
    }
}

fn is_generated(object: &Document) -> bool {
    object.value["metadata"]["labels"][LABEL] == "true"
}
