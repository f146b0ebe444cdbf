// SPDX-License-Identifier: Apache-2.0
//! The deployment controller's cache of Gateways and managed objects, and the reconcile logic. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use k8s_openapi::jiff::Timestamp;
use kinds::{Batch, Event, Kind, Object, ObjectKey};
use serde_json::{Map, Value, json};

use super::class::{ClassSchema, Role, SUPPORTED_FEATURES};
use super::mode::{DeployMode, deploy_mode, parameters};
use super::objects::{
    Applied, belongs_to_another, is_owned, is_subset, may_apply, selects_its_pods,
};
use super::overlay::{MAX_NAMESPACE_BYTES, Overlay, Overlays};
use super::plan::{ObjectNames, PlannedObject, WaypointSettings};
use super::refusal::{ApplyFailures, missing_consent};
use super::status::{GatewayResources, GatewayState};
use super::{east_west, ingress_status, plan, status};
use crate::consent::Consent;
use crate::index::Index;
use crate::input::gateway_api::report::GatewayReport;
use crate::installation::DEFAULT_REVISION;
use crate::object::{NamespacedName, Problem, annotation, created, label, namespace_of};
use crate::status::NOT_PERMITTED;
use crate::wellknown;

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

    /// The message, if this is the status of a Gateway that lacks the operator's consent.
    pub fn refusal(&self) -> Option<&str> {
        let Self::ApplyStatus { body, .. } = self else {
            return None;
        };
        let mut conditions = body["status"]["conditions"].as_array()?.iter();
        conditions.find(|condition| condition["reason"] == NOT_PERMITTED)?["message"].as_str()
    }
}

#[derive(Debug)]
pub struct Reconciler {
    settings: WaypointSettings,
    /// The roles that are deployed.
    roles: Vec<Role>,
    /// The index's report on each ingress Gateway.
    reports: BTreeMap<ObjectKey, Arc<GatewayReport>>,
    istiod: IstiodPresence,
    consent: Consent,
    /// Namespaces with Gateways that the mesh's discovery selectors exclude.
    undiscovered: BTreeSet<String>,
    network: String,
    /// The `istio.io/rev` label of each namespace that has one.
    revisions: BTreeMap<String, String>,
    gateways: BTreeMap<ObjectKey, Arc<kinds::Gateway>>,
    classes: BTreeMap<ObjectKey, Arc<kinds::GatewayClass>>,
    /// Whether a GatewayClass was deleted since the last reconcile.
    class_deleted: bool,
    class_schema: ClassSchema,
    /// The class defaults ConfigMaps. The oldest one of a class is used.
    defaults: BTreeMap<ObjectKey, Arc<kinds::ConfigMap>>,
    /// The objects that have the managed label.
    managed: BTreeMap<ObjectKey, Value>,
    /// The last write of each of them.
    applied: BTreeMap<ObjectKey, Applied>,
    /// Polled objects: those that a Gateway references, and those whose name one of ours needs. `None` if not found.
    polled: BTreeMap<ObjectKey, Option<Value>>,
    /// The parsed form of the polled ConfigMaps.
    parsed: BTreeMap<ObjectKey, Result<Overlay, String>>,
    failures: ApplyFailures,
}

impl Reconciler {
    pub fn new(settings: WaypointSettings) -> Self {
        Self {
            settings,
            roles: vec![Role::Waypoint],
            reports: BTreeMap::new(),
            istiod: IstiodPresence::Absent,
            consent: Consent::default(),
            undiscovered: BTreeSet::new(),
            network: String::new(),
            revisions: BTreeMap::new(),
            gateways: BTreeMap::new(),
            classes: BTreeMap::new(),
            class_deleted: false,
            class_schema: ClassSchema::WithFeatures,
            defaults: BTreeMap::new(),
            managed: BTreeMap::new(),
            applied: BTreeMap::new(),
            polled: BTreeMap::new(),
            parsed: BTreeMap::new(),
            failures: ApplyFailures::default(),
        }
    }

    /// Also deploys ingress gateways.
    #[must_use]
    pub fn with_ingress(mut self) -> Self {
        self.roles.push(Role::Ingress);
        self
    }

    /// Also deploys east-west gateways.
    #[must_use]
    pub fn with_east_west(mut self) -> Self {
        self.roles.push(Role::EastWest);
        self
    }

    /// Returns whether the value changed.
    pub fn set_istiod(&mut self, istiod: IstiodPresence) -> bool {
        let changed = self.istiod != istiod;
        self.istiod = istiod;
        changed
    }

    /// Reads from the index the operator's consent, which namespaces are discovered, and the reports on ingress Gateways.
    pub fn observe(&mut self, index: &Index) {
        self.consent.clone_from(index.consent());
        self.discover(|namespace| index.discovers(namespace));
        let report = |key: &ObjectKey| {
            let name = NamespacedName::new(key.namespace.as_deref()?, key.name.as_str());
            Some((key.clone(), index.gateway_report(&name)?))
        };
        self.reports = self.gateways.keys().filter_map(report).collect();
    }

    fn discover(&mut self, is_selected: impl Fn(&str) -> bool) {
        let namespaces = self.gateways.keys().filter_map(|key| key.namespace.clone());
        self.undiscovered = namespaces.filter(|name| !is_selected(name)).collect();
    }

    /// The Gateways that have one of our classes, with their roles.
    fn own_gateways(&self) -> impl Iterator<Item = (&ObjectKey, &kinds::Gateway, Role)> {
        self.gateways.iter().filter_map(|(key, gateway)| {
            let has_class = |role: &Role| gateway.spec.gateway_class_name == role.class();
            let role = [Role::Waypoint, Role::EastWest].into_iter().find(has_class);
            let role = role.or_else(|| self.reports.get(key).map(|_| Role::Ingress))?;
            let is_discovered = !self.undiscovered.contains(namespace_of(&gateway.metadata));
            (is_discovered && self.roles.contains(&role)).then_some((key, &**gateway, role))
        })
    }

    /// The Gateways that are left to a live istiod, or that lost their controller with it.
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
        let problems = self.own_gateways().filter_map(|(key, gateway, _)| {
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
            .flat_map(|(_, gateway, role)| self.dependencies(gateway, role))
            .collect();
        self.polled.retain(|key, _| needed.contains(key));
        self.parsed.retain(|key, _| needed.contains(key));
    }

    fn apply_event(&mut self, event: Event) {
        match event {
            Event::Applied(object) => self.put(object),
            Event::Deleted(key) => {
                self.gateways.remove(&key);
                self.class_deleted |= self.classes.remove(&key).is_some();
                self.defaults.remove(&key);
                self.managed.remove(&key);
                self.applied.remove(&key);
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

    /// The Gateways that this controller manages.
    fn managed_gateways(&self) -> impl Iterator<Item = (&ObjectKey, &kinds::Gateway, Role)> {
        self.own_gateways()
            .filter(|(_, gateway, _)| self.is_managed(gateway))
    }

    /// The unwatched objects to fetch: all of them if `refresh` is set, else only those that are not cached.
    pub fn lookups(&self, refresh: bool) -> Vec<ObjectKey> {
        let keys = self
            .managed_gateways()
            .flat_map(|(_, gateway, role)| self.dependencies(gateway, role));
        let keys: BTreeSet<ObjectKey> = keys.collect();
        let unknown = |key: &ObjectKey| refresh || !self.polled.contains_key(key);
        keys.into_iter().filter(unknown).collect()
    }

    pub fn cache_lookup(&mut self, object: ObjectKey, found: Option<Value>) {
        if object.kind == Kind::ConfigMap && self.polled.get(&object) != Some(&found) {
            self.parsed.remove(&object);
            if let Some(found) = &found {
                let parsed = Overlay::parse(found["data"].as_object().unwrap_or(&Map::new()));
                let parsed = parsed.map_err(|error| format!("{object}: {error}"));
                self.parsed.insert(object.clone(), parsed);
            }
        }
        self.polled.insert(object, found);
    }

    /// Caches the result of a write, so that the next reconcile does not depend on the watch event.
    pub fn cache_write(&mut self, task: WriteTask, updated: Value) {
        match task {
            WriteTask::Apply { object, body } if object.kind != Kind::GatewayClass => {
                self.applied
                    .insert(object.clone(), Applied::new(&body, &updated));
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
            // The index tracks the status of ListenerSets.
            WriteTask::ApplyStatus { object, .. } if object.kind == Kind::ListenerSet => {}
            WriteTask::ApplyStatus { object, .. } | WriteTask::Apply { object, .. } => {
                if let Ok(class) = serde_json::from_value(updated) {
                    self.classes.insert(object, Arc::new(class));
                }
            }
        }
    }

    /// Returns whether the API server has refused a GatewayClass's status for its list of features. Later ones then have none.
    pub fn omit_refused_features(&mut self, task: &WriteTask, error: &str) -> bool {
        let is_refused =
            task.object().kind == Kind::GatewayClass && error.contains(SUPPORTED_FEATURES);
        if is_refused {
            self.class_schema = ClassSchema::WithoutFeatures;
        }
        is_refused
    }

    /// Notes that the API server has refused a write, so that the Gateway's status says why.
    pub fn cache_failure(&mut self, task: WriteTask, error: &str) {
        if let WriteTask::Apply { object, body } = task {
            self.failures.record(object, &body, error);
        }
    }

    /// The unwatched objects that must be fetched before a Gateway can be reconciled.
    fn dependencies(&self, gateway: &kinds::Gateway, role: Role) -> Vec<ObjectKey> {
        match deploy_mode(gateway, role, &self.settings.cluster_domain) {
            DeployMode::Unsupported(_) => Vec::new(),
            DeployMode::Manual(service) => vec![service],
            DeployMode::Managed if ObjectNames::check(gateway).is_err() => Vec::new(),
            DeployMode::Managed => {
                // An unmanaged object with the same name must not be overwritten, so check for one first.
                let names = ObjectNames::new(gateway);
                let overlays = self.overlays(gateway).and_then(Result::ok);
                let overlays = overlays.unwrap_or_default();
                let keys = REQUIRED_KINDS
                    .into_iter()
                    .chain(plan::optional_kinds(&overlays));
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
        for role in self.roles.iter().filter(|_| !self.istiod.is_live()) {
            let class = ObjectKey::cluster_scoped(Kind::GatewayClass, role.class());
            if check_class && !self.classes.contains_key(&class) {
                tasks.push(role.create_class(class));
            }
            for (key, class) in &self.classes {
                if class.spec.controller_name == role.controller() {
                    tasks.extend(role.class_status(key, class, self.class_schema, now));
                }
            }
        }
        let domain = &self.settings.cluster_domain;
        let over_budget = self.over_patch_budget();
        for (key, gateway, role) in self.managed_gateways() {
            let report = self
                .reports
                .get(key)
                .filter(|_| role != Role::Waypoint)
                .map(Arc::as_ref);
            let meta = &gateway.metadata;
            // The index has a watch of its own, which may be ahead or behind.
            if report.is_some_and(|report| {
                report.generation != meta.generation
                    || report.uid != meta.uid.as_deref().unwrap_or_default()
            }) {
                continue;
            }

            let state = match deploy_mode(gateway, role, domain) {
                _ if role == Role::EastWest
                    && let Some((reason, message)) = self.east_west_rejection(gateway) =>
                {
                    Some(GatewayState::Invalid { reason, message })
                }
                DeployMode::Unsupported(why) => Some(GatewayState::Invalid {
                    reason: "UnsupportedAddress",
                    message: format!("spec.addresses: {why}"),
                }),
                DeployMode::Manual(service) => self.polled.get(&service).map(|found| {
                    GatewayState::Valid(GatewayResources {
                        service: found.as_ref(),
                        deployment: None,
                        failure: None,
                        name: service.name,
                        namespace: service.namespace.unwrap_or_default(),
                    })
                }),
                DeployMode::Managed if over_budget.contains(key) => Some(GatewayState::Invalid {
                    reason: NOT_PERMITTED,
                    message: format!(
                        "spec.infrastructure.parametersRef: the patches of the namespace's Gateways have more than {} KiB in total",
                        MAX_NAMESPACE_BYTES >> 10
                    ),
                }),
                DeployMode::Managed => {
                    let state = self.deploy(gateway, (role, report), &mut tasks);
                    tasks.extend(self.prune(gateway));
                    state
                }
            };
            let Some(state) = state else { continue };
            match report {
                Some(report) if role == Role::Ingress => {
                    tasks.extend(ingress_status::tasks(
                        (key, gateway),
                        report,
                        &state,
                        domain,
                        now,
                    ));
                }
                _ => tasks.extend(status::gateway_status(
                    (key, gateway),
                    role,
                    report,
                    &state,
                    domain,
                    now,
                )),
            }
        }

        for (key, gateway) in &self.gateways {
            let is_discovered = !self.undiscovered.contains(namespace_of(&gateway.metadata));
            if gateway.spec.gateway_class_name == wellknown::REMOTE_CLASS
                && is_discovered
                && self.is_managed(gateway)
            {
                let consent = self.check_network_gateway(gateway);
                tasks.extend(status::remote_gateway_status(key, gateway, consent, now));
            }
        }

        let pending: BTreeSet<&ObjectKey> = tasks.iter().map(WriteTask::object).collect();
        self.failures.retain(|object| pending.contains(object));
        tasks
    }

    /// The Gateways whose patches do not fit beside those of the older Gateways of their namespace.
    fn over_patch_budget(&self) -> BTreeSet<&ObjectKey> {
        let patched = self.managed_gateways().filter_map(|(key, gateway, _)| {
            let overlay = self
                .parsed
                .get(&parameters(gateway).ok()??)?
                .as_ref()
                .ok()?;
            Some((created(&gateway.metadata), key, overlay.bytes))
        });
        let mut by_age = Vec::from_iter(patched);
        by_age.sort_unstable();

        let mut used = BTreeMap::<_, usize>::new();
        let mut refused = BTreeSet::new();
        for (_, key, bytes) in by_age {
            let used = used.entry(&key.namespace).or_default();
            if *used + bytes > MAX_NAMESPACE_BYTES {
                refused.insert(key);
            } else {
                *used += bytes;
            }
        }
        refused
    }

    fn check_network_gateway(&self, gateway: &kinds::Gateway) -> Result<(), String> {
        let namespace = namespace_of(&gateway.metadata);
        if namespace == self.settings.root_namespace {
            return Ok(());
        }
        self.consent.check_network_gateway(namespace)
    }

    /// The reason and message of the `Accepted` condition, if an east-west Gateway is not deployed.
    fn east_west_rejection(&self, gateway: &kinds::Gateway) -> Option<(&'static str, String)> {
        match self.check_network_gateway(gateway) {
            Ok(()) => east_west::rejection(gateway, &self.network),
            Err(message) => Some((NOT_PERMITTED, message)),
        }
    }

    /// Adds the writes for a Gateway's objects to `tasks` and returns its state. `None` while a lookup is pending.
    fn deploy<'a>(
        &'a self,
        gateway: &kinds::Gateway,
        (role, report): (Role, Option<&GatewayReport>),
        tasks: &mut Vec<WriteTask>,
    ) -> Option<GatewayState<'a>> {
        let overlays = match ObjectNames::check(gateway) {
            Ok(()) => self.overlays(gateway)?,
            Err(message) => Err(message),
        };
        let objects = overlays.and_then(|overlays| {
            plan::objects(
                gateway,
                (role, report),
                &self.settings,
                &self.network,
                &overlays,
            )
        });
        let objects = match objects {
            Ok(objects) => objects,
            Err(message) => {
                let reason = "InvalidParameters";
                return Some(GatewayState::Invalid { reason, message });
            }
        };

        let names = ObjectNames::new(gateway);
        let names_account =
            annotation(&gateway.metadata, wellknown::GATEWAY_SERVICE_ACCOUNT).is_some();
        let mut borrowed_account = None;
        let mut user_objects = BTreeMap::new();
        for PlannedObject { key, .. } in &objects {
            if self.is_taken(key, gateway, role, tasks)? {
                // As in Istio, the user's own Deployment or Service is used as it is.
                if let Some(Some(object)) = self.polled.get(key)
                    && matches!(key.kind, Kind::Deployment | Kind::Service)
                    && selects_its_pods(object, gateway)
                {
                    user_objects.insert(key.clone(), object);
                    continue;
                }

                // A service account that the Gateway names may be the user's own, or be shared.
                if key.kind != Kind::ServiceAccount || !names_account {
                    return Some(GatewayState::NameConflict(key.clone()));
                }
                borrowed_account = Some(key.clone());
            }
        }

        let namespace = namespace_of(&gateway.metadata);
        if namespace != self.settings.root_namespace
            && !self.consent.allows_privileged_gateways(namespace)
            && let Some(message) = missing_consent(&objects, borrowed_account.as_ref())
        {
            let reason = NOT_PERMITTED;
            return Some(GatewayState::Invalid { reason, message });
        }

        let mut writes = Vec::new();
        let mut failure = None;
        for PlannedObject { key, body, .. } in objects {
            let actual = self.managed.get(&key);
            let is_current = actual.is_some_and(|actual| {
                is_subset(&body, actual)
                    || self
                        .applied
                        .get(&key)
                        .is_some_and(|applied| applied.is_current(&body, actual))
            });
            if !is_current
                && borrowed_account.as_ref() != Some(&key)
                && !user_objects.contains_key(&key)
            {
                failure = failure.or(self.failures.message(&key, &body));
                writes.push(WriteTask::Apply { object: key, body });
            }
        }

        let existing = |key: &ObjectKey| self.managed.get(key).or(user_objects.get(key).copied());
        let deployment = existing(&names.key(Kind::Deployment));
        // A Gateway without a valid listener gets no pods and no load balancer, but keeps those that it has.
        if deployment.is_some()
            || role != Role::Ingress
            || report.is_none_or(GatewayReport::is_accepted)
        {
            tasks.append(&mut writes);
        }
        let service = names.key(Kind::Service);
        Some(GatewayState::Valid(GatewayResources {
            service: existing(&service),
            deployment: Some(deployment),
            failure,
            name: service.name,
            namespace: service.namespace.unwrap_or_default(),
        }))
    }

    /// Whether an object of this name exists, or is among `tasks`, and is not this Gateway's. `None` while a lookup is
    /// pending.
    fn is_taken(
        &self,
        object: &ObjectKey,
        gateway: &kinds::Gateway,
        role: Role,
        tasks: &[WriteTask],
    ) -> Option<bool> {
        let actual = match self.managed.get(object) {
            Some(actual) => Some(actual),
            None => self.polled.get(object)?.as_ref(),
        };
        Some(match actual {
            Some(actual) => {
                belongs_to_another(actual, gateway) || !may_apply(actual, gateway, role)
            }
            None => tasks.iter().any(|task| task.object() == object),
        })
    }

    /// Deletes the optional objects that the overlay no longer enables. Deletes nothing while the overlay is invalid.
    fn prune(&self, gateway: &kinds::Gateway) -> Vec<WriteTask> {
        let Some(Ok(overlays)) = self.overlays(gateway) else {
            return Vec::new();
        };
        let names = ObjectNames::new(gateway);
        let disabled = plan::OPTIONAL_KINDS.into_iter();
        let disabled = disabled.filter(|kind| !overlays.has_patch(*kind));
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

    /// `None` while a lookup is pending.
    fn overlays(&self, gateway: &kinds::Gateway) -> Option<Result<Overlays, String>> {
        let field = "spec.infrastructure.parametersRef";
        let gateway_overlay = match parameters(gateway) {
            Err(message) => Err(format!("{field}: {message}")),
            Ok(None) => Ok(Overlay::default()),
            Ok(Some(config)) if !self.polled.contains_key(&config) => return None,
            Ok(Some(config)) => {
                let parsed = self.parsed.get(&config).cloned();
                parsed.unwrap_or_else(|| Err(format!("{field}: {config} not found")))
            }
        };
        let class_overlay = self.class_overlay(&gateway.spec.gateway_class_name);
        Some(class_overlay.and_then(|class| gateway_overlay.map(|own| Overlays { class, own })))
    }

    fn class_overlay(&self, class: &str) -> Result<Overlay, String> {
        let age = |(key, config): &(&ObjectKey, &Arc<kinds::ConfigMap>)| {
            let created = config.metadata.creation_timestamp.as_ref();
            (created.map(|created| created.0), (*key).clone())
        };
        let defaults = self.defaults.iter();
        let defaults = defaults.filter(|(_, config)| {
            label(&config.metadata, wellknown::CLASS_DEFAULTS) == Some(class)
        });
        let Some((key, config)) = defaults.min_by_key(age) else {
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
        meta.deletion_timestamp.is_none()
            && self.manages(self.revision_of(gateway))
            && version.is_none_or(is_supported)
    }
}

/// The kinds that every managed Gateway has.
const REQUIRED_KINDS: [Kind; 3] = [Kind::ServiceAccount, Kind::Deployment, Kind::Service];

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
