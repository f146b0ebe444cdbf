// SPDX-License-Identifier: Apache-2.0
//! Reads the objects of address management and the agents' allocations. What cannot be read hides nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipam_core::node::PoolUsage;
use ipam_core::resource::{
    CiliumNode, CiliumPodIPPool, DEFAULT_POOL, MODE_ANNOTATION, Metadata, Namespace, Node, Pod,
    PoolFamily, unknown_fields,
};
use ipam_core::selection::Pools;
use ipam_core::service::Service;
use ipam_core::{Family, Mode};
use ipnet::IpNet;
use serde_json::{Value, from_value};

use crate::client::admin::{AdminRequest, Error};
use crate::client::concurrently;
use crate::client::kubectl::Cluster;
use crate::client::port::Port;
use crate::commands::finding::object_name;
use crate::json::{items, text};

pub(super) const AGENT: &str = "ipam-agent";
pub(super) const OPERATOR: &str = "ipam-operator";
pub(super) const ANNOUNCER: &str = "ipam-l2";
const APPS: [&str; 3] = [AGENT, OPERATOR, ANNOUNCER];
const AGENT_ADMIN_PORT: u16 = 9879;
/// The name under which the operator's `--cluster-pool-*` CIDRs are listed. No CiliumPodIPPool can have it.
pub(super) const CLUSTER_POOL: &str = "(cluster-pool)";

/// A pod of the operator, an agent or an announcer.
pub(super) struct Component(pub(super) Value);

impl Component {
    pub(super) fn is(&self, app: &str) -> bool {
        self.0["metadata"]["labels"]["app"] == app
    }

    pub(super) fn node(&self) -> String {
        text(&self.0["spec"]["nodeName"])
    }

    /// The values of a flag, else of its environment variable, if the pod's spec has them.
    pub(super) fn setting(&self, flag: &str) -> Vec<String> {
        let container = &self.0["spec"]["containers"][0];
        let words = items(container, "args")
            .into_iter()
            .filter_map(Value::as_str);
        let words: Vec<_> = words.flat_map(|word| word.splitn(2, '=')).collect();
        let pairs = words
            .windows(2)
            .filter(|pair| pair[0].strip_prefix("--") == Some(flag));
        let mut values: Vec<_> = pairs.map(|pair| pair[1]).collect();
        if values.is_empty() {
            let name = format!("CILIUM_{}", flag.to_uppercase().replace('-', "_"));
            let variables = items(container, "env")
                .into_iter()
                .filter(|variable| variable["name"] == *name);
            values.extend(variables.filter_map(|variable| variable["value"].as_str()));
        }
        values
            .iter()
            .flat_map(|value| value.split([',', ' ']))
            .filter(|value| !value.is_empty())
            .map(str::to_owned)
            .collect()
    }

    fn health(&self, cluster: &Cluster) -> Result<Value, Error> {
        let [namespace, name] = ["namespace", "name"].map(|field| text(&self.0["metadata"][field]));
        let ports = items(&self.0["spec"]["containers"][0], "ports");
        let port = ports
            .iter()
            .find(|port| port["name"] == "admin")
            .and_then(|port| port["containerPort"].as_u64());
        let port = port
            .and_then(|port| port.try_into().ok())
            .unwrap_or(AGENT_ADMIN_PORT);
        Port::of_pod(cluster, &namespace, &name, port).json(AdminRequest::Get("/healthz"))
    }
}

/// The pods of address management that are not terminating.
pub(super) fn components(cluster: &Cluster, namespace: &str) -> Result<Vec<Component>, Error> {
    let list = cluster.get(&format!(
        "/api/v1/namespaces/{namespace}/pods?labelSelector=app%20in%20({})",
        APPS.join(",")
    ))?;
    let pods = items(&list, "items")
        .into_iter()
        .filter(|pod| pod["metadata"]["deletionTimestamp"].is_null());
    Ok(pods
        .map(|pod| Component(pod.clone()))
        .filter(|pod| APPS.iter().any(|app| pod.is(app)))
        .collect())
}

/// A pool of pod addresses.
pub(super) struct PodPool {
    pub(super) object: CiliumPodIPPool,
    pub(super) unknown_fields: Vec<String>,
}

#[derive(Default)]
pub(super) struct Inventory {
    pub(super) components: Vec<Component>,
    /// The `/healthz` of each queried agent, by node.
    pub(super) agents: BTreeMap<String, Result<Value, Error>>,
    pub(super) nodes: Vec<CiliumNode>,
    pub(super) pod_pools: Vec<PodPool>,
    pub(super) load_balancer_pools: Vec<Value>,
    pub(super) l2_policies: Vec<Value>,
    pub(super) services: Vec<Service>,
    /// The Services' cluster IPs.
    pub(super) cluster_ips: BTreeSet<IpAddr>,
    /// The CIDRs of the ServiceCIDRs, which older clusters do not have.
    pub(super) service_ranges: Vec<IpNet>,
    pub(super) kubernetes_nodes: Vec<Node>,
    /// The names of the Leases that have a holder.
    pub(super) held_leases: BTreeSet<String>,
    pub(super) pods: Vec<Pod>,
    pub(super) namespaces: Vec<Namespace>,
    /// The kinds that could not be listed.
    pub(super) unlisted: Vec<(&'static str, Error)>,
    /// Why objects could not be parsed.
    pub(super) invalid: Vec<String>,
}

const NODES: &str = "ciliumnodes.cilium.io";
pub(super) const LB_POOLS: &str = "ciliumloadbalancerippools.cilium.io";
pub(super) const LEASES: &str = "leases.coordination.k8s.io";
pub(super) const POD_POOLS: &str = "ciliumpodippools.cilium.io";

impl Inventory {
    /// `node` limits which agents are queried.
    pub(super) fn read(cluster: &Cluster, components: Vec<Component>, node: Option<&str>) -> Self {
        let agents = components
            .iter()
            .filter(|pod| pod.is(AGENT) && node.is_none_or(|node| pod.node() == node));
        let agents = concurrently(&agents.collect::<Vec<_>>(), |pod| {
            (pod.node(), pod.health(cluster))
        });
        let mut inventory = Self {
            agents: agents.into_iter().collect(),
            components,
            ..Self::default()
        };
        inventory.list(
            cluster,
            &[
                NODES,
                POD_POOLS,
                LB_POOLS,
                "services",
                "servicecidrs.networking.k8s.io",
            ],
        );
        inventory.add_cluster_pool();
        inventory
    }

    /// Adds the objects that only the checks need.
    pub(super) fn read_users(&mut self, cluster: &Cluster) {
        let kinds = [
            "ciliuml2announcementpolicies.cilium.io",
            "pods",
            "namespaces",
        ];
        self.list(
            cluster,
            if self.manages_pods() {
                &kinds
            } else {
                &kinds[..1]
            },
        );
        if !self.l2_policies.is_empty() {
            self.list(cluster, &["nodes", LEASES]);
        }
    }

    fn list(&mut self, cluster: &Cluster, kinds: &[&'static str]) {
        for (kind, list) in concurrently(kinds, |&kind| {
            (kind, cluster.list(&[kind, "--all-namespaces"]))
        }) {
            match list {
                Ok(objects) => objects.into_iter().for_each(|object| self.add(object)),
                Err(error) => self.unlisted.push((kind, error)),
            }
        }
    }

    pub(super) fn add(&mut self, object: Value) {
        let kind = text(&object["kind"]);
        let name = object_name(
            &kind,
            &text(&object["metadata"]["namespace"]),
            &text(&object["metadata"]["name"]),
        );
        let parsed = match &*kind {
            "CiliumNode" => from_value(object).map(|node| self.nodes.push(node)),
            "CiliumPodIPPool" => from_value(object.clone()).map(|pool: CiliumPodIPPool| {
                self.pod_pools.push(PodPool {
                    unknown_fields: unknown_fields(&object, &pool),
                    object: pool,
                });
            }),
            "CiliumLoadBalancerIPPool" => return self.load_balancer_pools.push(object),
            "CiliumL2AnnouncementPolicy" => return self.l2_policies.push(object),
            "Service" => {
                let addresses = items(&object["spec"], "clusterIPs").into_iter();
                self.cluster_ips
                    .extend(addresses.filter_map(|ip| text(ip).parse::<IpAddr>().ok()));
                from_value(object).map(|service| self.services.push(service))
            }
            "Node" => from_value(object).map(|node| self.kubernetes_nodes.push(node)),
            "ServiceCIDR" => from_value(object["spec"]["cidrs"].clone())
                .map(|cidrs: Vec<IpNet>| self.service_ranges.extend(cidrs)),
            "Lease" if !text(&object["spec"]["holderIdentity"]).is_empty() => {
                self.held_leases.insert(text(&object["metadata"]["name"]));
                Ok(())
            }
            "Pod" => from_value(object).map(|pod| self.pods.push(pod)),
            "Namespace" => from_value(object).map(|namespace| self.namespaces.push(namespace)),
            _ => Ok(()),
        };
        self.invalid.extend(
            parsed
                .err()
                .map(|error| format!("{name} is invalid: {error}")),
        );
    }

    /// Adds the pool of the mode `cluster-pool`, if the operator's pod states its CIDRs.
    pub(super) fn add_cluster_pool(&mut self) {
        let Some(operator) = self.components.iter().find(|pod| pod.is(OPERATOR)) else {
            return;
        };
        if operator
            .setting("ipam")
            .iter()
            .any(|mode| mode != Mode::ClusterPool.as_str())
        {
            return;
        }
        let ranges = |family: Family, default_mask| {
            let setting =
                |name| operator.setting(&format!("cluster-pool-{}-{name}", family.as_str()));
            let cidrs: Vec<IpNet> = setting("cidr")
                .iter()
                .filter_map(|cidr| cidr.parse().ok())
                .collect();
            let mask_size = setting("mask-size")
                .last()
                .and_then(|mask| mask.parse().ok())
                .unwrap_or(default_mask);
            (!cidrs.is_empty()).then_some(PoolFamily {
                cidrs,
                mask_size,
                pool: Vec::new(),
            })
        };
        let mut object = CiliumPodIPPool::default();
        object.metadata.name = CLUSTER_POOL.to_owned();
        (object.spec.ipv4, object.spec.ipv6) =
            (ranges(Family::Ipv4, 24), ranges(Family::Ipv6, 112));
        if object.spec.cidrs().next().is_some() {
            self.pod_pools.push(PodPool {
                object,
                unknown_fields: Vec::new(),
            });
        }
    }

    /// Whether Culvert assigns pod addresses, and not only those of Services.
    pub(super) fn manages_pods(&self) -> bool {
        self.components.iter().any(|pod| pod.is(AGENT))
    }

    pub(super) fn pod_pool(&self, name: &str) -> Option<&CiliumPodIPPool> {
        self.pod_pools
            .iter()
            .map(|pool| &pool.object)
            .find(|pool| pool.metadata.name == name)
    }

    /// The pools that can select pods.
    pub(super) fn selectable_pools(&self) -> Pools {
        let mut pools = Pools::default();
        for pool in self
            .pod_pools
            .iter()
            .filter(|pool| pool.unknown_fields.is_empty())
        {
            pools.insert(pool.object.clone());
        }
        pools
    }

    pub(super) fn namespace_of(&self, pod: &Pod) -> Option<&Namespace> {
        self.namespaces
            .iter()
            .find(|namespace| namespace.metadata.name == pod.metadata.namespace)
    }

    /// The pods that wait for an address.
    pub(super) fn waiting_pods(&self) -> impl Iterator<Item = &Pod> {
        self.pods.iter().filter(|pod| {
            pod.status.phase == "Pending"
                && pod.status.pod_ips.is_empty()
                && !pod.spec.host_network
                && pod.metadata.deletion_timestamp.is_none()
        })
    }

    pub(super) fn is_listed(&self, kind: &str) -> bool {
        self.unlisted.iter().all(|(unlisted, _)| *unlisted != kind)
    }

    /// The number of a pool's blocks of one family that nodes have.
    pub(super) fn used_blocks(&self, pool: &str, ranges: &PoolFamily) -> u64 {
        let of_pool = |(name, block): &(&str, IpNet)| {
            *name == pool && ranges.cidrs.iter().any(|cidr| cidr.contains(block))
        };
        self.nodes.iter().flat_map(blocks).filter(of_pool).count() as u64
    }

    /// What a node's agent reports about its pools.
    pub(super) fn usage(&self, node: &str) -> Vec<PoolUsage> {
        let health = self
            .agents
            .get(node)
            .and_then(|health| health.as_ref().ok());
        health
            .and_then(|health| from_value(health["ipam"]["pools"].clone()).ok())
            .unwrap_or_default()
    }

    /// Everything that could not be read, and a requested node that has no agent.
    pub(super) fn errors(&self, node: Option<&str>) -> Vec<String> {
        let agents = self
            .agents
            .iter()
            .filter_map(|(node, health)| Some(format!("node {node}: {}", health.as_ref().err()?)));
        let missing = node
            .filter(|node| !self.agents.contains_key(*node))
            .map(|node| format!("no {AGENT} runs on node {node}"));
        let unlisted = self.unlisted.iter().map(|(_, error)| error.to_string());
        unlisted
            .chain(self.invalid.clone())
            .chain(agents)
            .chain(missing)
            .collect()
    }
}

/// The mode in which Culvert's agent last served a node.
pub(super) fn mode(node: &CiliumNode) -> Option<Mode> {
    node.metadata.annotation(MODE_ANNOTATION)?.parse().ok()
}

/// A node's blocks, each with the name of its pool.
pub(super) fn blocks(node: &CiliumNode) -> Vec<(&str, IpNet)> {
    let ipam = &node.spec.ipam;
    let pool = if mode(node) == Some(Mode::Kubernetes) {
        DEFAULT_POOL
    } else {
        CLUSTER_POOL
    };
    let allocated = ipam
        .pools
        .allocated
        .iter()
        .flat_map(|entry| entry.cidrs.iter().map(|&cidr| (&*entry.pool, cidr)));
    ipam.pod_cidrs
        .iter()
        .map(|&cidr| (pool, cidr))
        .chain(allocated)
        .collect()
}

/// As in `shop/web`.
pub(super) fn full_name(object: &Metadata) -> String {
    format!("{}/{}", object.namespace, object.name)
}

/// A status condition of an object.
pub(super) fn condition<'a>(object: &'a Value, kind: &str) -> &'a Value {
    items(&object["status"], "conditions")
        .into_iter()
        .find(|condition| condition["type"] == kind)
        .unwrap_or(&Value::Null)
}
