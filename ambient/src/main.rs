// SPDX-License-Identifier: Apache-2.0
//! `ambient`: the operator's CLI for installing and inspecting a mesh.
//!
//! [`commands`] has one module per command, and [`client`] reaches the cluster and the admin ports. [`json`] reads their
//! responses into the types of `admin_api` and [`kubernetes`]; [`output`] and [`table`] format the results.
//! Commands and columns follow `istioctl ztunnel-config` and `istioctl waypoint`.
//! Exit status: 0, 1 if a check fails, 2 for a usage error or a failed query.
//!
//! [`command_line`], [`names`] and [`spelling`] read what users type. [`gateway_config`] has routes and policies as text,
//! [`traffic`] turns the proxies' counters into figures, and [`web`] is the dashboard's server.

mod client;
mod command_line;
mod commands;
mod gateway_config;
mod json;
mod kubernetes;
mod mesh_config;
mod names;
mod output;
mod spelling;
mod table;
mod traffic;
mod web;

use std::process::ExitCode;

use clap::{CommandFactory as _, Parser, Subcommand};

use self::commands::{
    analyze, check, edges, explain, install, migrate, ps, stat, tap, top, waypoint, workload,
};
use self::output::report_error;

#[derive(Debug, Parser)]
#[command(
    name = "ambient",
    version = ops::version::full(build_info::version!()),
    about = "Inspects and manages an ambient mesh",
    arg_required_else_help = true
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Checks the nodes, installs the mesh from its chart, waits until it is ready, and tests it
    #[command(
        after_help = "Examples:\n  ambient install\n  ambient install --values production.yaml --set istiod.replicas=3\n  ambient install --dry-run > culvert.yaml\n\nCRDs that others have installed are kept. The exit status is 1 if the preflight, the rollout or the test fails."
    )]
    Install(install::Arguments),
    /// Brings an install to this program's version or changes its values, with the same steps
    #[command(
        after_help = "Examples:\n  ambient upgrade\n  ambient upgrade --set logLevel=debug\n  ambient upgrade --set logLevel=null --dry-run\n\nThe values of earlier runs stay; null restores a default."
    )]
    Upgrade(install::UpgradeArguments),
    /// Removes the mesh, but keeps the CRDs, the CA and a pod network that is in use
    #[command(
        after_help = "Examples:\n  ambient uninstall --dry-run\n  ambient uninstall --delete-crds --delete-namespace\n\nIt refuses while pods or gateways use the mesh."
    )]
    Uninstall(install::uninstall::Arguments),
    /// Lists workloads, services, policies, certificates or connections, as the proxies have them
    #[command(
        after_help = "Examples:\n  ambient ps workloads --namespace shop\n  ambient ps connections --node node-a --output json\n  ambient ps certificates --ztunnel 10.0.0.1:15000 --ztunnel 10.0.0.2:15000\n\nThe exit status is 2 if a ztunnel could not be queried."
    )]
    Ps(ps::Arguments),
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
    /// Follows a call through every proxy and says whether it works, or dry-runs a policy against recent traffic
    #[command(
        after_help = "Examples:\n  ambient explain deploy/web svc/db:5432/tcp --namespace shop\n  ambient explain shop/web-7c5 http://cart.shop/items --method POST --header 'x-user: a'\n  ambient explain outside https://shop.example.com/admin\n  ambient explain --policy deny.yaml\n\nNo traffic is sent. The exit status is 1 if the call would be denied or fail, and 2 if a hop could not be checked."
    )]
    Explain(Box<explain::Arguments>),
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
        after_help = "Examples:\n  ambient dashboard\n  ambient dashboard --context staging --port 8000 --no-open\n\nIt runs until it is interrupted. The address that it prints contains a secret."
    )]
    Dashboard(web::Arguments),
    /// Checks that the mesh is installed and healthy
    #[command(
        after_help = "Examples:\n  ambient check\n  ambient check --wait 2m\n  ambient check --context staging --output json\n  ambient check --ztunnel 10.0.0.1:15000\n\nThe exit status is 1 if a check fails."
    )]
    Check(check::Arguments),
    /// Tests the mesh with real traffic between temporary pods
    #[command(subcommand)]
    Connectivity(commands::connectivity::Action),
    /// Prints the version of this program and of each component
    #[command(
        after_help = "Examples:\n  ambient version\n  ambient version --client\n\nThe exit status is 2 if a component could not be queried."
    )]
    Version(commands::version::Arguments),
    /// Shows whether each proxy is connected to the control plane and has accepted its configuration
    #[command(
        after_help = "Examples:\n  ambient proxy-status\n  ambient proxy-status shop/waypoint --output yaml\n\nThe exit status is 1 if a proxy is disconnected or has rejected its configuration."
    )]
    ProxyStatus(commands::proxy_status::Arguments),
    /// Shows the listeners, services, routes and policies of a waypoint or ingress gateway
    #[command(
        after_help = "Examples:\n  ambient proxy-config shop/waypoint\n  ambient proxy-config edge --namespace ingress --output yaml\n\nJSON and YAML have every setting. For ztunnel, see `ambient ps`."
    )]
    ProxyConfig(commands::proxy_config::Arguments),
    /// Shows or changes the log level of proxies, until they restart
    #[command(
        after_help = "Examples:\n  ambient log-level\n  ambient log-level ztunnel --node node-a --level debug\n  ambient log-level shop/waypoint --level access=debug\n  ambient log-level --reset"
    )]
    LogLevel(commands::log_level::Arguments),
    /// Writes the mesh's objects, state and logs to one archive, without secrets
    #[command(
        after_help = "Examples:\n  ambient bug-report\n  ambient bug-report --namespace shop --node node-a --file shop.tar.gz\n\nThe archive lists what could not be read in errors.txt."
    )]
    BugReport(commands::bug_report::Arguments),
    /// Finds misconfigurations in manifest files, in a cluster, or in a cluster after the files are applied
    #[command(
        after_help = "Examples:\n  ambient analyze --all-namespaces\n  ambient analyze policy.yaml --cluster\n  ambient analyze manifests/ --namespace shop --suppress 'UnknownSource=AuthorizationPolicy shop/jobs'\n  kubectl kustomize . | ambient analyze - --output json\n\nWithout a cluster, what the files do not define counts as missing. The exit status is 1 if there are warnings or errors, and 2 if the input could not be read."
    )]
    Analyze(analyze::Arguments),
    /// Manages waypoints, the L7 proxies of a namespace
    #[command(
        subcommand,
        after_help = "Examples:\n  ambient waypoint apply --namespace shop --enroll-namespace --wait\n  ambient waypoint status --all-namespaces\n  ambient waypoint delete waypoint --namespace shop"
    )]
    Waypoint(waypoint::Action),
    /// Writes the policies that allow observed traffic
    #[command(subcommand)]
    Policy(commands::policy::Action),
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
        after_help = "Examples:\n  ambient inject manifests/ | kubectl apply -f -\n  kubectl get deploy/web -o yaml | ambient inject --manual -\n  ambient inject --manual --trust-anchors ca.crt --values values.yaml web.yaml\n\nFor the other proxy flags of `linkerd inject`, set their annotations in the manifest, such as config.linkerd.io/skip-outbound-ports.\n\nThe report goes to standard error. The exit status is 2, and nothing is printed, if the input is invalid."
    )]
    Inject(commands::inject::Arguments),
    /// Prints a shell completion script
    #[command(after_help = "Example:\n  source <(ambient completion bash)")]
    Completion { shell: clap_complete::Shell },
}

fn main() -> ExitCode {
    commands::completion::respond_to_shell(Arguments::command);
    let result = match command_line::parse::<Arguments>(std::env::args_os().collect())
        .unwrap_or_else(|error| error.exit())
        .command
    {
        Command::Install(arguments) => install::install(&arguments),
        Command::Upgrade(arguments) => install::upgrade(&arguments),
        Command::Uninstall(arguments) => install::uninstall::run(&arguments),
        Command::Ps(arguments) => ps::run(&arguments),
        Command::Explain(arguments) => explain::run(*arguments),
        Command::Connectivity(action) => commands::connectivity::run(&action),
        Command::Version(arguments) => commands::version::run(&arguments),
        Command::ProxyStatus(arguments) => commands::proxy_status::run(arguments),
        Command::ProxyConfig(arguments) => commands::proxy_config::run(arguments),
        Command::LogLevel(arguments) => commands::log_level::run(&arguments),
        Command::BugReport(arguments) => commands::bug_report::run(arguments),
        Command::Tap(arguments) => tap::run(arguments),
        Command::Top(arguments) => top::run(arguments),
        Command::Stat(arguments) => stat::run(&arguments),
        Command::Edges(arguments) => edges::run(&arguments),
        Command::Dashboard(arguments) => web::run(arguments),
        Command::Check(arguments) => check::run(&arguments),
        Command::Analyze(arguments) => analyze::run(&arguments),
        Command::Waypoint(action) => waypoint::run(action),
        Command::Policy(action) => commands::policy::run(action),
        Command::NetworkPolicy(action) => commands::network_policies::run(&action),
        Command::Cluster(action) => commands::cluster::run(&action),
        Command::Ipam(action) => commands::ipam::run(&action),
        Command::Workload(action) => workload::run(&action),
        Command::Migrate(source) => migrate::run(&source),
        Command::Inject(arguments) => commands::inject::run(&arguments),
        Command::Completion { shell } => commands::completion::script(shell),
    };
    match result {
        Ok((text, code)) => output::exit_code(output::print(&text), code),
        Err(error) => report_error(&error),
    }
}
