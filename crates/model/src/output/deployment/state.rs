// SPDX-License-Identifier: Apache-2.0
//! The waypoint controller's cache of Gateways and managed objects, and the reconcile logic. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use kinds::{Batch, Event, Kind, Object, ObjectKey};
use serde_json::{Map, Value, json};

use super::overlay::Overlay;
use super::plan::{ObjectNames, WaypointSettings};
use super::status::{GatewayResources, GatewayState};
use super::{plan, status};
use crate::installation::DEFAULT_REVISION;
use crate::object::{Problem, annotation, label, namespace_of};
use crate::wellknown;

/// Gateways of this class are waypoints.
pub const CLASS: &str = wellknown::WAYPOINT_CLASS;
/// Our Istio gateway controller version. Gateways annotated with a later one are not managed.
const CONTROLLER_VERSION: u32 = 5;

/// One write to the API server.
#[derive(Debug, PartialEq)]
pub enum WriteTask {
    /// Server-side apply the object.
    Apply { object: ObjectKey, body: Value },
    /// Server-side apply the object's status.
    ApplyStatus { object: ObjectKey, body: Value },
    /// Delete the object if it still has this UID.
    Delete { object: ObjectKey, uid: String },
}

impl WriteTask {
    pub fn object(&self) -> &ObjectKey {
        match self {
            Self::Apply { object, .. }
            | Self::ApplyStatus { object, .. }
            | Self::Delete { object, .. } => object,
        }
    }
}

#[derive(Debug)]
pub struct Reconciler {
    settings: WaypointSettings,
    istiod: IstiodPresence,
    /// Namespaces with Gateways that the mesh's discovery selectors exclude.
    undiscovered: BTreeSet<String>,
    network: String,
    /// The `istio.io/rev` label of each namespace that has one.
    revisions: BTreeMap<String, String>,
    gateways: BTreeMap<ObjectKey, Arc<kinds::Gateway>>,
    classes: BTreeMap<ObjectKey, Arc<kinds::GatewayClass>>,
    /// Whether the waypoint GatewayClass was deleted since the last reconcile.
    class_deleted: bool,
    /// The class defaults ConfigMaps. The oldest one is used.
    defaults: BTreeMap<ObjectKey, Arc<kinds::ConfigMap>>,
    /// The objects that have the managed label.
    managed: BTreeMap<ObjectKey, Value>,
    /// Polled objects: those that a Gateway references, and those whose name one of ours needs. `None` if not found.
    polled: BTreeMap<ObjectKey, Option<Value>>,
}

/// How a Gateway is deployed.
enum DeployMode {
    /// The controller creates all its objects.
    Managed,
    /// Manual deployment: the user provides this Service.
    Manual(ObjectKey),
    /// The Gateway is invalid; `reason` is the Gateway API condition reason.
    Invalid {
        reason: &'static str,
        message: String,
    },
}

impl Reconciler {
    pub fn new(settings: WaypointSettings) -> Self {
        Self {
            settings,
            istiod: IstiodPresence::Absent,
            undiscovered: BTreeSet::new(),
            network: String::new(),
            revisions: BTreeMap::new(),
            gateways: BTreeMap::new(),
            classes: BTreeMap::new(),
            class_deleted: false,
            defaults: BTreeMap::new(),
            managed: BTreeMap::new(),
            polled: BTreeMap::new(),
        }
    }

    /// Returns whether the value changed.
    pub fn set_istiod(&mut self, istiod: IstiodPresence) -> bool {
        let changed = self.istiod != istiod;
        self.istiod = istiod;
        changed
    }

    pub fn discover(&mut self, is_selected: impl Fn(&str) -> bool) {
        let namespaces = self.gateways.keys().filter_map(|key| key.namespace.clone());
        self.undiscovered = namespaces.filter(|name| !is_selected(name)).collect();
    }

    fn is_waypoint(&self, gateway: &kinds::Gateway) -> bool {
        let namespace = namespace_of(&gateway.metadata);
        gateway.spec.gateway_class_name == CLASS && !self.undiscovered.contains(namespace)
    }

    /// The waypoint Gateways that are left to a live istiod, or that lost their controller with it.
    pub fn unmanaged(&self) -> Vec<(ObjectKey, Problem)> {
        let revision = self
            .settings
            .revisions
            .iter()
            .find(|revision| self.is_exclusive(revision));
        let fix = match revision {
            Some(revision) => format!("set the label to {revision:?} to have it managed here"),
            None => {
                "to have it managed here, add a name to REVISION and set the label to it".to_owned()
            }
        };
        let situation = match self.istiod {
            IstiodPresence::Absent => return Vec::new(),
            IstiodPresence::Live(_) => "is left to the live istiod",
            IstiodPresence::Gone => "does not belong to this control plane, and istiod is gone",
        };
        let waypoints = self
            .gateways
            .iter()
            .filter(|(_, gateway)| self.is_waypoint(gateway));
        let problems = waypoints.filter_map(|(key, gateway)| {
            let revision = self.revision_of(gateway);
            let field = format!("metadata.labels[{}]", wellknown::REVISION);
            let reason = format!("revision {revision:?} {situation}; {fix}");
            (!self.manages(revision)).then(|| (key.clone(), Problem::new(field, reason)))
        });
        problems.collect()
    }

    pub fn apply_batch(&mut self, batch: Batch) {
        for event in batch.events {
            self.apply_event(event);
        }
        // Evict the polled objects that no Gateway needs any more.
        let needed: BTreeSet<ObjectKey> = self
            .managed_gateways()
            .flat_map(|(_, gateway)| self.dependencies(gateway))
            .collect();
        self.polled.retain(|key, _| needed.contains(key));
    }

    fn apply_event(&mut self, event: Event) {
        match event {
            Event::Applied(object) => self.put(object),
            Event::Deleted(key) => {
                self.gateways.remove(&key);
                self.class_deleted |= self.classes.remove(&key).is_some() && key.name == CLASS;
                self.defaults.remove(&key);
                self.managed.remove(&key);
                if key.kind == Kind::Namespace {
                    self.revisions.remove(&key.name);
                }
            }
        }
    }

    fn put(&mut self, object: Object) {
        let key = object.key();
        match object {
            Object::Namespace(namespace) => {
                let labels = namespace.metadata.labels.as_ref();
                let label = |key| labels.and_then(|labels| labels.get(key)).cloned();
                if key.name == self.settings.root_namespace {
                    self.network = label(wellknown::NETWORK).unwrap_or_default();
                }
                match label(wellknown::REVISION) {
                    Some(revision) => self.revisions.insert(key.name, revision),
                    None => self.revisions.remove(&key.name),
                };
            }
            Object::Gateway(gateway) => {
                self.gateways.insert(key, gateway);
            }
            Object::GatewayClass(class) => {
                self.classes.insert(key, class);
            }
            Object::ConfigMap(config) => {
                self.defaults.insert(key, config);
            }
            other => {
                let json = serde_json::from_slice(&other.to_json()).unwrap_or_default();
                self.managed.insert(key, json);
            }
        }
    }

    /// The waypoint Gateways that this controller manages.
    fn managed_gateways(&self) -> impl Iterator<Item = (&ObjectKey, &kinds::Gateway)> {
        let gateways = self.gateways.iter().map(|(key, gateway)| (key, &**gateway));
        gateways.filter(|(_, gateway)| self.is_managed(gateway))
    }

    /// The unwatched objects to fetch: all of them if `refresh` is set, else only those that are not cached.
    pub fn lookups(&self, refresh: bool) -> Vec<ObjectKey> {
        let keys = self
            .managed_gateways()
            .flat_map(|(_, gateway)| self.dependencies(gateway));
        let keys: BTreeSet<ObjectKey> = keys.collect();
        let unknown = |key: &ObjectKey| refresh || !self.polled.contains_key(key);
        keys.into_iter().filter(unknown).collect()
    }

    pub fn cache_lookup(&mut self, object: ObjectKey, found: Option<Value>) {
        self.polled.insert(object, found);
    }

    /// Caches the result of a write, so that the next reconcile does not depend on the watch event.
    pub fn cache_write(&mut self, task: WriteTask, updated: Value) {
        match task {
            WriteTask::Apply { object, .. } if object.kind != Kind::GatewayClass => {
                self.managed.insert(object, updated);
            }
            WriteTask::Delete { object, .. } => {
                self.managed.remove(&object);
                self.polled.insert(object, None);
            }
            WriteTask::ApplyStatus { object, .. } if object.kind == Kind::Gateway => {
                if let Ok(gateway) = serde_json::from_value(updated) {
                    self.gateways.insert(object, Arc::new(gateway));
                }
            }
            WriteTask::ApplyStatus { object, .. } | WriteTask::Apply { object, .. } => {
                if let Ok(class) = serde_json::from_value(updated) {
                    self.classes.insert(object, Arc::new(class));
                }
            }
        }
    }

    /// The unwatched objects that must be fetched before a Gateway can be reconciled.
    fn dependencies(&self, gateway: &kinds::Gateway) -> Vec<ObjectKey> {
        match deploy_mode(gateway, &self.settings.cluster_domain) {
            DeployMode::Invalid { .. } => Vec::new(),
            DeployMode::Manual(service) => vec![service],
            DeployMode::Managed => {
                // An unmanaged object with the same name must not be overwritten, so check for one first.
                let names = ObjectNames::new(gateway);
                let overlay = self.overlay(gateway).and_then(Result::ok);
                let overlay = overlay.unwrap_or_default();
                let keys = REQUIRED_KINDS
                    .into_iter()
                    .chain(plan::optional_kinds(&overlay));
                let keys = keys.map(|kind| names.key(kind));
                let missing = keys.filter(|key| !self.managed.contains_key(key));
                missing.chain(parameters(gateway).ok().flatten()).collect()
            }
        }
    }

    /// Returns the writes to perform, in order. With `resync`, a missing GatewayClass is created: only the attempt
    /// shows whether the API server has the CRD.
    pub fn reconcile(&mut self, now: Timestamp, resync: bool) -> Vec<WriteTask> {
        let mut tasks = Vec::new();
        let check_class = std::mem::take(&mut self.class_deleted) || resync;
        let class = ObjectKey::cluster_scoped(Kind::GatewayClass, CLASS);
        let writes_classes = !self.istiod.is_live();
        if writes_classes && check_class && !self.classes.contains_key(&class) {
            tasks.push(plan::class(class));
        }
        for (key, class) in &self.classes {
            if writes_classes && class.spec.controller_name == wellknown::MESH_CONTROLLER {
                tasks.extend(status::class_status(key, class, now));
            }
        }
        for (key, gateway) in self.managed_gateways() {
            let state = self.reconcile_gateway(gateway, &mut tasks);
            tasks.extend(self.prune(gateway));
            if let Some(state) = state {
                let domain = &self.settings.cluster_domain;
                tasks.extend(status::gateway_status(key, gateway, &state, domain, now));
            }
        }
        tasks
    }

    /// Adds the writes for a Gateway's objects to `tasks` and returns its state. `None` while a lookup is pending.
    fn reconcile_gateway<'a>(
        &'a self,
        gateway: &kinds::Gateway,
        tasks: &mut Vec<WriteTask>,
    ) -> Option<GatewayState<'a>> {
        match deploy_mode(gateway, &self.settings.cluster_domain) {
            DeployMode::Invalid { reason, message } => {
                Some(GatewayState::Invalid { reason, message })
            }
            DeployMode::Manual(service) => Some(GatewayState::Valid(GatewayResources {
                service: self.polled.get(&service)?.as_ref(),
                deployment: None,
                name: service.name,
                namespace: service.namespace.unwrap_or_default(),
            })),
            DeployMode::Managed => {
                let objects = self.overlay(gateway)?.and_then(|overlay| {
                    plan::objects(gateway, &self.settings, &self.network, &overlay)
                });
                let objects = match objects {
                    Ok(objects) => objects,
                    Err(message) => {
                        let reason = "InvalidParameters";
                        return Some(GatewayState::Invalid { reason, message });
                    }
                };
                for (object, body) in objects {
                    match (self.managed.get(&object), self.polled.get(&object)) {
                        (Some(actual), _) if is_subset(&body, actual) => {}
                        (Some(_), _) | (None, Some(None)) => {
                            tasks.push(WriteTask::Apply { object, body })
                        }
                        (None, Some(Some(found))) if may_apply(found, gateway) => {
                            tasks.push(WriteTask::Apply { object, body });
                        }
                        (None, Some(Some(_))) => return Some(GatewayState::NameConflict(object)),
                        (None, None) => return None,
                    }
                }
                let names = ObjectNames::new(gateway);
                let service = names.key(Kind::Service);
                Some(GatewayState::Valid(GatewayResources {
                    service: self.managed.get(&service),
                    deployment: Some(self.managed.get(&names.key(Kind::Deployment))),
                    name: service.name,
                    namespace: service.namespace.unwrap_or_default(),
                }))
            }
        }
    }

    /// Deletes the optional objects that the overlay no longer enables. Deletes nothing while the overlay is invalid.
    fn prune(&self, gateway: &kinds::Gateway) -> Vec<WriteTask> {
        let Some(Ok(overlay)) = self.overlay(gateway) else {
            return Vec::new();
        };
        if !matches!(
            deploy_mode(gateway, &self.settings.cluster_domain),
            DeployMode::Managed
        ) {
            return Vec::new();
        }
        let names = ObjectNames::new(gateway);
        let disabled = plan::OPTIONAL_KINDS.into_iter();
        let disabled = disabled.filter(|kind| overlay.patches(*kind).is_empty());
        let remove = |kind| {
            let object = names.key(kind);
            let actual = self.managed.get(&object)?;
            is_owned(actual, gateway).then(|| WriteTask::Delete {
                uid: actual["metadata"]["uid"]
                    .as_str()
                    .unwrap_or_default()
                    .to_owned(),
                object,
            })
        };
        disabled.filter_map(remove).collect()
    }

    /// The class overlay followed by the Gateway's own. `None` while a lookup is pending.
    fn overlay(&self, gateway: &kinds::Gateway) -> Option<Result<Overlay, String>> {
        let field = "spec.infrastructure.parametersRef";
        let gateway_overlay = match parameters(gateway) {
            Err(message) => Err(format!("{field}: {message}")),
            Ok(None) => Ok(Overlay::default()),
            Ok(Some(config)) => match self.polled.get(&config)? {
                None => Err(format!("{field}: {config} not found")),
                Some(found) => {
                    let empty = Map::new();
                    let data = found["data"].as_object().unwrap_or(&empty);
                    Overlay::parse(data).map_err(|error| format!("{config}: {error}"))
                }
            },
        };
        let class_overlay = self.class_overlay();
        Some(class_overlay.and_then(|class_overlay| Ok(class_overlay.chain(gateway_overlay?))))
    }

    fn class_overlay(&self) -> Result<Overlay, String> {
        let age = |(key, config): &(&ObjectKey, &Arc<kinds::ConfigMap>)| {
            let created = config.metadata.creation_timestamp.as_ref();
            (created.map(|created| created.0), (*key).clone())
        };
        let Some((key, config)) = self.defaults.iter().min_by_key(age) else {
            return Ok(Overlay::default());
        };
        let data = config.data.iter().flatten();
        let data = data.map(|(name, text)| (name.clone(), json!(text)));
        Overlay::parse(&data.collect()).map_err(|error| format!("{key}: {error}"))
    }

    fn revision_of<'a>(&'a self, gateway: &'a kinds::Gateway) -> &'a str {
        let meta = &gateway.metadata;
        let inherited = || self.revisions.get(namespace_of(meta)).map(String::as_str);
        let revision = label(meta, wellknown::REVISION).or_else(inherited);
        let revision = revision.filter(|revision| !revision.is_empty());
        revision.unwrap_or(DEFAULT_REVISION)
    }

    /// Whether this controller currently manages the Gateways of a revision.
    fn manages(&self, revision: &str) -> bool {
        let is_own = self.settings.revisions.iter().any(|own| own == revision);
        match self.istiod {
            IstiodPresence::Absent => is_own,
            IstiodPresence::Live(_) => is_own && self.is_exclusive(revision),
            IstiodPresence::Gone => is_own || revision == DEFAULT_REVISION,
        }
    }

    /// Whether one of our revisions cannot also belong to a live istiod. Any istiod may have the tag `default`.
    fn is_exclusive(&self, revision: &str) -> bool {
        revision != DEFAULT_REVISION
            && !matches!(&self.istiod, IstiodPresence::Live(revisions) if revisions.contains(revision))
    }

    fn is_managed(&self, gateway: &kinds::Gateway) -> bool {
        let meta = &gateway.metadata;
        let version = annotation(meta, wellknown::CONTROLLER_VERSION);
        let is_supported = |text: &str| {
            text.parse::<u32>()
                .is_ok_and(|version| version <= CONTROLLER_VERSION)
        };
        self.is_waypoint(gateway)
            && meta.deletion_timestamp.is_none()
            && self.manages(self.revision_of(gateway))
            && version.is_none_or(is_supported)
    }
}

/// The kinds that every managed Gateway has.
const REQUIRED_KINDS: [Kind; 3] = [Kind::ServiceAccount, Kind::Deployment, Kind::Service];

fn deploy_mode(gateway: &kinds::Gateway, domain: &str) -> DeployMode {
    let invalid = |message: &str| DeployMode::Invalid {
        reason: "UnsupportedAddress",
        message: format!("spec.addresses: {message}"),
    };
    match &gateway.spec.addresses[..] {
        [] => DeployMode::Managed,
        [address] if address.address_type.as_deref() == Some("Hostname") => {
            let own_namespace = namespace_of(&gateway.metadata);
            let host = address
                .value
                .strip_suffix(domain)
                .and_then(|rest| rest.strip_suffix(".svc."));
            let host = host.unwrap_or(&address.value);
            let (name, namespace) = host.split_once('.').unwrap_or((host, own_namespace));
            if [name, namespace].iter().any(|part| !is_dns_label(part)) {
                return invalid("does not name a Service of this cluster");
            }
            DeployMode::Manual(ObjectKey::namespaced(Kind::Service, namespace, name))
        }
        [_] if plan::requested_ip(gateway).is_some() => DeployMode::Managed,
        [_] => invalid("is neither an IP address nor the Hostname of a Service"),
        _ => invalid("only one address is supported"),
    }
}

/// Whether the text has the length and characters of a DNS label, which makes it safe in an API path.
fn is_dns_label(text: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    (1..=63).contains(&text.len()) && text.chars().all(is_allowed)
}

/// The overlay ConfigMap that `parametersRef` references.
fn parameters(gateway: &kinds::Gateway) -> Result<Option<ObjectKey>, String> {
    let reference = gateway.spec.infrastructure.as_ref();
    let Some(reference) =
        reference.and_then(|infrastructure| infrastructure.parameters_ref.as_ref())
    else {
        return Ok(None);
    };
    if !reference.group.is_empty() || reference.kind != "ConfigMap" {
        return Err(format!(
            "{} of group {:?} is not a ConfigMap",
            reference.kind, reference.group
        ));
    }
    if !reference.name.split('.').all(is_dns_label) {
        return Err(format!(
            "{:?} is not a valid ConfigMap name",
            reference.name
        ));
    }
    let namespace = namespace_of(&gateway.metadata);
    Ok(Some(ObjectKey::namespaced(
        Kind::ConfigMap,
        namespace,
        reference.name.as_str(),
    )))
}

/// Whether an object has the managed label, or has lost it but is still owned by the Gateway.
fn may_apply(object: &Value, gateway: &kinds::Gateway) -> bool {
    object["metadata"]["labels"][plan::MANAGED_LABEL.0] == plan::MANAGED_LABEL.1
        || is_owned(object, gateway)
}

fn is_owned(object: &Value, gateway: &kinds::Gateway) -> bool {
    let owners = object["metadata"]["ownerReferences"].as_array();
    let uid = json!(gateway.metadata.uid);
    owners
        .into_iter()
        .flatten()
        .any(|owner| owner["uid"] == uid)
}

/// Whether `desired` is a subset of `actual`.
fn is_subset(desired: &Value, actual: &Value) -> bool {
    match (desired, actual) {
        (Value::Object(desired), _) => desired.iter().all(|(name, field)| {
            // The API server may omit these two, because the request path implies them.
            matches!(name.as_str(), "apiVersion" | "kind") && actual.get(name).is_none()
                || actual
                    .get(name)
                    .map_or(is_zero_value(field), |actual| is_subset(field, actual))
        }),
        (Value::Array(desired), Value::Array(actual)) => desired
            .iter()
            .all(|item| actual.iter().any(|actual| is_subset(item, actual))),
        _ => desired == actual,
    }
}

/// Whether this is a zero value, which the API server omits.
fn is_zero_value(value: &Value) -> bool {
    *value == json!({})
        || *value == json!([])
        || *value == json!("")
        || value.is_null()
        || *value == json!(false)
}

/// Whether an istiod runs beside this control plane.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IstiodPresence {
    /// No istiod has run here, or another istiod-lite has replaced it.
    Absent,
    /// An istiod is running, with these known revisions. Also assumed until the locks have been read.
    Live(BTreeSet<String>),
    /// An istiod has run here, and nothing manages the Gateways of its default revision now.
    Gone,
}

impl IstiodPresence {
    /// Whether an istiod may be writing.
    pub fn is_live(&self) -> bool {
        matches!(self, Self::Live(_))
    }
}

#[cfg(test)]
mod tests;
