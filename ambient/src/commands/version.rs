// SPDX-License-Identifier: Apache-2.0
//! `ambient version`: asks each running program, because an image's tag does not say what a node has cached.

use admin_api::{waypoint, ztunnel};
use clap::Args;
use serde::Serialize;
use serde_json::json;

use super::components::{self, Component, Program};
use crate::client::admin::{AdminRequest, Error};
use crate::client::concurrently;
use crate::client::proxies::{Proxies, ProxyKind};
use crate::client::ztunnels::CONFIG_DUMP;
use crate::output::{CommandResult, Format, report_errors};
use crate::table;

const NOT_REPORTED: &str = "not reported (not Culvert)";

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// Only this program's version; needs no cluster
    #[arg(long)]
    client: bool,
    /// Output format; wide lists each pod
    #[arg(short, long, value_enum, default_value_t = Format::Table)]
    output: Format,
    #[command(flatten)]
    proxies: Proxies,
}

#[derive(Serialize)]
struct Entry<'c> {
    component: &'c str,
    pod: &'c str,
    node: &'c str,
    version: String,
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let mut errors = Vec::new();
    let listed = if arguments.client {
        Ok(Vec::new())
    } else {
        components::list(&arguments.proxies, None, &mut errors)
    };
    let all = listed
        .map_err(|error| errors.push(error))
        .unwrap_or_default();
    Ok((
        report(&all, arguments.output, &mut errors),
        report_errors(&errors),
    ))
}

pub(super) fn report(all: &[Component], format: Format, errors: &mut Vec<Error>) -> String {
    let mut entries = Vec::from_iter(all.iter().zip(concurrently(all, version)).map(
        |(pod, version)| {
            Entry {
                component: &pod.role,
                pod: &pod.name,
                node: &pod.node,
                version: version
                    .map_err(|error| errors.push(error))
                    .unwrap_or_else(|()| "unknown".to_owned()),
            }
        },
    ));
    entries.sort_by(|a, b| (a.component, &a.version).cmp(&(b.component, &b.version)));

    let client = ops::version::full(build_info::version!());
    let mut rows = vec![vec!["client".to_owned(), client.to_owned()]];
    match format {
        Format::Table => {
            let groups =
                entries.chunk_by(|a, b| a.component == b.component && a.version == b.version);
            rows.extend(groups.map(|same| {
                vec![
                    same[0].component.to_owned(),
                    same[0].version.clone(),
                    same.len().to_string(),
                ]
            }));
            table::render(&["COMPONENT", "VERSION", "PODS"], &rows)
        }
        Format::Wide => {
            rows.extend(entries.iter().map(|it| {
                [it.component, &it.version, it.pod, it.node]
                    .map(str::to_owned)
                    .to_vec()
            }));
            table::render(&["COMPONENT", "VERSION", "POD", "NODE"], &rows)
        }
        Format::Json | Format::Yaml => format
            .output()
            .data(&json!({"client": client, "components": entries})),
    }
}

fn version(component: &Component) -> Result<String, Error> {
    let version = match &component.program {
        Program::Proxy(proxy) if proxy.kind == ProxyKind::Ztunnel => {
            ztunnel_version(&proxy.admin().json::<ztunnel::State>(CONFIG_DUMP)?.version)
        }
        Program::Proxy(proxy) => proxy.admin().json::<waypoint::State>(CONFIG_DUMP)?.version,
        Program::Other(port) => match port.text(AdminRequest::Get("/build")) {
            Err(error) if error.is_unknown_route() => String::new(),
            text => text?,
        },
    };
    Ok(if version.is_empty() {
        NOT_REPORTED.to_owned()
    } else {
        version
    })
}

/// The line that the other programs report, from the fields of a config dump.
fn ztunnel_version(build: &ztunnel::Version) -> String {
    let modified = if build.build_status == "Modified" {
        ", modified"
    } else {
        ""
    };
    let version = format!(
        "{} (commit {:.12}{modified})",
        build.version, build.git_revision
    );

    let mut parts = vec![version.as_str()];
    if build.crypto_provider.contains("FIPS") {
        parts.push(&build.crypto_provider);
    }
    if build.build_profile == "debug" {
        parts.push(ops::version::EVALUATION);
    }
    parts.join(", ")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::typed;

    #[test]
    fn only_an_unoptimized_ztunnel_is_an_evaluation_build() {
        let line = |profile| {
            ztunnel_version(&typed(
                json!({"version": "1.0.0", "gitRevision": "abc", "buildProfile": profile}),
            ))
        };
        assert_eq!(line("release"), "1.0.0 (commit abc)");
        assert_eq!(line("debug"), "1.0.0 (commit abc), evaluation build");
    }
}
