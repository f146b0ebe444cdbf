// SPDX-License-Identifier: Apache-2.0
//! Linkerd's resources in the index, and what its sidecars ask the control plane. While Linkerd support is off, each
//! resource is reported and none is stored.

mod annotations;
mod destinations;
pub(crate) mod egress;
mod egress_ranges;
mod endpoints;
mod host_ports;
pub(crate) mod policy;
mod rate_limit;
pub(crate) mod route_tables;
pub(crate) mod routes;
mod sidecar_backends;
pub(crate) mod workload;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use kinds::{Kind, ObjectKey};
use linkerd_policy::{Inbound, Release, Settings};

use super::state::area;
use super::workloads::binding::waypoints_of;
use super::{Changes, Index};
use crate::input::linkerd::profile::Profile;
use crate::object::NamespacedName;

pub use self::destinations::{Declared, ServicePort, Target};
pub use self::endpoints::{
    Dependencies, Endpoint, Endpoints, Preference, ServiceTarget, Tls, Transport,
};
pub use self::policy::access::{Access, PortAccess};
pub use crate::input::linkerd::server_route::{inbound_rules, sidecar_routes};

/// The problem of each Linkerd object while support is off.
pub(crate) const DISABLED: &str = "has no effect, because Linkerd support is off: set the chart value linkerd.enabled, or LINKERD_ENABLED=true";

const TRUST_ROOT_SHA256: &str = "linkerd.io/trust-root-sha256";

area! {
    /// Linkerd's inbound policy and outbound configuration.
    Linkerd {
        outbound: routes::OutboundConfig,
        egress: egress::EgressNetworks,
        rate_limits: rate_limit::RateLimits,
        policies: policy::InboundPolicies,
        annotations: annotations::AnnotationChecks,
        host_ports: host_ports::HostPorts,
    }
}

impl Index {
    /// The settings of the Linkerd installation. `None` if Linkerd support is off.
    pub fn linkerd(&self) -> Option<&Settings> {
        self.state.linkerd()
    }

    /// Applies the default inbound policy and the default opaque ports of `current`.
    pub fn set_linkerd_defaults(&mut self, current: &Settings) -> Changes {
        self.state.set_linkerd_defaults(current, &mut self.work);
        self.derive()
    }

    /// The namespace of the pod with a sidecar, or the ExternalWorkload, that has this address.
    pub fn linkerd_proxy_namespace(&self, ip: IpAddr) -> Option<String> {
        let workload = endpoints::workload_at(&self.state, ip)?;
        workload.linkerd?.sidecar.then_some(workload.namespace)
    }

    /// Whether an ExternalWorkload of the namespace has this identity, which is a URI or a DNS name.
    pub fn has_external_workload(&self, namespace: &str, identity: &str) -> bool {
        let entries = self
            .state
            .workloads
            .workload_entries
            .objects()
            .in_namespace(namespace);
        let mut external = entries.filter_map(|(_, entry)| entry.external.as_deref());
        external.any(|workload| match workload.uri_identity.as_str() {
            "" => workload.server_name == identity,
            uri => uri == identity,
        })
    }

    /// If a Server protects the application of a new pod, the ports that Servers and Services name for it.
    pub fn linkerd_protected_ports(
        &self,
        namespace: &str,
        pod: &kinds::Pod,
    ) -> Option<BTreeSet<u16>> {
        policy::sidecars::protected_ports(&self.state, namespace, pod)
    }

    /// A namespace's labels and Linkerd annotations, as a Namespace object.
    pub fn linkerd_namespace(&self, name: &str) -> Option<serde_json::Value> {
        let namespace = self.state.workloads.namespaces.object(name)?;
        let metadata = serde_json::json!({"name": name, "labels": namespace.labels, "annotations": namespace.linkerd.0});
        Some(serde_json::json!({"metadata": metadata}))
    }

    /// The Service that a host name or a VIP refers to.
    pub fn linkerd_resolve(&self, target: &Target) -> Option<ServiceTarget> {
        match target {
            Target::Host(host, port) => self.linkerd_service_target(host, *port),
            Target::Address(address) => {
                let service = self
                    .state
                    .workloads
                    .services
                    .by_address()
                    .get(address.ip())
                    .first()?;
                Some(ServiceTarget {
                    service: service.clone(),
                    port: address.port(),
                    pod: None,
                })
            }
        }
    }

    /// Parses `[<host name>.]<service>.<namespace>.svc[.<cluster domain>]`. The Service need not exist.
    pub fn linkerd_service_target(&self, host: &str, port: u16) -> Option<ServiceTarget> {
        let relative = host
            .strip_suffix(&self.state.mesh().cluster_domain)
            .and_then(|rest| rest.strip_suffix('.'));
        let names = relative.unwrap_or(host).strip_suffix(".svc")?;
        let (pod, service, namespace) = match names.split('.').collect::<Vec<_>>()[..] {
            [service, namespace] => (None, service, namespace),
            [pod, service, namespace] => (Some(pod.to_owned()), service, namespace),
            _ => return None,
        };
        let service = NamespacedName::new(namespace, service);
        Some(ServiceTarget { service, port, pod })
    }

    /// `None` if the Service does not exist, and `Some(None)` if it has no such port.
    pub fn linkerd_service_port(&self, target: &ServiceTarget) -> Option<Option<ServicePort>> {
        destinations::linkerd_service_port(&self.state, target)
    }

    /// Whether a connection to this address is relayed without protocol detection.
    pub fn linkerd_is_opaque(&self, address: SocketAddr) -> bool {
        destinations::linkerd_is_opaque(&self.state, address)
    }

    /// Whether the Linkerd proxy of a pod can send a TLS server name that is not the server's identity.
    pub fn linkerd_sends_server_names(&self, namespace: &str, pod: &str) -> bool {
        let pod = self
            .state
            .workloads
            .pods
            .get(&NamespacedName::new(namespace, pod));
        let version = pod.and_then(|pod| {
            pod.linkerd_annotations()
                .get(kinds::linkerd::annotations::PROXY_VERSION)
        });
        version
            .and_then(Release::parse)
            .is_none_or(|release| release >= Release::V2_15)
    }

    /// The endpoints of a service port. `None` if there is no such Service.
    pub fn linkerd_endpoints(&self, target: &ServiceTarget) -> (Option<Endpoints>, Dependencies) {
        endpoints::service_endpoints(&self.state, target)
    }

    /// The workload that has this address or host port, whether it is ready or not.
    pub fn linkerd_endpoint(&self, address: SocketAddr) -> Option<Endpoint> {
        let address = host_ports::pod_address(&self.state, address).unwrap_or(address);
        let workload = endpoints::workload_at(&self.state, address.ip())?;
        Some(endpoints::linkerd_view(&self.state, &workload, address))
    }

    /// The effective policy of a port of a Pod or ExternalWorkload. `None` if the workload is unknown.
    pub fn linkerd_inbound(&self, workload: &ObjectKey, port: u16) -> Option<Inbound> {
        policy::sidecars::effective_policy(&self.state, workload, port)
    }

    /// What each kind of proxy would enforce for the workloads.
    pub fn linkerd_access(&self) -> Access<'_> {
        Access::new(&self.state)
    }

    /// What the inbound policy of a workload depends on: it admits the pods of its waypoints.
    pub fn linkerd_inbound_dependencies(&self, workload: &ObjectKey) -> Dependencies {
        let (Kind::Pod, Some(namespace)) = (workload.kind, &workload.namespace) else {
            return Dependencies::AllWorkloads;
        };
        let name = NamespacedName::new(namespace.as_str(), workload.name.as_str());
        let pod = self.state.workloads.pods.get(&name);
        let waypoints = pod
            .map(|pod| waypoints_of(&self.state, &name, pod))
            .unwrap_or_default();
        Dependencies::WorkloadsIn(
            waypoints
                .into_iter()
                .chain([name])
                .map(|name| name.namespace)
                .collect(),
        )
    }

    /// The EgressNetwork that applies to a client's connections to an address, and whether its policy is `Deny`.
    pub fn linkerd_egress(&self, ip: IpAddr, client_ns: &str) -> Option<(ObjectKey, bool)> {
        egress::linkerd_egress(&self.state, ip, client_ns)
    }

    /// The ServiceProfile for a client: that of its own namespace, or else that of the service's.
    pub fn linkerd_profile(
        &self,
        service: &NamespacedName,
        client_ns: &str,
    ) -> Option<(&NamespacedName, &Profile)> {
        routes::linkerd_profile(&self.state, service, client_ns)
    }

    /// The routes and annotations for a client of a Service or an EgressNetwork.
    pub fn linkerd_outbound(
        &self,
        parent: &ObjectKey,
        port: u16,
        client_ns: &str,
    ) -> routes::Outbound {
        routes::linkerd_outbound(&self.state, parent, port, client_ns)
    }

    /// Each pod with a running sidecar, and the hash of its trust anchors. A pod without the annotation is left out.
    pub fn sidecar_trust_roots(&self) -> impl Iterator<Item = (&NamespacedName, &str)> {
        let pods = annotations::running_sidecars(&self.state);
        pods.filter_map(|(name, pod)| {
            Some((name, pod.linkerd_annotations().get(TRUST_ROOT_SHA256)?))
        })
    }
}
