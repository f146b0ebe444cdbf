// SPDX-License-Identifier: Apache-2.0
//! Differential test: seeded requests and scripted server behaviors go through the waypoint and through Envoy. Client and
//! server must see the same, except as listed in [`DIFFERENCES`].

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use proto::waypoint::Protocol;
use rand::SeedableRng as _;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom as _;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};

use super::Envoy;
use super::peers::{
    Behavior, CurrentRun, Framing, Message, Scenario, ScenarioRun, Version, server,
};
use crate::harness::{HANG_TIMEOUT, TestEnv, with_timeout};

const SEED: u64 = 9112;
const SCENARIOS: usize = 600;

/// The messages that server and client received.
#[derive(Debug, Clone, PartialEq)]
struct Outcome {
    requests: Vec<Message>,
    response: Message,
}

/// A difference that is intended. `apply` takes Envoy's outcome and the waypoint's, and changes one to match the other.
struct Difference {
    reason: &'static str,
    apply: fn(&Scenario, &mut Outcome, &mut Outcome),
}

const DIFFERENCES: &[Difference] = &[
    Difference {
        reason: "An idempotent request is retried if its connection or stream ends without a response (RFC 9110 §9.2.2). \
                 Envoy does so only with `retry_on: reset`.",
        apply: |scenario, _, waypoint| {
            let is_idempotent = !matches!(scenario.method, "POST" | "PATCH");
            if is_idempotent && scenario.behavior == Behavior::AbortBeforeHeaders {
                waypoint.requests.dedup();
            }
        },
    },
    Difference {
        reason: "An HTTP/1.0 client's connection is reset if the body is truncated. Envoy closes it as if the body were complete.",
        apply: |scenario, envoy, _| {
            if scenario.client == Version::Http10 && scenario.behavior == Behavior::AbortInBody {
                envoy.response.is_complete = false;
            }
        },
    },
    Difference {
        reason: "Raw quotes and angle brackets in a target are percent-encoded, because the http crate cannot hold them.",
        apply: |_, envoy, _| {
            for request in &mut envoy.requests {
                request.start = request.start.replace('"', "%22").replace('<', "%3C");
            }
        },
    },
    Difference {
        reason: "Trailers go to an HTTP/1 peer only if a `trailer` header announced them, because hyper requires that. \
                 With Istio's settings, Envoy sends none to an HTTP/1 peer.",
        apply: |scenario, envoy, _| {
            if scenario.framing == Framing::UnannouncedTrailers && scenario.server != Version::Http2
            {
                envoy
                    .requests
                    .iter_mut()
                    .for_each(|request| request.trailers.clear());
            }
            let is_unannounced = matches!(
                scenario.behavior,
                Behavior::Respond(_, Framing::UnannouncedTrailers)
            );
            if is_unannounced && scenario.client != Version::Http2 {
                envoy.response.trailers.clear();
            }
        },
    },
];

fn scenario(rng: &mut StdRng) -> Scenario {
    use Behavior::*;
    use Framing::*;
    use Version::*;

    loop {
        let scenario = Scenario {
            client: *[Http10, Http11, Http11, Http2, Http2].choose(rng).unwrap(),
            server: *[Http11, Http2].choose(rng).unwrap(),
            method: ["GET", "HEAD", "POST", "PUT", "DELETE", "OPTIONS", "PATCH"]
                .choose(rng)
                .unwrap(),
            target: ["/", "/a/b?c=d&e=%20", "/find?q={\"a\":1}&r=a<b"]
                .choose(rng)
                .unwrap(),
            framing: *[NoBody, Length, Streamed, Trailers, UnannouncedTrailers]
                .choose(rng)
                .unwrap(),
            size: *[1, 1000, 100_000].choose(rng).unwrap(),
            behavior: *[
                Respond(200, Length),
                Respond(200, Streamed),
                Respond(200, Trailers),
                Respond(200, UnannouncedTrailers),
                Respond(204, NoBody),
                Respond(304, NoBody),
                Respond(503, Length),
                CloseDelimited,
                StaleLength,
                RespondEarly,
                AbortBeforeHeaders,
                AbortInBody,
                Hang,
            ]
            .choose(rng)
            .unwrap(),
        };
        let can_be_sent = match scenario.client {
            Http10 => matches!(scenario.framing, NoBody | Length),
            Http11 => true,
            // The h2 crate can neither send nor receive such a target: the waypoint resets the stream, Envoy does not.
            Http2 => !scenario.target.contains('"'),
        };
        let can_be_played = match scenario.behavior {
            CloseDelimited | StaleLength => scenario.server == Http11,
            // Envoy resets an HTTP/2 stream after an early response, and loses what did not fit into the window.
            RespondEarly => {
                scenario.framing != NoBody && (scenario.client != Http2 || scenario.size < 65_535)
            }
            AbortInBody => scenario.method != "HEAD",
            _ => true,
        };
        // Envoy would pass it to the server as it is.
        let can_be_received = scenario.server == Http11 || !scenario.target.contains('"');
        if can_be_sent && can_be_played && can_be_received {
            return scenario;
        }
    }
}

/// With HTTP/1.0 and HTTP/1 trailers switched on, as they are in the waypoint.
fn envoy(socket: &Path, upstream: SocketAddr, version: Version) -> Envoy {
    let http1 =
        json!({"accept_http_10": true, "enable_trailers": true, "allow_chunked_length": true});
    let manager = json!({
        "http_protocol_options": http1,
        "route_config": {"virtual_hosts": [{"name": "all", "domains": ["*"], "routes": [{
            "match": {"prefix": "/"},
            "route": {"cluster": "app", "timeout": "0s"},
        }]}]},
    });
    let protocol = match version {
        Version::Http2 => json!({"http2_protocol_options": {}}),
        _ => json!({"http_protocol_options": http1}),
    };
    let options = "envoy.extensions.upstreams.http.v3.HttpProtocolOptions";
    let address =
        json!({"socket_address": {"address": upstream.ip(), "port_value": upstream.port()}});
    let cluster = json!({
        "name": "app",
        "load_assignment": {"cluster_name": "app", "endpoints": [{"lb_endpoints": [{"endpoint": {"address": address}}]}]},
        "typed_extension_protocol_options": {options: {
            "@type": format!("type.googleapis.com/{options}"),
            "explicit_http_config": protocol,
        }},
    });
    Envoy::start(socket, manager, &[cluster])
}

async fn play(
    scenario: Scenario,
    current: &CurrentRun,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
) -> Outcome {
    let run = ScenarioRun::new(scenario);
    *current.lock() = Some(Arc::clone(&run));
    let response = tokio::time::timeout(HANG_TIMEOUT, run.request(stream)).await;
    let mut response = response.unwrap_or_else(|_| panic!("{scenario:?} hangs"));
    if matches!(
        scenario.behavior,
        Behavior::AbortBeforeHeaders | Behavior::AbortInBody
    ) {
        // Error bodies differ between the proxies, and an abort may overtake the data before it.
        response.body = (0, 0);
    }
    let requests = run.requests.lock().clone();
    Outcome { requests, response }
}

#[tokio::test]
#[ignore = "needs Envoy: ENVOY names its binary"]
async fn clients_and_servers_see_what_they_see_through_envoy() {
    let rng = &mut StdRng::seed_from_u64(SEED);
    let scenarios: Vec<_> = (0..SCENARIOS).map(|_| scenario(rng)).collect();
    let mut unexplained = Vec::new();
    let mut unused: Vec<_> = DIFFERENCES.iter().map(|known| known.reason).collect();
    for (version, protocol) in [
        (Version::Http11, Protocol::Http1),
        (Version::Http2, Protocol::Http2),
    ] {
        let current = CurrentRun::default();
        let app = server(version, &current).await;
        let mut env = TestEnv::new().await;
        let vip = env.add_service("app", &[app]);
        env.serve("app", protocol, vec![]);
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("envoy");
        let mut envoy = envoy(&socket, app, version);
        for scenario in scenarios
            .iter()
            .filter(|scenario| scenario.server == version)
        {
            let mut expected = play(
                *scenario,
                &current,
                with_timeout(envoy.connect(&socket)).await,
            )
            .await;
            let mut actual = play(*scenario, &current, env.connect(vip).await).await;
            for known in DIFFERENCES {
                let before = (expected.clone(), actual.clone());
                (known.apply)(scenario, &mut expected, &mut actual);
                if (&before.0, &before.1) != (&expected, &actual) {
                    unused.retain(|reason| *reason != known.reason);
                }
            }
            if actual != expected {
                unexplained.push(format!(
                    "{scenario:?}\n  expected {expected:?}\n  found    {actual:?}"
                ));
            }
        }
    }
    assert!(unexplained.is_empty(), "{}", unexplained.join("\n"));
    assert!(unused.is_empty(), "no longer a difference: {unused:#?}");
}
