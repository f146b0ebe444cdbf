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
    let local = &proxy.local;
    let own_labels = |xds: &XdsState| {
        xds.settings
            .as_ref()
            .ok_or(UnservedError::SettingsMissing)?;
        let labels = WorkloadLabels::from_workload(own_workload(&xds.mesh, local)?);
        Ok::<_, UnservedError>(labels.with_principal(local.identity.clone()))
    };
    // Boxed: this future is short-lived, while the connection may last for days.
    let source = Box::pin(proxy.state.wait_for(CONFIG_WAIT_TIMEOUT, own_labels)).await;
    let downstream = match source {
        Ok(source) => client.into_downstream(&proxy, source),
        Err(error) => {
            let conn = ConnectionInfo {
                scheme: client.listener.scheme(),
                source: client.addr,
                identity: None,
                authority: client.local.to_string().into(),
            };
            let failure = Failure::from(error);
            proxy.recorder.record_rejection(&conn, &failure);
            return incoming.reject(failure.status());
        }
    };
    connection::serve(proxy, downstream, incoming).await;
}

impl Client {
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
