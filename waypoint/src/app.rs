// SPDX-License-Identifier: Apache-2.0
//! Startup and shutdown: builds and wires the components, waits for a shutdown request, then drains.
//!
//! ```text
//!  main thread: xDS, certificates, accept, admin, metrics      proxy-0 … proxy-n: connections
//!
//!  control plane ─► xds ──────────► state ──────────────► destination, policy, endpoints
//!  CA            ─► certificates ───────────────────────► tunnels
//!                                    15008 ─► listener ─► connection ─► tcp, http ─► upstream ─► telemetry
//! ```

use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use identity::tls;
use identity::{ControlPlane, IstioCa, Signer};
use l7_proxy::otlp;
use l7_proxy::proxy::{Proxy, ProxyParts};
use l7_proxy::state::SharedState;
use l7_proxy::telemetry::Recorder;
use ops::admin::Routes;
use ops::health::{Readiness, ReadyHandle};
use ops::logging::Logs;
use ops::metrics::Metrics;
use ops::task;
use ops::workers::Workers;
use proxy_core::admin::spawn_server;
use proxy_core::bootstrap;
use proxy_core::config::AdminPorts;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep_until;
use tracing::{info, warn};

use crate::admin;
use crate::config::{Config, Mode};
use crate::east_west::EastWestGateway;
use crate::gateway::{self, Gateway};
use crate::listener::{hbone, linkerd};
use crate::plugins::{ModuleServer, Plugins};
use crate::rollout;
use crate::xds::node::node;
use crate::xds::{PluginHandler, handlers, mesh_handlers};

/// How often unused metric series and idle connections are expired.
const EXPIRY_INTERVAL: Duration = Duration::from_secs(30);

/// How often each thread returns the memory of a past burst or a large push.
const TRIM_INTERVAL: Duration = Duration::from_secs(5);

/// Runs the waypoint until a signal or the admin port requests shutdown.
pub async fn run(mut config: Config, logs: Logs) -> anyhow::Result<()> {
    config.fit_descriptors(ops::serve::descriptor_limit().unwrap_or(usize::MAX));
    tls::install_provider(&config.cipher_suites, config.key_exchange)?;
    tls::accept_trust_domains(&config.remote_trust_domains);
    let metrics = bootstrap::install_metrics("waypoint", &config.local.istio_version)?;
    let readiness = Readiness::default();
    let xds_ready = readiness.register("control plane");
    let cert_ready = readiness.register("certificate");
    let (shutdown, draining) = ops::shutdown::channel();
    // The admin servers have their own shutdown signal, so that they stay available during the drain.
    let (admin_shutdown, admin_drain) = ops::shutdown::channel();

    let signer = |ca| match &config.spire_socket {
        Some(socket) => Signer::Feed(Arc::new(spire::WorkloadApi::new(socket))),
        None => Signer::Ca(Arc::new(IstioCa::for_own_identity(ca))),
    };
    let certificates =
        bootstrap::start_certificates(&config.certificates, signer, None, &metrics, &readiness)?;
    certificates.prefetch(config.local.identity.clone());
    let state = Arc::new(SharedState::new());
    let workers = Workers::start(config.workers)?;
    workers.register_metrics(&metrics);
    let recorder = match config.mode {
        Mode::Waypoint => Recorder::new(metrics.clone(), workers.count()),
        Mode::Gateway(_) => Recorder::for_gateway(metrics.clone(), workers.count()),
        Mode::EastWest { .. } => Recorder::for_east_west(metrics.clone(), workers.count()),
    };
    let node = node(&config.local, &config.mode, config.plugins.module_source);
    let proxy = Arc::new(Proxy::new(ProxyParts {
        node_id: node.id.clone(),
        local: config.local.clone(),
        state: Arc::clone(&state),
        certificates: certificates.clone(),
        recorder,
        workers: Arc::new(workers),
        hbone: config.hbone.clone(),
        limits: config.limits,
        drain_idle_timeout: config.drain_idle_timeout,
        upgrades: config.upgrades.clone(),
        dial_guard: config.dial_guard.clone(),
        draining: draining.clone(),
    }));

    let gateway = match config.mode {
        Mode::Waypoint | Mode::EastWest { passthrough: None } => None,
        Mode::Gateway(settings)
        | Mode::EastWest {
            passthrough: Some(settings),
        } => Some(Gateway::new(Arc::clone(&proxy), settings, metrics.clone())),
    };
    let east_west = matches!(config.mode, Mode::EastWest { .. })
        .then(|| EastWestGateway::new(Arc::clone(&proxy), ::hbone::wire::PORT));
    let listeners = Listeners {
        ingress: gateway
            .clone()
            .map(|gateway| (gateway, readiness.register("listeners"))),
        east_west: east_west.clone(),
    };

    let plane = ControlPlane::new(config.xds.clone()).context("XDS_ADDRESS")?;
    let module_server = ModuleServer {
        plane: plane.clone(),
        node_id: node.id.clone(),
    };
    let plugins = Plugins::new(&proxy, &config.plugins, Some(module_server), &metrics);

    let debug = admin::routes(
        &proxy,
        (gateway.clone(), east_west.clone()),
        &plugins,
        &config,
        logs,
        shutdown.clone(),
    );
    let ports = AdminPorts::DEFAULT;
    let admin_addr = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.admin));
    let admin_listener = TcpListener::bind(admin_addr)
        .await
        .with_context(|| format!("cannot listen on {admin_addr}"))?;
    spawn_server(debug, admin_listener, "admin", admin_drain.clone());
    let stats = Routes::new().metrics(metrics.clone());
    spawn_server(stats, listen(ports.stats)?, "stats", admin_drain.clone());
    let ready = Routes::new().readiness(readiness.clone());
    let ready_listener = listen(ports.readiness)?;
    if gateway.is_some() {
        task::spawn(
            "admin server",
            gateway::serve_readiness(ready, ready_listener, admin_drain),
        );
    } else {
        spawn_server(ready, ready_listener, "readiness", admin_drain);
    }

    let handlers = if east_west.is_some() && gateway.is_none() {
        mesh_handlers(&state)
    } else {
        // In this order, a plugin starts with its clusters, and is known when the initial sync ends.
        let mut all = crate::xds::cluster_handlers(&state);
        all.push(Box::new(PluginHandler(Arc::clone(&plugins))));
        all.extend(handlers(&state, gateway.as_ref()));
        all
    };
    let synced = bootstrap::spawn_xds_client(bootstrap::xds_client(plane, node, handlers));
    let worker = proxy.workers.assign_home();
    let exporter = otlp::run(&proxy, worker);
    proxy
        .workers
        .spawn(worker, task::supervised("OTLP export", exporter));
    for worker in proxy.workers.all() {
        let trim = task::supervised("memory trim", run_trim());
        proxy.workers.spawn(worker, trim);
    }
    task::spawn("memory trim", run_trim());
    task::spawn("metric expiry", run_expiry(Arc::clone(&proxy), metrics));
    task::spawn(
        "policy enforcement",
        enforce_policy_changes(Arc::clone(&proxy), east_west),
    );
    let is_waypoint = matches!(config.mode, Mode::Waypoint);
    if is_waypoint {
        task::spawn("new replicas", rollout::share_clients(Arc::clone(&proxy)));
    }
    let mut serving = tokio::spawn(serve(
        Arc::clone(&proxy),
        listeners,
        plugins,
        readiness.clone(),
        synced,
        xds_ready,
        cert_ready,
    ));
    tokio::select! {
        signal = ops::shutdown::terminated() => {
            info!(signal = signal.context("cannot listen for signals")?, "shutdown requested by a signal");
        }
        () = draining.requested() => info!("shutdown requested by the admin port"),
        result = &mut serving => return result.context("serving panicked")?,
    }

    let drain_deadline = config
        .drain_deadline
        .max(state.read().drain_duration().unwrap_or_default());
    let stop_at = tokio::time::Instant::now() + drain_deadline;
    if is_waypoint && !draining.is_draining() {
        tokio::select! {
            () = rollout::wait_for_successor(&proxy) => {}
            () = sleep_until(stop_at) => warn!("no other replica became ready in the grace period"),
            _ = ops::shutdown::terminated() => warn!("second signal, not waiting for another replica"),
        }
    }

    // The readiness response names this task, which explains why the pod is not ready.
    let _not_ready = readiness.register("drain");
    shutdown.start();
    info!(limit = ?drain_deadline, "draining");
    tokio::select! {
        result = serving => result.context("serving panicked")??,
        () = sleep_until(stop_at) => {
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

/// The listeners of a gateway. A waypoint has neither kind.
struct Listeners {
    ingress: Option<(Arc<Gateway>, ReadyHandle)>,
    east_west: Option<Arc<EastWestGateway>>,
}

/// Accepts connections until the drain starts, then waits for the open ones. Starts listening only after the initial xDS
/// sync, [`Plugins::ready`] and [`rollout::wait_until_complete`], and once the waypoint has its certificate.
async fn serve(
    proxy: Arc<Proxy>,
    listeners: Listeners,
    plugins: Arc<Plugins>,
    readiness: Readiness,
    mut synced: watch::Receiver<bool>,
    xds_ready: ReadyHandle,
    cert_ready: ReadyHandle,
) -> anyhow::Result<()> {
    let draining = proxy.draining.clone();
    let identity = &proxy.local.identity;
    let prepared = async {
        let _ = synced.wait_for(|synced| *synced).await;
        let plugins_ready = readiness.register("plugins");
        xds_ready.ready();
        plugins.ready().await;
        let gateway = listeners.ingress.as_ref().map(|(gateway, _)| &**gateway);
        rollout::wait_until_complete(&proxy, &plugins, gateway).await;
        plugins_ready.ready();
        while let Err(error) = proxy.certificates.certificate(identity).await {
            warn!(%identity, %error, "no certificate yet");
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    };
    tokio::select! {
        () = prepared => {}
        () = draining.requested() => return Ok(()),
    }

    let Listeners { ingress, east_west } = listeners;
    let is_ingress_only = ingress.is_some() && east_west.is_none();
    let outside_clients = async {
        if let Some((gateway, ready)) = ingress {
            gateway::serve(gateway, ready).await;
        }
        Ok(())
    };
    if is_ingress_only {
        cert_ready.ready();
        info!(%identity, "serving as a gateway");
        return outside_clients.await;
    }

    let port = ::hbone::wire::PORT;
    let listener = listen(port)?;
    cert_ready.ready();
    info!(port, %identity, "serving");
    let limit = proxy.limits.tunnels;
    if let Some(gateway) = east_west {
        let tunnels = async {
            let serve = |socket, peer| Arc::clone(&gateway).serve(socket, peer);
            let served = ops::serve::serve(listener, "hbone", limit, draining, serve).await;
            served.context("HBONE listener failed")
        };
        tokio::try_join!(tunnels, outside_clients)?;
        return Ok(());
    }

    let tunnels = async {
        let serve = |socket, peer| hbone::serve(Arc::clone(&proxy), socket, peer);
        let served = ops::serve::serve(listener, "hbone", limit, draining, serve).await;
        served.context("HBONE listener failed")
    };
    tokio::try_join!(tunnels, linkerd::run(Arc::clone(&proxy)))?;
    Ok(())
}

/// After every configuration change, closes the open connections that are no longer allowed.
async fn enforce_policy_changes(proxy: Arc<Proxy>, east_west: Option<Arc<EastWestGateway>>) {
    let mut changes = proxy.state.subscribe();
    while changes.changed().await.is_ok() {
        if proxy.connections.count() == 0 {
            continue;
        }
        let closed = match &east_west {
            Some(gateway) => gateway.reauthorize_connections(),
            None => proxy.reauthorize_connections(),
        };
        if closed > 0 {
            info!(closed, "closed connections after a policy change");
        }
    }
}

/// Listens on the wildcard address, dual-stack where available.
fn listen(port: u16) -> anyhow::Result<TcpListener> {
    ops::listen::bind((Ipv6Addr::UNSPECIFIED, port).into())
        .with_context(|| format!("cannot listen on port {port}"))
}

async fn run_trim() {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        ::hbone::free_spare_buffers();
        mimalloc::collect(true);
        capture::memory::trim_libc();
    }
}

async fn run_expiry(proxy: Arc<Proxy>, metrics: Metrics) {
    loop {
        tokio::time::sleep(EXPIRY_INTERVAL).await;
        proxy.recorder.evict_unused();
        metrics.expire(Instant::now());
        proxy.expire();
    }
}
