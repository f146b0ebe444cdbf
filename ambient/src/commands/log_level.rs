// SPDX-License-Identifier: Apache-2.0
//! `ambient log-level`: shows or changes the log filter of proxies.

use clap::Args;
use http::StatusCode;
use serde_json::json;

use crate::client::admin::{AdminRequest, Error};
use crate::client::concurrently;
use crate::client::proxies::{Discovery, Proxies};
use crate::commands::proxy_name::ProxyArgs;
use crate::output::{CommandResult, Output, report_errors};
use crate::table;

const LEVELS: [&str; 6] = ["off", "error", "warn", "info", "debug", "trace"];

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    #[command(flatten)]
    selection: ProxyArgs,
    /// off, error, warn, info, debug or trace, each also as TARGET=LEVEL; separate several with commas
    #[arg(long, value_parser = filter)]
    level: Option<String>,
    /// Restore the level that the proxy started with
    #[arg(long)]
    reset: bool,
    /// Output format
    #[arg(short, long, value_enum, default_value_t = Output::Table)]
    output: Output,
    #[command(flatten)]
    proxies: Proxies,
}

/// A proxy would take a misspelt level for a target.
fn filter(text: &str) -> Result<String, String> {
    let mut levels = text.split(',').filter_map(|entry| entry.rsplit('=').next());
    match levels.find(|level| !LEVELS.contains(level)) {
        Some(level) => Err(format!("{level:?} is not one of {}", LEVELS.join(", "))),
        None => Ok(text.to_owned()),
    }
}

pub(crate) fn run(arguments: &Arguments) -> CommandResult {
    let Discovery {
        proxies,
        mut errors,
    } = arguments.selection.find(&arguments.proxies)?;
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs(arguments.level.iter().map(|level| ("level", level)))
        .extend_pairs(arguments.reset.then_some(("reset", "true")))
        .finish();
    let path = format!("/logging?{query}");

    let mut rows = Vec::new();
    for (proxy, response) in proxies.iter().zip(concurrently(&proxies, |proxy| {
        proxy.admin().text(AdminRequest::Post(&path, ""))
    })) {
        match response {
            Ok(text) => rows.push([
                proxy.name(),
                proxy.node.clone(),
                text.trim()
                    .trim_start_matches("current log level is ")
                    .to_owned(),
            ]),
            Err(error) => match error
                .response(StatusCode::BAD_REQUEST)
                .and_then(|text| text.lines().next())
            {
                Some(cause) => return Err(Error::new("--level", cause)),
                None => errors.push(error),
            },
        }
    }

    let text = match arguments.output {
        Output::Table => table::render(
            &["PROXY", "NODE", "LEVEL"],
            &Vec::from_iter(rows.into_iter().map(Vec::from)),
        ),
        format => format.data(
            &rows
                .iter()
                .map(|[proxy, node, level]| json!({"proxy": proxy, "node": node, "level": level}))
                .collect(),
        ),
    };
    Ok((text, report_errors(&errors)))
}
