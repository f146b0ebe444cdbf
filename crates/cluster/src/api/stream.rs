// SPDX-License-Identifier: Apache-2.0
//! The list and watch stream of one kind: `kube::runtime::watcher` over unparsed objects.
//!
//! Lists are paged. Streaming lists are not used, because kube restarts a truncated one without an event, which would
//! keep objects that were deleted in between.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, TryStreamExt as _};
use http::header::ACCEPT;
use http::{HeaderValue, Request, Response};
use kinds::ObjectMeta;
use kube::client::Body;
use kube::core::{ApiResource, DynamicResourceScope};
use kube::runtime::watcher;
use serde::{Deserialize, Deserializer, de};
use serde_json::value::RawValue;
use tokio::sync::Notify;

use super::spec::{Filter, Projection};
use crate::client::{Client, RequestError, error_chain};

const MAX_PAGE_BYTES: usize = 64 << 20;
/// The server ends each watch after this time. kube reconnects a watch that is silent for 5 s more.
const WATCH_TIMEOUT_SECONDS: u32 = 145;
/// Delay before each watch request. kube reconnects at once, and a server restart ends all watches together.
const WATCH_DELAY: Duration = Duration::from_millis(100);

/// `Accept` header for the metadata of one object.
pub(super) const ACCEPT_METADATA: &str =
    "application/json;as=PartialObjectMetadata;g=meta.k8s.io;v=v1,application/json";
const ACCEPT_METADATA_LIST: &str =
    "application/json;as=PartialObjectMetadataList;g=meta.k8s.io;v=v1,application/json";

/// An error of the stream.
#[derive(Debug)]
pub(super) enum StreamError {
    /// Polling again retries the request.
    Request(RequestError),
    /// An event may have been lost, so the stream must be replaced.
    Malformed(RequestError),
}

/// Lists and then watches the objects of a resource. `watching` is notified whenever the server accepts a watch.
pub(super) fn open(
    client: &Client,
    resource: &ApiResource,
    filter: &Filter,
    page_size: u32,
    watching: Arc<Notify>,
) -> impl Stream<Item = Result<watcher::Event<RawObject>, StreamError>> + use<> {
    let (client, projection) = (client.clone(), filter.projection);
    let send = move |request| send(client.clone(), request, projection, watching.clone());
    let client = kube::Client::new(tower::service_fn(send), "");
    let api = match &filter.namespace {
        Some(namespace) => kube::Api::namespaced_with(client, namespace, resource),
        None => kube::Api::all_with(client, resource),
    };
    let config = watcher::Config {
        label_selector: filter.labels.clone(),
        field_selector: filter.fields.clone(),
        timeout: Some(WATCH_TIMEOUT_SECONDS),
        page_size: Some(page_size),
        ..watcher::Config::default()
    };
    watcher(api, config).map_err(StreamError::from)
}

/// Sends a request of kube's watcher. On its own, the watcher has no response timeout or size limit, ignores the HTTP
/// status of a watch, and does not report that a watch has resumed.
async fn send(
    client: Client,
    request: Request<Body>,
    projection: Projection,
    watching: Arc<Notify>,
) -> Result<Response<Body>, RequestError> {
    let mut request = request.map(|_| Vec::new());
    let query = request.uri().query().unwrap_or_default();
    let is_watch = query.split('&').any(|pair| pair == "watch=true");
    let accept = match projection {
        Projection::Full => "application/json",
        Projection::Metadata if is_watch => ACCEPT_METADATA,
        Projection::Metadata => ACCEPT_METADATA_LIST,
    };
    request
        .headers_mut()
        .insert(ACCEPT, HeaderValue::from_static(accept));
    if !is_watch {
        let page = client.read(request, MAX_PAGE_BYTES).await?;
        return Ok(Response::new(page.into()));
    }
    tokio::time::sleep(jittered(WATCH_DELAY)).await;
    let body = client.open(request).await?;
    watching.notify_one();
    Ok(Response::new(body))
}

/// A random duration between 50 % and 100 % of `time`.
pub(super) fn jittered(time: Duration) -> Duration {
    time.mul_f64(0.5 + rand::random::<f64>() / 2.0)
}

impl From<watcher::Error> for StreamError {
    fn from(error: watcher::Error) -> Self {
        use watcher::Error::{
            InitialListFailed, NoResourceVersion, WatchError, WatchFailed, WatchStartFailed,
        };
        let error = match error {
            // kube reads any JSON object that is not a valid event as a `Status`.
            WatchFailed(kube::Error::Api(_)) => {
                return Self::Malformed(RequestError::malformed("invalid watch event"));
            }
            InitialListFailed(error) | WatchStartFailed(error) | WatchFailed(error) => error,
            WatchError(status) => kube::Error::Api(status),
            NoResourceVersion => return Self::Malformed(RequestError::malformed(error)),
        };
        Self::Request(match error {
            kube::Error::SerdeError(error) => {
                return Self::Malformed(RequestError::malformed(error));
            }
            kube::Error::Api(status) => RequestError::Status {
                code: status.code,
                reason: status.reason,
                message: status.message,
            },
            kube::Error::Service(error) => match error.downcast() {
                Ok(error) => *error,
                Err(error) => RequestError::Transport(error_chain(error.as_ref())),
            },
            error => RequestError::Transport(error_chain(&error)),
        })
    }
}

/// The JSON text of an object. It is parsed later, so that an invalid object does not fail its list or watch.
#[derive(Clone, Debug)]
pub(super) struct RawObject {
    pub(super) json: Box<RawValue>,
    /// Only the resource version is set.
    metadata: ObjectMeta,
}

/// In a watch event, this requires `type` to come before `object`, as the API server writes it.
impl<'de> Deserialize<'de> for RawObject {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        #[derive(Deserialize)]
        struct Envelope {
            metadata: Version,
        }
        #[derive(Deserialize)]
        #[serde(rename_all = "camelCase")]
        struct Version {
            resource_version: Option<String>,
        }
        let json = Box::<RawValue>::deserialize(deserializer)?;
        let envelope: Envelope = serde_json::from_str(json.get()).map_err(de::Error::custom)?;
        let metadata = ObjectMeta {
            resource_version: envelope.metadata.resource_version,
            ..ObjectMeta::default()
        };
        Ok(Self { json, metadata })
    }
}

impl kube::Resource for RawObject {
    type DynamicType = ApiResource;
    type Scope = DynamicResourceScope;

    fn kind(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.kind)
    }

    fn group(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.group)
    }

    fn version(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.version)
    }

    fn plural(resource: &ApiResource) -> Cow<'_, str> {
        Cow::from(&resource.plural)
    }

    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}
