// SPDX-License-Identifier: Apache-2.0
//! MeshConfig in the index: selects the active ConfigMap, and reports the keys that have no effect.

use std::collections::BTreeMap;

use kinds::{Kind, ObjectKey};

use super::derived::Derived;
use super::discovery;
use super::engine::{Derivation, Value, Work};
use super::policy::telemetry::telemetry_sink;
use super::state::{Change, Component, Settings, State};
use crate::index::statuses::Origin;
use crate::input::istio::mesh_config::defaults::MeshDefaults;
use crate::input::istio::mesh_config::service_scope::ServiceScope;
use crate::input::istio::mesh_config::{self, MeshConfig, field};
use crate::object::{NamespacedName, Problem};

/// The ConfigMaps that may hold the mesh configuration, and the one that does.
#[derive(Debug, Default)]
pub(crate) struct MeshConfigs {
    /// The last valid form of each.
    candidates: BTreeMap<String, MeshConfig>,
    /// Why the current form of each is invalid.
    errors: BTreeMap<String, String>,
    /// The configuration at startup, until its ConfigMap is first applied. That may be invalid.
    startup: Option<MeshConfig>,
    config: Value<MeshConfig>,
    defaults: Value<MeshDefaults>,
    /// Every pod reads this key, so it is apart from the others.
    is_registry_only: Value<bool>,
    /// The ConfigMap that gets the problems: the active one, or else the one that was deleted last.
    source: Value<String>,
}

/// The control plane has started with a stored mesh configuration that was not the last valid one.
#[derive(Debug, thiserror::Error)]
#[error(
    "the mesh configuration is invalid, and the last valid one has another {key} than the stored one; correct it"
)]
pub struct OutdatedStartup {
    key: &'static str,
}

impl MeshConfigs {
    pub(crate) fn config(&self) -> &MeshConfig {
        self.config.get()
    }

    pub(crate) fn defaults(&self) -> &MeshDefaults {
        self.defaults.get()
    }

    pub(crate) fn is_registry_only(&self) -> bool {
        *self.is_registry_only.get()
    }

    /// Why the ConfigMap that takes precedence is invalid.
    pub(crate) fn error(&self, settings: &Settings) -> Option<&str> {
        let exists =
            |name: &&String| self.errors.contains_key(*name) || self.candidates.contains_key(*name);
        let names = settings.startup.installation.mesh_config_maps();
        let error = self.errors.get(names.iter().find(exists)?)?;
        Some(error)
    }

    /// Replaces the last valid form of the active ConfigMap, if that is invalid now.
    pub(crate) fn adopt(
        &mut self,
        text: &str,
        settings: &Settings,
        work: &mut Work,
    ) -> Result<(), OutdatedStartup> {
        let name = self.source.get().clone();
        if self.errors.contains_key(&name)
            && let Ok(config) = mesh_config::parse_text(&name, text)
        {
            check_startup_keys(self.config(), &config, settings)?;
            self.candidates.insert(name.clone(), config);
            self.activate(name, settings, work);
        }
        Ok(())
    }

    /// Selects the ConfigMap that takes precedence, after one has `changed`.
    fn activate(&mut self, changed: String, settings: &Settings, work: &mut Work) {
        let names = settings.startup.installation.mesh_config_maps();
        let first = names
            .iter()
            .find_map(|name| self.candidates.get_key_value(name));
        let (source, config) = match first {
            Some((source, config)) => (source.clone(), config.clone()),
            None => (changed, MeshConfig::default()),
        };

        let mut reported_later = Vec::new();
        let defaults = MeshDefaults::new(&config.settings, &mut reported_later);
        self.defaults.set(defaults, work);
        self.is_registry_only
            .set(config.settings.is_registry_only, work);
        self.config.set(config, work);
        self.source.set(source, work);
    }

    /// Its discovery selectors apply at once, because objects may arrive before the ConfigMap.
    pub(crate) fn set_startup(&mut self, config: &MeshConfig, work: &mut Work) {
        self.startup = Some(config.clone());
        self.config
            .get_mut(work)
            .discovery_selectors
            .clone_from(&config.discovery_selectors);
    }
}

impl Component for MeshConfigs {
    const KINDS: &[Kind] = &[Kind::ConfigMap];

    fn apply(&mut self, change: &mut Change<'_>) {
        if !is_mesh_config(change.settings, change.name) {
            return;
        }
        let name = change.name.name.to_string();
        let is_origin = |config: &mut MeshConfig| {
            let origin = config.origin.as_ref();
            origin.is_some_and(|origin| origin.config_map == name)
        };
        let startup = self.startup.take_if(is_origin);
        self.errors.remove(&name);
        match change
            .object::<kinds::ConfigMap>()
            .map(|object| mesh_config::parse(object))
        {
            Some(Ok(config)) => self.candidates.insert(name.clone(), config),
            Some(Err(problem)) => {
                self.errors.insert(name.clone(), problem.to_string());
                change.problems.push(problem);
                let Some(config) = startup else { return };
                self.candidates.insert(name.clone(), config)
            }
            None => self.candidates.remove(&name),
        };

        self.activate(name, change.settings, change.work);
        change.work.ensure(MeshConfigProblems(change.name.clone()));
    }
}

/// Requires that `newer` can replace `active` without a restart.
fn check_startup_keys(
    active: &MeshConfig,
    newer: &MeshConfig,
    settings: &Settings,
) -> Result<(), OutdatedStartup> {
    let startup = &settings.startup;
    let root = |config: &MeshConfig| {
        let root = config.settings.root_namespace.as_ref();
        root.unwrap_or(&startup.installation.namespace).clone()
    };
    let domain = |config: &MeshConfig| config.settings.trust_domain.clone().unwrap_or_default();
    let selects = |config: &MeshConfig| !config.discovery_selectors.is_empty();

    let key = if root(active) != root(newer) {
        "rootNamespace"
    } else if domain(active) != domain(newer) {
        "trustDomain"
    } else if selects(newer) && !selects(active) && !selects(&startup.config) {
        "discoverySelectors"
    } else {
        return Ok(());
    };
    Err(OutdatedStartup { key })
}

/// Whether a ConfigMap is one of those that may hold the mesh configuration.
pub(crate) fn is_mesh_config(settings: &Settings, name: &NamespacedName) -> bool {
    let installation = &settings.startup.installation;
    *name.namespace == *installation.namespace
        && installation
            .mesh_config_maps()
            .iter()
            .any(|candidate| **candidate == *name.name)
}

/// Whether the discovery selectors include a namespace.
pub(crate) fn discovers(state: &State, namespace: &str) -> bool {
    let startup = &state.settings.startup;
    if startup.config.discovery_selectors.is_empty()
        || namespace == startup.installation.namespace
        || namespace == state.root_namespace()
    {
        return true;
    }
    let labels = state
        .workloads
        .namespaces
        .object(namespace)
        .map(|object| &object.labels);
    discovery::matches(&state.mesh_config().discovery_selectors, labels)
}

/// The problems of a ConfigMap, while it is the source of the configuration.
#[derive(Debug, PartialEq, Eq, Hash)]
struct MeshConfigProblems(NamespacedName);

impl Derivation for MeshConfigProblems {
    type Stored = ();

    const ORIGIN: Origin = Origin::Translation;

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::ConfigMap))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        if **state.mesh_configs.source.get() != *self.0.name {
            return Some(Derived::default());
        }

        let settings = &state.mesh_config().settings;
        let mut problems = settings.problems.clone();
        problems.extend(inactive_keys(state));
        if let Some(telemetry) = MeshDefaults::new(settings, &mut problems).telemetry {
            problems.extend(telemetry.provider_problems(|name| telemetry_sink(state, name)));
        }
        Some(Derived {
            problems,
            ..Derived::default()
        })
    }
}

/// Reports the keys that need a restart or a flag to take effect.
fn inactive_keys(state: &State) -> Vec<Problem> {
    let config = state.mesh_config();
    let startup = &state.settings.startup;
    let current = &config.settings;
    let mut problems = Vec::new();
    let mut report = |key: &str, reason: &str| problems.push(Problem::new(field(key), reason));

    let domain = &state.mesh().trust_domain;
    let was_ever_set =
        current.trust_domain.is_some() || startup.config.settings.trust_domain.is_some();
    if was_ever_set && current.trust_domain.clone().unwrap_or_default() != *domain {
        let reason =
            format!("{domain} is in use: this key is read at start, and TRUST_DOMAIN overrides it");
        report("trustDomain", &reason);
    }
    let root = state.root_namespace();
    if current
        .root_namespace
        .as_ref()
        .unwrap_or(&startup.installation.namespace)
        != root
    {
        report(
            "rootNamespace",
            &format!("{root} is in use: this key is read at start"),
        );
    }

    if startup.config.discovery_selectors.is_empty() && !config.discovery_selectors.is_empty() {
        report(
            "discoverySelectors",
            "was not set at start: all namespaces are read until the next restart",
        );
    }

    if !state.is_multi_cluster() && config.service_scope != ServiceScope::default() {
        report(
            "serviceScopeConfigs",
            "has no effect unless AMBIENT_ENABLE_MULTI_NETWORK is true, as in Istio",
        );
    }
    if !startup.multi_root && !current.extra_roots.is_empty() {
        report(
            "caCertificates",
            "has no effect unless ISTIO_MULTIROOT_MESH is true, as in Istio",
        );
    }
    problems
}
