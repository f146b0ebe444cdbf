// SPDX-License-Identifier: Apache-2.0
//! Reads the proxies and the configuration of the mesh, and caches them briefly. Blocking.

use std::sync::Arc;
use std::time::Duration;

use serde_json::Value;

use super::cache::Cached;
use super::dumps::{L7Config, ProxyPod, Report};
use super::error::{ApiError, unread};
use super::topology::Topology;
use crate::client::admin::{AdminRequest, Error};
use crate::client::concurrently;
use crate::client::proxies::{Proxies, Proxy, ProxyKind};
use crate::client::ztunnels::{CONFIG_DUMP, Ztunnels};

const MAX_AGE: Duration = Duration::from_secs(10);
/// The resources that the control plane sends to one waypoint or gateway are named "NAME for NAMESPACE/GATEWAY".
const L7_CONFIG: AdminRequest<'_> = AdminRequest::Get("/debug/config_dump?name=%20for%20");

pub(super) struct MeshSource {
    proxies: Proxies,
    namespace: Option<String>,
    mesh: Cached<Result<Arc<Mesh>, ApiError>>,
    l7_config: Cached<Result<Arc<L7Config>, Value>>,
}

pub(super) struct Mesh {
    pub(super) proxies: Vec<ProxyEntry>,
    pub(super) topology: Topology,
    pub(super) unread: Vec<Value>,
}

pub(super) struct ProxyEntry {
    pub(super) proxy: Arc<Proxy>,
    report: Cached<Result<Arc<Report>, Value>>,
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
    pub(super) fn mesh(&self) -> Result<Arc<Mesh>, ApiError> {
        self.mesh.get(MAX_AGE, || Ok(Arc::new(self.read_mesh()?)))
    }

    /// # Errors
    /// An entry for the `unread` list.
    pub(super) fn l7_config(&self) -> Result<Arc<L7Config>, Value> {
        self.l7_config.get(MAX_AGE, || {
            let dump = match self.proxies.uses_cluster() {
                true => self.ztunnels().query_istiod(L7_CONFIG),
                false => Err(Error {
                    target: "L7 policies and routes".to_owned(),
                    cause: "they come from the control plane, which needs a cluster".to_owned(),
                }),
            };
            let dump = dump.map_err(|error| unread(&error))?;
            Ok(Arc::new(L7Config::new(dump)))
        })
    }

    fn read_mesh(&self) -> Result<Mesh, Error> {
        let discovery = self.proxies.discover(self.namespace.as_deref())?;
        let mut errors = discovery.errors;
        let mut topology = Topology::builder();
        // Any ztunnel knows the whole mesh, unless it subscribes on demand.
        let proxies = discovery.proxies.iter();
        for ztunnel in proxies.filter(|proxy| proxy.kind == ProxyKind::Ztunnel) {
            match ztunnel.admin().json(CONFIG_DUMP) {
                Ok(dump) if topology.add(&dump) => break,
                Ok(_) => {}
                Err(error) => errors.push(error),
            }
        }
        let pods = Vec::from_iter(discovery.proxies.iter().map(|proxy| pod_of(proxy)));
        let entries = discovery.proxies.into_iter().map(|proxy| ProxyEntry {
            proxy,
            report: Cached::default(),
        });
        Ok(Mesh {
            proxies: entries.collect(),
            topology: topology.build(&pods),
            unread: errors.iter().map(unread).collect(),
        })
    }
}

/// Reads the proxies' certificates and recent failures. Adds those that do not respond to `failed`.
pub(super) fn reports(
    proxies: &[&ProxyEntry],
    max_age: Duration,
    failed: &mut Vec<Value>,
) -> Vec<Arc<Report>> {
    let results = concurrently(proxies, |entry| {
        entry.report.get(max_age, || {
            let dump = entry.proxy.admin().json(CONFIG_DUMP);
            let dump = dump.map_err(|error| unread(&error))?;
            Ok(Arc::new(Report::new(pod_of(&entry.proxy), dump)))
        })
    });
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
