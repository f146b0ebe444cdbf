// SPDX-License-Identifier: Apache-2.0
//! Checks that a machine has its capture rules and their route. Without them its traffic bypasses ztunnel and all policies.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use capture::contract::{
    CLOSED_TUNNELS_CHAIN, CONNECTION_MARK, MANGLE_TABLE, NAT_TABLE, RAW_TABLE,
};
use ops::health::ReadyHandle;
use socket2::{Domain, Socket, Type};
use tokio::sync::watch;
use tracing::{error, warn};

use super::Health;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, thiserror::Error)]
enum CaptureError {
    #[error("the capture rules are missing")]
    Rules,
    #[error("the routing rule or the route for captured connections is missing")]
    Route,
    #[error("port 15008 is closed because of the machine's firewall; set TUNNEL_PORTS in mesh.env")]
    ClosedTunnels,
    #[error(transparent)]
    Nftables(#[from] nftables::NftError),
    #[error("checking the route for captured connections: {0}")]
    Socket(#[from] std::io::Error),
}

/// Keeps the readiness and the reported health current.
pub(crate) async fn run(ready: ReadyHandle, health: watch::Sender<Health>) {
    while let Ok(result) = tokio::task::spawn_blocking(check).await {
        // A machine without tunnels must leave its Services, but can still call others.
        let is_captured = matches!(result, Ok(()) | Err(CaptureError::ClosedTunnels));
        if is_captured {
            ready.ready();
        } else {
            ready.not_ready();
        }

        let problem = result.err().map(|error| error.to_string());
        let has_changed = health.send_if_modified(|health| {
            std::mem::replace(&mut health.capture, problem.clone()) != problem
        });
        match problem.filter(|_| has_changed) {
            Some(problem) if is_captured => {
                warn!(problem, "no mesh workload can reach this machine")
            }
            Some(problem) => error!(
                problem,
                "this machine's traffic is not captured: run `redirect machine apply`, and keep `redirect machine watch` running"
            ),
            None => {}
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

fn check() -> Result<(), CaptureError> {
    if !nftables::are_active(&[MANGLE_TABLE, NAT_TABLE, RAW_TABLE])? {
        return Err(CaptureError::Rules);
    }

    // Connecting a UDP socket only looks up the route. With this mark every address must be local, and is then its own source.
    let unassigned = SocketAddr::from((Ipv4Addr::new(192, 0, 2, 1), 9));
    let socket = Socket::new(Domain::IPV4, Type::DGRAM, None)?;
    socket.set_mark(CONNECTION_MARK.value)?;
    socket.set_ip_transparent_v4(true)?;
    socket
        .connect(&unassigned.into())
        .map_err(|_| CaptureError::Route)?;
    let source = socket.local_addr()?.as_socket();
    if source.is_none_or(|source| source.ip() != unassigned.ip()) {
        return Err(CaptureError::Route);
    }

    match nftables::chain_length(MANGLE_TABLE, CLOSED_TUNNELS_CHAIN)? {
        Some(_) => Err(CaptureError::ClosedTunnels),
        None => Ok(()),
    }
}
