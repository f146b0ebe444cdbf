// SPDX-License-Identifier: Apache-2.0
//! The watched CiliumNetworkPolicies in the evaluator's form, and the addresses that their entities stand for.

use std::net::IpAddr;
use std::sync::Arc;

use cluster::kinds::network_policies::cilium::parse;
use cluster::kinds::{CiliumCIDRGroup, CiliumNetworkPolicy};
use ipam_core::resource::CiliumNode;
use network_policy::{NodeGroup, Policy};
use serde::Deserialize;

use super::plan::{Cluster, NodeAddresses};
use crate::api::{
    Api, CIDR_GROUPS, CILIUM_NETWORK_POLICIES, CILIUM_NODES, ENDPOINT_SLICES, Store, WatchSpec,
};

pub(super) struct CiliumView {
    node: String,
    objects: Store<CiliumNetworkPolicy>,
    groups: Store<CiliumCIDRGroup>,
    nodes: Store<Addresses>,
    api_servers: Store<Slice>,
    policies: Vec<Arc<Policy>>,
    /// The first of each object.
    pub problems: Vec<String>,
    addresses: NodeAddresses,
}

/// Of a node, with that of its router, from which it reaches the pods of other nodes.
#[derive(Deserialize)]
#[serde(from = "CiliumNode")]
struct Addresses(Vec<IpAddr>);

impl From<CiliumNode> for Addresses {
    fn from(node: CiliumNode) -> Self {
        let addresses = node.spec.addresses.iter();
        Self(addresses.filter_map(|it| it.ip.parse().ok()).collect())
    }
}

#[derive(Deserialize)]
struct Slice {
    endpoints: Option<Vec<SliceEndpoint>>,
}

#[derive(Deserialize)]
struct SliceEndpoint {
    addresses: Vec<IpAddr>,
}

impl CiliumView {
    pub(super) fn watch(api: &Api, node: &str) -> Self {
        let api_servers = WatchSpec::all(&ENDPOINT_SLICES)
            .in_namespace("default")
            .with_fields("metadata.name=kubernetes".to_owned());
        Self {
            node: node.to_owned(),
            objects: api
                .watch(WatchSpec::all(&CILIUM_NETWORK_POLICIES))
                .optional(),
            groups: api.watch(WatchSpec::all(&CIDR_GROUPS)).optional(),
            nodes: api.watch(WatchSpec::all(&CILIUM_NODES)),
            api_servers: api.watch(api_servers),
            policies: Vec::new(),
            problems: Vec::new(),
            addresses: NodeAddresses::new(),
        }
    }

    pub(super) fn is_listed(&self) -> bool {
        self.objects.is_listed()
            && self.groups.is_listed()
            && self.nodes.is_listed()
            && self.api_servers.is_listed()
    }

    /// Waits for a change that may alter a rule. Cancel-safe.
    pub(super) async fn changed(&mut self) {
        loop {
            let was_listed = self.is_listed();
            tokio::select! {
                _ = self.objects.changed() => return self.translate(),
                _ = self.groups.changed() => return self.translate(),
                _ = self.nodes.changed() => {}
                _ = self.api_servers.changed() => {}
            }

            // Most changes of a CiliumNode are about its pods' addresses.
            let addresses = self.read_addresses();
            if addresses != self.addresses || !was_listed {
                self.addresses = addresses;
                return;
            }
        }
    }

    fn translate(&mut self) {
        let groups = self.groups.objects().iter();
        let groups = groups.map(|(key, group)| (&*key.name, group)).collect();

        self.policies.clear();
        self.problems.clear();
        for (key, object) in self.objects.objects() {
            let mut problems = Vec::new();
            let policies = parse(object, &groups, &mut problems);
            self.policies.extend(policies.into_iter().map(Arc::new));
            self.problems.extend(problems.first().map(|problem| {
                format!(
                    "CiliumNetworkPolicy {}/{}: {problem}",
                    key.namespace, key.name
                )
            }));
        }
    }

    fn read_addresses(&self) -> NodeAddresses {
        let mut all = NodeAddresses::new();
        for (key, Addresses(addresses)) in self.nodes.objects() {
            let group = if key.name == self.node {
                NodeGroup::Own
            } else {
                NodeGroup::Others
            };
            all.entry(group).or_default().extend(addresses);
        }

        let slices = self.api_servers.objects().values();
        for endpoint in slices.flat_map(|slice| slice.endpoints.iter().flatten()) {
            let group = all.entry(NodeGroup::ApiServers).or_default();
            group.extend(&endpoint.addresses);
        }
        all
    }

    pub(super) fn add_to(&self, cluster: &mut Cluster) {
        for policy in &self.policies {
            let policies = cluster.policies.entry(policy.namespace.to_string());
            policies.or_default().push(Arc::clone(policy));
        }
        cluster.nodes.clone_from(&self.addresses);
    }
}
