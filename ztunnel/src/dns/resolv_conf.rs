// SPDX-License-Identifier: Apache-2.0
//! Parses resolv.conf(5) into the upstream servers and query options. No I/O.
//!
//! The search list is ignored: names are forwarded as queried. Unusable servers are skipped, with a reason.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

const DNS_PORT: u16 = 53;
/// Enough for any cluster; the C library reads only three.
const MAX_SERVERS: usize = 8;
/// Two attempts fit into the 5 s that clients wait before they retry.
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(2);
const DEFAULT_ATTEMPTS: u32 = 2;
// The C library's limits.
const MAX_TIMEOUT_SECS: u64 = 30;
const MAX_ATTEMPTS: u32 = 5;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ResolvConf {
    /// In query order.
    pub servers: Vec<SocketAddr>,
    /// Timeout per server.
    pub timeout: Duration,
    /// Number of passes over the server list.
    pub attempts: u32,
    pub order: ServerOrder,
    /// One message for each `nameserver` line that was skipped.
    pub unusable: Vec<String>,
}

/// Which server is queried first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ServerOrder {
    /// The first in the list.
    InOrder,
    /// Round robin (`options rotate`).
    Rotating,
}

impl ResolvConf {
    pub fn parse(text: &str) -> Self {
        let mut conf = Self {
            servers: Vec::new(),
            timeout: DEFAULT_TIMEOUT,
            attempts: DEFAULT_ATTEMPTS,
            order: ServerOrder::InOrder,
            unusable: Vec::new(),
        };
        for line in text.lines() {
            let line = line.split(['#', ';']).next().unwrap_or_default();
            let mut fields = line.split_whitespace();
            match fields.next() {
                Some("nameserver") => conf.add_server(fields.next().unwrap_or_default()),
                Some("options") => fields.for_each(|option| conf.option(option)),
                _ => {}
            }
        }
        conf
    }

    fn add_server(&mut self, text: &str) {
        let usable = match text.parse::<IpAddr>().map(|ip| ip.to_canonical()) {
            Err(_) => Err("is not an IP address"),
            Ok(ip) if ip.is_loopback() => Err("is this machine's loopback, which pods can't reach"),
            Ok(ip) if ip.is_unspecified() || ip.is_multicast() => Err("is not a unicast address"),
            Ok(_) if self.servers.len() >= MAX_SERVERS => Err("exceeds the limit of servers"),
            Ok(ip) => Ok(SocketAddr::new(ip, DNS_PORT)),
        };
        match usable {
            Ok(server) if self.servers.contains(&server) => {}
            Ok(server) => self.servers.push(server),
            Err(reason) => self.unusable.push(format!("nameserver {text:?} {reason}")),
        }
    }

    fn option(&mut self, option: &str) {
        let (name, value) = option.split_once(':').unwrap_or((option, ""));
        match (name, value.parse::<u32>()) {
            ("rotate", _) => self.order = ServerOrder::Rotating,
            ("timeout", Ok(seconds)) => {
                self.timeout = Duration::from_secs(u64::from(seconds).clamp(1, MAX_TIMEOUT_SECS));
            }
            ("attempts", Ok(attempts)) => self.attempts = attempts.clamp(1, MAX_ATTEMPTS),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers(list: &[&str]) -> Vec<SocketAddr> {
        list.iter().map(|text| text.parse().unwrap()).collect()
    }

    #[test]
    fn servers_and_options_are_parsed_and_the_rest_is_ignored() {
        let conf = ResolvConf::parse(
            "# from the kubelet\nsearch shop.svc.cluster.local svc.cluster.local\nnameserver 10.96.0.10\n\
             nameserver fd96::a ; second\n  nameserver\t10.96.0.10\noptions ndots:5 timeout:1 attempts:3 rotate edns0\nsortlist 1.2.3.4\n",
        );
        assert_eq!(conf.servers, servers(&["10.96.0.10:53", "[fd96::a]:53"]));
        assert_eq!((conf.timeout, conf.attempts), (Duration::from_secs(1), 3));
        assert_eq!(conf.order, ServerOrder::Rotating);
        assert_eq!(conf.unusable, [""; 0]);
    }

    #[test]
    fn an_empty_file_has_no_servers() {
        let conf = ResolvConf::parse("");
        assert!(conf.servers.is_empty());
        assert_eq!((conf.timeout, conf.attempts), (Duration::from_secs(2), 2));
        assert_eq!(conf.order, ServerOrder::InOrder);
    }

    #[test]
    fn unusable_servers_are_skipped_with_a_reason() {
        let check = |line: &str, reason: &str| {
            let conf = ResolvConf::parse(line);
            assert!(conf.servers.is_empty(), "{line}");
            assert!(
                conf.unusable.len() == 1 && conf.unusable[0].contains(reason),
                "{line}: {:?}",
                conf.unusable
            );
        };
        check("nameserver 127.0.0.53", "loopback");
        check("nameserver ::1", "loopback");
        check("nameserver ::ffff:127.0.0.1", "loopback");
        check("nameserver 0.0.0.0", "not a unicast address");
        check("nameserver fe80::1%eth0", "not an IP address");
        check("nameserver", "not an IP address");
    }

    #[test]
    fn out_of_range_options_are_clamped() {
        let check = |options: &str, seconds: u64, attempts: u32| {
            let conf = ResolvConf::parse(&format!("options {options}"));
            assert_eq!(
                (conf.timeout, conf.attempts),
                (Duration::from_secs(seconds), attempts),
                "{options}"
            );
        };
        check("timeout:0 attempts:0", 1, 1);
        check("timeout:900 attempts:900", 30, 5);
        check("timeout:x attempts:-1", 2, 2);
        check("timeout attempts", 2, 2);
    }

    #[test]
    fn the_server_list_is_limited() {
        let text: String = (0..20)
            .map(|n| format!("nameserver 10.0.0.{n}\n"))
            .collect();
        let conf = ResolvConf::parse(&text.replace("10.0.0.0\n", "10.0.1.0\n"));
        assert_eq!(conf.servers.len(), MAX_SERVERS);
        assert_eq!(conf.unusable.len(), 12);
    }

    proptest::proptest! {
        #[test]
        fn no_text_panics(text in "(nameserver |options |timeout:|attempts:|[0-9.:%]|\\PC|\n){0,40}") {
            ResolvConf::parse(&text);
        }
    }
}
