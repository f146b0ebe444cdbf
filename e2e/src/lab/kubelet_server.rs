// SPDX-License-Identifier: Apache-2.0
//! The kubelet's HTTPS server, through which the API server serves `kubectl exec`, `logs` and `port-forward`.
//!
//! It listens in each node's network namespace, so it is reachable only inside the lab. Clients need a certificate from
//! the cluster CA. The API server and the administrator have one; pods do not.

mod log_index;
mod spdy;
mod streams;
mod websocket;

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};
use capture::Netns;
use http::header::{CONNECTION, SEC_WEBSOCKET_KEY, UPGRADE};
use http::{Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt as _, Full, StreamBody};
use hyper::body::{Bytes, Frame, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{RootCertStore, ServerConfig};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpSocket};
use tokio::sync::{Semaphore, mpsc};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;

pub(crate) use self::log_index::LogIndex;
use self::spdy::Session;
use crate::isolation::container_view::ContainerView;
use crate::isolation::launch::{CapabilityGrant, Isolation, Launch};
use crate::lab::mirror;
use crate::state::{Phase, StateDir};
use crate::topology::{Location, Node, PodName};

pub(crate) const PORT: u16 = 10250;
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_HANDSHAKES: usize = 64;
const LOG_POLL_INTERVAL: Duration = Duration::from_millis(200);

type Body = BoxBody<Bytes, Infallible>;

/// Serves on a node until the lab stops.
pub(crate) fn start(state: &StateDir, node: Node, index: Rc<LogIndex>) -> Result<()> {
    let acceptor = acceptor(&state.kubernetes()).context("the kubelet's certificate")?;
    let socket = Netns::open(state.netns(&Location::Node(node)))?.enter(TcpSocket::new_v4)??;
    socket.bind((node.uplink().v4, PORT).into())?;
    tokio::task::spawn_local(accept(socket.listen(128)?, acceptor, state.clone(), index));
    Ok(())
}

fn acceptor(dir: &Path) -> Result<TlsAcceptor> {
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let mut roots = RootCertStore::empty();
    roots.add(CertificateDer::from_pem_file(dir.join("ca.crt"))?)?;
    let clients = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.clone());
    let config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_client_cert_verifier(clients.build()?)
        .with_single_cert(
            vec![CertificateDer::from_pem_file(dir.join("kubelet.crt"))?],
            PrivateKeyDer::from_pem_file(dir.join("kubelet.key"))?,
        )?;
    Ok(Arc::new(config).into())
}

async fn accept(
    listener: TcpListener,
    acceptor: TlsAcceptor,
    state: StateDir,
    index: Rc<LogIndex>,
) {
    let handshakes = Arc::new(Semaphore::new(MAX_HANDSHAKES));
    while let Ok(permit) = handshakes.clone().acquire_owned().await {
        let Ok((socket, _)) = listener.accept().await else {
            tokio::time::sleep(LOG_POLL_INTERVAL).await;
            continue;
        };
        let _best_effort = socket.set_nodelay(true);
        let (handshake, state, index) = (acceptor.accept(socket), state.clone(), index.clone());
        tokio::task::spawn_local(async move {
            let connection = tokio::time::timeout(HANDSHAKE_TIMEOUT, handshake).await??;
            drop(permit);
            let service = service_fn(|request| {
                let response = route(&state, &index, request).unwrap_or_else(|error| {
                    let mut response = Response::new(Full::from(format!("{error:#}")).boxed());
                    *response.status_mut() = StatusCode::BAD_REQUEST;
                    response
                });
                std::future::ready(Ok::<_, Infallible>(response))
            });
            let serving = http1::Builder::new().serve_connection(TokioIo::new(connection), service);
            anyhow::Ok(serving.with_upgrades().await?)
        });
    }
}

fn route(state: &StateDir, index: &LogIndex, request: Request<Incoming>) -> Result<Response<Body>> {
    let uri = request.uri().clone();
    let query = Query::parse(uri.query().unwrap_or_default());
    match uri.path().split('/').collect::<Vec<_>>()[..] {
        ["", "containerLogs", namespace, pod, container] => logs(
            state,
            index,
            PodName::new(namespace, pod),
            container,
            &query,
        ),
        ["", "exec", namespace, pod, container] => {
            let command = command(state, &PodName::new(namespace, pod), container, &query)?;
            // One extra stream returns the exit status. With a TTY, a resize stream replaces standard error.
            let streams = [
                query.is_set("input"),
                query.is_set("output"),
                query.is_set("error") || query.is_set("tty"),
            ];
            let expected = 1 + streams.into_iter().filter(|enabled| *enabled).count();
            upgrade(request, "v4.channel.k8s.io", move |session| {
                streams::exec(session, command, expected)
            })
        }
        ["", "portForward", namespace, pod] => {
            let netns = Netns::open(mirror::pod_netns(state, &PodName::new(namespace, pod))?)?;
            if request.headers().contains_key(SEC_WEBSOCKET_KEY) {
                let port = query.values("port").next().context("no port given")?;
                return websocket::forward(
                    request,
                    netns,
                    port.parse().context("one port is supported")?,
                );
            }
            upgrade(request, "portforward.k8s.io", |session| {
                streams::forward(session, netns)
            })
        }
        _ => bail!(
            "the lab's kubelet serves exec, logs and port-forward, not {}",
            uri.path()
        ),
    }
}

fn upgrade<F: Future<Output = ()>>(
    request: Request<Incoming>,
    protocol: &'static str,
    serve: impl FnOnce(Session) -> F + 'static,
) -> Result<Response<Body>> {
    const SPDY: &str = "SPDY/3.1";
    ensure!(
        request
            .headers()
            .get(UPGRADE)
            .is_some_and(|upgrade| upgrade == SPDY),
        "the lab's kubelet needs an upgrade to {SPDY}"
    );
    tokio::task::spawn_local(async move {
        if let Ok(connection) = hyper::upgrade::on(request).await {
            serve(Session::new(TokioIo::new(connection))).await;
        }
    });
    let response = Response::builder()
        .status(StatusCode::SWITCHING_PROTOCOLS)
        .header(CONNECTION, "Upgrade")
        .header(UPGRADE, SPDY)
        .header("x-stream-protocol-version", protocol);
    Ok(response.body(Body::default())?)
}

fn command(
    state: &StateDir,
    pod: &PodName,
    container: &str,
    query: &Query,
) -> Result<tokio::process::Command> {
    let record = state.read_pod(pod)?;
    let executable = state.read_record()?.executable;
    let mut args = query.values("command");
    let program = match args.next().context("no command given")? {
        "e2e" => &executable,
        program => Path::new(program),
    };
    let resolv_conf = Some(state.pod_resolv_conf(pod)).filter(|path| path.exists());
    let view = ContainerView::find(state, &record, Some(container));
    let isolation = Isolation {
        netns: Some(&record.netns),
        resolv_conf: resolv_conf.as_deref(),
        cgroup: None,
        view: view.as_deref(),
    };
    let command = Launch::command(&executable, isolation, &CapabilityGrant::Inherit, program);
    let mut command = tokio::process::Command::from(command);
    command
        .args(args)
        .env_clear()
        .current_dir("/")
        .kill_on_drop(true);
    Ok(command)
}

fn logs(
    state: &StateDir,
    index: &LogIndex,
    pod: PodName,
    container: &str,
    query: &Query,
) -> Result<Response<Body>> {
    for option in ["timestamps", "previous"] {
        ensure!(
            query.values(option).all(|value| value == "false"),
            "{option} is not supported: the lab keeps one log for all runs of a container, without timestamps"
        );
    }
    let path: PathBuf = match pod == mirror::name() {
        true => state.log(state.cluster().daemon()),
        false => Some(state.log(&format!("{}_{container}", pod.slug())))
            .filter(|path| path.exists())
            .unwrap_or_else(|| state.log(&pod.slug())),
    };
    let file = std::fs::File::open(&path)
        .with_context(|| format!("container {container} has not started"))?;
    let number = |name| {
        query
            .values(name)
            .next()
            .and_then(|text| text.parse::<u64>().ok())
    };
    let start = number("tailLines").map_or(Ok(0), |lines| start_of_tail(&file, lines))?;
    let since = match query.values("sinceTime").next() {
        Some(text) => Some(
            OffsetDateTime::parse(text, &Rfc3339)
                .context("sinceTime")?
                .into(),
        ),
        None => number("sinceSeconds")
            .and_then(|seconds| SystemTime::now().checked_sub(Duration::from_secs(seconds))),
    };
    let start = start.max(since.map_or(0, |since| index.offset(&path, since)));
    std::io::Seek::seek(&mut &file, std::io::SeekFrom::Start(start))?;
    let mut file = tokio::fs::File::from(file).take(number("limitBytes").unwrap_or(u64::MAX));
    let (state, mut follow) = (state.clone(), query.is_set("follow"));
    let (chunks, body) = mpsc::channel(4);
    tokio::task::spawn_local(async move {
        loop {
            let mut chunk = Vec::with_capacity(32 * 1024);
            if file.read_buf(&mut chunk).await? > 0 {
                chunks.send(Ok(Frame::data(chunk.into()))).await?;
            } else if follow && !chunks.is_closed() && file.limit() > 0 {
                let is_active = |phase| matches!(phase, Phase::Pending | Phase::Running);
                follow = pod == mirror::name()
                    || state.read_pod(&pod).is_ok_and(|pod| is_active(pod.phase));
                tokio::time::sleep(LOG_POLL_INTERVAL).await;
            } else {
                return anyhow::Ok(());
            }
        }
    });
    Ok(Response::new(
        StreamBody::new(ReceiverStream::new(body)).boxed(),
    ))
}

/// The offset of the last `lines` lines of a file.
fn start_of_tail(file: &std::fs::File, lines: u64) -> Result<u64> {
    use std::io::BufRead as _;
    let mut starts = std::collections::VecDeque::from([0]);
    let mut end = 0;
    for line in std::io::BufReader::new(file).split(b'\n') {
        end += u64::try_from(line?.len())? + 1;
        starts.push_back(end);
        if u64::try_from(starts.len() - 1)? > lines {
            starts.pop_front();
        }
    }
    Ok(starts[0].min(file.metadata()?.len()))
}

/// The decoded parameters of a URL, in their order.
pub(crate) struct Query(Vec<(String, String)>);

impl Query {
    pub(crate) fn parse(text: &str) -> Self {
        let pairs = text.split('&').filter_map(|pair| pair.split_once('='));
        Self(
            pairs
                .map(|(name, value)| (name.to_owned(), decode(value)))
                .collect(),
        )
    }

    pub(crate) fn values<'q>(&'q self, name: &'q str) -> impl Iterator<Item = &'q str> {
        let matching = self.0.iter().filter(move |(key, _)| key == name);
        matching.map(|(_, value)| value.as_str())
    }

    fn is_set(&self, name: &str) -> bool {
        self.values(name).any(|value| matches!(value, "1" | "true"))
    }
}

fn decode(text: &str) -> String {
    let text = text.replace('+', " ");
    let mut parts = text.split('%');
    let mut bytes = parts.next().unwrap_or_default().as_bytes().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at_checked(2).unwrap_or(("", part));
        bytes.extend(u8::from_str_radix(digits, 16));
        bytes.extend(rest.bytes());
    }
    String::from_utf8_lossy(&bytes).into_owned()
}
