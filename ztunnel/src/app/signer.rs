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
/// A pod without a process has no traffic to lose.
pub(super) async fn wait_for_certificates(
    predecessor: Arc<Predecessor>,
    certificates: Certificates,
    ready: ReadyHandle,
) {
    let first_missing = || {
        first_missing(&certificates, |identity| {
            predecessor.has_certificate(identity)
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

fn first_missing(
    certificates: &Certificates,
    was_certified: impl Fn(&SpiffeId) -> bool,
) -> Option<SpiffeId> {
    let states = certificates.states().into_iter();
    states
        .filter(|status| !status.state.awaits_process())
        .map(|status| status.identity)
        .find(|identity| was_certified(identity) && certificates.cached(identity).is_none())
}

#[cfg(test)]
mod tests {
    use identity::{BoxFuture, CertificateError, CertificateFeed, FeedSender};

    use super::*;

    struct FailingFeed(CertificateError);

    impl CertificateFeed for FailingFeed {
        fn name(&self) -> &str {
            "the agent"
        }

        fn subscribe<'a>(&'a self, _: &'a FeedSender) -> BoxFuture<'a, CertificateError> {
            Box::pin(std::future::ready(self.0.clone()))
        }
    }

    #[tokio::test]
    async fn a_takeover_waits_for_a_failed_signer_but_not_for_a_pod_without_a_process() {
        let web: SpiffeId = "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap();
        for (error, expected) in [
            (CertificateError::Feed("down".into()), Some(web.clone())),
            (CertificateError::NoProcess, None),
        ] {
            let signer = Signer::Feed(Arc::new(FailingFeed(error)));
            let certificates = Certificates::with_signer(
                signer,
                identity::Config::default(),
                tokio::runtime::Handle::current(),
            );
            certificates.certificate(&web).await.unwrap_err();
            assert_eq!(first_missing(&certificates, |_| true), expected);
        }
    }
}
