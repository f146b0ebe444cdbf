// SPDX-License-Identifier: Apache-2.0
//! Differential test: in each normalization mode, the waypoint forwards the path that Envoy does with Istio's settings.
//!
//! Run by `ENVOY=/path/to/envoy .ci/full envoy`.

mod exchanges;
mod peers;

use std::path::Path;
use std::process::{Child, Command};
use std::time::Duration;

use http::Response;
use http_body_util::Full;
use hyper::client::conn::http1::{SendRequest, handshake};
use hyper_util::rt::TokioIo;
use l7_rules::settings::Settings;
use l7_rules::validate::path::Normalization;
use proto::waypoint::Protocol;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use serde_json::{Value, json};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;

use crate::harness::{TestEnv, get, http_server, read_response, with_timeout};

const SEED: u64 = 3986;
const RANDOM_PATHS: usize = 5000;

/// Omits the characters that are invalid in a URI, such as `|`: Envoy encodes them and the waypoint does not.
const PATH_FRAGMENTS: [&str; 32] = [
    "/", "/", "/", "/", "/", ".", "..", "..", "\\", ";", "a", "admin", "2", "e", "F", "%", "%2e",
    "%2E", "%2f", "%2F", "%5c", "%5C", "%61", "%32", "%65", "%25", "%3b", "%7E", "%20", "%c3%A9",
    "=:@", "?",
];

pub(crate) struct Envoy(Child);

impl Envoy {
    /// Listens on `socket` and responds with the path that it would forward.
    fn normalizing(socket: &Path, mode: Normalization) -> Self {
        let manager = json!({
            "normalize_path": mode != Normalization::None,
            "merge_slashes": !matches!(mode, Normalization::None | Normalization::Base),
            "path_with_escaped_slashes_action": match mode {
                Normalization::DecodeAndMergeSlashes => "UNESCAPE_AND_FORWARD",
                _ => "KEEP_UNCHANGED",
            },
            "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [{
                "match": {"prefix": "/"},
                "direct_response": {"status": 200},
                "response_headers_to_add": [{"header": {"key": "x-path", "value": "%REQ(:path)%"}}],
            }]}]},
        });
        Self::start(socket, manager, &[])
    }

    /// Listens on `socket`, with these settings of the HTTP connection manager.
    pub(crate) fn start(socket: &Path, manager: Value, clusters: &[Value]) -> Self {
        Self::start_with(socket, None, manager, clusters)
    }

    /// `tls` is the listener's `DownstreamTlsContext`.
    pub(crate) fn start_with(
        socket: &Path,
        tls: Option<Value>,
        mut manager: Value,
        clusters: &[Value],
    ) -> Self {
        let types = "type.googleapis.com/envoy.extensions.filters";
        manager["@type"] =
            format!("{types}.network.http_connection_manager.v3.HttpConnectionManager").into();
        manager["stat_prefix"] = "test".into();
        let router = json!({"@type": format!("{types}.http.router.v3.Router")});
        manager["http_filters"] = json!([{"name": "router", "typed_config": router}]);
        let mut listener = json!({
            "address": {"pipe": {"path": socket}},
            "filter_chains": [{"filters": [{"name": "http", "typed_config": manager}]}],
        });
        if let Some(mut tls) = tls {
            tls["@type"] = "type.googleapis.com/envoy.extensions.transport_sockets.tls.v3.DownstreamTlsContext".into();
            listener["filter_chains"][0]["transport_socket"] =
                json!({"name": "tls", "typed_config": tls});
            let inspector =
                json!({"@type": format!("{types}.listener.tls_inspector.v3.TlsInspector")});
            listener["listener_filters"] =
                json!([{"name": "inspector", "typed_config": inspector}]);
        }

        let config = json!({"static_resources": {"clusters": clusters, "listeners": [listener]}});
        #[expect(clippy::disallowed_methods, reason = "the test's only setting")]
        let binary = std::env::var_os("ENVOY").expect("ENVOY must name Envoy's binary");
        let mut command = Command::new(binary);
        command.args(["--disable-hot-restart", "--concurrency", "1", "-l", "error"]);
        command.args(["--config-yaml", &config.to_string()]);
        Self(command.spawn().unwrap())
    }

    pub(crate) async fn connect(&mut self, socket: &Path) -> UnixStream {
        loop {
            assert_eq!(self.0.try_wait().unwrap(), None, "Envoy has exited");
            match UnixStream::connect(socket).await {
                Ok(stream) => return stream,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }
}

impl Drop for Envoy {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

type Client = SendRequest<Full<bytes::Bytes>>;

async fn client(stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) -> Client {
    let (sender, connection) = handshake(TokioIo::new(stream)).await.unwrap();
    tokio::spawn(connection);
    sender
}

/// The status and the forwarded path.
async fn forwarded(client: &mut Client, path: &str) -> (u16, String) {
    with_timeout(client.ready()).await.unwrap();
    let response = read_response(with_timeout(client.send_request(get(path))).await.unwrap()).await;
    (response.status, response.header("x-path").to_owned())
}

/// Envoy leaves the whole path `//` unmerged, and removes `..;x` before it decodes dots and converts backslashes, so
/// that some remain. The waypoint must leave neither.
fn is_known_difference(sent: &str, envoy: &str, waypoint: &str) -> bool {
    let [sent, envoy, waypoint] =
        [sent, envoy, waypoint].map(|target| target.split('?').next().unwrap());
    let has_dot_segment = |path: &str| path.contains("/.;") || path.contains("/..;");
    let has_backslash = sent.contains('\\') || sent.to_lowercase().contains("%5c");
    let differs = has_dot_segment(envoy) || sent.contains(".;") && has_backslash;
    (envoy, waypoint) == ("//", "/")
        || differs && !waypoint.is_empty() && !has_dot_segment(waypoint)
}

#[tokio::test]
#[ignore = "needs Envoy: ENVOY names its binary"]
async fn paths_are_normalized_as_by_envoy_in_each_mode() {
    let mut env = TestEnv::new().await;
    let app = http_server(|request| async move {
        let response = Response::builder().header("x-path", request.uri().to_string());
        response.body(Full::default()).unwrap()
    });
    let vip = env.add_service("app", &[app.await]);
    env.serve("app", Protocol::Http1, vec![]);
    let rng = &mut StdRng::seed_from_u64(SEED);
    let mut differences = Vec::new();
    for mode in [
        Normalization::None,
        Normalization::Base,
        Normalization::MergeSlashes,
        Normalization::DecodeAndMergeSlashes,
    ] {
        env.state.update_settings(Some(Settings {
            normalization: mode,
            ..Settings::default()
        }));
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("envoy");
        let mut envoy = Envoy::normalizing(&socket, mode);
        let mut via_envoy = client(with_timeout(envoy.connect(&socket)).await).await;
        let mut via_waypoint = client(env.connect(vip).await).await;
        let mut paths: Vec<_> = (1..=255).map(|byte| format!("/a%{byte:02x}b")).collect();
        for _ in 0..RANDOM_PATHS {
            let fragments =
                (0..rng.random_range(1..10)).map(|_| *PATH_FRAGMENTS.choose(rng).unwrap());
            paths.push(format!("/{}", fragments.collect::<String>()));
        }
        // The waypoint rejects NUL in every mode. It comes last because Envoy then closes the connection.
        paths.extend((mode != Normalization::None).then(|| "/a%00b".to_owned()));
        for path in paths {
            let expected = forwarded(&mut via_envoy, &path).await;
            let actual = forwarded(&mut via_waypoint, &path).await;
            if actual != expected && !is_known_difference(&path, &expected.1, &actual.1) {
                differences.push(format!(
                    "{mode:?} {path}: Envoy {expected:?}, waypoint {actual:?}"
                ));
            }
        }
    }
    differences.sort_by_key(String::len);
    let count = differences.len();
    assert_eq!(
        count,
        0,
        "the shortest: {:#?}",
        &differences[..count.min(20)]
    );
}
