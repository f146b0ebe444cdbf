// SPDX-License-Identifier: Apache-2.0
//! The waypoint's xDS state: the mesh, and the configuration of the services that it serves.
//!
//! The xDS handlers write it. Readers get a consistent view under a lock, and can subscribe to changes.

mod backend_certificate;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use foldhash::HashMap;
use l7_rules::attributes::Backend;
use l7_rules::cluster::{ClusterError, ClusterName, Clusters, HostClusters};
use l7_rules::gateway::{Listeners, RouteUpdate, Routes};
use l7_rules::route;
use l7_rules::settings::Settings;
use l7_rules::traffic::Subset;
use mesh::workload::TunnelProtocol;
use mesh::{Changes, NamespacedHostname, Service, Store, Workload};
use parking_lot::{RwLock, RwLockReadGuard};
use rustls::client::ResolvesClientCert;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

pub use self::backend_certificate::BackendCertificate;
use crate::local::LocalInfo;
use crate::outdated_keys::OutdatedKeys;

/// The fields are updated independently: a service may be in `mesh` before it is in `served`, or the reverse.
#[derive(Default)]
pub struct XdsState {
    pub mesh: Store,
    /// The configuration of each service that this waypoint serves.
    pub served: HashMap<NamespacedHostname, Arc<route::Service>>,
    /// Why the configuration of a service was rejected. Its traffic fails until a valid one arrives.
    pub rejected: HashMap<NamespacedHostname, String>,
    /// The waypoint-wide settings. Nothing is served until they arrive.
    pub settings: Option<Arc<Settings>>,
    /// For the services that the proxy calls itself.
    pub clusters: Clusters,
    /// Set only in an ingress gateway.
    pub listeners: Option<Arc<Listeners>>,
    /// The routes of an ingress gateway.
    pub routes: Routes,
    /// An ingress gateway's client certificate for backends, or why it is unusable.
    pub backend_certificate: Option<Result<Arc<dyn ResolvesClientCert>, &'static str>>,
}

impl XdsState {
    /// A gateway's `terminationDrainDuration`, if it has one.
    pub fn drain_duration(&self) -> Option<Duration> {
        self.listeners.as_ref()?.drain_duration
    }

    /// Whether this is an ingress gateway whose pod is in the mesh, so that ztunnel carries its traffic.
    pub fn is_captured_gateway(&self, local: &LocalInfo) -> bool {
        self.listeners.is_some()
            && own_workload(&self.mesh, local)
                .is_ok_and(|pod| pod.protocol == TunnelProtocol::Hbone && !pod.native_tunnel)
    }

    /// The client certificate that an ingress gateway presents to backends, if it names one.
    ///
    /// # Errors
    /// It is missing or unusable.
    pub(crate) fn client_certificate(&self) -> Result<Option<Arc<dyn ResolvesClientCert>>, String> {
        let name = self
            .listeners
            .as_ref()
            .map_or("", |listeners| &listeners.backend_certificate);
        if name.is_empty() {
            return Ok(None);
        }
        let certificate = self.backend_certificate.clone();
        let certificate =
            certificate.unwrap_or(Err("it has not been received from the control plane"));
        certificate
            .map(Some)
            .map_err(|cause| format!("client certificate {name}: {cause}"))
    }

    /// How a route of the namespace `caller` would reach a service that the proxy calls itself.
    ///
    /// # Errors
    /// If it must not be called.
    pub(crate) fn cluster(
        &self,
        service: &Service,
        name: ClusterName<'_>,
        caller: &str,
    ) -> Result<route::Destination, ClusterError> {
        // A service's own waypoint also applies the rules that are not exported to it.
        let served = self
            .served
            .get(&service.key())
            .and_then(|config| config.port(name.port));
        let Some(port) = served.filter(|port| name.subset.is_empty() && port.policy.tls.is_some())
        else {
            return self
                .clusters
                .find(&service.namespace, name, caller)
                .cloned();
        };

        Ok(route::Destination {
            namespace: Arc::clone(&service.namespace),
            hostname: Arc::clone(&service.hostname),
            port: name.port,
            protocol: port.protocol,
            policy: Arc::clone(&port.policy),
        })
    }

    pub(crate) fn backend_attributes(
        &self,
        service: &Arc<Service>,
        port: u16,
        subset: Option<&Subset>,
    ) -> Backend {
        Backend {
            service: Arc::clone(service),
            port,
            subset: subset.map(|subset| Arc::clone(&subset.name)),
            is_served: self.served.contains_key(&service.key()),
            endpoints: subset.map_or_else(
                || self.mesh.endpoints(service).len(),
                |subset| subset.workloads.len(),
            ),
        }
    }

    /// The configuration of a service.
    ///
    /// # Errors
    /// It has not arrived, or was rejected.
    pub fn service(&self, key: &NamespacedHostname) -> Result<Arc<route::Service>, UnservedError> {
        let missing = || match self.rejected.get(key) {
            Some(reason) => UnservedError::Rejected(reason.clone()),
            None => UnservedError::ServiceConfigMissing(key.clone()),
        };
        self.served.get(key).cloned().ok_or_else(missing)
    }
}

pub struct SharedState {
    xds: RwLock<XdsState>,
    changed: watch::Sender<u64>,
    pub outdated_keys: OutdatedKeys,
}

impl SharedState {
    pub fn new() -> Self {
        Self {
            xds: RwLock::new(XdsState {
                mesh: Store::new(None),
                ..XdsState::default()
            }),
            changed: watch::Sender::new(0),
            outdated_keys: OutdatedKeys::default(),
        }
    }

    #[cfg(test)]
    pub(crate) fn with_xds(xds: XdsState) -> Self {
        Self {
            xds: RwLock::new(xds),
            ..Self::new()
        }
    }

    pub fn read(&self) -> RwLockReadGuard<'_, XdsState> {
        self.xds.read()
    }

    /// Applies a mesh update and, after releasing the lock, notifies the subscribers.
    pub fn update_mesh(&self, apply: impl FnOnce(&mut Store) -> Changes) {
        let changes = apply(&mut self.xds.write().mesh);
        if !changes.is_empty() {
            self.changed.send_modify(|count| *count += 1);
        }
    }

    /// Updates the service configurations and notifies the subscribers.
    pub fn update_served(
        &self,
        updated: Vec<(NamespacedHostname, Result<route::Service, String>)>,
        removed: &[NamespacedHostname],
    ) {
        let mut xds = self.xds.write();
        for (name, config) in updated {
            match config {
                Ok(mut config) => {
                    if let Some(previous) = xds.served.get(&name) {
                        config.keep_jwt_keys(previous);
                    }
                    xds.rejected.remove(&name);
                    xds.served.insert(name, Arc::new(config));
                }
                Err(reason) => {
                    xds.served.remove(&name);
                    xds.rejected.insert(name, reason);
                }
            }
        }
        for name in removed {
            xds.served.remove(name);
            xds.rejected.remove(name);
        }
        drop(xds);
        self.changed.send_modify(|count| *count += 1);
    }

    /// Replaces the waypoint-wide settings and notifies the subscribers.
    pub fn update_settings(&self, mut settings: Option<Settings>) {
        let mut xds = self.xds.write();
        if let (Some(settings), Some(previous)) = (&mut settings, &xds.settings) {
            l7_rules::authz::jwt::keep_keys(&mut settings.jwt_rules, &previous.jwt_rules);
        }
        xds.settings = settings.map(Arc::new);
        drop(xds);
        self.changed.send_modify(|count| *count += 1);
    }

    /// Updates clusters by resource name. No subscriber depends on them.
    pub fn update_clusters(&self, updated: Vec<(Arc<str>, HostClusters)>, removed: &[String]) {
        let all = &mut self.xds.write().clusters;
        for (name, clusters) in updated {
            all.insert(name, clusters);
        }
        for name in removed {
            all.remove(name);
        }
    }

    /// Replaces the listeners of an ingress gateway and notifies the subscribers.
    pub fn update_listeners(&self, listeners: Option<Listeners>) {
        self.xds.write().listeners = listeners.map(Arc::new);
        self.changed.send_modify(|count| *count += 1);
    }

    /// Updates the routes of an ingress gateway in one step. No subscriber depends on them.
    pub fn update_routes(&self, update: &RouteUpdate) {
        self.xds.write().routes.update(update);
    }

    /// Replaces the client certificate that an ingress gateway presents on new connections to backends.
    pub fn update_backend_certificate(&self, certificate: Option<BackendCertificate>) {
        let parsed = certificate.map(BackendCertificate::parse);
        self.xds.write().backend_certificate = parsed;
    }

    pub fn subscribe(&self) -> watch::Receiver<u64> {
        self.changed.subscribe()
    }

    /// Calls `check` after every change until it succeeds. Returns its last error once `timeout` has expired.
    pub async fn wait_for<T, E>(
        &self,
        timeout: Duration,
        mut check: impl FnMut(&XdsState) -> Result<T, E>,
    ) -> Result<T, E> {
        if let Ok(value) = check(&self.xds.read()) {
            return Ok(value);
        }
        let mut changes = self.subscribe();
        let deadline = Instant::now() + timeout;
        loop {
            // Subscribed before this check, so that no change is missed.
            let error = match check(&self.xds.read()) {
                Ok(value) => return Ok(value),
                Err(error) => error,
            };
            if !matches!(timeout_at(deadline, changes.changed()).await, Ok(Ok(()))) {
                return Err(error);
            }
        }
    }
}

impl Default for SharedState {
    fn default() -> Self {
        Self::new()
    }
}

/// Why this waypoint does not serve a destination. It may be transient: other proxies can receive a new binding before
/// the waypoint does.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum UnservedError {
    #[error("this waypoint's own pod {0} has not been received from the control plane")]
    OwnPodMissing(String),
    #[error("unknown destination address {0}")]
    UnknownAddress(SocketAddr),
    #[error("unknown service {0:?}")]
    UnknownHost(String),
    #[error("{destination} is not bound to waypoint {waypoint}")]
    NotBound {
        destination: String,
        waypoint: String,
    },
    #[error("waypoint settings have not been received from the control plane")]
    SettingsMissing,
    #[error("configuration of service {0} has not been received from the control plane")]
    ServiceConfigMissing(NamespacedHostname),
    #[error("policy {0} has not been received from the control plane")]
    GuardMissing(Arc<str>),
    #[error("service configuration was rejected: {0}")]
    Rejected(String),
    #[error("service {service} has no port {port}")]
    NoPort {
        service: NamespacedHostname,
        port: u16,
    },
}

/// Looks up this waypoint's own pod in the mesh.
pub fn own_workload<'s>(
    mesh: &'s Store,
    local: &LocalInfo,
) -> Result<&'s Arc<Workload>, UnservedError> {
    let mut pods = mesh.local_workloads(&local.namespace, &local.service_account, &local.pod);
    // Pods in different clusters may have the same name.
    let pod = pods.find(|pod| pod.addresses.contains(&local.address));
    pod.ok_or_else(|| UnservedError::OwnPodMissing(format!("{}/{}", local.namespace, local.pod)))
}
