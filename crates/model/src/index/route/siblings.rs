// SPDX-License-Identifier: Apache-2.0
//! Conflicts between the routes of one service: which exceed the limit, and which route kind wins on each port.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use kinds::Kind;

use crate::index::Index;
use crate::input::kubernetes::service::ServicePort;
use crate::input::route::tables::AttachedRoute;
use crate::input::route::{ParentKey, RouteId, tcp_ports};

/// The maximum number of routes that one namespace may attach to one service. The oldest are kept.
pub(in crate::index) const MAX_ROUTES: usize = 5000;

/// Caches a summary per service for one batch of events, so that a route's status does not require a scan of all other
/// routes.
#[derive(Debug, Default)]
pub(in crate::index) struct SiblingCache(HashMap<ParentKey, RouteSummary>);

#[derive(Debug, Default)]
pub(in crate::index) struct RouteSummary {
    pub(in crate::index) admitted: BTreeSet<RouteId>,
    /// By namespace, the first route of each kind at each port.
    pub(in crate::index) first: HashMap<Arc<str>, BTreeSet<RouteId>>,
}

impl SiblingCache {
    pub(in crate::index) fn summary(
        &mut self,
        index: &Index,
        parent: &ParentKey,
        ports: &[ServicePort],
    ) -> &RouteSummary {
        self.0.entry(parent.clone()).or_insert_with(|| {
            let (mut summary, mut seen) = (RouteSummary::default(), BTreeSet::new());
            for attached in index.routes_for(parent) {
                let (id, namespace) = (attached.id, &attached.id.name.namespace);
                summary.admitted.insert(id.clone());
                for (port, protocol) in tcp_ports(ports) {
                    if attached.applies_to(port, protocol)
                        && seen.insert((namespace, id.kind, port.port))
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
    /// The routes that are attached to a service and within the limit.
    pub(in crate::index) fn routes_for(&self, parent: &ParentKey) -> Vec<AttachedRoute<'_>> {
        let ids = self
            .store
            .routes_by_parent
            .get(parent)
            .into_iter()
            .flatten()
            .filter(|id| id.kind != Kind::ServiceProfile);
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

    /// Pairs each route with its parent references to a service.
    pub(in crate::index) fn attached<'a>(
        &'a self,
        ids: impl Iterator<Item = &'a RouteId>,
        parent: &ParentKey,
    ) -> Vec<AttachedRoute<'a>> {
        let attached = ids.filter_map(|id| {
            let route = self.route(id)?;
            let parents = route.parents.iter();
            let parents = parents
                .filter(|reference| reference.object == *parent)
                .collect();
            Some(AttachedRoute { id, route, parents })
        });
        attached.collect()
    }
}
