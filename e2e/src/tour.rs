// SPDX-License-Identifier: Apache-2.0
//! The tour: opens connections between pods and verifies each one from the outside.
//!
//! - success or failure: from the client in the pod
//! - encryption: by capturing packets on both nodes and searching them for the text that was sent
//! - identities: from the access log of the destination's proxy
//! - the deciding policy: from the same log
//! - byte counts: from the metrics of the same proxy
//!
//! It then sends HTTP requests through a waypoint ([`requests`]) and an ingress gateway ([`ingress`]), and checks what
//! each hop reports. It replaces both ztunnels under an open connection ([`upgrade`]). Last, it enables UDP tunnels and
//! NetworkPolicy ([`opt_in`]).
//!
//! Every result is based on an observation.

mod evidence;
mod ingress;
mod opt_in;
mod requests;
mod scenarios;
mod table;
mod upgrade;

use anyhow::Result;
use serde::{Deserialize, Serialize};

use crate::handle::LabHandle;
use crate::topology::IpFamily;
pub use crate::tour::scenarios::{Expectation, Scenario, all};

/// The results of the tour.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct TourReport {
    #[serde(rename = "facts")]
    pub scenarios: Vec<ScenarioResult>,
    /// The checks of requests through a waypoint.
    #[serde(rename = "claims")]
    pub waypoint_checks: Vec<Check>,
    /// The checks of requests from outside the cluster.
    #[serde(rename = "ingress", default)]
    pub ingress_checks: Vec<Check>,
    /// The checks of a ztunnel upgrade. There are none on the h2 engine.
    #[serde(rename = "upgrade", default)]
    pub upgrade_checks: Vec<Check>,
    /// The checks of UDP tunnels and NetworkPolicy. They follow the upgrade, which enables UDP.
    #[serde(rename = "optIn", default)]
    pub opt_in_checks: Vec<Check>,
}

/// The result of checking one feature.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Check {
    #[serde(rename = "what")]
    pub name: String,
    #[serde(rename = "seen")]
    pub observed: String,
    #[serde(rename = "holds")]
    pub passed: bool,
}

impl Check {
    /// `result` is the observation, or the reason for a failure.
    fn new(name: &str, result: Result<String>) -> Self {
        Self {
            name: name.into(),
            passed: result.is_ok(),
            observed: result.unwrap_or_else(|error| format!("{error:#}")),
        }
    }
}

/// The result of one scenario.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct ScenarioResult {
    pub path: String,
    pub source: String,
    pub destination: String,
    pub expected: Expectation,
    #[serde(rename = "seen")]
    pub observed: Observation,
    #[serde(rename = "holds")]
    pub passed: bool,
    /// Each unmet expectation, with the expected and the observed value.
    pub failures: Vec<String>,
}

/// What was observed during a scenario.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Observation {
    /// The outcome that the client reported.
    pub outcome: String,
    pub transport: Option<Transport>,
    pub source_identity: Option<String>,
    pub destination_identity: Option<String>,
    pub verdict: Option<Verdict>,
    /// The policy that decided, and its rule.
    pub rule: Option<String>,
    /// The bytes that the destination's proxy counted from and to the client.
    pub bytes_received: u64,
    pub bytes_sent: u64,
    /// The pods that responded, if the destination has several.
    pub answered_by: Vec<String>,
    /// The number of TLS records captured on the HBONE port.
    pub tls_records: u64,
}

/// How bytes crossed the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Transport {
    /// HBONE: TLS records were captured, and the text that was sent never appeared in plaintext.
    MutualTls,
    /// The text that was sent appeared in the capture.
    Plaintext,
}

/// The policy decision of the destination's proxy.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Verdict {
    Allowed,
    Denied,
}

impl TourReport {
    pub fn passed(&self) -> bool {
        let counts = [
            self.scenarios.len(),
            self.waypoint_checks.len(),
            self.ingress_checks.len(),
        ];
        !counts.contains(&0) && self.results().all(|passed| passed)
    }

    /// Whether each scenario and check passed.
    fn results(&self) -> impl Iterator<Item = bool> {
        let scenarios = self.scenarios.iter().map(|result| result.passed);
        scenarios.chain(self.checks().map(|check| check.passed))
    }

    /// The checks that follow the scenarios.
    pub fn checks(&self) -> impl Iterator<Item = &Check> {
        let requests = self.waypoint_checks.iter().chain(&self.ingress_checks);
        requests
            .chain(&self.upgrade_checks)
            .chain(&self.opt_in_checks)
    }

    /// Renders the report as a table.
    pub fn table(&self, colour: Colour) -> String {
        table::render(self, colour)
    }
}

pub use crate::tour::table::Colour;

/// Runs all scenarios and checks.
pub fn run(lab: &LabHandle, mut progress: impl FnMut(&str)) -> Result<TourReport> {
    lab.wait_for_ready_pods()?;
    let mut scenarios = Vec::new();
    let ip_family = lab.state().read_record()?.ip_family;
    for scenario in all() {
        if ip_family == IpFamily::Ipv4 && scenario.target.is_ipv6() {
            continue;
        }
        progress(&format!(
            "{}: {} → {}",
            scenario.path, scenario.source, scenario.destination
        ));
        scenarios.push(evidence::run(lab, &scenario)?);
    }
    progress("requests through a waypoint");
    let waypoint_checks = requests::run(lab)?;
    progress("requests through an ingress gateway");
    let ingress_checks = ingress::run(lab)?;
    progress("an upgrade of both ztunnels under an open connection");
    let upgrade_checks = upgrade::run(lab)?;
    let mut opt_in_checks = Vec::new();
    if !upgrade_checks.is_empty() {
        progress("UDP tunnels and NetworkPolicy");
        opt_in_checks = opt_in::run(lab)?;
    }
    Ok(TourReport {
        scenarios,
        waypoint_checks,
        ingress_checks,
        upgrade_checks,
        opt_in_checks,
    })
}
