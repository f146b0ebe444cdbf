// SPDX-License-Identifier: Apache-2.0
//! The xDS server (ADS): authenticates each call and starts its task.
//!
//! A delta stream gets the resources that it subscribes to, and their changes. A state-of-the-world stream gets one
//! debug response.

use std::convert::Infallible;
use std::fmt::Display;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use ca::authenticate::Caller;
use ca::authenticate::{AUTH_FAILURE_MESSAGE, REVIEW_OUTAGE_MESSAGE};
use http::request::Parts;
use http::{HeaderMap, Request, Response};
use identity::PeerValidity;
use model::index::Index;
use ops::shutdown::DrainSignal;
use parking_lot::RwLock;
use proto::ads::aggregated_discovery_service_server::SERVICE_NAME;
use proto::ads::{DiscoveryRequest, DiscoveryResponse};
use tonic::body::Body;
use tonic::codec::BufferSettings;
use tonic::codegen::{BoxFuture, Service};
use tonic::metadata::MetadataMap;
use tonic::server::NamedService;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;

use super::budget::{Account, Budgets, Charge};
use super::cache::XdsCache;
use super::connections::{ClientRole, Connections, MAX_STREAMS_PER_POD, StreamSlot};
use super::grpc::{OutgoingMessage, streaming_response};
use super::istioctl::{self, DebugScope};
use super::node::NodeMetadata;
use super::refusal::Refusal;
use super::request::MAX_NODE_BYTES;
use super::stream::{ClientStream, StreamContext};
use crate::bearer;
use crate::certificates::authenticator::{Authenticated, Authenticator, CallerError};
use crate::config::Config;
use crate::inputs::exchange::CopyExchange;
use crate::serving::{PeerAddr, TlsPeer};

/// How many responses may be queued for a slow client.
const RESPONSE_QUEUE_SIZE: usize = 4;
/// How long a state-of-the-world stream may take for its request, and then stays open.
const DEBUG_STREAM_TIMEOUT: Duration = Duration::from_secs(10);
/// What an open stream counts towards its client's budget: its task, a chunk of a response, and a partly filled receive
/// window.
const STREAM_BYTES: usize = 64 << 10;

/// The aggregated discovery service (ADS).
#[derive(Debug, Clone)]
pub(crate) struct XdsService {
    context: StreamContext,
    budgets: Arc<Budgets>,
    replica: Arc<str>,
}

/// An authenticated call that is within its limits.
pub(super) struct Admitted {
    pub(super) caller: Caller,
    validity: PeerValidity,
    peer: Option<PeerAddr>,
    account: Account,
    /// To be held until the response has ended.
    pub(super) guard: (StreamSlot, Charge),
}

impl XdsService {
    /// Serves the cache's resources to authenticated clients, whose pods are looked up in the index.
    pub(crate) fn new(
        cache: Arc<XdsCache>,
        index: Arc<RwLock<Index>>,
        callers: Arc<Authenticator>,
        connections: Arc<Connections>,
        copies: Arc<CopyExchange>,
        config: &Config,
        drain: DrainSignal,
    ) -> Self {
        Self {
            context: StreamContext {
                cache,
                index,
                connections,
                copies,
                node_accounts: config.tokens.node_accounts.as_slice().into(),
                callers,
                drain,
            },
            budgets: Budgets::new(config.xds_memory),
            replica: config.replica.as_str().into(),
        }
    }

    pub(super) fn context(&self) -> &StreamContext {
        &self.context
    }

    /// Authenticates a call, and charges it a stream and this many bytes.
    pub(super) async fn admit(&self, head: Parts, bytes: usize) -> Result<Admitted, Status> {
        let metadata = MetadataMap::from_headers(head.headers);
        let peer = head.extensions.get::<TlsPeer>();
        let authenticated = self.context.callers.authenticate(&metadata, peer).await;
        let Authenticated { caller, validity } =
            authenticated.map_err(|error| unauthenticated(&error))?;

        // Node proxies grow with the cluster, and only the operator can add one.
        let namespace = match self.context.role(&caller) {
            ClientRole::NodeProxy => None,
            ClientRole::Other => Some(caller.namespace.as_str()),
        };
        let account = self.budgets.account(&caller.key(), namespace);
        let slot = self.reserve(&caller.key(), &caller)?;
        let charge = self.charge(&account, bytes, &caller)?;
        Ok(Admitted {
            caller,
            validity,
            peer: peer.map(|peer| peer.address),
            account,
            guard: (slot, charge),
        })
    }

    async fn delta_stream(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let Admitted {
            caller,
            validity,
            peer,
            account,
            guard,
        } = self.admit(head, STREAM_BYTES).await?;

        let (responses, response) = streaming_response(RESPONSE_QUEUE_SIZE, guard);
        let stream = ClientStream::new(self.context, caller, peer, account, responses);
        tokio::spawn(Box::pin(stream.run(body, validity)));
        Ok(response)
    }

    /// Serves one debug request from istioctl, and rejects everything else.
    async fn debug_stream(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let token = token(head.headers)?;
        let tokens = &self.context.callers.tokens;
        let namespace = tokens.namespace(&token, SystemTime::now()).await;
        let namespace = namespace.map_err(|error| unauthenticated(&error.into()))?;

        let owner = format!("namespace/{namespace}");
        let account = self.budgets.account(&owner, Some(&namespace));
        let slot = self.reserve(&owner, &owner)?;
        let charge = self.charge(&account, STREAM_BYTES + MAX_NODE_BYTES, &owner)?;

        let (responses, response) = streaming_response(1, (slot, charge));
        let decoder = ProstDecoder::<DiscoveryRequest>::new(BufferSettings::default());
        let mut requests = Streaming::new_request(decoder, body, None, Some(MAX_NODE_BYTES));
        tokio::spawn(Box::pin(async move {
            let first = tokio::time::timeout(DEBUG_STREAM_TIMEOUT, requests.message()).await;
            let Ok(Ok(Some(first))) = first else { return };
            let page = self.debug(&first, &namespace);
            // The decoded request can be much larger than what is charged for it.
            drop(first);

            let message = page.and_then(|page| {
                let message = OutgoingMessage::encode(&page);
                let charge = self.charge(&account, message.encoded_len(), &owner)?;
                Ok(message.with_charge(charge))
            });
            let _ = responses.send(message).await;
            // istioctl can lose a response that the end of the stream follows at once.
            tokio::select! {
                () = responses.closed() => {}
                () = tokio::time::sleep(DEBUG_STREAM_TIMEOUT) => {}
                () = self.context.drain.requested() => {}
            }
        }));
        Ok(response)
    }

    fn reserve(&self, owner: &str, caller: &impl Display) -> Result<StreamSlot, Status> {
        let connections = &self.context.connections;
        connections.reserve(owner).ok_or_else(|| {
            let reason = format!("a pod may have {MAX_STREAMS_PER_POD} discovery streams open");
            let unserved = &connections.unserved;
            unserved.report_limit(caller, Refusal::StreamLimit, &reason)
        })
    }

    fn charge(
        &self,
        account: &Account,
        bytes: usize,
        caller: &impl Display,
    ) -> Result<Charge, Status> {
        account.charge(bytes).map_err(|error| {
            let unserved = &self.context.connections.unserved;
            unserved.report_limit(caller, Refusal::MemoryBudget, &error)
        })
    }

    fn debug(
        &self,
        request: &DiscoveryRequest,
        namespace: &str,
    ) -> Result<DiscoveryResponse, Status> {
        if !request.type_url.starts_with(istioctl::DEBUG_TYPE) {
            let node = NodeMetadata::from_proto(request.node.as_ref()).unwrap_or_default();
            return Err(self.context.connections.unserved.report(
                namespace,
                &node,
                &request.type_url,
            ));
        }
        let scope = match self.context.index.read().root_namespace() == namespace {
            true => DebugScope::Mesh,
            false => DebugScope::Namespace(namespace),
        };
        let response = istioctl::respond(
            request,
            scope,
            &self.replica,
            &self.context.connections.reports(),
        );
        response.inspect_err(|status| {
            Refusal::Debug.count();
            tracing::warn!(
                namespace,
                reason = status.message(),
                "debug request refused"
            );
        })
    }
}

impl NamedService for XdsService {
    const NAME: &'static str = SERVICE_NAME;
}

/// Replaces the generated server, which would hold each message in memory as a whole.
impl Service<Request<Body>> for XdsService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            let method = request.uri().path().rsplit('/').next();
            let response = match method {
                Some("DeltaAggregatedResources") => service.delta_stream(request).await,
                Some("StreamAggregatedResources") => service.debug_stream(request).await,
                _ => Err(Status::unimplemented("unknown method")),
            };
            Ok(response.unwrap_or_else(Status::into_http))
        })
    }
}

fn token(headers: HeaderMap) -> Result<String, Status> {
    let metadata = MetadataMap::from_headers(headers);
    let token = bearer::token(&metadata).map(str::to_owned);
    token.ok_or_else(|| unauthenticated(&CallerError::NoToken))
}

fn unauthenticated(error: &CallerError) -> Status {
    if !matches!(error, CallerError::NoToken) {
        tracing::warn!(%error, "discovery client refused");
    }
    Refusal::Caller(error.label()).count();
    match error.is_outage() {
        true => Status::unavailable(REVIEW_OUTAGE_MESSAGE),
        false => Status::unauthenticated(AUTH_FAILURE_MESSAGE),
    }
}
