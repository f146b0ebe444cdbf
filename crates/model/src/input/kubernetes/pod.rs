// SPDX-License-Identifier: Apache-2.0
//! Model of a Pod.

use std::net::IpAddr;
use std::sync::Arc;

use k8s_openapi::api::core::v1 as core;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kinds::exclusions::Exclusions;
use kinds::linkerd::annotations::Annotations;
use network_policy::{NamedPort, Protocol};

use crate::input::istio::topology::{self, ProxyConfig};
use crate::input::linkerd::workload::{self as linkerd_pod, LinkerdPod, Sidecar};
use crate::input::waypoint::Bypass;
use crate::object::{Labels, Parsed, Problem, annotation, first_label, is_service_account};
use crate::wellknown;

/// The parts of a pod that the mesh needs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pod {
    /// `metadata.uid`, which distinguishes pods with the same name.
    pub uid: String,
    pub labels: Arc<Labels>,
    /// Its IP addresses. Empty if none is assigned, or if one of them or the service account is invalid.
    pub addresses: Vec<IpAddr>,
    /// It is captured, and the kubelet has not reported its addresses yet, as during a `postStart` hook.
    pub(crate) awaits_addresses: bool,
    /// The node it was scheduled to, or empty.
    pub node: Arc<str>,
    /// The service account that it runs as.
    pub service_account: Arc<str>,
    /// Whether it has terminated.
    pub phase: PodPhase,
    /// Whether it is ready.
    pub health: Health,
    /// Whether it is being deleted, and would otherwise be ready.
    pub(crate) is_draining: bool,
    /// Whether it uses the host network.
    pub network: PodNetwork,
    /// Whether and where HBONE is terminated.
    pub(crate) tunnel: Tunnel,
    /// Whether it accepts traffic that bypasses its waypoint, if set.
    pub bypass: Option<Bypass>,
    /// What its annotations ask to exempt from capture, if anything.
    pub(crate) exclusions: Option<Box<PodExclusions>>,
    /// Its declared TCP ports. Unnamed ports have an empty name.
    pub ports: Arc<[(String, u16)]>,
    /// Its named ports of other protocols.
    pub(crate) other_ports: Box<[NamedPort]>,
    /// Whether it takes UDP in tunnels: the node agent captures that, or the pod terminates them itself and says so.
    pub(crate) captures_udp: bool,
    /// Set if it has opted in, and the node agent cannot capture its UDP.
    pub(crate) udp_obstacle: Option<UdpObstacle>,
    /// The name of its Deployment or other owner.
    pub(crate) workload_name: Arc<str>,
    pub(crate) member: Option<Box<MemberName>>,
    /// Whether its spec runs the proxy in gateway mode.
    pub(crate) runs_gateway: bool,
    /// A gateway pod's own settings.
    pub(crate) proxy_config: Option<ProxyConfig>,
    /// None while Linkerd support is off, and for a pod with neither Linkerd's annotations nor its sidecar.
    pub(crate) linkerd: Option<Arc<LinkerdPod>>,
}

/// Why the node agent cannot capture a pod's UDP.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum UdpObstacle {
    NoSockets,
    Kernel,
}

/// A pod's DNS name under a headless Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct MemberName {
    pub(crate) hostname: String,
    pub(crate) subdomain: String,
}

impl Pod {
    /// Whether it runs a waypoint. One that the control plane deploys has no tunnel label.
    pub(crate) fn is_waypoint(&self) -> bool {
        let managed = self.labels.get(wellknown::GATEWAY_MANAGED);
        self.labels.contains_key(wellknown::GATEWAY_NAME)
            && self.sidecar().is_none()
            && match self.tunnel {
                Tunnel::Native => true,
                Tunnel::Captured => false,
                Tunnel::None => managed.is_some_and(|value| value == wellknown::WAYPOINT_MANAGED),
            }
    }

    /// Adds what is read only if Linkerd support is on.
    pub(crate) fn read_linkerd(&mut self, pod: &core::Pod) {
        self.linkerd = linkerd_pod::parse(pod);
        if self.sidecar().is_some() {
            (self.tunnel, self.awaits_addresses) = (Tunnel::None, false);
        }
    }

    /// Its Linkerd sidecar.
    pub(crate) fn sidecar(&self) -> Option<&Sidecar> {
        self.linkerd.as_ref()?.sidecar.as_ref()
    }

    /// Its own Linkerd annotations.
    pub(crate) fn linkerd_annotations(&self) -> &Annotations {
        static NONE: Annotations = Annotations(Labels::new());
        self.linkerd
            .as_ref()
            .map_or(&NONE, |linkerd| &linkerd.annotations)
    }

    /// Looks up a TCP port by name.
    pub fn port(&self, name: &str) -> Option<u16> {
        let found = self
            .ports
            .iter()
            .find(|(port_name, _)| port_name == name && !name.is_empty());
        found.map(|(_, number)| *number)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PodExclusions {
    /// The annotations that the pod has.
    pub annotations: Vec<&'static str>,
    pub parsed: Exclusions,
}

/// The phase of a pod, reduced to whether it has terminated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodPhase {
    /// Pending or running.
    Active,
    /// Succeeded or failed: it gets no traffic and no certificate.
    Terminated,
}

/// The readiness of a pod or endpoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Health {
    /// Ready and not being deleted.
    Ready,
    /// Not ready, or being deleted.
    NotReady,
}

/// The network namespace that a pod runs in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PodNetwork {
    /// Its own.
    Own,
    /// The node's: its address is shared with others.
    Host,
}

/// How clients connect to a pod.
///
/// Enrollment labels state only intent and are ignored. HBONE requires the node agent's annotation, or a pod that
/// terminates it itself.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tunnel {
    /// In plaintext.
    None,
    /// By HBONE, terminated by ztunnel.
    Captured,
    /// By HBONE, terminated by the pod.
    Native,
}

pub(crate) fn parse(pod: &core::Pod) -> Parsed<Pod> {
    let meta = &pod.metadata;
    let labels: Labels = meta.labels.clone().unwrap_or_default();
    let spec = pod.spec.as_ref();
    let status = pod.status.as_ref();
    let mut problems = Vec::new();
    let phase = match status.and_then(|s| s.phase.as_deref()) {
        Some("Succeeded" | "Failed") => PodPhase::Terminated,
        _ => PodPhase::Active,
    };
    let ready = status
        .and_then(|s| s.conditions.as_deref())
        .is_some_and(|conditions| {
            conditions
                .iter()
                .any(|c| c.type_ == "Ready" && c.status == "True")
        });
    let health = if ready && meta.deletion_timestamp.is_none() {
        Health::Ready
    } else {
        Health::NotReady
    };
    let host_network = spec.and_then(|s| s.host_network).unwrap_or_default();
    let service_account = spec.and_then(service_account).unwrap_or("default");
    let has_identity = is_service_account(
        service_account,
        "spec.serviceAccountName",
        "the pod",
        &mut problems,
    );
    let addresses = status
        .filter(|_| has_identity)
        .map(|s| addresses(s, &mut problems))
        .unwrap_or_default();
    let tunnel = tunnel(&labels, meta);
    let runs_gateway = runs_gateway(pod);
    let ports = spec.map(declared_ports).unwrap_or_default();
    let value = Pod {
        uid: meta.uid.clone().unwrap_or_default(),
        awaits_addresses: addresses.is_empty() && problems.is_empty() && tunnel == Tunnel::Captured,
        addresses,
        node: spec
            .and_then(|s| s.node_name.as_deref())
            .unwrap_or_default()
            .into(),
        service_account: service_account.into(),
        phase,
        health,
        network: if host_network {
            PodNetwork::Host
        } else {
            PodNetwork::Own
        },
        tunnel,
        bypass: Bypass::parse(meta),
        exclusions: exclusions(meta, &ports, &mut problems),
        ports: ports.into(),
        other_ports: spec.map(other_ports).unwrap_or_default(),
        is_draining: ready && meta.deletion_timestamp.is_some(),
        captures_udp: tunnel != Tunnel::None
            && annotation(meta, wellknown::UDP_REDIRECTION) == Some("enabled"),
        udp_obstacle: match annotation(meta, wellknown::UDP_REDIRECTION) {
            Some("unavailable") => Some(UdpObstacle::NoSockets),
            Some("blocked") => Some(UdpObstacle::Kernel),
            _ => None,
        },
        workload_name: workload_name(pod, &labels).into(),
        labels: Arc::new(labels),
        member: spec.and_then(member_name),
        runs_gateway,
        proxy_config: runs_gateway
            .then(|| topology::parse(meta, &mut problems))
            .flatten(),
        linkerd: None,
    };
    Parsed { value, problems }
}

fn exclusions(
    meta: &ObjectMeta,
    ports: &[(String, u16)],
    problems: &mut Vec<Problem>,
) -> Option<Box<PodExclusions>> {
    // Istio's sidecar applies them itself.
    let all = meta
        .annotations
        .as_ref()
        .filter(|all| !all.contains_key("sidecar.istio.io/status"))?;
    let is_set = |key: &&str| all.get(*key).is_some_and(|list| !list.trim().is_empty());
    let annotations = Vec::from_iter(kinds::exclusions::ANNOTATIONS.into_iter().filter(is_set));
    if annotations.is_empty() {
        return None;
    }

    let named = |name: &str| {
        ports
            .iter()
            .find_map(|(own, port)| (own == name).then_some(*port))
    };
    let (parsed, invalid) = Exclusions::parse(all, &named);
    problems.extend(invalid.iter().map(|invalid| {
        Problem::new(
            format!("metadata.annotations[{:?}]", invalid.annotation),
            format!(
                "{:?} {}; its traffic stays captured",
                invalid.entry, invalid.reason
            ),
        )
    }));
    Some(Box::new(PodExclusions {
        annotations,
        parsed,
    }))
}

fn member_name(spec: &core::PodSpec) -> Option<Box<MemberName>> {
    let non_empty = |text: &Option<String>| text.clone().filter(|text| !text.is_empty());
    Some(Box::new(MemberName {
        hostname: non_empty(&spec.hostname)?,
        subdomain: non_empty(&spec.subdomain)?,
    }))
}

/// Whether a container runs the proxy in gateway mode.
pub(crate) fn runs_gateway(pod: &core::Pod) -> bool {
    let containers = pod.spec.iter().flat_map(|spec| &spec.containers);
    let mut variables = containers.flat_map(|container| container.env.iter().flatten());
    variables.any(|variable| {
        variable.name == "PROXY_MODE"
            && matches!(
                variable.value.as_deref(),
                Some("gateway" | "east-west-passthrough")
            )
    })
}

/// `serviceAccountName`, or the deprecated `serviceAccount`.
fn service_account(spec: &core::PodSpec) -> Option<&str> {
    let account = spec.service_account_name.as_deref();
    account
        .or(spec.service_account.as_deref())
        .filter(|name| !name.is_empty())
}

/// Returns all addresses, or none if one is invalid. With a partial list, traffic to the missing address would pass as
/// if the pod were outside the mesh.
fn addresses(status: &core::PodStatus, problems: &mut Vec<Problem>) -> Vec<IpAddr> {
    let listed = status.pod_ips.as_deref().unwrap_or_default();
    let texts: Vec<&str> = if listed.is_empty() {
        status
            .pod_ip
            .as_deref()
            .filter(|ip| !ip.is_empty())
            .into_iter()
            .collect()
    } else {
        listed.iter().map(|entry| entry.ip.as_str()).collect()
    };
    let mut parsed = Vec::with_capacity(texts.len());
    for (position, text) in texts.into_iter().enumerate() {
        match text.parse::<IpAddr>() {
            Ok(ip) if !parsed.contains(&ip) => parsed.push(ip),
            Ok(_) => {}
            Err(_) => {
                problems.push(Problem::new(
                    format!("status.podIPs[{position}].ip"),
                    format!("{text:?} is not an IP address; the pod is left out"),
                ));
                return Vec::new();
            }
        }
    }
    parsed
}

/// Derives the tunnel mode from a workload's labels and annotations.
pub(crate) fn tunnel(labels: &Labels, meta: &ObjectMeta) -> Tunnel {
    if labels.get(wellknown::TUNNEL).map(String::as_str) == Some("http") {
        Tunnel::Native
    } else if annotation(meta, wellknown::REDIRECTION) == Some("enabled") {
        Tunnel::Captured
    } else {
        Tunnel::None
    }
}

/// The ports of the regular containers and of native sidecars (init containers with `restartPolicy: Always`).
fn container_ports(spec: &core::PodSpec) -> impl Iterator<Item = &core::ContainerPort> {
    let sidecars = spec
        .init_containers
        .iter()
        .flatten()
        .filter(|container| container.restart_policy.as_deref() == Some("Always"));
    let containers = spec.containers.iter().chain(sidecars);
    containers.flat_map(|container| container.ports.iter().flatten())
}

fn other_ports(spec: &core::PodSpec) -> Box<[NamedPort]> {
    let named = container_ports(spec).filter_map(|port| {
        Some(NamedPort {
            protocol: Protocol::parse(port.protocol.as_deref()?)
                .filter(|protocol| *protocol != Protocol::Tcp)?,
            name: port.name.clone()?,
            number: port.container_port.try_into().ok()?,
        })
    });
    named.collect()
}

/// The TCP ports.
fn declared_ports(spec: &core::PodSpec) -> Vec<(String, u16)> {
    let mut ports: Vec<(String, u16)> = Vec::new();
    for port in container_ports(spec) {
        let tcp = port
            .protocol
            .as_deref()
            .is_none_or(|protocol| protocol == "TCP");
        let Ok(number) = u16::try_from(port.container_port) else {
            continue;
        };
        let name = port.name.clone().unwrap_or_default();
        if tcp && (name.is_empty() || !ports.iter().any(|(port_name, _)| *port_name == name)) {
            ports.push((name, number));
        }
    }
    ports
}

/// The name of the pod's Deployment, CronJob or other owner.
fn workload_name(pod: &core::Pod, labels: &Labels) -> String {
    let own_name = || pod.metadata.name.clone().unwrap_or_default();
    if let Some(name) = first_label(labels, &wellknown::WORKLOAD_NAME) {
        return name.to_owned();
    }
    let generated = pod
        .metadata
        .generate_name
        .as_deref()
        .is_some_and(|name| !name.is_empty());
    let owners = pod.metadata.owner_references.as_deref().unwrap_or_default();
    let controller = owners.iter().find(|owner| owner.controller == Some(true));
    let Some(owner) = controller.filter(|_| generated) else {
        return own_name();
    };
    let without_label = |key: &str| {
        let suffix = labels.get(key)?;
        owner.name.strip_suffix(suffix.as_str())?.strip_suffix('-')
    };
    let stripped = match owner.kind.as_str() {
        "ReplicaSet" => without_label("pod-template-hash")
            .or_else(|| without_label("rollouts-pod-template-hash")),
        "ReplicationController" => labels.get("deploymentconfig").map(String::as_str),
        "Job" => owner.name.rsplit_once('-').and_then(|(name, suffix)| {
            let digits = suffix.bytes().all(|byte| byte.is_ascii_digit());
            ((8..=10).contains(&suffix.len()) && digits).then_some(name)
        }),
        _ => None,
    };
    stripped.unwrap_or(&owner.name).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pod(json: serde_json::Value) -> core::Pod {
        serde_json::from_value(json).expect("a pod")
    }

    fn name_for_owner(kind: &str, owner: &str, labels: &[(&str, &str)]) -> String {
        let labels: Labels = labels
            .iter()
            .map(|(k, v)| ((*k).into(), (*v).into()))
            .collect();
        parse(&pod(serde_json::json!({
            "metadata": {
                "name": "own", "generateName": "own-", "labels": labels,
                "ownerReferences": [{"apiVersion": "v1", "kind": kind, "name": owner,
                                     "uid": "u", "controller": true}],
            },
            "spec": {"containers": []},
        })))
        .value
        .workload_name
        .to_string()
    }

    #[test]
    fn workload_is_named_after_its_owner() {
        let hash = [("pod-template-hash", "7d9f")];
        assert_eq!(name_for_owner("ReplicaSet", "web-7d9f", &hash), "web");
        assert_eq!(
            name_for_owner("ReplicaSet", "web-other", &hash),
            "web-other"
        );
        let rollout = [("rollouts-pod-template-hash", "abc")];
        assert_eq!(name_for_owner("ReplicaSet", "web-abc", &rollout), "web");
        assert_eq!(name_for_owner("Job", "nightly-28123456", &[]), "nightly");
        assert_eq!(name_for_owner("Job", "nightly-12", &[]), "nightly-12");
        assert_eq!(name_for_owner("StatefulSet", "db", &[]), "db");
        let config = [("deploymentconfig", "shop")];
        assert_eq!(
            name_for_owner("ReplicationController", "shop-1", &config),
            "shop"
        );
        let label = [("service.istio.io/workload-name", "chosen")];
        assert_eq!(name_for_owner("StatefulSet", "db", &label), "chosen");
    }

    #[test]
    fn pod_without_generate_name_uses_its_own_name() {
        let parsed = parse(&pod(serde_json::json!({"metadata": {"name": "solo"}}))).value;
        assert_eq!(&*parsed.workload_name, "solo");
        assert_eq!(&*parsed.service_account, "default");
    }

    #[test]
    fn pod_with_an_invalid_address_is_skipped_and_reported() {
        let parsed = parse(&pod(serde_json::json!({
            "metadata": {"name": "p"},
            "status": {"podIPs": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.999"}]},
        })));
        assert_eq!(parsed.value.addresses, Vec::<IpAddr>::new());
        assert_eq!(parsed.problems[0].field, "status.podIPs[1].ip");
    }

    #[test]
    fn pod_with_invalid_service_account_is_skipped_and_reported() {
        let parsed = parse(&pod(serde_json::json!({
            "metadata": {"name": "p"},
            "spec": {"serviceAccountName": "sid#", "containers": []},
            "status": {"podIPs": [{"ip": "10.0.0.1"}]},
        })));
        assert_eq!(parsed.value.addresses, Vec::<IpAddr>::new());
        assert_eq!(
            parsed.problems[0].to_string(),
            "spec.serviceAccountName: \"sid#\" is not a valid RFC 1123 name; the pod is left out"
        );
    }

    #[test]
    fn only_the_agent_annotation_marks_a_pod_captured() {
        let check = |meta: serde_json::Value, expected: Tunnel| {
            assert_eq!(
                parse(&pod(serde_json::json!({ "metadata": meta })))
                    .value
                    .tunnel,
                expected
            );
        };
        check(
            serde_json::json!({"labels": {"istio.io/dataplane-mode": "ambient"}}),
            Tunnel::None,
        );
        check(
            serde_json::json!({"annotations": {"ambient.istio.io/redirection": "pending"}}),
            Tunnel::None,
        );
        check(
            serde_json::json!({"annotations": {"ambient.istio.io/redirection": "enabled"}}),
            Tunnel::Captured,
        );
        check(
            serde_json::json!({"labels": {"networking.istio.io/tunnel": "http"}}),
            Tunnel::Native,
        );
    }

    #[test]
    fn native_sidecar_ports_are_included_and_udp_ports_are_not() {
        let parsed = parse(&pod(serde_json::json!({
            "metadata": {"name": "p"},
            "spec": {
                "containers": [{"name": "a", "ports": [
                    {"name": "web", "containerPort": 8080},
                    {"name": "dns", "containerPort": 53, "protocol": "UDP"}]}],
                "initContainers": [
                    {"name": "side", "restartPolicy": "Always",
                     "ports": [{"name": "side", "containerPort": 9000}]},
                    {"name": "once", "ports": [{"name": "once", "containerPort": 9001}]}],
            },
        })))
        .value;
        assert_eq!(
            *parsed.ports,
            [("web".to_owned(), 8080), ("side".to_owned(), 9000)]
        );
    }
}
