// SPDX-License-Identifier: Apache-2.0
//! The stand-in for a container that the lab cannot run: an HTTP/1.1 and HTTP/2 server that returns the pod's name.

use std::collections::BTreeSet;

use cluster::k8s_openapi::api::core::v1::Container;
use cluster::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use kinds::{Pod, Service};
use rustix::thread::CapabilitySet;

use crate::isolation::launch::CapabilityGrant;
use crate::lab::container::{BinaryPaths, ProcessSpec};
use crate::topology::PodName;

/// The `imageID` of a stand-in in its pod's status.
pub(super) const IMAGE_ID: &str = "culvert/stand-in";

/// A stand-in without ports yet.
pub(super) fn process(binaries: &BinaryPaths, pod: &PodName) -> ProcessSpec {
    let grant = CapabilityGrant::Exactly(CapabilitySet::NET_BIND_SERVICE);
    ProcessSpec {
        environment: [("POD_NAME".to_owned(), pod.name.clone())].into(),
        ..ProcessSpec::new(
            binaries.executable.clone(),
            arguments(&BTreeSet::new()),
            grant,
        )
    }
}

/// The command line of a stand-in. The server needs at least one port, so it gets an ephemeral one if `ports` is empty.
pub(super) fn arguments(ports: &BTreeSet<u16>) -> Vec<String> {
    let ports = ports.iter().copied().chain(ports.is_empty().then_some(0));
    let services = ports.map(|port| format!("web={port}"));
    std::iter::once("serve".to_owned())
        .chain(services)
        .collect()
}

/// The TCP ports that a container declares.
pub(super) fn declared_ports(container: &Container) -> BTreeSet<u16> {
    let ports = container.ports.iter().flatten();
    let tcp = ports.filter(|port| is_tcp(port.protocol.as_deref()));
    tcp.filter_map(|port| port.container_port.try_into().ok())
        .collect()
}

/// The numeric TCP target ports of a Service, if it selects the pod. Named ports are declared by a container anyway.
pub(super) fn target_ports(service: &Service, pod: &Pod) -> Vec<u16> {
    let labels = pod.metadata.labels.as_ref();
    let has = |(key, value)| labels.and_then(|labels| labels.get::<String>(key)) == Some(value);
    let selecting = service.spec.iter().filter(|spec| {
        let selector = spec.selector.as_ref();
        service.metadata.namespace == pod.metadata.namespace
            && selector.is_some_and(|selector| !selector.is_empty() && selector.iter().all(has))
    });
    let ports = selecting.flat_map(|spec| spec.ports.iter().flatten());
    let tcp = ports.filter(|port| is_tcp(port.protocol.as_deref()));
    tcp.filter_map(|port| match &port.target_port {
        None | Some(IntOrString::Int(0)) => port.port.try_into().ok(),
        Some(IntOrString::Int(number)) => (*number).try_into().ok(),
        Some(IntOrString::String(_)) => None,
    })
    .collect()
}

fn is_tcp(protocol: Option<&str>) -> bool {
    protocol.is_none_or(|protocol| protocol == "TCP")
}
