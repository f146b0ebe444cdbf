// SPDX-License-Identifier: Apache-2.0
//! Resolves the pod and service names that users write in an explain query.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use mesh::workload::HealthStatus;
use mesh::{Service, Workload};

use super::{ExplainContext, ExplainQuery};

/// A part of the query that cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ExplainError {
    #[error(
        "source {0:?}: no such workload; use NAMESPACE/POD, NAMESPACE/deploy/NAME or an address"
    )]
    Source(String),
    #[error("source {0:?} has no address")]
    NoAddress(String),
    #[error(
        "destination {0:?}: no such service or workload; for an external host, use its address"
    )]
    Destination(String),
    #[error("destination {destination:?} needs a port; it has {ports}")]
    Port { destination: String, ports: String },
}

/// Resolves the client workload.
pub(super) fn source(ctx: ExplainContext<'_>, text: &str) -> Result<Arc<Workload>, ExplainError> {
    let found = workload(ctx, text)
        .or_else(|| outside_host(ctx, text))
        .ok_or_else(|| ExplainError::Source(text.to_owned()))?;
    match found.addresses.is_empty() {
        true => Err(ExplainError::NoAddress(text.to_owned())),
        false => Ok(found),
    }
}

/// No hop shows its identity, because it is not in the mesh.
fn outside_host(ctx: ExplainContext<'_>, text: &str) -> Option<Arc<Workload>> {
    let address: IpAddr = text.strip_prefix("outside/")?.parse().ok()?;
    let mut host = Workload::new(
        text,
        "",
        "spiffe://outside/ns/outside/sa/host".parse().ok()?,
    );
    host.addresses = [address].into();
    host.network = ctx.network.into();
    Some(Arc::new(host))
}

fn workload(ctx: ExplainContext<'_>, text: &str) -> Option<Arc<Workload>> {
    if let Ok(ip) = text.parse::<IpAddr>() {
        let found = ctx.store.workload_by_ip(ctx.network, ip.to_canonical());
        return found.cloned();
    }
    if let Some(found) = ctx.store.workload(text) {
        return Some(found.clone());
    }
    let (namespace, name) = text.split_once('/')?;
    let is_named = |workload: &Workload| match name.split_once('/') {
        None => *workload.name == *name || *workload.workload_name == *name,
        Some(("deploy" | "deployment" | "sts" | "statefulset" | "ds" | "daemonset", owner)) => {
            *workload.workload_name == *owner && !workload.addresses.is_empty()
        }
        Some(_) => false,
    };
    // The first by name, so that all ztunnels pick the same pod. Other clusters may have the same names.
    let rank = |pod: &Workload| {
        (
            *pod.cluster_id != *ctx.cluster,
            *pod.name != *name,
            pod.status != HealthStatus::Healthy,
        )
    };
    let all = ctx.store.workloads();
    all.filter(|workload| *workload.namespace == *namespace && is_named(workload))
        .min_by(|a, b| rank(a).cmp(&rank(b)).then_with(|| a.name.cmp(&b.name)))
        .cloned()
}

/// Resolves the address that the client would connect to.
pub(super) fn destination(
    ctx: ExplainContext<'_>,
    query: ExplainQuery<'_>,
    source: &Workload,
) -> Result<SocketAddr, ExplainError> {
    let (text, port) = (query.destination, query.port);
    let port_of = |service: Option<&Service>| {
        let ports: Vec<u16> = service
            .into_iter()
            .flat_map(|service| service.ports.iter().map(|(port, _)| port))
            .collect();
        match (port, &*ports) {
            (Some(port), _) => Ok(port),
            (None, [port]) => Ok(*port),
            (None, ports) => Err(ExplainError::Port {
                destination: text.to_owned(),
                ports: match ports {
                    [] => "no service ports".to_owned(),
                    some => some
                        .iter()
                        .map(u16::to_string)
                        .collect::<Vec<_>>()
                        .join(", "),
                },
            }),
        }
    };
    if let Ok(ip) = text.parse::<IpAddr>() {
        let ip = ip.to_canonical();
        let client = Some(&*source.namespace);
        let service = ctx.store.service_by_vip(ctx.network, ip, client);
        return Ok(SocketAddr::new(ip, port_of(service.map(Arc::as_ref))?));
    }
    let unknown = || ExplainError::Destination(text.to_owned());
    if let Some(service) = service(ctx, text, source) {
        let port = port_of(Some(&*service))?;
        let vips = service.vips.iter().filter(|vip| {
            // Only VIPs on the client's network.
            *vip.network == *source.network
        });
        // A client of a headless service connects to its endpoints.
        let endpoints = ctx.store.endpoints(&service).iter();
        let mut ips = vips
            .map(|vip| vip.address)
            .chain(endpoints.flat_map(|endpoint| endpoint.addresses.iter().copied()));
        return Ok(SocketAddr::new(ips.next().ok_or_else(unknown)?, port));
    }
    let workload = workload(ctx, text).ok_or_else(unknown)?;
    let ip = workload.addresses.first().ok_or_else(unknown)?;
    Ok(SocketAddr::new(*ip, port_of(None)?))
}

/// The destination's name and port, if it may be a host outside the cluster.
pub(super) fn outside_name(query: ExplainQuery<'_>) -> Option<(String, u16)> {
    let host = query.destination.trim_end_matches('.').to_ascii_lowercase();
    let is_service = host.split('.').nth(2) == Some("svc");
    (host.contains('.') && !host.contains('/') && !is_service).then_some((host, query.port?))
}

/// Finds a service by FQDN, by `name.namespace[.svc]`, or by `name` in the client's namespace.
fn service(ctx: ExplainContext<'_>, text: &str, source: &Workload) -> Option<Arc<Service>> {
    let text = text.trim_end_matches('.').to_ascii_lowercase();
    let client = Some(&*source.namespace);
    let mut hosts = mesh::egress::matching_hosts(&text);
    if let Some(found) = hosts.find_map(|host| ctx.store.service_by_host(&host, client)) {
        return Some(found.clone());
    }
    let short = text.strip_suffix(".svc").unwrap_or(&text);
    let (name, namespace) = short.split_once('.').unwrap_or((short, &source.namespace));
    let mut all = ctx.store.services().map(|(service, _)| service);
    // By its host, because a ServiceEntry may have the name of a Service.
    let prefix = format!("{name}.{namespace}.svc.");
    all.find(|service| service.hostname.starts_with(&prefix) && *service.namespace == *namespace)
        .cloned()
}
