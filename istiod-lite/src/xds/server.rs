// SPDX-License-Identifier: Apache-2.0
//! The delta xDS server (ADS): sends each client the resources that it subscribes to, and their changes.
//!
//! One task per stream connects the client's requests and the cache's updates to the pure [`session`]. Clients
//! authenticate with a service account token, which must match their node metadata. A slow client stalls only its own
//! task: changes in the meantime are merged into its next push.

use std::fmt::Display;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ca::authenticate::{
    AUTH_FAILURE_MESSAGE, AuthenticationError, Caller, NodeAccount, REVIEW_OUTAGE_MESSAGE,
    TokenSource,
};
use futures_util::Stream;
use futures_util::future::OptionFuture;
use model::NamespacedName;
use model::index::Index;
use model::output::xds::{Rejections, ResourceType};
use ops::shutdown::DrainSignal;
use parking_lot::RwLock;
use proto::ads::aggregated_discovery_service_server::AggregatedDiscoveryService;
use proto::ads::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse,
};
use rand::RngExt as _;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status, Streaming};

use super::cache::XdsCache;
use super::connections::{ClientRole, Connection, Connections, MAX_STREAMS_PER_POD, StreamSlot};
use super::istioctl::DebugScope;
use super::node::{GatewayClaimError, NodeMetadata};
use super::pilot_metrics::count;
use super::session::{KeyAccess, Push, RequestOutcome, Session};
use super::{istioctl, pilot_metrics, rejections};
use crate::bearer;

/// How long the first workload response waits for the client's policy subscription.
const POLICY_WAIT_TIMEOUT: Duration = Duration::from_millis(100);
/// Streams are closed after about this long, so that clients rebalance across replicas.
const MAX_STREAM_AGE: Duration = Duration::from_secs(30 * 60);
/// How many responses may be queued for a slow client.
const RESPONSE_QUEUE_SIZE: usize = 4;
/// The memory budget of all large pushes together, in KiB. A push larger than this runs alone.
const PUSH_BUDGET_KIB: u32 = 128 * 1024;
/// Pushes up to this size are exempt from the budget.
const SMALL_PUSH_KIB: usize = 256;
/// How long a large push may hold its budget permit.
const BUDGET_HOLD_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a state-of-the-world stream may take for its request, and then stays open.
const DEBUG_STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// The aggregated discovery service (ADS).
#[derive(Debug, Clone)]
pub(crate) struct XdsService {
    cache: Arc<XdsCache>,
    index: Arc<RwLock<Index>>,
    tokens: Arc<TokenSource>,
    connections: Arc<Connections>,
    budget: Arc<Semaphore>,
    drain: DrainSignal,
    replica: Arc<str>,
    node_accounts: Arc<[NodeAccount]>,
}

impl XdsService {
    /// Serves the cache's resources to authenticated clients, whose pods are looked up in the index.
    pub(crate) fn new(
        cache: Arc<XdsCache>,
        index: Arc<RwLock<Index>>,
        tokens: Arc<TokenSource>,
        connections: Arc<Connections>,
        replica: &str,
        node_accounts: &[NodeAccount],
        drain: DrainSignal,
    ) -> Self {
        let budget = Semaphore::new(usize::try_from(PUSH_BUDGET_KIB).unwrap_or(usize::MAX));
        Self {
            cache,
            index,
            tokens,
            connections,
            budget: Arc::new(budget),
            drain,
            replica: replica.into(),
            node_accounts: node_accounts.into(),
        }
    }
}

type ResponseStream = Pin<Box<dyn Stream<Item = Result<DeltaDiscoveryResponse, Status>> + Send>>;

#[tonic::async_trait]
impl AggregatedDiscoveryService for XdsService {
    type DeltaAggregatedResourcesStream = ResponseStream;
    type StreamAggregatedResourcesStream =
        Pin<Box<dyn Stream<Item = Result<DiscoveryResponse, Status>> + Send>>;

    async fn delta_aggregated_resources(
        &self,
        request: Request<Streaming<DeltaDiscoveryRequest>>,
    ) -> Result<Response<ResponseStream>, Status> {
        let token = token(request.metadata())?;
        let caller = self.tokens.authenticate(&token, SystemTime::now()).await;
        let caller = caller.map_err(|error| unauthenticated(&error))?;
        let slot = self.reserve(&caller.pod.uid, &caller)?;
        let peer = request.extensions().get().copied();
        let (responses, queue) = mpsc::channel(RESPONSE_QUEUE_SIZE);
        let stream = ClientStream {
            service: self.clone(),
            caller,
            peer,
            node: NodeMetadata::default(),
            session: Session::default(),
            changed_at: None,
            responses,
            permit: None,
            rejections: Rejections::new(),
            _slot: slot,
        };
        tokio::spawn(Box::pin(stream.run(request.into_inner())));
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    /// Serves one debug request from istioctl, and rejects everything else.
    async fn stream_aggregated_resources(
        &self,
        request: Request<Streaming<DiscoveryRequest>>,
    ) -> Result<Response<Self::StreamAggregatedResourcesStream>, Status> {
        let token = token(request.metadata())?;
        let namespace = self.tokens.namespace(&token, SystemTime::now()).await;
        let namespace = namespace.map_err(|error| unauthenticated(&error))?;
        let slot = self.reserve(&format!("namespace/{namespace}"), &namespace)?;
        let (responses, queue) = mpsc::channel(1);
        let (service, mut requests) = (self.clone(), request.into_inner());
        tokio::spawn(Box::pin(async move {
            let first = tokio::time::timeout(DEBUG_STREAM_TIMEOUT, requests.message()).await;
            let Ok(Ok(Some(first))) = first else { return };
            let _ = responses.send(service.debug(&first, &namespace)).await;
            // istioctl can lose a response that the end of the stream follows at once.
            tokio::select! {
                () = responses.closed() => {}
                () = tokio::time::sleep(DEBUG_STREAM_TIMEOUT) => {}
                () = service.drain.requested() => {}
            }
            drop(slot);
        }));
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }
}

impl XdsService {
    fn reserve(&self, owner: &str, caller: &impl Display) -> Result<StreamSlot, Status> {
        self.connections.reserve(owner).ok_or_else(|| {
            metrics::counter!("culvert_xds_refused_total", "reason" => "stream_limit").increment(1);
            tracing::warn!(%caller, limit = MAX_STREAMS_PER_POD, "too many discovery streams from one pod");
            Status::resource_exhausted(format!(
                "a pod may have {MAX_STREAMS_PER_POD} discovery streams open"
            ))
        })
    }

    fn debug(
        &self,
        request: &DiscoveryRequest,
        namespace: &str,
    ) -> Result<DiscoveryResponse, Status> {
        if !request.type_url.starts_with(istioctl::DEBUG_TYPE) {
            let node = NodeMetadata::from_proto(request.node.as_ref()).unwrap_or_default();
            return Err(self
                .connections
                .unserved
                .report(namespace, &node, &request.type_url));
        }
        let scope = match self.index.read().root_namespace() == namespace {
            true => DebugScope::Mesh,
            false => DebugScope::Namespace(namespace),
        };
        let response =
            istioctl::respond(request, scope, &self.replica, &self.connections.reports());
        response.inspect_err(|status| {
            metrics::counter!("culvert_xds_refused_total", "reason" => "debug").increment(1);
            tracing::warn!(
                namespace,
                reason = status.message(),
                "debug request refused"
            );
        })
    }
}

fn token(metadata: &MetadataMap) -> Result<String, Status> {
    bearer::token(metadata).map(str::to_owned).ok_or_else(|| {
        metrics::counter!("culvert_xds_refused_total", "reason" => "no_token").increment(1);
        Status::unauthenticated(AUTH_FAILURE_MESSAGE)
    })
}

fn unauthenticated(error: &AuthenticationError) -> Status {
    tracing::warn!(%error, "discovery client refused");
    let (reason, status) = match error.is_outage() {
        true => ("token_review", Status::unavailable(REVIEW_OUTAGE_MESSAGE)),
        false => ("token", Status::unauthenticated(AUTH_FAILURE_MESSAGE)),
    };
    metrics::counter!("culvert_xds_refused_total", "reason" => reason).increment(1);
    status
}

/// A large push's share of the memory budget, held until it is ACKed or NACKed, or until the deadline.
struct BudgetPermit {
    _permit: OwnedSemaphorePermit,
    deadline: Instant,
}

/// One client's stream.
struct ClientStream {
    service: XdsService,
    caller: Caller,
    peer: Option<crate::serving::PeerAddr>,
    node: NodeMetadata,
    session: Session,
    /// When the oldest change that the session has not processed yet was published.
    changed_at: Option<Instant>,
    responses: mpsc::Sender<Result<DeltaDiscoveryResponse, Status>>,
    permit: Option<BudgetPermit>,
    rejections: Rejections,
    _slot: StreamSlot,
}

/// Why a stream ended.
enum StreamEnd {
    /// The client disconnected, or the stream reached its maximum age.
    Closed,
    /// The client is sent this status.
    Error(Status),
}

impl ClientStream {
    async fn run(mut self, mut requests: Streaming<DeltaDiscoveryRequest>) {
        let end = match self.first_request(&mut requests).await {
            Ok((node, waypoint, request)) => {
                self.session = Session::new(node.node_name.clone(), waypoint);
                let connection =
                    self.service
                        .connections
                        .open(&node, &self.caller, self.role(), self.peer);
                self.node.clone_from(&node);
                tracing::info!(node = %node.id, connection = connection.id(), "discovery stream opened");
                let end = match self.serve(request, &mut requests, &connection).await {
                    Ok(never) => match never {},
                    Err(end) => end,
                };
                tracing::info!(node = %node.id, connection = connection.id(), "discovery stream closed");
                end
            }
            Err(end) => end,
        };
        if let StreamEnd::Error(status) = end {
            tracing::warn!(%status, "discovery stream refused");
            // If the queue is full, the client is not reading: just close the stream.
            let _ = self.responses.try_send(Err(status));
        }
    }

    fn role(&self) -> ClientRole {
        let is_caller = |account: &NodeAccount| {
            account.namespace == self.caller.namespace
                && account.service_account == self.caller.service_account
        };
        match self.service.node_accounts.iter().any(is_caller) {
            true => ClientRole::NodeProxy,
            false => ClientRole::Other,
        }
    }

    /// Reads the first request, which must identify the client.
    async fn first_request(
        &self,
        requests: &mut Streaming<DeltaDiscoveryRequest>,
    ) -> Result<(NodeMetadata, Option<NamespacedName>, DeltaDiscoveryRequest), StreamEnd> {
        let request = next_request(requests).await?;
        let node = NodeMetadata::from_proto(request.node.as_ref()).ok_or_else(|| {
            StreamEnd::Error(Status::invalid_argument("the first request has no node id"))
        })?;
        if let Err(reason) = node.verify(&self.caller) {
            metrics::counter!("culvert_xds_refused_total", "reason" => "identity").increment(1);
            tracing::warn!(node = %node.id, reason, "discovery client's node metadata does not match its token");
            return Err(StreamEnd::Error(Status::permission_denied(
                "authorization failure",
            )));
        }
        // An Envoy gateway starts with a type that is not served, and is reported as such.
        let is_envoy =
            node.gateway.is_none() && ResourceType::from_url(&request.type_url).is_none();
        let waypoint = match is_envoy {
            true => None,
            false => self.waypoint(&node).await?,
        };
        Ok((node, waypoint, request))
    }

    /// The waypoint that the client is an instance of.
    async fn waypoint(&self, node: &NodeMetadata) -> Result<Option<NamespacedName>, StreamEnd> {
        if !node.claims_gateway() {
            return Ok(None);
        }
        // Pods are unknown until the initial sync.
        let mut synced = self.service.cache.watch();
        tokio::select! {
            synced = synced.wait_for(|generation| *generation > 0) => {
                synced.map_err(|_| StreamEnd::Closed)?;
            }
            () = self.responses.closed() => return Err(StreamEnd::Closed),
            () = self.service.drain.requested() => return Err(StreamEnd::Closed),
        }
        let waypoint = node.waypoint(&self.caller, &*self.service.index.read());
        waypoint.map_err(|error| match error {
            GatewayClaimError::UnknownPod => {
                StreamEnd::Error(Status::unavailable("your pod is not known yet: retry later"))
            }
            GatewayClaimError::Mismatch { claimed } => {
                metrics::counter!("culvert_xds_refused_total", "reason" => "gateway").increment(1);
                tracing::warn!(node = %node.id, caller = %self.caller, gateway = claimed, "discovery client is not an instance of the Gateway that it names");
                StreamEnd::Error(Status::permission_denied("authorization failure"))
            }
        })
    }

    async fn serve(
        &mut self,
        first: DeltaDiscoveryRequest,
        requests: &mut Streaming<DeltaDiscoveryRequest>,
        connection: &Connection,
    ) -> Result<std::convert::Infallible, StreamEnd> {
        let mut updates = self.service.cache.watch();
        let drain = self.service.drain.clone();
        let policy_deadline = Instant::now() + POLICY_WAIT_TIMEOUT;
        let age_deadline =
            Instant::now() + MAX_STREAM_AGE.mul_f64(rand::rng().random_range(0.9..1.1));
        self.handle_request(first, connection).await?;
        loop {
            self.push().await?;
            connection.update(&self.session);
            connection.set_rejections(&self.rejections);
            let permit_expiry = self
                .permit
                .as_ref()
                .map(|permit| tokio::time::sleep_until(permit.deadline));
            tokio::select! {
                request = next_request(requests) => self.handle_request(request?, connection).await?,
                changed = updates.changed() => {
                    changed.map_err(|_| StreamEnd::Closed)?;
                    self.changed_at.get_or_insert_with(Instant::now);
                }
                () = tokio::time::sleep_until(policy_deadline), if self.session.waits_for_policies() => {
                    self.session.stop_waiting();
                }
                Some(()) = OptionFuture::from(permit_expiry) => self.permit = None,
                () = tokio::time::sleep_until(age_deadline) => return Err(StreamEnd::Closed),
                () = drain.requested() => {
                    return Err(StreamEnd::Error(Status::unavailable("the control plane is shutting down")));
                }
            }
        }
    }

    async fn handle_request(
        &mut self,
        request: DeltaDiscoveryRequest,
        connection: &Connection,
    ) -> Result<(), StreamEnd> {
        let outcome = self.session.handle_request(request);
        let outcome =
            outcome.map_err(|e| StreamEnd::Error(Status::resource_exhausted(e.to_string())))?;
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
                let unserved = &self.service.connections.unserved;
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
                self.send(*response).await?;
            }
        }
        if self.session.is_idle() {
            self.permit = None;
        }
        Ok(())
    }

    /// Any pod may open a stream, so only two kinds of client can mark an object as rejected: a waypoint, for the resources
    /// that are its own, and a proxy in the root namespace.
    fn record_rejection(&mut self, kind: ResourceType, message: &str) {
        let is_system = self.service.index.read().root_namespace() == self.caller.namespace;
        let tables = self.service.cache.read();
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

    async fn push(&mut self) -> Result<(), StreamEnd> {
        if self.session.is_on_demand() {
            self.service.cache.enable_lookup();
        }
        // Acquire the budget before building the push, so that a burst of clients waits without holding memory.
        let estimate = self.session.max_push_size(&self.service.cache.read());
        let mut permit = self.acquire_budget(estimate).await?;
        self.authorize_keys()?;
        let changed_at = self.changed_at.take_if(|_| self.session.is_idle());
        let started = Instant::now();
        let Push { responses, bytes } = {
            let tables = self.service.cache.read();
            let push = self.session.push(&tables);
            push.map_err(|_| {
                StreamEnd::Error(Status::unavailable("too far behind: reconnect to resync"))
            })?
        };
        if responses.is_empty() {
            return Ok(());
        }
        if bytes / 1024 <= SMALL_PUSH_KIB {
            permit = None;
        } else if permit.is_none() {
            permit = self.acquire_budget(bytes).await?;
        }
        if let Some(permit) = permit {
            self.permit = Some(BudgetPermit {
                _permit: permit,
                deadline: Instant::now() + BUDGET_HOLD_TIMEOUT,
            });
        }
        for response in responses {
            if let Some(kind) = ResourceType::from_url(&response.type_url) {
                count("pilot_xds_pushes", kind);
                pilot_metrics::observe(kind, &response, started.elapsed());
                rejections::clear(&mut self.rejections, kind, &response);
            }
            self.send(response).await?;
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
        let report = self.service.index.read().gateway_report(gateway);
        let access = match report {
            // A gateway without a Gateway has only Secrets of its own namespace, which its pod could mount.
            None if self.node.gateway.is_none() => KeyAccess::Granted,
            None => KeyAccess::Denied,
            Some(report) if report.service_account == self.caller.service_account => {
                KeyAccess::Granted
            }
            Some(report) => {
                metrics::counter!("culvert_xds_refused_total", "reason" => "gateway").increment(1);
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

    /// Waits for a share of the memory budget. Small pushes need none.
    async fn acquire_budget(
        &self,
        bytes: usize,
    ) -> Result<Option<OwnedSemaphorePermit>, StreamEnd> {
        let kib = bytes / 1024;
        if kib <= SMALL_PUSH_KIB {
            return Ok(None);
        }
        let permits = u32::try_from(kib).unwrap_or(u32::MAX).min(PUSH_BUDGET_KIB);
        tokio::select! {
            permit = Arc::clone(&self.service.budget).acquire_many_owned(permits) => {
                Ok(Some(permit.expect("broken invariant: the budget is never closed")))
            }
            () = self.responses.closed() => Err(StreamEnd::Closed),
            () = self.service.drain.requested() => Err(StreamEnd::Closed),
        }
    }

    async fn send(&self, response: DeltaDiscoveryResponse) -> Result<(), StreamEnd> {
        tokio::select! {
            sent = self.responses.send(Ok(response)) => sent.map_err(|_| StreamEnd::Closed),
            () = self.service.drain.requested() => Err(StreamEnd::Closed),
        }
    }
}

async fn next_request(
    requests: &mut Streaming<DeltaDiscoveryRequest>,
) -> Result<DeltaDiscoveryRequest, StreamEnd> {
    match requests.message().await {
        Ok(request) => request.ok_or(StreamEnd::Closed),
        Err(status) if is_malformed(&status) => {
            metrics::counter!("culvert_xds_refused_total", "reason" => "malformed").increment(1);
            Err(StreamEnd::Error(Status::invalid_argument(format!(
                "the request can't be read: {}",
                status.message()
            ))))
        }
        // The transport failed, so no status can be sent.
        Err(_) => Err(StreamEnd::Closed),
    }
}

/// Whether the request was undecodable or too large, as opposed to a transport error.
fn is_malformed(status: &Status) -> bool {
    let is_transport_error = std::error::Error::source(status).is_some();
    matches!(
        status.code(),
        Code::Internal | Code::OutOfRange | Code::ResourceExhausted | Code::InvalidArgument
    ) && !is_transport_error
}
