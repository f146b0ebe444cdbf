// SPDX-License-Identifier: Apache-2.0
//! `capture`: the packets on a node's wire, one by one or summed up by flow.

use std::io::{IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::grammar::{CaptureArguments, Output};
use crate::environment::Environment;
use crate::namespaces::{self, Joining};
use crate::sniff::{Capture, Limits, Show, Traffic};
use crate::state::StateDir;
use crate::table::columns;
use crate::topology::Place;

pub(super) fn run(
    environment: &Environment,
    name: &str,
    arguments: &CaptureArguments,
) -> Result<ExitCode> {
    let state = StateDir::of_lab(&environment.state_root()?, name)?;
    namespaces::join_lab(&state, Joining::Files)?;
    namespaces::join_network(&state.netns(&Place::Node(arguments.node)))?;
    let mut capture = Capture::open(arguments.node, arguments.marker.as_deref())?;
    let show = match (arguments.flows, arguments.output) {
        (true, _) => Show::Nothing,
        (false, Output::Table) => Show::Packets,
        (false, Output::Json) => Show::PacketsAsJson,
    };
    let mut out = std::io::stdout();
    // The parent process waits for this line before it sends anything.
    match arguments.output {
        Output::Json => println!("{{\"capturing\":\"{}\"}}", arguments.node),
        Output::Table => eprintln!("capturing on {}; Ctrl-C ends it", arguments.node),
    }
    out.flush().context("output")?;
    let limits = Limits {
        packets: arguments.count,
        time: arguments.seconds.map(Duration::from_secs),
    };
    // A terminal is no signal to end; a pipe that closes is.
    let input = std::io::stdin();
    let until = match input.is_terminal() {
        true => None,
        false => Some(
            std::os::fd::AsFd::as_fd(&input)
                .try_clone_to_owned()
                .context("standard input")?,
        ),
    };
    let until = until.filter(|_| arguments.flows);
    capture.run(limits, show, until.as_ref(), &mut out)?;
    let traffic = capture.traffic();
    match (arguments.flows, arguments.output) {
        (true, Output::Json) => println!("{}", serde_json::to_string(&traffic)?),
        (true, Output::Table) => print!("{}", flows_table(&traffic)),
        _ => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Conversations as a table.
fn flows_table(traffic: &Traffic) -> String {
    let row = |source: SocketAddr, destination: SocketAddr, rest: [String; 3]| {
        [
            vec![source.to_string(), "→".into(), destination.to_string()],
            rest.to_vec(),
        ]
        .concat()
    };
    let rows: Vec<Vec<String>> = traffic
        .flows
        .iter()
        .map(|flow| {
            let kind = if flow.tls {
                format!("TLS, {} records", flow.tls_records)
            } else {
                flow.first.clone()
            };
            let marker = if flow.marker {
                "the text was seen".to_owned()
            } else {
                String::new()
            };
            row(
                flow.source,
                flow.destination,
                [format!("{} bytes", flow.bytes), kind, marker],
            )
        })
        .collect();
    columns(&rows)
}
