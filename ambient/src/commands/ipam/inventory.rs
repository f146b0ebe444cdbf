// SPDX-License-Identifier: Apache-2.0
//! Reads the objects of address management and the agents' allocations. What cannot be read hides nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use ipam_core::load_balancer::CiliumLoadBalancerIPPool;
use ipam_core::node::PoolUsage;
use ipam_core::resource::{
    CiliumNode, CiliumPodIPPool, DEFAULT_POOL, MODE_ANNOTATION, Metadata, Namespace, Node, Pod,
    PoolFamily, ServiceCidr, unknown_fields,
};
use ipam_core::selection::Pools;
use ipam_core::service::{ConditionStatus, Service};
use ipam_core::{Family, Mode};
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;

use crate::client::admin::{AdminRequest, Error};
use crate::client::concurrently;
use crate::client::kubectl::Cluster;
use crate::client::port::Port;
use crate::commands::finding::object_name;
use crate::json::{FieldError, parse, parse_leniently};
use crate::kubernetes::{self, Object};

pub(super) const AGENT: &str = "ipam-agent";
pub(super) const OPERATOR: &str = "ipam-operator";
pub(super) const ANNOUNCER: &str = "ipam-l2";
pub(super) const SPEAKER: &str = "ipam-bgp";
const APPS: [&str; 4] = [AGENT, OPERATOR, ANNOUNCER, SPEAKER];
const AGENT_ADMIN_PORT: u16 = 9879;
/// The name under which the operator's `--cluster-pool-*` CIDRs are listed. No CiliumPodIPPool can have it.
pub(super) const CLUSTER_POOL: &str = "(cluster-pool)";

type Health = admin_api::ipam::Health<PoolUsage>;
pub(super) type Variables = BTreeMap<String, String>;

/// A pod of the operator, an agent, an announcer or a BGP speaker.
pub(crate) struct Component(pub(crate) kubernetes::Pod);

impl Component {
    pub(super) fn is(&self, app: &str) -> bool {
        self.0.metadata.label("app") == Some(app)
    }

    pub(super) fn node(&self) -> String {
        self.0.spec.node_name.clone()
    }

    /// The values of a flag, else of its environment variable, if the pod's spec has them.
    pub(super) fn setting(&self, flag: &str) -> Vec<String> {
        let Some(container) = self.0.spec.containers.first() else {
            return Vec::new();
        };

        let words = container.args.iter();
        let words: Vec<_> = words.flat_map(|word| word.splitn(2, '=')).collect();
        let pairs = words
            .windows(2)
            .filter(|pair| pair[0].strip_prefix("--") == Some(flag));
        let mut values: Vec<_> = pairs.map(|pair| pair[1]).collect();
        if values.is_empty() {
            let name = format!("CILIUM_{}", flag.to_uppercase().replace('-', "_"));
            values.extend(container.variable(&name));
        }
        values
            .iter()
            .flat_map(|value| value.split([',', ' ']))
            .filter(|value| !value.is_empty())
            .map(str::to_owned)
            .collect()
    }

    fn health(&self, cluster: &Cluster) -> Result<Health, Error> {
        self.admin(cluster).json(AdminRequest::Get("/healthz"))
    }

    pub(crate) fn admin(&self, cluster: &Cluster) -> Port {
        let kubernetes::Metadata {
            namespace, name, ..
        } = &self.0.metadata;
        let main = self.0.spec.containers.first();
        let port = main.and_then(|main| main.ports.iter().find(|port| port.name == "admin"));
        let port = port.map_or(AGENT_ADMIN_PORT, |port| port.container_port);
        Port::of_pod(cluster, namespace, name, port)
    }
}

/// The pods of address management that are not terminating.
pub(crate) fn components(cluster: &Cluster, namespace: &str) -> Result<Vec<Component>, Error> {
    let list: Vec<kubernetes::Pod> = cluster.items(&format!(
        "/api/v1/namespaces/{namespace}/pods?labelSelector=app%20in%20({})",
        APPS.join(",")
    ))?;
    let pods = list
        .into_iter()
        .filter(|pod| pod.metadata.deletion_timestamp.is_none());
    Ok(pods
        .map(Component)
        .filter(|pod| APPS.iter().any(|app| pod.is(app)))
        .collect())
}

/// A pool of pod addresses.
pub(super) struct PodPool {
    pub(super) object: CiliumPodIPPool,
    pub(super) unknown_fields: Vec<String>,
}

/// A CiliumL2AnnouncementPolicy.
pub(super) type L2Policy = Object<L2PolicySpec, ConditionStatus>;

/// The selectors are validated by the check that uses them.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct L2PolicySpec {
    pub(super) node_selector: Value,
    pub(super) service_selector: Value,
    #[serde(rename = "loadBalancerIPs")]
    pub(super) load_balancer_ips: bool,
    #[serde(rename = "externalIPs")]
    pub(super) external_ips: bool,
}

/// The fields of a Service and of a Lease that `ipam_core` does not read.
#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct OtherSpec {
    #[serde(rename = "clusterIPs")]
    cluster_ips: Vec<String>,
    holder_identity: String,
}

#[derive(Default)]
pub(super) struct Inventory {
    pub(super) components: Vec<Component>,
    /// The environment of each replica of the mesh's control plane.
    pub(super) control_plane: Vec<Variables>,
    /// The `/healthz` of each queried agent, by node.
    pub(super) agents: BTreeMap<String, Result<Health, Error>>,
    /// The same for the BGP speakers.
    pub(super) speakers: BTreeMap<String, Result<Health, Error>>,
    pub(super) bgp_configs: Vec<Object<Value, ConditionStatus>>,
    pub(super) network_policies: Vec<Object<Value>>,
    pub(super) nodes: Vec<CiliumNode>,
    pub(super) pod_pools: Vec<PodPool>,
    pub(super) load_balancer_pools: Vec<CiliumLoadBalancerIPPool>,
    pub(super) l2_policies: Vec<L2Policy>,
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
        let query = |app| {
            let pods = components
                .iter()
                .filter(|pod| pod.is(app) && node.is_none_or(|node| pod.node() == node));
            BTreeMap::from_iter(concurrently(&Vec::from_iter(pods), |pod| {
                (pod.node(), pod.health(cluster))
            }))
        };
        let mut inventory = Self {
            agents: query(AGENT),
            speakers: query(SPEAKER),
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
        let mut kinds = vec!["ciliuml2announcementpolicies.cilium.io"];
        if self.manages_pods() {
            kinds.extend([
                "pods",
                "namespaces",
                "networkpolicies.networking.k8s.io",
                "ciliumnetworkpolicies.cilium.io",
                "ciliumclusterwidenetworkpolicies.cilium.io",
            ]);
        }
        // Otherwise they are for Cilium's speakers.
        if self.manages_pods() || !self.speakers.is_empty() {
            kinds.push("ciliumbgpclusterconfigs.cilium.io");
        }
        self.list(cluster, &kinds);
        if !self.l2_policies.is_empty() {
            self.list(cluster, &["nodes", LEASES]);
        }
    }

    fn list(&mut self, cluster: &Cluster, kinds: &[&'static str]) {
        for (kind, list) in concurrently(kinds, |&kind| {
            (kind, cluster.list(&[kind, "--all-namespaces"]))
        }) {
            match list {
                Ok(objects) => objects.into_iter().for_each(|object| self.add(&object)),
                Err(error) => self.unlisted.push((kind, error)),
            }
        }
    }

    pub(super) fn add(&mut self, json: &Value) {
        let object: Object<OtherSpec> = parse_leniently(json);
        if let Err(error) = self.try_add(json, &object) {
            let name = object_name(
                &object.kind,
                &object.metadata.namespace,
                &object.metadata.name,
            );
            self.invalid.push(format!("{name} is invalid: {error}"));
        }
    }

    fn try_add(&mut self, json: &Value, object: &Object<OtherSpec>) -> Result<(), FieldError> {
        match &*object.kind {
            "CiliumNode" => self.nodes.push(parse(json)?),
            "CiliumPodIPPool" => {
                let pool: CiliumPodIPPool = parse(json)?;
                self.pod_pools.push(PodPool {
                    unknown_fields: unknown_fields(json, &pool),
                    object: pool,
                });
            }
            "CiliumLoadBalancerIPPool" => self.load_balancer_pools.push(parse(json)?),
            "CiliumL2AnnouncementPolicy" => self.l2_policies.push(parse_leniently(json)),
            "Service" => {
                let addresses = object.spec.cluster_ips.iter();
                self.cluster_ips
                    .extend(addresses.filter_map(|ip| ip.parse::<IpAddr>().ok()));
                self.services.push(parse(json)?);
            }
            "Node" => self.kubernetes_nodes.push(parse(json)?),
            "ServiceCIDR" => self
                .service_ranges
                .extend(parse::<ServiceCidr>(json)?.spec.cidrs),
            "Lease" if !object.spec.holder_identity.is_empty() => {
                self.held_leases.insert(object.metadata.name.clone());
            }
            "CiliumBGPClusterConfig" => self.bgp_configs.push(parse_leniently(json)),
            kind if kind.ends_with("NetworkPolicy") => {
                self.network_policies.push(parse_leniently(json))
            }
            "Pod" => self.pods.push(parse(json)?),
            "Namespace" => self.namespaces.push(parse(json)?),
            _ => {}
        }
        Ok(())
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
        let extra = operator.setting("extra-config").concat();
        if extra.contains("cluster-pool-ipv")
            || ["config-map", "config-dir"]
                .iter()
                .any(|flag| !operator.setting(flag).is_empty())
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
            .map(|health| health.ipam.pools.clone())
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
