// SPDX-License-Identifier: Apache-2.0
//! Linkerd's resources in the index. While Linkerd support is off, each is reported and none is stored.

mod destinations;
mod egress;
mod endpoints;
pub(super) mod policy;
mod rate_limit;
mod route_tables;
pub(super) mod routes;
mod sidecars;
mod workload;

use kinds::linkerd::annotations::Annotations;
use kinds::{Kind, Object};
use linkerd_policy::Settings;

pub use self::destinations::{Declared, ServicePort, Target, inbound_rules};
pub use self::endpoints::{
    Dependencies, Endpoint, Endpoints, Preference, ServiceTarget, Tls, Transport,
};
use super::Index;
use crate::input::linkerd::{self as input, external_workload};
use crate::object::{NamespacedName, Problem};

/// The problem of each Linkerd object while support is off.
pub(super) const DISABLED: &str = "has no effect, because Linkerd support is off: set the chart value linkerd.enabled, or LINKERD_ENABLED=true";

impl Index {
    /// The settings of the Linkerd installation. `None` if Linkerd support is off.
    pub fn linkerd(&self) -> Option<&Settings> {
        self.startup.installation.linkerd.as_ref()
    }

    /// A namespace's labels and Linkerd annotations, as a Namespace object.
    pub fn linkerd_namespace(&self, name: &str) -> Option<serde_json::Value> {
        let namespace = &self.store.objects_in(name)?.namespace;
        let metadata = serde_json::json!({"name": name, "labels": namespace.labels, "annotations": namespace.linkerd.0});
        Some(serde_json::json!({"metadata": metadata}))
    }

    /// Applies an object of any kind, or its deletion, after its other effects. Called only if Linkerd support is on.
    pub(super) fn apply_linkerd(
        &mut self,
        kind: Kind,
        name: &NamespacedName,
        object: Option<&Object>,
        problems: &mut Vec<Problem>,
    ) {
        if kind == Kind::ExternalWorkload {
            let entry = match (object, self.linkerd()) {
                (Some(Object::ExternalWorkload(o)), Some(settings)) => {
                    external_workload::parse(o, settings, problems)
                }
                _ => None,
            };
            self.set_workload_entry(&external_workload::entry_name(name), entry);
        }
        self.apply_linkerd_policy(kind, name, object, problems);
        self.mark_rate_limits(kind, name);
        self.apply_linkerd_outbound(kind, name, object, problems);
        if let Some(object) = object {
            problems.extend(self.check_annotations(name, object));
        }
    }

    fn check_annotations(&self, name: &NamespacedName, object: &Object) -> Vec<Problem> {
        let check = |named: &dyn Fn(&str) -> Option<u16>| {
            input::workload::check(&Annotations::of(object.metadata()), named)
        };
        match object {
            Object::Pod(pod) => check(&|port| kinds::linkerd::named_port(pod, port)),
            Object::Service(_) => check(&|port| self.service(name)?.port_named(port)),
            // Each pod resolves the names, so any entry that starts with a letter may be valid.
            Object::Namespace(_) => check(&|port| {
                port.starts_with(|c: char| c.is_ascii_lowercase())
                    .then_some(1)
            }),
            Object::ExternalWorkload(_) => check(&|_| None),
            _ => Vec::new(),
        }
    }
}
