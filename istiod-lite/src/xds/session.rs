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
//! removed after them. Routes and per-service configuration go after the services.
//!
//! The client's resources are not tracked by name: they follow from the generation last sent, and from the versions
//! that it lists when it reconnects.

mod delta;
mod interest;
mod on_demand;

use std::collections::BTreeMap;
use std::mem;

use model::NamespacedName;
use model::output::xds::ResourceType;
use proto::ads::{DeltaDiscoveryRequest, DeltaDiscoveryResponse};

use self::delta::{Delta, TypeView, resource};
use self::interest::{Interest, PendingResponse, WILDCARD, Wildcard};
use self::on_demand::{OnDemandView, SentNames};
use super::cache::{ResourceTable, ResourceTables, TooFarBehind};

/// How many names a client may subscribe to, for each type.
const MAX_NAMES: usize = 100_000;

/// Types whose removals are sent last, if the push also changes the type that references them.
const REFERENCES: [(ResourceType, ResourceType); 2] = [
    (ResourceType::Authorization, ResourceType::Address),
    (ResourceType::GatewaySecret, ResourceType::Gateway),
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
}

/// Whether a client may receive the private keys of its gateway.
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

#[derive(Debug, Default)]
struct Subscription {
    interest: Option<Interest>,
    /// The generation that the client is up to date with.
    generation: u64,
    pending: PendingResponse,
    /// For an on-demand subscription, the names that were sent.
    sent: SentNames,
    unsubscribed: Unsubscribed,
    report: TypeReport,
}

/// Whether the client has unsubscribed from names since the last push.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Unsubscribed {
    #[default]
    None,
    Names,
    /// It unsubscribed from the wildcard.
    Wildcard,
}

/// The state of one type's subscription, for the debug page.
#[derive(Debug, Clone, Default, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "camelCase")]
pub struct TypeReport {
    /// `*`, the number of names, or empty if not subscribed.
    pub subscribed: String,
    /// The generation last sent.
    pub sent_generation: u64,
    /// The generation last ACKed.
    pub acked_generation: u64,
    /// Resources sent so far.
    pub resources: u64,
    /// The message of the last NACK, unless an ACK followed.
    pub rejected: Option<String>,
}

/// The meaning of a request.
#[derive(Debug, Clone, PartialEq)]
pub enum RequestOutcome {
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

/// Why a client cannot be served any further.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The client exceeded the limit on subscribed names.
    #[error("more than {MAX_NAMES} names of one type are subscribed to")]
    TooManyNames,
}

/// What to send, in this order.
#[derive(Debug, Default)]
pub struct Push {
    /// The responses.
    pub responses: Vec<DeltaDiscoveryResponse>,
    /// The estimated memory needed to send them, in bytes.
    pub bytes: usize,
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

    /// Sets whether the client receives private keys. Returns whether a subscription to them is now out of date, so
    /// that the client has to reconnect.
    pub fn set_key_access(&mut self, access: KeyAccess) -> bool {
        let secrets = &self.subscriptions[ResourceType::GatewaySecret as usize];
        mem::replace(&mut self.key_access, access) != access && secrets.generation > 0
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
    pub fn handle_request(
        &mut self,
        request: DeltaDiscoveryRequest,
    ) -> Result<RequestOutcome, SessionError> {
        let Some(kind) = ResourceType::from_url(&request.type_url) else {
            return Ok(self.handle_unknown_type(request));
        };
        let in_flight = (!request.response_nonce.is_empty())
            .then(|| self.in_flight.remove(&request.response_nonce));
        let rejected = request
            .error_detail
            .as_ref()
            .map(|status| status.message.clone());
        let subscription = self.subscription(kind);
        subscription.update(request)?;
        Ok(match (in_flight, rejected) {
            (None, _) => RequestOutcome::Subscription,
            (Some(None), _) => RequestOutcome::StaleNonce(kind),
            (Some(Some(_)), Some(reason)) => {
                subscription.report.rejected = Some(reason.clone());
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

    /// An upper bound on the size of the next [`Self::push`] for wildcard subscriptions. Others count as 0, because
    /// estimating them costs as much as building the push.
    pub fn max_push_size(&self, tables: &ResourceTables) -> usize {
        if !self.is_idle() || tables.generation() == 0 {
            return 0;
        }
        let size = |kind: ResourceType| {
            self.subscriptions[kind as usize].max_push_size(self.table(kind, tables))
        };
        ResourceType::ALL.into_iter().map(size).sum()
    }

    /// Builds the next push. It is empty while one is in flight or the client is up to date.
    ///
    /// # Errors
    /// The client has missed evicted tombstones.
    pub fn push(&mut self, tables: &ResourceTables) -> Result<Push, TooFarBehind> {
        if !self.is_idle() || tables.generation() == 0 {
            return Ok(Push::default());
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
        let mut push = Push::default();
        for (kind, delta) in deltas {
            if !delta.is_empty() || delta.must_respond {
                self.add_response(kind, delta, generation, &mut push);
            }
        }
        Ok(push)
    }

    fn add_response(
        &mut self,
        kind: ResourceType,
        mut delta: Delta<'_>,
        generation: u64,
        push: &mut Push,
    ) {
        push.bytes += delta
            .updated
            .iter()
            .map(|(name, entry)| entry.send_size(name))
            .sum::<usize>();
        let nonce = self.nonce(generation);
        let report = &mut self.subscription(kind).report;
        report.sent_generation = generation;
        report.resources += u64::try_from(delta.updated.len()).unwrap_or(u64::MAX);
        push.responses.push(DeltaDiscoveryResponse {
            system_version_info: format!("{generation:x}"),
            type_url: kind.url().to_owned(),
            nonce: nonce.clone(),
            resources: delta
                .updated
                .into_iter()
                .map(|(name, entry)| {
                    let aliases = delta.aliases.remove(name).unwrap_or_default();
                    resource(kind, name, entry, aliases)
                })
                .collect(),
            removed_resources: delta.removed,
        });
        self.in_flight
            .insert(nonce, SentResponse { kind, generation });
    }

    fn nonce(&mut self, generation: u64) -> String {
        self.nonces += 1;
        format!("{generation:x}-{:x}", self.nonces)
    }

    fn subscription(&mut self, kind: ResourceType) -> &mut Subscription {
        &mut self.subscriptions[kind as usize]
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
        let is_allowed =
            kind != ResourceType::GatewaySecret || self.key_access == KeyAccess::Granted;
        match &self.waypoint {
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

impl Subscription {
    fn update(&mut self, request: DeltaDiscoveryRequest) -> Result<(), SessionError> {
        let DeltaDiscoveryRequest {
            resource_names_subscribe: subscribe,
            resource_names_unsubscribe: unsubscribe,
            initial_resource_versions: versions,
            ..
        } = request;
        match &mut self.interest {
            None => {
                self.interest = Some(Interest::from_first_request(
                    subscribe,
                    &unsubscribe,
                    &versions,
                ));
                self.pending = PendingResponse::Initial(versions);
            }
            Some(_) if subscribe.is_empty() && unsubscribe.is_empty() => {}
            Some(interest) => {
                let before = interest.wildcard;
                let requested = interest.update(subscribe, &unsubscribe);
                if before == Wildcard::Subscribed && interest.wildcard == Wildcard::Unsubscribed {
                    self.unsubscribed = Unsubscribed::Wildcard;
                } else if !unsubscribe.is_empty() && self.unsubscribed == Unsubscribed::None {
                    self.unsubscribed = Unsubscribed::Names;
                }
                self.add_pending(requested);
            }
        }
        match &self.interest {
            Some(interest) if interest.names.len() > MAX_NAMES => Err(SessionError::TooManyNames),
            _ => Ok(()),
        }
    }

    fn max_push_size(&self, table: &ResourceTable) -> usize {
        match (&self.interest, &self.pending) {
            (Some(interest), _) if interest.wildcard == Wildcard::Unsubscribed => 0,
            (None, _) => 0,
            (Some(_), PendingResponse::Initial(_)) => table.send_size(),
            (Some(_), _) => table.send_size_since(self.generation),
        }
    }

    fn add_pending(&mut self, requested: PendingResponse) {
        match (&mut self.pending, requested) {
            (_, PendingResponse::None)
            | (PendingResponse::Initial(_), PendingResponse::Names(_)) => {}
            (PendingResponse::Names(pending), PendingResponse::Names(requested)) => {
                pending.extend(requested)
            }
            (pending, requested) => *pending = requested,
        }
    }

    /// The changes to send and any response that the client waits for. Marks them as sent.
    fn take_delta<'a>(
        &mut self,
        view: TypeView<'a, '_>,
        generation: u64,
    ) -> Result<Option<Delta<'a>>, TooFarBehind> {
        let Some(interest) = &self.interest else {
            return Ok(None);
        };
        let TypeView {
            table,
            lookup,
            node,
        } = view;
        let mut delta = Delta::default();
        let pending = mem::take(&mut self.pending);
        let unsubscribed = mem::take(&mut self.unsubscribed);
        if let Some(lookup) = lookup.filter(|_| interest.wildcard == Wildcard::Unsubscribed) {
            let on_demand = OnDemandView {
                table,
                lookup,
                keys: &interest.names,
                node,
            };
            if let PendingResponse::Initial(versions) = pending {
                delta.must_respond = true;
                self.sent.add_initial(on_demand, versions, &mut delta);
            } else {
                if self.generation < generation {
                    self.sent
                        .add_changes(on_demand, self.generation, &mut delta)?;
                }
                if let PendingResponse::Names(names) = pending {
                    delta.must_respond = true;
                    self.sent.add_subscribed(on_demand, &names, &mut delta);
                }
                if unsubscribed == Unsubscribed::Wildcard {
                    self.sent = SentNames::from_table(table);
                }
                if unsubscribed != Unsubscribed::None {
                    self.sent.remove_unsubscribed(on_demand, &mut delta);
                }
            }
            delta.dedup();
            self.generation = generation;
            return Ok((delta.must_respond || !delta.is_empty()).then_some(delta));
        }
        match pending {
            PendingResponse::Initial(versions) => {
                delta.must_respond = true;
                interest.add_initial(table, versions, &mut delta);
            }
            pending => {
                if self.generation < generation {
                    interest.add_changes(table, self.generation, &mut delta)?;
                }
                if let PendingResponse::Names(names) = pending {
                    delta.must_respond = true;
                    delta.add_named(table, names);
                }
            }
        }
        self.generation = generation;
        Ok((delta.must_respond || !delta.is_empty()).then_some(delta))
    }
}

#[cfg(test)]
mod tests;
