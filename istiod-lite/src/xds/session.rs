// SPDX-License-Identifier: Apache-2.0
//! One client's delta xDS subscriptions, as a pure state machine.
//!
//! ```text
//!             first request            push sent           all ACKed or NACKed
//!  unknown ──────────────► pending ──────────────► in flight ──────────────► current
//!                             ▲                       │ changes meanwhile      │
//!                             └── new subscriptions ──┴───── are merged ◄──────┘
//! ```
//!
//! Turns requests and the published tables into the next responses. One push is in flight at a time. Within a push, new
//! policies go before the workloads that may reference them, and removed policies after; that is why the first workload
//! response waits for the client's policy subscription. Likewise, a gateway's keys are added before its listeners and
//! removed after them, and so are plugins and the resources that refer to them. Routes and per-service configuration go
//! after the services.
//!
//! The client's resources are not tracked by name: they follow from the generation last sent, and from the versions
//! that it lists when it reconnects.

mod delta;
mod interest;
mod names;
mod on_demand;
mod subscription;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use admin_api::istiod::TypeReport;
use model::NamespacedName;
use model::output::xds::ResourceType;
use proto::ads::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};

use self::delta::{Delta, TypeView};
use self::interest::{Interest, PendingResponse, WILDCARD, Wildcard};
use self::subscription::{SessionError, Subscription};
use super::cache::{ResourceTable, ResourceTables, TooFarBehind};
use super::node::ModuleSource;
use super::request::DeltaRequest;
use super::response::Response;

/// How much of a NACK's message is kept for the debug page.
const MAX_REJECTION_BYTES: usize = 8 * 1024;

/// Types whose removals are sent last, if the push also changes the type that references them.
const REFERENCES: [(ResourceType, ResourceType); 5] = [
    (ResourceType::CallerClusters, ResourceType::Clusters),
    (ResourceType::Authorization, ResourceType::Address),
    (ResourceType::GatewaySecret, ResourceType::Gateway),
    (ResourceType::Plugin, ResourceType::Waypoint),
    (ResourceType::Plugin, ResourceType::WaypointService),
];

/// The protocol state of one client.
#[derive(Debug, Default)]
pub struct Session {
    subscriptions: [Subscription; ResourceType::ALL.len()],
    in_flight: BTreeMap<String, SentResponse>,
    nonces: u64,
    policy_wait: PolicyWait,
    /// The client's node, whose workloads it receives without subscribing.
    node: Option<String>,
    /// The waypoint that the client is an instance of, if any.
    waypoint: Option<NamespacedName>,
    key_access: KeyAccess,
    plugin_access: KeyAccess,
    module_source: ModuleSource,
}

/// Whether a client may receive the secrets of its gateway: private keys, or plugins with their credentials.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum KeyAccess {
    #[default]
    Denied,
    Granted,
}

/// Whether workloads wait for a subscription to policies.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum PolicyWait {
    #[default]
    Waiting,
    TimedOut,
}

#[derive(Debug)]
struct SentResponse {
    kind: ResourceType,
    generation: u64,
}

/// The meaning of a request.
#[derive(Debug, Clone, PartialEq)]
pub(super) enum RequestOutcome {
    /// It subscribes or unsubscribes.
    Subscription,
    /// An ACK of the latest response of this type.
    Ack(ResourceType),
    /// A NACK, with its message.
    Nack(ResourceType, String),
    /// An ACK or NACK with an unknown nonce.
    StaleNonce(ResourceType),
    /// A subscription to a type that is not served, with the empty response for it.
    UnknownType(Box<DeltaDiscoveryResponse>),
    /// An ACK or NACK for a type that is not served.
    Ignored,
}

impl Session {
    /// Creates a session. `node` is the client's self-reported node; `waypoint` is the waypoint that it is a verified
    /// instance of.
    pub fn new(node: Option<String>, waypoint: Option<NamespacedName>) -> Self {
        Self {
            node,
            waypoint,
            ..Self::default()
        }
    }

    /// Chooses the form of the client's plugins.
    #[must_use]
    pub fn with_module_source(self, module_source: ModuleSource) -> Self {
        Self {
            module_source,
            ..self
        }
    }

    /// The plugins that apply to the client, even if it may not receive them.
    pub(super) fn plugins<'a>(&self, tables: &'a ResourceTables) -> &'a ResourceTable {
        match (&self.waypoint, self.module_source) {
            (None, _) => tables.table(ResourceType::Plugin),
            (Some(waypoint), ModuleSource::ControlPlane) => tables.served_plugins(waypoint),
            (Some(waypoint), ModuleSource::Proxy) => {
                tables.for_waypoint(ResourceType::Plugin, waypoint)
            }
        }
    }

    /// Sets whether the client receives private keys. Returns whether a subscription to them is now out of date, so
    /// that the client has to reconnect.
    pub fn set_key_access(&mut self, access: KeyAccess) -> bool {
        let secrets = &self.subscriptions[ResourceType::GatewaySecret as usize];
        mem::replace(&mut self.key_access, access) != access && secrets.generation > 0
    }

    /// The same for plugins.
    pub(super) fn set_plugin_access(&mut self, access: KeyAccess) -> bool {
        let plugins = &self.subscriptions[ResourceType::Plugin as usize];
        mem::replace(&mut self.plugin_access, access) != access && plugins.generation > 0
    }

    pub(super) fn plugin_access(&self) -> KeyAccess {
        self.plugin_access
    }

    /// The unknown GatewaySecrets that the client does not have. `None` before its first response of that type.
    pub(super) fn missing_keys(&self, tables: &ResourceTables) -> Option<BTreeSet<String>> {
        let secrets = &self.subscriptions[ResourceType::GatewaySecret as usize];
        let unknown = self.table(ResourceType::GatewaySecret, tables).unknown();
        let missing = unknown.difference(&secrets.kept).map(ToString::to_string);
        (secrets.generation > 0).then(|| missing.collect())
    }

    /// Whether the client has subscribed to a type.
    pub fn subscribes_to(&self, kind: ResourceType) -> bool {
        self.subscriptions[kind as usize].interest.is_some()
    }

    fn addresses(&self) -> &Subscription {
        &self.subscriptions[ResourceType::Address as usize]
    }

    /// The waypoint that the client is an instance of.
    pub fn waypoint(&self) -> Option<&NamespacedName> {
        self.waypoint.as_ref()
    }

    /// Whether the client subscribes to workloads and services on demand, so that [`Self::push`] needs the on-demand
    /// index.
    pub fn is_on_demand(&self) -> bool {
        let interest = self.addresses().interest.as_ref();
        interest.is_some_and(|interest| interest.wildcard == Wildcard::Unsubscribed)
    }

    /// Handles a request.
    ///
    /// # Errors
    /// The client subscribes to too many names.
    pub(super) fn handle_request(
        &mut self,
        request: DeltaRequest,
    ) -> Result<RequestOutcome, SessionError> {
        let fields = &request.fields;
        let Some(kind) = ResourceType::from_url(&fields.type_url) else {
            return Ok(self.handle_unknown_type(request.fields));
        };
        let nonce = &fields.response_nonce;
        let in_flight = (!nonce.is_empty()).then(|| self.in_flight.remove(nonce));
        let error = fields.error_detail.as_ref();
        let rejected = error.map(|status| status.message.clone());
        let subscription = self.subscription(kind);
        subscription.update(request)?;
        Ok(match (in_flight, rejected) {
            (None, _) => RequestOutcome::Subscription,
            (Some(None), _) => RequestOutcome::StaleNonce(kind),
            (Some(Some(_)), Some(reason)) => {
                let kept = &reason[..reason.floor_char_boundary(MAX_REJECTION_BYTES)];
                subscription.report.rejected = Some(kept.to_owned());
                RequestOutcome::Nack(kind, reason)
            }
            (Some(Some(sent)), None) => {
                subscription.report.acked_generation = sent.generation;
                subscription.report.rejected = None;
                RequestOutcome::Ack(kind)
            }
        })
    }

    /// Prepares an empty response, for a client that may go on without the type.
    fn handle_unknown_type(&mut self, request: DeltaDiscoveryRequest) -> RequestOutcome {
        if !request.response_nonce.is_empty() {
            return RequestOutcome::Ignored;
        }
        RequestOutcome::UnknownType(Box::new(DeltaDiscoveryResponse {
            type_url: request.type_url,
            nonce: self.nonce(0),
            removed_resources: request.resource_names_subscribe,
            ..DeltaDiscoveryResponse::default()
        }))
    }

    /// Whether the first workload response is waiting for a policy subscription.
    pub fn waits_for_policies(&self) -> bool {
        self.policy_wait == PolicyWait::Waiting
            && !self.subscribes_to(ResourceType::Authorization)
            && matches!(self.addresses().pending, PendingResponse::Initial(_))
    }

    /// Stops waiting for a policy subscription, which this client may never send.
    pub fn stop_waiting(&mut self) {
        self.policy_wait = PolicyWait::TimedOut;
    }

    /// Whether the client has ACKed or NACKed every response.
    pub fn is_idle(&self) -> bool {
        self.in_flight.is_empty()
    }

    /// Builds the next push, in the order to send. It is empty while one is in flight or the client is up to date.
    ///
    /// # Errors
    /// The client has missed evicted tombstones.
    pub(super) fn push(&mut self, tables: &ResourceTables) -> Result<Vec<Response>, TooFarBehind> {
        if !self.is_idle() || tables.generation() == 0 {
            return Ok(Vec::new());
        }
        let generation = tables.generation();
        let mut deltas: Vec<(ResourceType, Delta<'_>)> = Vec::new();
        for kind in ResourceType::ALL {
            let is_address = kind == ResourceType::Address;
            if is_address && self.waits_for_policies() {
                continue;
            }
            let view = TypeView {
                table: self.table(kind, tables),
                lookup: tables.lookup().filter(|_| is_address),
                node: self.node.as_deref(),
            };
            let delta = self.subscriptions[kind as usize].take_delta(view, generation)?;
            deltas.extend(delta.map(|delta| (kind, delta)));
        }
        for (referenced, referrer) in REFERENCES {
            let position = |wanted| deltas.iter().position(|(kind, _)| *kind == wanted);
            if let Some(at) = position(referrer).and(position(referenced))
                && !deltas[at].1.removed.is_empty()
            {
                let removals = Delta {
                    removed: mem::take(&mut deltas[at].1.removed),
                    ..Delta::default()
                };
                deltas.push((referenced, removals));
            }
        }
        deltas.retain(|(_, delta)| !delta.is_empty() || delta.must_respond);
        let respond = |(kind, delta)| self.respond(kind, delta, tables);
        Ok(deltas.into_iter().map(respond).collect())
    }

    fn respond(
        &mut self,
        kind: ResourceType,
        delta: Delta<'_>,
        tables: &ResourceTables,
    ) -> Response {
        let generation = tables.generation();
        let nonce = self.nonce(generation);
        let report = &mut self.subscription(kind).report;
        report.sent_generation = generation;
        report.resources += u64::try_from(delta.updated.len()).unwrap_or(u64::MAX);
        let fields = DeltaDiscoveryResponse {
            system_version_info: format!("{generation:x}"),
            type_url: kind.url().to_owned(),
            nonce: nonce.clone(),
            ..DeltaDiscoveryResponse::default()
        };
        self.in_flight
            .insert(nonce, SentResponse { kind, generation });
        delta.into_response(kind, self.table(kind, tables), fields)
    }

    fn nonce(&mut self, generation: u64) -> String {
        self.nonces += 1;
        format!("{generation:x}-{:x}", self.nonces)
    }

    fn subscription(&mut self, kind: ResourceType) -> &mut Subscription {
        &mut self.subscriptions[kind as usize]
    }

    /// The memory that the client's requests make the session hold.
    pub(super) fn held_bytes(&self) -> usize {
        self.subscriptions
            .iter()
            .map(Subscription::held_bytes)
            .sum()
    }

    /// The state of each subscription.
    pub fn report(&self) -> BTreeMap<&'static str, TypeReport> {
        let entry = |kind: ResourceType| {
            let subscription = &self.subscriptions[kind as usize];
            let subscribed = match &subscription.interest {
                None => String::new(),
                Some(Interest {
                    wildcard: Wildcard::Subscribed,
                    ..
                }) => WILDCARD.to_owned(),
                Some(Interest { names, .. }) => format!("{} names", names.len()),
            };
            (
                kind.label(),
                TypeReport {
                    subscribed,
                    ..subscription.report.clone()
                },
            )
        };
        ResourceType::ALL.map(entry).into()
    }

    /// The resources of a type that the client may receive.
    fn table<'a>(&self, kind: ResourceType, tables: &'a ResourceTables) -> &'a ResourceTable {
        let is_allowed = match kind {
            ResourceType::GatewaySecret => self.key_access == KeyAccess::Granted,
            ResourceType::Plugin if self.plugin_access == KeyAccess::Granted => {
                return self.plugins(tables);
            }
            ResourceType::Plugin => false,
            _ => true,
        };
        match &self.waypoint {
            Some(waypoint) if kind == ResourceType::CallerClusters => {
                tables.for_waypoint(kind, &model::output::xds::proxies_of(&waypoint.namespace))
            }
            Some(waypoint) if is_allowed => tables.for_waypoint(kind, waypoint),
            _ => tables.table(kind),
        }
    }

    /// The types of the responses in flight, for the debug page.
    pub fn in_flight_types(&self) -> Vec<&'static str> {
        self.in_flight
            .values()
            .map(|sent| sent.kind.label())
            .collect()
    }
}

#[cfg(test)]
mod tests;
