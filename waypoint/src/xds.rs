// SPDX-License-Identifier: Apache-2.0
//! The delta xDS handlers, one per resource type. They apply responses to the shared state.
//!
//! A NACK names the resource and the field. A rejected service or waypoint resource fails closed, because its previous
//! version may lack a policy. A rejected address or L4 policy keeps its previous version.

pub(crate) mod node;

use std::collections::HashMap;
use std::sync::Arc;

use l7_proxy::state::SharedState;
use l7_rules::authz::jwt::JwtRule;
use l7_rules::route::Service;
use l7_rules::settings::Settings;
use mesh::{AddressBatch, NamespacedHostname, PolicyBatch, Update};
use proto::{
    ADDRESS_TYPE_URL, AUTHORIZATION_TYPE_URL, WAYPOINT_SERVICE_TYPE_URL, WAYPOINT_TYPE_URL,
};
use tracing::warn;
use xds::{Handler, Rejection, Resource};

/// Resources that are decoded and applied per write lock, so that connections can read the state in between.
const BATCH_SIZE: usize = 1024;

/// How many rejections of one response are logged individually.
const MAX_LOGGED_REJECTIONS: usize = 20;

/// Handles the workloads and services of the mesh.
pub struct AddressHandler(pub Arc<SharedState>);

/// Handles L4 authorization policies.
pub struct AuthorizationHandler(pub Arc<SharedState>);

/// Handles the configuration of the services that this waypoint serves.
pub struct ServiceHandler {
    state: Arc<SharedState>,
    /// The service that each resource name last referred to.
    keys_by_name: HashMap<Arc<str>, NamespacedHostname>,
}

impl ServiceHandler {
    pub fn new(state: Arc<SharedState>) -> Self {
        Self {
            state,
            keys_by_name: HashMap::new(),
        }
    }
}

/// Handles the waypoint-wide settings. The control plane sends each waypoint only its own resource.
pub struct SettingsHandler(pub Arc<SharedState>);

impl Handler for SettingsHandler {
    fn type_url(&self) -> &'static str {
        WAYPOINT_TYPE_URL
    }

    fn fails_closed(&self) -> bool {
        true
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let mut rejections = Vec::new();
        if resources.is_empty() && !removed.is_empty() {
            self.0.update_settings(None);
        }
        for resource in resources {
            match compile_settings(&resource) {
                Ok(settings) => self.0.update_settings(Some(settings)),
                Err(reason) => {
                    self.0.update_settings(None);
                    let name = resource.name.to_string();
                    rejections.push(Rejection { name, reason });
                }
            }
        }
        log_rejections(rejections)
    }
}

fn compile_settings(resource: &Resource) -> Result<Settings, String> {
    let message = <proto::waypoint::Waypoint as prost::Message>::decode(&*resource.body);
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

impl Handler for AddressHandler {
    fn type_url(&self) -> &'static str {
        ADDRESS_TYPE_URL
    }

    fn accepts_chunks(&self) -> bool {
        true
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let mut rejections = Vec::new();
        for chunk in resources.chunks(BATCH_SIZE) {
            let (batch, rejected) = AddressBatch::decode(updates(chunk), Vec::new());
            self.0.update_mesh(|mesh| mesh.apply_addresses(batch));
            rejections.extend(rejected);
        }
        if !removed.is_empty() {
            let (batch, _) = AddressBatch::decode([], removed);
            self.0.update_mesh(|mesh| mesh.apply_addresses(batch));
        }
        log_rejections(rejections.into_iter().map(to_xds_rejection).collect())
    }
}

impl Handler for AuthorizationHandler {
    fn type_url(&self) -> &'static str {
        AUTHORIZATION_TYPE_URL
    }

    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection> {
        let (batch, rejected) = PolicyBatch::decode(updates(&resources), removed);
        self.0.update_mesh(|mesh| mesh.apply_policies(batch));
        log_rejections(rejected.into_iter().map(to_xds_rejection).collect())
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
        for resource in resources {
            let compiled = compile_service(&resource);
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
        let removed = removed.iter();
        let removed: Vec<_> = removed
            .filter_map(|name| self.keys_by_name.remove(name.as_str()))
            .collect();
        self.state.update_served(updated, &removed);
        log_rejections(rejections)
    }
}

fn compile_service(resource: &Resource) -> Result<Service, String> {
    let message = <proto::waypoint::Service as prost::Message>::decode(&*resource.body);
    let message = message.map_err(|error| format!("Service: {error}"))?;
    let compiled = Service::compile(&message);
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

fn updates(resources: &[Resource]) -> impl Iterator<Item = Update<'_>> {
    resources.iter().map(|resource| Update {
        name: &resource.name,
        body: &resource.body,
    })
}

fn to_xds_rejection(rejection: mesh::Rejection) -> Rejection {
    Rejection {
        name: rejection.name,
        reason: rejection.reason,
    }
}

fn log_rejections(rejections: Vec<Rejection>) -> Vec<Rejection> {
    for Rejection { name, reason } in rejections.iter().take(MAX_LOGGED_REJECTIONS) {
        warn!(resource = name, reason, "xDS resource rejected");
    }
    if let Some(more @ 1..) = rejections.len().checked_sub(MAX_LOGGED_REJECTIONS) {
        warn!(more, "more xDS resources rejected");
    }
    rejections
}
