// SPDX-License-Identifier: Apache-2.0
//! `e2e status`: collects the state of a lab from its manifests and their status, the pod records and the daemons.

mod render;
mod resources;
pub(crate) mod workloads;

use std::collections::{BTreeMap, HashSet};
use std::path::PathBuf;

use admin_api::istiod::Problems;
use anyhow::{Context as _, Result, ensure};
use cluster::{Kind, Object, ObjectKey};
use kinds::Pod;
use serde::{Deserialize, Serialize};

pub(crate) use self::render::tables;
pub use self::resources::ResourceStatus;
use self::workloads::WorkloadStatus;
use crate::handle::LabHandle;
use crate::lab::{control_plane, last_good};
use crate::manifests;
use crate::state::{Phase, PodRecord, read_json};
use crate::topology::{Node, TRUST_DOMAIN};

/// The `imageID` of a container that the lab replaced with its stand-in server.
const STAND_IN_IMAGE: &str = "culvert/stand-in";

/// The output of `e2e status`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct LabStatus {
    pub nodes: Vec<NodeStatus>,
    pub daemons: Vec<DaemonStatus>,
    pub workloads: Vec<WorkloadStatus>,
    pub pods: Vec<PodStatus>,
    pub services: Vec<ServiceStatus>,
    pub service_entries: Vec<ResourceStatus>,
    pub gateways: Vec<ResourceStatus>,
    pub routes: Vec<ResourceStatus>,
    pub policies: Vec<ResourceStatus>,
    /// Manifest errors, and everything that the control plane lists on `/debug/problems`.
    pub problems: Vec<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct NodeStatus {
    pub name: String,
    pub address: String,
    pub pods: usize,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct DaemonStatus {
    pub name: String,
    #[serde(rename = "place")]
    pub location: String,
    pub pid: Option<u32>,
    pub restarts: u32,
    pub healthy: bool,
    pub health: String,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct PodStatus {
    pub name: String,
    pub node: String,
    pub ip: String,
    pub identity: String,
    /// The node agent's redirection annotation: `enabled`, `pending`, or empty.
    pub redirection: String,
    pub phase: String,
    pub ready: bool,
    pub message: Option<String>,
    /// Its containers that run the stand-in server instead of their image.
    #[serde(default)]
    pub stand_ins: Vec<String>,
    /// The error in its manifest, while the last good version is active.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broken: Option<String>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct ServiceStatus {
    pub name: String,
    pub address: String,
    /// The address from the load balancer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub external_address: Option<String>,
    pub ports: String,
    pub selector: String,
    #[serde(default)]
    pub conditions: Vec<String>,
    /// See [`PodStatus::broken`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub broken: Option<String>,
}

/// The directory with the cluster's objects. An API server is unreachable from here, so its cached objects are used.
pub(crate) fn objects_dir(lab: &LabHandle) -> Result<PathBuf> {
    Ok(match lab.has_api_server()? {
        true => lab.state().last_good(),
        false => lab.state().manifests(),
    })
}

/// Collects the status from all sources.
pub async fn gather(lab: &LabHandle) -> Result<LabStatus> {
    let state = lab.state();
    let (mut objects, problems) = manifests::read_all(&objects_dir(lab)?).await?;
    let stale = last_good::stale_objects(&state.last_good(), &objects, &problems).await?;
    let broken: BTreeMap<ObjectKey, String> = stale
        .iter()
        .map(|(object, error)| (object.key(), error.clone()))
        .collect();
    objects.retain(|object| !broken.contains_key(&object.key()));
    objects.extend(stale.into_iter().map(|(object, _)| object));
    objects.sort_by_key(Object::key);
    let records = state.pods()?;
    let mut status = LabStatus {
        daemons: vec![control_plane_status(lab)],
        problems: problems.iter().map(ToString::to_string).collect(),
        ..LabStatus::default()
    };
    status
        .problems
        .extend(control_plane_problems(lab).unwrap_or_else(|error| {
            vec![format!(
                "cannot fetch the control plane's problems: {error:#}"
            )]
        }));
    let controller_problems = state.root().join(state.cluster().file("controllers.json"));
    if controller_problems.exists() {
        status
            .problems
            .extend(read_json::<Vec<String>>(&controller_problems)?);
    }
    let mut listed = HashSet::new();
    status
        .problems
        .retain(|problem| listed.insert(problem.clone()));
    match workloads::read(lab) {
        Ok(list) => status.workloads.extend(
            list.iter()
                .map(|workload| workloads::status(workload, &objects)),
        ),
        Err(error) => status.problems.push(
            format!("cannot list workloads: {error:#}")
                .trim_end()
                .to_owned(),
        ),
    }
    for node in Node::ALL {
        let pods = records
            .iter()
            .filter(|record| record.node == node && !record.host_network)
            .count();
        status.nodes.push(NodeStatus {
            name: node.to_string(),
            address: node.uplink().v4.to_string(),
            pods,
        });
    }
    for record in records
        .iter()
        .filter(|record| record.phase == Phase::Pending)
    {
        let message = record.message.iter();
        status
            .problems
            .extend(message.map(|message| format!("Pod {}: {message}", record.pod)));
    }
    let is_daemon = |record: &&PodRecord| record.host_network || record.is_ztunnel();
    for record in records.iter().filter(is_daemon) {
        status.daemons.push(daemon_status(record));
    }
    for object in &objects {
        let broken = broken.get(&object.key()).cloned();
        match object {
            Object::Pod(pod) if !host_network(pod) => status.pods.push(PodStatus {
                broken,
                ..pod_status(pod, &records)
            }),
            Object::Service(service) => status.services.push(ServiceStatus {
                broken,
                ..service_status(service)
            }),
            _ => {
                if let Some(section) = status.section_of(object.kind()) {
                    section.push(ResourceStatus::from_object(object, broken));
                }
            }
        }
    }
    Ok(status)
}

impl LabStatus {
    fn section_of(&mut self, kind: Kind) -> Option<&mut Vec<ResourceStatus>> {
        match kind {
            Kind::ServiceEntry => Some(&mut self.service_entries),
            Kind::Gateway | Kind::IstioGateway | Kind::ListenerSet => Some(&mut self.gateways),
            Kind::Service | Kind::WorkloadEntry | Kind::Ingress => None,
            _ if kind.is_linkerd() => None,
            _ if kind.is_route() => Some(&mut self.routes),
            _ if kind.has_shared_status() => Some(&mut self.policies),
            _ => None,
        }
    }
}

fn control_plane_problems(lab: &LabHandle) -> Result<Vec<String>> {
    let request = ["get", &control_plane::ADMIN.to_string(), "/debug/problems"];
    let report = lab.traffic(lab.state().cluster().daemon(), &request)?;
    ensure!(report.is_done(), "{}", report.outcome);
    let page: Problems =
        serde_json::from_str(&report.response.unwrap_or_default()).context("/debug/problems")?;
    let mut problems = page.source;
    let findings = page.findings.iter().filter(|finding| !finding.is_info());
    problems.extend(findings.map(ToString::to_string));
    problems.extend(
        page.clients
            .iter()
            .map(|(client, reason)| format!("client {client}: {reason}")),
    );
    Ok(problems)
}

fn control_plane_status(lab: &LabHandle) -> DaemonStatus {
    let name = lab.state().cluster().daemon();
    let result = lab.traffic(name, &["get", &control_plane::ADMIN.to_string(), "/ready"]);
    let (healthy, health) = match result {
        Ok(report) => (
            report.is_done(),
            report
                .response
                .unwrap_or_else(|| report.outcome.to_string())
                .trim()
                .to_owned(),
        ),
        Err(error) => (false, format!("{error:#}")),
    };
    let health = if healthy && health.is_empty() {
        "ready".into()
    } else {
        health
    };
    let pid = std::fs::read_to_string(lab.state().control_plane_pid());
    let pid = pid.ok().and_then(|pid| pid.parse().ok());
    DaemonStatus {
        name: name.into(),
        location: "control plane".into(),
        pid,
        restarts: 0,
        healthy,
        health,
    }
}

fn daemon_status(record: &PodRecord) -> DaemonStatus {
    let container = record.containers.first();
    let healthy =
        !record.containers.is_empty() && record.containers.iter().all(|container| container.ready);
    DaemonStatus {
        name: record.pod.name.clone(),
        location: record.node.to_string(),
        pid: container.and_then(|container| container.pid),
        restarts: container.map_or(0, |container| container.restarts),
        healthy,
        health: if healthy {
            "ready".into()
        } else {
            record.message.clone().unwrap_or_else(|| "not ready".into())
        },
    }
}

fn host_network(pod: &Pod) -> bool {
    pod.spec
        .as_ref()
        .and_then(|spec| spec.host_network)
        .unwrap_or(false)
}

fn pod_status(pod: &Pod, records: &[PodRecord]) -> PodStatus {
    let metadata = &pod.metadata;
    let namespace = metadata.namespace.clone().unwrap_or_default();
    let name = format!(
        "{namespace}/{}",
        metadata.name.as_deref().unwrap_or_default()
    );
    let spec = pod.spec.clone().unwrap_or_default();
    let status = pod.status.clone().unwrap_or_default();
    let account = spec.service_account_name.as_deref().unwrap_or("default");
    let containers = status.container_statuses.iter().flatten();
    let stand_ins = containers.filter(|container| container.image_id == STAND_IN_IMAGE);
    let stand_ins = stand_ins.map(|container| container.name.clone()).collect();
    let record = records.iter().find(|record| record.pod.to_string() == name);
    PodStatus {
        node: spec
            .node_name
            .clone()
            .unwrap_or_else(|| "not scheduled".into()),
        ip: status.pod_ip.unwrap_or_default(),
        identity: format!("spiffe://{TRUST_DOMAIN}/ns/{namespace}/sa/{account}"),
        redirection: metadata
            .annotations
            .as_ref()
            .and_then(|annotations| annotations.get("ambient.istio.io/redirection"))
            .cloned()
            .unwrap_or_default(),
        phase: status.phase.unwrap_or_else(|| "Pending".into()),
        ready: workloads::is_ready(pod),
        stand_ins,
        message: record.and_then(|record| record.message.clone()),
        broken: None,
        name,
    }
}

fn service_status(service: &kinds::Service) -> ServiceStatus {
    let metadata = &service.metadata;
    let spec = service.spec.clone().unwrap_or_default();
    let ports = spec
        .ports
        .unwrap_or_default()
        .iter()
        .map(|port| port.port.to_string())
        .collect::<Vec<_>>()
        .join(",");
    let selector = spec
        .selector
        .unwrap_or_default()
        .iter()
        .map(|(key, value)| format!("{key}={value}"))
        .collect::<Vec<_>>()
        .join(",");
    ServiceStatus {
        name: format!(
            "{}/{}",
            metadata.namespace.as_deref().unwrap_or_default(),
            metadata.name.as_deref().unwrap_or_default()
        ),
        address: spec
            .cluster_ips
            .map_or_else(|| spec.cluster_ip.unwrap_or_default(), |ips| ips.join(",")),
        external_address: service.status.as_ref().and_then(|status| {
            let ingress = status.load_balancer.as_ref()?.ingress.as_ref()?;
            ingress.first()?.ip.clone()
        }),
        ports,
        selector,
        conditions: resources::conditions(&serde_json::json!(service.status)),
        broken: None,
    }
}
