// SPDX-License-Identifier: Apache-2.0
//! Chooses the forward proxy for a URL from `HTTP_PROXY`, `HTTPS_PROXY` and `NO_PROXY`. No I/O.
//!
//! The syntax is that of Go's `httpproxy`, which Istio uses. In addition, hosts of the cluster are never proxied, and the
//! ranges in `NO_PROXY` also apply to the addresses that a name resolves to.

use std::net::{IpAddr, SocketAddr};

use http::{HeaderValue, Uri};
use ipnet::IpNet;
use ops::env_vars::{Reader, Variable, split_list, variable};

use crate::error::Error;
use crate::url::{self, bare_host, host_and_port, is_https, port};

/// For the table of a program that calls [`Proxies::read`].
pub const HTTP_PROXY: Variable = variable(
    "HTTP_PROXY",
    "",
    "Forward proxy for http:// URLs outside the cluster, such as http://user:password@proxy:3128; also read as http_proxy",
);
/// See [`HTTP_PROXY`].
pub const HTTPS_PROXY: Variable = variable(
    "HTTPS_PROXY",
    "",
    "Forward proxy for https:// URLs outside the cluster; also read as https_proxy",
);
/// See [`HTTP_PROXY`].
pub const NO_PROXY: Variable = variable(
    "NO_PROXY",
    "",
    "Domains, addresses and CIDRs that are reached without a proxy, separated by commas, or *; also read as no_proxy",
);

/// The proxy settings of a process. The default has no proxy.
#[derive(Debug, Clone, Default)]
pub struct Proxies {
    http: Option<Result<Proxy, Error>>,
    https: Option<Result<Proxy, Error>>,
    exemptions: Vec<Exemption>,
}

#[derive(Debug, Clone)]
pub(crate) struct Proxy {
    /// Without user information.
    pub(crate) url: Uri,
    /// Marked as sensitive, so that `Debug` hides it.
    pub(crate) authorization: Option<HeaderValue>,
}

/// An entry of `NO_PROXY`.
#[derive(Debug, Clone)]
struct Exemption {
    hosts: Hosts,
    /// `None` for all ports.
    port: Option<u16>,
}

#[derive(Debug, Clone)]
enum Hosts {
    All,
    Range(IpNet),
    /// This name and those below it. With a leading dot, only those below it.
    Domain(String),
}

impl Proxies {
    /// Reads the variables. The upper-case name wins.
    ///
    /// An invalid proxy fails the requests that need it, not the start: these variables are often set for all pods of a
    /// cluster, including those that send no such request.
    pub fn read(reader: &mut Reader<'_>) -> Self {
        let mut proxy = |name: &'static str| {
            let text = either_case(name, |name| reader.secret(name))?;
            Some(Proxy::parse(text.trim()).ok_or(Error::InvalidProxy(name)))
        };
        let http = proxy(HTTP_PROXY.name);
        let https = proxy(HTTPS_PROXY.name);

        let exemptions = either_case(NO_PROXY.name, |name| reader.text(name)).unwrap_or_default();
        Self {
            http,
            https,
            exemptions: split_list(&exemptions).map(Exemption::parse).collect(),
        }
    }

    /// The proxy for a URL, unless its host is exempt by name.
    pub(crate) fn for_url(&self, url: &Uri) -> Option<&Result<Proxy, Error>> {
        let proxy = if is_https(url) {
            &self.https
        } else {
            &self.http
        };
        let proxy = proxy.as_ref()?;

        let name = bare_host(url).trim_end_matches('.').to_ascii_lowercase();
        let is_exempt = match bare_host(url).parse::<IpAddr>() {
            Ok(ip) => self.exempts(SocketAddr::new(ip, port(url))),
            Err(_) => {
                let mut hosts = self.exempt_hosts(port(url));
                is_local_name(&name) || hosts.any(|hosts| hosts.has_name(&name))
            }
        };
        (!is_exempt).then_some(proxy)
    }

    /// Whether an address is reached directly. Those of this host and its link would mean something else to a proxy.
    pub(crate) fn exempts(&self, address: SocketAddr) -> bool {
        let ip = address.ip().to_canonical();
        let is_link_local = match ip {
            IpAddr::V4(ip) => ip.is_link_local(),
            IpAddr::V6(ip) => ip.is_unicast_link_local(),
        };

        let mut hosts = self.exempt_hosts(address.port());
        ip.is_loopback() || ip.is_unspecified() || is_link_local || hosts.any(|hosts| hosts.has(ip))
    }

    fn exempt_hosts(&self, port: u16) -> impl Iterator<Item = &Hosts> {
        let entries = self.exemptions.iter();
        entries
            .filter(move |entry| entry.port.is_none_or(|only| only == port))
            .map(|entry| &entry.hosts)
    }
}

fn either_case(name: &str, mut read: impl FnMut(&str) -> Option<String>) -> Option<String> {
    let mut value = |name: &str| read(name).filter(|value| !value.is_empty());
    value(name).or_else(|| value(&name.to_ascii_lowercase()))
}

/// Whether only this host or the cluster's DNS can know a name: `web`, `web.shop.svc`, or the latter in any cluster domain.
fn is_local_name(name: &str) -> bool {
    let Some((_, last)) = name.rsplit_once('.') else {
        return true;
    };

    // No top-level domain begins with a digit. A proxy could read `0x7f.1` as an address that the guard has not seen.
    let may_be_address = last.starts_with(|c: char| c.is_ascii_digit());
    may_be_address
        || last == "localhost"
        || name.ends_with(".cluster.local")
        || name.split('.').skip(2).any(|label| label == "svc")
}

impl Proxy {
    fn parse(text: &str) -> Option<Self> {
        let scheme = if text.contains("://") { "" } else { "http://" };
        let full = url::parse(&format!("{scheme}{text}"))?;
        // With an unescaped `/`, `?` or `#` in the password, the credentials would be taken for the host, and be logged.
        if text.contains('@') && !full.authority()?.as_str().contains('@') {
            return None;
        }

        Some(Self {
            url: url::parse(&format!(
                "{}://{}",
                full.scheme_str()?,
                host_and_port(&full)
            ))?,
            authorization: url::authorization_of(&full),
        })
    }
}

impl Exemption {
    fn parse(text: &str) -> Self {
        // The last group of a bare IPv6 address is not a port.
        let with_port = text
            .rsplit_once(':')
            .filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
        let with_port = with_port.and_then(|(host, port)| Some((host, port.parse().ok()?)));
        let host = with_port
            .map_or(text, |(host, _)| host)
            .trim_matches(['[', ']']);

        let range = host
            .parse()
            .or_else(|_| host.parse::<IpAddr>().map(IpNet::from));
        let hosts = match range {
            Ok(range) => Hosts::Range(range),
            Err(_) if host == "*" => Hosts::All,
            Err(_) => {
                let domain = host.trim_start_matches('*').trim_end_matches('.');
                Hosts::Domain(domain.to_ascii_lowercase())
            }
        };

        Self {
            hosts,
            port: with_port.map(|(_, port)| port),
        }
    }
}

impl Hosts {
    fn has(&self, ip: IpAddr) -> bool {
        match self {
            Self::All => true,
            Self::Range(range) => range.contains(&ip),
            Self::Domain(_) => false,
        }
    }

    fn has_name(&self, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Range(_) => false,
            Self::Domain(domain) => name.strip_suffix(domain).is_some_and(|rest| {
                rest.is_empty() || rest.ends_with('.') || domain.starts_with('.')
            }),
        }
    }
}
