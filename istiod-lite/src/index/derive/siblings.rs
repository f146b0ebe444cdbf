// SPDX-License-Identifier: Apache-2.0
//! The routes of one service, as they affect each other: which are over the limit, and which kind wins at each port.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
};

use super::Index;
use crate::{
    facts::service::ServicePort,
    translate::route::{ParentKey, RouteId, reachable, serving::Attached},
};

/// Routes that one namespace may attach to one service. The oldest are kept.
pub(super) const MAX_ROUTES: usize = 5000;

/// A summary for each service, made once for a batch of events, so that a route's status does not cost a pass over all
/// other routes.
#[derive(Debug, Default)]
pub(in crate::index) struct Siblings(HashMap<ParentKey, Summary>);

#[derive(Debug, Default)]
pub(super) struct Summary {
    pub(super) admitted: BTreeSet<RouteId>,
    /// By namespace, the first route of each kind at each port.
    pub(super) first: HashMap<Arc<str>, BTreeSet<RouteId>>,
}

impl Siblings {
    pub(super) fn of(
        &mut self,
        index: &Index,
        parent: &ParentKey,
        ports: &[ServicePort],
    ) -> &Summary {
        self.0.entry(parent.clone()).or_insert_with(|| {
            let (mut summary, mut seen) = (Summary::default(), BTreeSet::new());
            for attached in index.routes_for(parent) {
                let (id, namespace) = (attached.id, &attached.id.name.namespace);
                summary.admitted.insert(id.clone());
                for (port, speaks) in reachable(ports) {
                    if attached.is_at(port, speaks) && seen.insert((namespace, id.kind, port.port))
                    {
                        let first = summary.first.entry(namespace.clone()).or_default();
                        first.insert(id.clone());
                    }
                }
            }
            summary
        })
    }
}

impl Index {
    /// The routes that are for a service and within the limit.
    pub(super) fn routes_for(&self, parent: &ParentKey) -> Vec<Attached<'_>> {
        let ids = self
            .world
            .routes_by_parent
            .get(parent)
            .into_iter()
            .flatten();
        let mut routes = self.attached(ids, parent);
        if routes.len() > MAX_ROUTES {
            routes.sort_by_key(|attached| (attached.route.created, attached.id));
            let mut counts = BTreeMap::<&str, usize>::new();
            routes.retain(|attached| {
                let count = counts.entry(&attached.id.name.namespace).or_default();
                *count += 1;
                *count <= MAX_ROUTES
            });
        }
        routes
    }

    /// Routes with their references to a service.
    pub(super) fn attached<'a>(
        &'a self,
        ids: impl Iterator<Item = &'a RouteId>,
        parent: &ParentKey,
    ) -> Vec<Attached<'a>> {
        let attached = ids.filter_map(|id| {
            let route = self.route(id)?;
            let parents = route.parents.iter();
            let parents = parents.filter(|one| one.object == *parent).collect();
            Some(Attached { id, route, parents })
        });
        attached.collect()
    }
}
