// SPDX-License-Identifier: Apache-2.0
//! Selects the plugins for a service or a gateway, and orders them as Istio does.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use proto::waypoint as wire;
use proto::waypoint::plugin_reference::Phase;

use super::plugin::MAX_PLUGINS_PER_TARGET;
use crate::index::ingress::policies::selecting_gateway;
use crate::index::state::State;
use crate::input::istio::target_refs::TargetKey;
use crate::input::istio::wasm_plugin::{Plugin, PluginId};
use crate::input::route::tables::TrafficBlock;
use crate::object::NamespacedName;

/// The plugins that apply to some traffic.
#[derive(Debug, Default)]
pub(crate) struct PluginChain {
    /// The valid ones, in the order in which they see a request.
    pub(crate) references: Vec<wire::PluginReference>,
    /// One for each invalid fail-closed plugin. The wider ones come last, because a later block replaces an earlier one.
    pub(crate) blocks: Vec<TrafficBlock>,
}

impl PluginChain {
    /// Whether no traffic may skip it.
    pub(crate) fn fails_closed(&self) -> bool {
        let mut strategies = self.references.iter().map(|plugin| plugin.fail_strategy());
        !self.blocks.is_empty()
            || strategies.any(|strategy| strategy != wire::FailStrategy::FailOpen)
    }
}

/// The ports that a plugin applies to at one kind of proxy.
type PortsOf = fn(&Plugin) -> Option<&Vec<u16>>;

#[derive(Default)]
struct Candidates<'a> {
    plugins: BTreeMap<&'a PluginId, &'a Plugin>,
    /// A plugin of a target that has too many.
    crowded: Option<&'a PluginId>,
}

/// The plugins for a service at a waypoint, or for traffic to no service.
pub(crate) fn plugins_at_waypoint(
    state: &State,
    service: Option<&TargetKey>,
    waypoint: &NamespacedName,
) -> PluginChain {
    ordered_chain(
        state,
        targeting(state, service, waypoint),
        waypoint,
        |plugin| plugin.ports.as_ref(),
    )
}

/// A plugin that fails closed at waypoints.
#[derive(Default)]
pub(crate) struct FailClosedPlugin<'s> {
    /// Empty for all.
    pub(crate) ports: &'s [u16],
    /// `None` if it cannot run.
    module: Option<&'s wire::Plugin>,
}

impl FailClosedPlugin<'_> {
    /// What it runs, without the object's history, which differs between clusters.
    pub(crate) fn content(&self) -> wire::Plugin {
        wire::Plugin {
            generation: 0,
            metadata_hash: 0,
            ..self.module.cloned().unwrap_or_default()
        }
    }
}

pub(crate) fn fail_closed_plugins<'s>(
    state: &'s State,
    target: &TargetKey,
) -> Vec<FailClosedPlugin<'s>> {
    let member = state.remote.shared.member_target(target);
    let mut all = Vec::new();
    for key in member.iter().chain([target]) {
        let Ok(plugins) = state.plugins.objects.targeting(key) else {
            return vec![FailClosedPlugin::default()];
        };
        for (_, plugin) in plugins {
            if plugin.fail_strategy != wire::FailStrategy::FailOpen
                && let Some(ports) = &plugin.ports
            {
                let module = plugin.module.as_ref().ok().map(|module| &module.message);
                all.push(FailClosedPlugin { ports, module });
            }
        }
    }
    all
}

/// The plugins of a whole waypoint or ingress gateway.
pub(crate) fn plugins_for_all_traffic(state: &State, gateway: &NamespacedName) -> PluginChain {
    if !state.ingress.workloads.contains(gateway) {
        return plugins_at_waypoint(state, None, gateway);
    }
    let mut found = targeting(state, None, gateway);
    let all = &state.plugins.objects;
    for id in selecting_gateway(state, &all.gateway_scopes, gateway) {
        found.plugins.extend(all.get(id).map(|plugin| (id, plugin)));
    }
    ordered_chain(state, found, gateway, |plugin| {
        plugin.gateway_ports.as_ref()
    })
}

/// The plugins whose `targetRefs` name the service, the Gateway or its class, or may have but cannot be read.
fn targeting<'s>(
    state: &'s State,
    service: Option<&TargetKey>,
    gateway: &NamespacedName,
) -> Candidates<'s> {
    let of_gateway = state.workloads.gateways.get(gateway).map(|found| {
        [
            TargetKey::Gateway(gateway.clone()),
            TargetKey::GatewayClass(found.class.clone()),
            TargetKey::Namespace(gateway.namespace.to_string()),
            TargetKey::Namespace(state.mesh().root_namespace.clone()),
        ]
    });

    let of_service = match service {
        Some(TargetKey::Service(name) | TargetKey::ServiceEntry(name)) => {
            Some(TargetKey::Namespace(name.namespace.to_string()))
        }
        _ => None,
    };
    let member = service.and_then(|service| state.remote.shared.member_target(service));
    let keys = of_gateway
        .iter()
        .flatten()
        .chain(service)
        .chain(&member)
        .chain(&of_service);

    let mut found = Candidates::default();
    for key in keys {
        match state.plugins.objects.targeting(key) {
            Ok(plugins) => found.plugins.extend(plugins),
            Err(id) => found.crowded = Some(id),
        }
    }
    found
}

fn ordered_chain(
    state: &State,
    found: Candidates<'_>,
    proxy: &NamespacedName,
    ports_of: PortsOf,
) -> PluginChain {
    let mut plugins = Vec::from_iter(found.plugins);
    // Within a phase and a priority: the proxy's namespace, the root namespace, the service's; then the oldest.
    plugins.sort_by_key(|(id, plugin)| {
        let namespace = &*id.name.namespace;
        (
            (plugin.phase == Phase::UnspecifiedPhase, plugin.phase),
            Reverse(plugin.priority.unwrap_or(i32::MIN)),
            (
                namespace != &*proxy.namespace,
                namespace != state.mesh().root_namespace,
            ),
            plugin.created,
        )
    });

    let mut chain = PluginChain::default();
    for (id, plugin) in plugins {
        let Some(ports) = ports_of(plugin) else {
            continue;
        };
        if plugin.module.is_ok() && !state.plugins.objects.is_excess(id) {
            chain.references.push(wire::PluginReference {
                name: id.to_string(),
                ports: ports.iter().copied().map(u32::from).collect(),
                phase: plugin.phase.into(),
                r#type: plugin.layer.into(),
                fail_strategy: plugin.fail_strategy.into(),
            });
        } else if plugin.fail_strategy != wire::FailStrategy::FailOpen {
            chain.blocks.push(TrafficBlock {
                kind: id.kind.as_str(),
                name: id.name.clone(),
                reason: match &plugin.guard {
                    Some(guard) => format!("{} {}: {guard}", id.kind, id.name),
                    None => format!(
                        "{} {} is not run because it is invalid, and its failStrategy blocks all traffic without it",
                        id.kind, id.name
                    ),
                },
                ports: ports.clone(),
                requests_only: plugin.layer == wire::PluginType::Http,
            });
        }
    }
    chain.blocks.extend(found.crowded.map(|id| TrafficBlock {
        kind: id.kind.as_str(),
        name: id.name.clone(),
        reason: format!(
            "more than {MAX_PLUGINS_PER_TARGET} plugins of namespace {} have one target",
            id.name.namespace
        ),
        ports: Vec::new(),
        requests_only: false,
    }));
    chain.blocks.sort_by_key(|block| !block.requests_only);
    chain
}
