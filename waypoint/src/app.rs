// SPDX-License-Identifier: Apache-2.0
//! Startup and shutdown: builds and wires the components, waits for a shutdown request, then drains.
//!
//! ```text
//!  main thread: xDS, certificates, accept, admin, metrics      proxy-0 … proxy-n: connections
//!
//!  control plane ─► xds ──────────► state ──────────────► destination, authorize, endpoints
//!  CA            ─► certificates ───────────────────────► tunnels
//!                                    15008 ─► listener ─► connection ─► tcp, http ─► upstream ─► record
//! ```

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow};
use identity::{
    AuthenticatedChannel, Certificates, ControlPlane, ControlPlaneConfig, ControlPlaneError,
    IstioCa, RevocationChecker, RootSource, TokenSource,
};
use l7_proxy::otlp;
use l7_proxy::proxy::{Proxy, ProxyParts};
use l7_proxy::state::SharedState;
use l7_proxy::telemetry::Recorder;
use ops::admin::Routes;
use ops::health::{Readiness, ReadyHandle};
use ops::logging::Logs;
use ops::metrics::Metrics;
use ops::shutdown::DrainSignal;
use ops::task;
use ops::workers::Workers;
use proxy_core::crl::CrlWatcher;
use proxy_core::roots;
use tokio::net::TcpListener;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::admin;
use crate::config::{Config, ControlPlaneEndpoint};
use crate::listener::hbone;
use crate::xds::node::node;
use crate::xds::{AddressHandler, AuthorizationHandler, ServiceHandler, SettingsHandler};

/// How often unused metric series and idle connections are expired.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);

/// Runs the waypoint until a signal or the admin port requests shutdown.
pub async fn run(config: Config, logs: Logs) -> anyhow::Result<()> {
    let metrics = Metrics::default();
    metrics
        .install()
        .map_err(|error| anyhow!("cannot install the metrics recorder: {error}"))?;
    register_build_info(&metrics, &config.local.istio_version);
    let readiness = Readiness::default();
    let xds_ready = readiness.register("control plane");
    let cert_ready = readiness.register("certificate");
    let (shutdown, draining) = ops::shutdown::channel();
    // The admin servers have their own shutdown signal, so that they stay available during the drain.
    let (admin_shutdown, admin_drain) = ops::shutdown::channel();

    let crl = config.crl.clone();
    let crl = crl.map(|path| CrlWatcher::open(path, &metrics, &readiness));
    let certificates = certificates(&config, crl.as_ref().map(CrlWatcher::revocation))?;
    if let Some(crl) = crl {
        task::spawn("revocation list", crl.run(certificates.clone()));
    }
    if let RootSource::File(path) = &config.ca.root {
        let root_watcher = roots::watch(path.clone(), certificates.clone());
        task::spawn("root certificates", root_watcher);
    }
    certificates.prefetch(config.local.identity.clone());
    let state = Arc::new(SharedState::new());
    let workers = Workers::start(config.workers)?;
    workers.register_metrics(&metrics);
    let proxy = Arc::new(Proxy::new(ProxyParts {
        local: config.local.clone(),
        state: Arc::clone(&state),
        certificates: certificates.clone(),
        recorder: Recorder::new(metrics.clone(), workers.count()),
        workers,
        hbone: config.hbone.clone(),
        limits: config.limits,
        drain_idle_timeout: config.drain_idle_timeout,
        upgrades: config.upgrades.clone(),
        dial_guard: config.dial_guard.clone(),
        draining: draining.clone(),
    }));

    let debug = admin::routes(
        admin::AdminState::new(&proxy, &config),
        logs,
        shutdown.clone(),
    );
    let ports = config.ports;
    let admin_addr = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.admin));
    let admin_listener = TcpListener::bind(admin_addr)
        .await
        .with_context(|| format!("cannot listen on {admin_addr}"))?;
    spawn_admin_server(debug, admin_listener, "admin", &admin_drain);
    let stats = Routes::new().metrics(metrics.clone());
    spawn_admin_server(stats, listen(ports.stats)?, "stats", &admin_drain);
    let ready = Routes::new().readiness(readiness.clone());
    spawn_admin_server(ready, listen(ports.readiness)?, "readiness", &admin_drain);

    let synced = start_xds_client(&config, &state)?;
    let worker = proxy.workers.assign_home();
    let exporter = otlp::run(&proxy, worker);
    proxy
        .workers
        .spawn(worker, task::supervised("OTLP export", exporter));
    task::spawn("metric expiry", run_expiry(Arc::clone(&proxy), metrics));
    task::spawn(
        "policy enforcement",
        enforce_policy_changes(Arc::clone(&proxy)),
    );
    let mut serving = tokio::spawn(serve(
        Arc::clone(&proxy),
        synced,
        (xds_ready, cert_ready),
        ports.hbone,
    ));
    tokio::select! {
        signal = ops::shutdown::terminated() => {
            info!(signal = signal.context("cannot listen for signals")?, "shutdown requested by a signal");
        }
        () = draining.requested() => info!("shutdown requested by the admin port"),
        result = &mut serving => return result.context("serving panicked")?,
    }
    // The readiness response names this task, which explains why the pod is not ready.
    let _not_ready = readiness.register("drain");
    shutdown.start();
    info!(limit = ?config.drain_deadline, "draining");
    tokio::select! {
        result = serving => result.context("serving panicked")??,
        () = tokio::time::sleep(config.drain_deadline) => {
            warn!(open = proxy.connections.count(), "drain deadline reached, closing open connections");
        }
        signal = ops::shutdown::terminated() => {
            warn!(signal = signal.unwrap_or("unknown"), "second signal, not waiting any longer");
        }
    }
    admin_shutdown.start();
    info!("shut down");
    Ok(())
}

/// Accepts tunnels until the drain starts, then waits for the open ones. Starts listening only after the initial xDS
/// sync, and once the waypoint has its certificate.
async fn serve(
    proxy: Arc<Proxy>,
    mut synced: watch::Receiver<bool>,
    (xds_ready, cert_ready): (ReadyHandle, ReadyHandle),
    port: u16,
) -> anyhow::Result<()> {
    let draining = proxy.draining.clone();
    let identity = &proxy.local.identity;
    let prepared = async {
        let _ = synced.wait_for(|synced| *synced).await;
        xds_ready.ready();
        while let Err(error) = proxy.certificates.certificate(identity).await {
            warn!(%identity, %error, "no certificate yet");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        () = prepared => {}
        () = draining.requested() => return Ok(()),
    }
    let listener = listen(port)?;
    cert_ready.ready();
    info!(port, %identity, "serving");
    let serve = |socket, peer| hbone::serve(Arc::clone(&proxy), socket, peer);
    let limit = proxy.limits.tunnels;
    ops::serve::serve(listener, "hbone", limit, draining, serve)
        .await
        .context("HBONE listener failed")
}

/// After every configuration change, closes the open connections that are no longer allowed.
async fn enforce_policy_changes(proxy: Arc<Proxy>) {
    let mut changes = proxy.state.subscribe();
    while changes.changed().await.is_ok() {
        changes.borrow_and_update();
        if proxy.connections.count() == 0 {
            continue;
        }
        let closed = proxy.reauthorize_connections();
        if closed > 0 {
            info!(closed, "closed connections after a policy change");
        }
    }
}

fn spawn_admin_server(
    routes: Routes,
    listener: TcpListener,
    name: &'static str,
    drain: &DrainSignal,
) {
    let serving = routes.serve(listener, name, drain.clone());
    task::spawn("admin server", async move {
        if let Err(error) = serving.await {
            warn!(server = name, %error, "admin server failed");
        }
    });
}

/// Listens on the wildcard address, dual-stack where available.
fn listen(port: u16) -> anyhow::Result<TcpListener> {
    ops::listen::bind((Ipv6Addr::UNSPECIFIED, port).into())
        .with_context(|| format!("cannot listen on port {port}"))
}

fn register_build_info(metrics: &Metrics, version: &str) {
    metrics.describe("istio_build", "Istio component build info");
    let build = [("component", "waypoint"), ("tag", version)];
    metrics.gauge("istio_build", &build).set(1.0);
}

async fn run_expiry(proxy: Arc<Proxy>, metrics: Metrics) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        proxy.recorder.evict_unused();
        metrics.expire(Instant::now());
        proxy.expire();
    }
}

fn certificates(
    config: &Config,
    revocation: Option<RevocationChecker>,
) -> anyhow::Result<Certificates> {
    let ca = control_plane(config, &config.ca).context("CA_ADDRESS")?;
    let settings = identity::Config {
        ttl: config.secret_ttl,
        revocation,
        ..identity::Config::default()
    };
    Ok(Certificates::new(
        Arc::new(IstioCa::for_own_identity(ca)),
        settings,
        Handle::current(),
    ))
}

fn control_plane(
    config: &Config,
    endpoint: &ControlPlaneEndpoint,
) -> Result<ControlPlane, ControlPlaneError> {
    ControlPlane::new(ControlPlaneConfig {
        address: endpoint.address.clone(),
        root: endpoint.root.clone(),
        token: TokenSource::File(config.token.clone()),
        cluster_id: config.local.cluster_id.to_string(),
        alt_hostname: None,
        headers: Vec::new(),
    })
}

fn start_xds_client(
    config: &Config,
    state: &Arc<SharedState>,
) -> anyhow::Result<watch::Receiver<bool>> {
    let plane = control_plane(config, &config.xds).context("XDS_ADDRESS")?;
    let connect =
        move || -> xds::BoxFuture<'static, Result<AuthenticatedChannel, ControlPlaneError>> {
            let plane = plane.clone();
            Box::pin(async move { plane.channel().await })
        };
    let handlers: Vec<Box<dyn xds::Handler>> = vec![
        Box::new(AddressHandler(Arc::clone(state))),
        Box::new(AuthorizationHandler(Arc::clone(state))),
        Box::new(SettingsHandler(Arc::clone(state))),
        Box::new(ServiceHandler::new(Arc::clone(state))),
    ];
    let observer = xds::ClientMetrics::new();
    let client = xds::Client::new(connect, node(&config.local), handlers, observer);
    let synced = client.synced();
    task::spawn("xDS client", client.run());
    Ok(synced)
}
