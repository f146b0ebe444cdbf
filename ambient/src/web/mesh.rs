// SPDX-License-Identifier: Apache-2.0
//! Reads the proxies and the configuration of the mesh, and caches them. Only the first read blocks.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::cache::Cached;
use super::dumps::{ProxyPod, Report};
use super::error::{ApiError, unread};
use super::topology::Topology;
use crate::client::admin::Error;
use crate::client::concurrently;
use crate::client::proxies::{Proxies, Proxy, ProxyKind};
use crate::client::response::ConfigDump;
use crate::client::ztunnels::{CONFIG_DUMP, Ztunnels};
use crate::gateway_config::{L7_CONFIG, L7Config};
use crate::traffic::{Inventory, Name};

const MAX_AGE: Duration = Duration::from_secs(10);

pub(super) struct MeshSource {
    pub(super) proxies: Proxies,
    namespace: Option<String>,
    mesh: Cached<Result<Arc<Mesh>, ApiError>>,
    l7_config: Cached<Result<Arc<L7Config>, Value>>,
}

pub(super) struct Mesh {
    pub(super) proxies: Vec<ProxyEntry>,
    pub(super) topology: Topology,
    pub(super) inventory: Inventory,
    pub(super) unread: Vec<Value>,
}

pub(super) struct ProxyEntry {
    pub(super) proxy: Arc<Proxy>,
    /// Kept when the mesh is read again.
    report: Arc<Cached<Result<Arc<Report>, Value>>>,
}

impl ProxyEntry {
    pub(super) fn cached_report(&self) -> Result<Arc<Report>, Value> {
        let proxy = Arc::clone(&self.proxy);
        self.report.get(MAX_AGE, move |_| read_report(&proxy))
    }
}

impl MeshSource {
    pub(super) fn new(proxies: Proxies, namespace: Option<String>) -> Self {
        Self {
            proxies,
            namespace,
            mesh: Cached::default(),
            l7_config: Cached::default(),
        }
    }

    pub(super) fn ztunnels(&self) -> &Ztunnels {
        &self.proxies.ztunnels
    }

    /// # Errors
    /// No proxy is found.
    pub(super) fn mesh(self: &Arc<Self>) -> Result<Arc<Mesh>, ApiError> {
        let source = Arc::clone(self);
        self.mesh.get(MAX_AGE, move |earlier| {
            let earlier = earlier.and_then(Result::ok);
            let known = earlier.as_ref().map_or(&[][..], |mesh| &mesh.proxies);
            Ok(Arc::new(source.read_mesh(known)?))
        })
    }

    /// # Errors
    /// An entry for the `unread` list.
    pub(super) fn l7_config(self: &Arc<Self>) -> Result<Arc<L7Config>, Value> {
        let source = Arc::clone(self);
        self.l7_config.get(MAX_AGE, move |_| {
            let dump = match source.proxies.uses_cluster() {
                true => source.ztunnels().query_istiod(L7_CONFIG),
                false => Err(Error {
                    target: "L7 policies and routes".to_owned(),
                    cause: "they come from the control plane, which needs a cluster".to_owned(),
                }),
            };
            let dump = dump.map_err(|error| unread(&error))?;
            Ok(Arc::new(L7Config::new(dump)))
        })
    }

    fn read_mesh(&self, known: &[ProxyEntry]) -> Result<Mesh, Error> {
        let discovery = self.proxies.discover(self.namespace.as_deref())?;
        let mut errors = discovery.errors;
        let mut topology = Topology::builder();
        let mut inventory = Inventory::default();
        let gateways = Vec::from_iter(
            discovery
                .proxies
                .iter()
                .map(|proxy| Name::new(&proxy.workload.0, &proxy.workload.1)),
        );

        // Any ztunnel knows the whole mesh, unless it subscribes on demand.
        let proxies = discovery.proxies.iter();
        for ztunnel in proxies.filter(|proxy| proxy.kind == ProxyKind::Ztunnel) {
            match ztunnel.admin().json::<ConfigDump>(CONFIG_DUMP) {
                Ok(dump) => {
                    inventory = Inventory::from_dump(&dump.mesh, &gateways);
                    if topology.add(dump) {
                        break;
                    }
                }
                Err(error) => errors.push(error),
            }
        }
        let pods = Vec::from_iter(discovery.proxies.iter().map(|proxy| pod_of(proxy)));
        let entries = discovery.proxies.into_iter().map(|proxy| {
            let same = known.iter().find(|entry| Arc::ptr_eq(&entry.proxy, &proxy));
            let report = same.map_or_else(Arc::default, |entry| Arc::clone(&entry.report));
            ProxyEntry { proxy, report }
        });
        Ok(Mesh {
            proxies: entries.collect(),
            inventory,
            topology: topology.build(&pods),
            unread: errors.iter().map(unread).collect(),
        })
    }
}

/// Reads a proxy's certificates and recent failures.
pub(super) fn read_report(proxy: &Proxy) -> Result<Arc<Report>, Value> {
    let admin = proxy.admin();
    let pod = pod_of(proxy);
    let report = match proxy.kind {
        ProxyKind::Ztunnel => admin
            .json(CONFIG_DUMP)
            .map(|state| Report::of_ztunnel(pod, state)),
        ProxyKind::Waypoint | ProxyKind::Gateway => admin
            .json(CONFIG_DUMP)
            .map(|state| Report::of_waypoint(pod, state)),
    };
    report.map(Arc::new).map_err(|error| unread(&error))
}

/// Calls `read` for each proxy. Adds those that do not respond to `failed`.
pub(super) fn reports(
    proxies: &[&ProxyEntry],
    read: fn(&ProxyEntry) -> Result<Arc<Report>, Value>,
    failed: &mut Vec<Value>,
) -> Vec<Arc<Report>> {
    let results = concurrently(proxies, |entry| read(entry));
    let mut reports = Vec::new();
    for result in results {
        match result {
            Ok(report) => reports.push(report),
            Err(error) if failed.contains(&error) => {}
            Err(error) => failed.push(error),
        }
    }
    reports
}

fn pod_of(proxy: &Proxy) -> ProxyPod {
    ProxyPod {
        kind: proxy.kind,
        name: proxy.name(),
        gateway: format!("{}/{}", proxy.namespace, proxy.gateway),
    }
}
