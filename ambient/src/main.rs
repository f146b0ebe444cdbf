// SPDX-License-Identifier: Apache-2.0
//! `ambient`: the operator's CLI for inspecting a mesh.
//!
//! [`kubectl`] accesses the cluster, [`ztunnels`] discovers the proxies in it, and [`admin`] queries their admin ports.
//! [`explain`] traces a connection and [`dry_run`] dry-runs a policy. [`ps`] turns config dumps into rows and [`check`]
//! into findings; both are pure. [`table`] formats rows and [`waypoint`] manages waypoints. Commands and columns follow
//! `istioctl ztunnel-config` and `istioctl waypoint`. Exit status: 0, 1 if a check fails, 2 for a usage error or a
//! failed query.

mod admin;
mod analyze;
mod check;
mod dry_run;
mod explain;
mod finding;
mod kubectl;
mod migrate;
mod ps;
mod table;
mod waypoint;
mod ztunnels;

use std::process::ExitCode;

use clap::{Args, CommandFactory as _, Parser, Subcommand, ValueEnum};
use serde_json::Value;
use time::OffsetDateTime;

use self::admin::{AdminRequest, Error};
use self::check::{Finding, control_plane, nodes};
use self::ztunnels::{ISTIOD_ADMIN_PORT, Ztunnels};

#[derive(Debug, Parser)]
#[command(
    name = "ambient",
    version = build_info::version!(),
    about = "Inspects and manages an ambient mesh",
    arg_required_else_help = true
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Lists workloads, services, policies, certificates or connections from ztunnels
    #[command(
        after_help = "Examples:\n  ambient ps workloads --namespace shop\n  ambient ps connections --node node-a --output json\n  ambient ps certificates --ztunnel 10.0.0.1:15000 --ztunnel 10.0.0.2:15000\n\nThe exit status is 2 if a ztunnel could not be queried."
    )]
    Ps {
        kind: ResourceKind,
        /// Only list this namespace
        #[arg(short, long)]
        namespace: Option<String>,
        #[command(flatten)]
        args: QueryArgs,
    },
    /// Explains how a connection would be routed and authorized, or dry-runs a policy against recent traffic
    #[command(
        after_help = "Examples:\n  ambient explain shop/web-7c5 cart.shop:80\n  ambient explain 10.0.0.7 10.96.0.2:80 --ztunnel 10.0.0.1:15000 --output json\n  ambient explain shop/web-7c5 cart.shop:80 --waypoint shop/waypoint --method POST --path /items --header 'x-user: a'\n  ambient explain --policy deny.yaml\n\nThe ztunnel on the client's node gives the most accurate result. The exit status is 1 if the connection would not be allowed, and 2 if no proxy could be queried."
    )]
    Explain {
        /// NAMESPACE/POD, or an address
        #[arg(required_unless_present = "policy")]
        source: Option<String>,
        /// A service name, an address or NAMESPACE/POD; add :PORT if it has several ports
        #[arg(required_unless_present = "policy")]
        destination: Option<String>,
        #[command(flatten)]
        dry_run: dry_run::DryRunArgs,
        #[command(flatten)]
        request: explain::RequestArgs,
        #[command(flatten)]
        args: QueryArgs,
    },
    /// Checks that the mesh is installed and healthy
    #[command(
        after_help = "Examples:\n  ambient check\n  ambient check --context staging --output json\n  ambient check --ztunnel 10.0.0.1:15000\n\nThe exit status is 1 if a check fails."
    )]
    Check {
        #[command(flatten)]
        args: QueryArgs,
    },
    /// Finds misconfigurations in manifest files, without a cluster
    #[command(
        after_help = "Examples:\n  ambient analyze manifests/ --namespace shop\n  kubectl kustomize . | ambient analyze - --output json\n\nGive it all manifests of the application: what they do not define counts as missing. The exit status is 1 if there are findings, and 2 if the input could not be read."
    )]
    Analyze(analyze::Arguments),
    /// Manages waypoints, the L7 proxies of a namespace
    #[command(
        subcommand,
        after_help = "Examples:\n  ambient waypoint apply --namespace shop --enroll-namespace --wait\n  ambient waypoint status --all-namespaces\n  ambient waypoint delete waypoint --namespace shop"
    )]
    Waypoint(waypoint::Action),
    /// Reports what a migration from another mesh would change
    #[command(subcommand)]
    Migrate(migrate::Source),
    /// Prints a shell completion script
    #[command(after_help = "Example:\n  source <(ambient completion bash)")]
    Completion { shell: clap_complete::Shell },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum ResourceKind {
    #[value(alias = "workload", alias = "w")]
    Workloads,
    #[value(alias = "service", alias = "svc", alias = "s")]
    Services,
    #[value(alias = "policy", alias = "pol", alias = "p")]
    Policies,
    #[value(alias = "certificate", alias = "certs", alias = "cert")]
    Certificates,
    #[value(alias = "connection", alias = "cons")]
    Connections,
}

#[derive(Debug, Args)]
struct QueryArgs {
    #[command(flatten)]
    ztunnels: Ztunnels,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Ps {
            kind,
            namespace,
            args,
        } => list(kind, namespace.as_deref(), &args),
        Command::Explain {
            source,
            destination,
            dry_run,
            request,
            args,
        } => match &dry_run.policy {
            Some(policy) => dry_run::run(policy, &dry_run, &args.ztunnels, args.output),
            None => {
                let pair = (source.as_deref(), destination.as_deref());
                run_explain(
                    (pair.0.unwrap_or_default(), pair.1.unwrap_or_default()),
                    (&request, &dry_run),
                    &args,
                )
            }
        },
        Command::Check { args } => Ok(run_check(&args)),
        Command::Analyze(arguments) => analyze::run(&arguments),
        Command::Waypoint(action) => waypoint::run(action),
        Command::Migrate(source) => migrate::run(&source),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "ambient", &mut script);
            Ok((String::from_utf8_lossy(&script).into(), ExitCode::SUCCESS))
        }
    };
    match result {
        Ok((text, code)) => {
            print!("{text}");
            code
        }
        Err(error) => report_error(&error),
    }
}

fn report_error(error: &Error) -> ExitCode {
    eprintln!("ambient: {error}");
    ExitCode::from(2)
}

const CONFIG_DUMP: AdminRequest<'_> = AdminRequest::Get("/config_dump");

fn list(kind: ResourceKind, namespace: Option<&str>, args: &QueryArgs) -> waypoint::CommandResult {
    let mut code = ExitCode::SUCCESS;
    let mut dumps: Vec<Value> = Vec::new();
    for response in args.ztunnels.query(CONFIG_DUMP)? {
        match response.result {
            Ok(dump) => dumps.push(dump),
            // The other ztunnels have the same mesh state, so keep listing.
            Err(error) => code = report_error(&error),
        }
    }
    let mut listing = ps::list(kind, &dumps, OffsetDateTime::now_utc());
    listing.retain(namespace);
    let text = match args.output {
        Output::Table => listing.table(),
        Output::Json => json(&listing.json()),
    };
    Ok((text, code))
}

fn run_explain(
    (source, destination): (&str, &str),
    (request, dry_run): (&explain::RequestArgs, &dry_run::DryRunArgs),
    args: &QueryArgs,
) -> waypoint::CommandResult {
    let waypoints = &dry_run.waypoint;
    let path = explain::path(source, destination);
    let responses = args.ztunnels.query(AdminRequest::Get(&path))?;
    let mut explanation =
        explain::best_response(responses.into_iter().map(|response| response.result))?;
    let mut text = explain::table(&explanation);
    let mut is_allowed = explain::allowed(&explanation);
    let request_path = request.query_path(&explanation, destination);
    let mut requests = Vec::new();
    for waypoint in waypoints {
        let Some(request_path) = &request_path else {
            text += &format!("note         the path has no waypoint: {waypoint} was not queried\n");
            continue;
        };
        let instances = args
            .ztunnels
            .query_waypoint(waypoint, AdminRequest::Get(request_path))?;
        let verdict =
            explain::best_response(instances.into_iter().map(|response| response.result))?;
        text += &request.table(waypoint, &verdict);
        is_allowed &= explain::allowed(&verdict);
        requests.push(verdict);
    }
    let is_unchecked = request_path.is_some() && waypoints.is_empty();
    let unchecked = is_unchecked.then_some("the waypoint's routes and policies");
    let result = explain::result(&explanation, &requests, unchecked);
    if !requests.is_empty() {
        explanation["requests"] = requests.into();
    } else if is_unchecked {
        text += "note         --waypoint NAMESPACE/NAME also evaluates a request at the waypoint\n";
    }
    if dry_run.has_istiod(&args.ztunnels) {
        match dry_run.query_istiod(&args.ztunnels, AdminRequest::Get("/debug/problems")) {
            Ok(problems) => {
                let findings = explain::findings::on_path(&explanation, &problems);
                for finding in &findings {
                    text += &format!("finding      {finding}\n");
                }
                explanation["findings"] = findings.into();
            }
            Err(error) => {
                text += &format!("note         misconfigurations were not checked: {error}\n")
            }
        }
    }
    let text = match args.output {
        Output::Table => text + &result,
        Output::Json => json(&explanation),
    };
    Ok(match is_allowed {
        true => (text, ExitCode::SUCCESS),
        false => (text, ExitCode::FAILURE),
    })
}

fn run_check(args: &QueryArgs) -> (String, ExitCode) {
    let ztunnels = &args.ztunnels;
    let mut findings = Vec::new();
    if ztunnels.uses_cluster() {
        let namespace = &ztunnels.system_namespace;
        for component in
            check::install::components(namespace, |component| ztunnels.name_of(component))
        {
            let object = ztunnels.cluster.get(&component.path);
            let is_missing = object
                .as_ref()
                .is_err_and(|error| error.cause.contains("(NotFound)"));
            let label = component.label.filter(|_| is_missing);
            match label.and_then(|label| component.check_bare(&ztunnels.bare_pods(label))) {
                Some(finding) => findings.push(finding),
                None => findings.extend(component.check(object)),
            }
        }
        findings.extend(check_mesh_pods(ztunnels));
    }
    let now = OffsetDateTime::now_utc();
    match ztunnels.query(CONFIG_DUMP) {
        Ok(responses) => {
            let evaluate = |response: ztunnels::QueryResult| {
                check::check_ztunnel(&response.target, response.result, now)
            };
            findings.extend(responses.into_iter().flat_map(evaluate));
        }
        Err(error) => findings.push(Finding {
            category: "ztunnels".to_owned(),
            level: check::Level::Failure,
            message: format!("can't be queried: {error}"),
        }),
    }
    let text = match args.output {
        Output::Table => check::table(&findings),
        Output::Json => json(&check::json(&findings)),
    };
    match check::is_healthy(&findings) {
        true => (text, ExitCode::SUCCESS),
        false => (text, ExitCode::FAILURE),
    }
}

/// Runs the checks that query the mesh's own pods. Missing pods are reported by the install check.
fn check_mesh_pods(ztunnels: &Ztunnels) -> Vec<Finding> {
    let mut pods = match ztunnels.mesh_pods() {
        Ok(pods) => pods,
        Err(error) => {
            return vec![Finding::new(
                "pods of the mesh",
                check::Level::Warning,
                format!("can't be listed: {error}"),
            )];
        }
    };
    let mut findings = nodes::versions(
        pods.replicas
            .iter()
            .chain(&pods.agents)
            .chain(&pods.ztunnels),
    );
    // The preflight reads the node through the DaemonSet's mounts.
    pods.agents.retain(|agent| !agent.is_bare);
    let preflights = ztunnels.exec_each(&pods.agents, &nodes::PREFLIGHT);
    findings.extend(preflights.iter().flat_map(nodes::preflight));
    let page =
        |path| ztunnels.query_each(&pods.replicas, ISTIOD_ADMIN_PORT, AdminRequest::Get(path));
    findings.extend(control_plane::ca_status(&page("/debug/ca")));
    findings.extend(control_plane::configuration(&page("/debug/problems")));
    let proxies: Vec<String> = pods.ztunnels.iter().map(|pod| pod.name.clone()).collect();
    findings.extend(control_plane::sync(&page("/debug/connections"), &proxies));
    findings
}

fn json(value: &Value) -> String {
    format!("{value:#}\n")
}
