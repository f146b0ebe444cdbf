// SPDX-License-Identifier: Apache-2.0
//! The task of one delta xDS stream: connects the client's requests and the cache's updates to the pure [`Session`].
//!
//! The client's node metadata must match its token. A slow client stalls only its own task: changes in the meantime
//! are merged into its next push.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use ca::authenticate::{AUTH_FAILURE_MESSAGE, Caller, NodeAccount};
use http_body_util::BodyExt as _;
use identity::PeerValidity;
use model::NamespacedName;
use model::index::Index;
use model::output::xds::{Rejections, ResourceType};
use ops::shutdown::DrainSignal;
use parking_lot::RwLock;
use rand::RngExt as _;
use tokio::time::Instant;
use tonic::Status;
use tonic::body::Body;

use super::budget::{Account, Charge, ENTRY_BYTES, OverBudget, text_bytes};
use super::cache::XdsCache;
use super::connections::{ClientRole, Connection, Connections};
use super::copies::ClientCopies;
use super::grpc::{MessageSender, OutgoingMessage};
use super::node::{GatewayClaimError, NodeMetadata};
use super::pilot_metrics::count;
use super::plugin_states::ClientStates;
use super::refusal::Refusal;
use super::request::{DeltaRequest, RequestDecoder, RequestError};
use super::session::{KeyAccess, RequestOutcome, Session};
use super::{pilot_metrics, rejections};
use crate::certificates::authenticator::Authenticator;
use crate::inputs::exchange::{CopyExchange, CopySet};
use crate::serving::PeerAddr;

/// How long the first workload response waits for the client's policy subscription.
const POLICY_WAIT_TIMEOUT: Duration = Duration::from_millis(100);
/// Streams are closed after about this long, so that clients rebalance across replicas.
const MAX_STREAM_AGE: Duration = Duration::from_secs(30 * 60);
/// How long the stream of a removed machine stays open, so that it receives the removal of its workload.
const REMOVAL_GRACE: Duration = Duration::from_secs(5);

/// What all streams share.
#[derive(Debug, Clone)]
pub(super) struct StreamContext {
    pub(super) cache: Arc<XdsCache>,
    pub(super) index: Arc<RwLock<Index>>,
    pub(super) connections: Arc<Connections>,
    pub(super) copies: Arc<CopyExchange>,
    pub(super) node_accounts: Arc<[NodeAccount]>,
    pub(super) callers: Arc<Authenticator>,
    pub(super) drain: DrainSignal,
}

impl StreamContext {
    pub(super) fn role(&self, caller: &Caller) -> ClientRole {
        let is_caller = |account: &NodeAccount| {
            account.namespace == caller.namespace
                && account.service_account == caller.service_account
        };
        if caller.pod().is_some() && self.node_accounts.iter().any(is_caller) {
            ClientRole::NodeProxy
        } else {
            ClientRole::Other
        }
    }
}

/// One client's stream.
pub(super) struct ClientStream {
    context: StreamContext,
    caller: Caller,
    peer: Option<PeerAddr>,
    node: NodeMetadata,
    session: Session,
    /// When the oldest change that the session has not processed yet was published.
    changed_at: Option<Instant>,
    responses: MessageSender,
    rejections: Rejections,
    plugins: ClientStates,
    copies: ClientCopies,
    account: Account,
    charge: Charge,
}

/// Why a stream ended.
enum StreamEnd {
    /// The client disconnected, or the stream reached its maximum age.
    Closed,
    /// The client is sent this status.
    Error(Status),
    /// The client exceeded a limit.
    Limit { refusal: Refusal, reason: String },
}

impl From<OverBudget> for StreamEnd {
    fn from(error: OverBudget) -> Self {
        Self::Limit {
            refusal: Refusal::MemoryBudget,
            reason: error.to_string(),
        }
    }
}

impl ClientStream {
    pub(super) fn new(
        context: StreamContext,
        caller: Caller,
        peer: Option<PeerAddr>,
        account: Account,
        responses: MessageSender,
    ) -> Self {
        Self {
            context,
            caller,
            peer,
            node: NodeMetadata::default(),
            session: Session::default(),
            changed_at: None,
            responses,
            rejections: Rejections::new(),
            plugins: ClientStates::default(),
            copies: ClientCopies::default(),
            charge: account.empty_charge(),
            account,
        }
    }

    pub(super) async fn run(mut self, body: Body, mut validity: PeerValidity) {
        let end = tokio::select! {
            end = self.open_and_serve(body) => end,
            reason = poll_fn(|cx| validity.poll_revoked(cx)) => {
                Refusal::Caller("revoked").count();
                tracing::warn!(caller = %self.caller, %reason, "discovery client's certificate is revoked");
                StreamEnd::Error(Status::unauthenticated(AUTH_FAILURE_MESSAGE))
            }
        };

        let status = match end {
            StreamEnd::Closed => return,
            StreamEnd::Error(status) => status,
            StreamEnd::Limit { refusal, reason } => {
                let unserved = &self.context.connections.unserved;
                unserved.report_limit(&self.caller, refusal, &reason)
            }
        };
        tracing::warn!(caller = %self.caller, %status, "discovery stream refused");
        // If the queue is full, the client is not reading: just close the stream.
        let _ = self.responses.try_send(Err(status));
    }

    async fn open_and_serve(&mut self, body: Body) -> StreamEnd {
        let mut requests = RequestReader {
            body,
            decoder: RequestDecoder::new(&self.account),
            cache: Arc::clone(&self.context.cache),
        };
        let (node, waypoint, request) = match self.first_request(&mut requests).await {
            Ok(first) => first,
            Err(end) => return end,
        };

        let role = self.context.role(&self.caller);
        let connection = self
            .context
            .connections
            .open(&node, &self.caller, role, self.peer);
        self.session =
            Session::new(node.node_name.clone(), waypoint).with_module_source(node.module_source);
        self.node = node;

        tracing::info!(node = %self.node.id, connection = connection.id(), "discovery stream opened");
        let Err(end) = self.serve(request, &mut requests, &connection).await;
        tracing::info!(node = %self.node.id, connection = connection.id(), "discovery stream closed");
        end
    }

    /// Charges what the stream holds between requests.
    fn update_charge(&mut self) -> Result<(), OverBudget> {
        // The stream, its session and the registry of connections each have a copy.
        let node: usize = self.node.texts().map(|text| 3 * text_bytes(text)).sum();
        let reports = rejections::held_bytes(&self.rejections) + self.plugins.held_bytes();
        self.charge.set(node + self.session.held_bytes() + reports)
    }

    /// Reads the first request, which must identify the client.
    async fn first_request(
        &self,
        requests: &mut RequestReader,
    ) -> Result<(NodeMetadata, Option<NamespacedName>, DeltaRequest), StreamEnd> {
        // Until the initial sync, neither the client's pod nor the resources that it lists are known.
        let mut synced = self.context.cache.watch();
        tokio::select! {
            synced = synced.wait_for(|generation| *generation > 0) => {
                synced.map_err(|_| StreamEnd::Closed)?;
            }
            () = self.responses.closed() => return Err(StreamEnd::Closed),
            () = self.context.drain.requested() => return Err(StreamEnd::Closed),
        }
        let mut request = requests.next().await?;
        let node = request.node.take().ok_or_else(|| {
            StreamEnd::Error(Status::invalid_argument("the first request has no node id"))
        })?;
        if let Err(reason) = node.verify(&self.caller) {
            Refusal::Identity.count();
            tracing::warn!(node = %node.id, reason, "discovery client's node metadata does not match its token");
            return Err(StreamEnd::Error(Status::permission_denied(
                "authorization failure",
            )));
        }
        // An Envoy gateway starts with a type that is not served, and is reported as such.
        let is_envoy =
            node.gateway.is_none() && ResourceType::from_url(&request.fields.type_url).is_none();
        let waypoint = match is_envoy {
            true => None,
            false => self.waypoint(&node)?,
        };
        Ok((node, waypoint, request))
    }

    /// The waypoint that the client is an instance of.
    fn waypoint(&self, node: &NodeMetadata) -> Result<Option<NamespacedName>, StreamEnd> {
        if !node.claims_gateway() {
            return Ok(None);
        }
        let waypoint = node.waypoint(&self.caller, &*self.context.index.read());
        waypoint.map_err(|error| match error {
            GatewayClaimError::UnknownPod => {
                StreamEnd::Error(Status::unavailable("your pod is not known yet: retry later"))
            }
            GatewayClaimError::Mismatch { claimed } => {
                Refusal::Gateway.count();
                tracing::warn!(node = %node.id, caller = %self.caller, gateway = claimed, "discovery client is not an instance of the Gateway that it names");
                StreamEnd::Error(Status::permission_denied("authorization failure"))
            }
        })
    }

    async fn serve(
        &mut self,
        first: DeltaRequest,
        requests: &mut RequestReader,
        connection: &Connection,
    ) -> Result<std::convert::Infallible, StreamEnd> {
        let mut updates = self.context.cache.watch();
        let drain = self.context.drain.clone();
        let policy_deadline = Instant::now() + POLICY_WAIT_TIMEOUT;
        let mut age_deadline =
            Instant::now() + MAX_STREAM_AGE.mul_f64(rand::rng().random_range(0.9..1.1));
        let mut copies = self.context.copies.watch();
        let _listed = self.ask_for_copies(&first).await?;
        self.handle_request(first, connection).await?;
        loop {
            if self.context.callers.is_removed_machine(&self.caller) {
                age_deadline = age_deadline.min(Instant::now() + REMOVAL_GRACE);
            }
            let current = copies.borrow_and_update().clone();
            match current {
                Some(current) if !self.copies.awaits_return() => {
                    self.push(current).await?;
                    self.report_plugins(connection);
                    self.report_missing_keys(connection);
                }
                // This replica may know less than the proxies do.
                _ => self.update_charge()?,
            }
            connection.update(&self.session, self.account.held_bytes());
            connection.set_rejections(&self.rejections);
            tokio::select! {
                changed = copies.changed() => changed.map_err(|_| StreamEnd::Closed)?,
                request = requests.next() => self.handle_request(request?, connection).await?,
                changed = updates.changed() => {
                    changed.map_err(|_| StreamEnd::Closed)?;
                    self.changed_at.get_or_insert_with(Instant::now);
                }
                () = tokio::time::sleep_until(policy_deadline), if self.session.waits_for_policies() => {
                    self.session.stop_waiting();
                }
                () = tokio::time::sleep_until(age_deadline) => return Err(StreamEnd::Closed),
                () = drain.requested() => {
                    return Err(StreamEnd::Error(Status::unavailable("the control plane is shutting down")));
                }
            }
        }
    }

    /// Asks a client that keeps copies for those that are new here. Returns the charge for its list.
    async fn ask_for_copies(&mut self, first: &DeltaRequest) -> Result<Option<Charge>, StreamEnd> {
        let Some(held) = &first.fields.held_copies else {
            return Ok(None);
        };
        let charge = self.account.charge(2 * size_of_val(&*held.ids))?;
        let (copies, message) = ClientCopies::open(&held.ids, &self.context.copies);
        self.copies = copies;
        self.send(message).await?;
        Ok(Some(charge))
    }

    /// Waits until this replica has taken the newer values from the client's copies.
    async fn adopt_copies(&mut self, copies: Vec<Vec<u8>>) -> Result<(), StreamEnd> {
        if !self.copies.awaits_return() {
            return Ok(());
        }
        let bytes = copies.iter().map(|copy| copy.len() + ENTRY_BYTES).sum();
        let _charge = self.account.charge(bytes)?;
        let adopted = self.context.copies.adopt(copies).await;
        adopted.ok_or(StreamEnd::Closed)?;
        self.copies.set_returned();
        Ok(())
    }

    async fn handle_request(
        &mut self,
        mut request: DeltaRequest,
        connection: &Connection,
    ) -> Result<(), StreamEnd> {
        if request.fields.response_nonce == proto::INPUT_COPIES_NONCE {
            return self.adopt_copies(request.fields.returned_copies).await;
        }
        if request.fields.type_url == proto::PLUGIN_TYPE_URL {
            let is_report = request.fields.response_nonce == proto::RESOURCE_STATES_NONCE;
            let states = std::mem::take(&mut request.fields.resource_states);
            let is_first = !self.session.subscribes_to(ResourceType::Plugin);
            if (is_report || is_first) && self.session.waypoint().is_some() {
                self.plugins = ClientStates::new(states);
            }
            if is_report {
                return Ok(());
            }
        }
        if request.fields.type_url == proto::WAYPOINT_TYPE_URL
            && request.fields.response_nonce == proto::RESOURCE_STATES_NONCE
        {
            if self.session.waypoint().is_some() {
                let sources = request.fields.resource_states.into_iter();
                self.context
                    .connections
                    .outdated_jwks
                    .report(sources.map(|state| state.name));
            }
            return Ok(());
        }
        let outcome = self.session.handle_request(request);
        let outcome = outcome.map_err(|error| StreamEnd::Limit {
            refusal: Refusal::NameLimit,
            reason: error.to_string(),
        })?;
        match outcome {
            RequestOutcome::Subscription | RequestOutcome::Ignored | RequestOutcome::Ack(_) => {}
            RequestOutcome::StaleNonce(kind) => count("pilot_xds_expired_nonce", kind),
            RequestOutcome::Nack(kind, reason) => {
                count("pilot_total_xds_rejects", kind);
                self.record_rejection(kind, &reason);
                tracing::warn!(
                    connection = connection.id(),
                    node = connection.node(),
                    r#type = kind.label(),
                    reason,
                    "client rejected resources"
                );
            }
            RequestOutcome::UnknownType(response) => {
                let unserved = &self.context.connections.unserved;
                let status =
                    unserved.report(&self.caller.namespace, &self.node, &response.type_url);
                // Envoy would become ready on an empty response. A newer ztunnel or waypoint needs one to start.
                if self.node.proxy_type() != "ztunnel"
                    && !response
                        .type_url
                        .starts_with(proto::CULVERT_TYPE_URL_PREFIX)
                {
                    return Err(StreamEnd::Error(status));
                }

                let message = OutgoingMessage::encode(&*response);
                drop(response);
                let charge = self.account.charge(message.encoded_len())?;
                self.send(message.with_charge(charge)).await?;
            }
        }
        Ok(())
    }

    /// Any pod may open a stream, so only two kinds of client can mark an object as rejected: a waypoint, for the resources
    /// that are its own, and a proxy in the root namespace.
    fn record_rejection(&mut self, kind: ResourceType, message: &str) {
        let is_system = self.caller.pod().is_some()
            && self.context.index.read().root_namespace() == self.caller.namespace;
        let tables = self.context.cache.read();
        let table = match (kind, self.session.waypoint()) {
            (_, Some(waypoint)) if kind.is_per_gateway() => {
                let mut own = tables.waypoints(kind);
                own.find_map(|(name, table)| (name == waypoint).then_some(table))
            }
            (ResourceType::Address | ResourceType::Authorization, _) if is_system => {
                Some(tables.table(kind))
            }
            _ => None,
        };
        let is_served = |name: &str| table.is_some_and(|table| table.get(name).is_some());
        rejections::add(&mut self.rejections, kind, message, is_served);
    }

    async fn push(&mut self, copies: CopySet) -> Result<(), StreamEnd> {
        if let Some(message) = self.copies.update(copies) {
            self.send(message).await?;
        }
        if self.session.is_on_demand() {
            self.context.cache.enable_lookup();
        }
        self.authorize_keys()?;
        self.authorize_plugins()?;
        let changed_at = self.changed_at.take_if(|_| self.session.is_idle());
        let started = Instant::now();
        let responses = {
            let tables = self.context.cache.read();
            let push = self.session.push(&tables);
            push.map_err(|_| {
                StreamEnd::Error(Status::unavailable("too far behind: reconnect to resync"))
            })?
        };
        // Each request is followed by a push, so this covers what it has added.
        self.update_charge()?;
        if responses.is_empty() {
            return Ok(());
        }

        // All are charged before the first is sent, which a client can delay.
        let charges: Result<Vec<_>, _> = responses
            .iter()
            .map(|response| self.account.charge(response.held_bytes()))
            .collect();
        for (response, charge) in responses.into_iter().zip(charges?) {
            let kind = response.kind;
            rejections::clear(&mut self.rejections, &response);
            let message = response.into_message().with_charge(charge);
            count("pilot_xds_pushes", kind);
            pilot_metrics::observe(kind, message.encoded_len(), started.elapsed());
            self.send(message).await?;
        }
        if let Some(changed_at) = changed_at {
            metrics::histogram!("pilot_proxy_convergence_time").record(changed_at.elapsed());
        }
        Ok(())
    }

    /// Any pod can carry a Gateway's label, so private keys also need its service account. That can change, so it is
    /// checked before each push. A refused proxy keeps serving with what it has, until a rollout replaces it.
    fn authorize_keys(&mut self) -> Result<(), StreamEnd> {
        let gateway = self.session.waypoint();
        let Some(gateway) =
            gateway.filter(|_| self.session.subscribes_to(ResourceType::GatewaySecret))
        else {
            return Ok(());
        };
        let report = self.context.index.read().gateway_report(gateway);
        let access = match report {
            // A gateway without a Gateway has only Secrets of its own namespace, which its pod could mount.
            None if self.node.gateway.is_none() => KeyAccess::Granted,
            None => KeyAccess::Denied,
            Some(report) if report.service_account == self.caller.service_account => {
                KeyAccess::Granted
            }
            Some(report) => {
                Refusal::Gateway.count();
                let expected = &report.service_account;
                tracing::warn!(caller = %self.caller, %gateway, expected, "discovery client does not have its Gateway's service account");
                return Err(StreamEnd::Error(Status::permission_denied(
                    "the pod does not run as its Gateway's service account; see the annotation gateway.istio.io/service-account",
                )));
            }
        };
        match self.session.set_key_access(access) {
            true => Err(StreamEnd::Error(Status::unavailable(
                "the Gateway was created or deleted: reconnect to resync",
            ))),
            false => Ok(()),
        }
    }

    /// Plugins hold credentials, so they too need the Gateway's service account. A waypoint with another one keeps its stream
    /// and gets no plugins, so that their fail strategy applies. While its Gateway is missing, the last decision stands.
    fn authorize_plugins(&mut self) -> Result<(), StreamEnd> {
        let Some(gateway) = self.session.waypoint() else {
            return Ok(());
        };
        let index = self.context.index.read();
        let Some(access) = plugin_access(&index, &self.node, &self.caller, gateway) else {
            return Ok(());
        };
        match self.session.set_plugin_access(access) {
            true => Err(StreamEnd::Error(Status::unavailable(
                "the Gateway's service account has changed: reconnect to resync",
            ))),
            false => Ok(()),
        }
    }

    fn report_plugins(&self, connection: &Connection) {
        if self.session.waypoint().is_none() {
            return;
        }
        let reports = {
            let tables = self.context.cache.read();
            let plugins = self.session.plugins(&tables);
            self.plugins.reports(&self.session, &self.caller, plugins)
        };
        if let Some(reports) = reports {
            let all = &self.context.connections.plugins;
            all.set(connection.id(), &self.caller.key(), reports);
        }
    }

    fn report_missing_keys(&self, connection: &Connection) {
        if self.session.waypoint().is_none() {
            return;
        }
        let missing = self.session.missing_keys(&self.context.cache.read());
        if let Some((missing, pod)) = missing.zip(self.caller.pod()) {
            let all = &self.context.connections.missing_keys;
            all.set(connection.id(), pod.uid.clone(), missing);
        }
    }

    async fn send(&self, response: OutgoingMessage) -> Result<(), StreamEnd> {
        tokio::select! {
            sent = self.responses.send(Ok(response)) => sent.map_err(|_| StreamEnd::Closed),
            () = self.context.drain.requested() => Err(StreamEnd::Closed),
        }
    }
}

/// Whether an instance of a gateway may have its plugins. `None` while its Gateway is missing.
pub(super) fn plugin_access(
    index: &Index,
    node: &NodeMetadata,
    caller: &Caller,
    gateway: &NamespacedName,
) -> Option<KeyAccess> {
    match index.gateway_service_account(gateway) {
        None => node.gateway.is_none().then_some(KeyAccess::Granted),
        Some(account) if account == caller.service_account => Some(KeyAccess::Granted),
        Some(_) => Some(KeyAccess::Denied),
    }
}

/// The requests of a stream.
struct RequestReader {
    body: Body,
    decoder: RequestDecoder,
    cache: Arc<XdsCache>,
}

impl RequestReader {
    /// Cancel safe.
    async fn next(&mut self) -> Result<DeltaRequest, StreamEnd> {
        loop {
            if let Some(request) = self.decoder.next(&self.cache)? {
                return Ok(request);
            }
            match self.body.frame().await {
                Some(Ok(frame)) => self.decoder.push(&frame.into_data().unwrap_or_default()),
                None if !self.decoder.is_at_boundary() => {
                    return Err(RequestError::Truncated.into());
                }
                // After a transport error, no status can be sent.
                Some(Err(_)) | None => return Err(StreamEnd::Closed),
            }
        }
    }
}

impl From<RequestError> for StreamEnd {
    fn from(error: RequestError) -> Self {
        match error {
            RequestError::OverBudget(error) => error.into(),
            RequestError::NameTooLong(_) | RequestError::NodeTooLarge(_) => Self::Limit {
                refusal: Refusal::NameLimit,
                reason: error.to_string(),
            },
            _ => {
                Refusal::Malformed.count();
                let message = format!("the request can't be read: {error}");
                Self::Error(Status::invalid_argument(message))
            }
        }
    }
}
