// SPDX-License-Identifier: Apache-2.0
//! Opens the connection for a URL: name resolution, the guard, the proxy and TLS.
//!
//! A direct connection goes to the address that the guard has checked, which prevents DNS rebinding. A proxy resolves
//! the name again, so there the guard covers only what this process can resolve, and the proxy must enforce its own rules.

use std::fmt;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{HOST, PROXY_AUTHORIZATION};
use http::{Request, Uri};
use hyper_util::rt::TokioIo;
use rustls::RootCertStore;
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;

use crate::error::{Error, StepError, timed};
use crate::exchange::{Stream, exchange};
use crate::proxy::{Proxies, Proxy};
use crate::tls;
use crate::url::{bare_host, host_and_port, is_https, port};

/// How long a name is looked up before it is left to the proxy. Behind one, lookups of public names often get no answer.
const PROXIED_LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns why an address must not be connected to, or `None` if it may.
pub type Guard = Box<dyn Fn(IpAddr) -> Option<String> + Send + Sync>;

/// How servers are reached.
pub struct Connector {
    /// Does not apply to the proxy's own address, which the administrator chose.
    pub guard: Guard,
    pub proxies: Proxies,
    /// The CAs that servers and proxies are verified with. `None` for [`crate::system_roots`].
    pub roots: Option<Arc<RootCertStore>>,
    /// Each `host`, `host:port` (as in the URL) or `*` needs no valid certificate. This never applies to a proxy.
    pub insecure_hosts: Vec<String>,
    /// How many addresses of one host are tried.
    pub max_addresses: usize,
    /// The longest wait for a lookup, a connection, a response, or the next part of its body.
    pub timeout: Duration,
    /// Limits the lookups in progress. Each blocks a thread of the runtime until it ends, even after its timeout.
    pub lookups: Option<Arc<Semaphore>>,
    /// Replaces DNS.
    #[cfg(test)]
    pub(crate) hosts: Vec<(&'static str, IpAddr)>,
}

pub(crate) struct Connection<'a> {
    pub(crate) stream: Box<dyn Stream>,
    /// Set if the stream ends at a proxy that forwards plain HTTP, and not at the server.
    pub(crate) forwarding_proxy: Option<&'a Proxy>,
}

impl Connector {
    /// Connects directly to any address. Only for URLs that the administrator chose.
    pub fn direct(timeout: Duration) -> Self {
        Self {
            guard: Box::new(|_| None),
            proxies: Proxies::default(),
            roots: None,
            insecure_hosts: Vec::new(),
            max_addresses: 32,
            timeout,
            lookups: None,
            #[cfg(test)]
            hosts: Vec::new(),
        }
    }

    /// Whether `insecure_hosts` has this host.
    pub fn is_insecure(&self, host_and_port: &str) -> bool {
        let mut hosts = self.insecure_hosts.iter();
        hosts.any(|host| host == "*" || host.eq_ignore_ascii_case(host_and_port))
    }

    pub(crate) async fn connect(&self, url: &Uri) -> Result<Connection<'_>, Error> {
        let host = host_and_port(url);
        let proxy = self.choose_proxy(url).await?;
        let stream = match proxy {
            None => self.connect_directly(url).await?,
            Some(proxy) => Box::pin(self.connect_through(proxy, url))
                .await
                .map_err(|error| Error::Connect {
                    host: host.to_owned(),
                    reason: format!("proxy {}: {error}", host_and_port(&proxy.url)),
                })?,
        };
        if !is_https(url) {
            return Ok(Connection {
                stream,
                forwarding_proxy: proxy,
            });
        }

        let config = if self.is_insecure(host) {
            tls::insecure()
        } else {
            tls::verifying(self.roots.clone())
        };
        let stream = timed(self.timeout, tls::connect(config, url, stream)).await;
        let stream = stream.map_err(|error| Error::Tls {
            host: host.to_owned(),
            reason: error.to_string(),
        })?;

        Ok(Connection {
            stream,
            forwarding_proxy: None,
        })
    }

    /// The proxy for a URL, after the guard has passed all that is known about its host.
    async fn choose_proxy(&self, url: &Uri) -> Result<Option<&Proxy>, Error> {
        let Some(proxy) = self.proxies.for_url(url) else {
            return Ok(None);
        };

        let lookup = timed(PROXIED_LOOKUP_TIMEOUT, self.resolve(url)).await;
        let addresses = lookup.unwrap_or_default();
        let is_exempt = |address: &SocketAddr| self.proxies.exempts(*address);
        if !addresses.is_empty() && addresses.iter().all(is_exempt) {
            return Ok(None);
        }

        // The proxy may pick any of them.
        for address in addresses {
            self.check(url, address)?;
        }
        proxy.as_ref().map(Some).map_err(Error::clone)
    }

    async fn connect_directly(&self, url: &Uri) -> Result<Box<dyn Stream>, Error> {
        let unreachable = |error: StepError| Error::Connect {
            host: host_and_port(url).to_owned(),
            reason: error.to_string(),
        };
        let addresses = timed(self.timeout, self.resolve(url)).await;

        let mut allowed = Vec::new();
        let mut refusal = None;
        for address in addresses.map_err(unreachable)? {
            match self.check(url, address) {
                Ok(()) => allowed.push(address),
                Err(error) => refusal = Some(error),
            }
        }

        match refusal {
            Some(refusal) if allowed.is_empty() => Err(refusal),
            _ => self.dial(allowed).await.map_err(unreachable),
        }
    }

    /// Connects to the proxy, and for an `https` URL opens a tunnel through it (RFC 9110 §9.3.6).
    async fn connect_through(
        &self,
        proxy: &Proxy,
        url: &Uri,
    ) -> Result<Box<dyn Stream>, StepError> {
        let addresses = timed(self.timeout, self.resolve(&proxy.url)).await?;
        let mut stream = self.dial(addresses).await?;
        if is_https(&proxy.url) {
            let config = tls::verifying(self.roots.clone());
            stream = timed(self.timeout, tls::connect(config, &proxy.url, stream)).await?;
        }
        if !is_https(url) {
            return Ok(stream);
        }

        let target = format!("{}:{}", url.host().unwrap_or_default(), port(url));
        let mut request = Request::connect(&target).header(HOST, &target);
        if let Some(credentials) = &proxy.authorization {
            request = request.header(PROXY_AUTHORIZATION, credentials);
        }
        let request = request.body(Bytes::new()).map_err(std::io::Error::other)?;

        let mut tasks = JoinSet::new();
        let response = timed(self.timeout, exchange(stream, request, &mut tasks)).await?;
        if !response.status().is_success() {
            return Err(StepError::TunnelRefused(response.status()));
        }
        let tunnel = timed(self.timeout, hyper::upgrade::on(response)).await?;
        Ok(Box::new(TokioIo::new(tunnel)))
    }

    async fn resolve(&self, url: &Uri) -> std::io::Result<Vec<SocketAddr>> {
        let host = bare_host(url);
        #[cfg(test)]
        if host.parse::<IpAddr>().is_err() {
            let known = self.hosts.iter().filter(|(name, _)| *name == host);
            return Ok(known.map(|(_, ip)| (*ip, port(url)).into()).collect());
        }

        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![(ip, port(url)).into()]);
        }

        let permit = match &self.lookups {
            Some(lookups) => Arc::clone(lookups).acquire_owned().await.ok(),
            None => None,
        };
        let name = (host.to_owned(), port(url));
        let lookup = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            name.to_socket_addrs()
        });
        Ok(lookup.await??.collect())
    }

    fn check(&self, url: &Uri, address: SocketAddr) -> Result<(), Error> {
        match (self.guard)(address.ip()) {
            None => Ok(()),
            Some(reason) => Err(Error::Forbidden {
                host: host_and_port(url).to_owned(),
                reason,
            }),
        }
    }

    async fn dial(&self, addresses: Vec<SocketAddr>) -> Result<Box<dyn Stream>, StepError> {
        let mut failure = StepError::NoAddress;
        for address in addresses.into_iter().take(self.max_addresses) {
            match timed(self.timeout, TcpStream::connect(address)).await {
                Ok(socket) => return Ok(Box::new(socket)),
                Err(error) => failure = error,
            }
        }
        Err(failure)
    }
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector")
            .field("proxies", &self.proxies)
            .finish_non_exhaustive()
    }
}
