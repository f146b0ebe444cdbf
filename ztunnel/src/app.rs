// SPDX-License-Identifier: Apache-2.0
//! Startup and shutdown: builds and wires the components, then waits for a shutdown request and drains.
//!
//! ```text
//!  main thread: xDS, certificates, admin, metrics, ZDS        proxy-0 … proxy-n: connections
//!
//!  control plane ─► mesh_state ──────────────────────────────► route, authorize
//!  CA            ─► certificates ────────────────────────────► tunnels
//!  node agent    ─► pods ─► listeners ───────────────────────► proxy ─► telemetry
//! ```

mod dedicated;
mod lifecycle;
mod memory_trim;
mod node;
mod own_pod;
mod signer;

use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use futures_util::future::OptionFuture;
use identity::{Certificates, ControlPlane};
use mesh::{LocalConfig, Store};
use ops::admin::Routes;
use ops::health::{Readiness, ReadyHandle};
use ops::logging::Logs;
use ops::metrics::Metrics;
use ops::task;
use ops::workers::Workers;
use proxy_core::bootstrap;
use proxy_core::xds_handlers::{AddressHandler, AuthorizationHandler};
use tokio::sync::watch;
use tracing::{info, warn};
use xds::{Handler, OnDemandKeys};

use self::dedicated::Dedicated;
use self::lifecycle::{DrainState, HotRestart};
use self::node::node;
use crate::admin::servers::AdminRoutes;
use crate::admin::{self, AdminState};
use crate::config::{Config, LocalXds, XdsMode};
use crate::dns::Resolver;
use crate::dns::hostnames::HostResolver;
use crate::dns::upstreams::Upstreams;
use crate::endpoints::EndpointTracker;
use crate::hot_restart::{Predecessors, transfer};
use crate::limits::PodLimits;
use crate::mesh_state::{MeshState, sync_certificates};
use crate::pods::Proxies;
use crate::pods::zds::{StopSignals, ZdsClient};
use crate::proxy::context::{LocalPods, LocalTunnels, ProxySettings, SharedState};
use crate::proxy::dns::DnsProxy;
use crate::route::on_demand::OnDemand;
use crate::stored_config::StoredConfig;
use crate::telemetry::Recorder;
use crate::telemetry::access_log_config::AccessLogHandler;
use crate::telemetry::otlp::{self, CollectorResolver};

/// How often idle metric series are expired.
const METRIC_EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// Runs until a signal or the admin API requests shutdown, or until a hot restart has drained this process.
pub async fn run(config: Config, logs: Logs) -> anyhow::Result<()> {
    config.warnings.log();
    identity::tls::install_provider(&config.cipher_suites, config.key_exchange)?;
    identity::tls::accept_trust_domains(&config.remote_trust_domains);
    let own_netns = match config.dedicated {
        Some(_) => capture::Netns::resident(),
        None => capture::Netns::current(),
    };
    let own_netns = own_netns.context("cannot open ztunnel's network namespace")?;
    check_kernel(&own_netns, &config)?;
    let metrics = bootstrap::install_metrics("ztunnel", &config.node.istio_version)?;
    describe_metrics(&metrics);
    transfer::describe_metrics(&metrics);
    crate::proxy::egress::describe_metrics(&metrics);
    proxy_core::udp::describe_metrics(&metrics);
    proxy_core::network_policies::describe_metrics(&metrics);
    let readiness = Readiness::default();
    let state_ready = readiness.register("state manager");
    let pods_ready = readiness.register("workload proxy manager");
    let (shutdown, draining) = ops::shutdown::channel();
    // The admin servers keep running until the drain is over.
    let (admin_shutdown, admin_drain) = ops::shutdown::channel();

    let _tunnel_ports = dedicated::announce_tunnel_ports(&config.inpod.tunnel_ports);
    let upstreams = Upstreams::read(config.resolv_conf.clone());
    let ipv6 = config.inpod.ipv6;
    let dedicated = config.dedicated.clone().map(|workload| {
        let hosts = HostResolver::new(Arc::clone(&upstreams), ipv6, metrics.clone());
        Dedicated::new(workload, own_netns.clone(), config.inpod.mark, hosts)
    });
    let mesh = Arc::new(MeshState::new(Store::new(config.node.name.as_deref())));
    let signer = |ca| signer::choose(&config, dedicated.as_ref(), &mesh, ca);
    let pushed_lists = dedicated
        .as_ref()
        .map(|_| bootstrap::PushedLists::default());
    let pushed = pushed_lists.as_ref();
    let certificates =
        bootstrap::start_certificates(&config.certificates, signer, pushed, &metrics, &readiness)?;
    if let Some(local) = &config.local {
        let loaded = load_local(local)?;
        let changes = mesh.update(|store| loaded.load_into(store));
        sync_certificates(&certificates, changes);
        mimalloc::collect(true);
        capture::memory::trim_libc();
    }
    let workers = Workers::start(config.workers).context("cannot start the proxy workers")?;
    let recorder = Recorder::new(metrics.clone(), workers.count());
    let endpoints = EndpointTracker::new(&metrics);
    let resolver = config.dns.as_ref().map(|dns| {
        let network = Arc::clone(&config.node.network);
        Resolver::new(dns, Arc::clone(&upstreams), network, ipv6)
    });
    let dns_proxy = config.dns.clone().zip(resolver.clone());
    let dns_proxy = dns_proxy.map(|(dns, resolver)| DnsProxy::new(dns, resolver, metrics.clone()));
    let host_resolver = HostResolver::new(Arc::clone(&upstreams), ipv6, metrics.clone());
    task::spawn("DNS upstreams", async move { upstreams.watch().await });
    let on_demand = match config.xds_mode {
        XdsMode::OnDemand => Some(OnDemand::new(metrics.clone(), config.config_wait.on_demand)),
        XdsMode::Wildcard => None,
    };
    let demand = on_demand.as_ref().map(OnDemand::demand);
    let shared = Arc::new(SharedState {
        mesh: Arc::clone(&mesh),
        certificates: certificates.clone(),
        recorder: Arc::clone(&recorder),
        endpoints: Arc::clone(&endpoints),
        workers,
        resolver: resolver.clone(),
        host_resolver,
        on_demand,
        local_pods: LocalPods::default(),
        local_tunnels: LocalTunnels::default(),
        reauthorize: tokio::sync::Notify::new(),
        settings: ProxySettings {
            network: Arc::clone(&config.node.network),
            inpod: config.inpod.clone(),
            same_node: config.same_node.clone(),
            udp: config.udp,
            socks5: config.socks5,
            socks5_handshake_timeout: config.socks5_handshake_timeout,
            tcp: config.tcp.clone(),
            hbone: config.hbone.clone(),
            baggage: config.baggage,
            decisions: config.decisions,
            config_wait: config.config_wait,
            limits: pod_limits(&config)?,
        },
    });
    shared.workers.register_metrics(&metrics);
    memory_trim::start(&shared.workers);
    let proxies = Arc::new(Proxies::new(shared, dns_proxy, &metrics));

    let predecessors = Arc::<Predecessors>::default();
    let collectors = CollectorResolver {
        mesh: Arc::clone(&mesh),
        endpoints: Arc::clone(&endpoints),
        network: config.node.network.clone(),
    };
    let stored_config = StoredConfig::new(&config, &metrics);
    let admin_state = AdminState {
        mesh: Arc::clone(&mesh),
        certificates: certificates.clone(),
        proxies: Arc::clone(&proxies),
        recorder: Arc::clone(&recorder),
        endpoints,
        resolver,
        local: config.local.clone(),
        stored_config: stored_config.clone(),
        config: Arc::new(config.effective.clone()),
        drain_deadline: config.drain_deadline,
        istio_version: config.node.istio_version.as_str().into(),
        cluster_id: Arc::clone(&config.node.cluster_id),
        network: Arc::clone(&config.node.network),
        predecessors: Arc::clone(&predecessors),
    };
    let routes = AdminRoutes {
        debug: admin::routes(admin_state, logs, shutdown.clone()),
        stats: Routes::new().metrics(metrics.clone()),
        readiness: Routes::new().readiness(readiness.clone()),
    };
    let hot_restart =
        HotRestart::start(&config, routes, predecessors, &readiness, &admin_drain).await?;

    let mut handlers = xds_handlers(&mesh, &certificates, &recorder, demand);
    if let Some(lists) = pushed_lists {
        // The first request is answered first, so the lists arrive before the sync that makes the proxy ready.
        handlers.insert(0, Box::new(lists));
    }
    let plane = config.xds.clone().map(ControlPlane::new).transpose();
    let synced = plane.context("XDS_ADDRESS")?.map(|plane| {
        let plane = match &dedicated {
            Some(dedicated) => dedicated.control_plane(plane),
            None => plane,
        };
        if let Some(dedicated) = &dedicated {
            dedicated.start_reporting(&plane);
        }
        let mut client = bootstrap::xds_client(plane, node(&config.node), handlers);
        if let Some(stored) = &stored_config {
            stored.attach(&mut client);
        }
        bootstrap::spawn_xds_client(client)
    });
    if let Some(dispatcher) = recorder.exporter.take_dispatcher() {
        let node = config.node.clone();
        task::spawn("OTLP export", async move {
            otlp::run(dispatcher, collectors, &node).await
        });
    }
    let initial_sync = wait_for_config(synced, stored_config.clone(), state_ready);
    let dedicated_proxy = match dedicated {
        Some(dedicated) => {
            dedicated.start_capture_check(readiness.register("capture rules"));
            dedicated.notify_service_manager();
            let (proxies, mesh) = (Arc::clone(&proxies), Arc::clone(&mesh));
            let certificates = certificates.clone();
            Some(Box::pin(async move {
                initial_sync.await;
                dedicated
                    .serve(&proxies, &mesh, &certificates, pods_ready)
                    .await
            }))
        }
        None => {
            let own_pod = own_pod::serve(
                config.node.clone(),
                own_netns.clone(),
                Arc::clone(&mesh),
                Arc::clone(&proxies),
            );
            let zds = ZdsClient::new(
                config.inpod.socket.clone(),
                own_netns,
                Arc::clone(&proxies),
                hot_restart.predecessor(),
                pods_ready,
                StopSignals {
                    drain: draining.clone(),
                    has_successor: hot_restart.has_successor(),
                    replaced: hot_restart.replaced(),
                },
                &metrics,
            );
            let certified = hot_restart.predecessor().map(|predecessor| {
                signer::wait_for_certificates(
                    predecessor,
                    certificates.clone(),
                    readiness.register("certificates"),
                )
            });
            task::spawn("ZDS client", async move {
                initial_sync.await;
                OptionFuture::from(certified).await;
                task::spawn("own pod", own_pod);
                zds.run().await;
            });
            None
        }
    };
    task::spawn("policy enforcement", {
        let proxies = Arc::clone(&proxies);
        async move {
            tokio::join!(proxies.watch_policies(), proxies.watch_outbound());
        }
    });
    task::spawn("metric expiry", expire_series(metrics, recorder));

    // Keeps the admin servers running during a drain, which drops the hot restart task.
    let _admin_servers = hot_restart.admin_servers();
    let drain_state = DrainState {
        mesh,
        certificates,
        proxies: Arc::clone(&proxies),
    };
    let mut handover = pin!(hot_restart.run(&readiness, drain_state, &draining));
    tokio::select! {
        // The handover comes last, because it also returns when a shutdown is requested.
        biased;
        signal = ops::shutdown::terminated() => {
            info!(signal = signal.context("cannot listen for signals")?, "shutdown requested by a signal");
            shutdown.start();
        }
        () = draining.requested() => info!("shutdown requested through the admin port"),
        Some(Err(error)) = OptionFuture::from(dedicated_proxy) => return Err(error),
        outcome = &mut handover => {
            outcome?;
            info!("the last connection has ended, exiting after handover");
            return Ok(());
        }
    }
    // Makes the readiness response name the drain as the cause.
    let _not_ready = readiness.register("drain");
    drain(&proxies, handover, config.drain_deadline).await;
    if let Some(stored) = &stored_config {
        stored.flush().await;
    }
    admin_shutdown.start();
    info!("shut down");
    Ok(())
}

/// Waits until policies are known, from the initial xDS sync or from disk. No workload is served before that.
async fn wait_for_config(
    synced: Option<watch::Receiver<bool>>,
    stored: Option<Arc<StoredConfig>>,
    ready: ReadyHandle,
) {
    match (synced, stored) {
        (Some(synced), Some(stored)) => stored.wait_until_usable(synced).await,
        (Some(mut synced), None) => _ = synced.wait_for(|synced| *synced).await,
        (None, _) => {}
    }
    ready.ready();
}

/// Lets a hot restart that is under way move the connections, and then drains the rest.
async fn drain(proxies: &Proxies, handover: impl Future, limit: Duration) {
    info!(?limit, "draining");
    let started = Instant::now();
    let draining = async {
        let _ = tokio::time::timeout(limit, handover).await;
        proxies.drain(limit.saturating_sub(started.elapsed())).await;
    };
    tokio::select! {
        () = draining => {}
        signal = ops::shutdown::terminated() => {
            warn!(signal = signal.unwrap_or("unknown"), "second signal, not waiting any longer");
            proxies.abort_all().await;
        }
    }
}

/// Checks capabilities and TCP options at startup, to fail once with a clear message instead of in every pod.
fn check_kernel(own_netns: &capture::Netns, config: &Config) -> anyhow::Result<()> {
    own_netns
        .enter(|| ())
        .context("cannot enter a network namespace: is CAP_SYS_ADMIN granted?")?;
    let socket = capture::socket::tcp_socket(
        own_netns,
        socket2::Domain::IPV4,
        Some(config.inpod.mark),
        None,
    )
    .context("cannot mark a socket: is CAP_NET_ADMIN granted?")?;
    for (kind, tuning) in [
        ("APPLICATION", &config.tcp.application),
        ("TUNNEL", &config.tcp.tunnel),
    ] {
        tuning.apply(&socket).with_context(|| {
            let name = tuning.congestion.as_deref().unwrap_or_default();
            format!("{kind}_CONGESTION_CONTROL: the kernel refuses {name:?} (see net.ipv4.tcp_available_congestion_control)")
        })?;
    }
    Ok(())
}

fn pod_limits(config: &Config) -> anyhow::Result<PodLimits> {
    use nix::sys::resource::{Resource, getrlimit};
    let (descriptors, _) =
        getrlimit(Resource::RLIMIT_NOFILE).context("cannot read the file descriptor limit")?;
    Ok(PodLimits::new(
        config.connections_per_pod,
        config.half_open_tunnels_per_pod,
        descriptors,
    ))
}

fn describe_metrics(metrics: &Metrics) {
    for (name, help) in [
        (
            "workload_manager_active_proxy_count",
            "The number of pods that are served (unstable)",
        ),
        (
            "workload_manager_pending_proxy_count",
            "The number of pods waiting to be served (unstable)",
        ),
        (
            "workload_manager_proxies_started_total",
            "The total number of proxies started (unstable)",
        ),
        (
            "workload_manager_proxies_stopped_total",
            "The total number of proxies stopped (unstable)",
        ),
        (
            "culvert_connections_refused_total",
            "Connections refused because the pod reached its connection limit (unstable)",
        ),
        (
            "culvert_linkerd_waypoint_bypasses_total",
            "Connections from Linkerd sidecars to a pod that bypassed its waypoint (unstable)",
        ),
        (
            "culvert_accept_exhausted_total",
            "Accepts that failed for lack of file descriptors or memory (unstable)",
        ),
    ] {
        metrics.describe(name, help);
    }
}

async fn expire_series(metrics: Metrics, recorder: Arc<Recorder>) {
    loop {
        tokio::time::sleep(METRIC_EXPIRY_INTERVAL).await;
        recorder.expire_idle();
        metrics.expire(Instant::now());
    }
}

fn load_local(local: &LocalXds) -> anyhow::Result<LocalConfig> {
    let (from, text) = match local {
        LocalXds::File(path) => {
            let from = format!("LOCAL_XDS_PATH {}", path.display());
            (from.clone(), std::fs::read_to_string(path).context(from)?)
        }
        LocalXds::Inline(text) => ("LOCAL_XDS".to_owned(), text.clone()),
    };
    let parsed = LocalConfig::parse(&text).context(from.clone())?;
    info!(
        from,
        workloads = parsed.workloads.len(),
        services = parsed.services.len(),
        policies = parsed.policies.len(),
        "local configuration loaded"
    );
    Ok(parsed)
}

fn xds_handlers(
    mesh: &Arc<MeshState>,
    certificates: &Certificates,
    recorder: &Recorder,
    demand: Option<OnDemandKeys>,
) -> Vec<Box<dyn Handler>> {
    let (addresses, policies) = (Arc::clone(mesh), Arc::clone(mesh));
    let certificates = certificates.clone();
    let apply = move |batch| sync_certificates(&certificates, addresses.apply_addresses(batch));
    vec![
        Box::new(AddressHandler { apply, demand }),
        Box::new(AuthorizationHandler(move |batch| {
            policies.update(|store| store.apply_policies(batch));
        })),
        Box::new(AccessLogHandler(Arc::clone(&recorder.log_config))),
    ]
}
