// SPDX-License-Identifier: Apache-2.0
//! Builds the parts and joins them.

use std::{
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::Context as _;
use ops::{health::Readiness, metrics::Metrics, shutdown::DrainSignal, task};
use parking_lot::RwLock;
use proto::{
    ads::aggregated_discovery_service_server::AggregatedDiscoveryServiceServer,
    ca::istio_certificate_service_server::IstioCertificateServiceServer,
};
use tokio::{net::TcpListener, task::JoinHandle};
use tonic::transport::Server;

use crate::{
    admin,
    authenticate::{Authenticator, NodeAuthorizer, Tokens, claims::Expected, review::Reviewer},
    authority::{Asked, Upkeep},
    ca::{self, LiveAuthority, Material, Origin, Secrets},
    ca_service::Certificates,
    catalogue::Catalogue,
    config::{AuthorityConfig, Config, TokenAuthority, TokenConfig},
    controller::{Conditions, Controller, State},
    index::{Index, Startup},
    istiod::Detector,
    key_sets::Fetcher,
    replicas, root_configmaps,
    serving::{self, Bounds, Shown},
    source::Cluster,
    waypoints,
    xds_server::Discovery,
};

/// Requests of clients that come back list all that they hold.
const MAX_REQUEST: usize = 32 << 20;
/// As large as HTTP/2 allows: many small frames must not look like a flood.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
const STREAM_WINDOW: u32 = 1 << 20;
const MAX_STREAMS: u32 = 100;
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Streams end before this by themselves; it is for connections without any.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(35 * 60);
const MAX_CONNECTION_AGE_GRACE: Duration = Duration::from_secs(30);
/// How often idle metrics are looked at.
const UPKEEP: Duration = Duration::from_secs(60);

/// A control plane that serves.
#[derive(Debug)]
pub struct Running {
    /// Where clients connect.
    pub address: SocketAddr,
    /// Where operators look.
    pub admin: SocketAddr,
    /// Where kubelets and scrapers look.
    pub monitoring: SocketAddr,
    servers: JoinHandle<anyhow::Result<()>>,
}

/// Starts everything; the parts wind down when `drain` asks for it.
///
/// # Errors
/// What can't be opened, read or bound.
pub async fn start(
    mut config: Config,
    metrics: Metrics,
    drain: DrainSignal,
) -> anyhow::Result<Running> {
    let readiness = Readiness::default();
    let known = readiness.register("cluster");
    let signs = readiness.register("certificate authority");
    let cluster = Cluster::open(&config.source).await?;
    let index = new_index(&mut config, &cluster).await?;
    let (origin, material) = origin(&config, &cluster).await?;
    let lifetimes = config.authority.lifetimes;
    let settle_time = config.authority.root_settle_time;
    let authority = LiveAuthority::open(&material, lifetimes, settle_time, SystemTime::now())?;
    let authority = Arc::new(authority);
    let tokens = Arc::new(open_tokens(&config.tokens, &cluster)?);
    let listener = bind(config.listen)?;
    let admin_listener = bind(config.admin)?;
    let monitoring_listener = bind(config.monitoring)?;
    let (address, admin_address) = (listener.local_addr()?, admin_listener.local_addr()?);
    let monitoring_address = monitoring_listener.local_addr()?;

    let state = State {
        index: Arc::new(RwLock::new(index)),
        catalogue: Arc::new(Catalogue::default()),
        source_problems: Arc::default(),
        connections: Arc::default(),
    };
    let source = cluster.source(&config.installation, &config.authority.state)?;
    let namespace = &config.installation.namespace;
    let (deployed, istiod) = match cluster.client() {
        None => (config.installation.clone(), None),
        Some(client) => {
            let deployed = config.installation.as_deployed(&client).await;
            let times = (config.poll_interval, config.takeover_delay);
            let istiod = Detector::start(client, namespace, times, drain.clone()).await;
            (deployed, Some(istiod))
        }
    };
    let (leadership, campaign) =
        cluster.leadership(&deployed, &config.replica, config.lease, drain.clone());
    let conditions = Conditions {
        writer: cluster.status_writer(&config.revisions)?,
        leadership: leadership.clone().yielding_to(istiod.clone()),
    };
    let fetcher = Fetcher::new(&config.jwks_roots)?;
    Controller::start(
        source,
        state.clone(),
        (conditions, fetcher),
        cluster.client(),
        config.poll_interval,
        known,
        drain.clone(),
    );

    let discovery = Discovery::new(
        Arc::clone(&state.catalogue),
        Arc::clone(&state.index),
        Arc::clone(&tokens),
        Arc::clone(&state.connections),
        &config.replica,
        &config.tokens.node_accounts,
        drain.clone(),
    );
    let connections = Arc::clone(&state.connections);
    let asked = Asked {
        authority,
        authorizer: Arc::new(NodeAuthorizer::new(
            config.mesh.trust_domain.clone(),
            config.tokens.node_accounts.clone(),
        )),
        index: Arc::clone(&state.index),
    };
    let certificates = Certificates {
        asked: asked.clone(),
        tokens,
        cluster_id: config.mesh.cluster_id.as_str().into(),
    };
    let shown = Shown::nothing();
    let upkeep = Upkeep {
        asked: asked.clone(),
        origin,
        published: config.authority.state.join("root-cert.pem"),
        shown: Arc::clone(&shown),
        names: config.authority.serving_names.clone(),
        ready: signs,
    };
    let told = cluster.client().map(|client| {
        asked.authority.expect_others();
        let (root, replica) = (namespace.clone(), config.replica.clone());
        let (asked, drain) = (asked.clone(), drain.clone());
        task::spawn("replica state", async move {
            replicas::tell_each_other(client, &root, &replica, asked, config.poll_interval, drain)
                .await;
        })
    });
    upkeep.start();
    if let Some(((source, client), istiod)) = cluster
        .follow(root_configmaps::followed())?
        .zip(istiod.clone())
    {
        let authority = Arc::clone(&asked.authority);
        let leadership = leadership.clone();
        let index = Arc::clone(&state.index);
        let kept = root_configmaps::keep(
            source,
            client,
            authority,
            (leadership, istiod),
            index,
            drain.clone(),
        );
        task::spawn("root ConfigMaps", kept);
    }
    if let Some(((source, client), istiod)) =
        cluster.follow(waypoints::followed(namespace))?.zip(istiod)
    {
        let settings = waypoints::Settings {
            pods: config.waypoint_pods.clone(),
            cluster_id: config.mesh.cluster_id.clone(),
            cluster_domain: config.mesh.cluster_domain.clone(),
            trust_domain: config.mesh.trust_domain.to_string(),
            control_plane: format!("{}:15012", deployed.hosts()[0]),
            revisions: config.revisions.clone(),
            root_namespace: namespace.clone(),
        };
        let (writers, index) = ((leadership, istiod), Arc::clone(&state.index));
        let kept = waypoints::keep(source, client, settings, writers, index, drain.clone());
        task::spawn("waypoint deployments", kept);
    }
    let incoming = serving::incoming(
        listener,
        serving::tls_config(shown)?,
        drain.clone(),
        Bounds::default(),
    );
    let draining = drain.clone();
    let server = Server::builder()
        .initial_connection_window_size(CONNECTION_WINDOW)
        .initial_stream_window_size(STREAM_WINDOW)
        .max_concurrent_streams(MAX_STREAMS)
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        .max_connection_age(MAX_CONNECTION_AGE)
        .max_connection_age_grace(MAX_CONNECTION_AGE_GRACE)
        .add_service(
            AggregatedDiscoveryServiceServer::new(discovery).max_decoding_message_size(MAX_REQUEST),
        )
        .add_service(IstioCertificateServiceServer::new(certificates))
        .serve_with_incoming_shutdown(incoming, async move { draining.requested().await });
    spawn_expiry(metrics.clone());
    let monitoring = admin::monitoring(&state, readiness, metrics);
    let routes = admin::debug(monitoring.clone(), state, asked, connections);
    let admin_server = routes.serve(admin_listener, "admin", drain.clone());
    let monitoring_server = monitoring.serve(monitoring_listener, "monitoring", drain);
    let servers = tokio::spawn(Box::pin(async move {
        let server = async { server.await.context("the server failed") };
        let admin_server = async { admin_server.await.context("the admin server failed") };
        let monitoring_server = async {
            monitoring_server
                .await
                .context("the monitoring server failed")
        };
        tokio::try_join!(server, admin_server, monitoring_server)?;
        // One gives its lease back, the other tells what it has signed.
        for last in campaign.into_iter().chain(told) {
            last.await.context("a task of the replica's panicked")?;
        }
        Ok(())
    }));
    tracing::info!(%address, admin = %admin_address, monitoring = %monitoring_address, source = ?config.source, "control plane started");
    Ok(Running {
        address,
        admin: admin_address,
        monitoring: monitoring_address,
        servers,
    })
}

impl Running {
    /// Waits until the servers have wound down, or failed; to be called again until it returns.
    ///
    /// # Errors
    /// When one failed.
    pub async fn finished(&mut self) -> anyhow::Result<()> {
        (&mut self.servers).await.context("a server panicked")?
    }
}

/// Reads the mesh configuration, takes its trust domain into `config` unless one is given, and makes the empty index.
async fn new_index(config: &mut Config, cluster: &Cluster) -> anyhow::Result<Index> {
    let installation = config.installation.clone();
    let mesh_config = cluster
        .mesh_config(&installation, &config.authority.state)
        .await?;
    if let Some(domain) = &mesh_config.settings.trust_domain
        && !config.trust_domain_is_given
    {
        tracing::info!(trust_domain = %domain, "using the trust domain of the mesh configuration");
        config.mesh.trust_domain = domain.clone();
    }
    let index = Index::new(config.mesh.clone()).answering_to(config.revisions.clone());
    Ok(index.started_with(Startup {
        installation,
        config: mesh_config,
        multi_root: config.multi_root,
    }))
}

fn bind(address: SocketAddr) -> anyhow::Result<TcpListener> {
    ops::listen::bind(address).with_context(|| format!("cannot listen on {address}"))
}

/// Where the authority is kept: in the directory that is named, else in the cluster, else in a directory of our own.
async fn origin(config: &Config, cluster: &Cluster) -> anyhow::Result<(Origin, Material)> {
    let AuthorityConfig { state, cacerts, .. } = &config.authority;
    let trust_domain = &config.mesh.trust_domain;
    Ok(match (cacerts, cluster.client()) {
        (Some(directory), _) => Origin::directory(directory.clone())?,
        (None, Some(client)) => {
            let namespace = &config.installation.namespace;
            let secrets = Secrets::new(client, namespace, trust_domain.clone());
            Origin::secrets(secrets, config.poll_interval).await
        }
        (None, None) => {
            let now = SystemTime::now();
            Origin::directory(ca::open_or_create(state, trust_domain, now)?)?
        }
    })
}

fn open_tokens(tokens: &TokenConfig, cluster: &Cluster) -> anyhow::Result<Tokens> {
    match &tokens.authority {
        TokenAuthority::Server => {
            let client = cluster
                .client()
                .context("tokens can't be reviewed without an API server")?;
            let reviewer = Reviewer::new(client, tokens.audiences.clone());
            Ok(Tokens::Server(reviewer))
        }
        TokenAuthority::Keys { jwks, issuer } => {
            let expected = Expected {
                issuer: issuer.clone(),
                audiences: tokens.audiences.clone(),
                leeway: Expected::DEFAULT_LEEWAY,
            };
            Ok(Tokens::Keys(Authenticator::open(jwks, expected)?))
        }
    }
}

fn spawn_expiry(metrics: Metrics) {
    task::spawn("metric expiry", async move {
        loop {
            tokio::time::sleep(UPKEEP).await;
            metrics.expire(Instant::now());
        }
    });
}
