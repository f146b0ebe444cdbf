// SPDX-License-Identifier: Apache-2.0
//! Translates a CiliumNetworkPolicy for the evaluator.
//!
//! What does not translate never allows more: such an allow rule allows nothing, and a deny rule closes its direction. Each is
//! reported.

use std::collections::BTreeMap;

use ipnet::IpNet;
use network_policy::{
    CILIUM_PREFIX, Direction, IpBlock, Labels, NAMESPACE_NAME_LABEL, NodeGroup, Peer, PodGroup,
    Policy, Ports, Protocol, Requirement, Rule, Selector,
};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::{Map, Value, json};

use crate::cilium::{CiliumCIDRGroup, CiliumNetworkPolicy};
use crate::kubernetes::LabelSelector;
use crate::labels::SelectorError;
use crate::problem::Problem;

/// Cilium's label for a pod's service account. The IPAM agent and the control plane add it to each pod's labels.
pub const SERVICE_ACCOUNT_LABEL: &str = "io.cilium.k8s.policy.serviceaccount";
const NAMESPACE_LABEL: &str = "io.kubernetes.pod.namespace";
const NAMESPACE_LABELS_PREFIX: &str = "io.cilium.k8s.namespace.labels.";

/// For one object. A group's CIDRs count for each reference to it.
const MAX_CIDRS: usize = 65_536;

/// The CiliumCIDRGroups, by name.
pub type CidrGroups<'a> = BTreeMap<&'a str, &'a CiliumCIDRGroup>;

#[derive(Debug, thiserror::Error)]
enum Untranslated {
    #[error("{0}")]
    Syntax(#[from] serde_json::Error),
    #[error(transparent)]
    Selector(#[from] SelectorError),
    #[error("{0} is not supported")]
    Unsupported(String),
    #[error("{0:?} is not a CIDR")]
    Cidr(String),
    #[error("a CIDR set needs one of cidr, cidrGroupRef and cidrGroupSelector")]
    CidrSet,
    #[error("CiliumCIDRGroup {0:?} does not exist")]
    MissingGroup(String),
    #[error("the policy has more than {MAX_CIDRS} CIDRs")]
    TooManyCidrs,
    #[error("{0:?} is not a port, or is above its endPort")]
    Port(String),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Spec {
    endpoint_selector: StrictSelector,
    #[serde(default)]
    ingress: Vec<Map<String, Value>>,
    #[serde(default)]
    egress: Vec<Map<String, Value>>,
    #[serde(default)]
    ingress_deny: Vec<IgnoredAny>,
    #[serde(default)]
    egress_deny: Vec<IgnoredAny>,
    #[serde(default)]
    enable_default_deny: DefaultDeny,
    #[serde(rename = "description")]
    _description: Option<IgnoredAny>,
    #[serde(rename = "labels")]
    _labels: Option<IgnoredAny>,
    #[serde(rename = "log")]
    _log: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct DefaultDeny {
    ingress: Option<bool>,
    egress: Option<bool>,
}

/// With a misspelt key, a [`LabelSelector`] would select everything.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct StrictSelector {
    match_labels: Option<Labels>,
    match_expressions: Option<Vec<crate::kubernetes::LabelSelectorRequirement>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct CidrSet {
    cidr: Option<String>,
    cidr_group_ref: Option<String>,
    cidr_group_selector: Option<StrictSelector>,
    #[serde(default)]
    except: Vec<String>,
}

#[derive(Deserialize)]
struct PortRule {
    #[serde(default)]
    ports: Vec<Port>,
    #[serde(flatten)]
    others: Map<String, Value>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Port {
    #[serde(default)]
    port: String,
    #[serde(default)]
    end_port: u16,
    #[serde(default)]
    protocol: String,
}

/// One policy for `spec`, and one for each entry of `specs`. Adds a problem for each part that does not translate.
pub fn parse(
    object: &CiliumNetworkPolicy,
    groups: &CidrGroups<'_>,
    problems: &mut Vec<Problem>,
) -> Vec<Policy> {
    let name = object.metadata.name.as_deref().unwrap_or_default();
    let mut translator = Translator {
        namespace: object.metadata.namespace.as_deref().unwrap_or_default(),
        groups,
        cidrs: 0,
        problems,
    };

    let mut policies = Vec::new();
    if !object.spec.is_null() || object.specs.is_empty() {
        policies.push(translator.policy(name, "spec", &object.spec));
    }
    for (index, spec) in object.specs.iter().enumerate() {
        let field = format!("specs[{index}]");
        policies.push(translator.policy(&format!("{name}:{index}"), &field, spec));
    }
    policies
}

struct Translator<'a> {
    namespace: &'a str,
    groups: &'a CidrGroups<'a>,
    /// How many the object has so far.
    cidrs: usize,
    problems: &'a mut Vec<Problem>,
}

impl Translator<'_> {
    fn policy(&mut self, name: &str, field: &str, written: &Value) -> Policy {
        let mut policy = Policy {
            namespace: self.namespace.into(),
            name: format!("{CILIUM_PREFIX}{name}").into(),
            selector: Selector::default(),
            ingress: Some(Vec::new()),
            egress: Some(Vec::new()),
            closed: Vec::new(),
        };
        let scoped = read::<Spec>(written)
            .and_then(|spec| Ok((self.subjects(&spec.endpoint_selector)?, spec)));
        let (selector, spec) = match scoped {
            Ok(scoped) => scoped,
            Err(error) => {
                let reason = format!(
                    "{error}; the policy isolates all pods of its namespace, and allows nothing"
                );
                self.problems.push(Problem::new(field, reason));
                let has_deny_rules = |direction: &Direction| {
                    !written[format!("{}Deny", direction.as_str())].is_null()
                };
                policy.closed = Direction::BOTH.into_iter().filter(has_deny_rules).collect();
                return policy;
            }
        };

        policy.selector = selector;
        for direction in Direction::BOTH {
            let (allowed, denied, isolates, rules) = match direction {
                Direction::Ingress => (
                    &spec.ingress,
                    &spec.ingress_deny,
                    spec.enable_default_deny.ingress,
                    &mut policy.ingress,
                ),
                Direction::Egress => (
                    &spec.egress,
                    &spec.egress_deny,
                    spec.enable_default_deny.egress,
                    &mut policy.egress,
                ),
            };
            let field = format!("{field}.{}", direction.as_str());

            if !denied.is_empty() {
                let reason = format!(
                    "deny rules are not supported, so all {} of the selected pods is denied",
                    direction.as_str()
                );
                self.problems
                    .push(Problem::new(format!("{field}Deny"), reason));
                policy.closed.push(direction);
            } else if isolates == Some(false) {
                *rules = None;
                if !allowed.is_empty() {
                    let reason =
                        "rules without a default deny are not supported, and allow nothing";
                    self.problems.push(Problem::new(field, reason));
                }
            } else if allowed.is_empty() && isolates.is_none() {
                *rules = None;
            } else {
                *rules = Some(self.rules(&field, allowed, direction));
            }
        }
        policy
    }

    /// The pods of its own namespace that a policy applies to.
    fn subjects(&self, written: &StrictSelector) -> Result<Selector, Untranslated> {
        let PodGroup { namespaces, pods } = self.pod_group(written)?;
        if namespaces != self.own_namespace() {
            return Err(Untranslated::Unsupported(
                "an endpointSelector for other namespaces".to_owned(),
            ));
        }
        Ok(pods)
    }

    fn own_namespace(&self) -> Selector {
        Selector(vec![Requirement {
            key: NAMESPACE_NAME_LABEL.to_owned(),
            values: vec![self.namespace.to_owned()],
            is_negated: false,
        }])
    }

    fn rules(
        &mut self,
        field: &str,
        written: &[Map<String, Value>],
        direction: Direction,
    ) -> Vec<Rule> {
        let mut rules = Vec::new();
        for (index, rule) in written.iter().enumerate() {
            match self.rule(rule, direction) {
                Ok(rule) => rules.push(rule),
                Err(error) => self.problems.push(Problem::new(
                    format!("{field}[{index}]"),
                    format!("{error}; the rule allows nothing"),
                )),
            }
        }
        rules
    }

    fn rule(
        &mut self,
        written: &Map<String, Value>,
        direction: Direction,
    ) -> Result<Rule, Untranslated> {
        let prefix = match direction {
            Direction::Ingress => "from",
            Direction::Egress => "to",
        };
        let mut peers: Option<Vec<Peer>> = None;
        let mut ports = Vec::new();
        for (key, value) in written.iter().filter(|(_, value)| !value.is_null()) {
            if key == "toPorts" {
                for rule in read::<Vec<PortRule>>(value)? {
                    ports.extend(rule.ports()?);
                }
            } else {
                let kind = key.strip_prefix(prefix).unwrap_or_default();
                let listed = self.peers(kind, value)?;
                let listed = listed.ok_or_else(|| Untranslated::Unsupported(key.clone()))?;
                peers.get_or_insert_default().extend(listed);
            }
        }

        // Unlike in a NetworkPolicy, an empty rule and an empty list of peers match nothing.
        let any_peer = || Vec::from_iter((!ports.is_empty()).then_some(Peer::Any));
        let peers = peers.unwrap_or_else(any_peer);
        if ports.is_empty() {
            ports.push(Ports::All);
        }
        Ok(Rule { peers, ports })
    }

    /// `None` for a kind of peer that does not translate.
    fn peers(&mut self, kind: &str, written: &Value) -> Result<Option<Vec<Peer>>, Untranslated> {
        let mut peers = Vec::new();
        match kind {
            "Endpoints" => {
                for selector in read::<Vec<StrictSelector>>(written)? {
                    peers.push(Peer::Pods(self.pod_group(&selector)?));
                }
            }
            "Entities" => {
                for name in read::<Vec<String>>(written)? {
                    peers.extend(entity(&name)?);
                }
            }
            "CIDR" => peers = self.outside(&Vec::from_iter(&read::<Vec<String>>(written)?), &[])?,
            "CIDRSet" => {
                for set in read::<Vec<CidrSet>>(written)? {
                    let cidrs = set.cidrs(self.groups)?;
                    peers.extend(self.outside(&cidrs, &set.except)?);
                }
            }
            _ => return Ok(None),
        }
        Ok(Some(peers))
    }

    /// As in Cilium, a CIDR matches no pod.
    fn outside(&mut self, cidrs: &[&String], except: &[String]) -> Result<Vec<Peer>, Untranslated> {
        self.cidrs += cidrs.len() * (1 + except.len());
        if self.cidrs > MAX_CIDRS {
            return Err(Untranslated::TooManyCidrs);
        }
        let except: Vec<_> = except
            .iter()
            .map(|text| cidr(text))
            .collect::<Result<_, _>>()?;
        let block = |text: &&String| {
            Ok(Peer::Outside(IpBlock {
                cidr: cidr(text)?,
                except: except.clone(),
            }))
        };
        cidrs.iter().map(block).collect()
    }

    /// A selector that names no namespace means the policy's own.
    fn pod_group(&self, written: &StrictSelector) -> Result<PodGroup, Untranslated> {
        let mut namespaces = Selector::default();
        let mut pods = Selector::default();
        for mut requirement in written.parse()?.0 {
            let key = &requirement.key;
            let selector = if key == NAMESPACE_LABEL {
                NAMESPACE_NAME_LABEL.clone_into(&mut requirement.key);
                &mut namespaces
            } else if let Some(label) = key.strip_prefix(NAMESPACE_LABELS_PREFIX) {
                requirement.key = label.to_owned();
                &mut namespaces
            } else if key.starts_with("io.cilium.") && key != SERVICE_ACCOUNT_LABEL {
                return Err(Untranslated::Unsupported(format!("the label {key}")));
            } else {
                &mut pods
            };
            selector.0.push(requirement);
        }

        if namespaces.0.is_empty() {
            namespaces = self.own_namespace();
        }
        Ok(PodGroup { namespaces, pods })
    }
}

fn read<T: DeserializeOwned>(value: &Value) -> Result<T, Untranslated> {
    Ok(T::deserialize(value)?)
}

impl StrictSelector {
    /// Its keys lose Cilium's prefix for the source of a label.
    fn parse(&self) -> Result<Selector, Untranslated> {
        let mut selector = super::selector(Some(&LabelSelector {
            match_labels: self.match_labels.clone(),
            match_expressions: self.match_expressions.clone(),
        }))?;
        for Requirement { key, .. } in &mut selector.0 {
            match key.split_once(':') {
                None => {}
                Some(("k8s" | "any", label)) => *key = label.to_owned(),
                Some(_) => return Err(Untranslated::Unsupported(format!("the label {key}"))),
            }
        }
        Ok(selector)
    }
}

impl CidrSet {
    fn cidrs<'a>(&'a self, groups: &CidrGroups<'a>) -> Result<Vec<&'a String>, Untranslated> {
        let selected = match (&self.cidr, &self.cidr_group_ref, &self.cidr_group_selector) {
            (Some(cidr), None, None) => return Ok(vec![cidr]),
            (None, Some(name), None) => {
                let group = groups.get(name.as_str());
                vec![*group.ok_or_else(|| Untranslated::MissingGroup(name.clone()))?]
            }
            (None, None, Some(selector)) => {
                let selector = selector.parse()?;
                let none = Labels::new();
                let is_selected = |group: &&CiliumCIDRGroup| {
                    selector.matches(group.metadata.labels.as_ref().unwrap_or(&none))
                };
                groups.values().copied().filter(is_selected).collect()
            }
            _ => return Err(Untranslated::CidrSet),
        };
        let cidrs = selected
            .into_iter()
            .flat_map(|group| &group.spec.external_cidrs);
        Ok(cidrs.collect())
    }
}

/// Cilium also takes a single address.
fn cidr(text: &str) -> Result<IpNet, Untranslated> {
    let address = || text.parse::<std::net::IpAddr>().map(IpNet::from);
    let parsed = text.parse::<IpNet>().or_else(|_| address());
    let parsed = parsed.map_err(|_| Untranslated::Cidr(text.to_owned()))?;
    Ok(parsed.trunc())
}

fn entity(name: &str) -> Result<Vec<Peer>, Untranslated> {
    let world = |cidr: IpNet| {
        Peer::Outside(IpBlock {
            cidr,
            except: Vec::new(),
        })
    };
    let ipv4 = world(IpNet::V4(ipnet::Ipv4Net::default()));
    let ipv6 = world(IpNet::V6(ipnet::Ipv6Net::default()));
    let all_pods = Peer::Pods(PodGroup {
        namespaces: Selector::default(),
        pods: Selector::default(),
    });

    Ok(match name {
        "all" => vec![Peer::Any],
        "world" => vec![ipv4, ipv6],
        "world-ipv4" => vec![ipv4],
        "world-ipv6" => vec![ipv6],
        "host" => vec![Peer::Nodes(NodeGroup::Own)],
        "remote-node" => vec![Peer::Nodes(NodeGroup::Others)],
        "kube-apiserver" => vec![Peer::Nodes(NodeGroup::ApiServers)],
        "cluster" => {
            let nodes = [NodeGroup::Own, NodeGroup::Others, NodeGroup::ApiServers];
            nodes
                .into_iter()
                .map(Peer::Nodes)
                .chain([all_pods])
                .collect()
        }
        // These are endpoints of Cilium itself, or pods that it does not manage. This pod network has none.
        "health" | "init" | "ingress" | "unmanaged" => Vec::new(),
        _ => return Err(Untranslated::Unsupported(format!("the entity {name:?}"))),
    })
}

impl PortRule {
    fn ports(&self) -> Result<Vec<Ports>, Untranslated> {
        // Policies with FQDNs have this rule. It allows every query, as the port alone does.
        let any_query = json!({"dns": [{"matchPattern": "*"}]});
        let restricts = |(key, value): &(&String, &Value)| {
            !(value.is_null() || (*key == "rules" && **value == any_query))
        };
        if let Some((key, _)) = self.others.iter().find(restricts) {
            return Err(Untranslated::Unsupported(format!("toPorts.{key}")));
        }

        let mut ports = Vec::from_iter(self.ports.is_empty().then_some(Ports::All));
        for port in &self.ports {
            let protocols = match &*port.protocol.to_ascii_uppercase() {
                "" | "ANY" => vec![Protocol::Tcp, Protocol::Udp, Protocol::Sctp],
                name => {
                    let unsupported =
                        || Untranslated::Unsupported(format!("the protocol {name:?}"));
                    vec![Protocol::parse(name).ok_or_else(unsupported)?]
                }
            };
            for protocol in protocols {
                ports.push(port.of(protocol)?);
            }
        }
        Ok(ports)
    }
}

impl Port {
    fn of(&self, protocol: Protocol) -> Result<Ports, Untranslated> {
        let Self { port, end_port, .. } = self;
        match (port.parse::<u16>(), *end_port) {
            (_, 0) if port.is_empty() || port == "0" => Ok(Ports::Range(protocol, 0..=u16::MAX)),
            (Ok(first), 0) => Ok(Ports::Range(protocol, first..=first)),
            (Ok(first), last) if first <= last => Ok(Ports::Range(protocol, first..=last)),
            (Err(_), 0) if port.contains(char::is_alphabetic) => {
                Ok(Ports::Named(protocol, port.to_ascii_lowercase()))
            }
            _ => Err(Untranslated::Port(port.clone())),
        }
    }
}

#[cfg(test)]
mod tests;
