// SPDX-License-Identifier: Apache-2.0
//! Test fixture: a control plane over a manifest directory, and an xDS client.

use std::fs;
use std::path::Path;
use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD as BASE64URL;
use identity::{
    AuthenticatedChannel, ControlPlane, ControlPlaneConfig, RootSource, Secret, TokenSource,
};
use istiod_lite::app::{self, ServerHandle};
use istiod_lite::config::{COMMAND_LINE, Config};
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use ops::metrics::{Limits, Metrics};
use ops::shutdown::{self, Shutdown};
use proto::ads::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use proto::ads::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node, Status};
use rcgen::{KeyPair, PublicKeyData as _};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::sync::mpsc;
use tonic::Streaming;

/// Only guards against a hang.
pub const HANG_TIMEOUT: Duration = Duration::from_secs(60);
const QUIET_PERIOD: Duration = Duration::from_millis(300);

/// A running control plane.
pub struct TestServer {
    directory: TempDir,
    key: KeyPair,
    arguments: Vec<String>,
    pub running: ServerHandle,
    pub shutdown: Shutdown,
}

/// The subject of a service account token.
#[derive(Clone, Copy)]
pub struct Caller<'a> {
    pub namespace: &'a str,
    pub account: &'a str,
    pub pod: &'a str,
    pub uid: &'a str,
}

/// The identity of the ztunnel on node `a` in the test manifests.
pub const ZTUNNEL: Caller<'static> = Caller {
    namespace: "istio-system",
    account: "ztunnel",
    pod: "ztunnel-a",
    uid: "z-a",
};

/// A running, ready pod.
pub fn pod(namespace: &str, name: &str, account: &str, node: &str, uid: &str, ip: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": name, "namespace": namespace, "uid": uid, "labels": {"app": name}},
        "spec": {"nodeName": node, "serviceAccountName": account, "containers": [{"name": "c"}]},
        "status": {"phase": "Running", "podIP": ip, "conditions": [{"type": "Ready", "status": "True"}]},
    })
}

impl TestServer {
    /// Starts a control plane with these manifest files.
    pub async fn start(files: &[(&str, Value)]) -> Self {
        Self::start_with(files, &[]).await
    }

    /// The same, with further flags.
    pub async fn start_with(files: &[(&str, Value)], arguments: &[&str]) -> Self {
        let arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
        let directory = tempfile::tempdir().expect("a directory");
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
        fs::write(directory.path().join("jwks.json"), jwks(&key)).expect("written");
        fs::create_dir(directory.path().join("manifests")).expect("created");
        for (name, object) in files {
            write(&directory.path().join("manifests").join(name), object);
        }
        let (running, shutdown) = run(directory.path(), &arguments).await.expect("started");
        Self {
            directory,
            key,
            arguments,
            running,
            shutdown,
        }
    }

    /// Stops, and starts again over the same directory.
    pub async fn restart(&mut self) {
        self.restart_after(|_| {}).await;
    }

    /// The same, with a change while it is stopped.
    pub async fn restart_after(&mut self, change: impl FnOnce(&Self)) {
        self.shutdown.start();
        self.running.finished().await.expect("a clean shutdown");
        change(self);
        (self.running, self.shutdown) = run(self.directory.path(), &self.arguments)
            .await
            .expect("started");
    }

    /// Starts a second control plane over the same directory, with other flags.
    pub async fn start_another(
        &self,
        arguments: &[&str],
    ) -> anyhow::Result<(ServerHandle, Shutdown)> {
        let arguments: Vec<String> = arguments.iter().map(ToString::to_string).collect();
        run(self.directory.path(), &arguments).await
    }

    pub fn put(&self, name: &str, object: &Value) {
        write(&self.manifests().join(name), object);
    }

    pub fn remove(&self, name: &str) {
        fs::remove_file(self.manifests().join(name)).expect("removed");
    }

    pub fn manifests(&self) -> std::path::PathBuf {
        self.directory.path().join("manifests")
    }

    /// A file of the state directory.
    pub fn state(&self, name: &str) -> std::path::PathBuf {
        self.directory.path().join("state").join(name)
    }

    pub fn token(&self, caller: Caller<'_>) -> String {
        self.token_for(caller, "istio-ca")
    }

    pub fn token_for(&self, caller: Caller<'_>, audience: &str) -> String {
        let since = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH)
            .expect("after 1970");
        let pod = json!({"name": caller.pod, "uid": caller.uid});
        let claims = json!({
            "iss": "lab", "aud": [audience], "exp": since.as_secs() + 600,
            "sub": format!("system:serviceaccount:{}:{}", caller.namespace, caller.account),
            "kubernetes.io": {
                "namespace": caller.namespace,
                "serviceaccount": {"name": caller.account, "uid": "s"},
                "pod": (!caller.pod.is_empty()).then_some(pod),
            },
        });
        let header = Header {
            kid: Some("lab".into()),
            ..Header::new(Algorithm::ES256)
        };
        let key = EncodingKey::from_ec_der(self.key.serialized_der());
        jsonwebtoken::encode(&header, &claims, &key).expect("signed")
    }

    /// An authenticated channel, or an anonymous one.
    pub async fn channel(&self, caller: Option<Caller<'_>>) -> AuthenticatedChannel {
        let token = match caller {
            Some(caller) => TokenSource::Literal(Secret::from(self.token(caller))),
            None => TokenSource::None,
        };
        let config = ControlPlaneConfig {
            address: format!("https://{}", self.running.address),
            root: RootSource::File(self.directory.path().join("state/root-cert.pem")),
            token,
            cluster_id: "Kubernetes".into(),
            alt_hostname: None,
            headers: Vec::new(),
        };
        ControlPlane::new(config)
            .expect("valid")
            .channel()
            .await
            .expect("connected")
    }

    pub async fn discover(&self) -> XdsStream {
        XdsStream::open(self.channel(Some(ZTUNNEL)).await)
            .await
            .expect("a stream")
    }

    /// Opens connections that never start their TLS handshake: 20 more than the handshake limit. Oldest first.
    pub async fn idle_clients(&self) -> Vec<tokio::net::TcpStream> {
        let mut clients = Vec::new();
        for _ in 0..256 + 20 {
            let socket = tokio::net::TcpSocket::new_v4().expect("a socket");
            // A different source IP, as another host would have.
            socket.bind(([127, 0, 0, 2], 0).into()).expect("bound");
            let connected = socket.connect(self.running.address).await;
            clients.push(connected.expect("connected"));
        }
        clients
    }

    /// Sends a GET to the admin server and returns the raw response.
    pub async fn page(&self, path: &str) -> String {
        page(self.running.admin, path).await
    }

    /// Sends a GET to the monitoring server and returns the raw response.
    pub async fn monitoring(&self, path: &str) -> String {
        page(self.running.monitoring, path).await
    }
}

pub async fn page(address: std::net::SocketAddr, path: &str) -> String {
    let mut socket = tokio::net::TcpStream::connect(address)
        .await
        .expect("connected");
    let request = format!("GET {path} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n");
    socket.write_all(request.as_bytes()).await.expect("sent");
    let mut response = String::new();
    socket.read_to_string(&mut response).await.expect("read");
    response
}

async fn run(directory: &Path, further: &[String]) -> anyhow::Result<(ServerHandle, Shutdown)> {
    let path = |name: &str| directory.join(name).to_string_lossy().into_owned();
    let arguments = [
        format!("--source=dir:{}", path("manifests")),
        format!("--state={}", path("state")),
        format!("--jwks={}", path("jwks.json")),
        "--issuer=lab".to_owned(),
        "--listen=127.0.0.1:0".to_owned(),
        "--admin=127.0.0.1:0".to_owned(),
        "--monitoring=127.0.0.1:0".to_owned(),
        "--linkerd-injector=127.0.0.1:0".to_owned(),
        "--linkerd-identity=127.0.0.1:0".to_owned(),
        "--linkerd-destination=127.0.0.1:0".to_owned(),
        "--linkerd-policy=127.0.0.1:0".to_owned(),
        "--name=127.0.0.1".to_owned(),
    ];
    let variables = COMMAND_LINE.apply(arguments.iter().chain(further), Default::default());
    let config = Config::read(&variables.expect("flags")).expect("valid");
    let (shutdown, drain) = shutdown::channel();
    let metrics = Metrics::new(Limits::default());
    Ok((app::start(config, metrics, drain).await?, shutdown))
}

fn write(path: &Path, object: &Value) {
    // Write and rename, so that the watcher never sees a partial file.
    let partial = path.with_extension("new");
    fs::write(&partial, object.to_string()).expect("written");
    fs::rename(&partial, path).expect("renamed");
}

/// The JWKS of an EC P-256 key. The point is the last 64 bytes of the public key's DER.
pub fn jwks(key: &KeyPair) -> String {
    let der = key.subject_public_key_info();
    let (x, y) = der[der.len() - 64..].split_at(32);
    json!({"keys": [{
        "kty": "EC", "crv": "P-256", "alg": "ES256", "use": "sig", "kid": "lab",
        "x": BASE64URL.encode(x), "y": BASE64URL.encode(y),
    }]})
    .to_string()
}

/// A delta xDS stream.
pub struct XdsStream {
    requests: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

/// The type and resource names of one response.
#[derive(Debug, PartialEq)]
pub struct Summary {
    pub kind: &'static str,
    pub updated: Vec<String>,
    pub removed: Vec<String>,
}

pub fn summarize(response: &DeltaDiscoveryResponse) -> Summary {
    Summary {
        kind: match response.type_url.as_str() {
            proto::ADDRESS_TYPE_URL => "address",
            proto::WAYPOINT_SERVICE_TYPE_URL => "waypoint",
            proto::WAYPOINT_TYPE_URL => "whole",
            _ => "policy",
        },
        updated: response
            .resources
            .iter()
            .map(|resource| resource.name.clone())
            .collect(),
        removed: response.removed_resources.clone(),
    }
}

pub fn node(namespace: &str) -> Node {
    use prost_types::value::Kind;
    use prost_types::{Struct, Value};
    let text = |text: &str| Value {
        kind: Some(Kind::StringValue(text.into())),
    };
    Node {
        id: "ztunnel~1.1.1.1~ztunnel-a.istio-system~istio-system.svc.cluster.local".into(),
        metadata: Some(Struct {
            fields: [("NAMESPACE".into(), text(namespace))].into(),
        }),
        ..Node::default()
    }
}

/// The node metadata of a client that claims to be a pod of this Gateway.
pub fn waypoint_node(namespace: &str, gateway: &str) -> Node {
    use prost_types::value::Kind;
    use prost_types::{Struct, Value};
    let text = |text: &str| Value {
        kind: Some(Kind::StringValue(text.into())),
    };
    let label = "gateway.networking.k8s.io/gateway-name".to_owned();
    let labels = Struct {
        fields: [(label, text(gateway))].into(),
    };
    let labels = Value {
        kind: Some(Kind::StructValue(labels)),
    };
    Node {
        id: format!("waypoint~1.1.1.1~w.{namespace}~{namespace}.svc.cluster.local"),
        metadata: Some(Struct {
            fields: [
                ("NAMESPACE".into(), text(namespace)),
                ("LABELS".into(), labels),
            ]
            .into(),
        }),
        ..Node::default()
    }
}

impl XdsStream {
    pub async fn open(channel: AuthenticatedChannel) -> Result<Self, tonic::Status> {
        let (requests, queue) = mpsc::channel(16);
        let stream = tokio_stream::wrappers::ReceiverStream::new(queue);
        let mut client = AggregatedDiscoveryServiceClient::new(channel);
        let responses = client
            .delta_aggregated_resources(stream)
            .await?
            .into_inner();
        Ok(Self {
            requests,
            responses,
        })
    }

    pub async fn send(&self, request: DeltaDiscoveryRequest) {
        self.requests
            .send(request)
            .await
            .expect("the stream is open");
    }

    /// Subscribes to everything of both types. Policies come first, because the server waits only briefly for them.
    pub async fn subscribe(&self, versions: &[(String, String)]) {
        for type_url in [proto::AUTHORIZATION_TYPE_URL, proto::ADDRESS_TYPE_URL] {
            let initial = versions.iter().filter(|(name, _)| {
                name.starts_with("policy ") == (type_url == proto::AUTHORIZATION_TYPE_URL)
            });
            self.send(DeltaDiscoveryRequest {
                node: Some(node("istio-system")),
                type_url: type_url.into(),
                initial_resource_versions: initial
                    .map(|(name, version)| {
                        (
                            name.trim_start_matches("policy ").to_owned(),
                            version.clone(),
                        )
                    })
                    .collect(),
                ..Default::default()
            })
            .await;
        }
    }

    pub async fn receive(&mut self) -> Result<DeltaDiscoveryResponse, tonic::Status> {
        let message = tokio::time::timeout(HANG_TIMEOUT, self.responses.message()).await;
        message
            .expect("a response within the timeout")?
            .ok_or_else(|| tonic::Status::ok("ended"))
    }

    pub async fn next(&mut self) -> DeltaDiscoveryResponse {
        self.receive().await.expect("a response")
    }

    pub async fn reply(&self, response: &DeltaDiscoveryResponse, error: Option<&str>) {
        self.send(DeltaDiscoveryRequest {
            type_url: response.type_url.clone(),
            response_nonce: response.nonce.clone(),
            error_detail: error.map(|message| Status {
                message: message.into(),
                ..Default::default()
            }),
            ..Default::default()
        })
        .await;
    }

    /// Receives a response and ACKs it.
    pub async fn accept(&mut self) -> Summary {
        let response = self.next().await;
        self.reply(&response, None).await;
        summarize(&response)
    }

    /// Whether no response arrives within [`QUIET_PERIOD`].
    pub async fn is_quiet(&mut self) -> bool {
        tokio::time::timeout(QUIET_PERIOD, self.responses.message())
            .await
            .is_err()
    }
}
