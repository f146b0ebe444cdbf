// SPDX-License-Identifier: Apache-2.0
//! The state of the index, and how a resource kind joins it.
//!
//! The state is divided into areas, and an area into components. A component has private collections. It stores the
//! objects of its kinds there, and starts their derivations. Every other dependency follows from what those read.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::{Kind, Object, Resource};

use super::budget::Budgets;
use super::engine::{Tracker, Work};
use super::findings::Findings;
use super::ingress::Ingress;
use super::linkerd::Linkerd;
use super::mesh_config::MeshConfigs;
use super::plugins::Plugins;
use super::policy::Policies;
use super::remote::Remote;
use super::routes::Routes;
use super::workloads::Workloads;
use crate::consent::Consent;
use crate::input::istio::mesh_config::MeshConfig;
use crate::input::istio::mesh_config::defaults::MeshDefaults;
use crate::installation::Installation;
use crate::mesh::Mesh;
use crate::object::{NamespacedName, Parsed, Problem};

/// The settings, which do not change after the first event, except by [`State::set_linkerd_defaults`].
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) mesh: Mesh,
    pub(crate) startup: super::Startup,
    pub(crate) is_multi_cluster: bool,
    /// Without ingress gateways, no class is an ingress class, and the control plane has no right to read Secrets.
    pub(crate) serves_ingress: bool,
    /// `None` in an analysis, which cannot know it.
    pub(crate) environment: Option<super::Environment>,
}

impl Settings {
    pub(crate) fn new(mesh: Mesh) -> Self {
        let startup = super::Startup {
            installation: Installation::new(mesh.root_namespace.clone(), &[]),
            config: MeshConfig::default(),
            multi_root: false,
        };
        Self {
            mesh,
            startup,
            is_multi_cluster: false,
            serves_ingress: true,
            environment: None,
        }
    }

    pub(crate) fn consent(&self) -> &Consent {
        &self.startup.installation.consent
    }

    /// The settings of the Linkerd installation. `None` if Linkerd support is off.
    pub(crate) fn linkerd(&self) -> Option<&linkerd_policy::Settings> {
        self.startup.installation.linkerd.as_ref()
    }
}

/// An object that was applied or deleted, as a component gets it.
pub(crate) struct Change<'a> {
    pub(crate) kind: Kind,
    /// The namespace is empty for a cluster-scoped kind.
    pub(crate) name: &'a NamespacedName,
    /// `None` if it was deleted.
    pub(crate) object: Option<&'a Object>,
    pub(crate) settings: &'a Settings,
    pub(crate) work: &'a mut Work,
    /// The problems of its own fields.
    pub(crate) problems: Vec<Problem>,
}

impl<'a> Change<'a> {
    /// `None` if the object was deleted, or is of another kind.
    pub(crate) fn object<T: Resource>(&self) -> Option<&'a Arc<T>> {
        T::from_object(self.object?)
    }

    /// Parses the object, and records its problems.
    pub(crate) fn parse<T: Resource, V>(
        &mut self,
        parse: impl FnOnce(&T) -> Parsed<V>,
    ) -> Option<V> {
        let parsed = parse(self.object::<T>()?);
        Some(self.accept(parsed))
    }

    /// Records the problems of a parsed object.
    pub(crate) fn accept<V>(&mut self, parsed: Parsed<V>) -> V {
        self.problems.extend(parsed.problems);
        parsed.value
    }
}

/// A part of an area, with its own state.
pub(crate) trait Component: Default {
    /// The kinds that it reads. Several components may read one kind.
    const KINDS: &[Kind] = &[];

    /// Stores a change of an object of one of these kinds.
    fn apply(&mut self, _change: &mut Change<'_>) {}

    /// Adds the misconfigurations that no condition reports. It runs on demand, and no proxy depends on it.
    fn check(&self, _state: &State, _findings: &mut Findings) {}
}

/// Declares an area. Each field registers a [`Component`].
macro_rules! area {
    ($(#[$doc:meta])* $area:ident { $($field:ident: $component:ty,)+ }) => {
        $(#[$doc])*
        #[derive(Debug, Default)]
        pub(crate) struct $area {
            $(pub $field: $component,)+
        }

        const _: () = {
            use $crate::index::findings::Findings;
            use $crate::index::state::{Change, Component, State};

            impl $area {
                pub(crate) const KINDS: &[&[kinds::Kind]] = &[$(<$component>::KINDS),+];

                pub(crate) fn apply(&mut self, change: &mut Change<'_>) {
                    $(if <$component>::KINDS.contains(&change.kind) {
                        self.$field.apply(change);
                    })+
                }

                pub(crate) fn check(&self, state: &State, findings: &mut Findings) {
                    $(self.$field.check(state, findings);)+
                }
            }
        };
    };
}

pub(crate) use area;

/// All that a derivation may read.
#[derive(Debug)]
pub(crate) struct State {
    pub(crate) settings: Settings,
    pub(crate) budgets: Budgets,
    pub(crate) mesh_configs: MeshConfigs,
    pub(crate) workloads: Workloads,
    pub(crate) policy: Policies,
    pub(crate) routes: Routes,
    pub(crate) ingress: Ingress,
    pub(crate) plugins: Plugins,
    pub(crate) remote: Remote,
    /// Empty while Linkerd support is off.
    pub(crate) linkerd: Linkerd,
    /// Records the reads of Linkerd's settings.
    linkerd_settings: Tracker,
}

impl State {
    pub(crate) fn new(settings: Settings) -> Self {
        Self {
            settings,
            budgets: Budgets::default(),
            mesh_configs: MeshConfigs::default(),
            workloads: Workloads::default(),
            policy: Policies::default(),
            routes: Routes::default(),
            ingress: Ingress::default(),
            plugins: Plugins::default(),
            remote: Remote::default(),
            linkerd: Linkerd::default(),
            linkerd_settings: Tracker::default(),
        }
    }

    /// The kinds that any component reads.
    pub(crate) fn kinds() -> BTreeSet<Kind> {
        let areas = [
            Workloads::KINDS,
            Policies::KINDS,
            Routes::KINDS,
            Ingress::KINDS,
            Plugins::KINDS,
            Remote::KINDS,
            Linkerd::KINDS,
        ];
        let components = areas.into_iter().flatten().chain([&MeshConfigs::KINDS]);
        components.copied().flatten().copied().collect()
    }

    /// Passes an object, or its deletion, to the components that read its kind. Returns the problems of its fields.
    pub(crate) fn apply(
        &mut self,
        kind: Kind,
        name: &NamespacedName,
        object: Option<&Object>,
        work: &mut Work,
    ) -> Vec<Problem> {
        let mut change = Change {
            kind,
            name,
            object,
            settings: &self.settings,
            work,
            problems: Vec::new(),
        };

        if MeshConfigs::KINDS.contains(&kind) {
            self.mesh_configs.apply(&mut change);
        }
        self.workloads.apply(&mut change);
        self.policy.apply(&mut change);
        self.routes.apply(&mut change);
        self.ingress.apply(&mut change);
        self.plugins.apply(&mut change);
        if self.settings.is_multi_cluster {
            self.remote.apply(&mut change);
        }
        if self.settings.linkerd().is_some() {
            self.linkerd.apply(&mut change);
        }
        change.problems
    }

    /// Adds the findings of all components.
    pub(crate) fn check(&self, findings: &mut Findings) {
        self.workloads.check(self, findings);
        self.policy.check(self, findings);
        self.routes.check(self, findings);
        self.ingress.check(self, findings);
        self.plugins.check(self, findings);
        self.remote.check(self, findings);
        if self.linkerd().is_some() {
            self.linkerd.check(self, findings);
        }
    }

    pub(crate) fn mesh(&self) -> &Mesh {
        &self.settings.mesh
    }

    /// The namespace of mesh-wide policies.
    pub(crate) fn root_namespace(&self) -> &str {
        &self.settings.mesh.root_namespace
    }

    pub(crate) fn mesh_config(&self) -> &MeshConfig {
        self.mesh_configs.config()
    }

    pub(crate) fn mesh_defaults(&self) -> &MeshDefaults {
        self.mesh_configs.defaults()
    }

    /// The network of this cluster's pods.
    pub(crate) fn network(&self) -> &str {
        self.workloads.namespaces.network()
    }

    pub(crate) fn is_multi_cluster(&self) -> bool {
        self.settings.is_multi_cluster
    }

    /// The settings of the Linkerd installation. `None` if Linkerd support is off.
    pub(crate) fn linkerd(&self) -> Option<&linkerd_policy::Settings> {
        let settings = self.settings.linkerd()?;
        self.linkerd_settings.read(());
        Some(settings)
    }

    /// Copies those of Linkerd's settings that no stored object was parsed with.
    pub(crate) fn set_linkerd_defaults(
        &mut self,
        current: &linkerd_policy::Settings,
        work: &mut Work,
    ) {
        if let Some(settings) = &mut self.settings.startup.installation.linkerd {
            settings.default_policy = current.default_policy;
            settings.opaque_ports.clone_from(&current.opaque_ports);
            self.linkerd_settings.write((), work);
        }
    }
}
