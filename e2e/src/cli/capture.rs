// SPDX-License-Identifier: Apache-2.0
//! `e2e capture`: prints the packets on a node's uplink, individually or summarized by flow.

use std::io::{IsTerminal as _, Write as _};
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context as _, Result};

use super::args::CaptureArgs;
use crate::host::environment::Environment;
use crate::isolation::namespaces;
use crate::isolation::namespaces::JoinScope;
use crate::network::sniff::{Capture, CaptureLimits, PacketOutput, Traffic};
use crate::output::{OutputFormat, columns};
use crate::state::StateDir;
use crate::topology::Location;

pub(super) fn run(
    environment: &Environment,
    name: &str,
    arguments: &CaptureArgs,
) -> Result<ExitCode> {
    let state = StateDir::for_lab(&environment.state_root()?, name)?;
    namespaces::join_lab(&state, JoinScope::Mounts)?;
    namespaces::join_network(&state.netns(&Location::Node(arguments.node)))?;
    let mut capture = Capture::open(arguments.node, arguments.marker.as_deref())?;
    let show = match (arguments.flows, arguments.output) {
        (true, _) => PacketOutput::Nothing,
        (false, OutputFormat::Table) => PacketOutput::Packets,
        (false, OutputFormat::Json) => PacketOutput::PacketsAsJson,
    };
    let mut out = std::io::stdout();
    // The parent process waits for this line before it sends anything.
    match arguments.output {
        OutputFormat::Json => println!("{{\"capturing\":\"{}\"}}", arguments.node),
        OutputFormat::Table => eprintln!("capturing on {}; Ctrl-C ends it", arguments.node),
    }
    out.flush().context("output")?;
    let limits = CaptureLimits {
        packets: arguments.count,
        time: arguments.seconds.map(Duration::from_secs),
    };
    // With `--flows`, stop when a piped stdin closes. A terminal is not watched.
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
        (true, OutputFormat::Json) => println!("{}", serde_json::to_string(&traffic)?),
        (true, OutputFormat::Table) => print!("{}", flows_table(&traffic)),
        _ => {}
    }
    Ok(ExitCode::SUCCESS)
}

/// Formats the flows as a table.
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
                "marker found".to_owned()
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
