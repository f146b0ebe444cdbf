// SPDX-License-Identifier: Apache-2.0
//! The xDS client loop: connects, dispatches responses to the handlers, and reconnects with backoff.
//!
//! It also reports metrics to an observer and signals the initial sync. Any error ends at most the current stream; the
//! next stream resumes from the accepted resource versions.
//!
//! Culvert's own types are requested only while the control plane may be Culvert's. istiod ends a stream that requests
//! them, or, in its root namespace, reports all their resources as removed. Their resources are kept meanwhile.

use std::fmt;
use std::pin::Pin;
use std::task::Poll;
use std::time::SystemTime;

use proto::ads::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node, ResourceState};
use rand::RngExt;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::{Body as HttpBody, Bytes, StdError};
use tonic::{Code, Status};

use crate::backoff::{Backoff, Progress};
use crate::call::AdsCall;
use crate::decoder::{Decoded, ResponseDecoder};
use crate::input_copies::CopyStore;
use crate::mirror::{Freshness, Mirror};
use crate::on_demand::OnDemandKeys;
use crate::subscription::{
    DeltaUpdate, Rejection, Resource, Subscription, change_keys, nack_unknown_type,
};

/// Capacity of the ACK queue, for a control plane that is slow to read.
const MAX_QUEUED_ACKS: usize = 16;

/// A boxed future that may move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Applies the resources of one type.
pub trait Handler: Send {
    /// The type URL to subscribe to.
    fn type_url(&self) -> &'static str;

    /// The keys of an on-demand subscription, or `None` for a wildcard subscription.
    fn demand(&self) -> Option<OnDemandKeys> {
        None
    }

    /// The states of resources that load in the background. The whole list is sent when a stream opens, and whenever it
    /// changes.
    fn states(&self) -> Option<watch::Receiver<Vec<ResourceState>>> {
        None
    }

    /// Whether a large response may be applied in chunks as it arrives, removals last. Must be false for on-demand
    /// types, and for types whose meaning changes while some resources are missing.
    fn accepts_chunks(&self) -> bool {
        false
    }

    /// Whether the initial sync waits for this type. Another control plane implementation may not serve it.
    fn is_required(&self) -> bool {
        true
    }

    /// Whether a rejected resource is replaced by one that denies its traffic. If so, a response with rejections still
    /// completes the initial sync, and the previously accepted version is discarded.
    fn fails_closed(&self) -> bool {
        false
    }

    /// Applies `resources`, then deletes `removed`. Returns the rejected resources; the others stay applied.
    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection>;
}

/// Why a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Termination {
    /// It could not be opened.
    ConnectionError,
    /// The transport or the control plane disconnected, which is routine.
    Reconnect,
    /// The control plane returned an error.
    Error,
    /// The control plane closed it cleanly.
    Complete,
}

impl Termination {
    /// The value of Istio's metric label `reason`.
    pub fn label(self) -> &'static str {
        match self {
            Self::ConnectionError => "ConnectionError",
            Self::Reconnect => "Reconnect",
            Self::Error => "Error",
            Self::Complete => "Complete",
        }
    }
}

/// Which implementation a response came from.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ControlPlane {
    /// It serves Culvert's own types.
    Culvert,
    /// Another one, such as istiod.
    Other,
}

impl ControlPlane {
    /// Every release of Culvert's control plane sends a hexadecimal version, or none. istiod sends a date.
    fn from_response(response: &DeltaDiscoveryResponse) -> Self {
        let mut version = response.system_version_info.bytes();
        match version.all(|byte| byte.is_ascii_hexdigit()) {
            true => Self::Culvert,
            false => Self::Other,
        }
    }

    fn serves(self, type_url: &str) -> bool {
        self == Self::Culvert || !type_url.starts_with(proto::CULVERT_TYPE_URL_PREFIX)
    }
}

/// Receives the client's events, for metrics.
pub trait Observer: Send {
    /// A stream ended, or could not be opened.
    fn terminated(&mut self, reason: Termination);
    /// A response of this type arrived, with this many bytes of resources.
    fn message(&mut self, type_url: &str, bytes: usize);
    /// This many resources of a response of this type were rejected.
    fn rejected(&mut self, type_url: &str, resources: usize);
    /// The latest version of this many resources of this type is rejected.
    fn out_of_sync(&mut self, _type_url: &str, _resources: usize) {}
    /// The control plane implementation changed.
    fn control_plane(&mut self, _current: ControlPlane) {}
}

/// The label for types that were not subscribed to, whose URLs may be arbitrary text.
const UNKNOWN_TYPE: &str = "unknown";

/// Counts nothing.
impl Observer for () {
    fn terminated(&mut self, _reason: Termination) {}
    fn message(&mut self, _type_url: &str, _bytes: usize) {}
    fn rejected(&mut self, _type_url: &str, _resources: usize) {}
}

/// A client of one control plane.
pub struct Client<C, O = ()> {
    connect: C,
    node: Node,
    subscribers: Vec<Subscriber>,
    observer: O,
    synced: watch::Sender<bool>,
    /// As of the latest response.
    control_plane: ControlPlane,
    mirror: Option<Mirror>,
    copies: CopyStore,
}

struct Subscriber {
    subscription: Subscription,
    handler: Box<dyn Handler>,
    demand: Option<OnDemandKeys>,
    states: Option<watch::Receiver<Vec<ResourceState>>>,
}

impl Subscriber {
    fn open(&mut self, node: &Node) -> DeltaDiscoveryRequest {
        let mut request = match &self.demand {
            Some(demand) => self.subscription.open_keys(node, &demand.open()),
            None => self.subscription.open(node),
        };
        if let Some(states) = &mut self.states {
            request.resource_states = states.borrow_and_update().clone();
        }
        request
    }

    /// Waits until the handler's states change, and returns the request that reports them. Cancel safe.
    async fn next_states(&mut self) -> DeltaDiscoveryRequest {
        if let Some(states) = &mut self.states
            && states.changed().await.is_ok()
        {
            return DeltaDiscoveryRequest {
                type_url: self.subscription.type_url().into(),
                response_nonce: proto::RESOURCE_STATES_NONCE.into(),
                resource_states: states.borrow_and_update().clone(),
                ..DeltaDiscoveryRequest::default()
            };
        }
        std::future::pending().await
    }

    /// Whether this type no longer blocks the initial sync. On-demand types never do.
    fn is_synced(&self) -> bool {
        self.demand.is_some() || !self.handler.is_required() || self.subscription.acknowledged()
    }
}

impl<C, O: Observer> Client<C, O> {
    /// Creates a client that subscribes to each handler's type, in order. `connect` is called once per stream.
    pub fn new(connect: C, node: Node, handlers: Vec<Box<dyn Handler>>, observer: O) -> Self {
        let subscribers: Vec<_> = handlers
            .into_iter()
            .map(|handler| Subscriber {
                subscription: Subscription::new(handler.type_url()),
                demand: handler.demand(),
                states: handler.states(),
                handler,
            })
            .collect();
        let synced = watch::Sender::new(subscribers.is_empty());
        Self {
            connect,
            node,
            subscribers,
            observer,
            synced,
            control_plane: ControlPlane::Culvert,
            mirror: None,
            copies: CopyStore::default(),
        }
    }

    /// Copies the accepted resources to `mirror` from now on. For wildcard subscriptions whose handlers keep the previous
    /// version of a rejected resource.
    pub fn mirror_to(&mut self, mirror: Mirror) {
        self.mirror = Some(mirror);
    }

    /// Applies a [`Mirror::snapshot`] that was last current at `confirmed`. The first stream lists its versions, and so
    /// receives what has changed or was removed since. It does not complete the initial sync.
    ///
    /// # Errors
    /// A required type is missing, or one of its resources is rejected. The rest stays applied, but must not be used
    /// before the initial sync.
    pub fn restore(
        &mut self,
        snapshot: Vec<DeltaDiscoveryResponse>,
        confirmed: SystemTime,
    ) -> Result<(), Rejection> {
        let handlers = self.subscribers.iter().map(|s| &s.handler);
        let required = handlers.filter(|handler| handler.is_required());
        let mut missing: Vec<_> = required.map(|handler| handler.type_url()).collect();

        let mut rejected = Vec::new();
        for response in snapshot {
            let is_required = missing.contains(&response.type_url.as_str());
            missing.retain(|type_url| *type_url != response.type_url);
            let mut chunks = AppliedChunks::default();
            self.apply_chunk(response, &mut chunks);
            if is_required {
                rejected.append(&mut chunks.rejected);
            }
        }

        let missing = missing.into_iter().map(|type_url| Rejection {
            name: type_url.to_owned(),
            reason: "the type is missing".to_owned(),
        });
        if let Some(rejection) = rejected.into_iter().chain(missing).next() {
            return Err(rejection);
        }
        if let Some(mirror) = &self.mirror {
            mirror.commit(Freshness::Restored(confirmed));
        }
        Ok(())
    }

    /// Becomes true, and stays true, once each required wildcard type has had a response that was fully accepted or
    /// failed closed.
    pub fn synced(&self) -> watch::Receiver<bool> {
        self.synced.subscribe()
    }

    /// Runs until the future is dropped.
    pub async fn run<S, E>(mut self)
    where
        C: Fn() -> BoxFuture<'static, Result<S, E>>,
        E: fmt::Display,
        S: GrpcService<Body>,
        S::ResponseBody: HttpBody<Data = Bytes> + Send + 'static,
        <S::ResponseBody as HttpBody>::Error: Into<StdError> + Send,
    {
        let mut backoff = Backoff::default();
        loop {
            let connected = (self.connect)().await;
            let opened = Instant::now();
            let mut progress = Progress::NoResponse;
            let (reason, detail) = match connected {
                Ok(service) => self.stream(service, &mut progress).await,
                Err(error) => (Termination::ConnectionError, error.to_string()),
            };
            self.observer.terminated(reason);
            if let Some(mirror) = &self.mirror {
                mirror.stream_ended(SystemTime::now());
            }
            for Subscriber { subscription, .. } in &mut self.subscribers {
                subscription.stream_ended();
                self.observer.out_of_sync(subscription.type_url(), 0);
            }
            let random = rand::rng().random_range(0.0..1.0);
            let delay = backoff.next_delay(progress, opened.elapsed(), random);
            tracing::warn!(reason = reason.label(), %detail, ?delay, "xDS stream ended");
            tokio::time::sleep(delay).await;
        }
    }

    /// Runs one stream until it ends, and returns the reason with a detail for the log.
    async fn stream<S>(&mut self, service: S, progress: &mut Progress) -> (Termination, String)
    where
        S: GrpcService<Body>,
        S::ResponseBody: HttpBody<Data = Bytes> + Send + 'static,
        <S::ResponseBody as HttpBody>::Error: Into<StdError> + Send,
    {
        let (requests, outgoing) = mpsc::channel(self.subscribers.len() + MAX_QUEUED_ACKS);
        let mut deferred: Vec<_> = (0..self.subscribers.len()).collect();
        let mut held_copies = Some(self.copies.open());
        for mut request in self.subscribe(&mut deferred) {
            request.held_copies = held_copies.take();
            requests
                .try_send(request)
                .expect("the queue holds a request per subscription");
        }
        let handlers = self.subscribers.iter().map(|s| &s.handler);
        let chunked_types = handlers
            .filter(|handler| handler.accepts_chunks())
            .map(|handler| handler.type_url());
        let decoder = ResponseDecoder::new(chunked_types.collect());
        let mut responses = match AdsCall::open(service, outgoing, decoder).await {
            Ok(call) => call,
            Err(status) => return (Termination::ConnectionError, describe(&status)),
        };
        tracing::info!(node = %self.node.id, "xDS stream open");
        let on_demand = self.subscribers.iter().filter_map(|subscriber| {
            let demand = subscriber.demand.clone()?;
            Some((subscriber.subscription.type_url(), demand))
        });
        let demands: Vec<_> = on_demand.collect();
        let mut chunks = AppliedChunks::default();
        loop {
            let reports_states = self.control_plane == ControlPlane::Culvert;
            let response = tokio::select! {
                response = responses.next() => response,
                request = next_demand(&demands) => {
                    let _ = requests.send(request).await;
                    continue;
                }
                request = next_states(&mut self.subscribers), if reports_states => {
                    let _ = requests.send(request).await;
                    continue;
                }
            };
            let response = match response {
                Ok(Some(Decoded::Complete(response))) => response,
                Ok(Some(Decoded::Chunk(chunk))) => {
                    self.apply_chunk(chunk, &mut chunks);
                    continue;
                }
                Ok(None) => return (Termination::Complete, "closed by the control plane".into()),
                Err(status) => return (classify(&status), describe(&status)),
            };
            if let Some(copies) = response.input_copies {
                if let Some(reply) = self.copies.apply(copies) {
                    let _ = requests.send(reply).await;
                }
                continue;
            }

            self.copies.drop_unless_maintained();
            *progress = Progress::Responses;
            self.detect_control_plane(&response);
            if !self.control_plane.serves(&response.type_url) {
                continue;
            }
            let reply = self.handle_response(response, std::mem::take(&mut chunks));
            for request in std::iter::once(reply).chain(self.subscribe(&mut deferred)) {
                // The request stream is closed; the response stream ends with the cause.
                let _ = requests.send(request).await;
            }
        }
    }

    /// Returns the initial requests of those `deferred` subscribers that the control plane serves; the others stay
    /// deferred.
    fn subscribe(&mut self, deferred: &mut Vec<usize>) -> Vec<DeltaDiscoveryRequest> {
        let served = deferred.extract_if(.., |index| {
            let type_url = self.subscribers[*index].subscription.type_url();
            self.control_plane.serves(type_url)
        });
        let served: Vec<_> = served.collect();
        served
            .into_iter()
            .map(|index| self.subscribers[index].open(&self.node))
            .collect()
    }

    fn detect_control_plane(&mut self, response: &DeltaDiscoveryResponse) {
        let current = ControlPlane::from_response(response);
        if current == std::mem::replace(&mut self.control_plane, current) {
            return;
        }
        self.observer.control_plane(current);
        match current {
            ControlPlane::Culvert => {
                tracing::info!("control plane is Culvert's again, requesting all xDS types");
            }
            ControlPlane::Other => tracing::warn!(
                version = response.system_version_info,
                "control plane is not Culvert's: waypoint and access log configuration is kept, but no longer updated"
            ),
        }
    }

    fn apply_chunk(&mut self, chunk: DeltaDiscoveryResponse, chunks: &mut AppliedChunks) {
        chunks.bytes += payload_size(&chunk);
        let mut subscribers = self.subscribers.iter_mut();
        let Some(subscriber) = subscribers.find(|s| s.subscription.type_url() == chunk.type_url)
        else {
            return;
        };
        let update = subscriber.subscription.receive(chunk);
        let handler = &mut *subscriber.handler;
        let rejections = apply(
            handler,
            self.mirror.as_ref(),
            update.resources,
            update.removed,
        );
        let rejections = subscriber.subscription.record(update.pending, rejections);
        chunks.rejected.extend(rejections);
    }

    /// Applies a response and returns the ACK or NACK, which also covers its earlier chunks.
    fn handle_response(
        &mut self,
        response: DeltaDiscoveryResponse,
        chunks: AppliedChunks,
    ) -> DeltaDiscoveryRequest {
        let bytes = chunks.bytes + payload_size(&response);
        let subscriber = self
            .subscribers
            .iter_mut()
            .find(|subscriber| subscriber.subscription.type_url() == response.type_url);
        let Some(Subscriber {
            subscription,
            handler,
            demand,
            ..
        }) = subscriber
        else {
            tracing::warn!(type_url = %response.type_url, "response of a type that was not subscribed to");
            self.observer.message(UNKNOWN_TYPE, bytes);
            self.observer
                .rejected(UNKNOWN_TYPE, response.resources.len());
            return nack_unknown_type(response);
        };
        self.observer.message(subscription.type_url(), bytes);
        let keys = demand.as_ref().map(|_| resource_names(&response));
        let DeltaUpdate {
            resources,
            removed,
            pending,
        } = subscription.receive(response);
        tracing::debug!(
            type_url = subscription.type_url(),
            resources = resources.len(),
            removed = removed.len(),
            bytes,
            "xDS response"
        );
        let mut rejections = chunks.rejected;
        rejections.extend(apply(
            &mut **handler,
            self.mirror.as_ref(),
            resources,
            removed,
        ));
        let rejected = pending.rejected_count() + rejections.len();
        if rejected > 0 {
            self.observer.rejected(subscription.type_url(), rejected);
        }
        if handler.fails_closed() {
            subscription.fail_closed(&rejections);
        }
        let reply = subscription.reply(pending, rejections);
        self.observer
            .out_of_sync(subscription.type_url(), subscription.out_of_sync());
        if let Some((demand, names)) = demand.as_ref().zip(keys) {
            demand.resolve_all(names.iter().map(String::as_str));
        }
        if let Some(error) = &reply.error_detail {
            tracing::warn!(type_url = %reply.type_url, error = %error.message, "xDS resources rejected");
        }
        let complete = self.subscribers.iter().all(Subscriber::is_synced);
        self.synced
            .send_if_modified(|synced| complete && !std::mem::replace(synced, true));
        self.commit_mirror();
        reply
    }

    /// Marks the end of a response as a consistent state, once each required type has had one on this stream.
    fn commit_mirror(&self) {
        let Some(mirror) = &self.mirror else { return };
        let has_all_types = *self.synced.borrow() || mirror.status().freshness != Freshness::Empty;
        let mut required = self.subscribers.iter().filter(|s| s.handler.is_required());
        if has_all_types && required.all(|s| s.subscription.has_response()) {
            mirror.commit(Freshness::Current);
        }
    }
}

/// Passes changes to their handler, and those that it accepts to the mirror.
fn apply(
    handler: &mut dyn Handler,
    mirror: Option<&Mirror>,
    resources: Vec<Resource>,
    removed: Vec<String>,
) -> Vec<Rejection> {
    let Some(mirror) = mirror else {
        return handler.apply(resources, removed);
    };
    let rejections = handler.apply(resources.clone(), removed.clone());
    mirror.stage(handler.type_url(), resources, removed, &rejections);
    rejections
}

/// Totals of the chunks of the current response that were already applied.
#[derive(Default)]
struct AppliedChunks {
    bytes: usize,
    rejected: Vec<Rejection>,
}

/// The total size of the resource bodies.
fn payload_size(response: &DeltaDiscoveryResponse) -> usize {
    let resources = response.resources.iter();
    let bodies = resources.filter_map(|resource| resource.resource.as_ref());
    bodies.map(|body| body.value.len()).sum()
}

/// Waits for the next on-demand request of any type. Never completes if there is no on-demand type.
async fn next_demand(demands: &[(&'static str, OnDemandKeys)]) -> DeltaDiscoveryRequest {
    let mut batches: Vec<_> = demands
        .iter()
        .map(|(type_url, demand)| (type_url, Box::pin(demand.next())))
        .collect();
    std::future::poll_fn(|cx| {
        for (type_url, batch) in &mut batches {
            if let Poll::Ready(batch) = batch.as_mut().poll(cx) {
                return Poll::Ready(change_keys(type_url, &batch.subscribe, &batch.unsubscribe));
            }
        }
        Poll::Pending
    })
    .await
}

/// Waits for the next report of any type. Never completes if no handler has states.
async fn next_states(subscribers: &mut [Subscriber]) -> DeltaDiscoveryRequest {
    let reporting = subscribers.iter_mut().filter(|s| s.states.is_some());
    let mut reports: Vec<_> = reporting.map(|s| Box::pin(s.next_states())).collect();
    std::future::poll_fn(|cx| {
        let mut polls = reports.iter_mut().map(|report| report.as_mut().poll(cx));
        polls.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}

/// All names in a response: resources, aliases and removals.
fn resource_names(response: &DeltaDiscoveryResponse) -> Vec<String> {
    let resources = response.resources.iter();
    let names =
        resources.flat_map(|resource| std::iter::once(&resource.name).chain(&resource.aliases));
    names.chain(&response.removed_resources).cloned().collect()
}

fn classify(status: &Status) -> Termination {
    let disconnected = match status.code() {
        Code::Unknown | Code::Cancelled | Code::DeadlineExceeded => true,
        Code::Unavailable => {
            let detail = describe(status).to_ascii_lowercase();
            [
                "transport is closing",
                "goaway",
                "connection",
                "broken pipe",
            ]
            .iter()
            .any(|needle| detail.contains(needle))
        }
        _ => false,
    };
    match disconnected {
        true => Termination::Reconnect,
        false => Termination::Error,
    }
}

/// Code, message and causes on one line.
fn describe(status: &Status) -> String {
    let mut text = format!("{:?}: {}", status.code(), status.message());
    let mut source = std::error::Error::source(status);
    while let Some(cause) = source {
        text.push_str(": ");
        text.push_str(&cause.to_string());
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stream_errors_are_classified() {
        for (status, expected) in [
            (Status::unknown("x"), Termination::Reconnect),
            (Status::cancelled("x"), Termination::Reconnect),
            (Status::deadline_exceeded("x"), Termination::Reconnect),
            (
                Status::unavailable("transport is closing"),
                Termination::Reconnect,
            ),
            (
                Status::unavailable("received prior GOAWAY"),
                Termination::Reconnect,
            ),
            (Status::unavailable("overloaded"), Termination::Error),
            (Status::permission_denied("x"), Termination::Error),
            (Status::internal("x"), Termination::Error),
        ] {
            assert_eq!(classify(&status), expected, "{status:?}");
        }
    }
}
