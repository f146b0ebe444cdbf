// SPDX-License-Identifier: Apache-2.0
//! `ambient explain`: follows a hypothetical call through the mesh. The proxies make the decisions.
//!
//! [`ends`] reads the source and the destination, and [`start`] finds the first proxy. [`walk`] passes the call from one proxy to
//! the next, and a [`site`] reaches those of one cluster. [`exposed`] and [`network_policies`] add what only the cluster knows
//! about a hop. [`path`] and [`report`] are pure, and make the verdict and the output.
//! [`findings`], [`excerpts`] and [`remarks`] add what the cluster has on the objects that the call has [`touched`].

mod ends;
mod excerpts;
mod exposed;
mod findings;
mod hints;
mod membership;
mod network_policies;
mod path;
mod remarks;
mod report;
mod site;
mod start;
mod touched;
mod walk;

use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;

pub(crate) use self::ends::RequestArgs;
pub(crate) use self::path::Verdict;
pub(crate) use self::report::Explanation;
use self::site::Site;
use crate::client::admin::{AdminRequest, Error};
use crate::client::kubectl::name;
use crate::client::proxies::Proxies;
use crate::commands::QueryArgs;
use crate::commands::dry_run::{self, Addresses};
use crate::output::{CommandResult, Output};

/// The target of an error in what the user has typed.
pub(crate) const INPUT: &str = "explain";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// pod/NAME, deploy/NAME, NAMESPACE/NAME or an address; or `outside` for a client outside the cluster
    #[arg(required_unless_present = "policy")]
    source: Option<String>,
    /// A URL; or svc/NAME, pod/NAME, a host name or an address, with :PORT, :PORT/tcp (not HTTP) or :PORT/udp
    #[arg(required_unless_present = "policy")]
    destination: Option<String>,
    /// A file or directory of AuthorizationPolicies to dry-run against recent traffic, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["source", "destination"])]
    policy: Option<PathBuf>,
    #[command(flatten)]
    options: Options,
    #[command(flatten)]
    args: QueryArgs,
}

#[derive(Debug, Default, Args)]
pub(crate) struct Options {
    /// The namespace of a name that has none. Default: the one that has the name
    #[arg(short, long, value_parser = name)]
    namespace: Option<String>,
    #[command(flatten)]
    pub(crate) request: RequestArgs,
    /// The ingress gateway that an outside client connects to, or its admin address. Default: each one with a route for the host
    #[arg(long, value_name = "NAMESPACE/NAME|HOST:PORT")]
    pub(crate) gateway: Option<String>,
    /// The kubeconfig context of a linked cluster; may be repeated. Default: the cluster's name
    #[arg(long, value_name = "CLUSTER=CONTEXT")]
    remote_context: Vec<String>,
    #[command(flatten)]
    addresses: Addresses,
}

/// A call as the user has written it.
#[derive(Debug, Default)]
pub(crate) struct Question {
    pub(crate) source: String,
    pub(crate) destination: String,
    pub(crate) options: Options,
}

pub(crate) fn run(arguments: Arguments) -> CommandResult {
    let Arguments {
        source,
        destination,
        policy,
        options,
        args,
    } = arguments;
    let proxies = Proxies::from(args.ztunnels);
    if let Some(policy) = &policy {
        return dry_run::run(
            policy,
            options.namespace.as_deref(),
            &options.addresses,
            &proxies,
            args.output,
        );
    }

    let question = Question {
        source: source.unwrap_or_default(),
        destination: destination.unwrap_or_default(),
        options,
    };
    let explanation = evaluate(&question, &proxies)?;
    let text = match args.output {
        Output::Table => explanation.table(),
        format => format.data(&explanation.json()),
    };
    let code = match explanation.verdict() {
        Verdict::Allowed => 0,
        Verdict::NotAllowed => 1,
        Verdict::Unknown => 2,
    };
    Ok((text, ExitCode::from(code)))
}

pub(crate) fn evaluate(question: &Question, proxies: &Proxies) -> Result<Explanation, Error> {
    let options = &question.options;
    let ends = ends::Ends::read(question, proxies)?;
    let site = Site::local(proxies, options)?;
    let mut explanation = start::explain(&site, &ends, options)?;

    let ztunnels = &proxies.ztunnels;
    membership::mark_uncaptured(
        &mut explanation,
        &ends,
        ztunnels.uses_cluster().then_some(&ztunnels.cluster),
    );
    if options.addresses.has_istiod(ztunnels) {
        network_policies::mark_blocked(&mut explanation, ends.payload.protocol, |path| {
            options
                .addresses
                .query_istiod(ztunnels, AdminRequest::Get(path))
        });
        explanation.sort_paths();
    }
    if ztunnels.uses_cluster() {
        excerpts::add(&mut explanation, &ends, ztunnels);
        explanation
            .notes
            .extend(membership::notes(&explanation, &ztunnels.cluster));
    }
    explanation
        .notes
        .extend(hints::all(&explanation, &ends.payload));
    if options.addresses.has_istiod(ztunnels) {
        match options
            .addresses
            .query_istiod(ztunnels, AdminRequest::Get("/debug/problems"))
        {
            Ok(problems) => explanation.findings = findings::related(&explanation, &problems),
            Err(error) => explanation
                .notes
                .push(format!("misconfigurations were not checked: {error}")),
        }
    }
    findings::mark_unchecked(&mut explanation);
    explanation.sort_paths();
    Ok(explanation)
}
