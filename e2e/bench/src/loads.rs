// SPDX-License-Identifier: Apache-2.0
//! Compares the waypoint and the gateway with Envoy under loads from h2load: gRPC, browsers, tokens, uploads and TLS handshakes.
//!
//! In each round, every proxy first serves a load as fast as it can, which gives its requests per CPU second. All then serve it at
//! half of the slowest one's rate, which gives their p99.

mod h2load;
mod results;

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use clap::{Args, ValueEnum};
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::host::environment::Environment;

use self::h2load::{Pace, Protocol, Request};
use self::results::{Results, Sample};
use crate::comparison::{ComparisonArgs, Target};
use crate::data_path::load::grpc::{self, STREAM_MESSAGES};
use crate::data_path::load::requests::{BODY_LEN, PAGE_LEN};
use crate::waypoint::fixture::Variants;
use crate::waypoint::tokens::Issuer;
use crate::{data_path, gateway, waypoint};

const WARM_UP_SECONDS: f64 = 0.5;
/// About what a proxy completes in a second, which gives the number of requests.
const HANDSHAKES_PER_SECOND: f64 = 2000.0;
const UPLOAD_LEN: usize = 16 << 10;

/// What a browser sends with a request for a page.
const BROWSER_HEADERS: [&str; 14] = [
    "user-agent: Mozilla/5.0 (X11; Linux x86_64) AppleWebKit/537.36 (KHTML, like Gecko) Chrome/140.0.0.0 Safari/537.36",
    "accept: text/html,application/xhtml+xml,application/xml;q=0.9,image/avif,image/webp,*/*;q=0.8",
    "accept-encoding: gzip, deflate, br, zstd",
    "accept-language: en-US,en;q=0.9",
    "referer: https://hbone.bench.example/products?page=2",
    "sec-ch-ua: \"Chromium\";v=\"140\", \"Not=A?Brand\";v=\"24\"",
    "sec-ch-ua-mobile: ?0",
    "sec-ch-ua-platform: \"Linux\"",
    "sec-fetch-dest: document",
    "sec-fetch-mode: navigate",
    "sec-fetch-site: same-origin",
    "priority: u=0, i",
    "cookie: session=6f1ed002ab5595859014ebf0951522d9a1c3b1e4d7f04c55",
    "cookie: theme=dark",
];

/// What a service passes on besides a browser's headers. With `host`, `x-version` and `authorization`, that makes 20.
const FORWARDED_HEADERS: [&str; 3] = [
    "traceparent: 00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-00",
    "x-tenant: example",
    "x-correlation-id: 0d9e1a9c-6c8e-4d5f-9d1b-2f0a4f6b7c8d",
];

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Load {
    /// At a waypoint: gRPC calls with one message each way
    GrpcUnary,
    /// At a waypoint: gRPC calls that return 100 messages
    GrpcStream,
    /// At a waypoint: HTTP/1.1 with 20 headers, one of them a JWT that a policy requires
    Jwt,
    /// At a waypoint: HTTP/1.1 POSTs of 16 KiB
    Post,
    /// At a gateway: HTTP/2 over TLS with a browser's headers, for pages of 4 KiB
    Browser,
    /// At a gateway: a new TLS connection for each request
    Handshake,
}

impl Load {
    fn is_at_gateway(self) -> bool {
        matches!(self, Self::Browser | Self::Handshake)
    }

    fn full_pace(self, seconds: f64) -> Pace {
        match self {
            Self::Handshake => Pace::Count((seconds * HANDSHAKES_PER_SECOND).max(100.0) as u64),
            _ => Pace::Unlimited,
        }
    }

    fn name(self) -> String {
        let value = self.to_possible_value();
        value.map_or_else(String::new, |value| value.get_name().to_owned())
    }

    fn request(self, token: &str) -> Request {
        let owned = |headers: &[&str]| Vec::from_iter(headers.iter().map(|&line| line.to_owned()));
        let grpc_call = |method: &str, messages: usize| Request {
            url: format!("http://bench.example{method}"),
            protocol: Protocol::Http2 { streams: 8 },
            connections: 8,
            headers: owned(&[
                "content-type: application/grpc",
                "te: trailers",
                "grpc-accept-encoding: identity,gzip",
                "x-version: grpc",
            ]),
            body: Some(grpc::message().to_vec()),
            response_len: messages * grpc::message().len(),
        };
        let http1 = |url: &str, headers: Vec<String>| Request {
            url: url.to_owned(),
            protocol: Protocol::Http1,
            connections: 64,
            headers,
            body: None,
            response_len: BODY_LEN,
        };

        match self {
            Self::GrpcUnary => grpc_call(grpc::UNARY, 1),
            Self::GrpcStream => grpc_call(grpc::STREAM, STREAM_MESSAGES),
            Self::Jwt => {
                let authorization = format!("authorization: Bearer {token}");
                let own = ["x-version: v0", &authorization];
                let headers = [&BROWSER_HEADERS[..], &FORWARDED_HEADERS, &own].concat();
                http1("http://bench.example/account", owned(&headers))
            }
            Self::Post => Request {
                body: Some(vec![b'.'; UPLOAD_LEN]),
                ..http1("http://bench.example/upload", owned(&["x-version: v0"]))
            },
            Self::Browser => Request {
                url: "https://hbone.bench.example/page".to_owned(),
                protocol: Protocol::Http2 { streams: 4 },
                connections: 16,
                headers: owned(&BROWSER_HEADERS),
                body: None,
                response_len: PAGE_LEN,
            },
            Self::Handshake => Request {
                connections: 16,
                ..http1(
                    "https://hbone.bench.example/sixty-four",
                    owned(&["connection: close"]),
                )
            },
        }
    }
}

/// Arguments of `e2e bench loads`.
#[derive(Debug, Clone, Args)]
pub(crate) struct LoadsArgs {
    #[command(flatten)]
    comparison: ComparisonArgs,
    /// Run only these loads, separated by commas
    #[arg(long, value_delimiter = ',', value_name = "LOAD")]
    loads: Vec<Load>,
}

/// Runs the benchmark and prints the results. Returns whether no request through Culvert failed.
pub(super) fn run(args: &LoadsArgs, environment: &Environment) -> Result<bool> {
    h2load::require()?;
    let (bin_dir, envoy) = args.comparison.binaries(&[], environment)?;
    let loads = Load::value_variants().iter().copied();
    let loads = loads.filter(|load| args.loads.is_empty() || args.loads.contains(load));
    let (at_gateway, at_waypoint): (Vec<_>, Vec<_>) = loads.partition(|load| load.is_at_gateway());

    let issuer = Issuer::new()?;
    let mut run = Run {
        token: issuer.token()?,
        results: Results {
            machine: data_path::machine(&bin_dir)?,
            rounds: args.comparison.rounds,
            seconds: args.comparison.seconds,
            samples: Vec::new(),
        },
    };
    let measure_all = |run: &mut Run, envoy: Option<PathBuf>| {
        if !at_waypoint.is_empty() {
            let variants = Variants {
                jwks: Some(issuer.jwks()),
                ..Variants::default()
            };
            let lab =
                waypoint::fixture::Fixture::start(environment, &bin_dir, envoy.clone(), variants)?;
            run.compare(&at_waypoint, &lab.targets()?)?;
        }
        if !at_gateway.is_empty() {
            let lab = gateway::fixture::Fixture::start(environment, &bin_dir, envoy.as_deref())?;
            run.compare(&at_gateway, &lab.https_targets()?)?;
        }
        anyhow::Ok(())
    };

    // Print partial results even after a failure: they took minutes to collect.
    let outcome = measure_all(&mut run, envoy);
    if args.comparison.json {
        println!("{}", serde_json::to_string_pretty(&run.results)?);
    } else {
        print!("{}", run.results.markdown());
    }
    outcome?;
    Ok(run.results.passed())
}

struct Run {
    token: String,
    results: Results,
}

impl Run {
    fn compare(&mut self, loads: &[Load], targets: &[Target<'_>]) -> Result<()> {
        let mut targets = Vec::from_iter(targets);
        for load in loads {
            let request = load.request(&self.token);
            for target in &targets {
                let condition = format!("{} serves {}", target.contestant, load.name());
                eventually(&condition, HANG_TIMEOUT, || {
                    let pace = load.full_pace(WARM_UP_SECONDS);
                    h2load::run(target, &request, pace, WARM_UP_SECONDS)?.without_errors()
                })?;
            }

            for round in 0..self.results.rounds {
                self.round(*load, &request, &targets, round)
                    .with_context(|| load.name())?;
                // None always runs first.
                targets.rotate_left(1);
            }
        }
        Ok(())
    }

    fn round(
        &mut self,
        load: Load,
        request: &Request,
        targets: &[&Target<'_>],
        round: usize,
    ) -> Result<()> {
        let seconds = self.results.seconds;
        let unlimited = targets
            .iter()
            .map(|target| h2load::run(target, request, load.full_pace(seconds), seconds));
        let unlimited = unlimited.collect::<Result<Vec<_>>>()?;
        let rates = unlimited.iter().map(|report| report.rate);
        let fixed_rate = rates.fold(f64::INFINITY, f64::min) / 2.0;

        for (target, report) in targets.iter().zip(unlimited) {
            // h2load does not count a handshake in a request's time.
            let paced = (load != Load::Handshake)
                .then(|| h2load::run(target, request, Pace::PerSecond(fixed_rate), seconds))
                .transpose()?;
            let sample = Sample {
                load: load.name(),
                contestant: target.contestant,
                round,
                rate: report.rate,
                per_cpu_second: report.succeeded as f64 / report.cpu_seconds,
                fixed_rate,
                p99_us: paced.as_ref().and_then(|paced| paced.p99_us),
                errors: report.errors + paced.map_or(0, |paced| paced.errors),
            };
            eprintln!(
                "round {}, {}, {}: {:.0} requests/s, {:.0} per CPU second, {} errors",
                round + 1,
                sample.load,
                sample.contestant,
                sample.rate,
                sample.per_cpu_second,
                sample.errors
            );
            self.results.samples.push(sample);
        }
        Ok(())
    }
}
