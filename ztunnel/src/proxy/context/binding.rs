// SPDX-License-Identifier: Apache-2.0
//! Binds a pod to its workload by checking the mesh state against the pod's interface addresses. Waits for a limited
//! time if the mismatch may be transient.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use capture::Netns;
use mesh::{Store, Workload};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until, timeout};
use tracing::warn;

use super::PodContext;
use crate::binding::{BindingError, EnrolledPod};
use crate::failure::Failure;

/// How long the pod's interface addresses are cached.
const ADDRESS_TTL: Duration = Duration::from_secs(5);
/// Minimum interval between reads of the addresses after a mismatch.
const MIN_REFRESH_INTERVAL: Duration = Duration::from_millis(200);

/// Cache of a pod's interface addresses.
pub(super) struct AddressCache {
    netns: Netns,
    cached: Mutex<CachedAddresses>,
}

struct CachedAddresses {
    addresses: Arc<BTreeSet<IpAddr>>,
    /// The time of the last read, successful or not.
    read_at: Instant,
}

impl AddressCache {
    /// Reads the addresses. A pod whose addresses are unknown must not be served.
    pub(super) fn read(netns: &Netns) -> io::Result<Self> {
        let cached = CachedAddresses {
            addresses: Arc::new(netns.addresses()?),
            read_at: Instant::now(),
        };
        Ok(Self {
            netns: netns.clone(),
            cached: Mutex::new(cached),
        })
    }

    /// Returns addresses read at most `age` ago. If the read fails, e.g. for lack of file descriptors, returns the old
    /// ones.
    fn not_older_than(&self, age: Duration) -> Arc<BTreeSet<IpAddr>> {
        let mut cached = self.cached.lock();
        if cached.read_at.elapsed() >= age {
            cached.read_at = Instant::now();
            match self.netns.addresses() {
                Ok(addresses) if addresses == *cached.addresses => {}
                Ok(addresses) => cached.addresses = Arc::new(addresses),
                Err(error) => {
                    warn!(netns = %self.netns.id(), %error, "failed to read pod addresses")
                }
            }
        }
        Arc::clone(&cached.addresses)
    }
}

impl PodContext {
    /// The pod's workload according to the current mesh state.
    pub(crate) fn workload(&self) -> Result<Arc<Workload>, BindingError> {
        self.try_bind(|pod, store| pod.workload(store))
    }

    /// Whether one of the pod's interfaces has this address.
    pub(crate) fn has_address(&self, address: IpAddr) -> bool {
        let has = |age| self.addresses.not_older_than(age).contains(&address);
        has(ADDRESS_TTL) || has(MIN_REFRESH_INTERVAL)
    }

    /// Like [`Self::workload`], for a stream of a tunnel that terminates at `address`.
    pub(crate) fn try_workload_for_address(
        &self,
        address: IpAddr,
    ) -> Result<Arc<Workload>, BindingError> {
        self.try_bind(|pod, store| pod.workload_for_address(store, address))
    }

    /// Waits for the pod's workload. Uses the short timeout even for a new pod, because DNS clients give up sooner than
    /// TCP clients.
    pub(crate) async fn wait_for_workload(&self) -> Result<Arc<Workload>, Failure> {
        let waiting = self.bind_or_wait(|pod, store| pod.workload(store));
        match timeout(self.shared.settings.config_wait.workload, waiting).await {
            Ok(result) => result,
            Err(_) => self.workload().map_err(Failure::from),
        }
    }

    /// The pod's workload, provided that it owns `address`, at which a connection will use its identity.
    pub(crate) async fn workload_for_address(
        &self,
        address: IpAddr,
    ) -> Result<Arc<Workload>, Failure> {
        self.bind_or_wait(|pod, store| pod.workload_for_address(store, address))
            .await
    }

    /// The pod's workload, for an outbound connection.
    pub(crate) async fn workload_for_outbound(
        &self,
        source: IpAddr,
        destination: SocketAddr,
    ) -> Result<Arc<Workload>, Failure> {
        self.bind_or_wait(|pod, store| pod.workload_for_outbound(store, source, destination))
            .await
    }

    /// The pod's workload, provided that plaintext to `address` is destined for it.
    pub(crate) async fn workload_for_plaintext(
        &self,
        address: IpAddr,
    ) -> Result<Arc<Workload>, Failure> {
        self.bind_or_wait(|pod, store| pod.workload_for_plaintext(store, address))
            .await
    }

    /// The pod's workload and a source address towards `destination`, for a loopback connection, which has no usable
    /// source address.
    pub(crate) async fn workload_and_source_ip(
        &self,
        destination: IpAddr,
    ) -> Result<(Arc<Workload>, IpAddr), Failure> {
        self.bind_or_wait(|pod, store| pod.workload_and_source_ip(store, destination))
            .await
    }

    async fn bind_or_wait<T>(
        &self,
        bind: impl Fn(EnrolledPod<'_>, &Store) -> Result<T, BindingError>,
    ) -> Result<T, Failure> {
        let error = match self.try_bind(&bind) {
            Ok(workload) => return Ok(workload),
            Err(error) if !error.is_transient() => return Err(error.into()),
            Err(error) => error,
        };
        // Boxed: rarely needed, and large.
        Box::pin(self.wait_for_binding(error, bind)).await
    }

    async fn wait_for_binding<T>(
        &self,
        mut error: BindingError,
        bind: impl Fn(EnrolledPod<'_>, &Store) -> Result<T, BindingError>,
    ) -> Result<T, Failure> {
        let deadline = self.wait_deadline(&error);
        // Subscribe before checking, so that a change in between is not missed.
        let mut changes = self.shared.mesh.changes();
        while error.is_transient() && Instant::now() < deadline {
            error = match self.try_bind(&bind) {
                Ok(workload) => return Ok(workload),
                Err(error) => error,
            };
            // Interface addresses have no change notification here, so poll them.
            let next_poll = deadline.min(Instant::now() + MIN_REFRESH_INTERVAL);
            tokio::select! {
                _ = changes.changed() => {}
                () = sleep_until(next_poll) => {}
            }
        }
        Err(error.into())
    }

    /// How long to wait for a mismatch between the pod and the mesh state to resolve.
    fn wait_deadline(&self, error: &BindingError) -> Instant {
        let wait = self.shared.settings.config_wait;
        let default = Instant::now() + wait.workload;
        match error {
            // The control plane may not yet have pushed this pod, or the new pod with its name.
            BindingError::UnknownWorkload(_)
            | BindingError::NetnsMismatch { .. }
            | BindingError::UidMismatch { .. } => default.max(self.started + wait.new_pod),
            _ => default,
        }
    }

    /// Runs `bind` with the cached addresses, and again with fresh ones if that fails.
    fn try_bind<T>(
        &self,
        bind: impl Fn(EnrolledPod<'_>, &Store) -> Result<T, BindingError>,
    ) -> Result<T, BindingError> {
        let bind_with = |addresses: &BTreeSet<IpAddr>| {
            let pod = EnrolledPod {
                uid: &self.uid,
                info: &self.info,
                addresses,
            };
            bind(pod, &self.shared.mesh.read())
        };
        let addresses = self.addresses.not_older_than(ADDRESS_TTL);
        match bind_with(&addresses) {
            // Fresh addresses cannot fix these errors.
            Err(error @ (BindingError::UnknownWorkload(_) | BindingError::UidMismatch { .. })) => {
                Err(error)
            }
            Err(_) => bind_with(&self.addresses.not_older_than(MIN_REFRESH_INTERVAL)),
            workload => workload,
        }
    }
}
