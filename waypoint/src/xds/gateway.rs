// SPDX-License-Identifier: Apache-2.0
//! The handlers of a gateway's own resource types. Each fails closed: a rejected secret is not served, a rejected route
//! matches nothing, and a rejected Gateway has no listeners.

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
        Box::new(RouteHandler(Arc::clone(gateway))),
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

struct RouteHandler(Arc<Gateway>);

impl Handler for RouteHandler {
    fn type_url(&self) -> &'static str {
        GATEWAY_ROUTE_TYPE_URL
    }

    fn fails_closed(&self) -> bool {
        true
    }

    fn apply(&mut self, mut resources: Vec<Resource>, mut removed: Vec<String>) -> Vec<Rejection> {
        forget_rejections(&self.0, &resources, &removed);
        // The resources of one route become consecutive, and so share their rules.
        resources.sort_by(|a, b| a.name.cmp(&b.name));
        let mut compiler = RouteCompiler::default();
        let (mut updated, mut rejections) = (Vec::new(), Vec::new());
        for resource in resources {
            match decode(&self.0, "GatewayRoute", &resource) {
                Ok(message) => {
                    let route = compiler.compile(message);
                    for problem in route.problems() {
                        warn!(route = &*resource.name, problem, "unsupported route rule");
                    }
                    updated.push((resource.name.to_string(), route));
                }
                Err(rejection) => {
                    removed.push(rejection.name.clone());
                    rejections.push(rejection);
                }
            }
        }
        self.0.proxy().state.update_routes(updated, &removed);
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
        forget_rejections(&self.gateway, &resources, &removed);
        let mut rejections = Vec::new();
        for resource in resources {
            let message = decode(&self.gateway, "Gateway", &resource);
            let listeners = message.map(|message| Listeners::compile(&message));
            let listeners = listeners.map_err(|rejection| rejections.push(rejection));
            self.gateway.update_listeners(listeners.ok());
            self.current = Some(resource.name);
        }
        let is_removed = |name: &mut Arc<str>| removed.iter().any(|removed| **removed == **name);
        if self.current.take_if(is_removed).is_some() {
            self.gateway.update_listeners(None);
        }
        log_rejections(rejections)
    }
}

/// Decodes a resource, or keeps the reason for the config dump.
fn decode<M: Message + Default>(
    gateway: &Gateway,
    kind: &str,
    resource: &Resource,
) -> Result<M, Rejection> {
    M::decode(&*resource.body).map_err(|error| {
        let name = resource.name.to_string();
        let reason = format!("{kind} {name}: {error}");
        gateway.rejected.lock().insert(name.clone(), reason.clone());
        Rejection { name, reason }
    })
}

fn forget_rejections(gateway: &Gateway, updated: &[Resource], removed: &[String]) {
    let mut rejected = gateway.rejected.lock();
    let updated = updated.iter().map(|resource| &*resource.name);
    for name in updated.chain(removed.iter().map(String::as_str)) {
        rejected.remove(name);
    }
}
