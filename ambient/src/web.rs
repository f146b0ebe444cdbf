// SPDX-License-Identifier: Apache-2.0
//! `ambient dashboard`: a read-only web view of the mesh on a loopback port.
//!
//! [`server`] speaks HTTP, applies the [`guard`] and serves the [`assets`]. [`api`] answers the JSON requests, whose
//! types are in `web/api.d.ts`: [`mesh`] reads the proxies' configuration, and [`sampler`] their counters, of which
//! [`history`] keeps 15 minutes. [`live`] reads their taps.
//! [`dumps`], [`topology`], [`graph`], [`workload`], [`policies`] and [`denials`] are pure and build the responses.

mod api;
mod assets;
mod cache;
mod denials;
mod dumps;
mod error;
mod explain;
#[cfg(test)]
mod fixture;
mod graph;
mod guard;
mod history;
mod live;
mod mesh;
mod policies;
mod sampler;
mod server;
mod topology;
mod workload;

use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener};
use std::process::{Command, Stdio};

use clap::Args;

use crate::client::admin::Error;
use crate::client::kubectl::name;
use crate::client::proxies::Proxies;
use crate::output::{CommandResult, print};

const DEFAULT_PORT: u16 = 15050;

#[derive(Debug, Args)]
pub(crate) struct Arguments {
    /// The port on 127.0.0.1, or 0 for any free port. Default: 15050, or a free port if that is in use
    #[arg(long)]
    port: Option<u16>,
    /// Do not open a browser
    #[arg(long)]
    no_open: bool,
    /// Where to look for waypoints and gateways if you may not list the pods of all namespaces
    #[arg(short, long, value_parser = name)]
    namespace: Option<String>,
    /// Exit when standard input is closed, for a parent process that holds its other end
    #[arg(long, hide = true)]
    until_stdin_closes: bool,
    #[command(flatten)]
    proxies: Proxies,
}

/// Serves until the process is ended.
pub(crate) fn run(arguments: Arguments) -> CommandResult {
    let port = arguments.port;
    let failed = |error: io::Error| Error {
        target: format!("dashboard on 127.0.0.1:{}", port.unwrap_or(DEFAULT_PORT)),
        cause: error.to_string(),
    };
    let listener = match port {
        Some(port) => bind(port),
        None => bind_or_any(DEFAULT_PORT),
    };
    let listener = listener.map_err(failed)?;
    let secret = format!("{:032x}", rand::random::<u128>());
    let url = format!(
        "http://{}/{secret}/",
        listener.local_addr().map_err(failed)?
    );
    print(&format!("The dashboard is at {url}\n")).map_err(failed)?;
    if !arguments.no_open {
        // If it fails, the user has the printed address.
        std::thread::spawn(move || open_browser(&url));
    }
    if arguments.until_stdin_closes {
        std::thread::spawn(|| {
            // An error ends the input too.
            _ = io::copy(&mut io::stdin(), &mut io::sink());
            std::process::exit(0);
        });
    }
    let source = mesh::MeshSource::new(arguments.proxies, arguments.namespace);
    server::serve(listener, api::Api::new(source), secret.into()).map_err(failed)?;
    Ok(Default::default())
}

fn bind(port: u16) -> io::Result<TcpListener> {
    TcpListener::bind((Ipv4Addr::LOCALHOST, port))
}

fn bind_or_any(preferred: u16) -> io::Result<TcpListener> {
    bind(preferred).or_else(|_| bind(0))
}

/// Does nothing without a display, where `xdg-open` would start a text browser.
///
/// Every user can read a command line, so the address is in a private file. The browser may read that at any time, so it stays.
fn open_browser(url: &str) -> io::Result<()> {
    let is_display = |name: &std::ffi::OsStr| name == "DISPLAY" || name == "WAYLAND_DISPLAY";
    if !std::env::vars_os().any(|(name, value)| is_display(&name) && !value.is_empty()) {
        return Ok(());
    }

    let (mut page, path) = tempfile::NamedTempFile::with_suffix(".html")?.keep()?;
    writeln!(
        page,
        r#"<!doctype html><meta http-equiv="refresh" content="0; url={url}">"#
    )?;
    let mut command = Command::new("xdg-open");
    command.arg(path).stdin(Stdio::null());
    command
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .status()?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_in_use_is_replaced_by_another_on_loopback() {
        let first = bind(0).unwrap();
        let taken = first.local_addr().unwrap();
        let second = bind_or_any(taken.port()).unwrap().local_addr().unwrap();
        assert_ne!(second.port(), taken.port());
        assert_eq!([taken.ip(), second.ip()], [Ipv4Addr::LOCALHOST; 2]);
    }
}
