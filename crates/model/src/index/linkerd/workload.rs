// SPDX-License-Identifier: Apache-2.0
//! Linkerd's part of Workloads and service ports: who speaks Linkerd's TLS, and which ports are skipped or opaque.

use std::borrow::Cow;

use kinds::linkerd::annotations::Annotations;
use kinds::linkerd::{PortSet, annotations};
use proto::{waypoint, workload as wire};

use super::policy::{proxy_opaque_ports, sidecars};
use crate::index::state::State;
use crate::input::kubernetes::namespace::Namespace;
use crate::input::kubernetes::pod::{Health, Pod, PodNetwork, Tunnel};
use crate::input::kubernetes::service::{Service, ServicePort};
use crate::input::linkerd::external_workload::{self, External};
use crate::input::linkerd::workload::ADMIN_PORTS;
use crate::object::NamespacedName;
use crate::wellknown;

/// The `appProtocol` of a Service port that is relayed as bytes.
const OPAQUE_PROTOCOL: &str = "linkerd.io/opaque";

/// Whether a pod's labels or annotations ask for it to be captured. The node agent's own selectors and excluded
/// namespaces are not known here.
pub(crate) fn is_enrolled(state: &State, namespace: &Namespace, pod: &Pod) -> bool {
    let modes =
        [&*pod.labels, &namespace.labels].map(|labels| labels.get(wellknown::DATAPLANE_MODE));
    let by_label = match modes.map(|mode| mode.map(String::as_str)) {
        [Some("none"), _] => Some(false),
        [Some("ambient"), _] | [_, Some("ambient")] => Some(true),
        [_, Some("none")] => Some(false),
        _ => None,
    };

    let by_annotation = || {
        let [own, inherited] =
            [pod.linkerd_annotations(), &namespace.linkerd].map(|all| all.get(annotations::INJECT));
        state
            .linkerd()
            .is_some_and(|settings| settings.inject_enrols)
            && annotations::requests_mesh(own, inherited)
    };
    pod.network == PodNetwork::Own
        && pod.sidecar().is_none()
        && by_label.unwrap_or_else(by_annotation)
}

/// The Linkerd field of a pod's Workload. `None` if the pod does not speak Linkerd's TLS.
pub(crate) fn linkerd_of_pod(
    state: &State,
    name: &NamespacedName,
    pod: &Pod,
) -> Option<Box<wire::Linkerd>> {
    let server_name = state
        .linkerd()?
        .identity(&name.namespace, &pod.service_account);
    let namespace = state.workloads.namespaces.get(&name.namespace);
    let mut field = wire::Linkerd {
        server_name,
        ..wire::Linkerd::default()
    };

    // A ready pod that is not captured yet cannot answer TLS. One that is not ready is captured before it starts.
    let is_starting = pod.health == Health::NotReady && is_enrolled(state, namespace, pod);
    if let Some(sidecar) = pod.sidecar() {
        field.sidecar = true;
        field.inbound_port = sidecar.inbound_port.into();
        field.skipped_ports = wire_ports(&sidecar.skipped);
        field.admin_ports = sidecar.admin_ports.map(u32::from).into();
        field.relays = (sidecars::relays(state, name, pod).iter())
            .map(|(waypoint, ports)| wire::linkerd::Relay {
                namespace: waypoint.namespace.to_string(),
                name: waypoint.name.to_string(),
                ports: wire_ports(ports),
            })
            .collect();
        field.opaque_ports =
            wire_ports(&proxy_opaque_ports(state, kinds::Kind::Pod, name).unwrap_or_default());
    } else if pod.tunnel == Tunnel::Captured || (pod.tunnel == Tunnel::None && is_starting) {
        let skipped = pod
            .linkerd_annotations()
            .inherited(&namespace.linkerd, annotations::SKIP_INBOUND_PORTS);
        field.skipped_ports =
            wire_ports(&PortSet::parse(skipped.unwrap_or_default(), &|name| pod.port(name)).0);
    } else if !pod.is_waypoint() {
        return None;
    }
    Some(Box::new(field))
}

/// The opaque ports of a Service: by its annotation, else its namespace's, else the default list. `named`
/// resolves its port names.
pub(crate) fn service_opaque_ports(
    state: &State,
    own: &Annotations,
    namespace: &Namespace,
    named: &dyn Fn(&str) -> Option<u16>,
) -> PortSet {
    match own.inherited(&namespace.linkerd, annotations::OPAQUE_PORTS) {
        Some(text) => PortSet::parse(text, named).0,
        None => state
            .linkerd()
            .iter()
            .flat_map(|settings| settings.opaque_ports.iter().cloned())
            .collect(),
    }
}

/// Whether waypoints apply Linkerd's rules to the Services of a namespace where those differ from Istio's. They do not
/// if it was enrolled only in Istio's way.
pub(crate) fn follows_linkerd(state: &State, namespace: &str) -> bool {
    state
        .linkerd()
        .is_some_and(|settings| settings.preserves_requests)
        && {
            let namespace = state.workloads.namespaces.get(namespace);
            let is_labelled = namespace
                .labels
                .get(wellknown::DATAPLANE_MODE)
                .is_some_and(|mode| mode == "ambient");
            !is_labelled || namespace.linkerd.get(annotations::INJECT).is_some()
        }
}

/// A Service's ports. Under Linkerd's rules only `appProtocol` declares a protocol, and a port's name does not.
pub(crate) fn declared_ports<'a>(
    state: &State,
    namespace: &str,
    service: &'a Service,
) -> Cow<'a, [ServicePort]> {
    let mut ports = Cow::Borrowed(&*service.ports);
    if follows_linkerd(state, namespace) {
        for port in ports
            .to_mut()
            .iter_mut()
            .filter(|port| !service.app_protocols.contains_key(&port.port))
        {
            port.waypoint_protocol = port.waypoint_protocol.and(Some(waypoint::Protocol::Detect));
        }
    }
    ports
}

/// A Service's ports, with the opaque ones as TCP. As in Linkerd, `appProtocol` wins over the annotation. The
/// default list applies only to ports whose protocol would be detected.
pub(crate) fn with_opaque_ports<'a>(
    state: &State,
    namespace: &str,
    service: &'a Service,
) -> Cow<'a, [ServicePort]> {
    if state.linkerd().is_none() {
        return Cow::Borrowed(&service.ports);
    }
    let mut ports = declared_ports(state, namespace, service).into_owned();
    let namespace = state.workloads.namespaces.get(namespace);
    let own = &service.linkerd;
    let opaque = service_opaque_ports(state, own, namespace, &|name| service.port_named(name));
    let is_annotated = own
        .inherited(&namespace.linkerd, annotations::OPAQUE_PORTS)
        .is_some();

    for port in &mut ports {
        let Some(protocol) = &mut port.waypoint_protocol else {
            continue;
        };
        let is_opaque = match service.app_protocols.get(&port.port) {
            Some(declared) => declared == OPAQUE_PROTOCOL,
            None => {
                opaque.contains(port.port)
                    && (is_annotated || *protocol == waypoint::Protocol::Detect)
            }
        };
        if is_opaque {
            *protocol = waypoint::Protocol::Tcp;
        }
    }
    Cow::Owned(ports)
}

/// Turns the Workload of a WorkloadEntry into that of the ExternalWorkload that it was read from.
pub(crate) fn complete_external(state: &State, external: &External, message: &mut wire::Workload) {
    message.name = external_workload::origin(&message.name).1.to_owned();
    let cluster = &state.mesh().cluster_id;
    message.uid = format!(
        "{cluster}/workload.linkerd.io/ExternalWorkload/{}/{}",
        message.namespace, message.name
    );

    if external.health == Health::NotReady {
        message.set_status(wire::WorkloadStatus::Unhealthy);
    }
    let skipped = external.annotations.get(annotations::SKIP_INBOUND_PORTS);
    let name = NamespacedName::new(&*message.namespace, &*message.name);
    let opaque = proxy_opaque_ports(state, kinds::Kind::ExternalWorkload, &name);
    message.linkerd = Some(Box::new(wire::Linkerd {
        server_name: external.server_name.clone(),
        inbound_port: external.inbound_port.into(),
        sidecar: true,
        admin_ports: ADMIN_PORTS.map(u32::from).into(),
        relays: Vec::new(),
        skipped_ports: wire_ports(&PortSet::parse(skipped.unwrap_or_default(), &|_| None).0),
        uri_identity: external.uri_identity.clone(),
        opaque_ports: wire_ports(&opaque.unwrap_or_default()),
    }));
}

pub(crate) fn wire_ports(ports: &PortSet) -> Vec<wire::linkerd::PortRange> {
    let ranges = ports.ranges().iter();
    ranges
        .map(|range| wire::linkerd::PortRange {
            first: (*range.start()).into(),
            last: (*range.end()).into(),
        })
        .collect()
}
