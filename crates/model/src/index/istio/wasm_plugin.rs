// SPDX-License-Identifier: Apache-2.0
//! WasmPlugins and TrafficExtensions in the index. A plugin is one resource for each proxy that it applies to; services
//! and gateways only refer to it.
//!
//! The traffic of a fail-closed plugin is also blocked: at every proxy if the plugin is invalid, and otherwise at proxies
//! that are too old to know plugins.

mod chain;
pub(in crate::index) mod load_state;

use std::collections::{BTreeMap, BTreeSet, HashMap};

use bytes::Bytes;
use kinds::Kind;
use prost::Message as _;
use proto::waypoint as wire;

use self::load_state::LoadReports;
use crate::index::links::{link, unlink};
use crate::index::store::replace;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::istio::authorization_policy::status::waypoint_accepted;
use crate::input::istio::target_refs::{Target, TargetKey, valid_keys};
use crate::input::istio::wasm_plugin::{Plugin, PluginId, invalid_reason, pull_secret};
use crate::input::route::ParentKey;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::ResourceType;
use crate::status::{self, Condition, Verdict, summarize};

/// How many plugins of one namespace are run. The oldest are.
const MAX_PLUGINS: usize = 64;

/// The part of the store for plugins.
#[derive(Debug, Default)]
pub(in crate::index) struct PluginStore {
    objects: BTreeMap<PluginId, Plugin>,
    by_target: HashMap<TargetKey, BTreeSet<PluginId>>,
    /// Those that exceed [`MAX_PLUGINS`].
    excess: BTreeSet<PluginId>,
    reports: LoadReports,
}

impl PluginStore {
    fn in_namespace<'a>(
        &'a self,
        namespace: &'a str,
    ) -> impl Iterator<Item = (&'a PluginId, &'a Plugin)> {
        let first = PluginId {
            name: NamespacedName::new(namespace, ""),
            kind: Kind::WasmPlugin,
        };
        let rest = self.objects.range(first..);
        rest.take_while(move |(id, _)| *id.name.namespace == *namespace)
    }

    /// Updates the excess plugins of a namespace, and returns those that joined or left them.
    fn apply_limit(&mut self, namespace: &str) -> Vec<PluginId> {
        let ids = self.in_namespace(namespace);
        let mut ids: Vec<_> = ids
            .map(|(id, plugin)| (plugin.created, id.clone()))
            .collect();
        ids.sort_unstable();
        let ranked = ids.into_iter().map(|(_, id)| id).enumerate();
        let changed = ranked.filter(|(rank, id)| match *rank < MAX_PLUGINS {
            true => self.excess.remove(id),
            false => self.excess.insert(id.clone()),
        });
        changed.map(|(_, id)| id).collect()
    }
}

impl Index {
    pub(in crate::index) fn set_plugin(
        &mut self,
        kind: Kind,
        name: &NamespacedName,
        after: Option<Plugin>,
    ) {
        let id = PluginId {
            name: name.clone(),
            kind,
        };
        if self.store.plugins.objects.get(&id) == after.as_ref() {
            return;
        }
        self.mark_plugin(&id);
        let store = &mut self.store.plugins;
        let before = replace(&mut store.objects, &id, after);
        for key in before.iter().flat_map(|plugin| valid_keys(&plugin.targets)) {
            unlink(&mut store.by_target, key, &id);
        }
        for key in store
            .objects
            .get(&id)
            .iter()
            .flat_map(|plugin| valid_keys(&plugin.targets))
        {
            link(&mut store.by_target, key, &id);
        }
        store.excess.remove(&id);
        for changed in store.apply_limit(&name.namespace).iter().chain([&id]) {
            self.mark_plugin(changed);
        }
    }

    /// Marks a plugin, and the resources that refer to it.
    fn mark_plugin(&mut self, id: &PluginId) {
        self.dirty.insert(DirtyKey::Plugin(id.clone()));
        self.mark_gateway_settings(&id.name.namespace);
        let plugin = self.store.plugins.objects.get(id);
        let keys = plugin.iter().flat_map(|plugin| valid_keys(&plugin.targets));
        let keys: Vec<_> = keys.cloned().collect();
        self.mark_targets(keys.iter());
        for gateway in keys
            .iter()
            .flat_map(|key| self.gateways_named_by(key))
            .collect::<Vec<_>>()
        {
            let served = self.gateway_dependents.get(&gateway).into_iter().flatten();
            self.dirty.extend(served.cloned());
        }
    }

    pub(in crate::index) fn mark_plugins_for(&mut self, target: &TargetKey) {
        let ids = self
            .store
            .plugins
            .by_target
            .get(target)
            .into_iter()
            .flatten();
        self.dirty.extend(ids.cloned().map(DirtyKey::Plugin));
    }

    pub(in crate::index) fn mark_plugins_in(&mut self, namespace: &str) {
        let plugins = self.store.plugins.in_namespace(namespace);
        self.dirty
            .extend(plugins.map(|(id, _)| DirtyKey::Plugin(id.clone())));
    }

    /// Marks the plugins that can apply to an ingress gateway in this namespace.
    pub(in crate::index) fn mark_plugins_selecting(&mut self, namespace: &str) {
        self.mark_plugins_in(namespace);
        self.mark_plugins_in(&self.mesh.root_namespace.clone());
    }

    /// Whether any WasmPlugin or TrafficExtension exists.
    pub fn has_plugins(&self) -> bool {
        !self.store.plugins.objects.is_empty()
    }

    pub(in crate::index) fn plugin_targets(
        &self,
        kind: Kind,
        name: NamespacedName,
    ) -> Option<&[Target]> {
        Some(
            &self
                .store
                .plugins
                .objects
                .get(&PluginId { name, kind })?
                .targets,
        )
    }

    /// The pull Secrets of the plugins that may run.
    pub(in crate::index) fn pull_secrets(&self) -> impl Iterator<Item = &NamespacedName> {
        let store = &self.store.plugins;
        let plugins = store.objects.iter();
        let admitted =
            plugins.filter(|(id, _)| self.may_read_secrets() && !store.excess.contains(id));
        admitted
            .filter_map(|(_, plugin)| Some(&plugin.module.as_ref().ok()?.pull_secret.as_ref()?.0))
    }

    /// The existing Gateways that a reference to a Gateway, a GatewayClass or a namespace names.
    fn gateways_named_by(&self, key: &TargetKey) -> Vec<NamespacedName> {
        match key {
            TargetKey::Gateway(name) if self.store.gateway(name).is_some() => vec![name.clone()],
            TargetKey::GatewayClass(class) => {
                let gateways = self.store.gateways_by_class.get(class);
                gateways.into_iter().flatten().cloned().collect()
            }
            TargetKey::Namespace(namespace) => {
                let is_root = *namespace == self.mesh.root_namespace;
                let all = self.store.gateways_by_class.values().flatten();
                let covered = all.filter(|name| is_root || *name.namespace == **namespace);
                covered.cloned().collect()
            }
            _ => Vec::new(),
        }
    }

    /// The waypoints and gateways that a plugin is attached to, each with whether its `match` selects traffic there.
    fn plugin_proxies(&self, id: &PluginId, plugin: &Plugin) -> BTreeMap<NamespacedName, bool> {
        let selected = self.gateways_below(&id.name.namespace);
        let selected = selected.filter(|gateway| self.is_in_scope(plugin.scope.as_ref(), gateway));
        let named = valid_keys(&plugin.targets).flat_map(|key| self.gateways_named_by(key));
        let mut proxies = BTreeMap::new();
        for gateway in named.chain(selected.cloned()) {
            let ports = match self.has_gateway_workload(&gateway) {
                true => &plugin.gateway_ports,
                false => &plugin.ports,
            };
            proxies.insert(gateway, ports.is_some());
        }
        let services = valid_keys(&plugin.targets).filter_map(|key| match key {
            TargetKey::Service(name) => Some(ParentKey::Service(name.clone())),
            TargetKey::ServiceEntry(name) => Some(ParentKey::ServiceEntry(name.clone())),
            _ => None,
        });
        // Resolving the targets for the status records these Gateways as dependencies.
        for (_, binding) in
            services.filter_map(|service| self.parent_service(&service, &mut Vec::new()))
        {
            for waypoint in binding.gateways() {
                *proxies.entry(waypoint.clone()).or_default() |= plugin.ports.is_some();
            }
        }
        proxies
    }

    pub(in crate::index) fn derive_plugin(&self, id: &PluginId) -> Option<Derived> {
        let plugin = self.store.plugins.objects.get(id)?;
        let mut derived = Derived::default();
        let mut conditions = self.attachment_conditions(id, plugin, &mut derived.gateways);
        let mut proxies = self.plugin_proxies(id, plugin);
        let is_attached = !proxies.is_empty();
        proxies.retain(|_, is_matched| *is_matched);
        let refusal = match &plugin.module {
            Err(errors) => Some((invalid_reason(errors), format!("{}; {}", summarize(errors), plugin.effect()))),
            Ok(_) if self.store.plugins.excess.contains(id) => Some((
                "TooManyPlugins",
                format!("a namespace may have {MAX_PLUGINS} plugins; {}", plugin.effect()),
            )),
            Ok(_) if proxies.is_empty() && is_attached => Some((
                "UnsupportedValue",
                "spec.match: selects no traffic, because a waypoint is a SERVER and a gateway is a CLIENT".to_owned(),
            )),
            Ok(_) => None,
        };
        if let Some((reason, message)) = refusal {
            for condition in &mut conditions {
                *condition = status::condition(condition.kind, Verdict::False, reason, &message);
            }
        } else if let Ok(module) = &plugin.module
            && is_attached
        {
            let mut message = module.message.clone();
            let mut secret_error = None;
            if let Some((secret, field)) = &module.pull_secret {
                match self.pull_credentials(secret, &message.url) {
                    Ok(credentials) => message.credentials = Some(credentials),
                    Err(error) => {
                        secret_error = Some(Problem::new(field, &error));
                        message.credentials_error = error;
                    }
                }
            }
            let body = Bytes::from(message.encode_to_vec());
            conditions.push(self.loaded_condition(id, message.generation, secret_error));
            let resource = |proxy| (ResourceType::Plugin, proxy, id.to_string(), body.clone());
            derived.waypoint_resources = proxies.into_keys().map(resource).collect();
        }
        Some(Derived {
            conditions,
            ..derived
        })
    }

    /// Whether a plugin's targets and selector match anything. Never empty.
    fn attachment_conditions(
        &self,
        id: &PluginId,
        plugin: &Plugin,
        gateways: &mut Vec<NamespacedName>,
    ) -> Vec<Condition> {
        let warning = (!plugin.warnings.is_empty()).then(|| summarize(&plugin.warnings));
        let targets = self.resolve_targets(&plugin.targets, gateways);
        let at_waypoints = waypoint_accepted(&targets, warning.as_deref(), None);
        let at_gateways =
            self.gateway_accepted(&id.name, plugin.scope.as_ref(), warning.as_deref());
        let mut conditions: Vec<_> = at_waypoints.into_iter().chain(at_gateways).collect();
        if conditions.is_empty() {
            let message = "it selects no gateway and targets no waypoint or service (spec.targetRefs), and has no effect";
            conditions.push(status::waypoint_accepted(
                Verdict::False,
                "UnsupportedValue",
                message.to_owned(),
            ));
        }
        conditions
    }

    fn pull_credentials(
        &self,
        name: &NamespacedName,
        url: &str,
    ) -> Result<wire::RegistryCredentials, String> {
        if !self.may_read_secrets() {
            return Err(format!(
                "Secret {name} is not read, because a control plane without ingress gateways reads no Secrets"
            ));
        }
        let secret = self
            .secret(name)
            .ok_or_else(|| format!("there is no Secret {name}"))?;
        pull_secret::credentials(secret, url).map_err(|error| format!("Secret {name}: {error}"))
    }
}
