// SPDX-License-Identifier: Apache-2.0
//! Checks annotations, and what pods and namespaces ask for. No I/O.

use std::collections::BTreeMap;

use ipam_core::resource::{DEFAULT_POOL, Metadata, Pod, SKIP_MASQUERADE_ANNOTATION};
use ipam_core::selection::{
    IPV4_POOL_ANNOTATION, IPV6_POOL_ANNOTATION, POOL_ANNOTATION, Pools, REQUIRE_MATCH_ANNOTATION,
    SelectionError, annotated_pool,
};
use ipam_core::{Family, Mode};

use super::inventory::{Inventory, POD_POOLS, full_name, mode};
use super::pod_checks::Problems;
use crate::commands::check::Level::{Failure, Warning};
use crate::commands::finding::object_name;

const SELECTION_ANNOTATIONS: [&str; 4] = [
    POOL_ANNOTATION,
    IPV4_POOL_ANNOTATION,
    IPV6_POOL_ANNOTATION,
    REQUIRE_MATCH_ANNOTATION,
];

/// Whether two keys differ by at most two inserted, removed or replaced characters, ignoring case.
fn is_similar(a: &str, b: &str) -> bool {
    fn within(a: &[u8], b: &[u8], edits: u8) -> bool {
        match (a, b) {
            ([x, a @ ..], [y, b @ ..]) if x.eq_ignore_ascii_case(y) => within(a, b, edits),
            ([_, rest_a @ ..], [_, rest_b @ ..]) => {
                edits > 0
                    && [(rest_a, b), (a, rest_b), (rest_a, rest_b)]
                        .into_iter()
                        .any(|(a, b)| within(a, b, edits - 1))
            }
            _ => a.len() + b.len() <= usize::from(edits),
        }
    }
    within(a.as_bytes(), b.as_bytes(), 2)
}

/// Reports the annotations and labels that were meant as one of the `known` annotations, but have no effect.
pub(super) fn annotations(kind: &str, object: &Metadata, known: &[&str]) -> Problems {
    let name = object_name(kind, &object.namespace, &object.name);
    let similar = |key: &str| known.iter().find(|known| is_similar(known, key));
    let annotations = object.annotations.iter().filter_map(|(key, value)| {
        let (domain, last) = key.split_once('/').unwrap_or_default();
        let has_known_name = known
            .iter()
            .any(|known| known.rsplit('/').next() == Some(last));
        let is_ours = similar(key).is_some()
            || domain.contains("cilium") && (domain.contains("ipam") || has_known_name);
        let is_switch =
            [REQUIRE_MATCH_ANNOTATION, SKIP_MASQUERADE_ANNOTATION].contains(&key.as_str());
        let fix = if is_ours && !known.contains(&key.as_str()) {
            format!("use one of {}", known.join(", "))
        } else if is_switch && !["true", "false"].contains(&value.as_str()) {
            format!("use \"true\" instead of {value:?}")
        } else {
            return None;
        };
        Some(format!("the annotation {key} has no effect: {fix}"))
    });
    let labels = object.labels.keys().filter_map(|key| {
        let meant = known
            .iter()
            .find(|known| **known == key.as_str())
            .or_else(|| similar(key))?;
        let is_missing = !object.annotations.contains_key(*meant);
        is_missing.then(|| format!("the label {key} has no effect: set the annotation {meant}"))
    });
    annotations
        .chain(labels)
        .map(|message| (Warning, format!("{name}: {message}")))
        .collect()
}

pub(super) fn pods(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    for pool in &inventory.pod_pools {
        problems.extend(annotations(
            "CiliumPodIPPool",
            &pool.object.metadata,
            &[SKIP_MASQUERADE_ANNOTATION],
        ));
    }
    let pods = inventory
        .pods
        .iter()
        .filter(|pod| !pod.spec.host_network && pod.metadata.deletion_timestamp.is_none());
    let has_pools = inventory
        .nodes
        .iter()
        .any(|node| mode(node) == Some(Mode::MultiPool));
    let namespaces = inventory
        .namespaces
        .iter()
        .map(|namespace| ("Namespace", &namespace.metadata));
    for (kind, object) in namespaces.chain(pods.clone().map(|pod| ("Pod", &pod.metadata))) {
        problems.extend(annotations(kind, object, &SELECTION_ANNOTATIONS));
        let name = object_name(kind, &object.namespace, &object.name);
        let mut named = Family::ALL
            .into_iter()
            .filter_map(|family| annotated_pool(object, family));
        if let Some(pool) = named.find(|pool| {
            !has_pools || inventory.is_listed(POD_POOLS) && inventory.pod_pool(pool).is_none()
        }) {
            let fix = match has_pools {
                true => "it does not exist: create that CiliumPodIPPool, or correct the annotation",
                false => {
                    "only the mode multi-pool has pools: migrate to it, or remove the annotation"
                }
            };
            problems.push((
                Warning,
                format!("{name} names the pool {pool:?}, but {fix}"),
            ));
        }
    }
    let pools = inventory.selectable_pools();
    for pod in inventory
        .waiting_pods()
        .filter(|_| inventory.is_listed(POD_POOLS))
    {
        let name = full_name(&pod.metadata);
        problems.extend(
            selection(inventory, &pools, pod)
                .map(|cause| (Failure, format!("Pod {name} gets no address: {cause}"))),
        );
    }
    let mut owners = BTreeMap::new();
    for pod in pods {
        let name = full_name(&pod.metadata);
        for address in pod
            .status
            .pod_ips
            .iter()
            .filter(|_| pod.status.phase == "Running")
        {
            if let Some(other) = owners.insert(&address.ip, name.clone()) {
                problems.push((
                    Failure,
                    format!(
                        "the pods {other} and {name} both have the address {}: delete one of them",
                        address.ip
                    ),
                ));
            }
        }
    }
    problems
}

/// Why the agent cannot choose a usable pool for a pod. It does not know the node's default pool.
fn selection(inventory: &Inventory, pools: &Pools, pod: &Pod) -> Option<String> {
    let node = inventory.nodes.iter().find(|node| {
        node.metadata.name == pod.spec.node_name && mode(node) == Some(Mode::MultiPool)
    })?;
    let namespace = inventory.namespace_of(pod);
    // A node has one router address for each enabled family.
    let routers = node
        .spec
        .addresses
        .iter()
        .filter(|address| address.kind == "CiliumInternalIP");
    routers.filter_map(|router| router.ip.parse().ok().map(Family::of)).find_map(|family| {
        let error = match pools.select(&full_name(&pod.metadata), family, Some(pod), namespace, DEFAULT_POOL) {
            Ok(choice) if choice.name == DEFAULT_POOL => return None,
            Ok(choice) => {
                let (pool, key) = (&choice.name, family.as_str());
                return match inventory.pod_pool(pool) {
                    None => Some(format!("the pool {pool:?} does not exist; create it, or correct the annotation")),
                    Some(object) if object.spec.family(family).is_some() => None,
                    Some(_) => Some(format!("the pool {pool:?} has no {family} CIDR; add spec.{key}, or set ipam.cilium.io/{key}-pool")),
                };
            }
            Err(error) => error,
        };
        let fix = match error {
            SelectionError::NotFound { .. } => return None,
            SelectionError::InvalidAnnotation { .. } => "correct the annotation",
            SelectionError::Ambiguous { .. } => "narrow the pools' selectors, or name one pool with ipam.cilium.io/ip-pool",
            SelectionError::NoMatch { .. } => "make a pool's selector match the pod, or remove that annotation",
        };
        Some(format!("{error}; {fix}"))
    })
}
