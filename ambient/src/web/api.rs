// SPDX-License-Identifier: Apache-2.0
//! The routes under `/api/`. They block, so each runs on a thread, and their number is limited.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use serde_json::{Value, json};
use tokio::sync::Semaphore;

use super::cache::Cached;
use super::error::ApiError;
use super::live::Live;
use super::mesh::{MeshSource, ProxyEntry, read_report, reports};
use super::sampler::{Sampler, unix_milliseconds};
use super::{denials, explain, workload};
use crate::commands::{Scope, check};
use crate::json::extended;
use crate::traffic::Name;

/// For the graph, and separately for the other routes, so that a slow check does not stop the graph.
const MAX_CONCURRENT_REQUESTS: usize = 4;
const QUEUE_TIMEOUT: Duration = Duration::from_secs(30);
/// Encoded again for a proxy's admin port, the query must fit in 8 KiB.
const MAX_QUERY_SIZE: usize = 2048;
const CHECK_MAX_AGE: Duration = Duration::from_secs(10);
const DENIALS_MAX_AGE: Duration = Duration::from_secs(3);
/// The most proxies that are asked for a workload's certificates.
const MAX_CERTIFICATE_HOLDERS: usize = 16;

type Query = [(String, String)];
type Handler = fn(&Api, &Query) -> Result<Bytes, ApiError>;

pub(super) struct Api {
    source: Arc<MeshSource>,
    sampler: Arc<Sampler>,
    live: Live,
    check: Cached<Bytes>,
    denials: Cached<Result<Bytes, ApiError>>,
    graph_permits: Arc<Semaphore>,
    query_permits: Arc<Semaphore>,
}

impl Api {
    pub(super) fn new(source: MeshSource) -> Arc<Self> {
        let source = Arc::new(source);
        Arc::new(Self {
            sampler: Sampler::start(Arc::clone(&source)),
            source,
            live: Live::default(),
            check: Cached::default(),
            denials: Cached::default(),
            graph_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
            query_permits: Arc::new(Semaphore::new(MAX_CONCURRENT_REQUESTS)),
        })
    }

    /// Returns the JSON body.
    pub(super) async fn get(self: &Arc<Self>, path: &str, query: &str) -> Result<Bytes, ApiError> {
        let (handler, permits): (Handler, _) = match path {
            "/api/graph" => (Self::graph, &self.graph_permits),
            "/api/overview" => (Self::overview, &self.graph_permits),
            "/api/live" => (Self::live, &self.graph_permits),
            "/api/about" => (Self::about, &self.query_permits),
            "/api/workload" => (Self::workload, &self.query_permits),
            "/api/check" => (Self::check, &self.query_permits),
            "/api/denials" => (Self::denials, &self.query_permits),
            "/api/explain" => (Self::explain, &self.query_permits),
            _ => return Err(ApiError::new(StatusCode::NOT_FOUND, "no such page")),
        };
        if query.len() > MAX_QUERY_SIZE {
            let message = format!("the query is longer than {MAX_QUERY_SIZE} bytes");
            return Err(ApiError::bad_request(message));
        }
        let query = Vec::from_iter(form_urlencoded::parse(query.as_bytes()).into_owned());
        let permit = tokio::time::timeout(QUEUE_TIMEOUT, Arc::clone(permits).acquire_owned());
        let Ok(Ok(permit)) = permit.await else {
            let message = "earlier requests are still waiting for the mesh";
            return Err(ApiError::new(StatusCode::SERVICE_UNAVAILABLE, message));
        };
        let api = Arc::clone(self);
        // The thread holds the permit, because it runs on if the browser disconnects.
        let response = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            handler(&api, &query)
        });
        let panicked = |_| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal error");
        response.await.map_err(panicked)?
    }

    fn graph(&self, _: &Query) -> Result<Bytes, ApiError> {
        Ok(self.sampler.latest()?.body.clone())
    }

    fn about(&self, _: &Query) -> Result<Bytes, ApiError> {
        let context = self
            .source
            .proxies
            .uses_cluster()
            .then(|| self.source.ztunnels().cluster.title().ok());
        Ok(body(&json!({"context": context})))
    }

    fn overview(&self, query: &Query) -> Result<Bytes, ApiError> {
        let namespace = value(query, "namespace").unwrap_or_default();
        let latest = self.sampler.latest()?;
        let hosts = latest
            .external_hosts
            .iter()
            .filter(|host| namespace.is_empty() || host.namespace == namespace);
        let page = json!({
            "rows": latest.overview(namespace),
            "externalHosts": Vec::from_iter(hosts),
            "history": self.sampler.history(&Name::new(namespace, "")),
        });
        Ok(body(&latest.with_status(page, &latest.unread)))
    }

    fn live(&self, query: &Query) -> Result<Bytes, ApiError> {
        Ok(body(
            &self
                .live
                .events(value(query, "resource"), &*self.source.mesh()?)?,
        ))
    }

    fn workload(&self, query: &Query) -> Result<Bytes, ApiError> {
        let required = |key| {
            value(query, key).ok_or_else(|| ApiError::bad_request(format!("{key} is required")))
        };
        let (namespace, name) = (required("namespace")?, required("name")?);
        let latest = self.sampler.latest()?;
        let mesh = &latest.mesh;
        let node = mesh.topology.workload(namespace, name).ok_or_else(|| {
            let message = format!("there is no workload {namespace}/{name}");
            ApiError::new(StatusCode::NOT_FOUND, message)
        })?;
        let mut unread = latest.unread.clone();
        let l7 = self.source.l7_config().unwrap_or_else(|error| {
            unread.push(error);
            Arc::default()
        });
        let holders = mesh.proxies.iter().filter(|entry| {
            let proxy = &entry.proxy;
            let mut pods = node.pods.iter().filter(|pod| pod.in_mesh);
            pods.any(|pod| match (&node.gateway, proxy.gateway.is_empty()) {
                (Some(_), _) => proxy.namespace == node.namespace && proxy.pod == pod.name,
                // A ztunnel that was given by address has no node.
                (None, is_ztunnel) => is_ztunnel && ["", &pod.node].contains(&&*proxy.node),
            })
        });
        let holders = Vec::from_iter(holders.take(MAX_CERTIFICATE_HOLDERS));
        let reports = reports(&holders, ProxyEntry::cached_report, &mut unread);
        let page = workload::page(node, &mesh.topology, &latest.graph, &l7, &reports);
        let page = extended(
            page,
            json!({"history": self.sampler.history(&Name::new(namespace, name))}),
        );
        Ok(body(&latest.with_status(page, &unread)))
    }

    fn check(&self, _: &Query) -> Result<Bytes, ApiError> {
        let source = Arc::clone(&self.source);
        let read = move |_| {
            let start = json!({"readAt": unix_milliseconds()});
            body(&extended(
                start,
                check::json(&check::findings(source.ztunnels(), &Scope::default())),
            ))
        };
        Ok(self.check.get(CHECK_MAX_AGE, read))
    }

    fn denials(&self, _: &Query) -> Result<Bytes, ApiError> {
        let source = Arc::clone(&self.source);
        let read = move |_| Self::read_denials(&source);
        self.denials.get(DENIALS_MAX_AGE, read)
    }

    fn read_denials(source: &Arc<MeshSource>) -> Result<Bytes, ApiError> {
        let mesh = source.mesh()?;
        let mut unread = mesh.unread.clone();
        let proxies = Vec::from_iter(&mesh.proxies);
        let reports = reports(&proxies, |entry| read_report(&entry.proxy), &mut unread);
        let denials = denials::list(&reports, &mesh.topology);
        Ok(body(
            &json!({"denials": denials, "unread": unread, "readAt": unix_milliseconds()}),
        ))
    }

    fn explain(&self, query: &Query) -> Result<Bytes, ApiError> {
        Ok(body(&explain::respond(query, &self.source.proxies)?))
    }
}

fn body(value: &Value) -> Bytes {
    value.to_string().into()
}

fn value<'q>(query: &'q Query, key: &str) -> Option<&'q str> {
    query
        .iter()
        .find(|(name, value)| name == key && !value.is_empty())
        .map(|(_, value)| value.as_str())
}
