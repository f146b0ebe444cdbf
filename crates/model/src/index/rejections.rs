// SPDX-License-Identifier: Apache-2.0
//! Reports resources that proxies rejected (NACKed) as conditions and problems on their source objects.

use std::collections::BTreeMap;
use std::mem;

use kinds::Kind;

use super::{Changes, Derived, DirtyKey, Index};
use crate::object::{NamespacedName, Problem};
use crate::output::xds::{Rejections, ResourceType};
use crate::status;

impl Index {
    /// Replaces the resources that connected proxies reject.
    pub fn set_rejections(&mut self, rejections: &Rejections) -> Changes {
        let mut after = BTreeMap::new();
        for ((kind, name), reason) in rejections {
            let effect = match kind {
                ResourceType::WaypointService => "the waypoint rejects this service's traffic",
                ResourceType::Waypoint => "the waypoint rejects all traffic",
                _ => "the proxy keeps the version that it last accepted",
            };
            let message = format!("a proxy rejected {name}: {reason}; {effect}");
            after.extend(self.source_of(*kind, name).map(|key| (key, message)));
        }
        let before = mem::replace(&mut self.rejections, after);
        self.dirty.extend(before.into_keys());
        self.dirty.extend(self.rejections.keys().cloned());
        self.derive_all(Changes::default())
    }

    fn source_of(&self, kind: ResourceType, resource: &str) -> Option<DirtyKey> {
        let (namespace, name) = resource.split_once('/')?;
        let object = NamespacedName::new(namespace, name);
        match kind {
            ResourceType::Authorization => Some(DirtyKey::Policy(object)),
            ResourceType::Waypoint => Some(DirtyKey::Waypoint(object)),
            _ => {
                let service = self.service_of_host(name);
                let service = service.filter(|service| *service.namespace == *namespace);
                let entry = || self.oldest_claimant(name, namespace).map(DirtyKey::Entry);
                service.map(DirtyKey::Service).or_else(entry)
            }
        }
    }

    /// Adds a key's rejection, if any, to its derived status.
    pub(super) fn report_rejection(&mut self, key: &DirtyKey, derived: &mut Derived) {
        let message = self.rejections.get(key);
        let problem = message.map(|message| Problem::new("spec", message));
        if let DirtyKey::Waypoint(name) = key {
            // A Gateway's conditions are written elsewhere.
            let gateway = name.key(Kind::Gateway);
            super::replace_values(&mut self.conflicts, &gateway, problem.into_iter().collect());
        } else {
            derived.problems.extend(problem);
            derived
                .conditions
                .extend(message.cloned().map(status::proxy_rejected));
        }
    }
}
