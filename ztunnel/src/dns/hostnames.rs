// SPDX-License-Identifier: Apache-2.0
//! On-demand DNS resolution and cache for endpoints that have only a host name.
//!
//! Queries the upstream servers from inside the client pod and prefers the client's address family. Answers are cached
//! for their TTL, negative answers for 1 s. Concurrent lookups of one host share a query. The cache holds at most
//! [`MAX_HOSTS`] hosts.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use mesh::Workload;
use ops::metrics::Metrics;
use parking_lot::Mutex;
use rand::Rng;
use rand::seq::IndexedRandom as _;
use tokio::sync::watch;
use tokio::time::Instant;

use super::answer::Transport;
use super::message::{self, Family, Query, Rcode};
use super::upstreams::{SocketContext, UpstreamError, Upstreams};
use crate::config::Ipv6;

const MAX_HOSTS: usize = 4096;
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
    hosts: Mutex<HashMap<Arc<str>, CacheEntry>>,
}

enum CacheEntry {
    Resolved(CachedAnswer),
    /// A lookup is in flight and sends its error here. If the channel closes without one, the lookup succeeded or was
    /// cancelled.
    Pending(watch::Receiver<Option<HostError>>),
}

#[derive(Clone)]
struct CachedAnswer {
    addresses: Arc<[IpAddr]>,
    expires: Instant,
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
            hosts: Mutex::default(),
        }
    }

    /// Resolves `host` for a connection from `source` whose original destination is `original`.
    ///
    /// # Errors
    /// The name is invalid, has no usable address, or the lookup failed.
    pub(crate) async fn resolve(
        &self,
        options: SocketContext<'_>,
        source: &Workload,
        host: &Arc<str>,
        original: IpAddr,
    ) -> Result<IpAddr, HostError> {
        self.count(source, host);
        let answer = self.lookup(options, host).await?;
        choose(&answer, original, &mut rand::rng()).ok_or(HostError::NoAddress)
    }

    async fn lookup(
        &self,
        options: SocketContext<'_>,
        host: &Arc<str>,
    ) -> Result<Arc<[IpAddr]>, HostError> {
        loop {
            let channel = {
                let mut hosts = self.hosts.lock();
                match hosts.get(host) {
                    Some(CacheEntry::Resolved(answer)) if Instant::now() < answer.expires => {
                        return Ok(answer.addresses.clone());
                    }
                    Some(CacheEntry::Pending(receiver)) => Err(receiver.clone()),
                    Some(CacheEntry::Resolved(_)) | None => {
                        evict_if_full(&mut hosts);
                        let (sender, receiver) = watch::channel(None);
                        hosts.insert(host.clone(), CacheEntry::Pending(receiver));
                        Ok(sender)
                    }
                }
            };
            match channel {
                Err(mut receiver) => {
                    while receiver.changed().await.is_ok() {}
                    if let Some(error) = receiver.borrow().clone() {
                        return Err(error);
                    }
                }
                Ok(sender) => {
                    let mut guard = PendingGuard {
                        resolver: self,
                        host,
                        answer: None,
                    };
                    let answer = self.query_upstream(options, host).await;
                    match &answer {
                        Ok(answer) => guard.answer = Some(answer.clone()),
                        Err(error) => {
                            sender.send_replace(Some(error.clone()));
                        }
                    }
                    // Update the cache entry before the waiters wake up and read it.
                    drop(guard);
                    return answer.map(|answer| answer.addresses);
                }
            }
        }
    }

    /// Queries both families concurrently, falling back to TCP for a truncated UDP response.
    async fn query_upstream(
        &self,
        options: SocketContext<'_>,
        host: &str,
    ) -> Result<CachedAnswer, HostError> {
        let v4 = self.query_family(options, host, Family::V4);
        let v6 = async {
            match self.ipv6 {
                Ipv6::Enabled => self.query_family(options, host, Family::V6).await,
                Ipv6::Disabled => Ok(Vec::new()),
            }
        };
        let (v4, v6) = tokio::join!(v4, v6);
        let records = match (v4, v6) {
            // The query for one family may fail while the other returns addresses.
            (Ok(v4), Ok(v6)) => [v4, v6].concat(),
            (Ok(records), Err(_)) | (Err(_), Ok(records)) if !records.is_empty() => records,
            (Err(error), _) | (_, Err(error)) => return Err(error),
        };
        let usable = |(ip, _): &(IpAddr, Duration)| {
            !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast())
        };
        let ttl = records.iter().map(|(_, ttl)| *ttl).min();
        let ttl = ttl.map_or(NEGATIVE_TTL, |ttl| ttl.clamp(TTL_RANGE.0, TTL_RANGE.1));
        Ok(CachedAnswer {
            addresses: records
                .iter()
                .filter(|record| usable(record))
                .map(|(ip, _)| *ip)
                .collect(),
            expires: Instant::now() + ttl,
        })
    }

    async fn query_family(
        &self,
        options: SocketContext<'_>,
        host: &str,
        family: Family,
    ) -> Result<Vec<(IpAddr, Duration)>, HostError> {
        // A wildcard is not a resolvable name.
        let host = Some(host).filter(|host| !host.contains('*'));
        let query = host.and_then(|host| Query::for_host(host, family.record_type()));
        let query = query.ok_or(HostError::InvalidName)?;
        let upstream = |error: UpstreamError| HostError::Upstream(error.to_string().into());
        let send = |transport| self.upstreams.query(options, &query, transport);
        let mut response = send(Transport::Udp).await.map_err(upstream)?;
        if message::is_truncated(&response) {
            response = send(Transport::Tcp).await.map_err(upstream)?;
        }
        match message::rcode_of(&response) {
            Rcode::NO_ERROR => Ok(message::records_in(&response, family)),
            Rcode::NAME_ERROR => Ok(Vec::new()),
            other => Err(HostError::Upstream(
                format!("the server answered {}", other.name()).into(),
            )),
        }
    }

    fn count(&self, source: &Workload, host: &str) {
        let or_unknown = |text: &Arc<str>| {
            if text.is_empty() {
                "unknown".to_owned()
            } else {
                text.to_string()
            }
        };
        let labels = [
            ("source_workload", or_unknown(&source.workload_name)),
            (
                "source_canonical_service",
                or_unknown(&source.canonical_name),
            ),
            (
                "source_canonical_revision",
                or_unknown(&source.canonical_revision),
            ),
            ("source_workload_namespace", or_unknown(&source.namespace)),
            ("source_principal", source.identity.to_string()),
            ("source_app", or_unknown(&source.canonical_name)),
            ("source_version", or_unknown(&source.canonical_revision)),
            ("source_cluster", or_unknown(&source.cluster_id)),
            ("hostname", host.to_owned()),
        ];
        let labels = labels
            .each_ref()
            .map(|(name, value)| (*name, value.as_str()));
        self.metrics
            .counter("istio_on_demand_dns_total", &labels)
            .increment(1);
    }
}

/// On drop, caches the result or removes the pending entry, even if the lookup is cancelled.
struct PendingGuard<'a> {
    resolver: &'a HostResolver,
    host: &'a Arc<str>,
    answer: Option<CachedAnswer>,
}

impl Drop for PendingGuard<'_> {
    fn drop(&mut self) {
        let mut hosts = self.resolver.hosts.lock();
        match self.answer.take() {
            Some(answer) => {
                hosts.insert(self.host.clone(), CacheEntry::Resolved(answer));
            }
            None => {
                hosts.remove(self.host);
            }
        }
    }
}

/// If the cache is full, evicts expired entries, then those that expire soonest.
fn evict_if_full(hosts: &mut HashMap<Arc<str>, CacheEntry>) {
    if hosts.len() < MAX_HOSTS {
        return;
    }
    let now = Instant::now();
    hosts.retain(|_, host| !matches!(host, CacheEntry::Resolved(answer) if answer.expires <= now));
    if hosts.len() < MAX_HOSTS {
        return;
    }
    let expiry = |host: &CacheEntry| match host {
        CacheEntry::Resolved(answer) => Some(answer.expires),
        CacheEntry::Pending(_) => None,
    };
    let mut resolved: Vec<_> = hosts
        .iter()
        .filter_map(|(name, host)| Some((expiry(host)?, name.clone())))
        .collect();
    resolved.sort_unstable();
    for (_, name) in resolved.into_iter().take(MAX_HOSTS / 8) {
        hosts.remove(&name);
    }
}

/// Picks a random address, of the client's family if there is one.
fn choose(addresses: &[IpAddr], original: IpAddr, rng: &mut impl Rng) -> Option<IpAddr> {
    let same_family = addresses
        .iter()
        .filter(|ip| ip.is_ipv4() == original.is_ipv4());
    let same_family: Vec<IpAddr> = same_family.copied().collect();
    same_family
        .choose(rng)
        .or_else(|| addresses.choose(rng))
        .copied()
}

#[cfg(test)]
mod tests;
