// SPDX-License-Identifier: Apache-2.0
//! The commands that show live traffic: JSON keys of `ambient stat`, `edges`, `tap` and `top`.

use std::cell::Cell;
use std::process::{Command, Output};

use anyhow::{Context as _, Result};
use serde_json::{Deserializer, Value};

use crate::compatibility::lab::{self, WAYPOINT};

/// A proxy's admin port listens on loopback, so `ambient` runs beside the proxy.
struct Proxy {
    location: &'static str,
    flag: &'static str,
}

const PROXIES: [Proxy; 2] = [
    Proxy {
        location: "node-a",
        flag: "--ztunnel",
    },
    Proxy {
        location: WAYPOINT,
        flag: "--waypoint",
    },
];

/// Each ends with the flag for how long it runs.
const VIEWS: [&str; 7] = [
    "edges --window",
    "stat namespaces --window",
    "stat routes --window",
    "stat services --window",
    "stat workloads --window",
    "tap --headers --duration",
    "top --duration",
];

#[test]
fn traffic_views_keep_their_json_keys_and_exit_codes() {
    // A view may see too little traffic on a slow machine, so each attempt runs twice as long as the one before.
    let next_seconds = Cell::new(2);
    lab::check("traffic-json", |names| {
        let seconds = next_seconds.replace(next_seconds.get() * 2);

        let mut subjects = Vec::new();
        let mut commands = Vec::new();
        for Proxy { location, flag } in PROXIES {
            for view in VIEWS {
                let name = view.split(" --").next().unwrap();
                subjects.push(format!("{name} {flag}"));
                let line = format!("{view} {seconds}s {flag} 127.0.0.1:15000 -o json");
                commands.push(lab::ambient_in(location, &line));
            }
        }

        for (subject, output) in subjects.iter().zip(run_under_traffic(commands)?) {
            // `tap` and `top` print one document per line.
            for document in Deserializer::from_slice(&output.stdout).into_iter::<Value>() {
                names.add_json(subject, &without_header_names(document?));
            }
            let code = output.status.code().context("ambient was killed")?;
            names.add(subject, &format!("(exit={code})"));
        }
        Ok(())
    });
}

/// Runs the commands side by side, and sends traffic until all have ended.
fn run_under_traffic(commands: Vec<Command>) -> Result<Vec<Output>> {
    std::thread::scope(|scope| {
        let start = |mut command: Command| scope.spawn(move || command.output());
        let running: Vec<_> = commands.into_iter().map(start).collect();
        while !running.iter().all(|thread| thread.is_finished()) {
            lab::send_traffic()?;
        }

        let outputs = running.into_iter().map(|thread| thread.join().unwrap());
        Ok(outputs.collect::<Result<_, _>>()?)
    })
}

/// The names of a tapped request's headers are data.
fn without_header_names(mut event: Value) -> Value {
    for key in ["requestHeaders", "responseHeaders"] {
        if let Some(headers) = event.get_mut(key).and_then(Value::as_object_mut) {
            headers.clear();
        }
    }
    event
}
