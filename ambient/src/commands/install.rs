// SPDX-License-Identifier: Apache-2.0
//! `ambient install` and `upgrade`: render the embedded chart, and apply it.
//!
//! Nothing but the namespace is changed before every check has passed: ownership in [`plan`] and [`crds`], the API server's
//! dry run, [`disruption`], [`guards`] and the nodes' [`preflight`]. The [`record`] is written first, so that `upgrade` and [`uninstall`]
//! can continue an interrupted run.

mod capacity;
mod crds;
mod discovery;
mod disruption;
mod gateways;
mod guards;
mod network_policies;
mod node_cleanup;
mod objects;
mod plan;
mod platform;
mod preflight;
mod record;
mod rollout;
pub(crate) mod uninstall;
mod users;
mod values;

use std::process::ExitCode;
use std::time::Duration;

use chart::{NAMESPACE, VERSION};
use clap::{Args, ValueEnum};

use self::gateways::Gateways;
use self::plan::Plan;
use self::record::Record;
use self::values::ValueArgs;
use super::check::{self, Finding};
use super::{connectivity, duration};
use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, NAMESPACES};
use crate::kubernetes::Object;
use crate::output::{CommandResult, Output, note};

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    values: ValueArgs,
    /// A file, directory or URL with the Gateway API's CRDs, or none. Default: those in a release's program, and else a download
    #[arg(long, value_name = "SOURCE")]
    gateway_api: Option<String>,
    /// Print the objects, and change nothing
    #[arg(long, value_enum, value_name = "MODE", num_args = 0..=1, require_equals = true, default_missing_value = "server")]
    dry_run: Option<DryRun>,
    /// Do not check the nodes first
    #[arg(long)]
    skip_preflight: bool,
    /// Do not run the connectivity test
    #[arg(long)]
    skip_test: bool,
    /// Do not wait until the mesh is ready, and do not test it
    #[arg(long)]
    no_wait: bool,
    /// How long to wait while a step makes no progress
    #[arg(long, default_value = "5m", value_parser = duration)]
    timeout: Duration,
    #[command(flatten)]
    cluster: Cluster,
}

#[derive(Debug, Args)]
pub(crate) struct UpgradeArguments {
    /// Forget the values of the earlier runs
    #[arg(long)]
    reset_values: bool,
    /// Allow values that turn off a part of address management while pods or Services have addresses
    #[arg(long)]
    delete_ipam: bool,
    /// Allow values that disrupt running pods, such as another trust domain, or fewer nodes for ztunnel, and let unsupported guards close traffic
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    common: Arguments,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum DryRun {
    /// Read the cluster
    Server,
    /// Assume an empty cluster, and leave out the Gateway API
    Client,
}

pub(crate) fn install(arguments: &Arguments) -> CommandResult {
    let values = arguments.values.read(None)?;
    if arguments.dry_run == Some(DryRun::Client) {
        return Ok((Plan::offline(values)?.yaml(), ExitCode::SUCCESS));
    }

    let record = Record::read(&arguments.cluster).inspect_err(|_| {
        if arguments.dry_run.is_some() {
            note("--dry-run=client needs no cluster");
        }
    })?;
    if let Some(record) = record {
        let cause = format!(
            "Culvert {} is installed, in whole or in part; `ambient upgrade` changes or completes it",
            record.version
        );
        return Err(Error::new("install", cause));
    }
    execute(
        arguments,
        &Plan::new(
            &arguments.cluster,
            values,
            None,
            arguments.gateway_api.as_deref(),
        )?,
    )
}

pub(crate) fn upgrade(
    UpgradeArguments {
        reset_values,
        delete_ipam,
        force,
        common,
    }: &UpgradeArguments,
) -> CommandResult {
    if common.dry_run == Some(DryRun::Client) {
        return Err(Error::new(
            "--dry-run=client",
            "an upgrade reads its values from the cluster; use --dry-run",
        ));
    }
    let cluster = &common.cluster;
    let record = Record::read(cluster)?.ok_or_else(|| record::missing(cluster))?;
    let values = if *reset_values {
        common.values.read(None)?
    } else {
        common.values.read(Some(&record))?
    };

    let plan = Plan::new(
        cluster,
        values,
        Some(&record),
        common.gateway_api.as_deref(),
    )?;
    if let Some(entry) = plan
        .obsolete
        .iter()
        .find(|entry| entry.part == record::Part::Addresses && entry.id.is_workload())
        && !delete_ipam
        && let Some(user) = users::of_addresses(cluster, &record)?
    {
        return Err(Error::new(
            &entry.id,
            format_args!(
                "these values would delete it, but {user} has an address; --delete-ipam allows that"
            ),
        ));
    }
    match guards::list(cluster) {
        Ok(1..) if !force => {
            let cause = "it would close the traffic that is listed above, so nothing was changed; annotate those objects first, or accept that with --force";
            return Err(Error::new("upgrade", cause));
        }
        Ok(_) => {}
        Err(error) if *force => note(format_args!("guards are not checked: {error}")),
        Err(error) => return Err(error),
    }
    if !force {
        disruption::refuse(cluster, &record, &plan)?;
    }
    execute(common, &plan)
}

fn execute(arguments: &Arguments, plan: &Plan) -> CommandResult {
    let Arguments {
        cluster, timeout, ..
    } = arguments;
    disruption::warn_of_excluded_nodes(cluster, plan)?;
    objects::validate(cluster, &plan.crds)?;
    if arguments.dry_run.is_some() {
        if cluster.find::<Object>(NAMESPACES, NAMESPACE)?.is_some() {
            objects::validate(cluster, &plan.objects)?;
        }
        plan.obsolete
            .iter()
            .for_each(|entry| note(format_args!("would delete {}", entry.id)));
        return Ok((plan.yaml(), ExitCode::SUCCESS));
    }

    values::require_registry(&plan.record.values)?;
    objects::apply(cluster, std::slice::from_ref(&plan.namespace))?;
    objects::validate(cluster, &plan.objects)?;
    if !arguments.skip_preflight {
        let findings = preflight::run(cluster, plan, *timeout)?;
        if !check::is_healthy(&findings) {
            return Ok(failure(
                &findings,
                "The mesh was not changed. --skip-preflight goes on without these checks, but a node agent that cannot start blocks new mesh pods on its node.",
            ));
        }
    }

    let is_awaited = plan.is_upgrade && !arguments.no_wait;
    let gateways = is_awaited
        .then(|| Gateways::read(cluster, plan))
        .transpose()?;
    let findings = apply(cluster, plan, gateways.as_ref(), *timeout)?;
    if !check::is_healthy(&findings) {
        let hint = format!("ztunnel is unchanged. {RETRY}");
        return Ok(failure(&findings, &hint));
    }
    if arguments.no_wait {
        return Ok((
            format!(
                "Culvert {VERSION} is applied. `ambient check --wait` shows when it is ready.\n"
            ),
            ExitCode::SUCCESS,
        ));
    }
    verify(arguments, plan)
}

const RETRY: &str = "`ambient check` has more details, and `ambient upgrade` tries again.";

/// With `gateways`, ztunnel follows only when those have been replaced, because it relies on waypoints of its own release.
/// Returns why they have not been.
fn apply(
    cluster: &Cluster,
    plan: &Plan,
    gateways: Option<&Gateways>,
    timeout: Duration,
) -> Result<Vec<Finding>, Error> {
    note(format_args!(
        "applying {} CRDs and {} other objects",
        plan.crds.len(),
        plan.objects.len()
    ));
    let mut during = plan.record.clone();
    during.objects.extend_from_slice(&plan.obsolete);
    during.write(cluster)?;

    objects::apply(cluster, &plan.crds)?;
    objects::wait_until_established(cluster, &plan.crds, timeout)?;
    if let Some(gateways) = gateways {
        let named = |kind: &str, name: &str, object: &serde_json::Value| {
            let id = objects::Id::of(object);
            id.kind == kind && id.name == format!("{name}{}", plan.settings.suffix)
        };
        let mut first = plan.objects.clone();
        first.retain(|object| !named("DaemonSet", "ztunnel", object));
        objects::apply(cluster, &first)?;

        first.retain(|object| named("Deployment", "istiod", object));
        let mut findings = rollout::wait(cluster, &first, timeout);
        if check::is_healthy(&findings) {
            findings = gateways
                .wait(cluster, plan, timeout)
                .inspect_err(|_| note(RETRY))?;
        }
        if !check::is_healthy(&findings) {
            return Ok(findings);
        }
    }
    objects::apply(cluster, &plan.objects)?;

    let obsolete = Vec::from_iter(plan.obsolete.iter().map(|entry| entry.id.clone()));
    obsolete
        .iter()
        .for_each(|id| note(format_args!("deleting {id}")));
    objects::delete(cluster, &obsolete, timeout)?;
    plan.record.write(cluster)?;
    Ok(Vec::new())
}

fn verify(arguments: &Arguments, plan: &Plan) -> CommandResult {
    let retry = &*format!("The objects are applied. {RETRY}");
    let findings = rollout::wait(&arguments.cluster, &plan.objects, arguments.timeout);
    if !check::is_healthy(&findings) {
        return Ok(failure(&findings, retry));
    }
    if plan.settings.labelled_nodes {
        let next = "Its node agents and ztunnels run only on labelled nodes: see docs/guides/migrating-from-istio.md.";
        return Ok((
            format!("Culvert {VERSION} is ready. {next}\n"),
            ExitCode::SUCCESS,
        ));
    }

    let mut text = String::new();
    if !arguments.skip_test {
        let findings = connectivity::with_defaults(&arguments.cluster, arguments.timeout)
            .inspect_err(|_| note(retry))?;
        if !check::is_healthy(&findings) {
            return Ok(failure(&findings, retry));
        }
        text = check::table(&findings) + "\n";
    }
    let next = if plan.is_upgrade {
        ""
    } else {
        " To add a namespace:\n  kubectl label namespace NAMESPACE istio.io/dataplane-mode=ambient"
    };
    Ok((
        format!("{text}Culvert {VERSION} is ready.{next}\n"),
        ExitCode::SUCCESS,
    ))
}

fn failure(findings: &[Finding], consequence: &str) -> (String, ExitCode) {
    let (report, code) = check::render(findings, Output::Table);
    (format!("{report}{consequence}\n"), code)
}
