// SPDX-License-Identifier: Apache-2.0
//! Waits until the upgraded control plane has replaced the pods of its waypoints and gateways.
//!
//! Only those that work before the upgrade must work after it, so that one tenant's broken Gateway blocks no upgrade.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use chart::NAMESPACE;

use super::objects::Id;
use super::plan::Plan;
use super::rollout::{POLL_INTERVAL, Rollout};
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::commands::check::Finding;
use crate::commands::waypoint::gateway::is_programmed;
use crate::kubernetes::{Controller, Gateway};
use crate::output::note;

const DEPLOYMENTS: &str = "/apis/apps/v1/deployments?labelSelector=gateway.istio.io/managed";
const GATEWAYS: &str = "/apis/gateway.networking.k8s.io/v1/gateways";
/// Istio's Deployments have the label too, but not this annotation.
const APPLIED_HASH: &str = "culvert.io/applied-hash";

/// The state before an upgrade.
pub(super) struct Gateways {
    /// NAMESPACE/NAME of the Deployments that work.
    working: BTreeSet<String>,
    default_image: Option<String>,
}

impl Gateways {
    pub(super) fn read(cluster: &Cluster, plan: &Plan) -> Result<Self, Error> {
        let deployments = own_deployments(cluster)?;
        // Without any, the cluster may lack the Gateway API.
        let gateways: Vec<Gateway> = if deployments.is_empty() {
            Vec::new()
        } else {
            cluster.items(GATEWAYS)?
        };

        // The Deployment of a Gateway that has become invalid is no longer updated.
        let valid = BTreeSet::from_iter(
            gateways
                .iter()
                .filter(|gateway| is_programmed(gateway))
                .map(|gateway| gateway.metadata.full_name()),
        );
        let is_working = |deployment: &&Controller| {
            let metadata = &deployment.metadata;
            let mut owners = metadata.owner_references.iter();
            is_rolled_out(deployment)
                && owners
                    .any(|owner| valid.contains(&format!("{}/{}", metadata.namespace, owner.name)))
        };
        Ok(Self {
            working: deployments
                .iter()
                .filter(is_working)
                .map(|deployment| deployment.metadata.full_name())
                .collect(),
            default_image: default_image(cluster, plan)?,
        })
    }

    /// Empty once they are rolled out. Call it after the control plane is.
    pub(super) fn wait(
        &self,
        cluster: &Cluster,
        plan: &Plan,
        timeout: Duration,
    ) -> Result<Vec<Finding>, Error> {
        let current_image = default_image(cluster, plan)?;
        let outdated_image = self
            .default_image
            .as_ref()
            .filter(|_| self.default_image != current_image);
        let is_done = |deployment: &Controller| {
            let mut containers = deployment.spec.template.spec.containers.iter();
            is_rolled_out(deployment)
                && containers.all(|container| Some(&container.image) != outdated_image)
        };

        let mut fewest = usize::MAX;
        let mut since = Instant::now();
        loop {
            let unfinished = own_deployments(cluster)?
                .into_iter()
                .filter(|deployment| !is_done(deployment));
            let (awaited, others): (Vec<_>, Vec<_>) = unfinished
                .partition(|deployment| self.working.contains(&deployment.metadata.full_name()));
            if awaited.is_empty() {
                for deployment in others {
                    note(format_args!(
                        "warning: {} was not ready before the upgrade, and is not now",
                        id(&deployment)
                    ));
                }
                return Ok(Vec::new());
            }

            if awaited.len() < fewest {
                note(format_args!(
                    "waiting for {} waypoints and gateways",
                    awaited.len()
                ));
                fewest = awaited.len();
                since = Instant::now();
            } else if since.elapsed() >= timeout {
                let mut findings = Vec::new();
                for id in awaited.iter().map(id) {
                    findings
                        .extend(Rollout::read(cluster, &id)?.failures(cluster, &id.to_string()));
                }
                return Ok(findings);
            }
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }
}

fn own_deployments(cluster: &Cluster) -> Result<Vec<Controller>, Error> {
    let mut deployments: Vec<Controller> = cluster.items(DEPLOYMENTS)?;
    deployments.retain(|deployment| deployment.metadata.annotation(APPLIED_HASH).is_some());
    Ok(deployments)
}

/// The image of the Gateways that name none, by the control plane's Deployment.
fn default_image(cluster: &Cluster, plan: &Plan) -> Result<Option<String>, Error> {
    let path = format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments");
    let control_plane =
        cluster.find::<Controller>(&path, &format!("istiod{}", plan.settings.suffix))?;
    Ok(control_plane.and_then(|deployment| {
        let image = deployment
            .spec
            .template
            .spec
            .containers
            .first()?
            .variable("WAYPOINT_IMAGE");
        image.map(str::to_owned)
    }))
}

fn is_rolled_out(
    Controller {
        metadata,
        spec,
        status,
        ..
    }: &Controller,
) -> bool {
    status.observed_generation >= metadata.generation
        && [status.replicas, status.updated(), status.ready()] == [spec.replicas.unwrap_or(1); 3]
}

fn id(deployment: &Controller) -> Id {
    Id::new(
        "apps/v1",
        "Deployment",
        &deployment.metadata.namespace,
        &deployment.metadata.name,
    )
}
