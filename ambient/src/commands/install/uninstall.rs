// SPDX-License-Identifier: Apache-2.0
//! `ambient uninstall`: deletes the recorded objects. What holds data or addresses stays unless a flag names it.

use std::process::ExitCode;
use std::time::Duration;

use chart::NAMESPACE;
use clap::Args;
use serde::Deserialize;

use super::node_cleanup::{self, NodeCleanup};
use super::objects::{self, Id, Live};
use super::record::{self, Part, Record};
use super::{crds, preflight, users};
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;
use crate::commands::duration;
use crate::json::parse_leniently;
use crate::kubernetes::Object;
use crate::output::{CommandResult, note};

const NOT_CLEANED: &str = "The mesh is stopped, but new pods may not start on these nodes. Run `ambient uninstall` again, or remove \
    the plugin istio-cni from their CNI configuration (by default the file /etc/cni/net.d/02-istio-cni.conflist) and add --skip-nodes.";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Also delete the CRDs that ambient has installed, and with them all policies, routes and Gateways
    #[arg(long)]
    delete_crds: bool,
    /// Also delete the namespace istio-system, with the CA and all else in it
    #[arg(long)]
    delete_namespace: bool,
    /// Also delete the pod network and the load balancer while pods or Services have their addresses
    #[arg(long)]
    delete_ipam: bool,
    /// Uninstall although pods or gateways use the mesh
    #[arg(long)]
    force: bool,
    /// Do not clean the nodes that have no ready node agent
    #[arg(long)]
    skip_nodes: bool,
    /// List the objects, and delete nothing
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for objects to be gone
    #[arg(long, default_value = "5m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(Default)]
struct Removal {
    deleted: Vec<Id>,
    /// What stays, and why.
    kept: Vec<String>,
    /// The record of address management, if that stays.
    remaining: Option<Record>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct GatewayClassSpec {
    controller_name: String,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let cluster = &arguments.cluster;
    let record = Record::read(cluster)?;
    let control_planes = record::control_planes(cluster)?;
    if record.is_none() && !control_planes.is_empty() {
        return Err(record::missing(cluster));
    }
    let other_mesh = control_planes
        .iter()
        .find(|deployment| !deployment.is_ours());
    if let Some(other) = other_mesh
        && (arguments.delete_crds || arguments.delete_namespace)
    {
        return Err(Error::new(
            format_args!("Deployment {}", other.metadata.full_name()),
            "this other control plane needs the CRDs and the namespace",
        ));
    }

    let mut removal = Removal::default();
    let mut cleanup = None;
    if let Some(record) = record {
        if !arguments.force {
            refuse_if_in_use(cluster, &record)?;
        }
        if !arguments.skip_nodes {
            cleanup = NodeCleanup::plan(cluster, &record)?;
        }
        removal.add_recorded(arguments, record)?;
    }
    removal.deleted.extend(
        objects::existing(cluster, &preflight::ids())?
            .iter()
            .map(Live::id),
    );
    removal.add_crds(arguments)?;
    removal.add_namespace(arguments)?;

    let kept = String::from_iter(removal.kept.iter().map(|line| format!("Keeping {line}.\n")));
    if arguments.dry_run {
        let deleted = String::from_iter(
            removal
                .deleted
                .iter()
                .map(|id| format!("Would delete {id}\n")),
        );
        let nodes = cleanup.iter().flat_map(|cleanup| &cleanup.nodes);
        let cleaned = String::from_iter(nodes.map(|node| format!("Would clean the node {node}\n")));
        return Ok((deleted + &cleaned + &kept, ExitCode::SUCCESS));
    }

    note(format_args!("deleting {} objects", removal.deleted.len()));
    if let Some(cleanup) = cleanup {
        // The agents go first, or one that recovers would install the plugin again. A pod on a node that is down never ends.
        let workloads = Vec::from_iter(
            removal
                .deleted
                .iter()
                .filter(|id| id.is_workload())
                .cloned(),
        );
        objects::delete(cluster, &workloads, arguments.timeout).unwrap_or_else(note);
        let failures = cleanup.run(cluster, arguments.timeout)?;
        if !failures.is_empty() {
            return Ok(super::failure(&failures, NOT_CLEANED));
        }
    }
    removal
        .deleted
        .splice(0..0, node_cleanup::leftovers(cluster)?);
    objects::delete(cluster, &removal.deleted, arguments.timeout)?;
    match &removal.remaining {
        Some(record) => record.write(cluster)?,
        None => objects::delete(cluster, &[Record::id()], arguments.timeout)?,
    }
    Ok((
        format!("The mesh is uninstalled.\n{kept}"),
        ExitCode::SUCCESS,
    ))
}

fn refuse_if_in_use(cluster: &Cluster, record: &Record) -> Result<(), Error> {
    let users = String::from_iter(
        users::of_mesh(cluster, record)?
            .iter()
            .map(|line| format!("\n  {line}")),
    );
    if users.is_empty() {
        return Ok(());
    }
    let advice = "First remove the label istio.io/dataplane-mode and delete the Gateways, as in docs/install.md. --force goes on regardless";
    Err(Error::new(
        "uninstall",
        format_args!("the mesh is in use:{users}\n{advice}"),
    ))
}

impl Removal {
    fn add_recorded(&mut self, arguments: &Arguments, mut record: Record) -> Result<(), Error> {
        let mut entries = record.objects.clone();
        if !arguments.delete_ipam
            && let Some(user) = users::of_addresses(&arguments.cluster, &record)?
        {
            self.kept.push(format!(
                "address management, because {user} has an address; --delete-ipam deletes it"
            ));
            entries.retain(|entry| entry.part == Part::Mesh);
            record.objects.retain(|entry| entry.part == Part::Addresses);
            self.remaining = Some(record);
        }

        let ids = Vec::from_iter(entries.into_iter().map(|entry| entry.id));
        for live in objects::existing(&arguments.cluster, &ids)? {
            match live.id() {
                id if live.is_ours() => self.deleted.push(id),
                id if id.is_workload() => return Err(Error::new(id, live.foreign_owner())),
                id => self.kept.push(format!("{id}, which another tool manages")),
            }
        }
        Ok(())
    }

    fn add_crds(&mut self, arguments: &Arguments) -> Result<(), Error> {
        let mut owned = crds::owned(&arguments.cluster)?;
        if owned.is_empty() {
            return Ok(());
        }
        if !arguments.delete_crds {
            self.kept.push(
                "the CRDs with all policies and routes; --delete-crds deletes them".to_owned(),
            );
            return Ok(());
        }

        if self.remaining.is_some() {
            owned.retain(|crd| !crd.name.ends_with(".cilium.io"));
        }
        let classes = arguments
            .cluster
            .list(&[&format!("gatewayclasses.{}", crds::GATEWAY_API_GROUP)])?;
        let mut classes = classes
            .iter()
            .map(parse_leniently::<Object<GatewayClassSpec>>);
        if let Some(class) =
            classes.find(|class| !class.spec.controller_name.starts_with("istio.io/"))
        {
            self.kept.push(format!(
                "the Gateway API, because the GatewayClass {} has another controller",
                class.metadata.name
            ));
            owned.retain(|crd| !crd.name.ends_with(crds::GATEWAY_API_GROUP));
        }
        self.deleted.extend(owned);
        Ok(())
    }

    fn add_namespace(&mut self, arguments: &Arguments) -> Result<(), Error> {
        let Some(namespace) = objects::existing(
            &arguments.cluster,
            &[Id::new("v1", "Namespace", "", NAMESPACE)],
        )?
        .pop() else {
            return Ok(());
        };
        if !arguments.delete_namespace {
            self.kept.push(format!(
                "the namespace {NAMESPACE} with the CA; --delete-namespace deletes it"
            ));
            return Ok(());
        }
        if self.remaining.is_some() {
            return Err(Error::new(
                "--delete-namespace",
                "address management runs there and is in use; --delete-ipam deletes it too",
            ));
        }

        // A later install must not start with this CA's root.
        let copies = arguments.cluster.list(&[
            "configmaps",
            "--all-namespaces",
            "--selector=istio.io/config=true",
        ])?;
        self.deleted.extend(
            copies
                .iter()
                .map(Id::of)
                .filter(|id| id.name.starts_with("istio-ca-")),
        );
        self.deleted.push(namespace.id());
        Ok(())
    }
}
