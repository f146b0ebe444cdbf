// SPDX-License-Identifier: Apache-2.0
//! Model of a NetworkPolicy: which pods it isolates, and which of their TCP ports it allows.

use std::ops::RangeInclusive;

use k8s_openapi::api::networking::v1::NetworkPolicyPort;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kinds::labels::Selector;

use crate::input::kubernetes::pod::Pod;
use crate::object::{Labels, Problem};

/// The ingress part of a NetworkPolicy.
#[derive(Debug, Clone)]
pub(crate) struct NetworkPolicy {
    /// The pods of its namespace that it isolates.
    pub selector: Selector,
    /// The selector's `matchLabels`, by which an index finds the candidates.
    pub match_labels: Labels,
    /// The ports that its rules allow, regardless of source.
    ports: Vec<Ports>,
}

#[derive(Debug, Clone)]
enum Ports {
    Range(RangeInclusive<i32>),
    Named(String),
}

const ALL_PORTS: Ports = Ports::Range(0..=65535);

/// Parses a NetworkPolicy. Returns `None` if it restricts only egress, or if its selector is invalid.
pub(crate) fn parse(
    policy: &kinds::NetworkPolicy,
    problems: &mut Vec<Problem>,
) -> Option<NetworkPolicy> {
    let spec = policy.spec.as_ref()?;
    let types = spec.policy_types.as_deref().unwrap_or_default();
    if !types.is_empty() && !types.iter().any(|kind| kind == "Ingress") {
        return None;
    }

    let written = spec.pod_selector.clone().unwrap_or_default();
    let selector = match Selector::parse(&written) {
        Ok(selector) => selector,
        Err(error) => {
            problems.push(Problem::new(
                "spec.podSelector",
                format!("{error}; the policy is not checked"),
            ));
            return None;
        }
    };

    let rules = spec.ingress.iter().flatten();
    let ports = rules.flat_map(|rule| match rule.ports.as_deref().unwrap_or_default() {
        [] => vec![ALL_PORTS],
        listed => listed.iter().filter_map(tcp_ports).collect(),
    });
    Some(NetworkPolicy {
        selector,
        match_labels: written.match_labels.unwrap_or_default(),
        ports: ports.collect(),
    })
}

fn tcp_ports(port: &NetworkPolicyPort) -> Option<Ports> {
    let is_tcp = port.protocol.as_deref().is_none_or(|name| name == "TCP");
    is_tcp.then(|| match &port.port {
        None => ALL_PORTS,
        Some(IntOrString::Int(first)) => Ports::Range(*first..=port.end_port.unwrap_or(*first)),
        Some(IntOrString::String(name)) => Ports::Named(name.clone()),
    })
}

impl NetworkPolicy {
    /// Whether it opens any TCP port.
    pub(crate) fn allows_tcp(&self) -> bool {
        !self.ports.is_empty()
    }

    /// Whether it opens this TCP port of a pod that it selects.
    pub(crate) fn allows(&self, pod: &Pod, port: u16) -> bool {
        self.ports.iter().any(|ports| match ports {
            Ports::Range(range) => range.contains(&port.into()),
            Ports::Named(name) => pod.port(name) == Some(port),
        })
    }
}
