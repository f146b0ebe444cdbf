// SPDX-License-Identifier: Apache-2.0
//! Istio's cluster names, and the protocol and traffic policy of the services that the proxy calls itself.

use std::sync::Arc;

use foldhash::HashMap;
use proto::waypoint as wire;

use crate::route::Destination;

/// A port of a host, or of one of its subsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ClusterName<'a> {
    pub host: &'a str,
    pub port: u16,
    /// Empty for all endpoints.
    pub subset: &'a str,
}

impl<'a> ClusterName<'a> {
    /// Parses `outbound|PORT|SUBSET|HOST`, or a waypoint's `inbound-vip|PORT|http/SUBSET|HOST`.
    pub fn parse(name: &'a str) -> Option<Self> {
        let mut parts = name.splitn(4, '|');
        let direction = parts.next()?;
        let port = parts.next()?.parse().ok()?;
        let subset = match (direction, parts.next()?) {
            ("outbound", subset) => subset,
            ("inbound-vip", "http" | "tcp") => "",
            ("inbound-vip", other) => other.strip_prefix("http/").or(other.strip_prefix("tcp/"))?,
            _ => return None,
        };
        Some(Self {
            host: parts.next()?,
            port,
            subset,
        })
    }
}

/// Why a cluster cannot be called.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ClusterError {
    #[error("its traffic policy has not been received from the control plane")]
    Missing,
    #[error("the service has no such port or subset")]
    Unknown,
    #[error("{0}")]
    Refused(Arc<str>),
}

/// The clusters of one host.
#[derive(Debug)]
pub struct HostClusters {
    clusters: Box<[Cluster]>,
    /// The error for a cluster that is not listed.
    otherwise: ClusterError,
}

#[derive(Debug)]
struct Cluster {
    port: u32,
    subset: Box<str>,
    destination: Result<Destination, ClusterError>,
}

impl HostClusters {
    /// An invalid cluster refuses its calls.
    pub fn compile(resource_name: &str, message: wire::Clusters) -> Self {
        let mut parts = resource_name.split('/');
        let namespace = parts.next().unwrap_or_default();
        let hostname = parts.next().unwrap_or_default();

        let compile = |cluster: wire::Cluster| {
            let destination = wire::Destination {
                namespace: namespace.to_owned(),
                hostname: hostname.to_owned(),
                port: cluster.port,
                protocol: cluster.protocol,
                traffic_policy: cluster.traffic_policy.map(Box::new),
            };
            let destination = if cluster.refusal.is_empty() {
                Destination::compile(&destination).map_err(|error| error.to_string())
            } else {
                Err(cluster.refusal)
            };
            Cluster {
                port: cluster.port,
                subset: cluster.subset.into(),
                destination: destination.map_err(|reason| ClusterError::Refused(reason.into())),
            }
        };
        Self {
            clusters: message.clusters.into_iter().map(compile).collect(),
            otherwise: match &*message.refusal {
                "" => ClusterError::Unknown,
                reason => ClusterError::Refused(reason.into()),
            },
        }
    }
}

/// The [`wire::Clusters`] and [`wire::CallerClusters`] resources, whose names never collide.
#[derive(Debug, Default)]
pub struct Clusters {
    by_name: HashMap<Arc<str>, HostClusters>,
}

impl Clusters {
    pub fn insert(&mut self, resource_name: Arc<str>, clusters: HostClusters) {
        self.by_name.insert(resource_name, clusters);
    }

    pub fn remove(&mut self, resource_name: &str) {
        self.by_name.remove(resource_name);
    }

    /// Finds a cluster of a service in `namespace`, with the rules that the namespace `caller` sees.
    ///
    /// # Errors
    /// If it must not be called.
    pub fn find(
        &self,
        namespace: &str,
        name: ClusterName<'_>,
        caller: &str,
    ) -> Result<&Destination, ClusterError> {
        let own = format!("{namespace}/{}/{caller}", name.host);
        let shared = &own[..own.len() - caller.len() - 1];
        let host = self
            .by_name
            .get(&*own)
            .or_else(|| self.by_name.get(shared))
            .ok_or(ClusterError::Missing)?;

        let mut all = host.clusters.iter();
        let found = all.find(|cluster| {
            cluster.port == u32::from(name.port) && *cluster.subset == *name.subset
        });
        let found = found.ok_or_else(|| host.otherwise.clone())?;
        found.destination.as_ref().map_err(Clone::clone)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: ClusterName<'_> = ClusterName {
        host: "web",
        port: 80,
        subset: "",
    };

    fn with_resources(resources: &[(&str, &str)]) -> Clusters {
        let mut all = Clusters::default();
        for (name, refusal) in resources {
            let cluster = wire::Cluster {
                port: 80,
                refusal: (*refusal).to_owned(),
                ..wire::Cluster::default()
            };
            let message = wire::Clusters {
                clusters: vec![cluster],
                refusal: String::new(),
            };
            all.insert((*name).into(), HostClusters::compile(name, message));
        }
        all
    }

    #[test]
    fn istios_names_are_parsed() {
        for (text, subset) in [
            ("outbound|80||web", Some("")),
            ("outbound|80|v1|web", Some("v1")),
            ("inbound-vip|80|http|web", Some("")),
            ("inbound-vip|80|http/v1|web", Some("v1")),
            ("inbound-vip|80|v1|web", None),
            ("inbound|80||web", None),
            ("outbound|80|web", None),
        ] {
            assert_eq!(
                ClusterName::parse(text),
                subset.map(|subset| ClusterName { subset, ..NAME }),
                "{text}"
            );
        }
    }

    #[test]
    fn a_callers_resource_replaces_the_shared_one() {
        let all = with_resources(&[("shop/web", ""), ("shop/web/edge", "needs TLS")]);
        assert_eq!(all.find("shop", NAME, "other").unwrap().port, 80);
        assert_eq!(
            all.find("shop", NAME, "edge"),
            Err(ClusterError::Refused("needs TLS".into()))
        );
    }

    #[test]
    fn a_removed_cluster_does_not_fall_back_to_the_defaults() {
        let mut all = with_resources(&[("shop/web", "")]);
        all.remove("shop/web");
        assert_eq!(all.find("shop", NAME, "shop"), Err(ClusterError::Missing));
    }
}
