// SPDX-License-Identifier: Apache-2.0
//! Compiles the routes of a gateway within two budgets for each namespace: one for regular expressions, and one for
//! entries in the hostname and path indexes.
//!
//! A namespace's routes are charged oldest first. So the result depends on which routes exist, not on the order in which
//! they arrived, and a route that was over budget returns when there is room. An update visits the routes of the
//! namespaces that it changes, and compiles only those whose outcome changes.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use proto::waypoint::GatewayRoute;
use proto::waypoint::gateway_route::Route as WireRoute;

use super::routes::{Body, INDEX_BUDGET, Route, RouteBudgetError, RouteUpdate};
use crate::pattern::{Budget, Usage};

/// The routes that a gateway has received.
#[derive(Debug, Default)]
pub struct RouteCompiler {
    by_namespace: HashMap<String, NamespaceRoutes>,
}

#[derive(Debug, Default)]
struct NamespaceRoutes {
    by_name: BTreeMap<String, Resource>,
    expressions: Budget,
}

#[derive(Debug)]
struct Resource {
    created: i64,
    /// Kept while it may have to be compiled again, that is if it has expressions.
    wire: Option<Arc<GatewayRoute>>,
    compiled: Option<CompiledRoute>,
    is_indexed: bool,
}

#[derive(Debug)]
struct CompiledRoute {
    route: Arc<Route>,
    usage: Arc<Usage>,
    index_bytes: usize,
}

/// The rules that were compiled last. A route has one resource for each port, and these share their rules.
struct SharedRules {
    wire: Arc<GatewayRoute>,
    body: Body,
    usage: Arc<Usage>,
}

impl RouteCompiler {
    /// Applies resources by their names, which start with `kind/namespace/`. `None` removes one.
    pub fn update(
        &mut self,
        resources: impl IntoIterator<Item = (String, Option<GatewayRoute>)>,
    ) -> RouteUpdate {
        let mut update = RouteUpdate::default();
        let mut changed = BTreeMap::new();
        for (name, wire) in resources {
            let namespace = name.split('/').nth(1).unwrap_or_default().to_owned();
            let routes = changed.entry(namespace).or_insert_with_key(|namespace| {
                self.by_namespace.remove(namespace).unwrap_or_default()
            });
            routes.by_name.remove(&name);
            routes
                .by_name
                .extend(wire.map(|wire| (name.clone(), Resource::new(wire))));
            update.routes.insert(name, None);
        }

        for (namespace, mut routes) in changed {
            routes.charge(&mut update);
            if !routes.by_name.is_empty() {
                self.by_namespace.insert(namespace, routes);
            }
        }
        update
    }
}

impl NamespaceRoutes {
    /// Charges all routes to the budgets, and adds what changes to `update`.
    fn charge(&mut self, update: &mut RouteUpdate) {
        let mut oldest_first: Vec<_> = self.by_name.iter_mut().collect();
        oldest_first.sort_by_key(|(_, resource)| resource.created);
        let mut index_room = INDEX_BUDGET;
        let mut shared = None;

        self.expressions.recharge(|budget| {
            for (name, resource) in oldest_first {
                let is_new = resource.compile(budget, &mut shared);
                let Some(compiled) = &resource.compiled else {
                    continue;
                };

                let fits = compiled.index_bytes <= index_room;
                if is_new || fits != resource.is_indexed {
                    let route = fits.then(|| Arc::clone(&compiled.route));
                    update.routes.insert(name.clone(), route);
                    resource.is_indexed = fits;
                }
                if !fits {
                    update
                        .over_budget
                        .insert(name.clone(), RouteBudgetError::Index);
                    continue;
                }
                index_room -= compiled.index_bytes;
                if compiled.usage.is_over_budget() {
                    update
                        .over_budget
                        .insert(name.clone(), RouteBudgetError::Expressions);
                }
            }
        });
    }
}

impl Resource {
    fn new(wire: GatewayRoute) -> Self {
        Self {
            created: match &wire.route {
                Some(WireRoute::Http(route)) => route.created,
                Some(WireRoute::Tls(route)) => route.created,
                Some(WireRoute::Tcp(route)) => route.created,
                Some(WireRoute::Udp(route)) => route.created,
                None => 0,
            },
            wire: Some(Arc::new(wire)),
            compiled: None,
            is_indexed: false,
        }
    }

    /// Charges its expressions, and compiles it if it is new or their outcome has changed. Returns whether it did.
    fn compile(&mut self, budget: &mut Budget, shared: &mut Option<SharedRules>) -> bool {
        let compiled = self.compiled.as_ref();
        if compiled.is_some_and(|compiled| budget.replay(&compiled.usage)) {
            return false;
        }
        let Some(wire) = self.wire.take() else {
            return false;
        };

        let same = shared
            .take()
            .filter(|shared| Body::is_shared_by(&shared.wire, &wire));
        let rules = shared.insert(same.unwrap_or_else(|| SharedRules::compile(&wire, budget)));
        let route = Route::new(&wire, rules.body.clone());
        self.compiled = Some(CompiledRoute {
            index_bytes: route.index_bytes(),
            route: Arc::new(route),
            usage: Arc::clone(&rules.usage),
        });
        self.wire = (!rules.usage.is_empty()).then_some(wire);
        true
    }
}

impl SharedRules {
    fn compile(wire: &Arc<GatewayRoute>, budget: &mut Budget) -> Self {
        let namespace = match &wire.route {
            Some(WireRoute::Http(route)) => route.namespace.as_str(),
            Some(WireRoute::Tls(_) | WireRoute::Tcp(_) | WireRoute::Udp(_)) | None => "",
        };
        let (body, usage) = budget.record(namespace, || Body::compile(wire));
        Self {
            wire: Arc::clone(wire),
            body,
            usage: Arc::new(usage),
        }
    }
}

#[cfg(test)]
mod tests {
    use proto::waypoint as wire;
    use proto::waypoint::path_match::Kind;

    use super::*;
    use crate::gateway::Routes;

    /// A resource with one rule for each path, on `hosts` hostnames.
    fn resource(
        name: &str,
        created: i64,
        hosts: usize,
        paths: impl Iterator<Item = Kind>,
    ) -> (String, Option<GatewayRoute>) {
        let rules = paths.map(|kind| wire::HttpRule {
            matches: vec![wire::HttpMatch {
                path: Some(wire::PathMatch { kind: Some(kind) }),
                ..wire::HttpMatch::default()
            }],
            ..wire::HttpRule::default()
        });
        let route = GatewayRoute {
            attachments: vec![wire::gateway_route::Attachment {
                listener_id: String::new(),
                listener: "http".into(),
                hostnames: (0..hosts).map(|host| format!("h{host}")).collect(),
            }],
            route: Some(WireRoute::Http(wire::HttpRoute {
                created,
                rules: rules.collect(),
                ..wire::HttpRoute::default()
            })),
            in_order: false,
            ..Default::default()
        };
        (format!("HTTPRoute/{name}"), Some(route))
    }

    /// 128 of its expressions fill the budget.
    fn large_expressions(name: &str, created: i64, count: usize) -> (String, Option<GatewayRoute>) {
        let paths = (0..count).map(|rule| Kind::Regex(format!("/{created}/{rule}/[a-z]{{3000}}")));
        resource(name, created, 1, paths)
    }

    #[derive(Default)]
    struct Gateway {
        compiler: RouteCompiler,
        routes: Routes,
    }

    impl Gateway {
        fn apply<const N: usize>(
            &mut self,
            resources: [(String, Option<GatewayRoute>); N],
        ) -> RouteUpdate {
            let update = self.compiler.update(resources);
            self.routes.update(&update);
            update
        }

        /// The number of refused rules of each route that is served.
        fn refused_rules(&self) -> BTreeMap<&str, usize> {
            let routes = self.routes.iter();
            routes
                .map(|(name, route)| (&name["HTTPRoute/".len()..], route.problems().len()))
                .collect()
        }
    }

    #[test]
    fn the_newest_routes_of_a_namespace_are_over_its_budget_in_any_order_of_arrival() {
        let old = large_expressions("acme/old", 1, 100);
        let new = large_expressions("acme/new", 2, 30);
        for [first, second] in [[old.clone(), new.clone()], [new, old]] {
            let mut gateway = Gateway::default();
            assert!(gateway.apply([first]).over_budget.is_empty());
            let over_budget = gateway.apply([second]).over_budget;
            let expected = (
                "HTTPRoute/acme/new".to_owned(),
                RouteBudgetError::Expressions,
            );
            assert_eq!(over_budget, [expected].into());

            let other = gateway.apply([large_expressions("shop/web", 3, 1)]);
            assert_eq!((other.routes.len(), other.over_budget.len()), (1, 0));
            let expected = [("acme/new", 2), ("acme/old", 0), ("shop/web", 0)];
            assert_eq!(gateway.refused_rules(), expected.into());

            // A further route is refused without compiling the others again.
            let late = gateway.apply([large_expressions("acme/late", 4, 1)]);
            assert_eq!((late.routes.len(), late.over_budget.len()), (1, 2));

            let freed = gateway.apply([("HTTPRoute/acme/old".into(), None)]);
            assert!(freed.over_budget.is_empty());
            assert_eq!(gateway.refused_rules().values().sum::<usize>(), 0);
        }
    }

    #[test]
    fn an_expression_is_charged_once_for_all_routes_that_repeat_it() {
        let routes = (0..200).map(|route| large_expressions(&format!("acme/{route}"), 1, 1));
        let update = RouteCompiler::default().update(routes);
        assert_eq!((update.routes.len(), update.over_budget.len()), (200, 0));
    }

    #[test]
    fn a_route_that_expands_beyond_the_index_budget_is_not_served_until_there_is_room() {
        // Each takes more than half of the budget.
        let deep = |name, created| {
            let paths = (0..20).map(|_| Kind::Prefix("/a".repeat(500)));
            resource(name, created, 16, paths)
        };
        let mut gateway = Gateway::default();
        gateway.apply([deep("acme/new", 2), deep("shop/web", 3)]);

        let over_budget = gateway.apply([deep("acme/old", 1)]).over_budget;
        let expected = ("HTTPRoute/acme/new".to_owned(), RouteBudgetError::Index);
        assert_eq!(over_budget, [expected].into());
        assert_eq!(
            gateway.refused_rules(),
            [("acme/old", 0), ("shop/web", 0)].into()
        );

        gateway.apply([("HTTPRoute/acme/old".into(), None)]);
        assert_eq!(
            gateway.refused_rules(),
            [("acme/new", 0), ("shop/web", 0)].into()
        );
    }
}
