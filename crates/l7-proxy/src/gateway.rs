// SPDX-License-Identifier: Apache-2.0
//! The entry point for a client outside the mesh, whose connection a listener of an ingress gateway has accepted.
//!
//! The client has no identity, and the gateway itself is the source in telemetry and on upstream tunnels. Only the
//! policies in the gateway's settings apply: the L4 policies of its pod, such as strict mTLS, are for mesh clients.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hbone::wire::Authority;
use l7_rules::attributes::TlsSession;
use l7_rules::gateway::Listener;
use ops::workers::WorkerId;
use proxy_core::telemetry::WorkloadLabels;
use spiffe::SpiffeId;

use crate::connection;
use crate::destination::{Destination, ListenerClient};
use crate::downstream::{Downstream, DownstreamPeer, PropagatedMetadata, Transport};
use crate::endpoints::Reach;
use crate::failure::Failure;
pub use crate::local::HttpLimits;
use crate::proxy::Proxy;
pub use crate::state::BackendCertificate;
use crate::state::{UnservedError, XdsState, own_workload};
pub use crate::tcp::accepted::Accepted;
use crate::telemetry::ConnectionInfo;

/// How long a connection waits for missing xDS configuration before it is rejected.
const CONFIG_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A client connection, as a gateway's listener describes it.
pub struct Client {
    /// The worker that serves the connection.
    pub worker: WorkerId,
    /// The client's address: that of the PROXY protocol header, if there is one.
    pub addr: SocketAddr,
    /// The socket's own address.
    pub local: SocketAddr,
    pub listener: Arc<Listener>,
    pub server_name: Option<Box<str>>,
    /// Set if the listener terminates TLS.
    pub tls: Option<Arc<TlsSession>>,
    /// The client's identity, if the listener requires a certificate of the mesh.
    pub identity: Option<SpiffeId>,
    pub limits: HttpLimits,
}

/// Serves a connection until it closes.
pub async fn serve<T: Transport>(proxy: Arc<Proxy>, client: Client, incoming: T) {
    // Boxed: this future is short-lived, while the connection may last for days.
    match Box::pin(client.admit(&proxy)).await {
        Ok(downstream) => connection::serve(proxy, downstream, incoming).await,
        Err(failure) => incoming.reject(failure.status()),
    }
}

impl Client {
    /// Waits for the gateway's own configuration. A failure has been recorded.
    pub async fn admit(self, proxy: &Proxy) -> Result<Downstream, Failure> {
        let local = &proxy.local;
        let own_labels = |xds: &XdsState| {
            xds.settings
                .as_ref()
                .ok_or(UnservedError::SettingsMissing)?;
            let labels = WorkloadLabels::from_workload(own_workload(&xds.mesh, local)?);
            Ok::<_, UnservedError>(labels.with_principal(local.identity.clone()))
        };
        match proxy.state.wait_for(CONFIG_WAIT_TIMEOUT, own_labels).await {
            Ok(source) => Ok(self.into_downstream(proxy, source)),
            Err(error) => {
                let conn = ConnectionInfo {
                    scheme: self.listener.scheme(),
                    source: self.addr,
                    identity: None,
                    authority: self.local.to_string().into(),
                };
                let failure = Failure::from(error);
                proxy.recorder.record_rejection(&conn, &failure);
                Err(failure)
            }
        }
    }

    fn into_downstream(self, proxy: &Proxy, source: WorkloadLabels) -> Downstream {
        let canonical = |addr: SocketAddr| SocketAddr::new(addr.ip().to_canonical(), addr.port());
        let client_ip = canonical(self.addr).ip();
        let is_own_pod = client_ip == canonical(self.local).ip() || proxy.is_replica(client_ip);

        Downstream {
            peer: DownstreamPeer {
                reach: Reach::AnyCluster,
                scheme: self.listener.scheme(),
                worker: self.worker,
                addr: canonical(self.addr),
                identity: self.identity,
                authority: Authority::from(canonical(self.local)),
                source,
                propagated: PropagatedMetadata {
                    // Clients share upstream connections, and must not be taken for the pod that has their address.
                    forwarded_for: Some((proxy.local.address, 0).into()),
                    ..PropagatedMetadata::default()
                },
            },
            server_name: self.server_name.clone(),
            destination: Destination::Listener(Arc::new(ListenerClient {
                is_own_pod,
                listener: self.listener,
                server_name: self.server_name,
                tls: self.tls,
                limits: self.limits,
            })),
        }
    }
}
