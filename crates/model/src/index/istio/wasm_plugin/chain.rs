// SPDX-License-Identifier: Apache-2.0
//! Selects the plugins for a service or a gateway, and orders them as Istio does.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use proto::waypoint as wire;
use proto::waypoint::plugin_reference::Phase;

use crate::index::Index;
use crate::input::istio::target_refs::TargetKey;
use crate::input::istio::wasm_plugin::{Plugin, PluginId};
use crate::input::route::tables::TrafficBlock;
use crate::object::NamespacedName;

/// The plugins that apply to some traffic.
#[derive(Debug, Default)]
pub(in crate::index) struct PluginChain {
    /// The valid ones, in the order in which they see a request.
    pub references: Vec<wire::PluginReference>,
    /// One for each fail-closed plugin. Those of invalid plugins come last, because a later block replaces an earlier one.
    pub blocks: Vec<TrafficBlock>,
}

type Plugins<'a> = BTreeMap<&'a PluginId, &'a Plugin>;

impl Index {
    /// The plugins for a service at a waypoint, or for traffic to no service.
    pub(in crate::index) fn plugins_at_waypoint(
        &self,
        service: Option<&TargetKey>,
        waypoint: &NamespacedName,
    ) -> PluginChain {
        self.chain(self.targeting(service, waypoint), waypoint, |plugin| {
            plugin.ports.as_ref()
        })
    }

    /// The plugins of a whole waypoint or ingress gateway.
    pub(in crate::index) fn plugins_for_all_traffic(
        &self,
        gateway: &NamespacedName,
    ) -> PluginChain {
        if !self.has_gateway_workload(gateway) {
            return self.plugins_at_waypoint(None, gateway);
        }
        let mut plugins = self.targeting(None, gateway);
        for namespace in [&*gateway.namespace, &self.mesh.root_namespace] {
            let candidates = self.store.plugins.in_namespace(namespace);
            plugins.extend(
                candidates.filter(|(_, plugin)| self.is_in_scope(plugin.scope.as_ref(), gateway)),
            );
        }
        self.chain(plugins, gateway, |plugin| plugin.gateway_ports.as_ref())
    }

    /// The plugins whose `targetRefs` name the service, the Gateway or its class, or may have but cannot be read.
    fn targeting(&self, service: Option<&TargetKey>, gateway: &NamespacedName) -> Plugins<'_> {
        let store = &self.store.plugins;
        let of_gateway = self.store.gateway(gateway).map(|(found, _)| {
            [
                TargetKey::Gateway(gateway.clone()),
                TargetKey::GatewayClass(found.class.clone()),
                TargetKey::Namespace(gateway.namespace.to_string()),
                TargetKey::Namespace(self.mesh.root_namespace.clone()),
            ]
        });
        let of_service = match service {
            Some(TargetKey::Service(name) | TargetKey::ServiceEntry(name)) => {
                Some(TargetKey::Namespace(name.namespace.to_string()))
            }
            _ => None,
        };
        let member = service.and_then(|service| self.member_target(service));
        let keys = of_gateway
            .iter()
            .flatten()
            .chain(service)
            .chain(&member)
            .chain(&of_service);
        let ids = keys.filter_map(|key| store.by_target.get(key)).flatten();
        ids.filter_map(|id| store.objects.get_key_value(id))
            .collect()
    }

    fn chain(
        &self,
        plugins: Plugins<'_>,
        proxy: &NamespacedName,
        ports_of: fn(&Plugin) -> Option<&Vec<u16>>,
    ) -> PluginChain {
        let mut plugins = Vec::from_iter(plugins);
        // Within a phase and a priority: the proxy's namespace, the root namespace, the service's; then the oldest.
        plugins.sort_by_key(|(id, plugin)| {
            let namespace = &*id.name.namespace;
            (
                (plugin.phase == Phase::UnspecifiedPhase, plugin.phase),
                Reverse(plugin.priority.unwrap_or(i32::MIN)),
                (
                    namespace != &*proxy.namespace,
                    namespace != self.mesh.root_namespace,
                ),
                plugin.created,
            )
        });
        let mut chain = PluginChain::default();
        for (id, plugin) in plugins {
            let Some(ports) = ports_of(plugin) else {
                continue;
            };
            let is_run = plugin.module.is_ok() && !self.store.plugins.excess.contains(id);
            if is_run {
                chain.references.push(wire::PluginReference {
                    name: id.to_string(),
                    ports: ports.iter().copied().map(u32::from).collect(),
                    phase: plugin.phase.into(),
                    r#type: plugin.layer.into(),
                    fail_strategy: plugin.fail_strategy.into(),
                });
            }
            if plugin.fail_strategy != wire::FailStrategy::FailOpen {
                let cause = match is_run {
                    true => "",
                    false => " because it is invalid",
                };
                chain.blocks.push(TrafficBlock {
                    kind: id.kind.as_str(),
                    name: id.name.clone(),
                    reason: format!(
                        "{} {} is not run{cause}, and its failStrategy blocks all traffic without it",
                        id.kind, id.name
                    ),
                    ports: ports.clone(),
                    requests_only: plugin.layer == wire::PluginType::Http,
                    without_plugins: is_run,
                });
            }
        }
        chain
            .blocks
            .sort_by_key(|block| (!block.without_plugins, !block.requests_only));
        chain
    }
}
