// SPDX-License-Identifier: Apache-2.0
//! `ambient network-policy generate`: the NetworkPolicies that let another project's CNI pass the mesh's tunnels.
//!
//! A CNI sees only the tunnel's port. Each generated policy opens it for those pods of one existing policy that are in the mesh, in the
//! directions in which that policy isolates them. So it isolates no further pod, and proxies decide what the tunnels carry.

use std::collections::BTreeSet;
use std::process::ExitCode;

use admin_api::ztunnel;
use clap::Subcommand;
use cluster::k8s_openapi::api::networking::v1::{
    NetworkPolicyEgressRule, NetworkPolicyIngressRule, NetworkPolicyPeer, NetworkPolicyPort,
    NetworkPolicySpec,
};
use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::{
    LabelSelector, LabelSelectorRequirement, ObjectMeta, OwnerReference,
};
use cluster::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kinds::NetworkPolicy;
use kinds::network_policies::GATEWAY_LABEL;
use model::wellknown::{EAST_WEST_MANAGED, GATEWAY_MANAGED};
use network_policy::{Labels, TUNNEL_POLICY_LABEL, TUNNEL_PORT};
use serde::Deserialize;

use crate::client::admin::Error;
use crate::client::ztunnels::{CONFIG_DUMP, QueryResult, Ztunnels};
use crate::commands::Scope;
use crate::output::{CommandResult, note};

const DATAPLANE_MODE: &str = "istio.io/dataplane-mode";

/// With a suffix, a longer name might exceed the API's 253 characters.
const MAX_KEPT_NAME: usize = 220;

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Prints the policies that open the tunnel's port for mesh pods that a NetworkPolicy isolates
    #[command(
        after_help = "It prints nothing unless every ztunnel enforces NetworkPolicy. Run it again after a policy's selector or types change, or a namespace joins or leaves the mesh."
    )]
    Generate {
        #[command(flatten)]
        scope: Scope,
        #[command(flatten)]
        ztunnels: Ztunnels,
    },
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Labelled {
    metadata: ObjectMeta,
}

impl Labelled {
    fn labels(&self) -> Labels {
        self.metadata.labels.clone().unwrap_or_default()
    }
}

pub(crate) fn run(Action::Generate { scope, ztunnels }: &Action) -> CommandResult {
    if !ztunnels.uses_cluster() || ztunnels.node.is_some() {
        return Err(error(
            "--ztunnel and --node cannot be used here, because every ztunnel must be checked"
                .to_owned(),
        ));
    }
    check_all_enforce(ztunnels.query(CONFIG_DUMP)?)?;

    let cluster = &ztunnels.cluster;
    scope.check(ztunnels)?;
    let scope = scope
        .namespace
        .as_ref()
        .map(|name| format!("/namespaces/{name}"))
        .unwrap_or_default();
    let policies: Vec<NetworkPolicy> = cluster.items(&format!(
        "/apis/networking.k8s.io/v1{scope}/networkpolicies"
    ))?;
    let namespaces: Vec<Labelled> = cluster.items("/api/v1/namespaces")?;
    let pods: Vec<Labelled> = cluster.items(&format!("/api/v1{scope}/pods"))?;

    let ambient = namespaces
        .iter()
        .filter(|namespace| is_ambient(&namespace.labels()));
    let ambient = BTreeSet::from_iter(ambient.map(|namespace| &namespace.metadata.name));

    // A namespace that has left the mesh is included, so that its earlier policies are replaced by ones that select no pod.
    let members = pods.iter().filter(|pod| {
        let labels = pod.labels();
        is_ambient(&labels) || labels.contains_key(GATEWAY_LABEL)
    });
    let earlier = policies.iter().filter(|policy| is_generated(policy));
    let mut included = ambient.clone();
    included.extend(members.map(|pod| &pod.metadata.namespace));
    included.extend(earlier.map(|policy| &policy.metadata.namespace));

    let mut text = String::new();
    for policy in &policies {
        let namespace = &policy.metadata.namespace;
        if is_generated(policy) || !included.contains(namespace) {
            continue;
        }
        for generated in generate(policy, ambient.contains(namespace)) {
            text += "---\n";
            text +=
                &serde_saphyr::to_string(&generated).map_err(|cause| error(cause.to_string()))?;
        }
    }
    if text.is_empty() {
        note("no NetworkPolicy isolates a pod of the mesh");
    }
    Ok((text, ExitCode::SUCCESS))
}

fn error(cause: String) -> Error {
    Error {
        target: "network-policy".to_owned(),
        cause,
    }
}

fn check_all_enforce(responses: Vec<QueryResult<ztunnel::State>>) -> Result<(), Error> {
    for QueryResult { target, result } in responses {
        let state = result.map_err(|failure| {
            error(format!(
                "cannot check whether {target} enforces NetworkPolicy: {}",
                failure.cause
            ))
        })?;
        let fix = match state.enforces_network_policy {
            Some(true) => continue,
            // With XDS_ON_DEMAND, a ztunnel learns of it with its first pod.
            Some(false) if state.workload_state.is_empty() && state.is_on_demand() => {
                continue;
            }
            Some(false) => {
                "set the chart's networkPolicy.enforce, or the control plane's ENFORCE_NETWORK_POLICY"
            }
            None => "replace it with this version of Culvert's",
        };
        return Err(error(format!(
            "{target} does not enforce NetworkPolicy, so these policies would open every port of its pods: {fix}"
        )));
    }
    Ok(())
}

fn is_ambient(labels: &Labels) -> bool {
    labels
        .get(DATAPLANE_MODE)
        .is_some_and(|mode| mode == "ambient")
}

fn is_generated(policy: &NetworkPolicy) -> bool {
    let labels = policy.metadata.labels.as_ref();
    labels
        .and_then(|labels| labels.get(TUNNEL_POLICY_LABEL))
        .is_some_and(|value| value == "true")
}

/// One policy for captured pods, and one for waypoints and gateways. Neither depends on the pods that exist now.
fn generate(object: &NetworkPolicy, is_namespace_ambient: bool) -> [NetworkPolicy; 2] {
    let policy = kinds::network_policies::parse(object, &mut Vec::new());
    let is_captured = if is_namespace_ambient {
        requirement(DATAPLANE_MODE, "NotIn", &["none"])
    } else {
        requirement(DATAPLANE_MODE, "In", &["ambient"])
    };
    let classes = [
        ("hbone", is_captured),
        ("hbone-gateways", requirement(GATEWAY_LABEL, "Exists", &[])),
    ];

    let ports = Some(vec![NetworkPolicyPort {
        protocol: Some("TCP".to_owned()),
        port: Some(IntOrString::Int(TUNNEL_PORT.into())),
        end_port: None,
    }]);
    let ingress = policy.ingress.as_ref().map(|_| {
        vec![NetworkPolicyIngressRule {
            ports: ports.clone(),
            from: None,
        }]
    });
    let egress = policy.egress.as_ref().map(|_| {
        vec![NetworkPolicyEgressRule {
            ports: ports.clone(),
            to: Some(mesh_peers()),
        }]
    });
    let types = ingress
        .iter()
        .map(|_| "Ingress".to_owned())
        .chain(egress.iter().map(|_| "Egress".to_owned()));
    let types = Vec::from_iter(types);

    let for_class = |(suffix, is_member)| {
        let mut selector = object
            .spec
            .as_ref()
            .and_then(|spec| spec.pod_selector.clone())
            .unwrap_or_default();
        // An east-west gateway checks no NetworkPolicy, so the CNI must go on deciding who reaches it.
        let enforces = requirement(GATEWAY_MANAGED, "NotIn", &[EAST_WEST_MANAGED]);
        selector
            .match_expressions
            .get_or_insert_default()
            .extend([is_member, enforces]);
        NetworkPolicy {
            metadata: metadata(object, suffix),
            spec: Some(NetworkPolicySpec {
                pod_selector: Some(selector),
                policy_types: Some(types.clone()),
                ingress: ingress.clone(),
                egress: egress.clone(),
            }),
        }
    };
    classes.map(for_class)
}

/// The original owns it, because alone it would isolate the pods.
fn metadata(original: &NetworkPolicy, suffix: &str) -> ObjectMeta {
    let name = original.metadata.name.clone().unwrap_or_default();
    let uid = original.metadata.uid.clone().unwrap_or_default();
    let stem = match name.get(..MAX_KEPT_NAME) {
        Some(start) => format!("{start}{}", uid.get(..8).unwrap_or_default()),
        None => name.clone(),
    };
    let owner = OwnerReference {
        api_version: "networking.k8s.io/v1".to_owned(),
        kind: "NetworkPolicy".to_owned(),
        name,
        uid,
        ..OwnerReference::default()
    };
    ObjectMeta {
        name: Some(format!("{stem}-{suffix}")),
        namespace: original.metadata.namespace.clone(),
        labels: Some([(TUNNEL_POLICY_LABEL.to_owned(), "true".to_owned())].into()),
        owner_references: Some(vec![owner]),
        ..ObjectMeta::default()
    }
}

/// The pods at which a tunnel can end.
fn mesh_peers() -> Vec<NetworkPolicyPeer> {
    let selector = |requirement| LabelSelector {
        match_expressions: Some(vec![requirement]),
        match_labels: None,
    };
    let peer = |namespaces, pods| NetworkPolicyPeer {
        namespace_selector: Some(namespaces),
        pod_selector: Some(selector(pods)),
        ip_block: None,
    };
    let ambient = || requirement(DATAPLANE_MODE, "In", &["ambient"]);
    vec![
        peer(
            selector(ambient()),
            requirement(DATAPLANE_MODE, "NotIn", &["none"]),
        ),
        peer(LabelSelector::default(), ambient()),
        peer(
            LabelSelector::default(),
            requirement(GATEWAY_LABEL, "Exists", &[]),
        ),
    ]
}

fn requirement(key: &str, operator: &str, values: &[&str]) -> LabelSelectorRequirement {
    LabelSelectorRequirement {
        key: key.to_owned(),
        operator: operator.to_owned(),
        values: (!values.is_empty()).then(|| values.iter().map(ToString::to_string).collect()),
    }
}

#[cfg(test)]
mod property_tests;

#[cfg(test)]
mod tests {
    use network_policy::Direction;
    use serde_json::json;

    use super::*;

    fn labels(text: &str) -> Labels {
        let pairs = text.split(',').filter_map(|pair| pair.split_once('='));
        pairs
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .collect()
    }

    #[test]
    fn only_isolated_mesh_pods_are_selected_and_only_in_that_direction() {
        let original = json!({"metadata": {"name": "db", "namespace": "shop"}, "spec": {"podSelector": {"matchLabels": {"app": "db"}}, "policyTypes": ["Ingress"]}});
        let original: NetworkPolicy = serde_json::from_value(original).unwrap();
        let pods = [
            "app=db",
            "app=web",
            "app=db,istio.io/dataplane-mode=none",
            "app=db,istio.io/dataplane-mode=ambient",
            "app=db,istio.io/dataplane-mode=none,gateway.networking.k8s.io/gateway-name=waypoint",
        ]
        .map(labels);

        for (is_ambient, expected) in [
            (true, [true, false, false, true, true]),
            (false, [false, false, false, true, true]),
        ] {
            let generated = generate(&original, is_ambient);

            let parsed = Vec::from_iter(
                generated
                    .iter()
                    .map(|object| kinds::network_policies::parse(object, &mut Vec::new())),
            );
            assert_eq!(
                pods.each_ref()
                    .map(|pod| parsed.iter().any(|policy| policy.selector.matches(pod))),
                expected
            );
            assert!(
                parsed
                    .iter()
                    .all(|policy| policy.rules(Direction::Egress).is_none())
            );
            assert!(generated.iter().all(is_generated));
        }
    }

    #[test]
    fn one_ztunnel_that_does_not_enforce_stops_it() {
        let response = |enforces_network_policy| QueryResult {
            target: "z".to_owned(),
            result: Ok(ztunnel::State {
                enforces_network_policy,
                ..Default::default()
            }),
        };
        for (other, is_accepted) in [(Some(true), true), (Some(false), false), (None, false)] {
            assert_eq!(
                check_all_enforce(vec![response(Some(true)), response(other)]).is_ok(),
                is_accepted,
                "{other:?}"
            );
        }
    }
}
