// SPDX-License-Identifier: Apache-2.0
//! Leader election with [`cluster::lease`]. All replicas serve; only the leader writes to the API server.

use cluster::Client;
pub(crate) use cluster::lease::LeaseTimes;
use cluster::lease::{self, Election, LeaseSpec};
use model::installation::Installation;
use model::wellknown::FIELD_MANAGER;
use ops::shutdown::DrainSignal;
use tokio::task::JoinHandle;

use crate::controllers::istiod_detector::IstiodDetector;
use crate::first_release;

/// The name of the default revision's Lease.
pub(crate) const LEASE_NAME: &str = "istiod-lite-leader";

/// Whether this replica may write. Clones share the state.
#[derive(Debug, Clone)]
pub struct Leadership {
    lease: Option<lease::Leadership>,
    yields_to: Option<IstiodDetector>,
}

impl Leadership {
    /// Always held, for a single-replica deployment.
    pub fn single_replica() -> Self {
        Self {
            lease: None,
            yields_to: None,
        }
    }

    /// The same leadership, except that it is not held while an istiod is live.
    #[must_use]
    pub fn yielding_to(self, istiod: Option<IstiodDetector>) -> Self {
        Self {
            yields_to: istiod,
            ..self
        }
    }

    /// Whether this replica is the only writer right now. Call it before each write.
    pub fn is_held(&self) -> bool {
        if self
            .yields_to
            .as_ref()
            .is_some_and(|istiod| istiod.presence().is_live())
        {
            return false;
        }
        self.lease.as_ref().is_none_or(lease::Leadership::is_held)
    }
}

/// Runs the election until the drain, then releases the Lease so that another replica can take over at once. `replica`
/// names this replica; a random suffix makes it unique.
pub(crate) fn campaign(
    client: Client,
    installation: &Installation,
    replica: &str,
    times: LeaseTimes,
    drain: DrainSignal,
) -> (Leadership, JoinHandle<()>) {
    let spec = LeaseSpec {
        namespace: installation.namespace.to_string(),
        name: installation.name(LEASE_NAME),
        identity: format!("{replica}_{:016x}", rand::random::<u64>()),
        manager: FIELD_MANAGER,
        times,
    };
    let (election, lease) = Election::new(client, spec);
    let election =
        election.with_annotation_on_creation(first_release::ANNOTATION, first_release::FEATURES);
    let running = election.run(async move { drain.requested().await }, |is_leader| {
        metrics::gauge!("culvert_leader").set(f64::from(u8::from(is_leader)));
    });
    let leadership = Leadership {
        lease: Some(lease),
        yields_to: None,
    };
    (leadership, ops::task::spawn("leader election", running))
}
