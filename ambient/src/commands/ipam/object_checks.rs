// SPDX-License-Identifier: Apache-2.0
//! Checks what pods, namespaces and Services ask for, and the pools and policies of Services. No I/O.

use std::collections::BTreeMap;

use ipam_core::load_balancer::{INVALID_POOL, POOL_CONFLICT, REQUEST_SATISFIED};
use ipam_core::resource::{DEFAULT_POOL, Metadata, Pod, SKIP_MASQUERADE_ANNOTATION};
use ipam_core::selection::{
    IPV4_POOL_ANNOTATION, IPV6_POOL_ANNOTATION, POOL_ANNOTATION, Pools, REQUIRE_MATCH_ANNOTATION,
    SelectionError, annotated_pool,
};
use ipam_core::service::Condition;
use ipam_core::{Family, Mode, node_ipam};

use super::inventory::{Inventory, POD_POOLS, condition, full_name, mode};
use super::pod_checks::Problems;
use crate::commands::check::Level::{Failure, Warning};
use crate::commands::finding::object_name;
use crate::json::{items, text};

const SELECTION_ANNOTATIONS: [&str; 4] = [
    POOL_ANNOTATION,
    IPV4_POOL_ANNOTATION,
    IPV6_POOL_ANNOTATION,
    REQUIRE_MATCH_ANNOTATION,
];
const SERVICE_ANNOTATIONS: [&str; 4] = [
    "lbipam.cilium.io/ips",
    "lbipam.cilium.io/sharing-key",
    "lbipam.cilium.io/sharing-cross-namespace",
    node_ipam::MATCH_NODE_LABELS,
];

/// Reports the annotations in the domains of address management that this kind does not have.
fn annotations(kind: &str, object: &Metadata, known: &[&str]) -> Problems {
    let name = object_name(kind, &object.namespace, &object.name);
    let problem = |(key, value): (&String, &String)| {
        let domain = key.split_once('/')?.0;
        let is_switch =
            [REQUIRE_MATCH_ANNOTATION, SKIP_MASQUERADE_ANNOTATION].contains(&key.as_str());
        let fix = if !known.contains(&key.as_str())
            && domain.contains("cilium")
            && domain.contains("ipam")
        {
            format!("use one of {}", known.join(", "))
        } else if is_switch && !["true", "false"].contains(&value.as_str()) {
            format!("use \"true\" instead of {value:?}")
        } else {
            return None;
        };
        Some((
            Warning,
            format!("{name}: the annotation {key} has no effect: {fix}"),
        ))
    };
    object.annotations.iter().filter_map(problem).collect()
}

pub(super) fn pods(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    let mut pools = Pools::default();
    for pool in &inventory.pod_pools {
        problems.extend(annotations(
            "CiliumPodIPPool",
            &pool.object.metadata,
            &[SKIP_MASQUERADE_ANNOTATION],
        ));
        if pool.unknown_fields.is_empty() {
            pools.insert(pool.object.clone());
        }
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
    let mut owners = BTreeMap::new();
    for pod in pods {
        let name = full_name(&pod.metadata);
        if pod.status.phase == "Pending"
            && pod.status.pod_ips.is_empty()
            && inventory.is_listed(POD_POOLS)
        {
            problems.extend(
                selection(inventory, &pools, pod)
                    .map(|cause| (Failure, format!("Pod {name} gets no address: {cause}"))),
            );
        }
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
    let namespace = inventory
        .namespaces
        .iter()
        .find(|namespace| namespace.metadata.name == pod.metadata.namespace);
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

pub(super) fn services(inventory: &Inventory) -> Problems {
    let mut problems = Vec::new();
    for pool in &inventory.load_balancer_pools {
        let name = format!(
            "CiliumLoadBalancerIPPool {}",
            text(&pool["metadata"]["name"])
        );
        let faults = [
            (INVALID_POOL, "correct the pool"),
            (
                POOL_CONFLICT,
                "change its blocks so that they overlap nothing",
            ),
        ];
        let fault = faults
            .iter()
            .map(|(kind, fix)| (condition(pool, kind), fix))
            .find(|(found, _)| found["status"] == "True");
        if let Some((found, fix)) = fault {
            problems.push((
                Failure,
                format!("{name}: {}; {fix}", text(&found["message"])),
            ));
        } else if condition(pool, "cilium.io/IPsAvailable")["message"] == "0"
            && pool["spec"]["disabled"] != true
        {
            problems.push((Warning, format!("{name} has no free address: add a block")));
        }
    }
    for policy in &inventory.l2_policies {
        let name = text(&policy["metadata"]["name"]);
        let faults = items(&policy["status"], "conditions")
            .into_iter()
            .filter(|found| found["status"] == "True");
        problems.extend(faults.map(|found| {
            (
                Failure,
                format!(
                    "CiliumL2AnnouncementPolicy {name}: {}; correct the policy",
                    text(&found["message"])
                ),
            )
        }));
    }
    for service in &inventory.services {
        problems.extend(annotations(
            "Service",
            &service.metadata,
            &SERVICE_ANNOTATIONS,
        ));
        let name = full_name(&service.metadata);
        let conditions = &service.status.conditions;
        let has =
            |kind, status| Condition::find(conditions, kind).filter(|found| found.status == status);
        if let Some(Condition {
            reason, message, ..
        }) = has(REQUEST_SATISFIED, "False").or(has(node_ipam::FAILED, "True"))
        {
            let fix = match reason.as_str() {
                "no_pool" | "pool_selector_mismatch" => {
                    "create or enable a CiliumLoadBalancerIPPool that selects it"
                }
                "out_of_ips" => "add a block to a pool that selects it",
                "already_allocated" | "already_allocated_incompatible_service" => {
                    "request another address, or give both Services one sharing key and different ports"
                }
                "no_nodes" => "check the nodes' labels and the Service's endpoints",
                _ => "correct its annotations",
            };
            problems.push((
                Failure,
                format!("Service {name} lacks an address: {message}; {fix}"),
            ));
        } else if service.is_load_balancer()
            && service.spec.load_balancer_class.is_none()
            && service.status.load_balancer.ingress.is_empty()
            && inventory.load_balancer_pools.is_empty()
        {
            problems.push((
                Warning,
                format!("Service {name} has no address: create a CiliumLoadBalancerIPPool"),
            ));
        }
    }
    problems
}
