// SPDX-License-Identifier: Apache-2.0
//! Model of a WasmPlugin. Culvert does not run plugins, so only the affected traffic and the fail strategy matter.

use kinds::extension::{FailStrategy, PluginType, WorkloadMode};

use crate::input::kubernetes::service::port_number;
use crate::object::{NamespacedName, Parsed, Problem, namespace_of};

const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
const ISTIO_GROUP: &str = "networking.istio.io";

/// The traffic that a plugin applies to, and its fail strategy.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Plugin {
    /// The objects that it attaches to.
    pub targets: Vec<Target>,
    /// Whether it filters requests or connections.
    pub layer: PluginLayer,
    /// The ports that it applies to. Empty means all.
    pub ports: Vec<u16>,
    /// Whether traffic passes without the plugin.
    pub fail_mode: FailMode,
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
    let mut ports = Vec::new();
    let mut all_ports = spec.r#match.is_empty();
    for (position, selector) in spec.r#match.iter().enumerate() {
        if selector.mode == Some(WorkloadMode::Client) {
            // A waypoint acts in server mode.
            continue;
        }
        all_ports |= selector.ports.is_empty();
        for port in &selector.ports {
            match port_number(port.number) {
                Some(port) => ports.push(port),
                None => {
                    all_ports = true;
                    problems.push(Problem::new(
                        format!("spec.match[{position}].ports"),
                        format!(
                            "{} is not a port number: the plugin applies to all ports",
                            port.number
                        ),
                    ));
                }
            }
        }
    }
    if all_ports {
        ports.clear();
    } else if ports.is_empty() {
        targets.clear();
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
            ports,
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
            ports: vec![80],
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
        assert_eq!(client.value.targets, []);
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
            (parsed.value.ports.len(), parsed.value.fail_mode),
            (0, FailMode::Closed)
        );
        assert_eq!(parsed.problems.len(), 2);
    }
}
