// SPDX-License-Identifier: Apache-2.0
//! Linkerd's resources in the index, and what its sidecars ask the control plane. While Linkerd support is off, each
//! resource is reported and none is stored.

mod annotations;
mod destinations;
pub(crate) mod egress;
mod egress_ranges;
mod endpoints;
pub(crate) mod policy;
mod rate_limit;
pub(crate) mod route_tables;
pub(crate) mod routes;
pub(crate) mod workload;

use std::net::{IpAddr, SocketAddr};

use kinds::{Kind, ObjectKey};
use linkerd_policy::{Inbound, Settings};

use super::Index;
use super::state::area;
use super::workloads::binding::waypoints_of;
use crate::input::linkerd::profile::Profile;
use crate::object::NamespacedName;

pub use self::destinations::{Declared, ServicePort, Target, inbound_rules};
pub use self::endpoints::{
    Dependencies, Endpoint, Endpoints, Preference, ServiceTarget, Tls, Transport,
};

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
    }
}

impl Index {
    /// The settings of the Linkerd installation. `None` if Linkerd support is off.
    pub fn linkerd(&self) -> Option<&Settings> {
        self.state.linkerd()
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

    /// Parses `[<pod>.]<service>.<namespace>.svc.<cluster domain>`. The Service need not exist.
    pub fn linkerd_service_target(&self, host: &str, port: u16) -> Option<ServiceTarget> {
        let names = host
            .strip_suffix(&self.state.mesh().cluster_domain)?
            .strip_suffix(".svc.")?;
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

    /// The endpoints of a service port. `None` if there is no such Service.
    pub fn linkerd_endpoints(&self, target: &ServiceTarget) -> (Option<Endpoints>, Dependencies) {
        endpoints::service_endpoints(&self.state, target)
    }

    /// The workload that has this address, whether it is ready or not.
    pub fn linkerd_endpoint(&self, address: SocketAddr) -> Option<Endpoint> {
        let workload = endpoints::workload_at(&self.state, address.ip())?;
        Some(endpoints::linkerd_view(&self.state, &workload, address))
    }

    /// The effective policy of a port of a Pod or ExternalWorkload. `None` if the workload is unknown.
    pub fn linkerd_inbound(&self, workload: &ObjectKey, port: u16) -> Option<Inbound> {
        policy::effective_policy(&self.state, workload, port)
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
