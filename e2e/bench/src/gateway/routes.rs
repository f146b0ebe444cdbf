// SPDX-License-Identifier: Apache-2.0
//! Writes HTTPRoutes to the API server and observes them through the gateway. It runs on the lab's external host,
//! which reaches both.

use std::cell::Cell;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use clap::{Args, ValueEnum};
use cluster::Kind;
use futures_util::future::try_join_all;
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::results::{Backend, Changes, Propagation};
use crate::comparison::CULVERT;
use crate::data_path::load::requests::{RequestArgs, Requester};
use crate::data_path::load::{IO_TIMEOUT, connect};
use e2e::host::HANG_TIMEOUT;
use e2e::kubernetes::Admin;

/// Concurrent requests to the API server.
const CONCURRENCY: usize = 16;
/// Connections that send requests while a route changes.
const LOAD_CONNECTIONS: usize = 8;
const PROBE_INTERVAL: Duration = Duration::from_millis(1);
const STATUS_POLL_INTERVAL: Duration = Duration::from_secs(2);
const STATUS_TIMEOUT: Duration = Duration::from_secs(600);
/// The hostname that the changing route always has.
const LOADED_HOST: &str = "loaded.bench.example";

/// Arguments of `e2e bench gateway-routes`.
#[derive(Debug, Clone, Args)]
pub(crate) struct RoutesArgs {
    step: Step,
    count: usize,
    /// The gateway's HTTP listener
    gateway: SocketAddr,
    kubeconfig: PathBuf,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Step {
    /// Create routes concurrently, and wait until all have a status and serve
    Populate,
    /// Create routes one at a time, and time each
    Add,
    /// Change a route while requests use it
    Change,
}

/// Runs one step and prints its result as JSON.
pub(crate) fn run(args: &RoutesArgs) -> Result<bool> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let result = runtime.block_on(async {
        let writer = RouteWriter {
            admin: Admin::new(&args.kubeconfig).await?,
            gateway: args.gateway,
        };
        anyhow::Ok(match args.step {
            Step::Populate => json!(writer.populate(args.count).await?),
            Step::Add => json!(writer.add(args.count).await?),
            Step::Change => json!(writer.change(args.count).await?),
        })
    })?;
    println!("{result}");
    Ok(true)
}

/// Returns an HTTPRoute on both listeners that sends all requests for `hosts` to `backend`.
pub(super) fn route(name: &str, hosts: &[&str], backend: Backend) -> Value {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
        "metadata": {"name": name, "namespace": "bench"},
        "spec": {
            "parentRefs": [{"name": CULVERT}],
            "hostnames": hosts,
            "rules": [{
                "matches": [{"path": {"type": "PathPrefix", "value": "/"}}],
                "backendRefs": [{"name": backend.name(), "port": 80}],
            }],
        },
    })
}

struct RouteWriter {
    admin: Admin,
    gateway: SocketAddr,
}

impl RouteWriter {
    /// Returns the seconds that it took.
    async fn populate(&self, count: usize) -> Result<f64> {
        let started = Instant::now();
        let host = |number: usize| format!("route-{number}.bench.example");
        let writes = stream::iter(0..count).map(async |number| {
            let route = route(&format!("route-{number}"), &[&host(number)], Backend::Hbone);
            self.admin.put(&route).await
        });
        writes
            .buffer_unordered(CONCURRENCY)
            .try_collect::<()>()
            .await?;
        for number in 0..count {
            self.wait_until_served(&host(number)).await?;
        }
        loop {
            let routes = self.admin.list(Kind::HTTPRoute, "bench", "").await?;
            let pending = routes
                .iter()
                .filter(|route| route["status"]["parents"][0].is_null());
            match pending.count() {
                0 => return Ok(started.elapsed().as_secs_f64()),
                pending => ensure!(
                    started.elapsed() < STATUS_TIMEOUT,
                    "{pending} routes have no status after {STATUS_TIMEOUT:?}"
                ),
            }
            sleep(STATUS_POLL_INTERVAL).await;
        }
    }

    async fn add(&self, count: usize) -> Result<Vec<Propagation>> {
        let mut timings = Vec::new();
        for number in 0..count {
            let (name, host) = (
                format!("new-{number}"),
                format!("new-{number}.bench.example"),
            );
            ensure!(
                self.request(&host).await.is_err(),
                "{host} is served before it has a route"
            );
            timings.push(
                self.write(&route(&name, &[&host], Backend::Hbone), &host)
                    .await?,
            );
        }
        Ok(timings)
    }

    /// Each change switches the backend and replaces the second hostname. The next one waits until that hostname is
    /// served, so that no two changes are merged on their way to the proxy.
    async fn change(&self, count: usize) -> Result<Changes> {
        let version = async |number: usize| {
            let host = format!("change-{number}.bench.example");
            let route = route("loaded", &[LOADED_HOST, &host], Backend::ALL[number % 2]);
            self.write(&route, &host).await
        };
        version(0).await?;
        let (requests, failed, is_done) = (Cell::new(0), Cell::new(0), Cell::new(false));
        let changes = async {
            for number in 1..=count {
                version(number).await?;
            }
            is_done.set(true);
            Ok(())
        };
        let client = async |_| {
            let mut requester = requester(LOADED_HOST)?;
            let mut socket = connect(self.gateway).await?;
            while !is_done.get() {
                requests.set(requests.get() + 1);
                if !matches!(
                    timeout(IO_TIMEOUT, requester.round_trip(&mut socket)).await,
                    Ok(Ok(()))
                ) {
                    failed.set(failed.get() + 1);
                    socket = connect(self.gateway).await?;
                }
            }
            anyhow::Ok(())
        };
        tokio::try_join!(changes, try_join_all((0..LOAD_CONNECTIONS).map(client)))?;
        Ok(Changes {
            count,
            requests: requests.get(),
            failed: failed.get(),
        })
    }

    /// Writes a route and waits until `host` is served.
    async fn write(&self, route: &Value, host: &str) -> Result<Propagation> {
        let started = Instant::now();
        self.admin.put(route).await?;
        let written = Instant::now();
        self.wait_until_served(host).await?;
        Ok(Propagation {
            write_ms: (written - started).as_secs_f64() * 1e3,
            serving_ms: written.elapsed().as_secs_f64() * 1e3,
        })
    }

    async fn wait_until_served(&self, host: &str) -> Result<()> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            match self.request(host).await {
                Err(_) if Instant::now() < deadline => sleep(PROBE_INTERVAL).await,
                result => return result.with_context(|| format!("{host} is not served")),
            }
        }
    }

    async fn request(&self, host: &str) -> Result<()> {
        let mut socket = connect(self.gateway).await?;
        Ok(timeout(IO_TIMEOUT, requester(host)?.round_trip(&mut socket)).await??)
    }
}

fn requester(host: &str) -> Result<Requester> {
    Requester::new(&RequestArgs {
        host: Some(host.to_owned()),
        ..RequestArgs::default()
    })
}
