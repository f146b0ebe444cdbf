// SPDX-License-Identifier: Apache-2.0
//! The settings of the Linkerd installation, and the default inbound policies.

use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use ipnet::IpNet;

/// The values that Linkerd was installed with. The default has the values of Linkerd's chart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Settings {
    /// The namespace of Linkerd's control plane. It is part of every identity.
    pub namespace: String,
    /// Linkerd's identity trust domain.
    pub trust_domain: String,
    /// Applies to ports without a Server, unless an annotation overrides it.
    pub default_policy: DefaultPolicy,
    pub cluster_networks: Vec<IpNet>,
    /// From where a pod with a sidecar accepts requests for its probes.
    pub probe_networks: Vec<IpNet>,
    /// The ports that are opaque for a workload without the annotation.
    pub opaque_ports: Vec<RangeInclusive<u16>>,
    /// Its EgressNetworks apply to the clients of every namespace that has none of its own.
    pub egress_namespace: String,
    /// Whether a sidecar sends HTTP to another's inbound port, and not to the application's port.
    pub always_uses_inbound_port: bool,
    /// Whether waypoints treat requests as sidecars do. That needs waypoints of a release that has this setting.
    pub preserves_requests: bool,
    /// Whether `linkerd.io/inject` enrols pods that have no sidecar.
    pub inject_enrols: bool,
}

impl Settings {
    pub const CLUSTER_NETWORKS: &str =
        "10.0.0.0/8,100.64.0.0/10,172.16.0.0/12,192.168.0.0/16,fd00::/8";
    pub const OPAQUE_PORTS: &str = "25,587,3306,4444,5432,6379,9300,11211";

    /// What follows the service account and the namespace in an identity, without the leading dot.
    pub fn identity_suffix(&self) -> String {
        let (namespace, domain) = (&self.namespace, &self.trust_domain);
        format!("serviceaccount.identity.{namespace}.{domain}")
    }

    /// The DNS-form identity of a service account.
    pub fn identity(&self, namespace: &str, service_account: &str) -> String {
        format!("{service_account}.{namespace}.{}", self.identity_suffix())
    }
}

impl Default for Settings {
    fn default() -> Self {
        let networks = Self::CLUSTER_NETWORKS.split(',').flat_map(str::parse);
        Self {
            namespace: "linkerd".to_owned(),
            trust_domain: "cluster.local".to_owned(),
            default_policy: DefaultPolicy::AllUnauthenticated,
            cluster_networks: networks.collect(),
            probe_networks: vec![
                IpNet::V4(ipnet::Ipv4Net::default()),
                IpNet::V6(ipnet::Ipv6Net::default()),
            ],
            opaque_ports: parse_ports(Self::OPAQUE_PORTS).unwrap_or_default(),
            egress_namespace: "linkerd-egress".to_owned(),
            always_uses_inbound_port: true,
            preserves_requests: true,
            inject_enrols: false,
        }
    }
}

/// Parses a list of ports and port ranges, as in `25,8000-8010`.
pub fn parse_ports(text: &str) -> Result<Vec<RangeInclusive<u16>>, String> {
    let items = text.split(',').map(str::trim);
    let range = |item: &str| {
        let (first, last) = item.split_once('-').unwrap_or((item, item));
        match (first.trim().parse::<u16>(), last.trim().parse()) {
            (Ok(first), Ok(last)) if first > 0 && first <= last => Ok(first..=last),
            _ => Err(format!("{item:?} is not a port or an ascending port range")),
        }
    };
    items.filter(|item| !item.is_empty()).map(range).collect()
}

/// A default inbound policy, or a Server's `accessPolicy`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum DefaultPolicy {
    AllUnauthenticated,
    AllAuthenticated,
    ClusterUnauthenticated,
    ClusterAuthenticated,
    Deny,
    /// Allows everything, and reports what `Deny` would deny.
    Audit,
}

impl DefaultPolicy {
    pub const ALL: [Self; 6] = [
        Self::AllUnauthenticated,
        Self::AllAuthenticated,
        Self::ClusterUnauthenticated,
        Self::ClusterAuthenticated,
        Self::Deny,
        Self::Audit,
    ];

    pub fn as_str(self) -> &'static str {
        match self {
            Self::AllUnauthenticated => "all-unauthenticated",
            Self::AllAuthenticated => "all-authenticated",
            Self::ClusterUnauthenticated => "cluster-unauthenticated",
            Self::ClusterAuthenticated => "cluster-authenticated",
            Self::Deny => "deny",
            Self::Audit => "audit",
        }
    }

    /// Whether it admits a client that `other` does not.
    pub fn admits_more_than(self, other: Self) -> bool {
        let admits_outside = |policy| {
            matches!(
                policy,
                Self::AllUnauthenticated | Self::AllAuthenticated | Self::Audit
            )
        };
        let admits_plaintext = |policy| {
            matches!(
                policy,
                Self::AllUnauthenticated | Self::ClusterUnauthenticated | Self::Audit
            )
        };

        self != Self::Deny && other == Self::Deny
            || admits_outside(self) && !admits_outside(other)
            || admits_plaintext(self) && !admits_plaintext(other)
    }

    /// The policy of a port that requires an identity.
    #[must_use]
    pub fn authenticated(self) -> Self {
        match self {
            Self::AllUnauthenticated => Self::AllAuthenticated,
            Self::ClusterUnauthenticated => Self::ClusterAuthenticated,
            other => other,
        }
    }
}

impl FromStr for DefaultPolicy {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let policy = Self::ALL.into_iter().find(|policy| policy.as_str() == text);
        policy.ok_or_else(|| {
            let known = Self::ALL.map(Self::as_str).join(", ");
            format!("{text:?} is not one of {known}")
        })
    }
}

impl fmt::Display for DefaultPolicy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}
