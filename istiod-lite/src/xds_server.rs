// SPDX-License-Identifier: Apache-2.0
//! Delta discovery: each client is sent what it subscribes to, and what changes.
//!
//! One task per stream joins a client's requests, the news of the catalogue and
//! the pure [`session`]. Clients prove who they are by a service-account token,
//! and must be who their node metadata says. A slow client stalls its own task
//! only: what changes meanwhile is merged into its next push.

pub mod connections;
pub mod istioctl;
pub mod node;
pub mod pilot_metrics;
pub mod rejections;
pub mod session;
pub mod unserved;

use std::{
    fmt::Display,
    pin::Pin,
    sync::Arc,
    time::{Duration, SystemTime},
};

use futures_util::{Stream, future::OptionFuture};
use ops::shutdown::DrainSignal;
use parking_lot::RwLock;
use proto::ads::{
    DeltaDiscoveryRequest, DeltaDiscoveryResponse, DiscoveryRequest, DiscoveryResponse,
    aggregated_discovery_service_server::AggregatedDiscoveryService,
};
use rand::RngExt as _;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, mpsc},
    time::Instant,
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Request, Response, Status, Streaming, metadata::MetadataMap};

use self::{
    connections::{Connection, Connections, MAX_STREAMS_PER_POD, Role, Slot},
    istioctl::Scope,
    node::{Node, NotOfGateway},
    pilot_metrics::count,
    rejections::Rejections,
    session::{Heard, Push, Session},
};
use crate::{
    authenticate::{
        AuthenticationError, Caller, NodeAccount, OPAQUE_REFUSAL, REVIEW_OUTAGE, Tokens,
    },
    bearer,
    catalogue::{Catalogue, ResourceType},
    facts::NamespacedName,
    index::Index,
};

/// How long a first answer about workloads waits for the request for policies.
const POLICIES_GRACE: Duration = Duration::from_millis(100);
/// Streams end after about this long, so that clients spread over replicas anew.
const MAX_AGE: Duration = Duration::from_secs(30 * 60);
/// Responses that a slow reader may leave in its queue.
const QUEUE: usize = 4;
/// What all large pushes together may hold in memory, in KiB; a larger one goes alone.
const BUDGET_KIB: u32 = 128 * 1024;
/// Pushes smaller than this don't count.
const SMALL_KIB: usize = 256;
/// How long a large push may keep others waiting.
const BUDGET_HOLD: Duration = Duration::from_secs(10);
/// How long a state-of-the-world stream may take for its request, and then stays open.
const DEBUG_STREAM_TIMEOUT: Duration = Duration::from_secs(10);

/// The discovery service.
#[derive(Debug, Clone)]
pub struct Discovery {
    catalogue: Arc<Catalogue>,
    index: Arc<RwLock<Index>>,
    tokens: Arc<Tokens>,
    connections: Arc<Connections>,
    budget: Arc<Semaphore>,
    drain: DrainSignal,
    replica: Arc<str>,
    node_accounts: Arc<[NodeAccount]>,
}

impl Discovery {
    /// Serves what the catalogue holds to those whose tokens are known; the index knows
    /// their pods.
    pub fn new(
        catalogue: Arc<Catalogue>,
        index: Arc<RwLock<Index>>,
        tokens: Arc<Tokens>,
        connections: Arc<Connections>,
        replica: &str,
        node_accounts: &[NodeAccount],
        drain: DrainSignal,
    ) -> Self {
        let budget = Semaphore::new(usize::try_from(BUDGET_KIB).unwrap_or(usize::MAX));
        Self {
            catalogue,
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

type Responses = Pin<Box<dyn Stream<Item = Result<DeltaDiscoveryResponse, Status>> + Send>>;

#[tonic::async_trait]
impl AggregatedDiscoveryService for Discovery {
    type DeltaAggregatedResourcesStream = Responses;
    type StreamAggregatedResourcesStream =
        Pin<Box<dyn Stream<Item = Result<DiscoveryResponse, Status>> + Send>>;

    async fn delta_aggregated_resources(
        &self,
        request: Request<Streaming<DeltaDiscoveryRequest>>,
    ) -> Result<Response<Responses>, Status> {
        let token = token(request.metadata())?;
        let caller = self.tokens.caller(&token, SystemTime::now()).await;
        let caller = caller.map_err(|error| unauthenticated(&error))?;
        let slot = self.reserve(&caller.pod.uid, &caller)?;
        let peer = request.extensions().get().copied();
        let (responses, queue) = mpsc::channel(QUEUE);
        let stream = ClientStream {
            service: self.clone(),
            caller,
            peer,
            node: Node::default(),
            session: Session::default(),
            changed_at: None,
            responses,
            held: None,
            rejections: Rejections::new(),
            _slot: slot,
        };
        tokio::spawn(Box::pin(stream.run(request.into_inner())));
        Ok(Response::new(Box::pin(ReceiverStream::new(queue))))
    }

    /// Answers one debug request of istioctl, and refuses everything else.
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

impl Discovery {
    fn reserve(&self, owner: &str, caller: &impl Display) -> Result<Slot, Status> {
        self.connections.reserve(owner).ok_or_else(|| {
            metrics::counter!("culvert_xds_refused_total", "reason" => "stream_limit").increment(1);
            tracing::warn!(%caller, limit = MAX_STREAMS_PER_POD, "too many discovery streams of one pod");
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
            let node = Node::read(request.node.as_ref()).unwrap_or_default();
            return Err(self
                .connections
                .unserved
                .report(namespace, &node, &request.type_url));
        }
        let scope = match self.index.read().root_namespace() == namespace {
            true => Scope::Mesh,
            false => Scope::Namespace(namespace),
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
        Status::unauthenticated(OPAQUE_REFUSAL)
    })
}

fn unauthenticated(error: &AuthenticationError) -> Status {
    tracing::warn!(%error, "discovery client refused");
    let (reason, status) = match error.is_outage() {
        true => ("token_review", Status::unavailable(REVIEW_OUTAGE)),
        false => ("token", Status::unauthenticated(OPAQUE_REFUSAL)),
    };
    metrics::counter!("culvert_xds_refused_total", "reason" => reason).increment(1);
    status
}

/// A large push keeps its share of the budget until it is answered, or for a while.
struct Held {
    _share: OwnedSemaphorePermit,
    until: Instant,
}

/// One client's stream.
struct ClientStream {
    service: Discovery,
    caller: Caller,
    peer: Option<crate::serving::Peer>,
    node: Node,
    session: Session,
    /// When the oldest change was published that the session has not looked at yet.
    changed_at: Option<Instant>,
    responses: mpsc::Sender<Result<DeltaDiscoveryResponse, Status>>,
    held: Option<Held>,
    rejections: Rejections,
    _slot: Slot,
}

/// Why a stream is over.
enum End {
    /// The client went away, or its time is up.
    Quietly,
    /// The client is told.
    Refused(Status),
}

impl ClientStream {
    async fn run(mut self, mut requests: Streaming<DeltaDiscoveryRequest>) {
        let end = match self.first(&mut requests).await {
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
        if let End::Refused(status) = end {
            tracing::warn!(%status, "discovery stream refused");
            // If the queue is full, the client isn't reading: closing has to do.
            let _ = self.responses.try_send(Err(status));
        }
    }

    fn role(&self) -> Role {
        let is_caller = |account: &NodeAccount| {
            account.namespace == self.caller.namespace
                && account.service_account == self.caller.service_account
        };
        match self.service.node_accounts.iter().any(is_caller) {
            true => Role::NodeProxy,
            false => Role::Other,
        }
    }

    /// The first request, which has to say who the client is.
    async fn first(
        &self,
        requests: &mut Streaming<DeltaDiscoveryRequest>,
    ) -> Result<(Node, Option<NamespacedName>, DeltaDiscoveryRequest), End> {
        let request = next(requests).await?;
        let node = Node::read(request.node.as_ref()).ok_or_else(|| {
            End::Refused(Status::invalid_argument("the first request has no node id"))
        })?;
        if let Err(reason) = node.is(&self.caller) {
            metrics::counter!("culvert_xds_refused_total", "reason" => "identity").increment(1);
            tracing::warn!(node = %node.id, reason, "discovery client is not who it says");
            return Err(End::Refused(Status::permission_denied(
                "authorization failure",
            )));
        }
        let waypoint = self.waypoint(&node).await?;
        Ok((node, waypoint, request))
    }

    /// The waypoint that the client is an instance of.
    async fn waypoint(&self, node: &Node) -> Result<Option<NamespacedName>, End> {
        if node.gateway.is_none() {
            return Ok(None);
        }
        // While the cluster isn't known, no pod is.
        let mut known = self.service.catalogue.watch();
        tokio::select! {
            known = known.wait_for(|generation| *generation > 0) => {
                known.map_err(|_| End::Quietly)?;
            }
            () = self.responses.closed() => return Err(End::Quietly),
            () = self.service.drain.requested() => return Err(End::Quietly),
        }
        let waypoint = node.waypoint(&self.caller, &*self.service.index.read());
        waypoint.map_err(|error| match error {
            NotOfGateway::UnknownPod => {
                End::Refused(Status::unavailable("your pod is not known yet: come again"))
            }
            NotOfGateway::Foreign { said } => {
                metrics::counter!("culvert_xds_refused_total", "reason" => "gateway").increment(1);
                tracing::warn!(node = %node.id, caller = %self.caller, gateway = said, "discovery client is no instance of the Gateway that it names");
                End::Refused(Status::permission_denied("authorization failure"))
            }
        })
    }

    async fn serve(
        &mut self,
        first: DeltaDiscoveryRequest,
        requests: &mut Streaming<DeltaDiscoveryRequest>,
        connection: &Connection,
    ) -> Result<std::convert::Infallible, End> {
        let mut news = self.service.catalogue.watch();
        let drain = self.service.drain.clone();
        let grace = Instant::now() + POLICIES_GRACE;
        let age = Instant::now() + MAX_AGE.mul_f64(rand::rng().random_range(0.9..1.1));
        self.hear(first, connection).await?;
        loop {
            self.push().await?;
            connection.update(&self.session);
            connection.set_rejections(&self.rejections);
            let held_until = self
                .held
                .as_ref()
                .map(|held| tokio::time::sleep_until(held.until));
            tokio::select! {
                request = next(requests) => self.hear(request?, connection).await?,
                changed = news.changed() => {
                    changed.map_err(|_| End::Quietly)?;
                    self.changed_at.get_or_insert_with(Instant::now);
                }
                () = tokio::time::sleep_until(grace), if self.session.waits_for_policies() => {
                    self.session.stop_waiting();
                }
                Some(()) = OptionFuture::from(held_until) => self.held = None,
                () = tokio::time::sleep_until(age) => return Err(End::Quietly),
                () = drain.requested() => {
                    return Err(End::Refused(Status::unavailable("the control plane shuts down")));
                }
            }
        }
    }

    async fn hear(
        &mut self,
        request: DeltaDiscoveryRequest,
        connection: &Connection,
    ) -> Result<(), End> {
        let heard = self.session.hear(request);
        let heard = heard.map_err(|e| End::Refused(Status::resource_exhausted(e.to_string())))?;
        match heard {
            Heard::Subscription | Heard::Ignored | Heard::Accepted(_) => {}
            Heard::Stale(of) => count("pilot_xds_expired_nonce", of),
            Heard::Rejected(of, reason) => {
                count("pilot_total_xds_rejects", of);
                self.note_rejection(of, &reason);
                tracing::warn!(
                    connection = connection.id(),
                    node = connection.node(),
                    r#type = of.label(),
                    reason,
                    "client rejected resources"
                );
            }
            Heard::UnknownType(response) => {
                let unserved = &self.service.connections.unserved;
                let refusal =
                    unserved.report(&self.caller.namespace, &self.node, &response.type_url);
                // Envoy would become ready on an empty response. A newer ztunnel or waypoint needs one to start.
                if self.node.proxy_type() != "ztunnel"
                    && !response
                        .type_url
                        .starts_with(proto::CULVERT_TYPE_URL_PREFIX)
                {
                    return Err(End::Refused(refusal));
                }
                self.send(*response).await?;
            }
        }
        if self.session.is_idle() {
            self.held = None;
        }
        Ok(())
    }

    /// Any pod may open a stream, so only two kinds of client can mark an object as rejected: a waypoint, for the resources
    /// that are its own, and a proxy in the root namespace.
    fn note_rejection(&mut self, of: ResourceType, message: &str) {
        let is_system = self.service.index.read().root_namespace() == self.caller.namespace;
        let tables = self.service.catalogue.read();
        let table = match (of, self.session.waypoint()) {
            (ResourceType::Waypoint | ResourceType::WaypointService, Some(waypoint)) => {
                let mut own = tables.waypoints(of);
                own.find_map(|(name, table)| (name == waypoint).then_some(table))
            }
            (ResourceType::Address | ResourceType::Authorization, _) if is_system => {
                Some(tables.of(of))
            }
            _ => None,
        };
        let is_served = |name: &str| table.is_some_and(|table| table.get(name).is_some());
        rejections::add(&mut self.rejections, of, message, is_served);
    }

    async fn push(&mut self) -> Result<(), End> {
        if self.session.is_on_demand() {
            self.service.catalogue.keep_lookup();
        }
        // Its turn comes before anything is made for it: clients that come all at once wait with empty hands.
        let at_most = self.session.at_most(&self.service.catalogue.read());
        let mut share = self.share(at_most).await?;
        let changed_at = self.changed_at.take_if(|_| self.session.is_idle());
        let started = Instant::now();
        let Push { responses, bytes } = {
            let tables = self.service.catalogue.read();
            let push = self.session.push(&tables);
            push.map_err(|_| End::Refused(Status::unavailable("too far behind: come again")))?
        };
        if responses.is_empty() {
            return Ok(());
        }
        if bytes / 1024 <= SMALL_KIB {
            share = None;
        } else if share.is_none() {
            share = self.share(bytes).await?;
        }
        if let Some(share) = share {
            self.held = Some(Held {
                _share: share,
                until: Instant::now() + BUDGET_HOLD,
            });
        }
        for response in responses {
            if let Some(of) = ResourceType::from_url(&response.type_url) {
                count("pilot_xds_pushes", of);
                pilot_metrics::observe(of, &response, started.elapsed());
                rejections::forget(&mut self.rejections, of, &response);
            }
            self.send(response).await?;
        }
        if let Some(changed_at) = changed_at {
            metrics::histogram!("pilot_proxy_convergence_time").record(changed_at.elapsed());
        }
        Ok(())
    }

    /// Waits for its share of the budget; small pushes need none.
    async fn share(&self, bytes: usize) -> Result<Option<OwnedSemaphorePermit>, End> {
        let kib = bytes / 1024;
        if kib <= SMALL_KIB {
            return Ok(None);
        }
        let share = u32::try_from(kib).unwrap_or(u32::MAX).min(BUDGET_KIB);
        tokio::select! {
            share = Arc::clone(&self.service.budget).acquire_many_owned(share) => {
                Ok(Some(share.expect("broken invariant: the budget is never closed")))
            }
            () = self.responses.closed() => Err(End::Quietly),
            () = self.service.drain.requested() => Err(End::Quietly),
        }
    }

    async fn send(&self, response: DeltaDiscoveryResponse) -> Result<(), End> {
        tokio::select! {
            sent = self.responses.send(Ok(response)) => sent.map_err(|_| End::Quietly),
            () = self.service.drain.requested() => Err(End::Quietly),
        }
    }
}

async fn next(
    requests: &mut Streaming<DeltaDiscoveryRequest>,
) -> Result<DeltaDiscoveryRequest, End> {
    match requests.message().await {
        Ok(request) => request.ok_or(End::Quietly),
        Err(status) if is_unreadable(&status) => {
            metrics::counter!("culvert_xds_refused_total", "reason" => "malformed").increment(1);
            Err(End::Refused(Status::invalid_argument(format!(
                "the request can't be read: {}",
                status.message()
            ))))
        }
        // A transport that broke: there is nobody to tell.
        Err(_) => Err(End::Quietly),
    }
}

/// What was sent is no message, or larger than any may be; everything else is about the transport.
fn is_unreadable(status: &Status) -> bool {
    let by_the_transport = std::error::Error::source(status).is_some();
    matches!(
        status.code(),
        Code::Internal | Code::OutOfRange | Code::ResourceExhausted | Code::InvalidArgument
    ) && !by_the_transport
}
