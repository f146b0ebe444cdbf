// SPDX-License-Identifier: Apache-2.0
//! Fake xDS server. Takes a snapshot of the real control plane's resources, takes over its port, and runs scripted
//! scenarios.
//!
//! ```text
//!   fetch a snapshot ─► wait until the port is free ─► serve the snapshot ─► one scenario per line of stdin ─► …
//! ```
//! Reads scenario names ([`scenarios`]) from stdin and prints one JSON value for each, with the clients' ACKs and
//! NACKs. It is not a CA: certificate requests fail.

mod codec;
mod scenarios;
mod snapshot;

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use proto::ads::DeltaDiscoveryRequest;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use serde::{Deserialize, Serialize};
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsAcceptor;
use tokio_stream::StreamExt as _;
use tonic::Status;

use self::codec::RawResponse;
pub use self::scenarios::XdsScenario;
use self::snapshot::Snapshot;
pub use self::snapshot::SnapshotSize;
use crate::workloads::member::MeshMember;

#[derive(Debug, Clone, clap::Args)]
pub struct FakeXdsArgs {
    /// Identity used to connect to the real control plane
    #[command(flatten)]
    pub member: MeshMember,
    /// PEM file with the server's certificate chain and key
    #[arg(long)]
    pub credentials: PathBuf,
    /// Listen address of the real control plane
    #[arg(long)]
    pub listen: SocketAddr,
}

/// The result of one scenario.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ScenarioReport {
    /// Clients connected at the start.
    pub clients: usize,
    /// Clients connected at the end, including those that reconnected.
    #[serde(rename = "back")]
    pub clients_after: usize,
    /// Messages sent to each client.
    pub messages: usize,
    /// Number of ACKs.
    #[serde(rename = "accepted")]
    pub acks: usize,
    /// Error messages of the NACKs.
    #[serde(rename = "refused")]
    pub nacks: Vec<String>,
    pub took: Duration,
}

/// Timeout of each wait: for the port, a send, replies or reconnects.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);
/// Messages queued per client.
const QUEUE_CAPACITY: usize = 64;

/// State shared by all client streams.
struct FakeServer {
    snapshot: Snapshot,
    clients: Mutex<Vec<mpsc::Sender<RawResponse>>>,
    /// Nonce and error of each reply: `None` for an ACK, the message for a NACK.
    replies: Mutex<Vec<(String, Option<String>)>>,
    /// Incremented for every reply and every new client.
    changed: watch::Sender<u64>,
}

pub async fn run(args: &FakeXdsArgs) -> Result<()> {
    let snapshot = Snapshot::fetch(&args.member).await?;
    let tls = TlsAcceptor::from(Arc::new(config(&args.credentials)?));
    super::print(&snapshot.size())?;
    let server = Arc::new(FakeServer {
        snapshot,
        clients: Mutex::default(),
        replies: Mutex::default(),
        changed: watch::Sender::new(0),
    });
    let listener = listen(args.listen).await?;
    tokio::spawn(accept(listener, tls, Arc::clone(&server)));
    let (sender, mut lines) = mpsc::channel(1);
    std::thread::spawn(move || {
        let mut lines = std::io::stdin().lines().map_while(Result::ok);
        lines.try_for_each(|line| sender.blocking_send(line))
    });
    while let Some(line) = lines.recv().await {
        let scenario: XdsScenario = line.parse().map_err(anyhow::Error::msg)?;
        super::print(&server.run_scenario(scenario).await?)?;
    }
    Ok(())
}

/// Retries the bind, because the real control plane may still have the port.
async fn listen(address: SocketAddr) -> Result<TcpListener> {
    let started = Instant::now();
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => return Ok(listener),
            Err(error) if started.elapsed() > WAIT_TIMEOUT => {
                return Err(error).with_context(|| format!("cannot listen on {address}"));
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(50)).await,
        }
    }
}

fn config(credentials: &std::path::Path) -> Result<ServerConfig> {
    let text = std::fs::read(credentials)
        .with_context(|| format!("cannot read {}", credentials.display()))?;
    let chain = CertificateDer::pem_slice_iter(&text)
        .collect::<Result<Vec<_>, _>>()
        .context("--credentials: the chain")?;
    let key = PrivateKeyDer::from_pem_slice(&text).context("--credentials: the key")?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .context("TLS 1.3")?
        .with_no_client_auth()
        .with_single_cert(chain, key)
        .context("--credentials")?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

async fn accept(listener: TcpListener, tls: TlsAcceptor, server: Arc<FakeServer>) {
    while let Ok((socket, _)) = listener.accept().await {
        let (tls, server) = (tls.clone(), Arc::clone(&server));
        tokio::spawn(async move {
            let Ok(stream) = tls.accept(socket).await else {
                return;
            };
            let service = service_fn(move |request: http::Request<hyper::body::Incoming>| {
                let server = Arc::clone(&server);
                async move {
                    let discovery = request.uri().path().ends_with("/DeltaAggregatedResources");
                    let mut grpc = tonic::server::Grpc::new(codec::RawResponseCodec);
                    Ok::<_, Infallible>(match discovery {
                        true => grpc.streaming(codec::Session(server), request).await,
                        false => Status::unimplemented("not here").into_http(),
                    })
                }
            });
            let http = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            let _closed = http.serve_connection(TokioIo::new(stream), service).await;
        });
    }
}

impl FakeServer {
    /// Records an ACK or NACK. For the first request of a type, returns the snapshot resources that the client lacks.
    fn handle_request(&self, request: &DeltaDiscoveryRequest, first: bool) -> Option<Vec<u8>> {
        if first {
            return self.snapshot.missing_response(request);
        }
        if !request.response_nonce.is_empty() {
            let error = request
                .error_detail
                .as_ref()
                .map(|error| error.message.clone());
            let reply = (request.response_nonce.clone(), error);
            self.replies.lock().push(reply);
            self.changed.send_modify(|count| *count += 1);
        }
        None
    }

    fn register(&self, client: mpsc::Sender<RawResponse>) {
        self.clients.lock().push(client);
        self.changed.send_modify(|count| *count += 1);
    }

    /// Returns the clients whose streams are open.
    fn connected(&self) -> Vec<mpsc::Sender<RawResponse>> {
        let mut clients = self.clients.lock();
        clients.retain(|client| !client.is_closed());
        clients.clone()
    }

    /// Runs a scenario against all clients and waits for their replies.
    async fn run_scenario(&self, scenario: XdsScenario) -> Result<ScenarioReport> {
        let started = Instant::now();
        if scenario == XdsScenario::Wait {
            // The lab has two ztunnels.
            self.wait_until(|server| server.connected().len() >= 2)
                .await;
        }
        let clients = self.connected();
        let nonce = format!("{scenario}#{:016x}", rand::random::<u64>());
        let script = scenarios::script(scenario, &nonce, &self.snapshot);
        self.replies.lock().clear();
        let messages = script.len();
        for client in &clients {
            for message in &script {
                // A client may disconnect at any message. Some scenarios are meant to cause that.
                let sent = client.send(message.clone());
                let _gone = tokio::time::timeout(WAIT_TIMEOUT, sent).await;
            }
        }
        let expected = match scenario.expects_replies() {
            true => clients.len() * messages,
            false => 0,
        };
        let all_replied = |server: &Self| server.replies(&nonce).len() >= expected;
        match scenario {
            XdsScenario::Obstinacy => self.resend_on_nack(&nonce, &script, &clients).await,
            _ => self.wait_until(all_replied).await,
        }
        if !scenario.expects_replies() {
            // Wait for the clients to disconnect and reconnect.
            self.wait_until(|_| clients.iter().all(|client| client.is_closed()))
                .await;
            self.wait_until(|server| server.connected().len() >= clients.len())
                .await;
        }
        let replies = self.replies(&nonce);
        let (acks, nacks): (Vec<_>, Vec<_>) = replies.into_iter().partition(Option::is_none);
        Ok(ScenarioReport {
            clients: clients.len(),
            clients_after: self.connected().len(),
            messages,
            acks: acks.len(),
            nacks: nacks.into_iter().flatten().collect(),
            took: started.elapsed(),
        })
    }

    /// Resends the same response after every NACK, until both the minimum duration and NACK count are reached.
    async fn resend_on_nack(
        &self,
        nonce: &str,
        messages: &[RawResponse],
        clients: &[mpsc::Sender<RawResponse>],
    ) {
        let mut changed = self.changed.subscribe();
        let resending = async {
            let mut sent = clients.len();
            loop {
                while sent - self.replies(nonce).len() < clients.len() {
                    for client in clients {
                        let _gone = client.send(messages[0].clone()).await;
                        sent += 1;
                    }
                }
                let _never_closed = changed.changed().await;
            }
        };
        let enough = async {
            tokio::time::sleep(scenarios::MIN_RESEND_DURATION).await;
            self.wait_until(|server| server.replies(nonce).len() > scenarios::MIN_NACKS)
                .await;
        };
        tokio::select! {
            () = resending => {}
            () = enough => {}
        }
    }

    fn replies(&self, nonce: &str) -> Vec<Option<String>> {
        let replies = self.replies.lock();
        let matching = replies
            .iter()
            .filter(|(reply_nonce, _)| reply_nonce == nonce);
        matching.map(|(_, error)| error.clone()).collect()
    }

    /// Waits until `condition` holds or the timeout expires. The report shows which.
    async fn wait_until(&self, condition: impl Fn(&Self) -> bool) {
        let mut changed = self.changed.subscribe();
        let waiting = async {
            while !condition(self) {
                // Poll as well, because a closed stream sends no notification.
                let _timed_out =
                    tokio::time::timeout(Duration::from_millis(50), changed.changed()).await;
            }
        };
        let _timed_out = tokio::time::timeout(WAIT_TIMEOUT, waiting).await;
    }

    /// Handles a client's requests until its stream ends.
    async fn serve_stream(
        self: Arc<Self>,
        mut requests: tonic::Streaming<DeltaDiscoveryRequest>,
        messages: mpsc::Sender<RawResponse>,
    ) {
        self.register(messages.clone());
        let mut types = BTreeSet::new();
        while let Some(Ok(request)) = requests.next().await {
            let first = request.response_nonce.is_empty() && types.insert(request.type_url.clone());
            if let Some(message) = self.handle_request(&request, first)
                && messages.send(Ok(message)).await.is_err()
            {
                return;
            }
        }
    }
}
