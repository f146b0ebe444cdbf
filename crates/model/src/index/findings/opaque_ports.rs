// SPDX-License-Identifier: Apache-2.0
//! Finds ports that a pod's annotation makes opaque, but that are parsed for its Service.

use std::sync::Arc;

use kinds::Kind;
use kinds::linkerd::PortSet;
use kinds::linkerd::annotations::OPAQUE_PORTS;
use proto::waypoint::Protocol;

use super::{Findings, add};
use crate::index::Index;
use crate::index::store::NamespaceObjects;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::TargetPort;
use crate::object::{NamespacedName, Problem};

impl Index {
    pub(super) fn check_opaque_ports(
        &self,
        namespace: &Arc<str>,
        ns: &NamespaceObjects,
        findings: &mut Findings,
    ) {
        let services = ns.services.iter();
        for (name, service) in
            services.filter(|(_, service)| self.linkerd().is_some() && !service.selector.is_empty())
        {
            let ports = self.with_opaque_ports(&ns.namespace, service);
            for port in ports
                .iter()
                .filter(|port| port.waypoint_protocol == Some(Protocol::Detect))
            {
                let mut pods = ns
                    .selected_pods(&service.selector)
                    .filter_map(|pod| ns.pods.get(pod));
                if let Some(pod) = pods.find(|pod| is_opaque(pod, &port.target)) {
                    let reason = format!(
                        "lacks port {}, which the pods of {} list as opaque: a waypoint still detects its protocol",
                        port.port, pod.workload_name
                    );
                    let problem =
                        Problem::new(format!("metadata.annotations[{OPAQUE_PORTS:?}]"), reason);
                    add(
                        findings,
                        Kind::Service,
                        &NamespacedName::new(namespace.clone(), name.clone()),
                        problem,
                    );
                }
            }
        }
    }
}

fn is_opaque(pod: &Pod, target: &TargetPort) -> bool {
    let target = match target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Named(name) => pod.port(name),
    };
    let listed = pod.linkerd_annotations().get(OPAQUE_PORTS).zip(target);
    listed.is_some_and(|(list, target)| {
        PortSet::parse(list, &|name| pod.port(name))
            .0
            .contains(target)
    })
}
