// SPDX-License-Identifier: Apache-2.0
//! Chooses where certificates come from, and keeps a hot restart from losing them.

use std::sync::Arc;
use std::time::Duration;

use identity::{Certificates, ControlPlane, IstioCa, Signer};
use ops::health::ReadyHandle;
use spiffe::SpiffeId;
use spire::DelegatedIdentity;
use tokio::time::sleep;
use tracing::warn;

use super::dedicated::Dedicated;
use crate::config::Config;
use crate::hot_restart::Predecessor;
use crate::mesh_state::MeshState;

const POLL_INTERVAL: Duration = Duration::from_millis(20);
const WARNING_INTERVAL: Duration = Duration::from_secs(15);

pub(super) fn choose(
    config: &Config,
    dedicated: Option<&Dedicated>,
    mesh: &Arc<MeshState>,
    ca: ControlPlane,
) -> Signer {
    if let Some(socket) = &config.spire_socket {
        let mesh = Arc::clone(mesh);
        let pods = move |identity: &SpiffeId| {
            mesh.read()
                .local_pod_uids(identity)
                .map(ToString::to_string)
                .collect()
        };
        return Signer::Feed(Arc::new(DelegatedIdentity::new(
            socket,
            config.host_proc.clone(),
            Box::new(pods),
        )));
    }
    Signer::Ca(Arc::new(match dedicated {
        Some(dedicated) => dedicated.ca_client(ca),
        None => IstioCa::new(ca),
    }))
}

/// Waits until this process has each certificate that its predecessor has and that a pod still needs, or until the predecessor
/// exits. Keys are not handed over, so a takeover while the signer is down or misconfigured would cut off working pods.
pub(super) async fn wait_for_certificates(
    predecessor: Arc<Predecessor>,
    certificates: Certificates,
    ready: ReadyHandle,
) {
    let first_missing = || {
        let mut identities = certificates
            .states()
            .into_iter()
            .map(|status| status.identity);
        identities.find(|identity| {
            predecessor.has_certificate(identity) && certificates.cached(identity).is_none()
        })
    };
    let fetched = async {
        while first_missing().is_some() {
            sleep(POLL_INTERVAL).await;
        }
    };
    let warning = async {
        loop {
            sleep(WARNING_INTERVAL).await;
            if let Some(identity) = first_missing() {
                warn!(%identity, "the predecessor keeps serving until this process has the certificate too");
            }
        }
    };

    tokio::select! {
        () = fetched => {}
        () = predecessor.exited() => {}
        () = warning => {}
    }
    ready.ready();
}
