// SPDX-License-Identifier: Apache-2.0
//! `ambient`: what an operator asks a mesh.
//!
//! [`kubectl`] is the way into a cluster, [`ztunnels`] finds who is to be asked there, [`admin`] fetches what a ztunnel
//! believes, and asks proxies what would become of a connection ([`explain`]) and of traffic under a policy ([`trial`]);
//! [`ps`] turns what is believed into rows and [`check`] into findings, both pure; [`table`] lays them out. [`waypoint`] asks
//! for waypoints. Commands and columns are those of `istioctl ztunnel-config` and `istioctl waypoint`. Exit status: 0, 1
//! where a check fails, 2 where the question was not understood or could not be asked.

mod admin;
mod analyze;
mod check;
mod explain;
mod finding;
mod kubectl;
mod migrate;
mod ps;
mod table;
mod trial;
mod waypoint;
mod ztunnels;

use std::process::ExitCode;

use clap::{Args, CommandFactory as _, Parser, Subcommand, ValueEnum};
use serde_json::Value;
use time::OffsetDateTime;

use self::admin::{Error, Question};
use self::check::{Finding, control_plane, nodes};
use self::ztunnels::{ISTIOD_ADMIN_PORT, Ztunnels};

#[derive(Debug, Parser)]
#[command(
    name = "ambient",
    version = build_info::version!(),
    about = "Asks an ambient mesh what it believes",
    arg_required_else_help = true
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Lists what ztunnels believe
    #[command(
        after_help = "Examples:\n  ambient ps workloads --namespace shop\n  ambient ps connections --node node-a --output json\n  ambient ps certificates --ztunnel 10.0.0.1:15000 --ztunnel 10.0.0.2:15000\n\nThe exit status is 2 if a ztunnel could not be asked."
    )]
    Ps {
        what: What,
        /// Of this namespace alone
        #[arg(short, long)]
        namespace: Option<String>,
        #[command(flatten)]
        asked: Asked,
    },
    /// Says what would become of a connection, or of the last minutes' traffic under a policy
    #[command(
        after_help = "Examples:\n  ambient explain shop/web-7c5 cart.shop:80\n  ambient explain 10.0.0.7 10.96.0.2:80 --ztunnel 10.0.0.1:15000 --output json\n  ambient explain shop/web-7c5 cart.shop:80 --waypoint shop/waypoint --method POST --path /items --header 'x-user: a'\n  ambient explain --policy deny.yaml\n\nThe client's own node answers best. The exit status is 1 if the connection would not be allowed, and 2 if no proxy could be asked."
    )]
    Explain {
        /// NAMESPACE/POD, or an address
        #[arg(required_unless_present = "policy")]
        source: Option<String>,
        /// A service by any of its names, an address, or NAMESPACE/POD; :PORT where there are several
        #[arg(required_unless_present = "policy")]
        destination: Option<String>,
        #[command(flatten)]
        tried: trial::Tried,
        #[command(flatten)]
        request: explain::Request,
        #[command(flatten)]
        asked: Asked,
    },
    /// Says whether the mesh is there and can do its work, and what stands in the way
    #[command(
        after_help = "Examples:\n  ambient check\n  ambient check --context staging --output json\n  ambient check --ztunnel 10.0.0.1:15000\n\nThe exit status is 1 if something fails."
    )]
    Check {
        #[command(flatten)]
        asked: Asked,
    },
    /// Finds misconfigurations in manifest files, without a cluster
    #[command(
        after_help = "Examples:\n  ambient analyze manifests/ --namespace shop\n  kubectl kustomize . | ambient analyze - --output json\n\nGive it all manifests of the application: what they do not define counts as missing. The exit status is 1 if there are findings, and 2 if the input could not be read."
    )]
    Analyze(analyze::Arguments),
    /// Asks for waypoints, the L7 proxies of a namespace, and says what became of them
    #[command(
        subcommand,
        after_help = "Examples:\n  ambient waypoint apply --namespace shop --enroll-namespace --wait\n  ambient waypoint status --all-namespaces\n  ambient waypoint delete waypoint --namespace shop"
    )]
    Waypoint(waypoint::Action),
    /// Reports what a move from another mesh would change
    #[command(subcommand)]
    Migrate(migrate::Source),
    /// Prints a shell completion script
    #[command(after_help = "Example:\n  source <(ambient completion bash)")]
    Completion { shell: clap_complete::Shell },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum What {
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
struct Asked {
    #[command(flatten)]
    ztunnels: Ztunnels,
    /// table, for people; json, for scripts
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Output {
    Table,
    Json,
}

fn main() -> ExitCode {
    let said = match Arguments::parse().command {
        Command::Ps {
            what,
            namespace,
            asked,
        } => list(what, namespace.as_deref(), &asked),
        Command::Explain {
            source,
            destination,
            tried,
            request,
            asked,
        } => match &tried.policy {
            Some(policy) => trial::run(policy, &tried, &asked.ztunnels, asked.output),
            None => {
                let ends = (source.as_deref(), destination.as_deref());
                explained(
                    (ends.0.unwrap_or_default(), ends.1.unwrap_or_default()),
                    (&request, &tried),
                    &asked,
                )
            }
        },
        Command::Check { asked } => Ok(checked(&asked)),
        Command::Analyze(arguments) => analyze::run(&arguments),
        Command::Waypoint(action) => waypoint::run(action),
        Command::Migrate(source) => migrate::run(&source),
        Command::Completion { shell } => {
            let mut script = Vec::new();
            clap_complete::generate(shell, &mut Arguments::command(), "ambient", &mut script);
            Ok((String::from_utf8_lossy(&script).into(), ExitCode::SUCCESS))
        }
    };
    match said {
        Ok((text, code)) => {
            print!("{text}");
            code
        }
        Err(error) => unasked(&error),
    }
}

fn unasked(error: &Error) -> ExitCode {
    eprintln!("ambient: {error}");
    ExitCode::from(2)
}

/// All that a ztunnel believes.
const DUMP: Question<'_> = Question::Get("/config_dump");

fn list(what: What, namespace: Option<&str>, asked: &Asked) -> waypoint::Said {
    let mut code = ExitCode::SUCCESS;
    let mut dumps: Vec<Value> = Vec::new();
    for answer in asked.ztunnels.ask(DUMP)? {
        match answer.said {
            Ok(dump) => dumps.push(dump),
            // Others know as much of the mesh.
            Err(error) => code = unasked(&error),
        }
    }
    let mut listing = ps::list(what, &dumps, OffsetDateTime::now_utc());
    listing.retain(namespace);
    let text = match asked.output {
        Output::Table => listing.table(),
        Output::Json => json(&listing.json()),
    };
    Ok((text, code))
}

fn explained(
    (source, destination): (&str, &str),
    (request, tried): (&explain::Request, &trial::Tried),
    asked: &Asked,
) -> waypoint::Said {
    let waypoints = &tried.waypoint;
    let path = explain::path(source, destination);
    let answers = asked.ztunnels.ask(Question::Get(&path))?;
    let mut answer = explain::best(answers.into_iter().map(|one| one.said))?;
    let mut text = explain::table(&answer);
    let mut is_allowed = explain::allowed(&answer);
    let question = request.question(&answer, destination);
    let mut requests = Vec::new();
    for waypoint in waypoints {
        let Some(question) = &question else {
            text += &format!("note         no waypoint is on the way: {waypoint} was not asked\n");
            continue;
        };
        let instances = asked
            .ztunnels
            .ask_waypoint(waypoint, Question::Get(question))?;
        let told = explain::best(instances.into_iter().map(|one| one.said))?;
        text += &request.table(waypoint, &told);
        is_allowed &= explain::allowed(&told);
        requests.push(told);
    }
    let is_unchecked = question.is_some() && waypoints.is_empty();
    let unchecked = is_unchecked.then_some("the waypoint's routes and policies");
    let result = explain::result(&answer, &requests, unchecked);
    if !requests.is_empty() {
        answer["requests"] = requests.into();
    } else if is_unchecked {
        text += "note         --waypoint NAMESPACE/NAME asks the waypoint about a request\n";
    }
    if tried.has_istiod(&asked.ztunnels) {
        match tried.ask_istiod(&asked.ztunnels, Question::Get("/debug/problems")) {
            Ok(problems) => {
                let findings = explain::findings::on_path(&answer, &problems);
                for finding in &findings {
                    text += &format!("finding      {finding}\n");
                }
                answer["findings"] = findings.into();
            }
            Err(error) => {
                text += &format!("note         misconfigurations were not checked: {error}\n")
            }
        }
    }
    let text = match asked.output {
        Output::Table => text + &result,
        Output::Json => json(&answer),
    };
    Ok(match is_allowed {
        true => (text, ExitCode::SUCCESS),
        false => (text, ExitCode::FAILURE),
    })
}

fn checked(asked: &Asked) -> (String, ExitCode) {
    let ztunnels = &asked.ztunnels;
    let mut findings = Vec::new();
    if ztunnels.of_cluster() {
        let namespace = &ztunnels.system_namespace;
        for part in check::install::parts(namespace, |part| ztunnels.name_of(part)) {
            let found = ztunnels.cluster.get(&part.path);
            let is_missing = found
                .as_ref()
                .is_err_and(|error| error.cause.contains("(NotFound)"));
            let label = part.label.filter(|_| is_missing);
            match label.and_then(|label| part.judge_bare(&ztunnels.bare_pods(label))) {
                Some(finding) => findings.push(finding),
                None => findings.extend(part.judge(found)),
            }
        }
        findings.extend(checked_inside(ztunnels));
    }
    let now = OffsetDateTime::now_utc();
    match ztunnels.ask(DUMP) {
        Ok(answers) => {
            let judged = |one: ztunnels::Answer| check::judge(&one.who, one.said, now);
            findings.extend(answers.into_iter().flat_map(judged));
        }
        Err(error) => findings.push(Finding {
            category: "ztunnels".to_owned(),
            level: check::Level::Failure,
            says: format!("can't be asked: {error}"),
        }),
    }
    let text = match asked.output {
        Output::Table => check::table(&findings),
        Output::Json => json(&check::json(&findings)),
    };
    match check::works(&findings) {
        true => (text, ExitCode::SUCCESS),
        false => (text, ExitCode::FAILURE),
    }
}

/// What only the mesh's own pods can tell. That there are none is a finding of the installation.
fn checked_inside(ztunnels: &Ztunnels) -> Vec<Finding> {
    let mut own = match ztunnels.own_pods() {
        Ok(own) => own,
        Err(error) => {
            return vec![Finding::new(
                "pods of the mesh",
                check::Level::Warning,
                format!("can't be seen: {error}"),
            )];
        }
    };
    let mut findings = nodes::versions(own.replicas.iter().chain(&own.agents).chain(&own.ztunnels));
    // The preflight reads the node through the DaemonSet's mounts.
    own.agents.retain(|agent| !agent.is_bare);
    let preflights = ztunnels.run_in_each(&own.agents, &nodes::PREFLIGHT);
    findings.extend(preflights.iter().flat_map(nodes::preflight));
    let page = |path| ztunnels.ask_each(&own.replicas, ISTIOD_ADMIN_PORT, Question::Get(path));
    findings.extend(control_plane::authority(&page("/debug/ca")));
    findings.extend(control_plane::configuration(&page("/debug/problems")));
    let proxies: Vec<String> = own.ztunnels.iter().map(|pod| pod.name.clone()).collect();
    findings.extend(control_plane::sync(&page("/debug/connections"), &proxies));
    findings
}

fn json(value: &Value) -> String {
    format!("{value:#}\n")
}
