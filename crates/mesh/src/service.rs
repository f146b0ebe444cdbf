// SPDX-License-Identifier: Apache-2.0
//! The service model: hostname, VIPs, ports, waypoints and load balancing settings.
//!
//! Endpoints are not part of it. Workloads list the services that they back, and the store joins the two in any arrival
//! order.

use std::net::IpAddr;
use std::sync::Arc;

use network_policy::Protocol;
use rand::{Rng, RngExt};
use serde::{Deserialize, Serialize};
use spiffe::SpiffeId;

use crate::address::{GatewayAddress, NamespacedHostname, NetworkAddress, NetworkCidr, Ports};
use crate::cluster_waypoints::ClusterWaypoints;
use crate::workload::{HealthStatus, Workload};

/// A Kubernetes Service or a host of a ServiceEntry.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The short name, for telemetry.
    pub name: Arc<str>,
    /// The namespace that defines it.
    pub namespace: Arc<str>,
    /// The full host name, or a wildcard host.
    pub hostname: Arc<str>,
    /// The VIPs; a headless service has none.
    pub vips: Vec<NetworkAddress>,
    pub cidr_vips: Vec<NetworkCidr>,
    /// Its ports; a target of 0 is a named port, resolved per endpoint.
    pub ports: Ports,
    /// Identities that endpoints may present in addition to their own.
    pub subject_alt_names: Vec<SpiffeId>,
    /// The waypoint for traffic addressed to the service.
    pub waypoint: Option<Arc<GatewayAddress>>,
    /// Waypoints to split traffic between by weight; they take precedence over `waypoint`.
    pub weighted_waypoints: Vec<WeightedWaypoint>,
    /// Whether ingress gateways send its traffic through its waypoint.
    pub ingress_use_waypoint: bool,
    /// Whether clients on other networks may reach it through an east-west gateway.
    pub exposed: bool,
    pub cluster_waypoints: Option<Box<ClusterWaypoints>>,
    /// The host of a headless Service, if this stands for one of its endpoints on another network.
    pub member_of: Option<Box<str>>,
    pub balancer: Option<Box<Balancer>>,
    /// The addresses in its EndpointSlices whose pods took UDP in tunnels and are gone.
    pub withdrawn_addresses: Box<[IpAddr]>,
    pub required_tls: Box<[RequiredTls]>,
    /// How an endpoint is chosen.
    pub load_balancer: LoadBalancer,
    /// The IP families that its endpoints may use.
    pub ip_families: IpFamilies,
    /// Preferred among services that share a host or an address.
    pub canonical: bool,
    /// Which namespaces can see it.
    pub visibility: Visibility,
    /// The ServiceEntry that defines it. Only our control plane sends this.
    pub entry: Option<Box<ServiceEntryInfo>>,
}

/// The properties of a ServiceEntry that decide which clients get its hosts and addresses.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceEntryInfo {
    /// Creation time in Unix seconds, or 0.
    pub created: i64,
    /// The namespaces that it is exported to. If empty, only [`Service::visibility`] applies.
    pub export_to: Vec<String>,
}

/// The ports for which a DestinationRule asks for TLS, which only a waypoint originates.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct RequiredTls {
    /// That of the clients. Empty for those of all namespaces without an item of their own.
    pub namespace: String,
    pub ports: Vec<u32>,
    /// KIND NAMESPACE/NAME.
    pub rule: String,
    /// Those of `ports` to which the service's waypoint would send plaintext too.
    pub unapplied_ports: Vec<u32>,
}

/// A cloud's or the cluster's load balancer, whose addresses nodes translate like a cluster IP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Balancer {
    pub addresses: Vec<IpAddr>,
    pub tcp_ports: Vec<u32>,
    pub udp_ports: Vec<u32>,
}

impl Balancer {
    pub fn has_port(&self, protocol: Protocol, port: u16) -> bool {
        match protocol {
            Protocol::Tcp => self.tcp_ports.contains(&port.into()),
            Protocol::Udp => self.udp_ports.contains(&port.into()),
            Protocol::Sctp => false,
        }
    }
}

impl Service {
    /// Whether an endpoint is ready, or the service also publishes those that are not.
    pub fn counts_as_ready(&self, endpoint: &Workload) -> bool {
        endpoint.status == HealthStatus::Healthy
            || self.load_balancer.health_policy == HealthPolicy::AllowAll
    }

    /// The rule of a namespace that asks for TLS to a port, if the service's waypoint does not apply it.
    pub fn unapplied_tls_rule(&self, client_namespace: &str, port: u16) -> Option<&str> {
        let mut items = self.required_tls.iter();
        let required = items.find(|it| it.namespace == client_namespace)?;
        let is_unapplied = required.unapplied_ports.contains(&port.into());
        is_unapplied.then_some(&required.rule)
    }

    /// The object that forbids plaintext from a namespace to a port.
    pub fn tls_rule(&self, client_namespace: &str, port: u16) -> Option<&str> {
        let item = |namespace: &str| {
            self.required_tls
                .iter()
                .find(|it| it.namespace == namespace)
        };
        let required = item(client_namespace).or_else(|| item(""))?;
        let is_required = required.ports.contains(&port.into());
        is_required.then_some(&required.rule)
    }

    pub fn balancer_addresses(&self) -> &[IpAddr] {
        self.balancer
            .as_ref()
            .map_or(&[], |balancer| &balancer.addresses)
    }

    /// Creates a service with defaults in all other fields.
    pub fn new(namespace: impl Into<Arc<str>>, hostname: impl Into<Arc<str>>) -> Self {
        Self {
            name: "".into(),
            namespace: namespace.into(),
            hostname: hostname.into(),
            vips: Vec::new(),
            cidr_vips: Vec::new(),
            ports: Ports::default(),
            subject_alt_names: Vec::new(),
            waypoint: None,
            weighted_waypoints: Vec::new(),
            ingress_use_waypoint: false,
            exposed: false,
            cluster_waypoints: None,
            member_of: None,
            balancer: None,
            withdrawn_addresses: Box::default(),
            required_tls: Box::default(),
            load_balancer: LoadBalancer::default(),
            ip_families: IpFamilies::Automatic,
            canonical: false,
            visibility: Visibility::Public,
            entry: None,
        }
    }

    /// The service's unique key.
    pub fn key(&self) -> NamespacedHostname {
        NamespacedHostname {
            namespace: self.namespace.clone(),
            hostname: self.hostname.clone(),
        }
    }

    /// Whether clients in a namespace can see the service. With `None`, every service is visible.
    pub fn is_visible_to(&self, client_namespace: Option<&str>) -> bool {
        let Some(client) = client_namespace else {
            return true;
        };
        let export_to = self
            .entry
            .as_ref()
            .map_or(&[][..], |entry| &entry.export_to);
        (self.visibility == Visibility::Public || *self.namespace == *client)
            && (export_to.is_empty() || export_to.iter().any(|namespace| namespace == client))
    }

    /// Whether it is a Kubernetes Service. Other control planes do not mark ServiceEntries, so the host name is checked too.
    pub fn is_kubernetes(&self) -> bool {
        let mut labels = self.hostname.split('.');
        let expected = [&*self.name, &*self.namespace, "svc"];
        self.entry.is_none() && expected.iter().all(|label| labels.next() == Some(label))
    }

    /// Picks the waypoint for one connection: a weighted random one if any weight is non-zero, otherwise `waypoint`.
    /// Callers must not pick again if the result is unusable.
    pub fn pick_waypoint(&self, rng: &mut impl Rng) -> Option<&GatewayAddress> {
        let weights = || self.weighted_waypoints.iter().map(|w| u64::from(w.weight));
        let total: u64 = weights().sum();
        if total == 0 {
            return self.waypoint.as_deref();
        }
        let mut remaining = rng.random_range(0..total);
        let picked = weights().position(|weight| match remaining.checked_sub(weight) {
            Some(rest) => {
                remaining = rest;
                false
            }
            None => true,
        });
        picked.map(|index| &self.weighted_waypoints[index].destination)
    }

    /// All waypoints that connections to the service may come through.
    pub fn waypoints(&self) -> impl Iterator<Item = &GatewayAddress> {
        let weighted = self.weighted_waypoints.iter().filter(|w| w.weight > 0);
        self.waypoint
            .as_deref()
            .into_iter()
            .chain(weighted.map(|w| &w.destination))
    }
}

/// A waypoint with its share of the connections.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct WeightedWaypoint {
    pub destination: GatewayAddress,
    /// Its relative weight.
    pub weight: u32,
}

/// A service's load balancing settings.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct LoadBalancer {
    /// The scopes in which client and endpoint should match, most important first.
    pub routing_preferences: Vec<Scope>,
    /// How the routing preferences are applied.
    pub mode: Mode,
    /// Which endpoints receive traffic.
    pub health_policy: HealthPolicy,
    /// Whether a client stays with one endpoint (`sessionAffinity: ClientIP`).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub client_ip_affinity: bool,
}

/// A topology scope for locality load balancing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Scope {
    Region,
    Zone,
    Subzone,
    Node,
    Cluster,
    Network,
}

/// How the routing preferences are applied.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Mode {
    /// They are ignored.
    #[default]
    Standard,
    /// All must match.
    Strict,
    /// The endpoints that match the most are used.
    Failover,
    /// No endpoint is chosen: the connection goes to its original destination.
    Passthrough,
}

/// Which endpoints receive traffic.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum HealthPolicy {
    #[default]
    OnlyHealthy,
    /// All endpoints, ready or not.
    AllowAll,
}

/// Which address families a service serves.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum IpFamilies {
    /// No restriction.
    #[default]
    Automatic,
    #[serde(rename = "IPv4")]
    V4Only,
    #[serde(rename = "IPv6")]
    V6Only,
    Dual,
}

impl IpFamilies {
    /// Whether the service supports this address's family.
    pub fn accepts(self, address: IpAddr) -> bool {
        match self {
            Self::Automatic | Self::Dual => true,
            Self::V4Only => address.is_ipv4(),
            Self::V6Only => address.is_ipv6(),
        }
    }
}

/// Which clients can see a service.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Visibility {
    /// All clients.
    #[default]
    Public,
    /// Only clients in the service's namespace.
    Namespace,
}
