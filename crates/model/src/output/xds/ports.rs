// SPDX-License-Identifier: Apache-2.0
//! Resolves each service port to the target port of a workload that backs the service.
//!
//! A named port that a workload lacks is omitted for that workload only, so that a rolling rename works.

use proto::workload as wire;

use crate::input::istio::endpoint::Endpoint;
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::{Service, ServicePort, TargetPort};
use crate::input::kubernetes::slice::Slice;

/// The ports for a Service message. A target port of 0 means that each endpoint has its own.
pub(crate) fn of_service(ports: &[ServicePort]) -> Vec<wire::Port> {
    let port = |port: &ServicePort| wire::Port {
        service_port: port.port.into(),
        target_port: match &port.target {
            TargetPort::Number(number) => (*number).into(),
            TargetPort::Named(_) => 0,
        },
        app_protocol: port.protocol.into(),
    };
    ports.iter().map(port).collect()
}

/// The same for a Kubernetes Service. Without a selector `targetPort` is ignored: an endpoint has only its slice's ports.
pub(crate) fn of_kubernetes_service(service: &Service) -> Vec<wire::Port> {
    let mut ports = of_service(&service.ports);
    if service.selector.is_empty() {
        for port in &mut ports {
            port.target_port = 0;
        }
    }
    ports
}

/// The ports of a pod that backs a Service.
pub(crate) fn service_at_pod(service: &Service, pod: &Pod) -> Vec<wire::Port> {
    map_ports(&service.ports, |_, target| match target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Named(name) => pod.port(name),
    })
}

/// The ports of a non-pod workload that backs a Service.
pub(crate) fn service_at_endpoint(service: &Service, endpoint: &Endpoint) -> Vec<wire::Port> {
    map_ports(&service.ports, |name, target| match target {
        TargetPort::Number(number) => endpoint.port(name).or(Some(*number)),
        TargetPort::Named(name) => endpoint.port(name),
    })
}

/// The ports of a pod that backs a ServiceEntry.
pub(crate) fn entry_at_pod(ports: &[ServicePort], pod: &Pod) -> Vec<wire::Port> {
    map_ports(ports, |name, target| pod.port(name).or(number(target)))
}

/// The ports of a non-pod workload that backs a ServiceEntry.
pub(crate) fn entry_at_endpoint(ports: &[ServicePort], endpoint: &Endpoint) -> Vec<wire::Port> {
    map_ports(ports, |name, target| endpoint.port(name).or(number(target)))
}

/// The ports of an EndpointSlice endpoint, matched to the Service's ports by name.
pub(crate) fn slice_of_service(service: &Service, slice: &Slice) -> Vec<wire::Port> {
    match_names(&service.ports, &slice.ports)
}

/// The UDP ports of an EndpointSlice endpoint.
pub(crate) fn udp_of_slice(service: &Service, slice: &Slice) -> Vec<wire::Port> {
    match_names(&service.udp_ports, &slice.udp_ports)
}

/// The UDP ports of a pod that backs a Service.
pub(crate) fn udp_at_pod(service: &Service, pod: &Pod) -> Vec<wire::Port> {
    map_ports(&service.udp_ports, |_, target| match target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Named(name) => Some(
            pod.other_ports
                .iter()
                .find(|port| port.name == *name)?
                .number,
        ),
    })
}

/// The UDP ports that an endpoint's list for all protocols lacks, if there are any.
pub(crate) fn other_udp_ports(
    mut ports: Vec<wire::Port>,
    listed: &[wire::Port],
) -> Option<wire::PortList> {
    ports.retain(|port| !listed.contains(port));
    (!ports.is_empty()).then_some(wire::PortList { ports })
}

fn match_names(ports: &[ServicePort], targets: &[(String, u16)]) -> Vec<wire::Port> {
    let ports = targets.iter().filter_map(|(name, number)| {
        let port = ports.iter().find(|port| port.name == *name)?;
        Some(pair(port.port, *number))
    });
    ports.collect()
}

fn number(target: &TargetPort) -> Option<u16> {
    match target {
        TargetPort::Number(number) => Some(*number),
        TargetPort::Named(_) => None,
    }
}

fn map_ports(
    ports: &[ServicePort],
    resolve: impl Fn(&str, &TargetPort) -> Option<u16>,
) -> Vec<wire::Port> {
    let port = |port: &ServicePort| Some(pair(port.port, resolve(&port.name, &port.target)?));
    ports.iter().filter_map(port).collect()
}

fn pair(service: u16, target: u16) -> wire::Port {
    wire::Port {
        service_port: service.into(),
        target_port: target.into(),
        app_protocol: 0,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::input::istio::{endpoint, service_entry};
    use crate::input::kubernetes::{pod, service};

    fn service(ports: Value) -> Service {
        let object = serde_json::from_value(json!({ "spec": { "ports": ports } }));
        service::parse(&object.expect("a Service"))
            .expect("not an alias")
            .value
    }

    fn entry(ports: Value) -> Vec<ServicePort> {
        let object = json!({"spec": {"hosts": ["a"], "ports": ports}});
        let object = serde_json::from_value(object).expect("a ServiceEntry");
        service_entry::parse(&object).value.ports
    }

    /// A pod with `web` on 8080 and, in a native sidecar, `side` on 9000.
    fn a_pod() -> Pod {
        let object = serde_json::from_value(json!({
            "metadata": {"name": "p"},
            "spec": {
                "containers": [{"name": "a", "ports": [
                    {"name": "web", "containerPort": 8080},
                    {"name": "udp", "containerPort": 53, "protocol": "UDP"}]}],
                "initContainers": [{"name": "i", "restartPolicy": "Always",
                                    "ports": [{"name": "side", "containerPort": 9000}]}],
            },
        }));
        pod::parse(&object.expect("a Pod")).value
    }

    /// A workload entry with `web` on 7070 and `http` on 7071.
    fn an_endpoint() -> Endpoint {
        let spec = json!({"address": "192.0.2.1", "ports": {"web": 7070, "http": 7071}});
        let spec = serde_json::from_value(spec).expect("a spec");
        endpoint::parse(&spec, "spec", &mut Vec::new()).expect("a valid endpoint")
    }

    fn check(actual: Vec<wire::Port>, expected: &[(u32, u32)]) {
        let pairs: Vec<_> = actual
            .iter()
            .map(|p| (p.service_port, p.target_port))
            .collect();
        assert_eq!(pairs, expected);
    }

    #[test]
    fn service_ports_resolve_to_pod_ports() {
        let check_ports = |ports: Value, expected: &[(u32, u32)]| {
            check(service_at_pod(&service(ports), &a_pod()), expected);
        };
        check_ports(json!([{"port": 80}]), &[(80, 80)]);
        check_ports(json!([{"port": 80, "targetPort": 8081}]), &[(80, 8081)]);
        check_ports(json!([{"port": 80, "targetPort": "web"}]), &[(80, 8080)]);
        check_ports(json!([{"port": 80, "targetPort": "side"}]), &[(80, 9000)]);
        check_ports(
            json!([{"port": 80, "targetPort": "none"}, {"port": 81, "name": "web"}]),
            &[(81, 81)],
        );
        check_ports(json!([{"port": 80, "targetPort": "udp"}]), &[]);
        check_ports(json!([]), &[]);
    }

    #[test]
    fn only_the_tcp_port_is_used_if_ports_share_a_number() {
        let udp = json!({"port": 53, "name": "udp", "protocol": "UDP", "targetPort": 5353});
        let tcp = json!({"port": 53, "name": "tcp", "targetPort": "web"});
        for ports in [json!([udp, tcp]), json!([tcp, udp])] {
            let service = service(ports);
            check(service_at_pod(&service, &a_pod()), &[(53, 8080)]);
            check(of_service(&service.ports), &[(53, 0)]);
        }
    }

    #[test]
    fn a_service_without_selector_has_no_target_port_of_its_own() {
        let mut service = service(json!([{"port": 80, "targetPort": 8080}]));
        check(of_kubernetes_service(&service), &[(80, 0)]);
        service.selector.insert("app".into(), "web".into());
        check(of_kubernetes_service(&service), &[(80, 8080)]);
    }

    #[test]
    fn service_ports_resolve_to_workload_entry_ports() {
        let check_ports = |ports: Value, expected: &[(u32, u32)]| {
            check(
                service_at_endpoint(&service(ports), &an_endpoint()),
                expected,
            );
        };
        check_ports(
            json!([{"port": 80, "name": "x", "targetPort": 8081}]),
            &[(80, 8081)],
        );
        // The entry's port with the service port's name overrides a numeric target port.
        check_ports(
            json!([{"port": 80, "name": "http", "targetPort": 8081}]),
            &[(80, 7071)],
        );
        // A named target port is looked up by its own name.
        check_ports(
            json!([{"port": 80, "name": "http", "targetPort": "web"}]),
            &[(80, 7070)],
        );
        check_ports(
            json!([{"port": 80, "name": "http", "targetPort": "none"}]),
            &[],
        );
    }

    #[test]
    fn service_entry_ports_resolve_to_pod_and_workload_entry_ports() {
        let ports = json!([
            {"number": 80, "name": "web"}, {"number": 81, "name": "x", "targetPort": 8081},
            {"number": 82, "name": "http"}, {"number": 83, "name": "y"}]);
        check(
            entry_at_pod(&entry(ports.clone()), &a_pod()),
            &[(80, 8080), (81, 8081), (82, 82), (83, 83)],
        );
        check(
            entry_at_endpoint(&entry(ports), &an_endpoint()),
            &[(80, 7070), (81, 8081), (82, 7071), (83, 83)],
        );
    }

    #[test]
    fn slice_ports_are_matched_to_service_ports_by_name() {
        let slice = Slice {
            static_udp_addresses: Vec::new(),
            udp_ports: Vec::new(),
            service: "s".into(),
            ports: vec![("a".into(), 8080), ("b".into(), 8081)],
            pods: Vec::new(),
            endpoints: Vec::new(),
            details: Default::default(),
        };
        let ports = json!([{"port": 80, "name": "a"}, {"port": 82, "name": "c"}]);
        check(slice_of_service(&service(ports), &slice), &[(80, 8080)]);
    }
}
