// SPDX-License-Identifier: Apache-2.0
//! A gateway's readiness port. A load balancer that sends PROXY headers also sends one with its health checks, while the
//! kubelet does not. So the header is optional here.

use std::sync::Arc;

use ops::admin::{Routes, SERVER};
use ops::shutdown::DrainSignal;
use proxy_core::proxy_protocol::InvalidHeader;
use tokio::net::TcpListener;
use tokio::time::timeout;
use tracing::warn;

use super::handshake::read_proxy_header;
use super::socket::ClientSocket;

/// Serves until the drain starts.
pub async fn serve_readiness(routes: Routes, listener: TcpListener, drain: DrainSignal) {
    let routes = Arc::new(routes);
    let connection = |stream, _| {
        let routes = Arc::clone(&routes);
        let drain = drain.clone();
        async move {
            let (mut socket, _handle) = ClientSocket::new(stream);
            let header = timeout(SERVER.head_timeout, read_proxy_header(&mut socket)).await;
            if let Ok(Ok(_) | Err(InvalidHeader::Missing)) = header {
                routes.serve_from_network(socket, drain).await;
            }
        }
    };

    let served = ops::serve::serve(
        listener,
        "readiness",
        SERVER.max_connections,
        drain.clone(),
        connection,
    );
    if let Err(error) = served.await {
        warn!(server = "readiness", %error, "admin server failed");
    }
}
