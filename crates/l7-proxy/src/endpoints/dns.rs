// SPDX-License-Identifier: Apache-2.0
//! DNS cache for endpoints that have only a hostname. Uses the resolver of the waypoint's pod.
//!
//! Returns one of a host's addresses, of the preferred IP family if possible. Results are cached for 10 s and failures
//! for 1 s. Concurrent lookups of a host share one query. The cache holds at most [`MAX_HOSTS`] hosts.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use rand::seq::IndexedRandom as _;
use tokio::net::lookup_host;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout};

use crate::endpoints::{EndpointLocation, PickedEndpoint, ResolvedEndpoint};
use crate::failure::Failure;

const MAX_HOSTS: usize = 4096;

/// Fixed TTLs for positive and negative results, because the system resolver reports none.
const CACHE_TTL: Duration = Duration::from_secs(10);
const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(1);

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct DnsCache(Mutex<HashMap<Arc<str>, Arc<OnceCell<CacheEntry>>>>);

#[derive(Debug, Clone)]
struct CacheEntry {
    addresses: Result<Arc<[IpAddr]>, Arc<str>>,
    expires: Instant,
}

impl DnsCache {
    /// Resolves a picked endpoint's hostname, if it has one.
    ///
    /// # Errors
    /// The hostname has no usable address. Another endpoint may still work.
    pub(crate) async fn resolve_endpoint(
        &self,
        picked: PickedEndpoint,
        preferred: IpAddr,
    ) -> Result<ResolvedEndpoint, Failure> {
        let address = match &picked.location {
            EndpointLocation::Address(address) | EndpointLocation::OriginalDst(address) => *address,
            EndpointLocation::Hostname(host, port) => self.address(host, *port, preferred).await?,
            // The trailing dot keeps search domains from being applied to a client-supplied name.
            EndpointLocation::ClientHost(host, port) => {
                self.address(&format!("{host}.").into(), *port, preferred)
                    .await?
            }
        };
        Ok(picked.with_address(address))
    }

    async fn address(
        &self,
        host: &Arc<str>,
        port: u16,
        preferred: IpAddr,
    ) -> Result<SocketAddr, Failure> {
        let result = self.resolve(host, preferred).await;
        let ip = result.map_err(|error| Failure::Unresolved {
            host: host.clone(),
            error,
        })?;
        Ok(SocketAddr::new(ip, port))
    }

    async fn resolve(&self, host: &Arc<str>, preferred: IpAddr) -> Result<IpAddr, Arc<str>> {
        let cell = self.cell(host);
        let entry = cell.get_or_init(|| lookup_entry(host)).await;
        let all = entry.addresses.as_ref().map_err(Arc::clone)?;
        let same_family = all.iter().filter(|ip| ip.is_ipv4() == preferred.is_ipv4());
        let same_family: Vec<_> = same_family.copied().collect();
        let rng = &mut rand::rng();
        let chosen = same_family.choose(rng).or_else(|| all.choose(rng)).copied();
        chosen.ok_or_else(|| "no usable address".into())
    }

    /// Returns the host's cache cell, which is empty until the lookup completes.
    fn cell(&self, host: &Arc<str>) -> Arc<OnceCell<CacheEntry>> {
        let now = Instant::now();
        let is_fresh =
            |cell: &OnceCell<CacheEntry>| cell.get().is_none_or(|entry| now < entry.expires);
        let mut hosts = self.0.lock();
        if let Some(cell) = hosts.get(host).filter(|cell| is_fresh(cell)) {
            return Arc::clone(cell);
        }
        if hosts.len() >= MAX_HOSTS {
            hosts.retain(|_, cell| is_fresh(cell));
            // Evicted hosts are resolved again on their next use.
            if hosts.len() >= MAX_HOSTS {
                hosts.clear();
            }
        }
        let cell = Arc::default();
        hosts.insert(Arc::clone(host), Arc::clone(&cell));
        cell
    }
}

async fn lookup_entry(host: &str) -> CacheEntry {
    let addresses = lookup(host).await;
    let ttl = match &addresses {
        Ok(addresses) if !addresses.is_empty() => CACHE_TTL,
        _ => NEGATIVE_CACHE_TTL,
    };
    CacheEntry {
        addresses,
        expires: Instant::now() + ttl,
    }
}

/// Whether a name may be `service`, `service.namespace` or end in `.svc`, which the pod's search domains complete.
fn is_short(host: &str) -> bool {
    host.matches('.').count() < 2 || host.rsplit('.').next() == Some("svc")
}

async fn lookup(host: &str) -> Result<Arc<[IpAddr]>, Arc<str>> {
    // A wildcard cannot be resolved.
    if host.contains('*') {
        return Err("not a valid hostname".into());
    }
    let lookups = async {
        let is_absolute = host.ends_with('.') || host.parse::<IpAddr>().is_ok();
        let name = if is_absolute {
            host.to_owned()
        } else {
            format!("{host}.")
        };
        match lookup_host((name, 0)).await {
            Err(_) if !is_absolute && is_short(host) => lookup_host((host.to_owned(), 0)).await,
            result => result,
        }
    };
    let result = timeout(LOOKUP_TIMEOUT, lookups).await;
    let result = result.map_err(|_| format!("DNS lookup timed out after {LOOKUP_TIMEOUT:?}"))?;
    let result = result.map_err(|error| error.to_string())?;
    // A hostname must never lead to this pod's own ports.
    let is_usable = |ip: &IpAddr| !(ip.is_loopback() || ip.is_unspecified() || ip.is_multicast());
    Ok(result
        .map(|address| address.ip().to_canonical())
        .filter(is_usable)
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    const V4: IpAddr = IpAddr::V4(std::net::Ipv4Addr::LOCALHOST);

    #[tokio::test]
    async fn loopback_and_wildcard_hosts_are_rejected() {
        let cache = DnsCache::default();
        for (host, expected) in [
            ("127.0.0.1", "no usable address"),
            ("::ffff:127.0.0.1", "no usable address"),
            ("*.example.com", "not a valid hostname"),
        ] {
            let result = cache.resolve(&host.into(), V4).await;
            assert_eq!(result.unwrap_err().as_ref(), expected, "{host}");
        }
        let result = cache.resolve(&"192.0.2.7".into(), V4).await;
        assert_eq!(result, Ok([192, 0, 2, 7].into()));
    }

    #[tokio::test(start_paused = true)]
    async fn results_are_cached_until_the_ttl_expires() {
        let cache = DnsCache::default();
        let host: Arc<str> = "192.0.2.7".into();
        let first = cache.cell(&host);
        cache.resolve(&host, V4).await.unwrap();
        assert!(Arc::ptr_eq(&first, &cache.cell(&host)));
        tokio::time::advance(CACHE_TTL).await;
        assert!(!Arc::ptr_eq(&first, &cache.cell(&host)));
    }

    #[test]
    fn cache_size_is_bounded() {
        let cache = DnsCache::default();
        for number in 0..=MAX_HOSTS {
            cache.cell(&format!("host-{number}").into());
        }
        assert!(cache.0.lock().len() <= MAX_HOSTS);
    }
}
