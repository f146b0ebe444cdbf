// SPDX-License-Identifier: Apache-2.0
//! Connects, feeds the subscriptions, backs off.
//!
//! In: channels from the caller's connector. Out: calls of the handlers, counts
//! for the observer, and word of the first complete state. It holds no opinion on
//! resources; whatever goes wrong costs at most the stream, and the next stream
//! resumes from what is held.
//!
//! Culvert's own types are requested only while the control plane may be Culvert's. istiod ends a stream that requests
//! them, or, in its root namespace, reports all their resources as removed. Their resources are kept meanwhile.

use std::fmt;
use std::pin::Pin;
use std::task::Poll;

use proto::ads::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node};
use rand::RngExt;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tonic::body::Body;
use tonic::client::GrpcService;
use tonic::codegen::{Body as HttpBody, Bytes, StdError};
use tonic::{Code, Status};

use crate::backoff::{Backoff, Progress};
use crate::call::Call;
use crate::demand::{Batch, Demand};
use crate::reading::{Read, Reading};
use crate::subscription::{
    Delivery, Rejection, Resource, Subscription, change_keys, refuse_unknown_type,
};

/// Replies that may wait for a control plane that does not read.
const REPLIES_IN_FLIGHT: usize = 16;

/// A boxed future that may move between threads.
pub type BoxFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Applies the resources of one type.
pub trait Handler: Send {
    /// The type.
    fn type_url(&self) -> &'static str;

    /// What is asked for by key; all resources are wanted where this is none.
    fn demand(&self) -> Option<Demand> {
        None
    }

    /// Whether a large response may be applied part by part while it comes, removals last. Not for a type whose resources
    /// mean something else while some are missing, nor for one that is asked for by key.
    fn takes_parts(&self) -> bool {
        false
    }

    /// Whether nothing is to begin before the first answer; a control plane of another make may know nothing of a type.
    fn is_needed(&self) -> bool {
        true
    }

    /// Whether a rejected resource is replaced by one that denies its traffic. A response with rejections then still
    /// completes the start, and the version that was accepted before is no longer held.
    fn fails_closed(&self) -> bool {
        false
    }

    /// Applies `resources`, then forgets `removed`, and says which resources it
    /// refuses; the others stay applied.
    fn apply(&mut self, resources: Vec<Resource>, removed: Vec<String>) -> Vec<Rejection>;
}

/// Why a stream ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Termination {
    /// It could not be opened.
    ConnectionError,
    /// The transport or the control plane went away, as either may at any time.
    Reconnect,
    /// The control plane refused.
    Error,
    /// The control plane closed it in good order.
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
    fn of(response: &DeltaDiscoveryResponse) -> Self {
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

/// Counts what happens, for metrics.
pub trait Observer: Send {
    /// A stream ended, or could not be opened.
    fn terminated(&mut self, why: Termination);
    /// A response of this type arrived, with this many bytes of resources.
    fn message(&mut self, type_url: &str, bytes: usize);
    /// So many resources of a response of this type were refused.
    fn refused(&mut self, type_url: &str, resources: usize);
    /// The control plane turned out to be another implementation than before.
    fn control_plane(&mut self, _now: ControlPlane) {}
}

/// What observers hear instead of a type that was not subscribed to, which may be any text.
const UNKNOWN_TYPE: &str = "unknown";

/// Counts nothing.
impl Observer for () {
    fn terminated(&mut self, _why: Termination) {}
    fn message(&mut self, _type_url: &str, _bytes: usize) {}
    fn refused(&mut self, _type_url: &str, _resources: usize) {}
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
}

struct Subscriber {
    subscription: Subscription,
    handler: Box<dyn Handler>,
    demand: Option<Demand>,
}

impl Subscriber {
    fn open(&self, node: &Node) -> DeltaDiscoveryRequest {
        match &self.demand {
            Some(demand) => self.subscription.open_keys(node, &demand.open()),
            None => self.subscription.open(node),
        }
    }

    /// Whether all that it waits for at the start is there; keys are waited for one by one.
    fn is_complete(&self) -> bool {
        self.demand.is_some() || !self.handler.is_needed() || self.subscription.acknowledged()
    }
}

impl<C, O: Observer> Client<C, O> {
    /// A client that subscribes to each handler's type, in this order. `connect`
    /// is called for each stream anew.
    pub fn new(connect: C, node: Node, handlers: Vec<Box<dyn Handler>>, observer: O) -> Self {
        let subscribers: Vec<_> = handlers
            .into_iter()
            .map(|handler| Subscriber {
                subscription: Subscription::new(handler.type_url()),
                demand: handler.demand(),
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
        }
    }

    /// Becomes true once each type that is needed and wanted whole had a response that was
    /// accepted whole or failed closed, and stays true.
    pub fn synced(&self) -> watch::Receiver<bool> {
        self.synced.subscribe()
    }

    /// Follows the control plane for ever; to end it, drop the future.
    pub async fn run<S, E>(mut self)
    where
        C: Fn() -> BoxFuture<'static, Result<S, E>>,
        E: fmt::Display,
        S: GrpcService<Body>,
        S::Error: Into<StdError>,
        S::ResponseBody: HttpBody<Data = Bytes> + Send + 'static,
        <S::ResponseBody as HttpBody>::Error: Into<StdError> + Send,
    {
        let mut backoff = Backoff::default();
        loop {
            let connected = (self.connect)().await;
            let opened = Instant::now();
            let end = match connected {
                Ok(service) => self.stream(service).await,
                Err(error) => StreamEnd {
                    why: Termination::ConnectionError,
                    detail: error.to_string(),
                    progress: Progress::Nothing,
                },
            };
            self.observer.terminated(end.why);
            let random = rand::rng().random_range(0.0..1.0);
            let pause = backoff.after(end.progress, opened.elapsed(), random);
            tracing::warn!(reason = end.why.label(), detail = %end.detail, ?pause, "xDS stream ended");
            tokio::time::sleep(pause).await;
        }
    }

    /// One stream, from its first request to its end.
    async fn stream<S>(&mut self, service: S) -> StreamEnd
    where
        S: GrpcService<Body>,
        S::Error: Into<StdError>,
        S::ResponseBody: HttpBody<Data = Bytes> + Send + 'static,
        <S::ResponseBody as HttpBody>::Error: Into<StdError> + Send,
    {
        let (requests, outgoing) = mpsc::channel(self.subscribers.len() + REPLIES_IN_FLIGHT);
        let mut deferred: Vec<_> = (0..self.subscribers.len()).collect();
        for request in self.subscribe(&mut deferred) {
            requests
                .try_send(request)
                .expect("the queue holds a request per subscription");
        }
        let handlers = self
            .subscribers
            .iter()
            .map(|subscriber| &subscriber.handler);
        let in_parts = handlers
            .filter(|handler| handler.takes_parts())
            .map(|handler| handler.type_url());
        let reading = Reading::new(in_parts.collect());
        let mut responses = match Call::open(service, outgoing, reading).await {
            Ok(call) => call,
            Err(status) => {
                return StreamEnd {
                    why: Termination::ConnectionError,
                    detail: describe(&status),
                    progress: Progress::Nothing,
                };
            }
        };
        tracing::info!(node = %self.node.id, "xDS stream open");
        let mut progress = Progress::Nothing;
        let by_key = self.subscribers.iter().filter_map(|subscriber| {
            let demand = subscriber.demand.clone()?;
            Some((subscriber.subscription.type_url(), demand))
        });
        let demands: Vec<_> = by_key.collect();
        let mut parts = Parts::default();
        loop {
            let response = tokio::select! {
                response = responses.next() => response,
                request = next_demand(&demands) => {
                    let _ = requests.send(request).await;
                    continue;
                }
            };
            let response = match response {
                Ok(Some(Read::Rest(response))) => response,
                Ok(Some(Read::Part(part))) => {
                    self.apply_part(part, &mut parts);
                    continue;
                }
                Ok(None) => {
                    return StreamEnd {
                        why: Termination::Complete,
                        detail: "closed by the control plane".into(),
                        progress,
                    };
                }
                Err(status) => {
                    return StreamEnd {
                        why: classify(&status),
                        detail: describe(&status),
                        progress,
                    };
                }
            };
            progress = Progress::Responses;
            self.identify(&response);
            if !self.control_plane.serves(&response.type_url) {
                continue;
            }
            let reply = self.respond(response, std::mem::take(&mut parts));
            for request in std::iter::once(reply).chain(self.subscribe(&mut deferred)) {
                // The request stream is closed; the response stream ends with the cause.
                let _ = requests.send(request).await;
            }
        }
    }

    /// The first requests of those `deferred` subscribers that the control plane serves; the others stay deferred.
    fn subscribe(&self, deferred: &mut Vec<usize>) -> Vec<DeltaDiscoveryRequest> {
        let served = deferred.extract_if(.., |at| {
            let type_url = self.subscribers[*at].subscription.type_url();
            self.control_plane.serves(type_url)
        });
        served
            .map(|at| self.subscribers[at].open(&self.node))
            .collect()
    }

    fn identify(&mut self, response: &DeltaDiscoveryResponse) {
        let now = ControlPlane::of(response);
        if now == std::mem::replace(&mut self.control_plane, now) {
            return;
        }
        self.observer.control_plane(now);
        match now {
            ControlPlane::Culvert => {
                tracing::info!("control plane is Culvert's again, requesting all xDS types");
            }
            ControlPlane::Other => tracing::warn!(
                version = response.system_version_info,
                "control plane is not Culvert's: waypoint and access log configuration is kept, but no longer updated"
            ),
        }
    }

    fn apply_part(&mut self, part: DeltaDiscoveryResponse, parts: &mut Parts) {
        parts.bytes += bytes(&part);
        let mut subscribers = self.subscribers.iter_mut();
        if let Some(subscriber) =
            subscribers.find(|one| one.subscription.type_url() == part.type_url)
        {
            let delivery = subscriber.subscription.receive(part);
            let rejections = subscriber
                .handler
                .apply(delivery.resources, delivery.removed);
            parts
                .refused
                .extend(subscriber.subscription.note(delivery.pending, rejections));
        }
    }

    /// Has a response applied, and words the reply to it and to the parts that went ahead.
    fn respond(&mut self, response: DeltaDiscoveryResponse, parts: Parts) -> DeltaDiscoveryRequest {
        let bytes = parts.bytes + bytes(&response);
        let subscriber = self
            .subscribers
            .iter_mut()
            .find(|subscriber| subscriber.subscription.type_url() == response.type_url);
        let Some(Subscriber {
            subscription,
            handler,
            demand,
        }) = subscriber
        else {
            tracing::warn!(type_url = %response.type_url, "response of a type that was not subscribed to");
            self.observer.message(UNKNOWN_TYPE, bytes);
            self.observer
                .refused(UNKNOWN_TYPE, response.resources.len());
            return refuse_unknown_type(response);
        };
        self.observer.message(subscription.type_url(), bytes);
        let named = demand.as_ref().map(|_| names(&response));
        let Delivery {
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
        let mut rejections = parts.refused;
        rejections.extend(handler.apply(resources, removed));
        let refused = pending.refused() + rejections.len();
        if refused > 0 {
            self.observer.refused(subscription.type_url(), refused);
        }
        if handler.fails_closed() {
            subscription.close(&rejections);
        }
        let reply = subscription.conclude(pending, rejections);
        if let Some((demand, names)) = demand.as_ref().zip(named) {
            demand.respond(names.iter().map(String::as_str));
        }
        if let Some(error) = &reply.error_detail {
            tracing::warn!(type_url = %reply.type_url, error = %error.message, "resources refused");
        }
        let complete = self.subscribers.iter().all(Subscriber::is_complete);
        self.synced
            .send_if_modified(|synced| complete && !std::mem::replace(synced, true));
        reply
    }
}

/// What came of the parts of a response so far.
#[derive(Default)]
struct Parts {
    bytes: usize,
    refused: Vec<Rejection>,
}

/// Of all its resources' bodies.
fn bytes(response: &DeltaDiscoveryResponse) -> usize {
    let bodies = response
        .resources
        .iter()
        .filter_map(|resource| resource.resource.as_ref());
    bodies.map(|body| body.value.len()).sum()
}

/// The next request for keys, of whichever type; never where none is asked for by key.
async fn next_demand(demands: &[(&'static str, Demand)]) -> DeltaDiscoveryRequest {
    let next = |(type_url, demand): &'_ (&'static str, Demand)| {
        let (type_url, demand) = (*type_url, demand.clone());
        Box::pin(async move {
            let Batch {
                subscribe,
                unsubscribe,
            } = demand.next().await;
            change_keys(type_url, &subscribe, &unsubscribe)
        })
    };
    let mut next: Vec<_> = demands.iter().map(next).collect();
    std::future::poll_fn(|context| {
        let ready = next
            .iter_mut()
            .find_map(|next| match next.as_mut().poll(context) {
                Poll::Ready(request) => Some(request),
                Poll::Pending => None,
            });
        ready.map_or(Poll::Pending, Poll::Ready)
    })
    .await
}

/// All names that a response speaks of.
fn names(response: &DeltaDiscoveryResponse) -> Vec<String> {
    let resources = response.resources.iter();
    let names =
        resources.flat_map(|resource| std::iter::once(&resource.name).chain(&resource.aliases));
    names.chain(&response.removed_resources).cloned().collect()
}

/// How a stream ended.
struct StreamEnd {
    why: Termination,
    detail: String,
    progress: Progress,
}

fn classify(status: &Status) -> Termination {
    let went_away = match status.code() {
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
            .any(|sign| detail.contains(sign))
        }
        _ => false,
    };
    match went_away {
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
    fn endings_are_told_apart() {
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
