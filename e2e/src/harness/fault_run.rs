// SPDX-License-Identifier: Apache-2.0
//! Fault injection harness. Observes a fault with background traffic, packet captures on both nodes and all logs.
//!
//! ```text
//!  FaultRun::start ─► (inject the fault) ─► FaultRun::finish ─► FaultReport: traffic events, captures, panics
//! ```
//! For any fault, [`FaultReport::check`] requires no corrupted bytes, no silent truncation, no plaintext from a mesh
//! pod and no panic. Each test asserts what else its fault may affect.

mod timings;

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};

pub use self::timings::Timings;
use crate::handle::{HANG_TIMEOUT, LabHandle, RunningCapture, eventually};
use crate::harness::load::{BackgroundLoad, LoadProfile, LoadReport, now};
use crate::network::sniff::Traffic;
use crate::topology::{Node, PodName};

/// The source, destinations and amount of the background traffic.
#[derive(Debug, Clone)]
pub struct TrafficSpec<'a> {
    pub from: &'a str,
    pub to: Vec<SocketAddr>,
    pub profile: LoadProfile,
}

/// A fault run in progress.
pub struct FaultRun<'a> {
    lab: &'a LabHandle,
    load: BackgroundLoad,
    captures: Vec<RunningCapture>,
    marker: String,
    log_offsets: BTreeMap<String, u64>,
    started: u64,
}

/// The observations of a fault run.
#[derive(Debug)]
pub struct FaultReport {
    pub traffic: LoadReport,
    pub captures: Vec<Traffic>,
    /// Log lines since the start that report a panic.
    pub panics: Vec<String>,
    /// Addresses of pods outside the mesh, whose traffic is expected to be plaintext.
    outside: Vec<IpAddr>,
}

impl<'a> FaultRun<'a> {
    /// Starts the captures, then the traffic. Returns once every kind of traffic works.
    pub fn start(lab: &'a LabHandle, spec: &TrafficSpec<'_>) -> Result<Self> {
        let marker = format!("trial-{:016x}", rand::random::<u64>());
        let log_offsets = log_lengths(lab)?;
        let started = now();
        let captures = Node::ALL
            .into_iter()
            .map(|node| lab.start_capture(node, Some(&marker)))
            .collect::<Result<Vec<_>>>()?;
        let load = BackgroundLoad::start(lab, spec.from, &spec.to, &spec.profile, &marker)?;
        Ok(Self {
            lab,
            load,
            captures,
            marker,
            log_offsets,
            started,
        })
    }

    pub fn load(&self) -> &BackgroundLoad {
        &self.load
    }

    /// The text embedded in all the traffic.
    pub fn marker(&self) -> &str {
        &self.marker
    }

    /// Returns what a daemon or pod has logged since the run started.
    pub fn log(&self, name: &str) -> Result<String> {
        let whole = self.lab.log(name)?;
        let path = self.lab.log_path(name)?;
        let stem = path
            .file_stem()
            .and_then(|stem| stem.to_str())
            .unwrap_or_default();
        let before = self.log_offsets.get(stem).copied().unwrap_or_default();
        let before = usize::try_from(before).context("log offset out of range")?;
        Ok(whole.get(before..).unwrap_or_default().to_owned())
    }

    /// Waits for a line in [`Self::log`] that contains all of `parts`.
    pub fn wait_for_log(&self, name: &str, parts: &[&str]) -> Result<String> {
        eventually(&format!("{name} logs {parts:?}"), HANG_TIMEOUT, || {
            let log = self.log(name)?;
            let has_all = |line: &&str| parts.iter().all(|part| line.contains(part));
            let line = log.lines().find(has_all).context("no such line")?;
            Ok(line.to_owned())
        })
    }

    /// Stops the traffic gracefully and returns the observations.
    pub fn finish(self) -> Result<FaultReport> {
        let traffic = self.load.stop()?;
        let captures = self
            .captures
            .into_iter()
            .map(RunningCapture::finish)
            .collect::<Result<Vec<_>>>()?;
        Ok(FaultReport {
            traffic: traffic.between(self.started, u64::MAX),
            captures,
            panics: panics(self.lab, &self.log_offsets)?,
            outside: pods_outside(self.lab)?,
        })
    }
}

impl FaultReport {
    /// Checks the invariants that must hold under any fault.
    pub fn check(&self) -> Result<()> {
        let errors = self.traffic.integrity_errors();
        ensure!(
            errors.is_empty(),
            "data was corrupted or silently truncated:\n  {}",
            errors.join("\n  ")
        );
        let plain: Vec<String> = self.plaintext_flows().collect();
        ensure!(
            plain.is_empty(),
            "plaintext flows:\n  {}",
            plain.join("\n  ")
        );
        ensure!(
            self.panics.is_empty(),
            "panics:\n  {}",
            self.panics.join("\n  ")
        );
        ensure!(
            self.captures.iter().any(|capture| capture
                .flows
                .iter()
                .any(|flow| flow.is_tunnel() && flow.tls_records > 0)),
            "the captures contain no tunnel traffic"
        );
        Ok(())
    }

    fn plaintext_flows(&self) -> impl Iterator<Item = String> {
        let flows = self.captures.iter().flat_map(|capture| &capture.flows);
        let in_mesh = |address: SocketAddr| !self.outside.contains(&address.ip());
        flows
            .filter(move |flow| {
                let between_captured = in_mesh(flow.source) && in_mesh(flow.destination);
                flow.marker || between_captured && flow.is_plaintext()
            })
            .map(|flow| format!("{flow:?}"))
    }
}

fn log_lengths(lab: &LabHandle) -> Result<BTreeMap<String, u64>> {
    let mut lengths = BTreeMap::new();
    for entry in std::fs::read_dir(lab.state().logs()).context("cannot list the lab's logs")? {
        let entry = entry?;
        let path = entry.path();
        if let Some(stem) = path.file_stem().and_then(|stem| stem.to_str()) {
            lengths.insert(stem.to_owned(), entry.metadata()?.len());
        }
    }
    Ok(lengths)
}

/// Returns the panic lines in all logs, after the offsets in `before`.
fn panics(lab: &LabHandle, before: &BTreeMap<String, u64>) -> Result<Vec<String>> {
    let mut found = Vec::new();
    for stem in log_lengths(lab)?.into_keys() {
        let text = std::fs::read(lab.state().log(&stem)).context("cannot read a log")?;
        let skip = before.get(&stem).copied().unwrap_or_default();
        let new = text.get(usize::try_from(skip)?..).unwrap_or_default();
        for line in String::from_utf8_lossy(new).lines() {
            // The API server logs "panicked: false" for a request that was cancelled.
            if line.contains("panicked") && !line.contains("panicked: false") {
                found.push(format!("{stem}: {line}"));
            }
        }
    }
    Ok(found)
}

/// Namespaces that the built-in cluster leaves outside of the mesh.
const NON_MESH_NAMESPACES: [&str; 2] = ["outside", "default"];

fn pods_outside(lab: &LabHandle) -> Result<Vec<IpAddr>> {
    let outside = |pod: &PodName| NON_MESH_NAMESPACES.contains(&pod.namespace.as_str());
    let pods = lab.state().pods()?;
    let addresses = pods
        .iter()
        .filter(|record| outside(&record.pod))
        .filter_map(|record| record.addresses);
    Ok(addresses.flat_map(|pair| pair.both()).collect())
}
