// SPDX-License-Identifier: Apache-2.0
//! Admits the calls of sidecars, limits and counts their streams, and turns a subscription into a response stream.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use futures_util::StreamExt as _;
use futures_util::stream::{self, BoxStream};
use model::index::Index;
use ops::shutdown::DrainSignal;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::client::{Client, Context};
use crate::topics::{Query, Subscription};

/// A sidecar has a stream for each inbound port, and three for each destination in use.
const MAX_STREAMS: usize = 200_000;
/// So that the pods of one service account cannot lock the others out.
const MAX_STREAMS_PER_IDENTITY: usize = 50_000;

pub(crate) type Responses<T> = BoxStream<'static, Result<T, Status>>;

/// The open calls.
#[derive(Debug)]
pub(crate) struct Streams {
    counts: Mutex<Counts>,
    pub(crate) synced: watch::Sender<bool>,
    pub(crate) drain: DrainSignal,
}

#[derive(Debug, Default)]
struct Counts {
    by_api: BTreeMap<&'static str, usize>,
    by_identity: HashMap<Client, usize>,
}

impl Counts {
    fn add(&mut self, api: &'static str, client: &Client) -> bool {
        let own = self.by_identity.get(client).copied().unwrap_or_default();
        if own >= MAX_STREAMS_PER_IDENTITY || self.by_api.values().sum::<usize>() >= MAX_STREAMS {
            return false;
        }
        self.by_identity.insert(client.clone(), own + 1);
        *self.by_api.entry(api).or_default() += 1;
        true
    }

    fn remove(&mut self, api: &'static str, client: &Client) {
        self.by_api.entry(api).and_modify(|count| *count -= 1);
        if let Some(count) = self.by_identity.get_mut(client) {
            *count -= 1;
            if *count == 0 {
                self.by_identity.remove(client);
            }
        }
    }
}

impl Streams {
    pub(crate) fn new(drain: DrainSignal) -> Self {
        Self {
            counts: Mutex::default(),
            synced: watch::Sender::new(false),
            drain,
        }
    }

    /// Admits a call. Waits until the index has synced, because an early answer would replace a sidecar's correct one.
    pub(crate) async fn admit<T>(
        self: &Arc<Self>,
        api: &'static str,
        request: &Request<T>,
    ) -> Result<Call, Status> {
        let Some(client) = request.extensions().get::<Client>() else {
            let status = Status::unauthenticated("a client certificate is required");
            return Err(refuse(api, "unauthenticated", "", status));
        };
        if !self.counts.lock().add(api, client) {
            let status = Status::resource_exhausted("too many open streams");
            return Err(refuse(api, "limit", &client.to_string(), status));
        }
        metrics::gauge!("culvert_linkerd_streams", "api" => api).increment(1);
        let call = Call {
            streams: Arc::clone(self),
            api,
            client: client.clone(),
        };
        let mut synced = self.synced.subscribe();
        tokio::select! {
            _ = synced.wait_for(|synced| *synced) => Ok(call),
            () = self.drain.requested() => Err(Status::unavailable("the control plane is shutting down")),
        }
    }

    /// The number of open streams of each API, and the number of identities that have one.
    pub(crate) fn counts(&self) -> (BTreeMap<&'static str, usize>, usize) {
        let counts = self.counts.lock();
        (counts.by_api.clone(), counts.by_identity.len())
    }
}

fn refuse(api: &'static str, reason: &'static str, client: &str, status: Status) -> Status {
    metrics::counter!("culvert_linkerd_refusals_total", "api" => api, "reason" => reason)
        .increment(1);
    tracing::warn!(
        api,
        client,
        reason = status.message(),
        "refused a Linkerd sidecar's call"
    );
    status
}

/// An admitted call. It counts towards the limits until it is dropped.
#[derive(Debug)]
pub(crate) struct Call {
    streams: Arc<Streams>,
    api: &'static str,
    client: Client,
}

impl Call {
    /// The namespace whose configuration the client gets.
    pub(crate) fn namespace(&self, context: &Context, index: &Index) -> Result<String, Status> {
        let namespace = self.client.namespace(&context.ns, index);
        namespace.ok_or_else(|| {
            self.denied(format!(
                "no workload of the namespace {:?} has the client's name or address",
                context.ns
            ))
        })
    }

    /// Refuses a malformed request. A sidecar does not repeat it.
    pub(crate) fn invalid(&self, message: impl Into<String>) -> Status {
        refuse(
            self.api,
            "invalid",
            &self.client.to_string(),
            Status::invalid_argument(message),
        )
    }

    pub(crate) fn denied(&self, message: impl Into<String>) -> Status {
        refuse(
            self.api,
            "denied",
            &self.client.to_string(),
            Status::permission_denied(message),
        )
    }

    /// Sends the messages for each answer. The stream ends only at shutdown, and the sidecar then reconnects.
    pub(crate) fn stream<Q: Query, T: Send + 'static>(
        self,
        subscription: Subscription<Q>,
        mut messages: impl FnMut(Arc<Q::Answer>) -> Vec<T> + Send + 'static,
    ) -> Response<Responses<T>> {
        let drain = self.streams.drain.clone();
        let answers = stream::unfold(subscription, |mut subscription| async move {
            Some((subscription.next().await?, subscription))
        });
        let responses = answers
            .flat_map(move |answer| stream::iter(messages(answer)))
            .map(move |message| Ok(self.count(message)))
            .take_until(async move { drain.requested().await });
        Response::new(responses.boxed())
    }

    fn count<T>(&self, message: T) -> T {
        metrics::counter!("culvert_linkerd_updates_total", "api" => self.api).increment(1);
        message
    }
}

impl Drop for Call {
    fn drop(&mut self) {
        self.streams.counts.lock().remove(self.api, &self.client);
        metrics::gauge!("culvert_linkerd_streams", "api" => self.api).decrement(1);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;

    use super::*;

    fn id(account: usize) -> Client {
        Client::External(format!("machine-{account}"))
    }

    #[test]
    fn streams_are_limited_for_each_identity_and_in_total() {
        let mut counts = Counts::default();
        for account in 0..MAX_STREAMS / MAX_STREAMS_PER_IDENTITY {
            let client = id(account);
            counts
                .by_identity
                .insert(client.clone(), MAX_STREAMS_PER_IDENTITY - 1);
            *counts.by_api.entry("profile").or_default() += MAX_STREAMS_PER_IDENTITY - 1;
            assert!(counts.add("profile", &client));
            assert!(!counts.add("inbound", &client));
        }
        assert!(!counts.add("inbound", &id(99)));
        counts.remove("profile", &id(0));
        assert!(counts.add("inbound", &id(99)));
    }

    #[tokio::test]
    async fn a_call_waits_for_the_initial_sync() {
        let (_shutdown, drain) = ops::shutdown::channel();
        let streams = Arc::new(Streams::new(drain));
        let mut request = Request::new(());
        request.extensions_mut().insert(id(0));
        let mut call = Box::pin(streams.admit("profile", &request));
        assert!((&mut call).now_or_never().is_none());
        streams.synced.send_replace(true);
        drop(call.await.expect("admitted"));
        assert_eq!(streams.counts(), ([("profile", 0)].into(), 0));
    }
}
