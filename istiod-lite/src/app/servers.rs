// SPDX-License-Identifier: Apache-2.0
//! The servers of the control plane: xDS and the CA, Linkerd's APIs, and the admin and monitoring pages.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ops::health::Readiness;
use ops::metrics::Metrics;
use ops::task;
use proto::ca::istio_certificate_service_server::IstioCertificateServiceServer;
use proto::machine::machine_service_server::MachineServiceServer;
use tokio::net::TcpListener;
use tonic::transport::Server;

use super::Components;
use super::prepare::open_tokens;
use crate::certificates::authenticator::Authenticator;
use crate::certificates::service::CaService;
use crate::config::LinkerdAddresses;
use crate::machines::Machines;
use crate::serving::{ListenerLimits, ServingCertResolver};
use crate::xds::module_service::ModuleService;
use crate::xds::server::XdsService;
use crate::{admin, linkerd, serving};

/// The HTTP/2 maximum, so that many small frames are not mistaken for a flood.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;
/// Small, because each reconnecting client can fill it with its resource versions.
const STREAM_WINDOW: u32 = 64 * 1024;
const MAX_STREAMS: u32 = 100;
/// A certificate request is read before its caller is authenticated. The CA accepts a CSR of half this size.
const MAX_CA_REQUEST_BYTES: usize = 128 << 10;
const MAX_MACHINE_REPORT_BYTES: usize = 4 << 10;
const PING_INTERVAL: Duration = Duration::from_secs(30);
const PING_TIMEOUT: Duration = Duration::from_secs(20);
/// Longer than the maximum stream age, so it only closes connections without streams.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(35 * 60);
const MAX_CONNECTION_AGE_GRACE: Duration = Duration::from_secs(30);

/// Ends after the drain, or with the server's error.
pub(super) type Serving = BoxFuture<'static, anyhow::Result<()>>;

pub(super) struct Listener {
    socket: TcpListener,
    pub(super) address: SocketAddr,
}

impl Listener {
    pub(super) fn bind(address: SocketAddr) -> anyhow::Result<Self> {
        let socket =
            ops::listen::bind(address).with_context(|| format!("cannot listen on {address}"))?;
        Ok(Self {
            address: socket.local_addr()?,
            socket,
        })
    }
}

fn grpc_server() -> Server {
    Server::builder()
        .initial_connection_window_size(CONNECTION_WINDOW)
        .initial_stream_window_size(STREAM_WINDOW)
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
}

/// xDS, Wasm modules, certificates and the reports of machines, on one port.
pub(super) fn for_proxies(
    components: &Components,
    listener: Listener,
    tokens: ca::authenticate::TokenSource,
    certificate: Arc<ServingCertResolver>,
) -> anyhow::Result<Serving> {
    let Components {
        config,
        cluster,
        state,
        ca,
        leadership,
        drain,
    } = components;
    let callers = Authenticator::new(tokens, ca.own().cloned());

    let discovery = XdsService::new(
        Arc::clone(&state.xds_cache),
        Arc::clone(&state.index),
        Arc::clone(&callers),
        Arc::clone(&state.connections),
        Arc::clone(&state.copies),
        config,
        drain.clone(),
    );
    let modules = Arc::clone(&state.modules);
    let modules = ModuleService {
        xds: discovery.clone(),
        find: Arc::new(move |plugin, digest| modules.module(plugin, digest)),
    };
    let machines = cluster.client().map(|client| {
        let machines = Arc::new(Machines::new(
            client,
            Arc::clone(&state.index),
            Arc::clone(&callers),
            config.replica.clone(),
        ));
        task::spawn(
            "silent machines",
            Arc::clone(&machines).sweep(leadership.clone(), drain.clone()),
        );
        MachineServiceServer::from_arc(machines).max_decoding_message_size(MAX_MACHINE_REPORT_BYTES)
    });
    let certificates = CaService {
        callers,
        cluster_id: config.mesh.cluster_id.as_str().into(),
    };

    let incoming = serving::incoming(
        listener.socket,
        serving::tls_config(certificate)?,
        drain.clone(),
        ListenerLimits::default(),
    );
    let drain = drain.clone();
    let server = grpc_server()
        .max_concurrent_streams(MAX_STREAMS)
        .max_connection_age(MAX_CONNECTION_AGE)
        .max_connection_age_grace(MAX_CONNECTION_AGE_GRACE)
        .add_service(discovery)
        .add_service(modules)
        .add_optional_service(machines)
        .add_service(
            IstioCertificateServiceServer::new(certificates)
                .max_decoding_message_size(MAX_CA_REQUEST_BYTES),
        )
        .serve_with_incoming_shutdown(incoming, async move { drain.requested().await });
    Ok(server
        .map(|result| result.context("the gRPC server failed"))
        .boxed())
}

/// `None` while Linkerd support is off.
pub(super) fn for_sidecars(
    components: &Components,
) -> anyhow::Result<Option<(LinkerdAddresses, Serving)>> {
    let Components {
        config,
        cluster,
        state,
        ca,
        drain,
        ..
    } = components;
    let Some(ca) = ca.own() else {
        return Ok(None);
    };
    let Some((domain, sidecars)) = ca.ca.linkerd().zip(state.linkerd.as_ref()) else {
        return Ok(None);
    };

    let audiences = [linkerd_api::TOKEN_AUDIENCE.to_owned()];
    let apis = linkerd::Apis {
        domain: domain.clone(),
        ca: ca.clone(),
        tokens: open_tokens(&config.tokens.verifier, &audiences, cluster)?,
        destination: sidecars.discovery.destination_routes(),
        policy: sidecars.discovery.policy_routes(),
    };
    let (addresses, serving) = apis.bind(config.linkerd_apis, &grpc_server(), drain)?;
    Ok(Some((
        addresses,
        serving.map(|result| result.map(drop)).boxed(),
    )))
}

/// The admin port has all pages, and the monitoring port only those without cluster data.
pub(super) fn for_operators(
    components: &Components,
    admin_listener: Listener,
    monitoring_listener: Listener,
    readiness: Readiness,
    metrics: Metrics,
) -> [Serving; 2] {
    let Components {
        cluster,
        state,
        ca,
        drain,
        ..
    } = components;
    let monitoring = admin::monitoring(state, readiness, metrics);
    let routes = admin::debug(
        monitoring.clone(),
        state.clone(),
        ca.clone(),
        Arc::clone(&state.connections),
    );
    let routes = crate::cluster_probe::route(routes, state.clone(), ca.clone(), cluster.client());

    let admin = routes.serve(admin_listener.socket, "admin", drain.clone());
    let monitoring = monitoring.serve(monitoring_listener.socket, "monitoring", drain.clone());
    [
        admin
            .map(|result| result.context("the admin server failed"))
            .boxed(),
        monitoring
            .map(|result| result.context("the monitoring server failed"))
            .boxed(),
    ]
}
