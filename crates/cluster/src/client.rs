// SPDX-License-Identifier: Apache-2.0
//! API server connection settings and a minimal HTTP client. Wraps the `kube` crate.

use std::error::Error;
use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt as _};
use http::Request;
use http::header::CONTENT_TYPE;
use http_body_util::{BodyExt as _, LengthLimitError, Limited};
use kube::client::Body;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde::{Deserialize, Serialize};
use serde_json::Value;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the response headers. A non-streaming body then gets the same time again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Size limit of a response other than a list, in bytes.
const MAX_RESPONSE_BYTES: usize = 16 << 20;
/// Size limit of an error response, in bytes.
const MAX_ERROR_BYTES: usize = 256 << 10;

/// The address of an API server and the credentials for it.
#[derive(Clone)]
pub struct Connection(Box<kube::Config>);

/// Where an API server is and how it is recognized, so that another process can connect with a token of its own.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ServerAddress {
    url: String,
    roots: Vec<Vec<u8>>,
    server_name: Option<String>,
}

/// What a connection trusts and presents. It has no `Debug`, to keep it out of logs.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Credentials {
    /// The roots of the server's certificate, in DER. Without any, the system's are used.
    pub roots: Vec<Vec<u8>>,
    /// The name in the server's certificate, if it is not the host of the URL.
    pub server_name: Option<String>,
    /// A bearer token.
    pub token: Option<String>,
    /// A client certificate and its key, both PEM in base64.
    pub client_certificate: Option<(String, String)>,
}

/// Failure to load the API server's connection settings.
#[derive(Debug, thiserror::Error)]
pub enum ConnectionError {
    #[error("kubeconfig {path}: {source}", path = path.display())]
    Kubeconfig {
        path: PathBuf,
        source: kube::config::KubeconfigError,
    },
    #[error("no kubeconfig is specified and the in-cluster configuration failed to load: {0}")]
    InCluster(#[from] kube::config::InClusterError),
    #[error("API server {server}: {reason}")]
    Client { server: String, reason: String },
}

impl Connection {
    /// Loads the kubeconfig file if one is given, and otherwise uses the service account of this process's pod.
    ///
    /// # Errors
    /// The file is invalid, or there is none and the process is not in a pod.
    pub async fn open(kubeconfig: Option<&Path>) -> Result<Self, ConnectionError> {
        match kubeconfig {
            Some(path) => Self::kubeconfig(path).await,
            None => Ok(Self::new(kube::Config::incluster()?)),
        }
    }

    /// Uses the current context of a kubeconfig file.
    pub async fn kubeconfig(path: &Path) -> Result<Self, ConnectionError> {
        let with_path = |source| ConnectionError::Kubeconfig {
            path: path.to_owned(),
            source,
        };
        let file = Kubeconfig::read_from(path).map_err(with_path)?;
        let options = KubeConfigOptions::default();
        let config = kube::Config::from_custom_kubeconfig(file, &options).await;
        config.map(Self::new).map_err(with_path)
    }

    /// Uses only what it is given: no kubeconfig file, plugin or proxy.
    pub fn with_credentials(server: http::Uri, credentials: Credentials) -> Self {
        let mut config = kube::Config::new(server);
        config.root_cert = Some(credentials.roots).filter(|roots| !roots.is_empty());
        config.tls_server_name = credentials.server_name;
        config.auth_info.token = credentials.token.map(Into::into);
        if let Some((certificate, key)) = credentials.client_certificate {
            config.auth_info.client_certificate_data = Some(certificate);
            config.auth_info.client_key_data = Some(key.into());
        }
        Self::new(config)
    }

    /// Connects to a server that [`Self::server`] has returned.
    pub fn with_token(server: ServerAddress, token: String) -> Result<Self, ConnectionError> {
        let url = server
            .url
            .parse()
            .map_err(|error| ConnectionError::Client {
                server: server.url.clone(),
                reason: error_chain(&error),
            })?;
        let credentials = Credentials {
            roots: server.roots,
            server_name: server.server_name,
            token: Some(token),
            client_certificate: None,
        };
        Ok(Self::with_credentials(url, credentials))
    }

    /// The settings without the credentials.
    pub fn server(&self) -> ServerAddress {
        ServerAddress {
            url: self.0.cluster_url.to_string(),
            roots: self.0.root_cert.clone().unwrap_or_default(),
            server_name: self.0.tls_server_name.clone(),
        }
    }

    fn new(mut config: kube::Config) -> Self {
        config.connect_timeout = Some(CONNECT_TIMEOUT);
        // A watch can be idle for a long time, and this crate sets its own timeouts and retries.
        (config.read_timeout, config.default_retry) = (None, false);
        Self(Box::new(config))
    }

    /// Creates a client bound to the current Tokio runtime. Panics outside a runtime.
    pub fn client(&self) -> Result<Client, ConnectionError> {
        let client = kube::Client::try_from((*self.0).clone());
        client.map(Client).map_err(|error| ConnectionError::Client {
            server: self.0.cluster_url.to_string(),
            reason: error_chain(&error),
        })
    }
}

/// Prints only the server URL, to keep credentials out of logs.
impl fmt::Debug for Connection {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Connection({})", self.0.cluster_url)
    }
}

/// An API server client. Concurrent requests are not limited.
#[derive(Clone)]
pub struct Client(kube::Client);

impl fmt::Debug for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Client")
    }
}

/// Failure of a request to the API server.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RequestError {
    /// The server responded with an error status.
    #[error("{code} {reason}: {message}")]
    Status {
        code: u16,
        reason: String,
        message: String,
    },
    /// The connection failed, or the request or response is malformed.
    #[error("{0}")]
    Transport(String),
    #[error("no response within {0:?}")]
    Timeout(Duration),
    #[error("the response is larger than {0} bytes")]
    TooLarge(usize),
}

impl RequestError {
    /// The HTTP status code, if the server responded.
    pub fn code(&self) -> Option<u16> {
        match self {
            Self::Status { code, .. } => Some(*code),
            _ => None,
        }
    }

    pub(crate) fn malformed(error: impl fmt::Display) -> Self {
        Self::Transport(format!("response not understood: {error}"))
    }
}

/// The error fields of a Kubernetes `Status` object.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct ApiStatus {
    reason: String,
    message: String,
}

impl Client {
    /// Sends a request and waits for the response headers. Statuses other than 2xx are errors.
    pub(crate) async fn open(&self, request: Request<Vec<u8>>) -> Result<Body, RequestError> {
        let sending = self.0.send(request.map(Body::from));
        let response = tokio::time::timeout(RESPONSE_TIMEOUT, sending)
            .await
            .map_err(|_| RequestError::Timeout(RESPONSE_TIMEOUT))?
            .map_err(|error| RequestError::Transport(error_chain(&error)))?;
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let text = collect(response.into_body(), MAX_ERROR_BYTES).await?;
        let api_status: ApiStatus = serde_json::from_slice(&text).unwrap_or_default();
        Err(RequestError::Status {
            code: status.as_u16(),
            reason: api_status.reason,
            // A proxy in front of the server does not return a `Status` object.
            message: Some(api_status.message)
                .filter(|message| !message.is_empty())
                .unwrap_or_else(|| String::from_utf8_lossy(&text).trim().to_owned()),
        })
    }

    /// Sends a request whose URI is a path, and parses the response as JSON. An empty body is `Null`.
    ///
    /// # Errors
    /// A status other than 2xx, a transport failure or a timeout.
    pub async fn call(&self, request: Request<Vec<u8>>) -> Result<Value, RequestError> {
        let text = self.read(request, MAX_RESPONSE_BYTES).await?;
        if text.is_empty() {
            return Ok(Value::Null);
        }
        serde_json::from_slice(&text).map_err(RequestError::malformed)
    }

    /// Opens a watch. The stream has an item whenever the server sends something, and ends with the response or an error.
    ///
    /// # Errors
    /// A status other than 2xx, a transport failure or a timeout.
    pub async fn notifications(
        &self,
        path: &str,
    ) -> Result<impl Stream<Item = ()> + use<>, RequestError> {
        let request = Request::get(path).body(Vec::new());
        let request =
            request.map_err(|error| RequestError::Transport(format!("{path}: {error}")))?;
        let chunks = self.open(request).await?.into_data_stream();
        Ok(chunks
            .take_while(|chunk| std::future::ready(chunk.is_ok()))
            .map(drop))
    }

    /// Forced server-side apply: creates or updates the object at `path` as field manager `manager`, taking over
    /// conflicting fields. Fields that `manager` no longer sets are removed.
    ///
    /// # Errors
    /// See [`Client::call`].
    pub async fn apply(
        &self,
        path: &str,
        manager: &str,
        object: &Value,
    ) -> Result<Value, RequestError> {
        let request = Request::patch(format!("{path}?fieldManager={manager}&force=true"))
            // JSON is YAML.
            .header(CONTENT_TYPE, "application/apply-patch+yaml")
            .body(object.to_string().into_bytes())
            .map_err(|error| RequestError::Transport(format!("{path}: {error}")))?;
        self.call(request).await
    }

    /// Sends a JSON merge patch for the object at `path` as field manager `manager`; `null` removes a field.
    ///
    /// # Errors
    /// See [`Client::call`].
    pub async fn merge(
        &self,
        path: &str,
        manager: &str,
        patch: &Value,
    ) -> Result<Value, RequestError> {
        let request = Request::patch(format!("{path}?fieldManager={manager}"))
            .header(CONTENT_TYPE, "application/merge-patch+json")
            .body(patch.to_string().into_bytes())
            .map_err(|error| RequestError::Transport(format!("{path}: {error}")))?;
        self.call(request).await
    }

    /// Sends a request and reads the whole response body, up to `limit` bytes.
    pub(crate) async fn read(
        &self,
        request: Request<Vec<u8>>,
        limit: usize,
    ) -> Result<Bytes, RequestError> {
        collect(self.open(request).await?, limit).await
    }
}

async fn collect(body: Body, limit: usize) -> Result<Bytes, RequestError> {
    let collecting = Limited::new(body, limit).collect();
    match tokio::time::timeout(RESPONSE_TIMEOUT, collecting).await {
        Err(_) => Err(RequestError::Timeout(RESPONSE_TIMEOUT)),
        Ok(Ok(collected)) => Ok(collected.to_bytes()),
        Ok(Err(error)) if error.is::<LengthLimitError>() => Err(RequestError::TooLarge(limit)),
        Ok(Err(error)) => Err(RequestError::Transport(error_chain(error.as_ref()))),
    }
}

/// Formats an error and its sources, skipping repeated text.
pub(crate) fn error_chain(error: &(dyn Error + 'static)) -> String {
    let mut text = error.to_string();
    for cause in std::iter::successors(error.source(), |&cause| cause.source()) {
        let next = cause.to_string();
        if !text.contains(&next) {
            text = format!("{text}: {next}");
        }
    }
    text
}
