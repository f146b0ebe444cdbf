// SPDX-License-Identifier: Apache-2.0
//! The handlers of a gateway's own resource types. Each fails closed: a rejected secret is not served, a rejected route
//! matches nothing or responds with 500, and a rejected Gateway has no listeners.

use std::sync::Arc;

use l7_rules::gateway::{Listeners, RouteCompiler};
use prost::Message;
use proto::{GATEWAY_ROUTE_TYPE_URL, GATEWAY_SECRET_TYPE_URL, GATEWAY_TYPE_URL};
use proxy_core::xds_handlers::log_rejections;
use tracing::warn;
use xds::{Handler, Rejection, Resource};

use crate::gateway::Gateway;
use crate::gateway::secret::{Secret, Secrets};

/// The handlers in the order of their subscriptions: what a listener needs comes before it.
pub(super) fn handlers(gateway: &Arc<Gateway>) -> [Box<dyn Handler>; 3] {
    [
        Box::new(SecretHandler(Arc::clone(gateway))),
        Box::new(RouteHandler {
            gateway: Arc::clone(gateway),
            compiler: RouteCompiler::default(),
        }),
        Box::new(ListenerHandler {
            gateway: Arc::clone(gateway),
            current: None,
        }),
    ]
}

struct SecretHandler(Arc<Gateway>);

impl Handler for SecretHandler {
    fn type_url(&self) -> &'static str {
        GATEWAY_SECRET_TYPE_URL
    }

    fn fails_closed(&self) -> bool {
        true
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let (mut updated, mut rejections) = (Secrets::new(), Vec::new());
        for resource in resources {
            let name = resource.name.to_string();
            let message = Message::decode(&*resource.body).map_err(|error| error.to_string());
            let secret = message.and_then(Secret::parse).map(Arc::new);
            let secret = secret.map_err(|error| format!("GatewaySecret {name}: {error}"));
            if let Err(reason) = &secret {
                let (name, reason) = (name.clone(), reason.clone());
                rejections.push(Rejection { name, reason });
            }
            updated.insert(name, secret);
        }
        self.0.update_secrets(updated, &removed);
        log_rejections(rejections)
    }
}

/// A change of one route can put others of its namespace over a budget, or back within it. So each NACK names all routes
/// of the changed namespaces that are over budget, and the control plane replaces what it knew of those namespaces.
struct RouteHandler {
    gateway: Arc<Gateway>,
    compiler: RouteCompiler,
}

impl Handler for RouteHandler {
    fn type_url(&self) -> &'static str {
        GATEWAY_ROUTE_TYPE_URL
    }

    fn fails_closed(&self) -> bool {
        true
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let mut rejections = Vec::new();
        let decoded = resources.iter().map(|resource| {
            let message = decode("GatewayRoute", resource);
            let message = message.map_err(|rejection| rejections.push(rejection));
            (resource.name.to_string(), message.ok())
        });
        let removed = removed.into_iter().map(|name| (name, None));
        let update = self.compiler.update(decoded.chain(removed));
        self.gateway.proxy().state.update_routes(&update);

        for (name, route) in &update.routes {
            // The rejection stands for the problems of a route that is over budget, which may be thousands.
            let route = route
                .iter()
                .filter(|_| !update.over_budget.contains_key(name));
            for problem in route.flat_map(|route| route.problems()) {
                warn!(route = name, problem, "unsupported route rule");
            }
        }
        rejections.extend(update.over_budget.iter().map(|(name, error)| Rejection {
            name: name.clone(),
            reason: format!("GatewayRoute {name}: {error}"),
        }));
        let changed = update.routes.keys().map(String::as_str);
        store_rejections(&self.gateway, changed, &rejections);
        log_rejections(rejections)
    }
}

/// The control plane sends each gateway only its own Gateway resource.
struct ListenerHandler {
    gateway: Arc<Gateway>,
    /// The name of the resource that is applied.
    current: Option<Arc<str>>,
}

impl Handler for ListenerHandler {
    fn type_url(&self) -> &'static str {
        GATEWAY_TYPE_URL
    }

    fn fails_closed(&self) -> bool {
        true
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let mut rejections = Vec::new();
        for resource in &resources {
            let message = decode("Gateway", resource);
            let listeners = message.map(|message| Listeners::compile(&message));
            let listeners = listeners.map_err(|rejection| rejections.push(rejection));
            self.gateway.update_listeners(listeners.ok());
            self.current = Some(Arc::clone(&resource.name));
        }
        let is_removed = |name: &mut Arc<str>| removed.iter().any(|removed| **removed == **name);
        if self.current.take_if(is_removed).is_some() {
            self.gateway.update_listeners(None);
        }

        let updated = resources.iter().map(|resource| &*resource.name);
        let changed = updated.chain(removed.iter().map(String::as_str));
        store_rejections(&self.gateway, changed, &rejections);
        log_rejections(rejections)
    }
}

fn decode<M: Message + Default>(kind: &str, resource: &Resource) -> Result<M, Rejection> {
    M::decode(&*resource.body).map_err(|error| {
        let name = resource.name.to_string();
        let reason = format!("{kind} {name}: {error}");
        Rejection { name, reason }
    })
}

/// Replaces the reasons that the config dump shows for the changed resources.
fn store_rejections<'n>(
    gateway: &Gateway,
    changed: impl Iterator<Item = &'n str>,
    rejections: &[Rejection],
) {
    let mut rejected = gateway.rejected.lock();
    for name in changed {
        rejected.remove(name);
    }
    for Rejection { name, reason } in rejections {
        rejected.insert(name.clone(), reason.clone());
    }
}
