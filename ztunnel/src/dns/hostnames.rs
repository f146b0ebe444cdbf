// SPDX-License-Identifier: Apache-2.0
//! On-demand DNS resolution and cache for endpoints that have only a host name.
//!
//! Queries the upstream servers from inside the client pod and prefers the client's address family. Answers are cached
//! for their TTL, negative answers for 1 s. Errors are not cached.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh::Workload;
use ops::metrics::Metrics;
use proxy_core::host_cache::{Answer, HostCache, is_usable};
use proxy_core::telemetry::WorkloadLabels;

use super::message::{self, Family, Query, Rcode};
use super::upstreams::{SocketContext, Upstreams};
use crate::config::Ipv6;

/// Minimum and maximum cache lifetime; the answer's TTL is clamped to this range.
const TTL_RANGE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3600));
/// Cache lifetime of an answer without addresses.
const NEGATIVE_TTL: Duration = Duration::from_secs(1);

/// Why a host has no address to connect to.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum HostError {
    #[error("it is not a valid host name")]
    InvalidName,
    #[error("it has no address")]
    NoAddress,
    #[error("it can't be resolved: {0}")]
    Upstream(Arc<str>),
    #[error("it was not resolved")]
    NotResolved,
}

pub(crate) struct HostResolver {
    upstreams: Arc<Upstreams>,
    ipv6: Ipv6,
    metrics: Metrics,
    hosts: HostCache<HostError>,
}

impl HostResolver {
    pub(crate) fn new(upstreams: Arc<Upstreams>, ipv6: Ipv6, metrics: Metrics) -> Self {
        metrics.describe(
            "istio_on_demand_dns_total",
            "The total number of connections whose endpoint was found by DNS (unstable)",
        );
        Self {
            upstreams,
            ipv6,
            metrics,
            hosts: HostCache::default(),
        }
    }

    /// Resolves `host` for a connection from `source` whose original destination is `original`.
    ///
    /// # Errors
    /// The name is invalid, has no usable address, or the lookup failed.
    pub(crate) async fn resolve(
        &self,
        sockets: SocketContext<'_>,
        source: &Workload,
        host: &Arc<str>,
        original: IpAddr,
    ) -> Result<IpAddr, HostError> {
        self.count(source, host);
        let lookup = || self.query_upstream(sockets, host);
        let address = self.hosts.resolve(host, original, lookup).await?;
        address.ok_or(HostError::NoAddress)
    }

    /// All addresses of a host that was resolved recently.
    pub(crate) fn addresses(&self, host: &str) -> Vec<IpAddr> {
        self.hosts.addresses(host)
    }

    /// Resolves `host` for a connection of ztunnel itself. Prefers IPv4.
    pub(crate) async fn resolve_own(
        &self,
        sockets: SocketContext<'_>,
        host: &str,
    ) -> Result<IpAddr, HostError> {
        let lookup = || self.query_upstream(sockets, host);
        let family = std::net::Ipv4Addr::UNSPECIFIED.into();
        let address = self.hosts.resolve(&host.into(), family, lookup).await?;
        address.ok_or(HostError::NoAddress)
    }

    /// Queries both families concurrently.
    async fn query_upstream(&self, sockets: SocketContext<'_>, host: &str) -> Answer<HostError> {
        let v4 = self.query_family(sockets, host, Family::V4);
        let v6 = async {
            match self.ipv6 {
                Ipv6::Enabled => self.query_family(sockets, host, Family::V6).await,
                Ipv6::Disabled => Ok(Vec::new()),
            }
        };
        let (v4, v6) = tokio::join!(v4, v6);
        let records = match (v4, v6) {
            // The query for one family may fail while the other returns addresses.
            (Ok(v4), Ok(v6)) => [v4, v6].concat(),
            (Ok(records), Err(_)) | (Err(_), Ok(records)) if !records.is_empty() => records,
            (Err(error), _) | (_, Err(error)) => return Answer::new(Err(error), Duration::ZERO),
        };
        let ttl = records.iter().map(|(_, ttl)| *ttl).min();
        let ttl = ttl.map_or(NEGATIVE_TTL, |ttl| ttl.clamp(TTL_RANGE.0, TTL_RANGE.1));
        let addresses = records.into_iter().map(|(ip, _)| ip).filter(is_usable);
        Answer::new(Ok(addresses.collect()), ttl)
    }

    async fn query_family(
        &self,
        sockets: SocketContext<'_>,
        host: &str,
        family: Family,
    ) -> Result<Vec<(IpAddr, Duration)>, HostError> {
        // A wildcard is not a resolvable name.
        let host = Some(host).filter(|host| !host.contains('*'));
        let query = host.and_then(|host| Query::for_host(host, family.record_type()));
        let query = query.ok_or(HostError::InvalidName)?;
        let response = self.upstreams.query_untruncated(sockets, &query).await;
        let response = response.map_err(|error| HostError::Upstream(error.to_string().into()))?;
        match message::rcode_of(&response) {
            Rcode::NO_ERROR => Ok(message::records_in(&response, family)),
            Rcode::NAME_ERROR => Ok(Vec::new()),
            other => Err(HostError::Upstream(
                format!("the server answered {}", other.name()).into(),
            )),
        }
    }

    fn count(&self, source: &Workload, host: &str) {
        let source = WorkloadLabels::from_workload(source).with_principal(source.identity.clone());
        let labels: Vec<_> = source.as_source().chain([("hostname", host)]).collect();
        self.metrics
            .counter("istio_on_demand_dns_total", &labels)
            .increment(1);
    }
}

#[cfg(test)]
mod tests;
