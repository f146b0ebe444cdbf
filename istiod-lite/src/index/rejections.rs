// SPDX-License-Identifier: Apache-2.0
//! Resources that proxies rejected, as conditions and problems of the objects that they were made from.

use std::{collections::BTreeMap, mem};

use cluster::{Kind, ObjectKey};

use super::{Changes, Derived, Index, Subject};
use crate::{
    catalogue::ResourceType,
    facts::{NamespacedName, Problem},
    status,
    xds_server::rejections::Rejections,
};

impl Index {
    /// Replaces the resources that connected proxies reject.
    pub fn set_rejections(&mut self, rejections: &Rejections) -> Changes {
        let mut now = BTreeMap::new();
        for ((of, name), reason) in rejections {
            let effect = match of {
                ResourceType::WaypointService => "the waypoint refuses this service's traffic",
                ResourceType::Waypoint => "the waypoint refuses all traffic",
                _ => "the proxy keeps the version that it last accepted",
            };
            let message = format!("a proxy rejected {name}: {reason}; {effect}");
            now.extend(self.source_of(*of, name).map(|subject| (subject, message)));
        }
        let before = mem::replace(&mut self.rejections, now);
        self.dirty.extend(before.into_keys());
        self.dirty.extend(self.rejections.keys().cloned());
        self.derive_all(Changes::default())
    }

    fn source_of(&self, of: ResourceType, resource: &str) -> Option<Subject> {
        let (namespace, name) = resource.split_once('/')?;
        let object = NamespacedName::new(namespace, name);
        match of {
            ResourceType::Authorization => Some(Subject::Policy(object)),
            ResourceType::Waypoint => Some(Subject::Waypoint(object)),
            _ => {
                let service = self.service_of_host(name);
                let service = service.filter(|service| *service.namespace == *namespace);
                let entry = || self.oldest_claimant(name, namespace).map(Subject::Entry);
                service.map(Subject::Service).or_else(entry)
            }
        }
    }

    /// Adds a subject's rejection to what was derived from it.
    pub(super) fn report_rejection(&mut self, subject: &Subject, derived: &mut Derived) {
        let message = self.rejections.get(subject);
        let problem = message.map(|message| Problem::new("spec", message));
        if let Subject::Waypoint(name) = subject {
            // A Gateway's conditions have another writer.
            let gateway = ObjectKey::namespaced(Kind::Gateway, &*name.namespace, &*name.name);
            super::put(&mut self.conflicts, &gateway, problem.into_iter().collect());
        } else {
            derived.problems.extend(problem);
            derived
                .conditions
                .extend(message.cloned().map(status::proxy_rejected));
        }
    }
}
