// SPDX-License-Identifier: Apache-2.0
//! WasmPlugins in the index. Plugins are not run, so the traffic that a fail-closed plugin selects is blocked.

use crate::index::links::{link, unlink};
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::wasm_plugin::{FailMode, Plugin, Target};
use crate::input::route::ParentKey;
use crate::input::route::tables::TrafficBlock;
use crate::object::NamespacedName;
use crate::status;
use crate::status::Verdict;

impl Index {
    pub(in crate::index) fn set_plugin(&mut self, name: &NamespacedName, after: Option<Plugin>) {
        let ns = self.store.objects_mut(&name.namespace);
        let before = ns.plugins.remove(&name.name);
        if before != after {
            self.dirty.insert(DirtyKey::Plugin(name.clone()));
            self.mark_gateway_settings(&name.namespace);
            let targets = before
                .iter()
                .chain(&after)
                .flat_map(|plugin| &plugin.targets);
            let targets: Vec<Target> = targets.cloned().collect();
            for target in before.iter().flat_map(|plugin| &plugin.targets) {
                unlink(&mut self.store.plugins_by_target, target, name);
            }
            for target in after.iter().flat_map(|plugin| &plugin.targets) {
                link(&mut self.store.plugins_by_target, target, name);
            }
            for target in &targets {
                self.mark_target(target);
            }
        }
        if let Some(after) = after {
            let ns = self.store.objects_mut(&name.namespace);
            ns.plugins.insert(name.name.clone(), after);
        }
        self.prune_namespace(&name.namespace);
    }

    fn mark_target(&mut self, target: &Target) {
        match target {
            Target::Service(name) => {
                self.dirty.insert(DirtyKey::Service(name.clone()));
            }
            Target::Entry(name) => {
                self.dirty.insert(DirtyKey::Entry(name.clone()));
            }
            Target::Gateway(name) => self.mark_served_by(name),
            Target::Class(class) => {
                let gateways = self.store.gateways_by_class.get(class);
                let gateways: Vec<_> = gateways.into_iter().flatten().cloned().collect();
                for gateway in &gateways {
                    self.mark_served_by(gateway);
                }
            }
        }
    }

    /// Marks a waypoint and the objects that it serves.
    fn mark_served_by(&mut self, waypoint: &NamespacedName) {
        let dependents = self.gateway_dependents.get(waypoint).into_iter().flatten();
        self.dirty.extend(dependents.cloned());
        self.dirty.insert(DirtyKey::Waypoint(waypoint.clone()));
    }

    /// The traffic that fail-closed plugins block at a waypoint: to the service `parent`, or to no service if it is
    /// `None`.
    pub(in crate::index) fn blocked_by_plugins(
        &self,
        parent: Option<&ParentKey>,
        waypoint: &NamespacedName,
    ) -> Vec<TrafficBlock> {
        let service = parent.map(|parent| match parent {
            ParentKey::Service(name) => Target::Service(name.clone()),
            ParentKey::ServiceEntry(name) => Target::Entry(name.clone()),
        });
        let found = self.store.gateway(waypoint);
        let class = found.map(|(found, _)| Target::Class(found.class.clone()));
        let gateway = Target::Gateway(waypoint.clone());
        let targets = service.iter().chain([&gateway]).chain(&class);
        let targets = targets.filter_map(|target| self.store.plugins_by_target.get(target));
        let blocked = targets.flatten().filter_map(|name| {
            let plugin = self
                .store
                .objects_in(&name.namespace)?
                .plugins
                .get(&name.name)?;
            let ports = plugin.ports.clone()?;
            (plugin.fail_mode == FailMode::Closed).then(|| plugin.block(name, ports))
        });
        blocked.collect()
    }

    pub(in crate::index) fn derive_plugin(&self, name: &NamespacedName) -> Option<Derived> {
        let ns = self.store.objects_in(&name.namespace)?;
        let plugin = ns.plugins.get(&name.name)?;
        let at_gateways = self
            .gateway_accepted(name, plugin.scope.as_ref(), None)
            .is_some();
        let may_target_gateways = plugin
            .targets
            .iter()
            .any(|target| matches!(target, Target::Gateway(_) | Target::Class(_)));
        let applies = (plugin.ports.is_some() && !plugin.targets.is_empty())
            || (plugin.gateway_ports.is_some() && (at_gateways || may_target_gateways));
        let message = match (!applies, plugin.fail_mode) {
            (true, _) => "it targets no waypoint or service (spec.targetRefs), and has no effect",
            (false, FailMode::Closed) => {
                "plugins are not run: requests that it covers get status 500, connections are reset (failStrategy FAIL_CLOSE)"
            }
            (false, FailMode::Open) => {
                "plugins are not run: traffic passes without it (failStrategy FAIL_OPEN)"
            }
        };
        let condition =
            status::waypoint_accepted(Verdict::False, "UnsupportedValue", message.to_owned());
        Some(Derived {
            conditions: vec![condition],
            ..Derived::default()
        })
    }
}
