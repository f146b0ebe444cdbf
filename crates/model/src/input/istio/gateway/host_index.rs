// SPDX-License-Identifier: Apache-2.0
//! Finds the hosts of an Istio Gateway's servers that a VirtualService may use, without reading the others.

use std::collections::BTreeMap;

use super::Server;
use crate::input::route::{Host, matching_names};

/// By the namespace that may use them, which is empty for all.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct HostIndex(BTreeMap<String, Vec<IndexedHost>>);

/// A list of these is sorted by the reversed host, so the hosts that a wildcard matches are adjacent.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct IndexedHost {
    pub(crate) host: Host,
    /// A position in [`super::IstioGateway::servers`].
    pub(crate) server: usize,
}

impl HostIndex {
    pub(super) fn new(servers: &[Server]) -> Self {
        let mut index = BTreeMap::<_, Vec<_>>::new();
        for (position, server) in servers.iter().enumerate() {
            for entry in &server.hosts {
                let hosts = index
                    .entry(entry.namespace.clone().unwrap_or_default())
                    .or_default();
                hosts.push(IndexedHost {
                    host: entry.host.clone(),
                    server: position,
                });
            }
        }

        for hosts in index.values_mut() {
            hosts.sort_by(|a, b| reversed(&a.host).cmp(reversed(&b.host)));
        }
        Self(index)
    }

    /// Runs of the hosts that intersect one of a VirtualService in this namespace. A wildcard may be in two of them.
    pub(crate) fn intersecting(&self, namespace: &str, host: &str) -> Vec<&[IndexedHost]> {
        let mut runs = Vec::new();
        for hosts in ["", namespace]
            .into_iter()
            .filter_map(|key| self.0.get(key))
        {
            let from = |text: &str| {
                &hosts[hosts.partition_point(|entry| reversed(&entry.host).lt(reversed(text)))..]
            };
            for name in matching_names(host) {
                let rest = from(&name);
                runs.push(&rest[..rest.partition_point(|entry| *entry.host == *name)]);
            }
            if let Some(suffix) = host.strip_prefix('*') {
                let rest = from(suffix);
                runs.push(&rest[..rest.partition_point(|entry| entry.host.ends_with(suffix))]);
            }
        }
        runs.retain(|run| !run.is_empty());
        runs
    }
}

fn reversed(host: &str) -> impl Iterator<Item = u8> {
    host.bytes().rev()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proto::waypoint::listener::Kind;

    use super::super::ServerHost;
    use super::*;

    #[test]
    fn the_index_finds_the_servers_that_a_comparison_of_all_hosts_finds() {
        let hosts = [
            "*",
            "*.com",
            "*.a.com",
            "a.com",
            "ba.com",
            "x.a.com",
            "y.x.a.com",
            "*.x.a.com",
            "a.org",
        ];
        let namespaces = [None, Some("shop"), Some("acme")];
        let entries = hosts
            .iter()
            .flat_map(|host| namespaces.map(|namespace| (*host, namespace)));
        let server = |(index, (host, namespace)): (usize, (&str, Option<&str>))| Server {
            index,
            port: 80,
            kind: Kind::Http,
            hosts: vec![ServerHost {
                namespace: namespace.map(str::to_owned),
                host: host.into(),
            }],
            https_redirect: false,
            grpc_web: false,
            tls: None,
        };
        let servers: Vec<_> = entries.enumerate().map(server).collect();
        let index = HostIndex::new(&servers);

        for host in hosts.into_iter().chain(["z.a.com", "*.org", "net"]) {
            let binding = servers
                .iter()
                .filter(|server| server.hosts[0].bind("shop", host).is_some());
            let found = index.intersecting("shop", host).into_iter().flatten();
            assert_eq!(
                BTreeSet::from_iter(found.map(|entry| entry.server)),
                BTreeSet::from_iter(binding.map(|server| server.index)),
                "{host}"
            );
        }
    }
}
