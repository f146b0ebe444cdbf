// SPDX-License-Identifier: Apache-2.0
//! `ambient policy generate`: the AuthorizationPolicies and ServiceEntries that allow a namespace's observed traffic.
//!
//! ```text
//!  proxies' /debug/traffic ─┬─► observe ─► Allowed (rules) and Report (header) ─► YAML
//!  the namespace's objects ─┘                    ▲
//!  an earlier output ─────────► manifests ───────┘
//! ```

mod allowed;
#[cfg(test)]
mod format_v4;
mod manifests;
mod namespace;
mod observe;
mod report;
#[cfg(test)]
mod tests;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use admin_api::observed::{PERIOD, Traffic};
use clap::{Args, Subcommand, ValueEnum};
use time::OffsetDateTime;

use self::manifests::Enforcement;
use self::namespace::Namespace;
use self::observe::Observations;
use crate::client::admin::{AdminRequest, Error};
use crate::client::concurrently;
use crate::client::kubectl::name;
use crate::client::proxies::Proxies;
use crate::client::ztunnels::Ztunnels;
use crate::commands::duration;
use crate::output::{CommandResult, note};

/// Well within what proxies remember, because a pod's history ends with the pod.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug, Subcommand)]
pub(crate) enum Action {
    /// Prints the AuthorizationPolicies and ServiceEntries that allow a namespace's observed traffic, and no other
    #[command(
        after_help = "Examples:\n  ambient policy generate --namespace shop --duration 24h >shop.yaml\n  ambient policy generate --namespace shop --merge shop.yaml --enforce >enforced.yaml\n\nProxies remember 9 minutes. The comments at the top state the period, its gaps, and what is not allowed. The exit status is 2 if a proxy could not be queried."
    )]
    Generate(Arguments),
}

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The namespace whose traffic is allowed
    #[arg(short, long, value_parser = name)]
    namespace: String,
    /// Go on observing for this time, such as 24h
    #[arg(long, value_name = "DURATION", value_parser = duration)]
    duration: Option<Duration>,
    /// An earlier output, whose rules are kept
    #[arg(long, value_name = "FILE")]
    merge: Option<PathBuf>,
    /// What the rules at a waypoint name, besides the caller. The default is what the rules of --merge name, or else the port
    #[arg(long, value_enum)]
    by: Option<Detail>,
    /// Leave out the annotation that makes the policies a dry run
    #[arg(long)]
    enforce: bool,
    #[command(flatten)]
    ztunnels: Ztunnels,
}

/// Each includes the ones before it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
enum Detail {
    Port,
    Method,
    /// The path prefix of an HTTPRoute, or else the exact path
    Route,
}

pub(crate) fn run(Action::Generate(arguments): Action) -> CommandResult {
    let Arguments {
        namespace,
        ztunnels,
        ..
    } = arguments;
    if !ztunnels.uses_cluster() || ztunnels.node.is_some() {
        let cause = "--ztunnel and --node cannot be used here, because every proxy must be read";
        return Err(Error::new("policy", cause));
    }
    ztunnels.cluster.check_namespace(&namespace)?;

    let mut observations = Observations::new(arguments.by);
    if let Some(path) = &arguments.merge {
        let failed = |cause: String| Error::new(path.display(), cause);
        let text = std::fs::read_to_string(path).map_err(|error| failed(error.to_string()))?;
        observations
            .merge(&namespace, &text)
            .map_err(|error| failed(error.to_string()))?;
    }

    let proxies = Proxies::from(ztunnels);
    let mut polled_at = Instant::now();
    let end = polled_at + arguments.duration.unwrap_or_default();
    let mut errors = poll(&proxies, &namespace, None, &mut observations)?;
    while let Some(remaining) = end.checked_duration_since(Instant::now()) {
        #[expect(clippy::disallowed_methods, reason = "no runtime runs on this thread")]
        std::thread::sleep(remaining.min(POLL_INTERVAL));
        let previous = std::mem::replace(&mut polled_at, Instant::now());
        // Hours of observation must not be lost to one failure.
        errors =
            poll(&proxies, &namespace, Some(previous), &mut observations).unwrap_or_else(|error| {
                observations.report.add_unread(&error);
                vec![error]
            });
    }

    observations.report.warnings().iter().for_each(note);
    let enforcement = match (arguments.enforce, errors.first()) {
        (false, _) => Enforcement::DryRun,
        (true, None) => Enforcement::Enforced,
        (true, Some(error)) => {
            let cause = "its traffic would be denied, so nothing is printed with --enforce";
            return Err(Error::new(&error.target, cause));
        }
    };
    let code = ExitCode::from(if errors.is_empty() { 0 } else { 2 });
    Ok((observations.yaml(&namespace, enforcement), code))
}

/// Adds what each proxy remembers since the start of the previous poll. Returns the proxies that could not be read.
fn poll(
    proxies: &Proxies,
    namespace: &str,
    previous: Option<Instant>,
    observations: &mut Observations,
) -> Result<Vec<Error>, Error> {
    let discovery = proxies.discover(Some(namespace))?;
    let path = format!("/debug/traffic?namespace={namespace}");
    let responses = concurrently(&discovery.proxies, |proxy| {
        proxy.admin().json::<Traffic>(AdminRequest::Get(&path))
    });
    // After the proxies, so that it has every pod that they know.
    let objects = Namespace::read(&proxies.ztunnels.cluster, namespace)?;

    let now = OffsetDateTime::now_utc();
    let mut errors = discovery.errors;
    let mut seen = Vec::new();
    for (proxy, response) in discovery.proxies.iter().zip(responses) {
        let name = format!("{} {}", proxy.kind.as_str(), proxy.name());
        match response {
            Ok(traffic) => seen.push((name, traffic)),
            Err(error) if error.is_unknown_route() => {
                errors.push(Error::new(name, "it is Istio's"));
            }
            Err(error) => errors.push(Error::new(name, error.cause)),
        }
    }

    errors
        .iter()
        .for_each(|error| observations.report.add_unread(error));
    let period = previous.map_or(PERIOD, |start| start.elapsed().min(PERIOD));
    observations.add(&objects, &seen, now, period);
    Ok(errors)
}
