// SPDX-License-Identifier: Apache-2.0
//! The trust domains of linked clusters.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use crate::TrustDomain;

/// The linked clusters whose trust domain is not this cluster's. Written as `CLUSTER=DOMAIN`, separated by commas.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RemoteTrustDomains(BTreeMap<String, TrustDomain>);

impl RemoteTrustDomains {
    /// The trust domain of a cluster, if it is listed.
    pub fn of(&self, cluster: &str) -> Option<&TrustDomain> {
        self.0.get(cluster)
    }

    /// Each cluster with its trust domain.
    pub fn iter(&self) -> impl Iterator<Item = (&str, &TrustDomain)> {
        self.0
            .iter()
            .map(|(cluster, domain)| (cluster.as_str(), domain))
    }

    /// Whether any cluster has this trust domain.
    pub fn contains(&self, domain: &str) -> bool {
        self.0.values().any(|listed| listed.as_str() == domain)
    }

    /// Whether no cluster is listed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

impl FromStr for RemoteTrustDomains {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut domains = BTreeMap::new();
        for item in text
            .split(',')
            .map(str::trim)
            .filter(|item| !item.is_empty())
        {
            let pair = item
                .split_once('=')
                .filter(|(cluster, _)| !cluster.is_empty());
            let (cluster, domain) =
                pair.ok_or_else(|| format!("{item:?} is not CLUSTER=DOMAIN"))?;
            let domain = domain
                .parse()
                .map_err(|error| format!("{item:?}: {error}"))?;
            if domains.insert(cluster.to_owned(), domain).is_some() {
                return Err(format!("cluster {cluster} is listed twice"));
            }
        }
        Ok(Self(domains))
    }
}

impl fmt::Display for RemoteTrustDomains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let items = Vec::from_iter(
            self.iter()
                .map(|(cluster, domain)| format!("{cluster}={domain}")),
        );
        f.write_str(&items.join(","))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_cluster_has_one_valid_domain() {
        let domains: RemoteTrustDomains = "west=west.example, east=east.example,".parse().unwrap();
        assert_eq!(domains.to_string(), "east=east.example,west=west.example");
        assert!(domains.contains("west.example") && !domains.contains("west"));

        for text in ["west.example", "=west.example", "west=a/b", "west=a,west=b"] {
            assert!(text.parse::<RemoteTrustDomains>().is_err(), "{text}");
        }
    }
}
