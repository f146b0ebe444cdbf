// SPDX-License-Identifier: Apache-2.0
//! Reads a NetworkPolicy for the evaluator.
//!
//! An invalid peer or port is left out, which allows less. With an invalid scope the policy isolates all pods of its
//! namespace, and allows nothing.

pub mod cilium;

use ipnet::IpNet;
use k8s_openapi::api::networking::v1::{IPBlock, NetworkPolicyPeer, NetworkPolicyPort};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use network_policy::{
    IpBlock, Labels, NAMESPACE_NAME_LABEL, Peer, PodGroup, Policy, Ports, Protocol, Rule,
};

use crate::kubernetes::{LabelSelector, NetworkPolicy};
use crate::labels::{Requirement, Selector, SelectorError, Validation};
use crate::problem::Problem;

#[derive(Debug, thiserror::Error)]
enum EntryError {
    #[error(transparent)]
    Selector(#[from] SelectorError),
    #[error("must have either an ipBlock or selectors")]
    PeerKind,
    #[error("{0:?} is not a CIDR")]
    Cidr(String),
    #[error("the protocol {0:?} is not TCP, UDP or SCTP")]
    Protocol(String),
    #[error("port must be a name, or a number from 1 to 65535 that is not above endPort")]
    Range,
}

/// Reads a policy, and adds a problem for each part that is invalid.
pub fn parse(object: &NetworkPolicy, problems: &mut Vec<Problem>) -> Policy {
    let namespace = object.metadata.namespace.as_deref().unwrap_or_default();
    let closed = Policy {
        namespace: namespace.into(),
        name: object.metadata.name.as_deref().unwrap_or_default().into(),
        selector: network_policy::Selector::default(),
        ingress: Some(Vec::new()),
        egress: Some(Vec::new()),
        closed: Vec::new(),
    };
    let mut refuse = |field, reason: String| {
        let reason =
            format!("{reason}; the policy isolates all pods of its namespace, and allows nothing");
        problems.push(Problem::new(field, reason));
        closed.clone()
    };

    let Some(spec) = &object.spec else {
        return refuse("spec", "is missing or cannot be read".to_owned());
    };
    let types = spec.policy_types.as_deref().unwrap_or_default();
    if let Some(unknown) = types
        .iter()
        .find(|name| *name != "Ingress" && *name != "Egress")
    {
        return refuse(
            "spec.policyTypes",
            format!("{unknown:?} is not Ingress or Egress"),
        );
    }

    // An invalid label, such as an unexpanded variable, would select no pod. Old API servers have stored invalid expressions.
    let labels = LabelSelector {
        match_labels: spec
            .pod_selector
            .as_ref()
            .and_then(|selector| selector.match_labels.clone()),
        match_expressions: None,
    };
    let selector = match Selector::parse(&labels).and(selector(spec.pod_selector.as_ref())) {
        Ok(selector) => selector,
        Err(error) => return refuse("spec.podSelector", error.to_string()),
    };

    let mut reader = RuleReader {
        namespace,
        problems,
    };
    let ingress = Vec::from_iter(
        spec.ingress
            .iter()
            .flatten()
            .enumerate()
            .map(|(index, rule)| Rule {
                peers: reader.peers(&format!("spec.ingress[{index}].from"), rule.from.as_deref()),
                ports: reader.ports(
                    &format!("spec.ingress[{index}].ports"),
                    rule.ports.as_deref(),
                ),
            }),
    );
    let egress = Vec::from_iter(
        spec.egress
            .iter()
            .flatten()
            .enumerate()
            .map(|(index, rule)| Rule {
                peers: reader.peers(&format!("spec.egress[{index}].to"), rule.to.as_deref()),
                ports: reader.ports(
                    &format!("spec.egress[{index}].ports"),
                    rule.ports.as_deref(),
                ),
            }),
    );

    // The defaults are those that the API server fills in.
    let is_listed = |direction: &str| types.iter().any(|name| name == direction);
    let isolates_ingress = is_listed("Ingress") || types.is_empty();
    let isolates_egress = is_listed("Egress") || (types.is_empty() && !egress.is_empty());
    Policy {
        selector,
        ingress: isolates_ingress.then_some(ingress),
        egress: isolates_egress.then_some(egress),
        ..closed
    }
}

/// The label of the pods of waypoints and gateways.
pub const GATEWAY_LABEL: &str = "gateway.networking.k8s.io/gateway-name";

/// Whether a pod with this metadata is an end of the mesh's tunnels.
pub fn has_tunnel(labels: &Labels, annotations: &Labels) -> bool {
    labels.contains_key(GATEWAY_LABEL)
        || annotations
            .get("ambient.istio.io/redirection")
            .is_some_and(|value| value == "enabled")
}

struct RuleReader<'a> {
    namespace: &'a str,
    problems: &'a mut Vec<Problem>,
}

impl RuleReader<'_> {
    fn peers(&mut self, field: &str, written: Option<&[NetworkPolicyPeer]>) -> Vec<Peer> {
        let namespace = self.namespace;
        match written.unwrap_or_default() {
            [] => vec![Peer::Any],
            written => self.valid(field, written.iter().map(|entry| peer(entry, namespace))),
        }
    }

    fn ports(&mut self, field: &str, written: Option<&[NetworkPolicyPort]>) -> Vec<Ports> {
        match written.unwrap_or_default() {
            [] => vec![Ports::All],
            written => self.valid(field, written.iter().map(ports)),
        }
    }

    fn valid<T>(
        &mut self,
        field: &str,
        entries: impl Iterator<Item = Result<T, EntryError>>,
    ) -> Vec<T> {
        let mut valid = Vec::new();
        for (index, entry) in entries.enumerate() {
            match entry {
                Ok(entry) => valid.push(entry),
                Err(error) => self.problems.push(Problem::new(
                    format!("{field}[{index}]"),
                    format!("{error}; it allows nothing"),
                )),
            }
        }
        valid
    }
}

/// Old API servers have stored selectors with values that no label can have.
fn selector(written: Option<&LabelSelector>) -> Result<network_policy::Selector, SelectorError> {
    let parsed = written.map(|written| Selector::parse_with(written, Validation::Structure));
    Ok(parsed.transpose()?.unwrap_or_default().into())
}

fn peer(written: &NetworkPolicyPeer, namespace: &str) -> Result<Peer, EntryError> {
    match (
        &written.ip_block,
        &written.namespace_selector,
        &written.pod_selector,
    ) {
        (Some(written), None, None) => block(written).map(Peer::Block),
        (Some(_), ..) | (None, None, None) => Err(EntryError::PeerKind),
        (None, namespaces, pods) => Ok(Peer::Pods(PodGroup {
            namespaces: match namespaces {
                Some(written) => selector(Some(written))?,
                None => Selector::from_iter([Requirement::equals(NAMESPACE_NAME_LABEL, namespace)])
                    .into(),
            },
            pods: selector(pods.as_ref())?,
        })),
    }
}

fn block(written: &IPBlock) -> Result<IpBlock, EntryError> {
    let cidr = |text: &String| match text.parse::<IpNet>() {
        Ok(cidr) => Ok(cidr.trunc()),
        Err(_) => Err(EntryError::Cidr(text.clone())),
    };
    Ok(IpBlock {
        cidr: cidr(&written.cidr)?,
        except: written
            .except
            .iter()
            .flatten()
            .map(cidr)
            .collect::<Result<_, _>>()?,
    })
}

fn ports(written: &NetworkPolicyPort) -> Result<Ports, EntryError> {
    let protocol = written.protocol.as_deref().unwrap_or_default();
    let protocol =
        Protocol::parse(protocol).ok_or_else(|| EntryError::Protocol(protocol.to_owned()))?;
    match (&written.port, written.end_port) {
        (None, None) => Ok(Ports::Range(protocol, 0..=u16::MAX)),
        (Some(IntOrString::String(name)), None) if name.contains(char::is_alphabetic) => {
            Ok(Ports::Named(protocol, name.clone()))
        }
        (Some(IntOrString::Int(first)), last) => {
            match [*first, last.unwrap_or(*first)].map(u16::try_from) {
                [Ok(first @ 1..), Ok(last)] if first <= last => {
                    Ok(Ports::Range(protocol, first..=last))
                }
                _ => Err(EntryError::Range),
            }
        }
        _ => Err(EntryError::Range),
    }
}

#[cfg(test)]
mod tests;
