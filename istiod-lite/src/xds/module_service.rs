// SPDX-License-Identifier: Apache-2.0
//! The gRPC service `Modules`: gives a proxy the module of a plugin that it is sent over xDS.

use std::convert::Infallible;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use ca::authenticate::Caller;
use http::{Request, Response};
use proto::waypoint::{ModuleChunk, ModuleRequest, modules_server};
use tonic::body::Body;
use tonic::codec::BufferSettings;
use tonic::codegen::{BoxFuture, Service};
use tonic::server::NamedService;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;

use super::grpc::{OutgoingMessage, streaming_response};
use super::node::NodeMetadata;
use super::refusal::Refusal;
use super::server::XdsService;
use super::session::KeyAccess;
use super::stream::plugin_access;

const MAX_REQUEST_BYTES: usize = 4096;
const CHUNK_BYTES: usize = 64 << 10;
/// What a call holds besides the module, which all share: a chunk in the queue, and one being written.
const CALL_BYTES: usize = 3 * CHUNK_BYTES;
/// A call can keep a module that was replaced, so it may not last longer.
const CALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Finds the module of a plugin by the digest of its bytes, or says why this replica does not have it.
pub(crate) type FindModule =
    std::sync::Arc<dyn Fn(&str, &str) -> Result<Bytes, String> + Send + Sync>;

/// Its calls count towards the limits of the caller's xDS streams.
#[derive(Clone)]
pub(crate) struct ModuleService {
    pub(crate) xds: XdsService,
    pub(crate) find: FindModule,
}

impl ModuleService {
    async fn fetch(self, request: Request<Body>) -> Result<Response<Body>, Status> {
        let (head, body) = request.into_parts();
        let admitted = self.xds.admit(head, CALL_BYTES).await?;
        let caller = admitted.caller;
        let (chunks, response) = streaming_response(1, admitted.guard);

        let decoder = ProstDecoder::<ModuleRequest>::new(BufferSettings::default());
        let mut requests = Streaming::new_request(decoder, body, None, Some(MAX_REQUEST_BYTES));
        let serve = async move {
            let request = requests.message().await.ok().flatten()?;
            let mut module = match self.module(&caller, &request) {
                Ok(module) => module,
                Err(status) => return chunks.send(Err(status)).await.ok(),
            };
            while !module.is_empty() {
                let data = module.split_to(module.len().min(CHUNK_BYTES));
                let chunk = OutgoingMessage::encode(&ModuleChunk { data });
                chunks.send(Ok(chunk)).await.ok()?;
            }
            Some(())
        };
        // The client detects an incomplete module by its digest.
        tokio::spawn(tokio::time::timeout(CALL_TIMEOUT, Box::pin(serve)));
        Ok(response)
    }

    fn module(&self, caller: &Caller, request: &ModuleRequest) -> Result<Bytes, Status> {
        if !self.is_sent(caller, request) {
            Refusal::Gateway.count();
            tracing::warn!(%caller, plugin = request.plugin, "a client asked for the module of a plugin that it is not sent");
            return Err(Status::permission_denied(
                "the plugin does not apply to this proxy",
            ));
        }
        (self.find)(&request.plugin, &request.content_sha256).map_err(Status::unavailable)
    }

    /// Whether an xDS stream of the caller would get the plugin.
    fn is_sent(&self, caller: &Caller, request: &ModuleRequest) -> bool {
        let node = NodeMetadata {
            id: request.node_id.clone(),
            gateway: Some(request.gateway.clone()).filter(|name| !name.is_empty()),
            ..NodeMetadata::default()
        };
        let context = self.xds.context();
        let gateway = {
            let index = context.index.read();
            let gateway = node.waypoint(caller, &*index).ok().flatten();
            gateway.filter(|gateway| {
                plugin_access(&index, &node, caller, gateway) == Some(KeyAccess::Granted)
            })
        };

        let tables = context.cache.read();
        gateway.is_some_and(|gateway| {
            tables
                .served_plugins(&gateway)
                .get(&request.plugin)
                .is_some()
        })
    }
}

impl NamedService for ModuleService {
    const NAME: &'static str = modules_server::SERVICE_NAME;
}

impl Service<Request<Body>> for ModuleService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Response<Body>, Infallible>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let service = self.clone();
        Box::pin(async move {
            let response = match request.uri().path().rsplit('/').next() {
                Some("Fetch") => service.fetch(request).await,
                _ => Err(Status::unimplemented("unknown method")),
            };
            Ok(response.unwrap_or_else(Status::into_http))
        })
    }
}
