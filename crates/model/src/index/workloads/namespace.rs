// SPDX-License-Identifier: Apache-2.0
//! Namespaces and Nodes: the settings and the locality that workloads inherit.

use std::sync::{Arc, LazyLock};

use kinds::linkerd::annotations::Annotations;
use kinds::{Kind, ObjectKey};

use super::binding::check_waypoint_label;
use super::{egress, opt_in_labels};
use crate::index::engine::{Table, Value};
use crate::index::findings::Findings;
use crate::index::state::{Change, Component, State};
use crate::input::kubernetes::namespace::{self, Locality, Namespace};
use crate::input::waypoint::{Bypass, WaypointChoice};
use crate::object::Labels;
use crate::wellknown;

/// The Namespace objects.
#[derive(Debug, Default)]
pub(crate) struct Namespaces {
    objects: Table<Arc<str>, Namespace>,
    // All pods read these two, so they are apart from the other labels of their Namespace.
    network: Value<String>,
    mesh_bypass: Value<Option<Bypass>>,
}

impl Namespaces {
    /// The settings of a namespace. Its objects may arrive before the Namespace, and then get the defaults.
    pub(crate) fn get(&self, name: &str) -> &Namespace {
        static DEFAULT: LazyLock<Namespace> = LazyLock::new(Namespace::default);
        self.object(name).unwrap_or(&DEFAULT)
    }

    pub(crate) fn object(&self, name: &str) -> Option<&Namespace> {
        self.objects.get(name)
    }

    pub(crate) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.objects.keys()
    }

    /// A namespace's labels, including the name label that Kubernetes adds and that manifests may omit.
    pub(crate) fn labels(&self, name: &str) -> Labels {
        let mut labels = self.get(name).labels.clone();
        labels
            .entry(wellknown::NAMESPACE_NAME.to_owned())
            .or_insert_with(|| name.to_owned());
        labels
    }

    pub(crate) fn is_ambient(&self, name: &str) -> bool {
        self.get(name)
            .labels
            .get(wellknown::DATAPLANE_MODE)
            .is_some_and(|mode| mode == "ambient")
    }

    /// The network label of the control plane's namespace.
    pub(crate) fn network(&self) -> &str {
        self.network.get()
    }

    /// The root namespace's setting for waypoint bypass.
    pub(crate) fn mesh_bypass(&self) -> Option<Bypass> {
        *self.mesh_bypass.get()
    }
}

impl Component for Namespaces {
    const KINDS: &[Kind] = &[Kind::Namespace];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = &change.name.name;
        let after = change.object::<kinds::Namespace>().map(|object| {
            let mut namespace = namespace::parse(object);
            if change.settings.linkerd().is_some() {
                namespace.linkerd = Annotations::of(&object.metadata);
            }
            namespace
        });

        if **name == *change.settings.startup.installation.namespace {
            let network = after.as_ref().map(|namespace| namespace.network.clone());
            self.network.set(network.unwrap_or_default(), change.work);
        }
        if **name == *change.settings.mesh.root_namespace {
            self.mesh_bypass.set(
                after.as_ref().and_then(|namespace| namespace.bypass),
                change.work,
            );
        }
        self.objects.set(name, after, change.work);
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        for name in self.names() {
            let object = ObjectKey::cluster_scoped(Kind::Namespace, &**name);
            check_waypoint_label(state, &object, &WaypointChoice::Unset, findings);
            opt_in_labels::check(|| object.clone(), &self.get(name).labels, findings);
            egress::check_namespace(state, &object, &self.get(name).labels, findings);
        }
    }
}

/// The locality of each Node.
#[derive(Debug, Default)]
pub(crate) struct Nodes {
    localities: Table<Arc<str>, Locality>,
}

impl Nodes {
    pub(crate) fn get(&self, name: &str) -> Option<&Locality> {
        self.localities.get(name)
    }

    /// The nodes that have a locality.
    pub(crate) fn names(&self) -> impl Iterator<Item = &Arc<str>> {
        self.localities.keys()
    }
}

impl Component for Nodes {
    const KINDS: &[Kind] = &[Kind::Node];

    fn apply(&mut self, change: &mut Change<'_>) {
        let after = change
            .object::<kinds::Node>()
            .and_then(|node| namespace::parse_node(node));
        self.localities.set(&change.name.name, after, change.work);
    }
}
