// SPDX-License-Identifier: Apache-2.0
//! `ambient`: the operator's CLI for inspecting a mesh.
//!
//! [`commands`] has one module per command, and [`client`] reaches the cluster and the admin ports. [`json`] reads their
//! responses into the types of `admin_api` and [`kubernetes`]; [`output`] and [`table`] format the results.
//! Commands and columns follow `istioctl ztunnel-config` and `istioctl waypoint`.
//! Exit status: 0, 1 if a check fails, 2 for a usage error or a failed query.
//!
//! [`traffic`] turns the proxies' counters into figures, and [`web`] is the dashboard's server.

mod client;
mod commands;
mod json;
mod kubernetes;
mod output;
mod table;
mod traffic;
mod web;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

use self::commands::{
    QueryArgs, analyze, check, dry_run, edges, explain, migrate, ps, stat, tap, top, waypoint,
    workload,
};
use self::output::report_error;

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
        kind: ps::ResourceKind,
        /// Only list this namespace
        #[arg(short, long)]
        namespace: Option<String>,
        #[command(flatten)]
        args: QueryArgs,
    },
    /// Measures success rate, request rate, latency and connections by namespace, workload, service or route
    #[command(
        after_help = "Examples:\n  ambient stat namespaces\n  ambient stat deploy --namespace shop --window 30s --output wide\n  ambient stat svc/web --from deploy/client\n  ambient stat deploy --to svc/shop/web\n  ambient stat routes -- ./load-test.sh\n\nA row shows the traffic that it receives; with --to, a namespace or workload shows what it sends. The exit status is 2 if a proxy could not be queried."
    )]
    Stat(stat::Arguments),
    /// Lists who calls whom, with both identities and whether mutual TLS is used
    #[command(
        after_help = "Examples:\n  ambient edges --namespace shop\n  ambient edges --to deploy/web --output json\n\nIdle edges are listed while a proxy has their counters. The exit status is 2 if a proxy could not be queried."
    )]
    Edges(edges::Arguments),
    /// Explains how a connection would be routed and authorized, or dry-runs a policy against recent traffic
    #[command(
        after_help = "Examples:\n  ambient explain shop/web-7c5 cart.shop:80\n  ambient explain 10.0.0.7 10.96.0.2:80 --ztunnel 10.0.0.1:15000 --output json\n  ambient explain shop/web-7c5 cart.shop:80 --waypoint shop/waypoint --method POST --path /items --header 'x-user: a'\n  ambient explain --policy deny.yaml\n\nThe ztunnel on the client's node gives the most accurate result. The exit status is 1 if the connection would not be allowed, and 2 if no proxy could be queried."
    )]
    Explain {
        /// NAMESPACE/POD, or an address
        #[arg(required_unless_present = "policy")]
        source: Option<String>,
        /// A service name, an address or NAMESPACE/POD; add :PORT if it has several ports, or :PORT/udp for UDP
        #[arg(required_unless_present = "policy")]
        destination: Option<String>,
        #[command(flatten)]
        dry_run: dry_run::DryRunArgs,
        #[command(flatten)]
        request: explain::RequestArgs,
        #[command(flatten)]
        args: QueryArgs,
    },
    /// Prints live requests and connections
    #[command(
        after_help = "Examples:\n  ambient tap ns/shop\n  ambient tap deploy/web --namespace shop --to svc/cart --status 5xx --headers\n  ambient tap --only connections --node node-a --duration 30s --output json\n\nRequests are visible only where they pass a waypoint or gateway. The exit status is 2 if a proxy could not be tapped at the start."
    )]
    Tap(tap::Arguments),
    /// Shows live requests and connections as a sorted table
    #[command(
        after_help = "Examples:\n  ambient top ns/shop\n  ambient top svc/web --namespace shop --sort worst\n  ambient top --duration 10s --output json | tail -n 1\n\nWithout a terminal, it prints a snapshot each second and a final one. The exit status is 2 if a proxy could not be tapped at the start."
    )]
    Top(top::Arguments),
    /// Serves a read-only web view of the mesh on 127.0.0.1
    #[command(
        after_help = "Examples:\n  ambient dashboard\n  ambient dashboard --context staging --port 8000 --no-open\n\nIt runs until it is interrupted. Every user of this machine can open its address."
    )]
    Dashboard(web::Arguments),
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
    /// Prepares a CNI that enforces NetworkPolicy for the mesh
    #[command(
        subcommand,
        after_help = "Example:\n  ambient network-policy generate | kubectl apply -f -"
    )]
    NetworkPolicy(commands::network_policies::Action),
    /// Adds machines outside Kubernetes to the mesh
    #[command(
        subcommand,
        after_help = "Examples:\n  ambient workload bootstrap workloadentry/db-1 --namespace shop --control-plane 192.0.2.10 --output-dir db-1\n  ambient workload bootstrap --file group.yaml --name db-2 --address 192.0.2.22 --control-plane 192.0.2.10 --output-dir db-2"
    )]
    Workload(workload::Action),
    /// Links the clusters of a mesh, and checks the links
    #[command(subcommand)]
    Cluster(commands::cluster::Action),
    /// Inspects and plans the addresses of pods and LoadBalancer Services
    #[command(subcommand)]
    Ipam(commands::ipam::Action),
    /// Reports what a migration from another mesh would change
    #[command(subcommand)]
    Migrate(migrate::Source),
    /// Adds Linkerd's inject annotation, or its sidecar, to manifests and prints them
    #[command(
        after_help = "Examples:\n  ambient inject manifests/ | kubectl apply -f -\n  kubectl get deploy/web -o yaml | ambient inject --manual -\n  ambient inject --manual --trust-anchors ca.crt --values values.yaml web.yaml\n\nThe report goes to standard error. The exit status is 2, and nothing is printed, if the input is invalid."
    )]
    Inject(commands::inject::Arguments),
    /// Prints a shell completion script
    #[command(after_help = "Example:\n  source <(ambient completion bash)")]
    Completion { shell: clap_complete::Shell },
}

fn main() -> ExitCode {
    let result = match Arguments::parse().command {
        Command::Ps {
            kind,
            namespace,
            args,
        } => ps::run(kind, namespace.as_deref(), &args),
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
                explain::run(
                    (pair.0.unwrap_or_default(), pair.1.unwrap_or_default()),
                    (&request, &dry_run),
                    &args,
                )
            }
        },
        Command::Tap(arguments) => tap::run(arguments),
        Command::Top(arguments) => top::run(arguments),
        Command::Stat(arguments) => stat::run(&arguments),
        Command::Edges(arguments) => edges::run(&arguments),
        Command::Dashboard(arguments) => web::run(arguments),
        Command::Check { args } => Ok(check::run(&args)),
        Command::Analyze(arguments) => analyze::run(&arguments),
        Command::Waypoint(action) => waypoint::run(action),
        Command::NetworkPolicy(action) => commands::network_policies::run(&action),
        Command::Cluster(action) => commands::cluster::run(&action),
        Command::Ipam(action) => commands::ipam::run(&action),
        Command::Workload(action) => workload::run(&action),
        Command::Migrate(source) => migrate::run(&source),
        Command::Inject(arguments) => commands::inject::run(&arguments),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "ambient", &mut script);
            Ok((String::from_utf8_lossy(&script).into(), ExitCode::SUCCESS))
        }
    };
    match result {
        Ok((text, code)) => output::exit_code(output::print(&text), code),
        Err(error) => report_error(&error),
    }
}
