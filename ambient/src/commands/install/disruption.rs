// SPDX-License-Identifier: Apache-2.0
//! Finds the changes of values that would cut off running pods, or end their protection.
//!
//! The connectivity test cannot: it runs after the change, with new pods, on the nodes that still have the mesh.

use std::collections::BTreeSet;

use chart::{NAMESPACE, Values};
use kinds::placement::{Node, Placement};
use serde::Deserialize;
use serde_json::Value;

use super::capacity::oversized_requests;
use super::discovery::hidden_namespaces;
use super::objects::Id;
use super::plan::Plan;
use super::record::{Part, Record};
use super::{network_policies, users};
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::json::{parse_leniently, text};
use crate::kubernetes::{Object, Pod};
use crate::mesh_config;
use crate::output::note;

pub(super) const NODES: &str = "/api/v1/nodes";

/// A value that a mesh in use depends on.
struct Setting {
    /// The first one that is set applies.
    keys: &'static [&'static str],
    default: &'static str,
    /// A new value that disturbs nothing.
    safe: Option<&'static str>,
    effect: &'static str,
}

const SETTINGS: &[Setting] = &[
    Setting {
        keys: &[
            "trustDomain",
            "meshConfig.trustDomain",
            "meshConfig.trust_domain",
        ],
        default: "cluster.local",
        safe: None,
        effect: "every identity changes, and the CA needs a new root",
    },
    Setting {
        keys: &["meshConfig.rootNamespace", "meshConfig.root_namespace"],
        default: NAMESPACE,
        safe: None,
        effect: "other policies become the mesh-wide ones",
    },
    Setting {
        keys: &["clusterId", "global.multiCluster.clusterName"],
        default: "Kubernetes",
        safe: None,
        effect: "connections may fail until all proxies are replaced",
    },
    Setting {
        keys: &["network", "global.network"],
        default: "",
        safe: None,
        effect: "connections may fail until all proxies are replaced",
    },
    Setting {
        keys: &["clusterDomain", "global.proxy.clusterDomain"],
        default: "cluster.local",
        safe: None,
        effect: "the host name of every Service changes",
    },
    Setting {
        keys: &["revision"],
        default: "default",
        safe: None,
        effect: "policies and Gateways of other revisions are ignored",
    },
    Setting {
        keys: &["signer.type"],
        default: "built-in",
        safe: None,
        effect: "connections fail until all proxies are replaced, unless both signers have the same root",
    },
    Setting {
        keys: &["linkerd.enabled"],
        default: "false",
        safe: None,
        effect: "the CA and the set of policies change",
    },
    Setting {
        keys: &["ingress"],
        default: "true",
        safe: Some("true"),
        effect: "ingress gateways lose their configuration",
    },
    Setting {
        keys: &["multiCluster.enabled"],
        default: "false",
        safe: Some("true"),
        effect: "other clusters become unreachable",
    },
    Setting {
        keys: &["networkPolicy.enforce"],
        default: "false",
        safe: Some("true"),
        effect: "NetworkPolicies no longer apply inside tunnels",
    },
    Setting {
        keys: &["udp.enabled"],
        default: "false",
        safe: Some("true"),
        effect: "UDP is no longer encrypted or authorized",
    },
];

impl Setting {
    fn value(&self, values: &Values) -> String {
        let given = self
            .keys
            .iter()
            .filter_map(|key| values.get(&format!("/{}", key.replace('.', "/"))));
        given
            .map(text)
            .find(|value| !value.is_empty())
            .unwrap_or_else(|| self.default.to_owned())
    }

    fn harm(&self, old: &Values, new: &Values) -> Option<String> {
        let old = self.value(old);
        let new = self.value(new);
        (old != new && self.safe != Some(&new))
            .then(|| format!("{} from {old:?} to {new:?}: {}", self.keys[0], self.effect))
    }
}

type DaemonSet = Object<DaemonSetSpec>;

#[derive(Default, Deserialize)]
#[serde(default)]
struct DaemonSetSpec {
    template: Object<Placement>,
}

/// A planned DaemonSet that pods need on their own node.
struct NodeComponent {
    id: Id,
    placement: Placement,
    is_needed_by: fn(&Pod) -> bool,
}

fn node_components(plan: &Plan) -> impl Iterator<Item = NodeComponent> {
    let daemon_sets = plan
        .record
        .objects
        .iter()
        .filter(|entry| entry.id.kind == "DaemonSet");
    daemon_sets.filter_map(|entry| {
        let is_needed_by = match entry.part {
            Part::Mesh => users::is_captured,
            Part::Addresses if entry.id.name == "ipam-agent" => users::has_pod_address,
            Part::Addresses => return None,
        };
        let object = plan
            .objects
            .iter()
            .find(|object| Id::of(object) == entry.id)?;
        Some(NodeComponent {
            id: entry.id.clone(),
            placement: parse_leniently::<DaemonSet>(object).spec.template.spec,
            is_needed_by,
        })
    })
}

pub(super) fn refuse(cluster: &Cluster, earlier: &Record, plan: &Plan) -> Result<(), Error> {
    let mut harms = changed_settings(&earlier.values, &plan.record.values);
    if !harms.is_empty() && users::of_mesh(cluster, earlier)?.is_empty() {
        harms.clear();
    }
    harms.extend(abandoned_pods(cluster, plan)?);
    harms.extend(oversized_requests(cluster, plan)?);
    harms.extend(excluded_pod(cluster, &plan.record.values)?);
    harms.extend(hidden_namespaces(
        cluster,
        &earlier.values,
        &plan.record.values,
    )?);
    harms.extend(network_policies::harms(cluster, &plan.settings)?);
    if plan.record.has("DaemonSet", "ipam-agent")
        && !earlier.has("DaemonSet", "ipam-agent")
        && users::pods(cluster)?.iter().any(users::has_pod_address)
    {
        harms.push("ipam would replace the pod network; ipam.mode=none manages only the addresses of Services".to_owned());
    }
    if harms.is_empty() {
        return Ok(());
    }

    Err(Error::new(
        "upgrade",
        format_args!(
            "these changes would disrupt running pods:\n  {}\nNothing was changed. --force applies them",
            harms.join("\n  ")
        ),
    ))
}

fn changed_settings(old: &Values, new: &Values) -> Vec<String> {
    let mut harms = Vec::from_iter(SETTINGS.iter().filter_map(|setting| setting.harm(old, new)));
    let denies_egress = |values: &Values| values.get("/egress/mode").is_some_and(|it| it == "deny");
    if denies_egress(old) && !denies_egress(new) {
        harms.push("egress.mode is no longer \"deny\": pods reach every outside host".to_owned());
    }
    if let Some(Value::Object(settings)) = old.get("/meshConfig")
        && new.get("/meshConfig").is_none()
    {
        harms.extend(
            settings
                .keys()
                .map(|key| format!("meshConfig is removed, and with it {key}")),
        );
    }

    // A values file replaces a whole list, so an entry is easily lost.
    let [old, new] = [old, new].map(|values| {
        let config = mesh_config::of_values(values).unwrap_or_default();
        let providers = config
            .provider_names()
            .map(|name| format!("the extension provider {name}"));
        let aliases = config
            .trust_domain_aliases
            .iter()
            .map(|alias| format!("the trust domain alias {alias}"));
        BTreeSet::from_iter(providers.chain(aliases))
    });
    harms.extend(
        old.difference(&new)
            .map(|entry| format!("meshConfig loses {entry}, which policies may depend on")),
    );
    harms
}

/// Names a pod that the node agents would take out of the mesh.
fn excluded_pod(cluster: &Cluster, values: &Values) -> Result<Option<String>, Error> {
    let Some(excluded) = values.get("/cni/env/EXCLUDE_NAMESPACES").map(text) else {
        return Ok(None);
    };

    let is_excluded = |pod: &Pod| {
        excluded
            .split(',')
            .any(|name| name.trim() == pod.metadata.namespace)
    };
    let pods = users::pods(cluster)?;
    let pod = pods
        .iter()
        .find(|pod| users::is_captured(pod) && is_excluded(pod));
    Ok(pod.map(|pod| {
        format!(
            "cni.env.EXCLUDE_NAMESPACES ends the encryption and the policies of the pod {}",
            pod.metadata.full_name()
        )
    }))
}

/// One line for each DaemonSet that would leave a node where it is needed.
fn abandoned_pods(cluster: &Cluster, plan: &Plan) -> Result<Vec<String>, Error> {
    let nodes: Vec<Node> = cluster.items(NODES)?;
    let mut harms = Vec::new();
    for NodeComponent {
        id,
        placement,
        is_needed_by,
    } in node_components(plan)
    {
        let Some(live) = cluster.find::<DaemonSet>(
            &format!("/apis/apps/v1/namespaces/{NAMESPACE}/daemonsets"),
            &id.name,
        )?
        else {
            continue;
        };
        // A pod that is older than a taint still runs, but a rollout would not replace it.
        let left = nodes
            .iter()
            .filter(|node| live.spec.template.spec.selects(node) && !placement.admits(node));
        let left = Vec::from_iter(left.map(Node::name));
        if left.is_empty() {
            continue;
        }

        if let Some(pod) = users::pods(cluster)?
            .iter()
            .find(|pod| is_needed_by(pod) && left.contains(&&*pod.spec.node_name))
        {
            harms.push(format!(
                "{id} would leave the node {}, where the pod {} needs it; check its nodeSelector, affinity and tolerations",
                pod.spec.node_name,
                pod.metadata.full_name()
            ));
        }
    }
    Ok(harms)
}

pub(super) fn warn_of_excluded_nodes(cluster: &Cluster, plan: &Plan) -> Result<(), Error> {
    // Beside Istio, the other nodes are Istio's.
    if plan.settings.labelled_nodes {
        return Ok(());
    }

    let nodes: Vec<Node> = cluster.items(NODES)?;
    for NodeComponent { id, placement, .. } in node_components(plan) {
        let excluded = Vec::from_iter(
            nodes
                .iter()
                .filter(|node| !placement.admits(node))
                .map(Node::name),
        );
        if let Some(first) = excluded.first() {
            note(format_args!(
                "warning: {id} excludes {} of {} nodes, such as {first}; pods there cannot be in the mesh",
                excluded.len(),
                nodes.len()
            ));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use chart::Typing;

    use super::*;

    #[test]
    fn only_a_harmful_change_of_the_effective_value_is_reported() {
        for (old, new, expected) in [
            (
                "",
                "trustDomain=cluster.local,revision=,udp.enabled=true",
                0,
            ),
            ("clusterId=a", "global.multiCluster.clusterName=a", 0),
            ("ingress=false", "", 0),
            (
                "meshConfig.extensionProviders[0].name=a",
                "meshConfig.extensionProviders[0].name=b",
                1,
            ),
            ("meshConfig.trustDomainAliases={a}", "", 2),
            ("", "ingress=false,meshConfig.trustDomain=a", 2),
            ("udp.enabled=true,network=a", "", 2),
        ] {
            let [old, new] = [old, new].map(|assignments| {
                let mut values = Values::default();
                values.set(assignments, Typing::Inferred).unwrap();
                values
            });
            let harms = changed_settings(&old, &new);
            assert_eq!(harms.len(), expected, "{harms:?}");
        }
    }
}
