// SPDX-License-Identifier: Apache-2.0
//! The stored plugins, and the resources and conditions of each.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use kinds::ProblemKind;
use kinds::{Kind, ObjectKey};
use prost::Message as _;
use proto::waypoint as wire;

use super::closed_pods::ClosedPods;
use super::load_state::loaded_condition;
use crate::finding::Code;
use crate::index::budget::Item;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Links, Priority, ScopeIndex, Table, Work};
use crate::index::findings::Findings;
use crate::index::ingress::policies::{gateway_accepted, gateways_in_scope};
use crate::index::policy::targets::{resolve_targets, service_of_target};
use crate::index::state::{Change, Component, State};
use crate::index::workloads::binding::parent_service;
use crate::input::guard::ClosedTraffic;
use crate::input::istio::authorization_policy::status::waypoint_accepted;
use crate::input::istio::envoy_filter;
use crate::input::istio::target_refs::{TargetKey, valid_keys};
use crate::input::istio::wasm_plugin::{self, Plugin, PluginId, invalid_reason, pull_secret};
use crate::object::{NamespacedName, Problem};
use crate::output::xds::{Content, ResourceKey, ResourceType};
use crate::status::{self, Condition, Verdict, summarize};

/// How many plugins of one namespace are run. The oldest are.
const MAX_PLUGINS: usize = 64;

/// Each service that a target covers reads its plugins. With more, all its traffic is refused.
pub(super) const MAX_PLUGINS_PER_TARGET: usize = 2 * MAX_PLUGINS;

/// The WasmPlugins, the TrafficExtensions, and the EnvoyFilters that have a guard, by what they apply to.
#[derive(Debug, Default)]
pub(crate) struct PluginObjects {
    objects: Table<PluginId, Plugin>,
    by_namespace: Links<Arc<str>, PluginId>,
    pub(crate) gateway_scopes: ScopeIndex<PluginId>,
    by_target: Links<TargetKey, PluginId>,
    pub(crate) closed_pods: ClosedPods,
    /// The newest plugin that is run, with its creation time, of each namespace that exceeds [`MAX_PLUGINS`].
    last_admitted: Table<Arc<str>, (Option<i64>, PluginId)>,
}

impl PluginObjects {
    pub(crate) fn get(&self, id: &PluginId) -> Option<&Plugin> {
        self.objects.get(id)
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.objects.keys().next().is_none()
    }

    pub(crate) fn is_excess(&self, id: &PluginId) -> bool {
        let last = self.last_admitted.get(&id.name.namespace);
        last.is_some_and(|(created, last)| {
            self.get(id)
                .is_some_and(|plugin| (plugin.created, id) > (*created, last))
        })
    }

    pub(crate) fn in_namespace(
        &self,
        namespace: &str,
    ) -> impl Iterator<Item = (&PluginId, &Plugin)> {
        self.by_namespace
            .get(namespace)
            .filter_map(|id| self.objects.get_key_value(id))
    }

    /// # Errors
    /// One of them, if they are too many.
    pub(crate) fn targeting(
        &self,
        target: &TargetKey,
    ) -> Result<impl Iterator<Item = (&PluginId, &Plugin)>, &PluginId> {
        let mut ids = self.by_target.get(target).peekable();
        match ids.peek().copied() {
            Some(first) if ids.len() > MAX_PLUGINS_PER_TARGET => Err(first),
            _ => Ok(ids.filter_map(|id| self.objects.get_key_value(id))),
        }
    }

    /// The pull Secrets of the plugins that may run.
    pub(crate) fn pull_secrets(&self) -> impl Iterator<Item = &NamespacedName> {
        let admitted = self.objects.iter().filter(|(id, _)| !self.is_excess(id));
        admitted
            .filter_map(|(_, plugin)| Some(&plugin.module.as_ref().ok()?.pull_secret.as_ref()?.0))
    }
}

impl Component for PluginObjects {
    const KINDS: &[Kind] = &[Kind::WasmPlugin, Kind::TrafficExtension, Kind::EnvoyFilter];

    fn apply(&mut self, change: &mut Change<'_>) {
        let root = &change.settings.mesh.root_namespace;
        let namespace = &change.name.namespace;
        let id = PluginId {
            name: change.name.clone(),
            kind: change.kind,
        };
        let after = match change.kind {
            Kind::WasmPlugin => change.parse(|object| wasm_plugin::parse(object, root)),
            Kind::EnvoyFilter => change
                .object::<kinds::EnvoyFilter>()
                .and_then(|object| envoy_filter::as_plugin(object, root)),
            _ => change.parse(|object| wasm_plugin::parse_extension(object, root)),
        };
        if change.kind == Kind::EnvoyFilter {
            let scope = change
                .object::<kinds::EnvoyFilter>()
                .and_then(|object| envoy_filter::closed_pods(object));
            self.closed_pods.set(change.name, scope, change.work);
        }
        if self.get(&id) == after.as_ref() {
            return;
        }
        let work = &mut *change.work;

        self.by_namespace
            .set(&id, after.as_ref().map(|_| namespace.clone()), work);
        self.by_target.set(
            &id,
            after
                .iter()
                .flat_map(|plugin| valid_keys(&plugin.targets))
                .cloned(),
            work,
        );
        let selector = after
            .as_ref()
            .and_then(|plugin| Some(plugin.scope.as_ref()?.labels()));
        self.gateway_scopes.set(&id, namespace, selector, work);
        self.objects.set(&id, after, work);
        work.ensure(LastAdmitted(namespace.clone()));

        // An EnvoyFilter has neither a module nor a status.
        if id.kind != Kind::EnvoyFilter {
            work.ensure(PluginResources(id));
        }
    }

    /// Gives the problem of a `verificationKey` its own code.
    fn check(&self, _: &State, findings: &mut Findings) {
        for (id, plugin) in self.objects.iter() {
            let code = if plugin.guard.is_some() {
                Code::UnsupportedGuard
            } else {
                Code::NoEffect
            };
            let own = findings
                .get_mut(&id.name.key(id.kind))
                .into_iter()
                .flatten();
            for finding in own.filter(|finding| finding.field.ends_with(".verificationKey")) {
                finding.code = code;
            }
        }
    }
}

/// The guards that close traffic at an existing proxy.
pub(crate) fn closed_by_guards(state: &State) -> impl Iterator<Item = ClosedTraffic> {
    state
        .plugins
        .objects
        .objects
        .iter()
        .filter_map(|(id, plugin)| {
            let guard = plugin.guard.clone()?;
            let proxies = plugin_proxies(state, id, plugin).into_iter();
            let places = Vec::from_iter(
                proxies
                    .filter(|(_, is_matched)| *is_matched)
                    .map(|(proxy, _)| proxy.to_string()),
            );
            (!places.is_empty()).then(|| ClosedTraffic {
                object: id.name.key(id.kind),
                guard,
                places,
            })
        })
}

/// Which plugins of a namespace are run, if not all are.
#[derive(Debug, PartialEq, Eq, Hash)]
struct LastAdmitted(Arc<str>);

impl Derivation for LastAdmitted {
    type Stored = Option<(Option<i64>, PluginId)>;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let plugins = state.plugins.objects.in_namespace(&self.0);
        let mut by_age = Vec::from_iter(plugins.map(|(id, plugin)| (plugin.created, id)));
        if by_age.len() <= MAX_PLUGINS {
            return None;
        }
        let (_, (created, id), _) = by_age.select_nth_unstable(MAX_PLUGINS - 1);
        Some(Derived::from_stored(Some((*created, (*id).clone()))))
    }

    fn store(&self, last: Self::Stored, state: &mut State, work: &mut Work) {
        state.plugins.objects.last_admitted.set(&self.0, last, work);
    }
}

/// A plugin's resource for each proxy that it applies to, and its conditions.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PluginResources(PluginId);

impl Derivation for PluginResources {
    /// The namespaces of those proxies.
    type Stored = BTreeSet<Arc<str>>;

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.name.key(self.0.kind))
    }

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let id = &self.0;
        let plugin = state.plugins.objects.get(id)?;
        let mut conditions = attachment_conditions(state, id, plugin);
        let refused = |reason, message: &str| {
            let refuse = |condition: &Condition| {
                status::condition(condition.kind, Verdict::False, reason, message)
            };
            Some(Derived::from_conditions(conditions.iter().map(refuse)))
        };

        let module = match &plugin.module {
            Ok(module) => module,
            Err(errors) => {
                return refused(
                    invalid_reason(errors),
                    &format!("{}; {}", summarize(errors), plugin.effect()),
                );
            }
        };

        if state.plugins.objects.is_excess(id) {
            return refused(
                "TooManyPlugins",
                &format!(
                    "a namespace may have {MAX_PLUGINS} plugins; {}",
                    plugin.effect()
                ),
            );
        }
        let mut proxies = plugin_proxies(state, id, plugin);
        if proxies.is_empty() {
            return Some(Derived::from_conditions(conditions));
        }
        proxies.retain(|_, is_matched| *is_matched);
        if proxies.is_empty() {
            return refused("UnsupportedValue", MATCHES_NOTHING);
        }

        let mut message = module.message.clone();
        let mut secret_error = None;
        let mut problems = Vec::new();
        if let Some((secret, field)) = &module.pull_secret {
            match pull_credentials(state, secret, &message.url) {
                Ok(credentials) => message.credentials = credentials,
                Err(_) if state.ingress.secrets.is_unknown(secret) => {
                    message.credentials_unknown = true;
                }
                // As in Istio, a public image does not need its Secret.
                Err(error)
                    if state.settings.serves_ingress
                        && state.ingress.secrets.get(secret).is_none() =>
                {
                    problems.push(
                        Problem::new(
                            field,
                            format!("{error}, so the image is pulled without credentials"),
                        )
                        .of_kind(ProblemKind::MissingSecret),
                    );
                }
                Err(error) => {
                    secret_error = Some(Problem::new(field, &error));
                    message.credentials_error = error;
                }
            }
        }
        let mut loaded = loaded_condition(state, id, message.generation, secret_error);
        for problem in &problems {
            loaded.message = format!("{}; {problem}", loaded.message);
        }
        conditions.push(loaded);

        let body = Bytes::from(message.encode_to_vec());
        let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
        for proxy in proxies.into_keys() {
            by_namespace
                .entry(proxy.namespace.clone())
                .or_default()
                .push(proxy);
        }

        // Each proxy has a copy in the xDS cache. One that refers to a plugin without having it follows the fail strategy.
        let mut derived = Derived {
            problems,
            stored: by_namespace.keys().cloned().collect(),
            ..Derived::from_conditions(conditions)
        };
        for (namespace, proxies) in by_namespace {
            let place = format!(
                "to the proxies of namespace {namespace}; {}",
                plugin.effect()
            );
            let item = Item::new(
                id.name.key(id.kind),
                plugin.created.unwrap_or_default(),
                place,
            );
            let item = item.used_by(&namespace).after_parents();
            if derived
                .charges
                .admit(state, item, body.len() * proxies.len())
            {
                derived
                    .resources
                    .extend(proxies.into_iter().map(|proxy| Resource {
                        key: ResourceKey::new(ResourceType::Plugin, Some(proxy), id.to_string()),
                        content: Content::Present(body.clone()),
                    }));
            }
        }
        Some(derived)
    }

    fn store(&self, namespaces: Self::Stored, state: &mut State, work: &mut Work) {
        state.plugins.placement.set(&self.0, namespaces, work);
    }
}

const MATCHES_NOTHING: &str =
    "spec.match: selects no traffic, because a waypoint is a SERVER and a gateway is a CLIENT";

/// The existing Gateways that a reference to a Gateway, a GatewayClass or a namespace names.
fn gateways_named_by<'s>(state: &'s State, key: &'s TargetKey) -> Vec<&'s NamespacedName> {
    let gateways = &state.workloads.gateways;
    match key {
        TargetKey::Gateway(name) if gateways.objects().contains_key(name) => vec![name],
        TargetKey::GatewayClass(class) => gateways.of_class(class).collect(),
        TargetKey::Namespace(namespace) if namespace == state.root_namespace() => {
            gateways.objects().keys().collect()
        }
        TargetKey::Namespace(namespace) => gateways
            .objects()
            .in_namespace(namespace)
            .map(|(name, _)| name)
            .collect(),
        _ => Vec::new(),
    }
}

/// The waypoints and gateways that a plugin is attached to, each with whether its `match` selects traffic there.
fn plugin_proxies(state: &State, id: &PluginId, plugin: &Plugin) -> BTreeMap<NamespacedName, bool> {
    let mut proxies = BTreeMap::new();
    let named = valid_keys(&plugin.targets).flat_map(|key| gateways_named_by(state, key));
    for gateway in named.chain(gateways_in_scope(
        state,
        &id.name.namespace,
        plugin.scope.as_ref(),
    )) {
        let ports = if state.ingress.workloads.contains(gateway) {
            &plugin.gateway_ports
        } else {
            &plugin.ports
        };
        proxies.insert(gateway.clone(), ports.is_some());
    }

    let services = valid_keys(&plugin.targets).filter_map(service_of_target);
    for (_, binding) in services.filter_map(|service| parent_service(state, &service)) {
        for waypoint in binding.gateways() {
            *proxies.entry(waypoint.clone()).or_default() |= plugin.ports.is_some();
        }
    }
    proxies
}

/// Whether a plugin's targets and selector match anything. Never empty.
fn attachment_conditions(state: &State, id: &PluginId, plugin: &Plugin) -> Vec<Condition> {
    let warning = (!plugin.warnings.is_empty()).then(|| summarize(&plugin.warnings));
    let targets = resolve_targets(state, &plugin.targets);
    let at_waypoints = waypoint_accepted(&targets, warning.as_deref(), None);
    let at_gateways = gateway_accepted(state, &id.name, plugin.scope.as_ref(), warning.as_deref());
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
    state: &State,
    name: &NamespacedName,
    url: &str,
) -> Result<Option<wire::RegistryCredentials>, String> {
    if !state.settings.serves_ingress {
        return Err(format!(
            "Secret {name} is not read, because a control plane without ingress gateways reads no Secrets"
        ));
    }
    let secret = state
        .ingress
        .secrets
        .get(name)
        .ok_or_else(|| state.ingress.secrets.describe_missing(name))?;
    pull_secret::credentials(secret, url).map_err(|error| format!("Secret {name}: {error}"))
}
