// SPDX-License-Identifier: Apache-2.0
//! Startup: builds the control plane's components and wires them together.

mod controllers;
mod mesh_ca;
mod prepare;
mod servers;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use model::index::IngressSupport;
use model::installation::Installation;
use multicluster::RemoteClusters;
use ops::health::Readiness;
use ops::metrics::Metrics;
use ops::shutdown::DrainSignal;
use ops::task;
use tokio::task::JoinHandle;

use self::mesh_ca::OpenedCa;
use self::prepare::{choose_defaults, new_index, open_tokens};
use self::servers::Listener;
use crate::api_reads;
use crate::backend::ClusterBackend;
use crate::certificates::MeshCa;
use crate::config::{Config, LinkerdAddresses};
use crate::controllers::istiod_detector::IstiodDetector;
use crate::controllers::jwks::{self, JwksFetcher};
use crate::controllers::leader::Leadership;
use crate::controllers::status::StatusSink;
use crate::indexer::copies::CopyKeeper;
use crate::indexer::offers::Offers;
use crate::indexer::stored::InputWriter;
use crate::indexer::{Indexer, SharedState, Sources};
use crate::inputs::UnknownInputs;
use crate::inputs::exchange::CopyExchange;
use crate::inputs::storage::{Location, Validity};
use crate::linkerd;
use crate::modules::FetchSettings;
use crate::serving::ServingCertResolver;

/// How often idle metric series are expired.
const METRIC_EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// Handle to a running control plane.
#[derive(Debug)]
pub struct ServerHandle {
    /// Address of the xDS and CA server.
    pub address: SocketAddr,
    /// Address of the debug endpoints.
    pub admin: SocketAddr,
    /// Address of the probe and metrics endpoints.
    pub monitoring: SocketAddr,
    /// Addresses of the APIs for Linkerd's sidecars, if Linkerd support is on.
    pub linkerd: Option<LinkerdAddresses>,
    /// Address of the injector webhook, if Linkerd support is on.
    pub injector: Option<SocketAddr>,
    servers: JoinHandle<anyhow::Result<()>>,
}

/// What the servers and the controllers share.
struct Components {
    config: Config,
    cluster: ClusterBackend,
    state: SharedState,
    ca: MeshCa,
    leadership: Leadership,
    drain: DrainSignal,
}

/// Starts all components. They shut down when `drain` is signalled.
///
/// # Errors
/// If a source, key file or listener cannot be opened.
pub async fn start(
    mut config: Config,
    metrics: Metrics,
    drain: DrainSignal,
) -> anyhow::Result<ServerHandle> {
    let readiness = Readiness::default();
    let cluster_ready = readiness.register("cluster");
    let ca_ready = readiness.register("certificate authority");

    // The cluster and the stored inputs complete the configuration, which everything else then reads.
    let cluster = ClusterBackend::open(&config.source).await?;
    let (deployed, storage) = locate(&config, &cluster).await;
    choose_defaults(&mut config, &cluster, &deployed).await;
    let linkerd_values = Box::pin(linkerd::values::follow(&mut config, &cluster, &drain)).await?;
    let validity = Validity {
        max_age: config.stored_max_age,
    };
    let (input_writer, restored) = InputWriter::open(storage, validity, &config).await;
    let unknown_inputs = Arc::new(UnknownInputs::default());
    let last_valid = || restored.mesh_config(&unknown_inputs);
    let (index, source) = new_index(&mut config, &cluster, last_valid).await?;

    // A probe that finds a port open takes the CA for loaded.
    let serving_cert = ServingCertResolver::empty();
    let ca = Box::pin(OpenedCa::open(
        &config,
        &cluster,
        &deployed,
        &serving_cert,
        ca_ready,
    ))
    .await?;
    let tokens = open_tokens(&config.tokens.verifier, &config.tokens.audiences, &cluster)?;
    let listener = Listener::bind(config.listen)?;
    let admin_listener = Listener::bind(config.admin)?;
    let monitoring_listener = Listener::bind(config.monitoring)?;

    let istiod = detect_istiod(&config, &cluster, &drain).await;
    // Locks that cannot be read must not take the Ingresses from running gateways.
    let serving_istiod = istiod
        .clone()
        .filter(|istiod| config.kubernetes_ingress.is_none() && istiod.has_seen_live_istiod());
    let index = index.with_ingress_support(match (config.kubernetes_ingress, &serving_istiod) {
        (Some(false), _) => IngressSupport::Off,
        (_, Some(_)) => IngressSupport::LeftToIstiod,
        (_, None) => IngressSupport::On,
    });

    let remotes = cluster.remotes(&config, &metrics)?;
    let (offers, offered) = Offers::new();
    let (copies, returned) = CopyExchange::new();
    let mut state = SharedState::new(&config, index, unknown_inputs, offers, copies);
    state.remotes = remotes.as_ref().map(RemoteClusters::clusters);
    state.linkerd = linkerd_values.map(|installed| linkerd::Support {
        discovery: linkerd_api::Discovery::start(&state.index, drain.clone()),
        installed,
        webhook_problems: Arc::default(),
    });

    let sources = Sources {
        own: source.map_or_else(|| cluster.source(&config), Ok)?,
        remotes,
        restored,
        offers: offered,
        serving_istiod,
    };
    let (leadership, election) =
        cluster.leadership(&deployed, &config.replica, config.lease, drain.clone());
    let status_sink = StatusSink {
        writer: cluster.status_writer(&config.revisions)?,
        leadership: leadership.clone().yielding_to(istiod.clone()),
    };
    let fetcher = JwksFetcher::new(&config.jwks_roots, config.proxies.clone())?;
    start_modules(&config, &state, &fetcher, leadership.clone(), drain.clone());
    let interval = config.poll_interval;
    let writing = input_writer.run(state.clone(), leadership.clone(), interval, drain.clone());
    let input_writer = task::spawn("stored inputs", writing);
    let (ca, ca_task) = ca.attach(&config, &cluster, &state, &serving_cert);
    let keeper = CopyKeeper::new(state.clone(), ca.clone(), validity, &config);
    task::spawn("input copies", keeper.run(returned, drain.clone()));
    let indexer_failed = Indexer::start(
        sources,
        state.clone(),
        (status_sink, fetcher),
        cluster.client(),
        &config,
        cluster_ready,
        drain.clone(),
    );

    let injector = linkerd::webhook::start(
        &config,
        state.linkerd.as_ref(),
        ca.own(),
        cluster.client(),
        &serving_cert,
        &drain,
    )?;

    // The CA must expect other replicas before it runs.
    let components = Components {
        config,
        cluster,
        state,
        ca,
        leadership,
        drain,
    };
    let mut writers = controllers::start_replica_state(&components);
    writers.extend(election.into_iter().chain([input_writer]));
    if let Some(reconciler) = ca_task {
        reconciler.start();
    }
    if let Some(istiod) = istiod {
        controllers::start_root_configmaps(&components, &istiod)?;
        controllers::start_gateways(&components, istiod, &deployed)?;
    }
    spawn_expiry(metrics.clone());

    let address = listener.address;
    let admin = admin_listener.address;
    let monitoring = monitoring_listener.address;
    let (linkerd, for_sidecars) = servers::for_sidecars(&components)?.unzip();
    let mut serving = vec![servers::for_proxies(
        &components,
        listener,
        tokens,
        serving_cert,
    )?];
    serving.extend(for_sidecars);
    serving.extend(servers::for_operators(
        &components,
        admin_listener,
        monitoring_listener,
        readiness,
        metrics,
    ));

    let servers = tokio::spawn(async move {
        tokio::select! {
            served = futures_util::future::try_join_all(serving) => served?,
            Ok(error) = indexer_failed => return Err(error.into()),
        };
        // Wait until the Lease is released, and the record of issued certificates and the inputs are written.
        for writer in writers {
            writer
                .await
                .context("a leader election or replica state task panicked")?;
        }
        Ok(())
    });
    tracing::info!(%address, %admin, %monitoring, source = ?components.config.source, "control plane started");
    Ok(ServerHandle {
        address,
        admin,
        monitoring,
        linkerd,
        injector,
        servers,
    })
}

/// The names under which the control plane is deployed, and where it stores its inputs.
async fn locate(config: &Config, cluster: &ClusterBackend) -> (Installation, Location) {
    let Some(client) = cluster.client() else {
        return (
            config.installation.clone(),
            Location::Directory(config.ca.state_dir.clone()),
        );
    };
    let deployed = api_reads::as_deployed(&config.installation, &client).await;
    (
        deployed.clone(),
        Location::ApiServer(client, Box::new(deployed)),
    )
}

/// `None` with the directory source.
async fn detect_istiod(
    config: &Config,
    cluster: &ClusterBackend,
    drain: &DrainSignal,
) -> Option<IstiodDetector> {
    let timers = (config.poll_interval, config.takeover_delay);
    Some(
        IstiodDetector::start(
            cluster.client()?,
            &config.installation.namespace,
            timers,
            drain.clone(),
        )
        .await,
    )
}

impl ServerHandle {
    /// Waits until the servers have shut down or one has failed. Cancel safe.
    ///
    /// # Errors
    /// If a server failed.
    pub async fn finished(&mut self) -> anyhow::Result<()> {
        (&mut self.servers).await.context("a server panicked")?
    }
}

/// Modules are fetched with the roots and the address guard of JWKS.
fn start_modules(
    config: &Config,
    state: &SharedState,
    jwks: &JwksFetcher,
    leadership: Leadership,
    drain: DrainSignal,
) {
    let settings = FetchSettings {
        config: config.modules.clone(),
        roots: jwks.roots(),
        proxies: config.proxies.clone(),
        guard: jwks::address_refusal,
    };
    let running = Arc::clone(&state.modules).run(settings, move || leadership.is_held(), drain);
    task::spawn("module fetcher", running);
}

fn spawn_expiry(metrics: Metrics) {
    task::spawn("metric expiry", async move {
        loop {
            tokio::time::sleep(METRIC_EXPIRY_INTERVAL).await;
            metrics.expire(Instant::now());
        }
    });
}
