// SPDX-License-Identifier: Apache-2.0
//! Model of a Gateway and a GatewayClass, as needed for waypoints and network gateways.

use std::net::IpAddr;

use kinds::labels::{Selector, Validation};
use proto::workload::ApplicationTunnel;
use proto::workload::application_tunnel::Protocol;

use crate::input::gateway_api::network_gateway;
use crate::input::gateway_api::network_gateway::NetworkGateway;
use crate::input::istio::endpoint::is_hostname;
use crate::object::{Labels, Parsed, Problem, annotation, label};
use crate::wellknown;

/// A Gateway. Objects may use it as their waypoint regardless of its class.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Gateway {
    /// The name of its GatewayClass.
    pub class: String,
    /// Whether its status has an address.
    pub readiness: Readiness,
    /// The address that clients connect to.
    pub address: Option<Address>,
    /// The traffic type from its `istio.io/waypoint-for` label.
    pub waypoint_for: Option<WaypointFor>,
    /// How ztunnel forwards traffic to its pods, if they are captured.
    pub binding: Option<ApplicationTunnel>,
    pub listeners: Vec<Listener>,
    /// Whether a mistake may exclude namespaces that a listener was meant to admit.
    pub has_mistaken_consent: bool,
    /// Set if it is a gateway to another network.
    pub network_gateway: Option<NetworkGateway>,
    /// Whether its waypoints name the deciding policy rule in their responses.
    pub explain_policies: bool,
    /// Whether hosts outside the cluster learn the client's identity and address.
    pub names_client_outside: bool,
    /// The service accounts whose `X-Forwarded-For` its waypoints trust, as `namespace/name`.
    pub trusted_gateways: Vec<String>,
    /// The service account that its pods run as.
    pub service_account: String,
}

/// Whether a Gateway can be used.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Readiness {
    /// It has an address.
    Ready,
    /// Its status has no address yet.
    NoAddress,
}

/// The address of a Gateway.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Address {
    /// The hostname of a service in its namespace.
    Hostname(String),
    /// An IP address on the cluster's network.
    Ip(IpAddr),
}

/// The traffic type that a waypoint handles (`istio.io/waypoint-for`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaypointFor {
    /// Traffic addressed to services.
    Services,
    /// Traffic addressed to pods.
    Workloads,
    /// Both.
    All,
    /// Neither.
    Nothing,
}

/// One listener of a Gateway.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Listener {
    /// `HBONE` for waypoints.
    pub protocol: String,
    pub port: i32,
    /// Which namespaces may attach.
    pub allowed_namespaces: AllowedNamespaces,
}

/// Which namespaces may attach to a listener.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum AllowedNamespaces {
    /// The Gateway's own.
    Same,
    All,
    /// Those with matching labels.
    Selected(Selector),
    /// None, because the selector is invalid.
    InvalidSelector,
}

/// The defaults that a GatewayClass sets for its Gateways.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) struct Class {
    /// The traffic type that they handle.
    pub waypoint_for: Option<WaypointFor>,
    /// How ztunnel forwards traffic to their pods.
    pub binding: Option<ApplicationTunnel>,
}

pub(crate) fn parse(gateway: &kinds::Gateway) -> Parsed<Gateway> {
    let meta = &gateway.metadata;
    let mut problems = Vec::new();
    let status = gateway.status.as_ref();
    let addresses = status.map(|s| s.addresses.as_slice()).unwrap_or_default();
    let listeners = listeners(&gateway.spec.listeners, &mut problems);
    let value = Gateway {
        class: gateway.spec.gateway_class_name.clone(),
        readiness: if addresses.is_empty() {
            Readiness::NoAddress
        } else {
            Readiness::Ready
        },
        address: address(addresses),
        waypoint_for: label(meta, wellknown::WAYPOINT_FOR)
            .and_then(|text| parse_waypoint_for(text, &mut problems)),
        binding: annotation(meta, wellknown::INBOUND_BINDING)
            .and_then(|text| parse_binding(text, &mut problems)),
        has_mistaken_consent: has_mistaken_consent(gateway, &listeners),
        listeners,
        network_gateway: network_gateway::parse(gateway, &mut problems),
        explain_policies: annotation(meta, wellknown::EXPLAIN_POLICIES) == Some("true"),
        names_client_outside: annotation(meta, wellknown::XFCC_CLIENT_IDENTITY) == Some("true"),
        trusted_gateways: annotation(meta, wellknown::TRUSTED_GATEWAYS)
            .map(|text| trusted_gateways(text, &mut problems))
            .unwrap_or_default(),
        service_account: super::names::service_account(gateway),
    };
    Parsed { value, problems }
}

fn has_mistaken_consent(gateway: &kinds::Gateway, listeners: &[Listener]) -> bool {
    let is_lost = |defect: &kinds::Defect| match &defect.loss {
        kinds::Loss::Field { value, .. } => {
            defect.field.contains("allowedRoutes") || value.to_string().contains("\"from\"")
        }
        kinds::Loss::Nothing | kinds::Loss::Spec => false,
    };
    let is_invalid = |(spec, listener): (&kinds::Listener, &Listener)| {
        let written = spec
            .allowed_routes
            .as_ref()
            .and_then(|routes| routes.namespaces.as_ref());
        match listener.allowed_namespaces {
            AllowedNamespaces::InvalidSelector => true,
            AllowedNamespaces::Same => {
                written.is_some_and(|written| match written.from.as_deref() {
                    Some(from) => from != "Same",
                    None => written.selector.is_some(),
                })
            }
            AllowedNamespaces::All | AllowedNamespaces::Selected(_) => false,
        }
    };
    gateway.defects.iter().any(is_lost)
        || gateway.spec.listeners.iter().zip(listeners).any(is_invalid)
}

/// An invalid entry stays in the list, where it matches no client: an empty list would restrict nothing.
fn trusted_gateways(text: &str, problems: &mut Vec<Problem>) -> Vec<String> {
    let is_name = |name: &str| {
        let is_allowed = |c| matches!(c, 'a'..='z' | '0'..='9' | '-' | '.');
        !name.is_empty() && name.chars().all(is_allowed)
    };
    let accounts: Vec<_> = text.split(',').map(|item| item.trim().to_owned()).collect();
    for account in &accounts {
        let parts = account.split_once('/');
        if !parts.is_some_and(|(namespace, name)| is_name(namespace) && is_name(name)) {
            problems.push(Problem::new(
                format!("metadata.annotations[{}]", wellknown::TRUSTED_GATEWAYS),
                format!("{account:?} is not namespace/service-account, and matches no client"),
            ));
        }
    }
    accounts
}

/// Parses a GatewayClass.
pub(crate) fn parse_class(class: &kinds::GatewayClass) -> Parsed<Class> {
    let meta = &class.metadata;
    let mut problems = Vec::new();
    let value = Class {
        waypoint_for: label(meta, wellknown::WAYPOINT_FOR)
            .and_then(|text| parse_waypoint_for(text, &mut problems)),
        binding: annotation(meta, wellknown::INBOUND_BINDING)
            .and_then(|text| parse_binding(text, &mut problems)),
    };
    Parsed { value, problems }
}

/// Prefers a hostname, which stays valid when the IP address changes.
fn address(addresses: &[kinds::GatewayAddress]) -> Option<Address> {
    let of_type = |kind: &'static str| {
        addresses
            .iter()
            .filter(move |a| a.address_type.as_deref().unwrap_or("IPAddress") == kind)
            .map(|a| &a.value)
    };
    of_type("Hostname")
        .find(|host| is_hostname(host))
        .map(|host| Address::Hostname(host.clone()))
        .or_else(|| {
            of_type("IPAddress")
                .find_map(|text| text.parse().ok())
                .map(Address::Ip)
        })
}

fn parse_waypoint_for(text: &str, problems: &mut Vec<Problem>) -> Option<WaypointFor> {
    match text {
        "service" => Some(WaypointFor::Services),
        "workload" => Some(WaypointFor::Workloads),
        "all" => Some(WaypointFor::All),
        "none" => Some(WaypointFor::Nothing),
        other => {
            problems.push(Problem::new(
                format!("metadata.labels[{}]", wellknown::WAYPOINT_FOR),
                format!("{other:?} is none of service, workload, all, none; it is ignored"),
            ));
            None
        }
    }
}

fn parse_binding(text: &str, problems: &mut Vec<Problem>) -> Option<ApplicationTunnel> {
    let (protocol, port) = text
        .split_once('/')
        .map_or((text, None), |(p, n)| (p, Some(n)));
    let protocol = match protocol {
        "PROXY" => Some(Protocol::Proxy),
        "NONE" => Some(Protocol::None),
        _ => None,
    };
    let port = port.map_or(Some(0), |number| number.parse::<u16>().ok());
    if let (Some(protocol), Some(port)) = (protocol, port) {
        return Some(ApplicationTunnel {
            protocol: protocol.into(),
            port: port.into(),
        });
    }
    problems.push(Problem::new(
        format!("metadata.annotations[{}]", wellknown::INBOUND_BINDING),
        format!("{text:?} is not PROXY, PROXY/<port> or NONE/<port>; it is ignored"),
    ));
    None
}

fn listeners(specs: &[kinds::Listener], problems: &mut Vec<Problem>) -> Vec<Listener> {
    let listeners = specs.iter().enumerate().map(|(position, spec)| {
        let at = format!("spec.listeners[{position}]");
        Listener {
            protocol: spec.protocol.clone(),
            port: spec.port,
            allowed_namespaces: AllowedNamespaces::of_listener(spec, &at, problems),
        }
    });
    listeners.collect()
}

impl AllowedNamespaces {
    /// Parses the `namespaces` field at `at`. `None` unless it says `Same`, `All`, or `Selector` with a selector.
    pub(crate) fn parse(
        spec: &kinds::RouteNamespaces,
        at: &str,
        problems: &mut Vec<Problem>,
    ) -> Option<Self> {
        match spec.from.as_deref()? {
            "Same" => Some(Self::Same),
            "All" => Some(Self::All),
            "Selector" => Some(Self::selected_by(spec.selector.as_ref()?, at, problems)),
            _ => None,
        }
    }

    /// The CRD admits selectors that Kubernetes' own kinds do not. An invalid value in a list of namespaces to admit is
    /// reported, and the others keep their routes attached. Any other mistake could admit more than was meant.
    fn selected_by(spec: &kinds::LabelSelector, at: &str, problems: &mut Vec<Problem>) -> Self {
        let mut report = |reason| problems.push(Problem::new(format!("{at}.selector"), reason));

        let expressions = spec.match_expressions.iter().flatten();
        let widening = kinds::LabelSelector {
            match_expressions: Some(
                expressions
                    .filter(|expression| expression.operator != "In")
                    .cloned()
                    .collect(),
            ),
            match_labels: None,
        };
        let parsed = match Selector::parse(&widening) {
            Ok(_) => Selector::parse_with(spec, Validation::Operators),
            Err(_) => Selector::parse(spec),
        };
        match parsed {
            Ok(selector) => {
                if let Err(error) = Selector::parse(spec) {
                    report(format!("{error}; the selector is matched as written"));
                }
                Self::Selected(selector)
            }
            Err(error) => {
                report(format!("{error}; no namespace is selected"));
                Self::InvalidSelector
            }
        }
    }

    /// The namespaces whose routes may attach to the listener at `at`. By default only the Gateway's own.
    pub(crate) fn of_listener(
        listener: &kinds::Listener,
        at: &str,
        problems: &mut Vec<Problem>,
    ) -> Self {
        let at = format!("{at}.allowedRoutes.namespaces");
        let routes = listener.allowed_routes.as_ref();
        routes
            .and_then(|routes| Self::parse(routes.namespaces.as_ref()?, &at, problems))
            .unwrap_or(Self::Same)
    }

    /// Whether objects in a namespace with these labels may attach.
    pub(crate) fn allows(&self, same_namespace: SameNamespace, labels: &Labels) -> bool {
        match self {
            Self::Same => same_namespace == SameNamespace::Yes,
            Self::All => true,
            Self::Selected(selector) => selector.matches(labels),
            Self::InvalidSelector => false,
        }
    }
}

/// Whether the attaching object is in the Gateway's namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SameNamespace {
    /// In the same namespace.
    Yes,
    /// In another namespace.
    No,
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    fn with_expression(key: &str, operator: &str, values: &[&str]) -> Parsed<Gateway> {
        let expression = json!({"key": key, "operator": operator, "values": values});
        let selector = json!({"matchExpressions": [expression]});
        let routes = json!({"namespaces": {"from": "Selector", "selector": selector}});
        let gateway = json!({"metadata": {}, "spec": {"listeners": [{"allowedRoutes": routes}]}});
        parse(&from_value(gateway).unwrap())
    }

    #[test]
    fn an_invalid_namespace_selector_selects_only_what_it_lists() {
        let labels = Labels::from([("team".to_owned(), "a".to_owned())]);

        for (key, operator, values, is_selected) in [
            ("team", "In", &["a", "team-*"][..], true),
            ("team", "In", &["b", "team-*"], false),
            ("team", "NotIn", &["b", "kube-*"], false),
            ("team", "NotIn", &[], false),
            ("team", "In", &[], false),
            ("team", "Exists", &["b"], false),
            ("a/b/c", "DoesNotExist", &[], false),
            ("team", "Is", &["a"], false),
        ] {
            let gateway = with_expression(key, operator, values);
            let allowed = &gateway.value.listeners[0].allowed_namespaces;

            let selected = allowed.allows(SameNamespace::Yes, &labels);
            assert_eq!(selected, is_selected, "{key} {operator} {values:?}");
            assert_eq!(
                gateway.problems[0].field,
                "spec.listeners[0].allowedRoutes.namespaces.selector"
            );
        }
    }
}
