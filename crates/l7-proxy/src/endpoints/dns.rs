// SPDX-License-Identifier: Apache-2.0
//! DNS cache for endpoints that have only a hostname. Uses the resolver of the waypoint's pod.
//!
//! Returns one of a host's addresses, of the preferred IP family if possible. Results are cached for 10 s and failures
//! for 1 s.

use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use ops::quota::{QuotaPermit, SharedQuota};
use proxy_core::host_cache::{Answer, HostCache, is_usable};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::endpoints::{EndpointLocation, PickedEndpoint, ResolvedEndpoint};
use crate::failure::Failure;

/// Fixed TTLs for positive and negative results, because the system resolver reports none.
const CACHE_TTL: Duration = Duration::from_secs(10);
const NEGATIVE_CACHE_TTL: Duration = Duration::from_secs(1);

const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

/// Each lookup blocks a thread, also after its timeout. A worker's runtime has 512, which other work needs too.
const MAX_LOOKUPS: usize = 448;

pub struct DnsCache {
    hosts: HostCache<Arc<str>>,
    /// The lookups in flight, by the namespace of their endpoint.
    lookups: SharedQuota,
}

impl DnsCache {
    pub(crate) fn new(own_namespace: &str) -> Self {
        Self {
            hosts: HostCache::default(),
            lookups: SharedQuota::new(MAX_LOOKUPS, own_namespace),
        }
    }

    /// Resolves a picked endpoint's hostname, if it has one.
    ///
    /// # Errors
    /// The hostname has no usable address. Another endpoint may still work.
    pub(crate) async fn resolve_endpoint(
        &self,
        picked: PickedEndpoint,
        preferred: IpAddr,
    ) -> Result<ResolvedEndpoint, Failure> {
        let namespace = &picked.workload.namespace;
        let address = match &picked.location {
            EndpointLocation::Address(address) | EndpointLocation::OriginalDst(address) => *address,
            EndpointLocation::Hostname(host, port) => {
                self.address(namespace, host, *port, preferred).await?
            }
            // The trailing dot keeps search domains from being applied to a client-supplied name.
            EndpointLocation::ClientHost(host, port) => {
                self.address(namespace, &format!("{host}.").into(), *port, preferred)
                    .await?
            }
        };
        Ok(picked.with_address(address))
    }

    /// All addresses of a host that was resolved recently.
    pub(crate) fn addresses(&self, host: &str) -> Vec<IpAddr> {
        self.hosts.addresses(host)
    }

    async fn address(
        &self,
        namespace: &str,
        host: &Arc<str>,
        port: u16,
        preferred: IpAddr,
    ) -> Result<SocketAddr, Failure> {
        // Boxed: few requests get here, but it would enlarge the future of every request.
        let result = Box::pin(self.resolve(namespace, host, preferred)).await;
        let ip = result.map_err(|error| Failure::Unresolved {
            host: host.clone(),
            error,
        })?;
        Ok(SocketAddr::new(ip, port))
    }

    async fn resolve(
        &self,
        namespace: &str,
        host: &Arc<str>,
        preferred: IpAddr,
    ) -> Result<IpAddr, Arc<str>> {
        let chosen = self
            .hosts
            .resolve(host, preferred, || {
                lookup_entry(host, self.lookups.acquire(namespace, 1))
            })
            .await?;
        chosen.ok_or_else(|| "no usable address".into())
    }
}

async fn lookup_entry(host: &str, permit: Option<QuotaPermit>) -> Answer<Arc<str>> {
    let Some(permit) = permit else {
        // Not cached, because another namespace may need the same host.
        return Answer::new(
            Err("too many DNS lookups are in flight".into()),
            Duration::ZERO,
        );
    };
    let addresses = lookup(host, permit).await;
    let ttl = match &addresses {
        Ok(addresses) if !addresses.is_empty() => CACHE_TTL,
        _ => NEGATIVE_CACHE_TTL,
    };
    Answer::new(addresses, ttl)
}

/// Whether a name may be `service`, `service.namespace` or end in `.svc`, which the pod's search domains complete.
fn is_short(host: &str) -> bool {
    host.matches('.').count() < 2 || host.rsplit('.').next() == Some("svc")
}

async fn lookup(host: &str, permit: QuotaPermit) -> Result<Vec<IpAddr>, Arc<str>> {
    // A wildcard cannot be resolved.
    if host.contains('*') {
        return Err("not a valid hostname".into());
    }
    let host = host.to_owned();
    let lookups = spawn_blocking(move || {
        let _permit = permit;
        let is_absolute = host.ends_with('.') || host.parse::<IpAddr>().is_ok();
        let name = if is_absolute {
            host.clone()
        } else {
            format!("{host}.")
        };
        match (name, 0).to_socket_addrs() {
            Err(_) if !is_absolute && is_short(&host) => (host, 0).to_socket_addrs(),
            result => result,
        }
    });
    let result = timeout(LOOKUP_TIMEOUT, async { lookups.await? }).await;
    let result = result.map_err(|_| format!("DNS lookup timed out after {LOOKUP_TIMEOUT:?}"))?;
    let result = result.map_err(|error| error.to_string())?;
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
        let cache = DnsCache::new("shop");
        for (host, expected) in [
            ("127.0.0.1", "no usable address"),
            ("::ffff:127.0.0.1", "no usable address"),
            ("*.example.com", "not a valid hostname"),
        ] {
            let result = cache.resolve("shop", &host.into(), V4).await;
            assert_eq!(result.unwrap_err().as_ref(), expected, "{host}");
        }
        let result = cache.resolve("shop", &"192.0.2.7".into(), V4).await;
        assert_eq!(result, Ok([192, 0, 2, 7].into()));
    }
}
