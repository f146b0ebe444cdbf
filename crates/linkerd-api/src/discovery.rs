// SPDX-License-Identifier: Apache-2.0
//! The state that the Destination and Policy APIs share, and the task that keeps their answers current.

use std::sync::Arc;
use std::{fmt, mem};

use linkerd2_proxy_api::destination::destination_server::DestinationServer;
use linkerd2_proxy_api::inbound::inbound_server_policies_server::InboundServerPoliciesServer;
use linkerd2_proxy_api::outbound::outbound_policies_server::OutboundPoliciesServer;
use model::index::Index;
use ops::shutdown::DrainSignal;
use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;
use tonic::service::Routes;

use crate::destination::DestinationService;
use crate::inbound::InboundService;
use crate::outbound::OutboundService;
use crate::streams::Streams;
use crate::topics::Changed;

/// Serves the Destination and Policy APIs from the index.
#[derive(Clone)]
pub struct Discovery(Arc<Shared>);

struct Shared {
    index: Arc<RwLock<Index>>,
    streams: Arc<Streams>,
    destination: DestinationService,
    inbound: InboundService,
    outbound: OutboundService,
    pending: Mutex<Changed>,
    wake: Notify,
}

impl Discovery {
    /// Starts the task that refreshes the answers. It and all streams end when `drain` is signalled.
    pub fn start(index: &Arc<RwLock<Index>>, drain: DrainSignal) -> Self {
        let streams = Arc::new(Streams::new(drain));
        let shared = Arc::new(Shared {
            index: Arc::clone(index),
            destination: DestinationService::new(index, &streams),
            inbound: InboundService::new(index, &streams),
            outbound: OutboundService::new(index, &streams),
            streams,
            pending: Mutex::default(),
            wake: Notify::new(),
        });
        ops::task::spawn("Linkerd discovery", Arc::clone(&shared).run());
        Self(shared)
    }

    /// Starts to answer. Until then, calls wait.
    pub fn set_synced(&self) {
        self.0.streams.synced.send_replace(true);
    }

    /// Announces events that have been applied to the index.
    pub fn notify(&self, changed: Changed) {
        self.0.pending.lock().merge(changed);
        self.0.wake.notify_one();
    }

    /// The Destination API. Each request needs a [`crate::Client`].
    pub fn destination_routes(&self) -> Routes {
        Routes::new(DestinationServer::new(self.0.destination.clone()))
    }

    /// The inbound and outbound Policy APIs. Each request needs a [`crate::Client`].
    pub fn policy_routes(&self) -> Routes {
        Routes::new(InboundServerPoliciesServer::new(self.0.inbound.clone()))
            .add_service(OutboundPoliciesServer::new(self.0.outbound.clone()))
    }

    /// The numbers of open streams, of their clients' identities, and of distinct queries.
    pub fn report(&self) -> admin_api::istiod::Linkerd {
        let Shared {
            destination,
            inbound,
            outbound,
            ..
        } = &*self.0;
        let (streams, identities) = self.0.streams.counts();
        let queries = destination.endpoints.len()
            + destination.profiles.len()
            + inbound.topics.len()
            + outbound.topics.len();
        admin_api::istiod::Linkerd {
            streams: streams
                .into_iter()
                .map(|(api, count)| (api.to_owned(), count))
                .collect(),
            identities,
            queries,
            ..Default::default()
        }
    }
}

impl fmt::Debug for Discovery {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Discovery").finish_non_exhaustive()
    }
}

impl Shared {
    async fn run(self: Arc<Self>) {
        loop {
            tokio::select! {
                () = self.wake.notified() => {}
                () = self.streams.drain.requested() => return,
            }
            let (shared, changed) = (Arc::clone(&self), mem::take(&mut *self.pending.lock()));
            // The runtime reports a panic in there; the next change retries.
            let _ = tokio::task::spawn_blocking(move || shared.refresh(&changed)).await;
        }
    }

    /// Inbound policies come first, so that a pod admits a waypoint before clients are sent to that waypoint.
    fn refresh(&self, changed: &Changed) {
        let queries = self.inbound.topics.refresh(changed, &self.index)
            + self.destination.endpoints.refresh(changed, &self.index)
            + self.destination.profiles.refresh(changed, &self.index)
            + self.outbound.topics.refresh(changed, &self.index);
        tracing::debug!(queries, "refreshed the answers for Linkerd sidecars");
    }
}
