// SPDX-License-Identifier: Apache-2.0
//! Userspace link emulator between the nodes, like netem: delay, loss, reordering, rate limit and MTU.
//!
//! ```text
//!  node a ── link-tun ─┐                        ┌─ link-tun ── node b
//!                      ├─ this process: [`shaper`] ┤
//!                      └──────── link-tun ── istiod-lite
//! ```
//! Takes an initial [`LinkConfig`] and reads updates from stdin, one per line. While the process runs, more specific
//! routes send inter-node traffic through its devices. When it exits, the devices and routes disappear and the lab's
//! normal link is used again. Impairments depend only on the configuration and its seed.

mod config;
mod device;
mod shaper;
mod switch;

use std::io::{BufRead as _, Write as _};
use std::sync::mpsc;

use anyhow::{Context as _, Result};

pub use self::config::LinkConfig;
use crate::state::StateDir;
use crate::topology::{Location, Node};

/// The device name on both nodes and in the control plane's network namespace.
pub(crate) const DEVICE: &str = "link-tun";

/// Forwards the lab's traffic until stdin closes. Prints `linked` when ready and `changed` after each update.
pub fn run(state: &StateDir, config: &LinkConfig) -> Result<()> {
    // Work in other namespaces returns to the current one, and an unprivileged user cannot re-enter the host's.
    crate::isolation::namespaces::join_network(&state.netns(&Location::Node(Node::A)))?;
    let mut switch = switch::Switch::open(state, config)?;
    print_status("linked");
    let (sender, lines) = mpsc::channel();
    std::thread::spawn(move || {
        for line in std::io::stdin().lock().lines().map_while(Result::ok) {
            if sender.send(line).is_err() {
                return;
            }
        }
    });
    loop {
        switch.step()?;
        match lines.try_recv() {
            Ok(line) => {
                let config: LinkConfig = line.parse().map_err(anyhow::Error::msg)?;
                switch
                    .reconfigure(&config)
                    .context("cannot apply the new link configuration")?;
                print_status("changed");
            }
            Err(mpsc::TryRecvError::Empty) => {}
            Err(mpsc::TryRecvError::Disconnected) => return Ok(()),
        }
    }
}

fn print_status(status: &str) {
    let mut out = std::io::stdout();
    // The reader may be gone, in which case stdin closes too.
    let _reader_gone = writeln!(out, "{status}").and_then(|()| out.flush());
}
