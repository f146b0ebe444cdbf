// SPDX-License-Identifier: Apache-2.0
//! Startup of Linkerd support: opens Linkerd's issuer as the CA, and runs the listeners of the sidecars' APIs.

mod ca_bundle;
pub(crate) mod issuer;
pub(crate) mod values;
pub(crate) mod webhook;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use std::{fs, io};

use anyhow::Context as _;
use ca::authenticate::TokenSource;
use ca::signing::{Ca, CaMaterial};
use ca::{CaSource, LinkerdObjects, SecretPoller};
use cluster::Directory;
use futures_util::future::try_join_all;
use linkerd_api::{Client, Discovery, IdentityService, ServerTls};
use ops::shutdown::DrainSignal;
use parking_lot::Mutex;
use spiffe::LinkerdDomain;
use tokio::sync::watch;
use tokio_stream::StreamExt as _;
use tonic::service::{InterceptorLayer, Routes};
use tonic::transport::Server;
use tonic::transport::server::Connected as _;

use crate::api_reads;
use crate::backend::ClusterBackend;
use crate::certificates::reconciler::CaContext;
use crate::config::{Config, LinkerdAddresses};
use crate::controllers::root_configmaps;
use crate::serving::{self, ListenerLimits, TlsPeer};

/// A sidecar has one stream for each destination and each inbound port.
const MAX_DISCOVERY_STREAMS: u32 = 10_000;
/// A sidecar has one request at a time.
const MAX_IDENTITY_STREAMS: u32 = 4;
/// After this age a client opens its new streams on a new connection, which checks its certificate again.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(35 * 60);
/// Longer than the hour after which a sidecar replaces each stream.
const MAX_CONNECTION_AGE_GRACE: Duration = Duration::from_secs(65 * 60);

/// The shared state of Linkerd support.
#[derive(Debug, Clone)]
pub(crate) struct Support {
    /// The answers for sidecars.
    pub(crate) discovery: Discovery,
    pub(crate) installed: watch::Receiver<values::Installed>,
    pub(crate) webhook_problems: Arc<Mutex<Vec<String>>>,
}

impl Support {
    pub(crate) fn report(&self) -> admin_api::istiod::Linkerd {
        let installed = self.installed.borrow();
        admin_api::istiod::Linkerd {
            default_policy: installed.settings.default_policy.to_string(),
            preserves_requests: Some(installed.settings.preserves_requests),
            problems: [&installed.problems[..], &self.webhook_problems.lock()].concat(),
            ..self.discovery.report()
        }
    }

    /// Applies the settings to the index, if they have changed.
    pub(crate) fn update(
        &self,
        index: &parking_lot::RwLock<model::index::Index>,
    ) -> Option<model::index::Changes> {
        let settings = self.installed.borrow().settings.clone();
        if index.read().linkerd() == Some(&settings) {
            return None;
        }

        let changes = index.write().set_linkerd_defaults(&settings);
        self.discovery.notify(linkerd_api::Changed::everything());
        Some(changes)
    }
}

/// The domain of Linkerd's names, if Linkerd support is on.
pub(crate) fn domain(config: &Config) -> anyhow::Result<Option<LinkerdDomain>> {
    let domain = |settings: &linkerd_policy::Settings| {
        LinkerdDomain::new(
            &settings.namespace,
            &settings.trust_domain,
            &config.mesh.trust_domain,
        )
    };
    Ok(config
        .installation
        .linkerd
        .as_ref()
        .map(domain)
        .transpose()?)
}

/// Opens the issuer and the trust anchors in Linkerd's `namespace`. Fails if the mesh runs under another root.
pub(crate) async fn open_issuer(
    config: &Config,
    cluster: &ClusterBackend,
    namespace: &str,
) -> anyhow::Result<(CaSource, CaMaterial)> {
    let installation = &config.installation;
    let objects = match cluster {
        ClusterBackend::Directory(path) => LinkerdObjects::Manifests(Directory::open(path)?),
        ClusterBackend::ApiServer { client, .. } => LinkerdObjects::ApiServer {
            client: client.clone(),
            poll_interval: config.poll_interval,
        },
    };
    let (source, material) = CaSource::linkerd(objects, namespace).await;
    let (own, published) = match cluster.client() {
        Some(client) => {
            let roots = api_reads::read(
                installation,
                &client,
                "configmaps",
                root_configmaps::ROOTS.name,
            )
            .await;
            let roots = roots.unwrap_or_default();
            let published = roots["data"][root_configmaps::ROOTS.key]
                .as_str()
                .unwrap_or_default();
            let own = SecretPoller::new(
                client,
                &installation.namespace,
                config.mesh.trust_domain.clone(),
            );
            (own.existing().await?, published.to_owned())
        }
        None => {
            let path = config.ca.roots_path();
            let published = match fs::read_to_string(&path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
                read => read.with_context(|| format!("cannot read {}", path.display()))?,
            };
            let own = CaMaterial::from_directory(&config.ca.state_dir.join("ca"))?;
            (Some(own), published)
        }
    };
    Ca::load(&material, config.ca.lifetimes)?.check_replaces(own.as_ref(), &published)?;
    Ok((source, material))
}

/// What the APIs are served from.
pub(crate) struct Apis {
    pub domain: LinkerdDomain,
    pub ca: CaContext,
    /// Verifies the tokens of sidecars.
    pub tokens: TokenSource,
    pub destination: Routes,
    pub policy: Routes,
}

impl Apis {
    /// Binds the listeners. Returns their addresses, and the future that serves them until the drain.
    pub(crate) fn bind(
        self,
        addresses: LinkerdAddresses,
        server: &Server,
        drain: &DrainSignal,
    ) -> anyhow::Result<(
        LinkerdAddresses,
        impl Future<Output = anyhow::Result<()>> + use<>,
    )> {
        let Self {
            domain,
            ca,
            tokens,
            destination,
            policy,
        } = self;
        let tls = ServerTls::new(&ca.ca, &domain)?;
        let index = Arc::clone(&ca.index);
        let identity = IdentityService {
            ca: Arc::clone(&ca.ca),
            tokens,
            authorize: Box::new(move |caller| ca.own_identity(caller)),
        };
        let identity_tls = Arc::clone(&tls.identity);
        let mut servers = Vec::new();
        let mut serve = |address: SocketAddr, tls: &Arc<_>, max_streams: u32, routes: Routes| {
            let listener = ops::listen::bind(address);
            let listener = listener
                .with_context(|| format!("cannot listen on {address} for Linkerd sidecars"))?;
            let address = listener.local_addr()?;
            let incoming = serving::incoming(
                listener,
                Arc::clone(tls),
                drain.clone(),
                ListenerLimits::default(),
            );

            // A proxy keeps its connection. If it is refused here, it connects again, and by then has a certificate.
            let (index, admits_all) = (Arc::clone(&index), Arc::ptr_eq(tls, &identity_tls));
            let incoming = incoming.filter(move |connection| {
                let Ok(TlsPeer { address, certificates }) = connection.as_ref().map(|connection| connection.connect_info()) else {
                    return true;
                };
                let is_known = admits_all || !certificates.is_empty() || index.read().linkerd_proxy_namespace(address.0.ip()).is_some();
                if !is_known {
                    metrics::counter!("culvert_xds_handshake_failures_total", "reason" => "no_certificate").increment(1);
                    tracing::debug!(peer = %address.0, "closing a connection that has neither a certificate nor a proxy's address");
                }
                is_known
            });

            let (domain, drain) = (domain.clone(), drain.clone());
            let server = server
                .clone()
                .max_concurrent_streams(max_streams)
                .max_connection_age(MAX_CONNECTION_AGE)
                .max_connection_age_grace(MAX_CONNECTION_AGE_GRACE)
                .layer(InterceptorLayer::new(move |request| {
                    Ok(identify(request, &domain))
                }))
                .add_routes(routes);
            servers
                .push(server.serve_with_incoming_shutdown(incoming, async move {
                    drain.requested().await
                }));
            anyhow::Ok(address)
        };
        let bound = LinkerdAddresses {
            identity: serve(
                addresses.identity,
                &tls.identity,
                MAX_IDENTITY_STREAMS,
                identity.routes(),
            )?,
            destination: serve(
                addresses.destination,
                &tls.destination,
                MAX_DISCOVERY_STREAMS,
                destination,
            )?,
            policy: serve(addresses.policy, &tls.policy, MAX_DISCOVERY_STREAMS, policy)?,
        };
        tracing::info!(identity = %bound.identity, destination = %bound.destination, policy = %bound.policy, "serving Linkerd sidecars");
        Ok((bound, async move {
            try_join_all(servers)
                .await
                .context("a server for Linkerd sidecars failed")?;
            Ok(())
        }))
    }
}

/// Adds the identity of the client's certificate, which the handshake has verified.
fn identify(mut request: tonic::Request<()>, domain: &LinkerdDomain) -> tonic::Request<()> {
    let peer = request.extensions().get::<TlsPeer>();
    if let Some(client) =
        peer.map(|peer| Client::of(&peer.certificates, peer.address.0.ip(), domain))
    {
        request.extensions_mut().insert(client);
    }
    request
}
