// SPDX-License-Identifier: Apache-2.0
//! Incrementally translates cluster events into xDS resource changes and status conditions. Does no I/O.
//!
//! ```text
//!  event ─► the components that read its kind store it ─► engine: run the affected derivations ─► changes
//! ```
//!
//! | module | content |
//! |---|---|
//! | `engine` | runs derivations, and records what each one reads |
//! | `state` | the areas, and the trait that a resource kind implements |
//! | `mesh_config`, `workloads`, `policy`, `routes`, `ingress`, `plugins`, [`remote`], [`linkerd`] | the areas |
//! | `consent`, `budget` | what the objects of a namespace may do to others, and how much they may expand to |
//! | `statuses`, [`status`], `findings` | conditions and problems, the status writes for them, and checks on demand |
//! | `queries` | what the rest of the control plane asks the index |

mod budget;
mod changes;
mod consent;
mod derived;
mod discovery;
mod engine;
mod findings;
mod ingress;
mod intern;
pub mod linkerd;
mod mesh_config;
mod plugins;
mod policy;
mod queries;
pub mod remote;
mod routes;
mod state;
pub mod status;
mod statuses;
mod unread;
mod workloads;

use std::collections::{BTreeMap, BTreeSet};

use kinds::{Event, Kind, Object, ObjectKey};

use self::discovery::DiscoveryFilter;
use self::engine::{Engine, Work};
use self::intern::Pool;
use self::state::{Settings, State};
use self::statuses::{Origin, Status, Statuses};
use self::workloads::hosts::service_of_host;
use crate::consent::Consent;
use crate::input::istio::envoy_filter;
use crate::input::istio::mesh_config::MeshConfig;
use crate::input::istio::request_authentication::{FetchedJwks, JwksSource, JwksSources};
pub use crate::input::istio::telemetry::Environment;
use crate::installation::Installation;
use crate::mesh::Mesh;
use crate::object::{NamespacedName, Problem};
use crate::output::xds::{Rejections, ResourceChange, ResourceType};
use crate::status::{ineffective, proxy_rejected};
use crate::wellknown;

pub use self::findings::{AffectedTraffic, Findings};
pub use self::ingress::host_ages::HostAge;
pub use self::ingress::kubernetes::IngressSupport;
pub use self::ingress::rollout::MissingKeys;
pub use self::linkerd::routes::{Outbound, OutboundRoute};
pub use self::mesh_config::OutdatedStartup;
pub use self::plugins::load_state::{LoadReport, LoadReports, LoadState};
pub use self::statuses::StatusTarget;
pub use self::unread::Unread;

/// The changes caused by a batch of events.
#[derive(Debug, Default)]
pub struct Changes {
    /// Changed resources, each at most once.
    pub resources: Vec<ResourceChange>,
    /// Objects whose conditions may have to be written.
    pub conditions: BTreeSet<ObjectKey>,
    /// The Gateways whose [`Index::gateway_report`] has changed.
    pub gateways: BTreeSet<NamespacedName>,
}

impl Changes {
    /// Merges in later changes. For the same resource, the later change wins.
    pub fn merge(mut self, later: Self) -> Self {
        let keys: BTreeSet<_> = later.resources.iter().map(|change| &change.key).collect();
        self.resources.retain(|change| !keys.contains(&change.key));
        drop(keys);
        self.resources.extend(later.resources);
        self.conditions.extend(later.conditions);
        self.gateways.extend(later.gateways);
        self
    }
}

/// Settings that are fixed when the control plane starts.
#[derive(Debug, Clone)]
pub struct Startup {
    /// Locates the mesh configuration.
    pub installation: Installation,
    /// The mesh configuration at startup.
    pub config: MeshConfig,
    /// Whether its `caCertificates` are trusted.
    pub multi_root: bool,
}

/// The control plane's view of the cluster, and the state derived from it.
#[derive(Debug)]
pub struct Index {
    state: Box<State>,
    engine: Engine,
    work: Work,
    statuses: Statuses,
    checks: findings::ObjectChecks,
    discovery: Option<DiscoveryFilter>,
    /// The revisions that this control plane handles. Empty means all.
    revisions: Vec<String>,
    namespace_names: Pool<str>,
}

impl Index {
    /// Creates an empty index. The methods named `with…` must precede its first event.
    pub fn new(mesh: Mesh) -> Self {
        Self {
            state: Box::new(State::new(Settings::new(mesh))),
            engine: Engine::default(),
            work: Work::default(),
            statuses: Statuses::default(),
            checks: findings::ObjectChecks::default(),
            discovery: None,
            revisions: Vec::new(),
            namespace_names: Pool::default(),
        }
    }

    /// The kinds that the index stores. It only reports the problems of others.
    pub fn kinds() -> BTreeSet<Kind> {
        State::kinds()
    }

    /// Sets the revisions to handle. An Istio object whose `istio.io/rev` label names another revision is ignored.
    /// Objects without the label are always handled.
    #[must_use]
    pub fn with_revisions(self, revisions: Vec<String>) -> Self {
        Self { revisions, ..self }
    }

    /// Applies the root namespace and the discovery selectors of the mesh configuration read at startup.
    #[must_use]
    pub fn with_startup(mut self, mut startup: Startup) -> Self {
        let settings = &mut self.state.settings;
        if let Some(root) = &startup.config.settings.root_namespace {
            settings.mesh.root_namespace.clone_from(root);
            let consent = &mut startup.installation.consent;
            consent.operator_namespaces.insert(root.clone());
        }

        let selectors = &startup.config.discovery_selectors;
        let always = [
            &startup.installation.namespace,
            &settings.mesh.root_namespace,
        ]
        .map(String::clone);
        self.discovery =
            (!selectors.is_empty()).then(|| DiscoveryFilter::new(selectors.clone(), always));
        self.state
            .mesh_configs
            .set_startup(&startup.config, &mut self.work);

        settings.startup = startup;
        self
    }

    /// The operator's consent, with the root namespace that the mesh configuration names.
    pub fn consent(&self) -> &Consent {
        self.state.settings.consent()
    }

    /// Turns multi-cluster support on or off.
    #[must_use]
    pub fn with_multi_cluster(mut self, enabled: bool) -> Self {
        self.state.settings.is_multi_cluster = enabled;
        self
    }

    /// Gives it the variables that the headers of telemetry providers may name.
    #[must_use]
    pub fn with_environment(mut self, environment: Environment) -> Self {
        self.state.settings.environment = Some(environment);
        self
    }

    /// Leaves all ingress Gateways to another control plane: they get no resources, no report and no route status.
    #[must_use]
    pub fn without_ingress(mut self) -> Self {
        self.state.settings.serves_ingress = false;
        self
    }

    /// Says whether Kubernetes' Ingresses are served at first.
    #[must_use]
    pub fn with_ingress_support(mut self, support: IngressSupport) -> Self {
        self.state
            .ingress
            .kubernetes
            .support
            .set(support, &mut self.work);
        self
    }

    /// Starts to serve Kubernetes' Ingresses.
    pub fn serve_ingresses(&mut self) -> Changes {
        self.state
            .ingress
            .kubernetes
            .support
            .set(IngressSupport::On, &mut self.work);
        self.state.ingress.host_ages.may_be_outdated = true;
        self.derive().merge(self.record_host_ages())
    }

    /// Records the hosts that namespaces now name at gateways, so that they precede all later claims.
    pub fn record_host_ages(&mut self) -> Changes {
        if !std::mem::take(&mut self.state.ingress.host_ages.may_be_outdated) {
            return Changes::default();
        }
        let ages = ingress::host_ages::current(&self.state);
        self.state.ingress.host_ages.replace(ages, &mut self.work);
        self.derive()
    }

    pub fn host_ages(&self) -> impl Iterator<Item = HostAge> {
        self.state.ingress.host_ages.all()
    }

    /// Takes the record of an earlier process, before the first objects.
    pub fn restore_host_ages(&mut self, ages: Vec<HostAge>) {
        self.state.ingress.host_ages.replace(ages, &mut self.work);
    }

    /// Applies a batch of events and returns the resulting changes.
    pub fn apply(&mut self, events: impl IntoIterator<Item = Event>) -> Changes {
        for event in events {
            let Some(discovery) = &mut self.discovery else {
                self.apply_event(event);
                continue;
            };
            for event in discovery.filter(event) {
                self.apply_event(event);
            }
        }

        // The batch may have changed the selectors themselves.
        if let Some(discovery) = &mut self.discovery {
            for event in discovery.set_selectors(&self.state.mesh_config().discovery_selectors) {
                self.apply_event(event);
            }
        }

        self.state.workloads.entries.allocate(&mut self.statuses);
        self.derive()
    }

    /// Applies the result of a JWKS fetch. A failure is reported, and keeps the previous JWKS.
    pub fn set_jwks(&mut self, source: JwksSource, jwks: Result<FetchedJwks, String>) -> Changes {
        self.state
            .policy
            .authentications
            .set_jwks(&source, jwks, &mut self.work);
        self.derive()
    }

    /// Applies keys that another replica has fetched or dropped. A failure of this one's fetch stays reported.
    pub fn adopt_jwks(&mut self, source: &JwksSource, jwks: Option<FetchedJwks>) -> Changes {
        let authentications = &mut self.state.policy.authentications;
        authentications.adopt_jwks(source, jwks, &mut self.work);
        self.derive()
    }

    /// While the mesh configuration is invalid, makes `text` its last valid form.
    ///
    /// # Errors
    /// It differs from the active one in a key that is read only at startup.
    pub fn adopt_mesh_config(&mut self, text: &str) -> Result<Changes, OutdatedStartup> {
        let state = &mut *self.state;
        state
            .mesh_configs
            .adopt(text, &state.settings, &mut self.work)?;
        Ok(self.apply([]))
    }

    /// Replaces the key pairs that the gateway pods of all replicas lack.
    pub fn set_missing_keys(&mut self, missing: MissingKeys) -> Changes {
        let rollouts = &mut self.state.ingress.rollouts;
        rollouts.missing_keys.set_all(missing, &mut self.work);
        self.derive()
    }

    /// Returns the JWKS sources to fetch, and evicts the cached JWKS of all others.
    pub fn jwks_sources(&mut self) -> JwksSources {
        self.state
            .policy
            .authentications
            .retain_used_jwks(&mut self.work)
    }

    /// Applies the CA bundle of a ConfigMap, or its error. `None` means that the ConfigMap does not exist.
    pub fn set_bundle(
        &mut self,
        name: &NamespacedName,
        bundle: Option<Result<String, String>>,
    ) -> Changes {
        self.state.routes.bundles.set(name, bundle, &mut self.work);
        self.derive()
    }

    /// Sets why the index lacks referenced Secrets and ConfigMaps, or with `None` that they have been read.
    pub fn set_unread(
        &mut self,
        objects: impl IntoIterator<Item = (ObjectKey, Option<Unread>)>,
    ) -> Changes {
        for (object, reason) in objects {
            let name = NamespacedName::new(object.namespace.unwrap_or_default(), object.name);
            let unread = match object.kind {
                Kind::Secret => &mut self.state.ingress.secrets.unread,
                _ => &mut self.state.routes.bundles.unread,
            };
            unread.set(&name, reason, &mut self.work);
        }
        self.derive()
    }

    /// Charges the total budget with what is held outside the index. `None` if that changes nothing.
    pub fn set_held_bytes(&mut self, bytes: usize) -> Option<Changes> {
        let State {
            budgets, settings, ..
        } = &mut *self.state;
        let has_changed = budgets.set_held(bytes, settings.consent(), &mut self.work);
        has_changed.then(|| self.derive())
    }

    /// Replaces what the proxies of all replicas report about their plugins.
    pub fn set_load_reports(&mut self, reports: LoadReports) -> Changes {
        self.state.plugins.reports.set(reports, &mut self.work);
        self.derive()
    }

    /// Replaces the set of caller-dependent policies, which get a status condition.
    pub fn set_caller_dependent(&mut self, policies: BTreeMap<NamespacedName, String>) -> Changes {
        self.state
            .policy
            .authorizations
            .set_caller_dependent(policies, &mut self.work);
        self.derive()
    }

    /// Gives a status condition to the objects in [`Self::rule_findings`]. Returns those whose conditions have changed.
    pub fn set_rule_findings(&mut self, findings: Findings) -> BTreeSet<ObjectKey> {
        let statuses = findings.into_iter().map(|(object, findings)| {
            (
                object,
                Status {
                    conditions: Vec::from_iter(ineffective(&findings)),
                    ..Status::default()
                },
            )
        });
        self.statuses.set_all(Origin::RuleCheck, statuses.collect());
        self.statuses.take_changed()
    }

    /// Replaces the resources that connected proxies reject (NACK). They are reported on their source objects.
    pub fn set_rejections(&mut self, rejections: &Rejections) -> Changes {
        let mut statuses = BTreeMap::new();
        for ((kind, name), reason) in rejections {
            let Some(object) = source_of(&self.state, *kind, name) else {
                continue;
            };
            let effect = match kind {
                ResourceType::WaypointService => "the waypoint rejects this service's traffic",
                ResourceType::Waypoint => "the waypoint rejects all traffic",
                ResourceType::GatewayRoute => "the routes of other namespaces are not affected",
                _ => "the proxy keeps the version that it last accepted",
            };
            let message = format!("a proxy rejected {name}: {reason}; {effect}");

            let mut status = Status::from(vec![Problem::new("spec", &message)]);
            // The Gateway controller writes the conditions of a Gateway.
            if object.kind != Kind::Gateway {
                status.conditions.push(proxy_rejected(message));
            }
            statuses.insert(object, status);
        }

        self.statuses.set_all(Origin::Rejection, statuses);
        self.derive()
    }

    /// Replaces the Gateways that are listed among the problems because they are not managed here. Status entries for
    /// them are left alone, so all objects that have such entries are returned as changed.
    pub fn set_unmanaged(&mut self, gateways: Vec<(ObjectKey, Problem)>) -> Changes {
        let mut statuses = BTreeMap::<ObjectKey, Status>::new();
        for (gateway, problem) in gateways {
            statuses.entry(gateway).or_default().problems.push(problem);
        }
        self.statuses.set_all(Origin::Unmanaged, statuses);

        Changes {
            conditions: self.statuses.with_parents().cloned().collect(),
            ..Changes::default()
        }
    }

    fn derive(&mut self) -> Changes {
        let resources = self
            .engine
            .run(&mut self.state, &mut self.work, &mut self.statuses);
        Changes {
            resources,
            conditions: self.statuses.take_changed(),
            gateways: self.state.ingress.reports.take_changed(),
        }
    }

    fn apply_event(&mut self, event: Event) {
        let object = match event {
            Event::Applied(object) => object,
            Event::Deleted(key) => {
                self.store(&key, None);
                return self.statuses.set_target(&key, None);
            }
        };
        let key = object.key();

        if let Some(revision) = self.other_revision(&object) {
            // It counts as deleted, but its status is tracked so that our old conditions can be removed.
            self.store(&key, None);
            let may_guard = matches!(&object, Object::EnvoyFilter(filter) if !envoy_filter::findings(filter).is_empty());
            if !key.kind.is_advisory() || may_guard {
                let field = format!("metadata.labels[{}]", wellknown::REVISION);
                let reason = format!(
                    "{revision:?} is the revision of another control plane: this one ignores the object"
                );
                self.statuses.set(
                    &key,
                    Origin::Fields,
                    vec![Problem::new(field, reason)].into(),
                );
                self.statuses
                    .set_target(&key, StatusTarget::for_other_revision(&object));
            }
        } else if key.kind.is_linkerd() && self.state.linkerd().is_none() {
            let problem = Problem::new("apiVersion", linkerd::DISABLED);
            self.statuses
                .set(&key, Origin::Fields, vec![problem].into());
        } else {
            self.store(&key, Some(&object));
            self.statuses.set_target(&key, StatusTarget::new(&object));
        }
    }

    /// Stores or removes an object, and records the problems of its own fields.
    fn store(&mut self, key: &ObjectKey, object: Option<&Object>) {
        let namespace = self
            .namespace_names
            .intern_str(key.namespace.as_deref().unwrap_or_default());
        let name = NamespacedName::new(namespace, key.name.as_str());
        let mut problems = self.state.apply(key.kind, &name, object, &mut self.work);

        if let Some(object) = object {
            add_defects(object, &mut problems);
        }
        self.checks.set(&self.state, key, object);
        self.statuses.set(key, Origin::Fields, problems.into());
    }

    /// The object's revision, if it belongs to another control plane.
    fn other_revision<'a>(&self, object: &'a Object) -> Option<&'a str> {
        let revision = object.labels().get(wellknown::REVISION)?.as_str();
        let is_revisioned = !self.revisions.is_empty() && object.kind().is_istio();
        let is_ours =
            revision.is_empty() || self.revisions.iter().any(|handled| handled == revision);
        (is_revisioned && !is_ours).then_some(revision)
    }
}

/// Adds the fields that could not be decoded.
fn add_defects(object: &Object, problems: &mut Vec<Problem>) {
    // Security kinds report their defects themselves, together with the effect. Linkerd's do so for some.
    if object.kind().is_security() {
        return;
    }
    let mut defects: Vec<_> = object.defects().iter().map(Problem::from).collect();
    if object.kind().is_linkerd() {
        defects.retain(|defect| problems.iter().all(|known| known.field != defect.field));
    }
    problems.append(&mut defects);
}

/// The object that an xDS resource is derived from.
fn source_of(state: &State, kind: ResourceType, resource: &str) -> Option<ObjectKey> {
    let (namespace, name) = resource.split_once('/')?;
    match kind {
        ResourceType::Authorization => Some(ObjectKey::namespaced(
            Kind::AuthorizationPolicy,
            namespace,
            name,
        )),
        ResourceType::Waypoint => Some(ObjectKey::namespaced(Kind::Gateway, namespace, name)),
        ResourceType::GatewayRoute => {
            let mut parts = resource.split('/');
            let kind = Kind::from_name(parts.next()?)?;
            Some(ObjectKey::namespaced(kind, parts.next()?, parts.next()?))
        }
        _ => match service_of_host(state, name) {
            Some(service) if *service.namespace == *namespace => Some(service.key(Kind::Service)),
            _ => Some(
                state
                    .workloads
                    .entries
                    .oldest_claimant(name, namespace)?
                    .key(Kind::ServiceEntry),
            ),
        },
    }
}
