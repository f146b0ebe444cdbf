// SPDX-License-Identifier: Apache-2.0
//! Selects the Wasm plugins for a connection or request. Each list is compiled once, with its service or its settings.

use std::sync::Arc;

use proto::waypoint as wire;

/// The plugins of a service, or of all other traffic, in the order in which they see a request.
#[derive(Debug, Default)]
pub struct PluginList(Vec<PluginRef>);

/// Applies a plugin to traffic.
#[derive(Debug)]
pub struct PluginRef {
    /// `kind/namespace/name`.
    pub name: Arc<str>,
    pub phase: Phase,
    pub on_failure: OnFailure,
    kind: PluginKind,
    /// Empty means all ports.
    ports: Box<[u32]>,
}

/// Where a plugin runs among the built-in filters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Phase {
    /// After ext_authz, before JWT authentication.
    Authn,
    /// After JWT authentication, before RBAC.
    Authz,
    /// After RBAC, before routing: the phase `STATS`, and then plugins without a phase.
    Authorized,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PluginKind {
    /// It sees requests and responses.
    Http,
    /// It sees the bytes of a client's connection.
    Network,
}

/// What happens to traffic whose plugin is not loaded or has failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OnFailure {
    Reject,
    /// It continues without the plugin.
    Bypass,
}

/// A reference that was generated for a newer proxy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("plugin {name}: {field} {value} is not supported")]
pub struct PluginError {
    name: String,
    field: &'static str,
    value: i32,
}

impl PluginList {
    /// Compiles references that the control plane has ordered by phase and priority.
    ///
    /// # Errors
    /// If a phase or type is unknown.
    pub fn compile(references: &[wire::PluginReference]) -> Result<Self, PluginError> {
        let plugins = references.iter().map(PluginRef::compile);
        plugins.collect::<Result<_, _>>().map(Self)
    }

    pub fn none() -> &'static Self {
        static NONE: PluginList = PluginList(Vec::new());
        &NONE
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, name: &str) -> bool {
        self.0.iter().any(|plugin| *plugin.name == *name)
    }

    /// The plugins of one kind for the port that the client connected to.
    pub fn select(&self, kind: PluginKind, port: u16) -> impl Iterator<Item = &PluginRef> {
        self.0.iter().filter(move |plugin| {
            plugin.kind == kind && (plugin.ports.is_empty() || plugin.ports.contains(&port.into()))
        })
    }
}

impl PluginRef {
    fn compile(reference: &wire::PluginReference) -> Result<Self, PluginError> {
        use wire::plugin_reference::Phase as WirePhase;
        let unknown = |field, value| PluginError {
            name: reference.name.clone(),
            field,
            value,
        };
        Ok(Self {
            name: reference.name.as_str().into(),
            phase: match WirePhase::try_from(reference.phase) {
                Ok(WirePhase::Authn) => Phase::Authn,
                Ok(WirePhase::Authz) => Phase::Authz,
                Ok(WirePhase::Stats | WirePhase::UnspecifiedPhase) => Phase::Authorized,
                Err(_) => return Err(unknown("phase", reference.phase)),
            },
            kind: match wire::PluginType::try_from(reference.r#type) {
                Ok(wire::PluginType::Http) => PluginKind::Http,
                Ok(wire::PluginType::Network) => PluginKind::Network,
                Err(_) => return Err(unknown("type", reference.r#type)),
            },
            on_failure: match wire::FailStrategy::try_from(reference.fail_strategy) {
                Ok(wire::FailStrategy::FailOpen) => OnFailure::Bypass,
                _ => OnFailure::Reject,
            },
            ports: reference.ports.as_slice().into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reference(name: &str, ports: &[u32], kind: wire::PluginType) -> wire::PluginReference {
        wire::PluginReference {
            name: name.into(),
            ports: ports.to_vec(),
            r#type: kind.into(),
            ..wire::PluginReference::default()
        }
    }

    #[test]
    fn plugins_are_selected_by_kind_and_port_and_keep_their_order() {
        let list = PluginList::compile(&[
            reference("z", &[80, 81], wire::PluginType::Http),
            reference("n", &[80], wire::PluginType::Network),
            reference("a", &[], wire::PluginType::Http),
        ]);
        let list = list.unwrap();
        let names = |kind, port| -> Vec<_> {
            let selected = list.select(kind, port);
            selected.map(|plugin| &*plugin.name).collect()
        };
        assert_eq!(names(PluginKind::Http, 81), ["z", "a"]);
        assert_eq!(names(PluginKind::Http, 82), ["a"]);
        assert_eq!(names(PluginKind::Network, 80), ["n"]);
        assert_eq!(names(PluginKind::Network, 81), [""; 0]);
    }

    #[test]
    fn only_fail_open_bypasses_and_unknown_values_fail_closed() {
        let compile = |fail_strategy, phase| {
            PluginRef::compile(&wire::PluginReference {
                fail_strategy,
                phase,
                ..reference("p", &[], wire::PluginType::Http)
            })
        };
        let bypasses = |strategy| compile(strategy, 0).unwrap().on_failure == OnFailure::Bypass;
        assert_eq!([0, 1, 2, 9].map(bypasses), [false, true, false, false]);
        let error = compile(1, 9).unwrap_err();
        assert_eq!(error.to_string(), "plugin p: phase 9 is not supported");
    }
}
