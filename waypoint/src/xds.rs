// SPDX-License-Identifier: Apache-2.0
//! The delta xDS handlers, one per resource type. They apply responses to the shared state.
//!
//! A NACK names the resource and the field. A rejected service or waypoint resource fails closed, because its previous
//! version may lack a policy. A rejected address or L4 policy keeps its previous version.

mod clusters;
mod gateway;
pub(crate) mod node;
mod plugins;

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use l7_proxy::state::SharedState;
use l7_rules::authz::jwt::JwtRule;
use l7_rules::route::{RegexPool, Service};
use l7_rules::settings::Settings;
use mesh::NamespacedHostname;
use prost::Message as _;
use proto::ads::ResourceState;
use proto::{WAYPOINT_SERVICE_TYPE_URL, WAYPOINT_TYPE_URL};
use proxy_core::xds_handlers::{AddressHandler, AuthorizationHandler, log_rejections};
use tokio::sync::watch;
use tracing::warn;
use xds::{Handler, Rejection, Resource};

pub use self::clusters::cluster_handlers;
pub use self::plugins::PluginHandler;
use crate::gateway::Gateway;

/// The handlers of the resource types that a waypoint subscribes to, or a gateway if there is one.
pub fn handlers(state: &Arc<SharedState>, gateway: Option<&Arc<Gateway>>) -> Vec<Box<dyn Handler>> {
    let mut handlers = mesh_handlers(state);
    handlers.push(Box::new(SettingsHandler {
        state: Arc::clone(state),
        is_gateway: gateway.is_some(),
    }));
    match gateway {
        Some(gateway) => handlers.extend(gateway::handlers(gateway)),
        None => handlers.push(Box::new(ServiceHandler::new(Arc::clone(state)))),
    }
    handlers
}

/// The handlers of addresses and L4 policies. An east-west gateway subscribes to nothing else.
pub(crate) fn mesh_handlers(state: &Arc<SharedState>) -> Vec<Box<dyn Handler>> {
    let (addresses, policies) = (Arc::clone(state), Arc::clone(state));
    vec![
        Box::new(AddressHandler {
            apply: move |batch| addresses.update_mesh(|mesh| mesh.apply_addresses(batch)),
            demand: None,
        }),
        Box::new(AuthorizationHandler(move |batch| {
            policies.update_mesh(|mesh| mesh.apply_policies(batch));
        })),
    ]
}

/// Handles the configuration of the services that this waypoint serves.
pub struct ServiceHandler {
    state: Arc<SharedState>,
    /// The service that each resource name last referred to.
    keys_by_name: HashMap<Arc<str>, NamespacedHostname>,
    expressions: RegexPool,
    /// The resources with expressions that the pool refused. They are compiled again when it has room.
    waiting: BTreeMap<Arc<str>, Resource>,
}

impl ServiceHandler {
    pub fn new(state: Arc<SharedState>) -> Self {
        Self {
            state,
            keys_by_name: HashMap::new(),
            expressions: RegexPool::default(),
            waiting: BTreeMap::new(),
        }
    }

    fn compile(&mut self, resource: &Resource) -> Result<Service, String> {
        let compiled = compile_service(resource, &mut self.expressions);
        if compiled.is_err() {
            self.expressions.remove(&resource.name);
        }
        if self.expressions.has_refused(&resource.name) {
            self.waiting.insert(resource.name.clone(), resource.clone());
        } else {
            self.waiting.remove(&resource.name);
        }
        compiled
    }
}

/// Handles the waypoint-wide settings. The control plane sends each waypoint only its own resource.
pub struct SettingsHandler {
    pub state: Arc<SharedState>,
    pub is_gateway: bool,
}

impl Handler for SettingsHandler {
    fn type_url(&self) -> &'static str {
        WAYPOINT_TYPE_URL
    }

    fn states(&self) -> Option<watch::Receiver<Vec<ResourceState>>> {
        Some(self.state.outdated_keys.subscribe())
    }

    fn fails_closed(&self) -> bool {
        true
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let mut rejections = Vec::new();
        if resources.is_empty() && !removed.is_empty() {
            self.state.update_settings(None);
        }
        for resource in resources {
            match compile_settings(&resource) {
                Ok(settings) => self.state.update_settings(Some(Settings {
                    appends_peer_first: self.is_gateway,
                    ..settings
                })),
                Err(reason) => {
                    self.state.update_settings(None);
                    let name = resource.name.to_string();
                    rejections.push(Rejection { name, reason });
                }
            }
        }
        log_rejections(rejections)
    }
}

fn compile_settings(resource: &Resource) -> Result<Settings, String> {
    let message = proto::waypoint::Waypoint::decode(&*resource.body);
    let message = message.map_err(|error| format!("Waypoint: {error}"))?;
    let settings = Settings::compile(&message).map_err(|error| {
        let (namespace, name) = (&message.namespace, &message.name);
        format!("Waypoint {namespace}/{name}: {error}")
    })?;
    log_unused_keys(&settings.jwt_rules);
    Ok(settings)
}

fn log_unused_keys(rules: &[JwtRule]) {
    for problem in rules.iter().flat_map(JwtRule::problems) {
        warn!(problem, "ignoring unusable JWKS keys of an issuer");
    }
}

impl Handler for ServiceHandler {
    fn type_url(&self) -> &'static str {
        WAYPOINT_SERVICE_TYPE_URL
    }

    fn fails_closed(&self) -> bool {
        true
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let (mut updated, mut rejections) = (Vec::new(), Vec::new());
        for name in &removed {
            self.expressions.remove(name);
            self.waiting.remove(name.as_str());
        }
        for resource in resources {
            let compiled = self.compile(&resource);
            if let Err(reason) = &compiled {
                let (name, reason) = (resource.name.to_string(), reason.clone());
                rejections.push(Rejection { name, reason });
            }
            let key = match &compiled {
                Ok(service) => Some(NamespacedHostname::new(
                    service.namespace.clone(),
                    service.hostname.clone(),
                )),
                Err(_) => self.keys_by_name.get(&resource.name).cloned().or_else(|| {
                    let (namespace, hostname) = resource.name.split_once('/')?;
                    Some(NamespacedHostname::new(namespace, hostname))
                }),
            };
            if let Some(key) = key {
                self.keys_by_name.insert(resource.name, key.clone());
                updated.push((key, compiled));
            }
        }
        for resource in Vec::from_iter(self.waiting.values().cloned()) {
            if self.expressions.has_room_for(&resource.name)
                && let Some(key) = self.keys_by_name.get(&resource.name).cloned()
            {
                updated.push((key, self.compile(&resource)));
            }
        }

        let removed = removed.iter();
        let removed: Vec<_> = removed
            .filter_map(|name| self.keys_by_name.remove(name.as_str()))
            .collect();
        self.state.update_served(updated, &removed);
        log_rejections(rejections)
    }
}

fn compile_service(resource: &Resource, pool: &mut RegexPool) -> Result<Service, String> {
    let message = proto::waypoint::Service::decode(&*resource.body);
    let message = message.map_err(|error| format!("Service: {error}"))?;
    let compiled = Service::compile_in(pool, &resource.name, &message);
    let service = compiled.map_err(|error| {
        let (namespace, hostname) = (&message.namespace, &message.hostname);
        format!("Service {namespace}/{hostname}: {error}")
    })?;
    for (rule, problem) in service.problems() {
        warn!(%rule, problem, "unsupported route rule, matching requests get 500");
    }
    log_unused_keys(service.jwt_rules());
    Ok(service)
}
