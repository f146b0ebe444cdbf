// SPDX-License-Identifier: Apache-2.0
//! The workload model: a pod, virtual machine or external endpoint, with its addresses, identity, protocol and health.
//!
//! Every proxy holds every workload of the mesh, so a [`Workload`] has only the fields in which replicas differ. The
//! others are in a shared [`WorkloadTemplate`].

mod addresses;
mod egress;
mod exclusions;
mod linkerd;
mod name;

use std::fmt;
use std::net::IpAddr;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use spiffe::SpiffeId;

use crate::address::{GatewayAddress, NamespacedHostname, Ports};
use crate::pod_uid::PodUid;
pub use addresses::IpAddresses;
pub use egress::{EgressMode, EgressPolicy};
pub use exclusions::Exclusions;
pub use linkerd::{Linkerd, Relay};
pub use name::WorkloadName;

/// The cluster ID used if none is set.
pub const DEFAULT_CLUSTER: &str = "Kubernetes";
/// The service account used if none is set.
pub const DEFAULT_SERVICE_ACCOUNT: &str = "default";

/// A pod, virtual machine or external endpoint. Dereferences to its template; a write copies a shared template first.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Workload {
    /// Unique in the mesh.
    pub uid: Arc<str>,
    /// The Kubernetes pod UID, if the control plane sends it. Boxed because the store drops it for pods on other nodes,
    /// which are the majority.
    pub pod_uid: Option<Box<PodUid>>,
    /// The pod's name.
    pub name: WorkloadName,
    /// Its addresses, all on `network`.
    pub addresses: IpAddresses,
    /// The tunnel protocol used to reach it.
    pub protocol: TunnelProtocol,
    pub node: Arc<str>,
    /// Whether it terminates HBONE itself.
    pub native_tunnel: bool,
    /// Whether it is ready to serve.
    pub status: HealthStatus,
    pub locality: Arc<Locality>,
    /// Whether it uses the host network.
    pub network_mode: NetworkMode,
    /// Its load balancing weight; 0 receives no traffic.
    pub capacity: u32,
    pub template: Arc<WorkloadTemplate>,
}

/// The fields of a workload that the replicas of a controller usually have in common.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct WorkloadTemplate {
    /// The pod's namespace, which determines the applicable policies and the preferred services.
    pub namespace: Arc<str>,
    /// A hostname to resolve if there is no address, or the name of a headless service's pod; often empty.
    pub hostname: Arc<str>,
    /// The network that its addresses belong to.
    pub network: Arc<str>,
    /// The SPIFFE identity in its certificate.
    pub identity: SpiffeId,
    /// The waypoint for traffic addressed to the workload.
    pub waypoint: Option<Arc<GatewayAddress>>,
    /// The gateway through which other networks reach it.
    pub network_gateway: Option<Arc<GatewayAddress>>,
    /// The service name that telemetry groups it by.
    pub canonical_name: Arc<str>,
    /// The version that telemetry groups it by.
    pub canonical_revision: Arc<str>,
    /// What kind of controller owns it.
    pub workload_type: WorkloadType,
    /// That controller's name.
    pub workload_name: Arc<str>,
    /// How the node proxy hands a tunnelled connection to it.
    pub application_tunnel: Option<ApplicationTunnel>,
    /// The services it backs, each once.
    pub services: Arc<[Membership]>,
    /// Keys of the policies that select it by labels.
    pub authorization_policies: Vec<Arc<str>>,
    pub cluster_id: Arc<str>,
    /// Whether it is an east-west gateway. The tunnels from its address start on other networks.
    pub east_west_gateway: bool,
    /// For an east-west gateway: the ingress gateways of the linked clusters.
    pub remote_ingresses: Box<[SpiffeId]>,
    /// The name by which the gateway of its network is asked for it.
    pub remote_name: Option<Arc<str>>,
    pub member: Option<Box<MemberName>>,
    /// Set if it accepts Linkerd's mutual TLS.
    pub linkerd: Option<Arc<Linkerd>>,
    pub exclusions: Option<Box<Exclusions>>,
    /// `None` if it may connect to any destination outside the cluster.
    pub egress: Option<Box<EgressPolicy>>,
    /// The ranges of its cluster's Services, if it is a captured pod.
    pub service_ranges: Box<[ipnet::IpNet]>,
    /// What NetworkPolicies can match. `None` unless it is a pod of this cluster, and the mesh enforces them.
    pub network_policy: Option<Arc<network_policy::Pod>>,
    /// NAMESPACE/NAME of the PeerAuthentication that sets its mode, if the control plane names it.
    pub peer_authentication: Option<Arc<str>>,
    /// Whether its UDP is captured, so that it accepts CONNECT-UDP.
    pub udp_tunnel: bool,
    /// Its address may be an outside host's, so its waypoint must get no calls from other namespaces.
    pub private_waypoint: bool,
    /// Whether it is being deleted but still serves. It keeps its UDP flows, and gets new traffic while no endpoint is ready.
    pub draining: bool,
    /// Set if it is a waypoint or a gateway.
    pub proxy_role: Option<ProxyRole>,
    /// The UDP ports whose target port is not the one in `services`.
    pub udp_services: Box<[Membership]>,
}

/// A pod's DNS name under a headless Service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct MemberName {
    /// The name of the Service.
    pub subdomain: String,
    /// `None` for the pod's name, so that the pods of a StatefulSet share their template.
    pub hostname: Option<String>,
}

impl Deref for Workload {
    type Target = WorkloadTemplate;

    fn deref(&self) -> &WorkloadTemplate {
        &self.template
    }
}

impl DerefMut for Workload {
    fn deref_mut(&mut self) -> &mut WorkloadTemplate {
        Arc::make_mut(&mut self.template)
    }
}

impl Workload {
    /// Whether a tunnel of `peer` from this workload's address comes from another network. For the clients of its
    /// passthrough listeners, an east-west gateway opens tunnels of its own.
    pub fn relays_for(&self, peer: &SpiffeId) -> bool {
        self.east_west_gateway && self.identity != *peer
    }

    /// Creates a workload with defaults in all other fields.
    pub fn new(
        uid: impl Into<Arc<str>>,
        namespace: impl Into<Arc<str>>,
        identity: SpiffeId,
    ) -> Self {
        let empty: Arc<str> = "".into();
        let template = WorkloadTemplate {
            namespace: namespace.into(),
            hostname: empty.clone(),
            network: empty.clone(),
            identity,
            waypoint: None,
            network_gateway: None,
            canonical_name: empty.clone(),
            canonical_revision: empty.clone(),
            workload_type: WorkloadType::Deployment,
            workload_name: empty.clone(),
            application_tunnel: None,
            services: Arc::default(),
            authorization_policies: Vec::new(),
            cluster_id: DEFAULT_CLUSTER.into(),
            east_west_gateway: false,
            remote_ingresses: Box::default(),
            remote_name: None,
            member: None,
            linkerd: None,
            exclusions: None,
            egress: None,
            service_ranges: Box::default(),
            network_policy: None,
            peer_authentication: None,
            udp_tunnel: false,
            private_waypoint: false,
            draining: false,
            proxy_role: None,
            udp_services: Box::default(),
        };
        Self {
            uid: uid.into(),
            pod_uid: None,
            name: WorkloadName::default(),
            addresses: IpAddresses::default(),
            protocol: TunnelProtocol::None,
            node: empty,
            native_tunnel: false,
            status: HealthStatus::Healthy,
            locality: Arc::default(),
            network_mode: NetworkMode::Standard,
            capacity: 1,
            template: Arc::new(template),
        }
    }

    /// The first label of its DNS name under the Service of this name.
    pub fn member_name(&self, service: &str) -> Option<&str> {
        let member = self
            .member
            .as_ref()
            .filter(|member| member.subdomain == service)?;
        Some(member.hostname.as_deref().unwrap_or(&self.name))
    }

    /// Changes fields of its template.
    #[must_use]
    pub fn with_template(mut self, change: impl FnOnce(&mut WorkloadTemplate)) -> Self {
        change(&mut self);
        self
    }

    /// The port map it has as an endpoint of a service; none if it does not back that service.
    pub fn ports_for(&self, namespace: &str, hostname: &str) -> Option<&Ports> {
        self.services
            .iter()
            .find(|m| *m.service.hostname == *hostname && *m.service.namespace == *namespace)
            .map(|m| &m.ports)
    }

    /// One of its addresses, as NetworkPolicies see it.
    pub fn policy_endpoint(&self, ip: IpAddr) -> network_policy::Endpoint {
        network_policy::Endpoint {
            ip: ip.to_canonical(),
            pod: self.network_policy.clone(),
            is_in_mesh: self.protocol == TunnelProtocol::Hbone,
        }
    }

    /// Whether its address is user-declared, in a WorkloadEntry, a ServiceEntry or an EndpointSlice.
    pub fn is_declared(&self) -> bool {
        let rest = self.uid_after_cluster();
        rest.starts_with(b"/networking.istio.io/") || rest.starts_with(b"/discovery.k8s.io/")
    }

    pub fn is_pod(&self) -> bool {
        self.uid_after_cluster().starts_with(b"//Pod/")
    }

    /// Whether it is an inline endpoint of a ServiceEntry.
    pub(crate) fn is_entry_endpoint(&self) -> bool {
        self.uid_after_cluster()
            .starts_with(b"/networking.istio.io/ServiceEntry/")
    }

    /// A uid is `cluster/group/kind/...`. This runs for every connection.
    fn uid_after_cluster(&self) -> &[u8] {
        let uid = self.uid.as_bytes();
        let cluster = uid.iter().position(|byte| *byte == b'/');
        &uid[cluster.unwrap_or(0)..]
    }

    /// Whether connections to its address use mutual TLS, to itself, its Linkerd sidecar or its waypoint.
    pub fn is_protected(&self) -> bool {
        self.protocol == TunnelProtocol::Hbone || self.waypoint.is_some() || self.has_sidecar()
    }

    /// The tunnel protocol for one of its ports. A port that an annotation exempts from capture has none.
    pub fn protocol_for(&self, port: u16) -> TunnelProtocol {
        match (&self.linkerd, &self.exclusions) {
            (Some(linkerd), _) if linkerd.skips(port) => TunnelProtocol::None,
            (_, Some(excluded)) if excluded.has_inbound_port(port) => TunnelProtocol::None,
            _ => self.protocol,
        }
    }

    /// Whether Linkerd's proxy runs in it.
    pub fn has_sidecar(&self) -> bool {
        self.linkerd.as_ref().is_some_and(|linkerd| linkerd.sidecar)
    }

    /// Its Linkerd sidecar, if that intercepts connections to `port`.
    pub fn sidecar_for(&self, port: u16) -> Option<&Arc<Linkerd>> {
        self.linkerd
            .as_ref()
            .filter(|linkerd| linkerd.sidecar && !linkerd.skips(port))
    }

    /// Whether connections from and to it need a certificate of its identity.
    pub fn needs_certificate(&self) -> bool {
        self.protocol == TunnelProtocol::Hbone || self.native_tunnel
    }
}

/// A workload's membership in a service, with its port mapping.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Membership {
    pub service: NamespacedHostname,
    /// Its ports as this workload serves them.
    pub ports: Ports,
}

/// How a workload is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
pub enum TunnelProtocol {
    /// Plain TCP.
    #[serde(rename = "TCP")]
    None,
    #[serde(rename = "HBONE")]
    Hbone,
}

/// Whether a workload is ready for traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
pub enum HealthStatus {
    Healthy,
    /// It is not ready; used only by services that allow unhealthy endpoints.
    Unhealthy,
}

/// Whether a workload uses the host network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Deserialize)]
pub enum NetworkMode {
    /// It has its own address.
    Standard,
    /// It shares the node's address, so it must not be looked up by address.
    HostNetwork,
}

/// The kind of a workload's owner.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum WorkloadType {
    /// A Deployment, or anything not listed here.
    Deployment,
    CronJob,
    /// A bare pod.
    Pod,
    Job,
}

impl WorkloadType {
    /// Its name in telemetry.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Deployment => "deployment",
            Self::CronJob => "cronjob",
            Self::Pod => "pod",
            Self::Job => "job",
        }
    }
}

impl fmt::Display for WorkloadType {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// How the inner connection of a tunnel reaches the application.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ApplicationTunnel {
    /// The header sent before the application data.
    pub protocol: ApplicationProtocol,
    /// The port to connect to instead of the resolved one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
}

/// The header sent before the application data of an inner connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub enum ApplicationProtocol {
    None,
    /// A PROXY protocol v2 header.
    Proxy,
}

/// Where a workload runs; empty parts are unknown.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Locality {
    pub region: Arc<str>,
    /// The zone within the region.
    pub zone: Arc<str>,
    /// The subzone within the zone.
    pub subzone: Arc<str>,
}

impl Locality {
    /// Whether all parts are empty.
    pub fn is_empty(&self) -> bool {
        self.region.is_empty() && self.zone.is_empty() && self.subzone.is_empty()
    }
}

/// The kind of L7 proxy that a workload runs. No policy guards its ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum ProxyRole {
    Waypoint,
    Gateway,
}
