// SPDX-License-Identifier: Apache-2.0
//! Converts a Kubernetes Pod to the agent's model of it. No I/O.

use cluster::kinds::k8s_openapi::api::core::v1::Container;
use cluster::kinds::k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use cluster::kinds::{Pod as KubernetesPod, linkerd};

use crate::agent::state::{Pod, PodPhase, REDIRECTION_ANNOTATION, Redirection};
use crate::enroll::PodNetwork;

const DEFAULT_SERVICE_ACCOUNT: &str = "default";

/// Returns `None` for pods that are not scheduled on `node`.
pub(crate) fn pod_on_node(pod: &KubernetesPod, node: &str) -> Option<Pod> {
    let spec = pod.spec.as_ref()?;
    if spec.node_name.as_deref() != Some(node) {
        return None;
    }
    let annotations = pod.metadata.annotations.clone().unwrap_or_default();
    let status = pod.status.as_ref();
    let listed = status
        .and_then(|status| status.pod_ips.as_ref())
        .into_iter()
        .flatten()
        .map(|ip| ip.ip.as_str());
    let single = status.and_then(|status| status.pod_ip.as_deref());
    let mut ips = Vec::new();
    for ip in listed.chain(single).filter_map(|ip| ip.parse().ok()) {
        if !ips.contains(&ip) {
            ips.push(ip);
        }
    }
    Some(Pod {
        uid: pod.metadata.uid.clone()?,
        namespace: pod.metadata.namespace.clone().unwrap_or_default(),
        name: pod.metadata.name.clone().unwrap_or_default(),
        service_account: spec
            .service_account_name
            .clone()
            .filter(|name| !name.is_empty())
            .unwrap_or_else(|| DEFAULT_SERVICE_ACCOUNT.to_owned()),
        labels: pod.metadata.labels.clone().unwrap_or_default(),
        redirection: annotations
            .get(REDIRECTION_ANNOTATION)
            .and_then(|value| Redirection::parse(value)),
        annotations,
        network: if spec.host_network == Some(true) {
            PodNetwork::Host
        } else {
            PodNetwork::Isolated
        },
        phase: match status.and_then(|status| status.phase.as_deref()) {
            Some("Succeeded" | "Failed") => PodPhase::Terminated,
            _ => PodPhase::Running,
        },
        ips,
        has_linkerd_sidecar: linkerd::sidecar(pod).is_some(),
        named_ports: linkerd::named_ports(pod)
            .map(|(name, port)| (name.to_owned(), port))
            .collect(),
        probed_ports: (spec.containers.iter())
            .chain(spec.init_containers.iter().flatten())
            .flat_map(probed_ports)
            .collect(),
    })
}

/// The ports of a container's probes and lifecycle hooks.
fn probed_ports(container: &Container) -> Vec<u16> {
    let number = |port: &IntOrString| match port {
        IntOrString::Int(number) => Some(*number),
        // Like the kubelet: a name of this container, or else a number in quotes.
        IntOrString::String(name) => (container.ports.iter().flatten())
            .find(|port| port.name.as_ref() == Some(name))
            .map(|port| port.container_port)
            .or_else(|| name.parse().ok()),
    };

    let mut ports = Vec::new();
    let probes = [
        &container.liveness_probe,
        &container.readiness_probe,
        &container.startup_probe,
    ];
    for probe in probes.into_iter().flatten() {
        ports.extend(probe.http_get.iter().filter_map(|get| number(&get.port)));
        ports.extend(probe.tcp_socket.iter().filter_map(|tcp| number(&tcp.port)));
        ports.extend(probe.grpc.iter().map(|grpc| grpc.port));
    }
    let hooks = container.lifecycle.iter();
    let hooks = hooks.flat_map(|hooks| hooks.post_start.iter().chain(&hooks.pre_stop));
    ports.extend(hooks.filter_map(|hook| number(&hook.http_get.as_ref()?.port)));
    let ports = ports.into_iter();
    ports.filter_map(|port| port.try_into().ok()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(json: serde_json::Value) -> Option<Pod> {
        pod_on_node(&serde_json::from_value(json).unwrap(), "a")
    }

    #[test]
    fn pod_on_this_node_is_converted() {
        let pod = pod(serde_json::json!({
            "metadata": {"namespace": "shop", "name": "web", "uid": "u1",
                "annotations": {"ambient.istio.io/redirection": "enabled"}},
            "spec": {"nodeName": "a", "containers": [], "hostNetwork": true},
            "status": {"phase": "Failed", "podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}]}
        }))
        .unwrap();
        assert_eq!(pod.redirection, Some(Redirection::Enabled));
        assert_eq!(pod.service_account, "default");
        assert_eq!(
            (pod.network, pod.phase),
            (PodNetwork::Host, PodPhase::Terminated)
        );
        assert_eq!(pod.ips.len(), 1);
    }

    #[test]
    fn dual_stack_pod_has_each_address_once() {
        let pod = pod(serde_json::json!({
            "metadata": {"name": "web", "uid": "u1"},
            "spec": {"nodeName": "a", "containers": []},
            "status": {"podIP": "10.0.0.1", "podIPs": [{"ip": "10.0.0.1"}, {"ip": "fd00::1"}]}
        }))
        .unwrap();
        let ips: Vec<_> = pod.ips.iter().map(ToString::to_string).collect();
        assert_eq!(ips, ["10.0.0.1", "fd00::1"]);
    }

    #[test]
    fn only_the_ports_of_probes_and_hooks_are_probed() {
        let pod = pod(serde_json::json!({
            "metadata": {"name": "web", "uid": "u1"},
            "spec": {"nodeName": "a",
                "initContainers": [{"name": "proxy", "startupProbe": {"grpc": {"port": 1}}}],
                "containers": [{
                    "name": "web",
                    "ports": [{"name": "health", "containerPort": 2}, {"name": "db", "containerPort": 5432}],
                    "livenessProbe": {"httpGet": {"port": "health"}},
                    "readinessProbe": {"tcpSocket": {"port": 3}},
                    "startupProbe": {"exec": {"command": ["true"]}},
                    "lifecycle": {"postStart": {"httpGet": {"port": "4"}}, "preStop": {"httpGet": {"port": 5}}}}]}
        }))
        .unwrap();
        assert_eq!(pod.probed_ports, [1, 2, 3, 4, 5].into());
    }

    #[test]
    fn pods_on_other_nodes_are_ignored() {
        for spec in [
            serde_json::json!({"containers": []}),
            serde_json::json!({"containers": [], "nodeName": "b"}),
        ] {
            assert_eq!(
                pod(serde_json::json!({"metadata": {"name": "web", "uid": "u1"}, "spec": spec})),
                None
            );
        }
    }
}
