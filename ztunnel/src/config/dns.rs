// SPDX-License-Identifier: Apache-2.0
//! The DNS proxy's settings.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use ops::env_vars::Reader;
use proxy_core::config::non_empty;

#[derive(Debug, Clone)]
pub struct DnsConfig {
    pub listen: DnsListen,
    /// The cluster domain, in lower case, without leading or trailing dots.
    pub cluster_domain: Arc<str>,
    pub preferred_namespace: Option<Arc<str>>,
    /// How long a TCP connection may go without a query, or leave a response unread.
    pub tcp_idle_timeout: Duration,
}

/// The DNS listen address. Always loopback: the capture rules redirect there, and only the pod can reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DnsListen {
    /// The loopback address of both IP families.
    Localhost(u16),
    Address(SocketAddr),
}

impl DnsListen {
    pub fn addresses(self) -> impl Iterator<Item = SocketAddr> {
        let both = match self {
            Self::Localhost(port) => [
                Some((Ipv4Addr::LOCALHOST, port).into()),
                Some((Ipv6Addr::LOCALHOST, port).into()),
            ],
            Self::Address(address) => [Some(address), None],
        };
        both.into_iter().flatten()
    }

    pub fn port(self) -> u16 {
        match self {
            Self::Localhost(port) => port,
            Self::Address(address) => address.port(),
        }
    }

    fn parse(text: &str) -> Result<Self, String> {
        let port = |text: &str| text.parse::<u16>().ok().filter(|port| *port != 0);
        if let Some(text) = text.strip_prefix("localhost:") {
            return port(text)
                .map(Self::Localhost)
                .ok_or_else(|| "has no port between 1 and 65535 after `localhost:`".to_owned());
        }
        let address: SocketAddr = text
            .parse()
            .map_err(|_| "is neither localhost:PORT nor IP:PORT".to_owned())?;
        if address.port() == 0 {
            return Err("has port 0".to_owned());
        }
        if !address.ip().is_loopback() {
            return Err(format!(
                "{} is not a loopback address: clients outside the pod could query it, and the capture rules do not redirect there",
                address.ip()
            ));
        }
        Ok(Self::Address(address))
    }
}

/// Returns `None` if the DNS proxy is disabled. It is on by default; any value other than `true` disables it.
pub(super) fn dns(
    reader: &mut Reader<'_>,
    metadata: &BTreeMap<String, serde_json::Value>,
) -> Option<DnsConfig> {
    let setting = |key: &str| metadata.get(key).and_then(serde_json::Value::as_str);
    let enabled = setting("DNS_CAPTURE").is_none_or(|value| value.eq_ignore_ascii_case("true"));
    reader.set_effective("ISTIO_META_DNS_CAPTURE", &enabled.to_string());
    let default = reader.default_of("ISTIO_META_DNS_PROXY_ADDR");
    let address = setting("DNS_PROXY_ADDR").unwrap_or(default);
    reader.set_effective("ISTIO_META_DNS_PROXY_ADDR", address);
    let listen = match DnsListen::parse(address) {
        Ok(listen) => listen,
        Err(reason) => {
            reader.add_error(
                "ISTIO_META_DNS_PROXY_ADDR",
                &format!("{address:?} {reason}"),
            );
            return None;
        }
    };
    let cluster_domain = reader.text_with_default("CLUSTER_DOMAIN");
    let cluster_domain = cluster_domain.trim_matches('.').to_ascii_lowercase();
    if cluster_domain.is_empty() {
        reader.add_error("CLUSTER_DOMAIN", "is empty");
    }
    let preferred_namespace = non_empty(reader, "PREFERED_SERVICE_NAMESPACE");
    let tcp_idle_timeout = reader.duration("DNS_TCP_IDLE_TIMEOUT");
    enabled.then(|| DnsConfig {
        tcp_idle_timeout,
        listen,
        cluster_domain: cluster_domain.into(),
        preferred_namespace: preferred_namespace.map(Arc::from),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_loopback_addresses_are_listened_on() {
        let check = |text: &str, expected: Result<&[&str], &str>| {
            let parsed = DnsListen::parse(text);
            match (parsed, expected) {
                (Ok(listen), Ok(addresses)) => {
                    let found: Vec<String> = listen
                        .addresses()
                        .map(|address| address.to_string())
                        .collect();
                    assert_eq!(found, addresses, "{text}");
                }
                (Err(reason), Err(part)) => assert!(reason.contains(part), "{text}: {reason}"),
                (parsed, _) => panic!("{text}: {parsed:?}"),
            }
        };
        check("localhost:15053", Ok(&["127.0.0.1:15053", "[::1]:15053"]));
        check("127.0.0.1:53", Ok(&["127.0.0.1:53"]));
        check("[::1]:5353", Ok(&["[::1]:5353"]));
        check("localhost:0", Err("no port"));
        check("localhost:", Err("no port"));
        check("localhost", Err("neither"));
        check("127.0.0.1:0", Err("port 0"));
        check("0.0.0.0:15053", Err("not a loopback"));
        check("10.0.0.1:15053", Err("not a loopback"));
        check("", Err("neither"));
    }
}
