// SPDX-License-Identifier: Apache-2.0
//! `ambient migrate linkerd takeover` and `rollback`: move the sidecars and the admission webhooks between Linkerd's
//! control plane and Culvert's.
//!
//! Each plan is computed from the cluster's current objects, and each step leaves the mesh working. So either command can
//! follow an interrupted run of either.

mod step;
mod webhooks;

use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use cluster::k8s_openapi::api::apps::v1::Deployment;
use cluster::k8s_openapi::api::core::v1::Service;
use kinds::linkerd::annotations::{INJECT, requests_mesh};
use serde_json::{Value, json};

use self::step::{Action, Step};
use super::installation::Installed;
use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, name};
use crate::commands::finding::object_name;
use crate::kubernetes::Object;
use crate::output::{self, CommandResult};

const COMPONENT_LABEL: &str = "linkerd.io/control-plane-component";
/// Linkerd's controllers, in the order in which they can start.
const COMPONENTS: [&str; 3] = ["identity", "destination", "proxy-injector"];

/// On each stopped Deployment: its earlier number of replicas.
const REPLICAS: &str = "culvert.io/replicas-before-takeover";
/// On a stopped Deployment that had no available pod. A rollback does not wait for it.
const UNAVAILABLE: &str = "culvert.io/unavailable-before-takeover";
const MAX_LISTED_PODS: usize = 20;

/// A Service by which sidecars find an API.
struct Api {
    linkerds: &'static str,
    component: &'static str,
    port: u16,
    culverts: &'static str,
}

const APIS: [Api; 3] = [
    Api {
        linkerds: "linkerd-identity-headless",
        component: "identity",
        port: 8080,
        culverts: "istiod-l5d-identity",
    },
    Api {
        linkerds: "linkerd-dst-headless",
        component: "destination",
        port: 8086,
        culverts: "istiod-l5d-destination",
    },
    Api {
        linkerds: "linkerd-policy",
        component: "destination",
        port: 8090,
        culverts: "istiod-l5d-policy",
    },
];

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Makes Culvert the control plane of Linkerd's sidecars, and stops Linkerd's controllers
    #[command(
        after_help = "Examples:\n  ambient migrate linkerd takeover --dry-run\n  ambient migrate linkerd takeover\n\nIt can be repeated after an interruption. The exit status is 1 if it refuses to start, and 2 if a step fails."
    )]
    Takeover(Options),
    /// Undoes a takeover
    #[command(
        after_help = "Examples:\n  ambient migrate linkerd rollback --dry-run\n  ambient migrate linkerd rollback\n\nIt can be repeated after an interruption. The exit status is 1 if it refuses to start, and 2 if a step fails."
    )]
    Rollback(Options),
}

#[derive(Debug, Args)]
pub(super) struct Options {
    /// Print the steps, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// Start although some objects would stop working
    #[arg(long)]
    force: bool,
    /// How long each step waits for pods, in seconds
    #[arg(long, default_value_t = 300, value_name = "SECONDS", value_parser = clap::value_parser!(u64).range(1..=86400))]
    timeout: u64,
    /// The namespace of Linkerd's control plane
    #[arg(long, value_parser = name, default_value = "linkerd")]
    linkerd_namespace: String,
    /// The namespace of Culvert's control plane
    #[arg(long, value_parser = name, default_value = "istio-system")]
    system_namespace: String,
    #[command(flatten)]
    cluster: Cluster,
}

struct Plan {
    /// The objects that would stop working, each with the reason.
    obstacles: Vec<String>,
    steps: Vec<Step>,
}

pub(super) fn run(command: &Command) -> CommandResult {
    let (options, plan, result) = match command {
        Command::Takeover(options) => (
            options,
            takeover(options)?,
            "Culvert serves Linkerd's sidecars.",
        ),
        Command::Rollback(options) => (
            options,
            rollback(options)?,
            "Linkerd's control plane is restored. Running sidecars keep their open streams to Culvert until it restarts or is uninstalled.",
        ),
    };

    let list = |lines: &mut dyn Iterator<Item = &String>| {
        lines.fold(String::new(), |text, line| {
            text + "  " + &output::escape(line) + "\n"
        })
    };
    if !plan.obstacles.is_empty() && !options.force {
        let obstacles = list(&mut plan.obstacles.iter());
        return Ok((
            format!("Nothing was changed. Resolve these first, or pass --force:\n{obstacles}"),
            ExitCode::FAILURE,
        ));
    }
    if options.dry_run {
        let steps = list(&mut plan.steps.iter().map(|step| &step.description));
        return Ok((
            format!("Nothing was changed. Without --dry-run, these steps are taken:\n{steps}"),
            ExitCode::SUCCESS,
        ));
    }

    for step in &plan.steps {
        output::note(&step.description);
        step.run(
            &options.cluster,
            &options.linkerd_namespace,
            Duration::from_secs(options.timeout),
        )?;
    }
    Ok((format!("{result}\n"), ExitCode::SUCCESS))
}

fn takeover(options: &Options) -> Result<Plan, Error> {
    let (linkerd, system) = (&options.linkerd_namespace, &options.system_namespace);
    let documents = super::read(&options.cluster, linkerd)?;
    let installed = Installed::find(&documents, linkerd)?;
    if installed.config.is_none() {
        return Err(missing(
            "ConfigMap",
            linkerd,
            linkerd_inject::CONFIG_MAP,
            "check --linkerd-namespace",
        ));
    }
    let mut obstacles = Vec::from_iter(documents.problems.iter().map(ToString::to_string));
    obstacles.extend(installed.obstacles(system).iter().map(ToString::to_string));

    // Beside Istio, the name of the control plane's Service ends with its revision.
    let services: Vec<Service> = options
        .cluster
        .items(&format!("/api/v1/namespaces/{system}/services"))?;
    let service = services.into_iter().find_map(|service| {
        let has_webhook = service
            .spec?
            .ports?
            .iter()
            .any(|port| port.name.as_deref() == Some("linkerd-inject"));
        service.metadata.name.filter(|_| has_webhook)
    });
    let service = service.ok_or_else(|| {
        missing(
            "Service",
            system,
            "istiod",
            "install Culvert with linkerd.enabled=true",
        )
    })?;

    let mut steps = webhooks::take_over(options, &service)?;
    for api in &APIS {
        let target = format!(
            "{}.{system}.svc.{}",
            api.culverts,
            installed.values.text("clusterDomain")
        );
        if options.alias_of(api)?.as_ref() != Some(&target) {
            let patch = json!({"spec": {"type": "ExternalName", "externalName": target}});
            steps.push(Step::patch(
                format!("Point the Service {} at {target}", api.linkerds),
                "service",
                api.linkerds,
                patch,
            ));
        }
    }

    for component in COMPONENTS.into_iter().rev() {
        let Some(controller) = options
            .controller(component)?
            .filter(|controller| controller.replicas > 0)
        else {
            continue;
        };

        // After an interrupted rollback the record exists already, and the pods may still be starting.
        let is_unavailable = if controller.saved_replicas.is_some() {
            controller.was_unavailable
        } else {
            !controller.is_available
        };
        let annotations = json!({REPLICAS: controller.replicas.to_string(), UNAVAILABLE: is_unavailable.then_some("true")});
        let patch = json!({"metadata": {"annotations": annotations}, "spec": {"replicas": 0}});
        steps.push(controller.patch("Scale to 0", patch));
    }
    steps.push(Step {
        description: "Wait until the pods of Linkerd's controllers are gone".to_owned(),
        action: Action::WaitUntilGone {
            selector: format!("{COMPONENT_LABEL} in ({})", COMPONENTS.join(",")),
        },
    });
    Ok(Plan { obstacles, steps })
}

fn rollback(options: &Options) -> Result<Plan, Error> {
    let (mut steps, mut waits, mut cleanup) = (Vec::new(), Vec::new(), Vec::new());
    for component in COMPONENTS {
        let advice = "create it from Linkerd's manifests, and run this command again";
        let controller = options.controller(component)?;
        let controller = controller.ok_or_else(|| {
            missing(
                "Deployment",
                &options.linkerd_namespace,
                &format!("linkerd-{component}"),
                advice,
            )
        })?;

        if controller.replicas == 0 {
            let replicas = controller.saved_replicas.unwrap_or(1);
            steps.push(controller.patch(
                &format!("Scale to {replicas}"),
                json!({"spec": {"replicas": replicas}}),
            ));
        }
        if !controller.was_unavailable {
            waits.push(Step {
                description: format!(
                    "Wait until the Deployment {} has an available pod",
                    controller.name
                ),
                action: Action::WaitUntilAvailable {
                    deployment: controller.name.clone(),
                },
            });
        }
        if controller.saved_replicas.is_some() {
            cleanup.push(controller.patch(
                "Remove the takeover's annotations",
                json!({"metadata": {"annotations": {REPLICAS: null, UNAVAILABLE: null}}}),
            ));
        }
    }

    let mut switches = Vec::new();
    for api in &APIS {
        if options.alias_of(api)?.is_some() {
            let patch = json!({"spec": {
                "type": "ClusterIP", "clusterIP": "None", "externalName": null,
                "selector": {COMPONENT_LABEL: api.component},
                "ports": [{"name": "grpc", "port": api.port, "targetPort": api.port}],
            }});
            switches.push(Step::patch(
                format!("Point the Service {} at Linkerd's pods", api.linkerds),
                "service",
                api.linkerds,
                patch,
            ));
        }
    }
    switches.extend(webhooks::roll_back(options)?);

    // Linkerd's pods get their certificates from the Identity API, which Culvert may no longer be able to serve.
    if !switches.is_empty() {
        let is_identity = |step: &mut Step| step.patches(APIS[0].linkerds);
        let first: Vec<_> = switches.extract_if(.., is_identity).collect();
        let position = waits.len().min(1);
        waits.splice(position..position, first);
        steps.extend(waits.into_iter().chain(switches));
    }
    steps.extend(cleanup);
    Ok(Plan {
        obstacles: moved_pods(&options.cluster)?,
        steps,
    })
}

/// The pods that Linkerd meshed and that are now captured. Under Linkerd's control plane, sidecars call them in plaintext.
fn moved_pods(cluster: &Cluster) -> Result<Vec<String>, Error> {
    let namespaces: Vec<Object> = cluster.items("/api/v1/namespaces")?;
    let pods: Vec<Object> = cluster.items("/api/v1/pods?fieldSelector=status.phase%3DRunning")?;

    let moved = pods.iter().map(|pod| &pod.metadata).filter(|pod| {
        let namespace = || {
            namespaces
                .iter()
                .find(|namespace| namespace.metadata.name == pod.namespace)
        };
        pod.deletion_timestamp.is_none()
            && pod.annotation("ambient.istio.io/redirection") == Some("enabled")
            && requests_mesh(
                pod.annotation(INJECT),
                namespace().and_then(|namespace| namespace.metadata.annotation(INJECT)),
            )
    });
    let reason = "sidecars would call it in plaintext; give it a sidecar again";
    let mut lines = Vec::from_iter(moved.map(|pod| {
        format!(
            "{}: {reason}",
            object_name("Pod", &pod.namespace, &pod.name)
        )
    }));

    let others = lines.len().saturating_sub(MAX_LISTED_PODS);
    lines.truncate(MAX_LISTED_PODS);
    lines.extend((others > 0).then(|| format!("and {others} more")));
    Ok(lines)
}

fn missing(kind: &str, namespace: &str, name: &str, advice: &str) -> Error {
    Error {
        target: object_name(kind, namespace, name),
        cause: format!("not found; {advice}"),
    }
}

/// The Deployment of one of Linkerd's controllers.
struct Controller {
    name: String,
    replicas: i32,
    is_available: bool,
    saved_replicas: Option<i32>,
    was_unavailable: bool,
}

impl Controller {
    fn find(cluster: &Cluster, namespace: &str, name: &str) -> Result<Option<Self>, Error> {
        let found: Option<Deployment> = cluster.find(
            &format!("/apis/apps/v1/namespaces/{namespace}/deployments"),
            name,
        )?;
        Ok(found.map(
            |Deployment {
                 metadata,
                 spec,
                 status,
             }| {
                let (annotations, status) = (
                    metadata.annotations.unwrap_or_default(),
                    status.unwrap_or_default(),
                );
                Self {
                    name: name.to_owned(),
                    replicas: spec.and_then(|spec| spec.replicas).unwrap_or(1),
                    is_available: status.observed_generation == metadata.generation
                        && status.available_replicas > Some(0),
                    saved_replicas: annotations
                        .get(REPLICAS)
                        .and_then(|count| count.parse().ok()),
                    was_unavailable: annotations.contains_key(UNAVAILABLE),
                }
            },
        ))
    }

    fn patch(&self, change: &str, patch: Value) -> Step {
        Step::patch(
            format!("{change}: Deployment {}", self.name),
            "deployment",
            &self.name,
            patch,
        )
    }
}

impl Options {
    fn controller(&self, component: &str) -> Result<Option<Controller>, Error> {
        Controller::find(
            &self.cluster,
            &self.linkerd_namespace,
            &format!("linkerd-{component}"),
        )
    }

    /// The name that Linkerd's Service is an alias of, if it is one.
    fn alias_of(&self, api: &Api) -> Result<Option<String>, Error> {
        let service: Service = self.cluster.get(&format!(
            "/api/v1/namespaces/{}/services/{}",
            self.linkerd_namespace, api.linkerds
        ))?;
        Ok(service
            .spec
            .filter(|spec| spec.type_.as_deref() == Some("ExternalName"))
            .and_then(|spec| spec.external_name))
    }
}
