// SPDX-License-Identifier: Apache-2.0
//! Model of a WasmPlugin. Culvert does not run plugins, so only the affected traffic and the fail strategy matter.

use kinds::extension::{FailStrategy, PluginType, WorkloadMode};

use crate::input::istio::selector::{WorkloadScope, gateway_scope};
use crate::input::kubernetes::service::port_number;
use crate::input::route::tables::TrafficBlock;
use crate::object::{NamespacedName, Parsed, Problem, namespace_of};

const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
const ISTIO_GROUP: &str = "networking.istio.io";

/// The traffic that a plugin applies to, and its fail strategy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plugin {
    /// The objects that it attaches to.
    pub targets: Vec<Target>,
    /// The gateways that it selects as workloads.
    pub scope: Option<WorkloadScope>,
    /// Whether it filters requests or connections.
    pub layer: PluginLayer,
    /// The ports that it applies to at waypoints, which act as servers. Empty means all, and None none.
    pub ports: Option<Vec<u16>>,
    /// The same at gateways, which act as clients.
    pub gateway_ports: Option<Vec<u16>>,
    /// Whether traffic passes without the plugin.
    pub fail_mode: FailMode,
}

impl Plugin {
    /// Blocks the traffic of these ports, or of all if there are none.
    pub(crate) fn block(&self, name: &NamespacedName, ports: Vec<u16>) -> TrafficBlock {
        TrafficBlock {
            kind: "WasmPlugin",
            name: name.clone(),
            reason: format!(
                "WasmPlugin {name} is not run, and its failStrategy blocks all traffic without it"
            ),
            ports,
            requests_only: self.layer == PluginLayer::Http,
        }
    }
}

/// An object that a plugin attaches to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Target {
    /// All traffic of a waypoint.
    Gateway(NamespacedName),
    /// All traffic of the waypoints of a GatewayClass.
    Class(String),
    /// Traffic to a Service.
    Service(NamespacedName),
    /// Traffic to a ServiceEntry's hosts.
    Entry(NamespacedName),
}

/// The layer at which a plugin filters traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum PluginLayer {
    /// HTTP requests.
    Http,
    /// Connections of any protocol.
    Network,
}

/// What happens to traffic when its plugin cannot run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FailMode {
    /// It is rejected.
    Closed,
    /// It passes without the plugin.
    Open,
}

/// Parses a WasmPlugin. An invalid field widens the plugin's scope rather than narrowing it.
pub(crate) fn parse(plugin: &kinds::WasmPlugin, root_namespace: &str) -> Parsed<Plugin> {
    let spec = &plugin.spec;
    let namespace = namespace_of(&plugin.metadata);
    let mut problems = Vec::new();
    for field in spec.unknown_fields.keys() {
        problems.push(Problem::new(
            format!("spec.{field}"),
            "is an unknown field and is ignored",
        ));
    }
    let references = spec.target_refs.iter().chain(&spec.target_ref);
    let mut targets = Vec::new();
    for (position, reference) in references.enumerate() {
        let name = NamespacedName::new(namespace, reference.name.as_str());
        match (reference.group.as_str(), reference.kind.as_str()) {
            (GATEWAY_GROUP, "Gateway") => targets.push(Target::Gateway(name)),
            (GATEWAY_GROUP, "GatewayClass") if namespace == root_namespace => {
                targets.push(Target::Class(reference.name.clone()));
            }
            ("", "Service") => targets.push(Target::Service(name)),
            (ISTIO_GROUP, "ServiceEntry") => targets.push(Target::Entry(name)),
            (group, kind) => problems.push(Problem::new(
                format!("spec.targetRefs[{position}]"),
                format!("{kind} of group {group:?} is not a supported plugin target"),
            )),
        }
    }
    let ports_except = |other_mode: WorkloadMode| {
        let selectors = spec.r#match.iter();
        let selectors = selectors.filter(|selector| selector.mode.as_ref() != Some(&other_mode));
        let mut ports = Vec::new();
        for selector in selectors {
            let numbers = selector.ports.iter().map(|port| port_number(port.number));
            match numbers.collect::<Option<Vec<_>>>() {
                Some(numbers) if !numbers.is_empty() => ports.extend(numbers),
                _ => return Some(Vec::new()),
            }
        }
        (spec.r#match.is_empty() || !ports.is_empty()).then_some(ports)
    };
    for (position, selector) in spec.r#match.iter().enumerate() {
        let numbers = selector.ports.iter().map(|port| port.number);
        problems.extend(
            numbers
                .filter(|number| port_number(*number).is_none())
                .map(|number| {
                    let reason =
                        format!("{number} is not a port number: the plugin applies to all ports");
                    Problem::new(format!("spec.match[{position}].ports"), reason)
                }),
        );
    }
    Parsed {
        value: Plugin {
            targets,
            layer: match spec.r#type {
                Some(PluginType::Network) => PluginLayer::Network,
                // The type may be among the unknown keys.
                None if !spec.unknown_fields.is_empty() => PluginLayer::Network,
                _ => PluginLayer::Http,
            },
            scope: gateway_scope(
                spec.selector.as_ref(),
                (spec.target_ref.as_ref(), &spec.target_refs),
            ),
            ports: ports_except(WorkloadMode::Client),
            gateway_ports: ports_except(WorkloadMode::Server),
            fail_mode: match spec.fail_strategy {
                Some(FailStrategy::Open) => FailMode::Open,
                _ => FailMode::Closed,
            },
        },
        problems,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn parse_spec(spec: Value) -> Parsed<Plugin> {
        let plugin = json!({"metadata": {"namespace": "shop", "name": "p"}, "spec": spec});
        parse(
            &serde_json::from_value(plugin).expect("a plugin"),
            "istio-system",
        )
    }

    #[test]
    fn targets_ports_and_fail_strategy_are_parsed() {
        let gateway =
            json!([{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "wp"}]);
        let parsed = parse_spec(json!({
            "targetRefs": gateway, "match": [{"mode": "SERVER", "ports": [{"number": 80}]}],
        }));
        let expected = Plugin {
            targets: vec![Target::Gateway(NamespacedName::new("shop", "wp"))],
            layer: PluginLayer::Http,
            ports: Some(vec![80]),
            gateway_ports: None,
            scope: None,
            fail_mode: FailMode::Closed,
        };
        assert_eq!((parsed.value, parsed.problems), (expected, Vec::new()));
        let open = parse_spec(json!({
            "targetRefs": gateway, "type": "NETWORK", "failStrategy": "FAIL_OPEN",
        }));
        assert_eq!(
            (open.value.layer, open.value.fail_mode),
            (PluginLayer::Network, FailMode::Open)
        );
        let client = parse_spec(json!({"targetRefs": gateway, "match": [{"mode": "CLIENT"}]}));
        assert_eq!(
            (client.value.ports, client.value.gateway_ports),
            (None, Some(Vec::new()))
        );
    }

    #[test]
    fn invalid_fields_widen_scope_and_class_target_needs_root_namespace() {
        let service = json!({"group": "", "kind": "Service", "name": "web"});
        let class =
            json!({"group": "gateway.networking.k8s.io", "kind": "GatewayClass", "name": "c"});
        let parsed = parse_spec(json!({
            "targetRefs": [service, class], "failStrategy": "FAIL_LATER",
            "match": [{"ports": [{"number": 80}, {"number": 0}]}],
        }));
        let service = Target::Service(NamespacedName::new("shop", "web"));
        assert_eq!(parsed.value.targets, [service]);
        assert_eq!(
            (parsed.value.ports, parsed.value.fail_mode),
            (Some(Vec::new()), FailMode::Closed)
        );
        assert_eq!(parsed.problems.len(), 2);
    }
}
