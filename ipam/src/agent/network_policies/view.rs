// SPDX-License-Identifier: Apache-2.0
//! The watched policies, namespaces and pods, in the evaluator's form.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use cluster::kinds;
use cluster::kinds::network_policies::cilium::SERVICE_ACCOUNT_LABEL;
use ipam_core::node::Allocation;
use ipam_core::resource::{Metadata, Namespace};
use network_policy::{Labels, NAMESPACE_NAME_LABEL, NamedPort, Pod, Policy, Protocol};
use serde::Deserialize;

use super::cilium::CiliumView;
use super::plan::{Cluster, LocalPod, Member};
use crate::agent::pool_lookup::MIRROR_ANNOTATION;
use crate::agent::service::key_of;
use crate::api::{Api, Key, NAMESPACES, NETWORK_POLICIES, PODS, Store, WatchSpec};
use crate::datapath::veth;

pub(super) struct ClusterView {
    api: Api,
    policies: Store<ParsedPolicy>,
    cilium: CiliumView,
    namespaces: Store<Namespace>,
    /// Those of this node, until one of them is isolated.
    pods: Store<WatchedPod>,
    has_all_pods: bool,
    namespace_labels: BTreeMap<String, Arc<Labels>>,
    /// The pods as of the last change that matters here, with their namespace's labels.
    joined: BTreeMap<Key, WatchedPod>,
}

impl ClusterView {
    pub(super) fn watch(api: &Api, node: &str) -> Self {
        Self {
            cilium: CiliumView::watch(api, node),
            api: api.clone(),
            policies: api.watch(WatchSpec::all(&NETWORK_POLICIES)),
            namespaces: api.watch(WatchSpec::metadata(&NAMESPACES)),
            pods: api.watch(WatchSpec::all(&PODS).with_fields(format!("spec.nodeName={node}"))),
            has_all_pods: false,
            namespace_labels: BTreeMap::new(),
            joined: BTreeMap::new(),
        }
    }

    /// Returns whether this has started a new watch.
    pub(super) fn watch_all_pods(&mut self) -> bool {
        if self.has_all_pods {
            return false;
        }
        self.has_all_pods = true;
        self.pods = self.api.watch(WatchSpec::all(&PODS));
        self.joined.clear();
        true
    }

    pub(super) fn is_listed(&self) -> bool {
        self.policies.is_listed()
            && self.namespaces.is_listed()
            && self.pods.is_listed()
            && self.cilium.is_listed()
    }

    /// Waits for a change that may alter a rule. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        let mut has_changed = false;
        while !has_changed {
            has_changed = !self.is_listed();
            let keys = tokio::select! {
                _ = self.policies.changed() => return,
                () = self.cilium.changed() => return,
                keys = self.pods.changed() => keys,
                names = self.namespaces.changed() => {
                    names.iter().for_each(|name| self.copy_labels(name));
                    let keys = self.pods.objects().keys();
                    keys.filter(|pod| names.contains(&Key::cluster(&pod.namespace))).cloned().collect()
                }
            };
            for key in keys {
                has_changed |= self.join(key);
            }
        }
    }

    fn copy_labels(&mut self, key: &Key) {
        self.namespace_labels.remove(&key.name);
        if let Some(namespace) = self.namespaces.get(key) {
            let mut labels = namespace.metadata.labels.clone();
            labels.insert(NAMESPACE_NAME_LABEL.to_owned(), key.name.clone());
            self.namespace_labels
                .insert(key.name.clone(), Arc::new(labels));
        }
    }

    /// Returns whether the pod has changed.
    fn join(&mut self, key: Key) -> bool {
        let before = self.joined.remove(&key);
        let Some((watched, labels)) = self
            .pods
            .get(&key)
            .zip(self.namespace_labels.get(&key.namespace))
        else {
            return before.is_some();
        };
        let mut after = watched.clone();
        Arc::make_mut(&mut after.pod).namespace_labels = Arc::clone(labels);
        let has_changed = before.as_ref() != Some(&after);
        self.joined.insert(key, after);
        has_changed
    }

    pub(super) fn problems(&self) -> impl Iterator<Item = &String> {
        self.policies
            .objects()
            .values()
            .flat_map(|parsed| &parsed.problems)
    }

    /// The problems of Cilium's policies.
    pub(super) fn untranslated(&self) -> Vec<String> {
        let problems = self.cilium.problems.iter();
        problems.cloned().collect()
    }

    pub(super) fn snapshot(&self, allocations: &[Allocation]) -> Cluster {
        let mut cluster = Cluster::default();
        for (key, parsed) in self.policies.objects() {
            cluster
                .policies
                .entry(key.namespace.clone())
                .or_default()
                .push(Arc::clone(&parsed.policy));
        }

        self.cilium.add_to(&mut cluster);

        // An old pod's status may still have the address that a newer pod has been given.
        let mut oldest_first = Vec::from_iter(self.joined.values());
        oldest_first.sort_by_key(|pod| &pod.created);
        for pod in oldest_first {
            cluster
                .pods
                .extend(pod.addresses.iter().map(|ip| (*ip, pod.member())));
        }

        for allocation in allocations {
            let Some((namespace, name)) = allocation.owner.split_once('/') else {
                continue;
            };
            let known = self.joined.get(&Key::new(namespace, name));
            let known = known.filter(|pod| {
                allocation.pod_uid.is_empty() || pod.uids.contains(&allocation.pod_uid)
            });
            let mut member = known.map_or_else(|| unknown_member(namespace), WatchedPod::member);
            member.local = Some(LocalPod {
                name: allocation.owner.clone(),
                interface: key_of(allocation).map(|key| veth::host_name(&key)),
            });
            cluster.pods.insert(allocation.ip, member);
        }
        cluster
    }
}

fn unknown_member(namespace: &str) -> Member {
    Member {
        pod: Arc::new(Pod {
            namespace: namespace.into(),
            is_unknown: true,
            ..Pod::default()
        }),
        has_tunnel: false,
        local: None,
    }
}

#[derive(Deserialize)]
#[serde(from = "kinds::NetworkPolicy")]
struct ParsedPolicy {
    policy: Arc<Policy>,
    problems: Vec<String>,
}

impl From<kinds::NetworkPolicy> for ParsedPolicy {
    fn from(object: kinds::NetworkPolicy) -> Self {
        let mut problems = Vec::new();
        let policy = Arc::new(kinds::network_policies::parse(&object, &mut problems));
        let problems = problems
            .iter()
            .take(1)
            .map(|problem| format!("NetworkPolicy {policy}: {problem}"))
            .collect();
        Self { policy, problems }
    }
}

#[derive(Clone, PartialEq, Deserialize)]
#[serde(from = "PodObject")]
struct WatchedPod {
    pod: Arc<Pod>,
    /// The API server's, and for a static pod also the kubelet's.
    uids: Vec<String>,
    created: Option<String>,
    /// Empty if it has ended, or uses the node's network.
    addresses: Vec<IpAddr>,
    has_tunnel: bool,
}

impl WatchedPod {
    fn member(&self) -> Member {
        Member {
            pod: Arc::clone(&self.pod),
            has_tunnel: self.has_tunnel,
            local: None,
        }
    }
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodObject {
    metadata: Metadata,
    spec: PodSpec,
    status: kinds::slim::PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    host_network: bool,
    service_account_name: String,
    containers: Vec<Container>,
    init_containers: Vec<Container>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    ports: Vec<ContainerPort>,
    restart_policy: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    name: Option<String>,
    protocol: String,
    container_port: u16,
}

impl From<PodObject> for WatchedPod {
    fn from(
        PodObject {
            mut metadata,
            spec,
            mut status,
        }: PodObject,
    ) -> Self {
        let account = spec.service_account_name;
        metadata
            .labels
            .insert(SERVICE_ACCOUNT_LABEL.to_owned(), account);

        let sidecars = spec
            .init_containers
            .into_iter()
            .filter(|container| container.restart_policy == "Always");
        let ports = spec
            .containers
            .into_iter()
            .chain(sidecars)
            .flat_map(|container| container.ports);
        let ports = ports.filter_map(|port| {
            Some(NamedPort {
                name: port.name?,
                protocol: Protocol::parse(&port.protocol)?,
                number: port.container_port,
            })
        });
        if spec.host_network || matches!(&*status.phase, "Succeeded" | "Failed") {
            status.pod_ips.clear();
        }

        let uids = metadata
            .annotation(MIRROR_ANNOTATION)
            .into_iter()
            .chain([&*metadata.uid]);
        Self {
            uids: uids.map(str::to_owned).collect(),
            has_tunnel: kinds::network_policies::has_tunnel(
                &metadata.labels,
                &metadata.annotations,
            ),
            created: metadata.creation_timestamp,
            addresses: status
                .pod_ips
                .iter()
                .filter_map(|entry| entry.ip.parse().ok())
                .collect(),
            pod: Arc::new(Pod {
                namespace: metadata.namespace.into(),
                labels: metadata.labels,
                ports: ports.collect(),
                ..Pod::default()
            }),
        }
    }
}
