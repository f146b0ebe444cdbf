// SPDX-License-Identifier: Apache-2.0
//! Runs the readiness probe of a WorkloadGroup on a machine.

use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use capture::contract::PACKET_MARK;
use http::uri::PathAndQuery;
use http_client::{Client, Connector};
use nix::sys::signal::{Signal, killpg};
use nix::unistd::Pid;
use ops::probe::{HttpGet, Probe, ProbeAction};
use tokio::net::{TcpSocket, lookup_host};
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tracing::{info, warn};

use super::Health;

/// `grpc.health.v1.HealthCheckResponse.ServingStatus.SERVING`.
const SERVING: i32 = 1;

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckRequest {
    #[prost(string, tag = "1")]
    service: String,
}

#[derive(Clone, PartialEq, prost::Message)]
struct HealthCheckResponse {
    #[prost(int32, tag = "1")]
    status: i32,
}

/// Counts equal results in a row.
#[derive(Debug, Default)]
struct Streak {
    passed: bool,
    length: u32,
}

impl Streak {
    /// Returns whether the result has reached its threshold.
    fn add(&mut self, passed: bool, probe: &Probe) -> bool {
        self.length = if passed == self.passed {
            self.length.saturating_add(1)
        } else {
            1
        };
        self.passed = passed;
        self.length
            >= if passed {
                probe.success_threshold
            } else {
                probe.failure_threshold
            }
    }
}

/// Keeps [`Health::application`] current. `address` is the machine's, which is the default host.
pub(crate) async fn run(probe: Probe, address: IpAddr, health: watch::Sender<Health>) {
    tokio::time::sleep(probe.initial_delay).await;
    let mut streak = Streak::default();
    loop {
        let result =
            tokio::time::timeout(probe.timeout, check(&probe.action, address, probe.timeout)).await;
        let result =
            result.unwrap_or_else(|_| Err(anyhow::anyhow!("no result within {:?}", probe.timeout)));

        let failure = result
            .err()
            .map(|error| format!("the readiness probe fails: {error:#}"));
        if streak.add(failure.is_none(), &probe) {
            health.send_if_modified(|health| {
                let is_changed = health.application != failure;
                match &failure {
                    Some(failure) if is_changed => warn!("{failure}"),
                    None if is_changed => info!("the readiness probe passes"),
                    _ => {}
                }
                health.application = failure;
                is_changed
            });
        }
        tokio::time::sleep(probe.period).await;
    }
}

async fn check(action: &ProbeAction, address: IpAddr, timeout: Duration) -> anyhow::Result<()> {
    match action {
        ProbeAction::HttpGet(get) => http_get(get, address, timeout).await,
        ProbeAction::TcpSocket { host, port } => {
            let host = host.clone().unwrap_or_else(|| address.to_string());
            connect(&host, *port).await
        }
        ProbeAction::Grpc { port, service } => grpc((address, *port).into(), service).await,
        ProbeAction::Exec { program, arguments } => exec(program, arguments).await,
    }
}

async fn exec(program: &str, arguments: &[String]) -> anyhow::Result<()> {
    let child = Command::new(program)
        .args(arguments)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0)
        .spawn();
    let mut group = ProcessGroup(child.context("cannot run the command")?);

    let status = group.0.wait().await?;
    ensure!(status.success(), "{status}");
    Ok(())
}

/// Kills a command that is still running together with its children, which would accumulate with each timeout.
struct ProcessGroup(Child);

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        if let Some(leader) = self.0.id() {
            let _already_gone = killpg(Pid::from_raw(leader.cast_signed()), Signal::SIGKILL);
        }
    }
}

/// With ztunnel's mark, because a captured connection is accepted whether or not its destination listens.
async fn connect(host: &str, port: u16) -> anyhow::Result<()> {
    let mut failure = anyhow::anyhow!("{host} has no address");
    for address in lookup_host((host, port)).await? {
        let socket = if address.is_ipv4() {
            TcpSocket::new_v4()
        } else {
            TcpSocket::new_v6()
        };
        let Ok(socket) = socket else { continue };
        if !address.ip().is_loopback() {
            socket2::SockRef::from(&socket).set_mark(PACKET_MARK.value)?;
        }
        match socket.connect(address).await {
            Ok(_) => return Ok(()),
            Err(error) => failure = error.into(),
        }
    }
    Err(failure)
}

/// As the kubelet does, it accepts any certificate and a status from 200 to 399.
async fn http_get(get: &HttpGet, address: IpAddr, timeout: Duration) -> anyhow::Result<()> {
    let authority = match get
        .host
        .as_deref()
        .map(|host| (host, host.parse::<IpAddr>()))
    {
        Some((host, Err(_))) => format!("{host}:{}", get.port),
        Some((_, Ok(ip))) => SocketAddr::new(ip, get.port).to_string(),
        None => SocketAddr::new(address, get.port).to_string(),
    };
    let mut request = http::Request::get(format!("{}://{authority}{}", get.scheme, get.path));
    for (name, value) in &get.headers {
        request = request.header(name, value);
    }

    let mut connector = Connector::direct(timeout);
    connector.insecure_hosts = vec!["*".to_owned()];
    let response = Client::new(connector)
        .send(request.body(bytes::Bytes::new())?)
        .await?;
    let status = response.status();
    ensure!(
        status.is_success() || status.is_redirection(),
        "status {status}"
    );
    Ok(())
}

async fn grpc(address: SocketAddr, service: &str) -> anyhow::Result<()> {
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}"))?;
    let mut client = tonic::client::Grpc::new(endpoint.connect().await?);
    client.ready().await?;

    let request = tonic::Request::new(HealthCheckRequest {
        service: service.to_owned(),
    });
    let path = PathAndQuery::from_static("/grpc.health.v1.Health/Check");
    let response: tonic::Response<HealthCheckResponse> = client
        .unary(request, path, tonic_prost::ProstCodec::default())
        .await
        .map_err(|status| anyhow::anyhow!("gRPC status {:?}", status.code()))?;
    ensure!(
        response.get_ref().status == SERVING,
        "the service is not serving"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use serde_json::{Value, json};
    use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
    use tokio::net::TcpListener;

    use super::*;

    async fn passes(probe: Value) -> bool {
        let probe = Probe::parse(&probe).unwrap();
        check(
            &probe.action,
            Ipv4Addr::LOCALHOST.into(),
            Duration::from_secs(60),
        )
        .await
        .is_ok()
    }

    #[tokio::test]
    async fn each_kind_of_probe_passes_and_fails() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            loop {
                let mut client = BufReader::new(listener.accept().await.unwrap().0);
                let mut line = String::new();
                let _ = client.read_line(&mut line).await;
                let status = if line.starts_with("GET /ready ") {
                    204
                } else {
                    503
                };
                let _ = client
                    .write_all(
                        format!("HTTP/1.1 {status} X\r\ncontent-length: 0\r\n\r\n").as_bytes(),
                    )
                    .await;
            }
        });

        assert!(passes(json!({"httpGet": {"port": port, "path": "ready"}})).await);
        assert!(!passes(json!({"httpGet": {"port": port}})).await);
        assert!(passes(json!({"tcpSocket": {"port": port}})).await);
        assert!(!passes(json!({"tcpSocket": {"port": port, "host": "127.0.0.2"}})).await);
        assert!(!passes(json!({"grpc": {"port": port}})).await);
        assert!(passes(json!({"exec": {"command": ["true"]}})).await);
        assert!(!passes(json!({"exec": {"command": ["false"]}})).await);
    }

    #[tokio::test]
    async fn a_cancelled_command_leaves_no_children() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let arguments = [
            "-c".to_owned(),
            format!("sleep 600 >/dev/tcp/127.0.0.1/{port} & wait"),
        ];
        let (child, _) = tokio::select! {
            result = exec("bash", &arguments) => panic!("{result:?}"),
            accepted = listener.accept() => accepted.unwrap(),
        };

        let mut lines = BufReader::new(child).lines();
        let end = tokio::time::timeout(Duration::from_secs(60), lines.next_line()).await;
        assert_eq!(end.unwrap().unwrap(), None);
    }

    #[test]
    fn a_result_counts_once_it_reaches_its_threshold() {
        let probe = json!({"tcpSocket": {"port": 1}, "successThreshold": 2, "failureThreshold": 3});
        let (probe, mut streak) = (Probe::parse(&probe).unwrap(), Streak::default());
        let results = [true, true, false, false, true, false, false, false];
        let counted = results.map(|passed| streak.add(passed, &probe));
        assert_eq!(
            counted,
            [false, true, false, false, false, false, false, true]
        );
    }
}
