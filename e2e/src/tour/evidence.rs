// SPDX-License-Identifier: Apache-2.0
//! Runs one scenario under packet capture, then checks the capture, the access logs and the metrics.

use std::net::{IpAddr, SocketAddr};

use anyhow::{Context as _, Result, ensure};

use crate::handle::access_log::Entry;
use crate::handle::metrics::Metrics;
use crate::handle::{HANG_TIMEOUT, LabHandle, access_log, eventually, every_attempt, proxy_of};
use crate::network::sniff::{Flow, Traffic};
use crate::topology::Node;
use crate::tour::scenarios::{Family, Reporter, Target, TrafficKind};
use crate::tour::{Observation, Scenario, ScenarioResult, Transport, Verdict};
use crate::workloads::traffic::{Outcome, Report};

/// The payload size of an echo scenario.
const ECHO_BYTES: u64 = 65_536;
/// More requests than any fair load balancer needs to reach both endpoints.
const MAX_REQUESTS: usize = 40;

pub(super) fn run(lab: &LabHandle, scenario: &Scenario) -> Result<ScenarioResult> {
    let target = resolve(lab, scenario)?;
    let source = lab
        .pod(scenario.source)?
        .addresses
        .context("the client has no address")?;
    let source: IpAddr = if target.is_ipv6() {
        source.v6.into()
    } else {
        source.v4.into()
    };
    // Where a policy is expected, the destination is a pod.
    let policy = scenario.expected.policy.as_ref();
    let policy_error = policy.and_then(|key| lab.wait_for_policy(scenario.destination, key).err());
    let baseline = Baseline::record(lab, source)?;
    let marker = format!("culvert-{:016x}-", rand::random::<u64>());
    let authority = match scenario.target {
        Target::Name { host, port } => format!("{host}:{port}"),
        Target::Pod { .. } | Target::Address(_) => target.to_string(),
    };
    let connect = || match scenario.expected.verdict {
        Verdict::Allowed => send_traffic(lab, scenario, &authority, &marker),
        Verdict::Denied => {
            Ok(every_attempt(|| send_traffic(lab, scenario, &authority, &marker))?.concat())
        }
    };
    let ((reports, on_b), on_a) = lab.capture_during(Node::A, Some(&marker), || {
        lab.capture_during(Node::B, Some(&marker), connect)
    })?;
    let mut observed = Observation {
        outcome: outcome(&reports).to_string(),
        answered_by: answered_by(&reports),
        ..Observation::default()
    };
    inspect_captures(&mut observed, source, &[on_a, on_b]);
    baseline.read_logs(lab, scenario, &reports, &mut observed)?;
    let mut failures = evaluate(scenario, &reports, &observed);
    failures.extend(policy_error.map(|error| format!("{error:#}")));
    Ok(ScenarioResult {
        path: scenario.path.into(),
        source: scenario.source.into(),
        destination: scenario.destination.into(),
        expected: scenario.expected.clone(),
        observed,
        passed: failures.is_empty(),
        failures,
    })
}

fn resolve(lab: &LabHandle, scenario: &Scenario) -> Result<SocketAddr> {
    match scenario.target {
        Target::Pod {
            name,
            family: Family::V4,
            port,
        } => lab.v4(name, port),
        Target::Pod {
            name,
            family: Family::V6,
            port,
        } => lab.v6(name, port),
        Target::Address(text) => text.parse().context("invalid scenario address"),
        Target::Name { host, port } => {
            let name = format!("{host}:{port}");
            let report = lab.traffic(scenario.source, &["lookup", &name])?;
            report
                .target
                .with_context(|| format!("{name} does not resolve"))
        }
    }
}

fn send_traffic(
    lab: &LabHandle,
    scenario: &Scenario,
    target: &str,
    marker: &str,
) -> Result<Vec<Report>> {
    match scenario.traffic {
        TrafficKind::Echo => {
            let bytes = ECHO_BYTES.to_string();
            let arguments = ["echo", target, "--bytes", &bytes, "--marker", marker];
            Ok(vec![lab.traffic(scenario.source, &arguments)?])
        }
        TrafficKind::Greet => Ok(vec![lab.traffic(scenario.source, &["greet", target])?]),
        TrafficKind::Requests => {
            let path = format!("/{marker}");
            let mut reports = Vec::new();
            for _request in 0..MAX_REQUESTS {
                reports.push(lab.traffic(scenario.source, &["get", target, &path])?);
                let all = scenario
                    .expected
                    .answered_by
                    .iter()
                    .all(|pod| answered_by(&reports).contains(pod));
                if all {
                    break;
                }
            }
            Ok(reports)
        }
    }
}

fn outcome(reports: &[Report]) -> Outcome {
    let failed = reports.iter().find(|report| !report.is_done());
    failed.map_or(Outcome::Done, |report| report.outcome.clone())
}

/// The pods that responded, according to the response bodies.
fn answered_by(reports: &[Report]) -> Vec<String> {
    let mut pods: Vec<String> = reports
        .iter()
        .filter_map(|report| {
            serde_json::from_str::<serde_json::Value>(report.response.as_deref()?).ok()
        })
        .filter_map(|body| Some(body["pod"].as_str()?.to_owned()))
        .collect();
    pods.sort();
    pods.dedup();
    pods
}

fn inspect_captures(observed: &mut Observation, source: IpAddr, captures: &[Traffic]) {
    let involves_source =
        |flow: &&Flow| flow.source.ip() == source || flow.destination.ip() == source;
    let flows = || captures.iter().flat_map(|capture| &capture.flows);
    observed.tls_records = flows()
        .filter(involves_source)
        .filter(|flow| flow.is_tunnel() && flow.tls)
        .map(|flow| flow.tls_records)
        .sum();
    // The marker counts in any flow: a proxy could leak it from an address other than the pod's.
    observed.transport = if flows().any(|flow| flow.marker)
        || flows().filter(involves_source).any(Flow::is_plaintext)
    {
        Some(Transport::Plaintext)
    } else if observed.tls_records > 0 {
        Some(Transport::MutualTls)
    } else {
        None
    };
}

/// The log positions and metrics before the scenario.
struct Baseline {
    source: IpAddr,
    entries: [usize; 2],
    decisions: [usize; 2],
    metrics: [Metrics; 2],
}

impl Baseline {
    fn record(lab: &LabHandle, source: IpAddr) -> Result<Self> {
        let decisions = |node| {
            Ok::<_, anyhow::Error>(access_log::decisions(&lab.log(proxy_of(node))?, source).len())
        };
        Ok(Self {
            source,
            decisions: [decisions(Node::A)?, decisions(Node::B)?],
            entries: [
                lab.access_log(Node::A)?.len(),
                lab.access_log(Node::B)?.len(),
            ],
            metrics: [lab.metrics(Node::A)?, lab.metrics(Node::B)?],
        })
    }

    /// Reads what the proxies logged and counted since the baseline. Only the source's proxy sees a connection that
    /// leaves the mesh.
    fn read_logs(
        &self,
        lab: &LabHandle,
        scenario: &Scenario,
        reports: &[Report],
        observed: &mut Observation,
    ) -> Result<()> {
        let direction = match scenario.reporter {
            Reporter::Destination => "inbound",
            Reporter::Source => "outbound",
        };
        let found = eventually("the proxies log the connection", HANG_TIMEOUT, || {
            let mut found = Vec::new();
            for (node, skip) in Node::ALL.into_iter().zip(self.entries) {
                let entries = lab.access_log(node)?.into_iter().skip(skip);
                let is_match = |entry: &Entry| {
                    entry.is_final()
                        && entry.is("direction", direction)
                        && entry
                            .source()
                            .is_some_and(|address| address.ip().to_canonical() == self.source)
                };
                found.extend(entries.filter(is_match));
            }
            ensure!(
                found.len() >= reports.len(),
                "{} of {} lines",
                found.len(),
                reports.len()
            );
            Ok(found)
        });
        // Missing log lines are reported later, like any other unmet expectation.
        let Ok(entries) = found else { return Ok(()) };
        // If a denial is expected, a single allowed connection determines the verdict.
        let denial = |entry: &Entry| entry.error().filter(|error| error.contains("polic"));
        let must_deny = scenario.expected.verdict == Verdict::Denied;
        let allowed = entries
            .iter()
            .find(|entry| must_deny && denial(entry).is_none());
        if let Some(entry) = allowed.or(entries.last()) {
            observed.source_identity = entry.field("src.identity");
            observed.destination_identity = entry.field("dst.identity");
            let denied = denial(entry);
            observed.verdict = Some(if denied.is_some() {
                Verdict::Denied
            } else {
                Verdict::Allowed
            });
            // The access log names a denying policy. An allowing policy appears only in the policy decision log.
            observed.rule = match denied {
                Some(reason) => extract_policy(&reason),
                None => self.last_decision(lab)?.as_deref().and_then(extract_policy),
            };
        }
        self.count_bytes(lab, direction, reports, observed)
    }

    /// The last policy decision about this source since the baseline.
    fn last_decision(&self, lab: &LabHandle) -> Result<Option<String>> {
        let mut last = None;
        for (node, skip) in Node::ALL.into_iter().zip(self.decisions) {
            let decisions = access_log::decisions(&lab.log(proxy_of(node))?, self.source);
            last = decisions.into_iter().skip(skip).last().or(last);
        }
        Ok(last)
    }

    fn count_bytes(
        &self,
        lab: &LabHandle,
        direction: &str,
        reports: &[Report],
        observed: &mut Observation,
    ) -> Result<()> {
        let reporter = if direction == "outbound" {
            "source"
        } else {
            "destination"
        };
        let total = |metrics: &[Metrics; 2], name: &str| -> u64 {
            let sum: f64 = metrics
                .iter()
                .map(|metrics| metrics.sum(name, &[("reporter", reporter)]))
                .sum();
            // Counters are integers, far below the limit of a float's exact range.
            sum as u64
        };
        let sent: u64 = reports.iter().map(|report| report.sent).sum();
        let counted = eventually("the bytes are counted", HANG_TIMEOUT, || {
            let now = [lab.metrics(Node::A)?, lab.metrics(Node::B)?];
            let since = |name: &str| total(&now, name).saturating_sub(total(&self.metrics, name));
            let counted = (
                since("istio_tcp_received_bytes_total"),
                since("istio_tcp_sent_bytes_total"),
            );
            ensure!(
                observed.verdict != Some(Verdict::Allowed) || counted.0 >= sent,
                "{counted:?}"
            );
            Ok(counted)
        });
        (observed.bytes_received, observed.bytes_sent) = counted.unwrap_or_default();
        Ok(())
    }
}

/// Extracts the policy from a reason: the first word of the form `namespace/name`, with its rule.
fn extract_policy(reason: &str) -> Option<String> {
    // Skip Istio's prefix, up to the last colon, which names the policy without its rule.
    let mut words = reason
        .rsplit(": ")
        .next()?
        .split_whitespace()
        .map(|word| word.trim_matches([',', ':', '.', '"']));
    let policy = words.find(|word| word.contains('/') && !word.contains("://"))?;
    Some(match words.next() {
        Some(rule) if rule.starts_with("rule[") => format!("{policy} {rule}"),
        _ => policy.to_owned(),
    })
}

fn evaluate(scenario: &Scenario, reports: &[Report], observed: &Observation) -> Vec<String> {
    let expected = &scenario.expected;
    let mut failures = Vec::new();
    let mut check = |subject: &str, expected_text: String, actual_text: String| {
        if expected_text != actual_text {
            failures.push(format!(
                "{subject}: expected {expected_text}, saw {actual_text}"
            ));
        }
    };
    let or_none = |value: &Option<String>| value.clone().unwrap_or_else(|| "none".into());
    let succeeded = reports.iter().any(Report::is_done);
    match expected.verdict {
        Verdict::Allowed => check(
            "client",
            Outcome::Done.to_string(),
            observed.outcome.clone(),
        ),
        Verdict::Denied => check(
            "client",
            "a failure".into(),
            if succeeded {
                "success".into()
            } else {
                "a failure".into()
            },
        ),
    }
    // A plaintext client may be denied before it has sent any data.
    let nothing_sent = expected.verdict == Verdict::Denied
        && expected.transport == Transport::Plaintext
        && observed.transport.is_none();
    if !nothing_sent {
        check(
            "wire",
            format!("{:?}", Some(expected.transport)),
            format!("{:?}", observed.transport),
        );
    }
    check(
        "source identity",
        or_none(&expected.source_identity),
        or_none(&observed.source_identity),
    );
    check(
        "destination identity",
        or_none(&expected.destination_identity),
        or_none(&observed.destination_identity),
    );
    check(
        "verdict",
        format!("{:?}", Some(expected.verdict)),
        format!("{:?}", observed.verdict),
    );
    if let Some(policy) = &expected.policy {
        let named = observed
            .rule
            .as_ref()
            .and_then(|rule| rule.split(' ').next())
            .map(ToOwned::to_owned);
        check("policy", policy.clone(), or_none(&named));
    }
    let missing: Vec<&str> = expected
        .answered_by
        .iter()
        .filter(|pod| !observed.answered_by.contains(pod))
        .map(String::as_str)
        .collect();
    check(
        "endpoints without a response",
        "none".into(),
        if missing.is_empty() {
            "none".into()
        } else {
            missing.join(", ")
        },
    );
    let sent: u64 = reports.iter().map(|report| report.sent).sum();
    if expected.verdict == Verdict::Allowed && observed.bytes_received < sent {
        failures.push(format!(
            "metrics: expected at least {sent} bytes from the client, saw {}",
            observed.bytes_received
        ));
    }
    if expected.verdict == Verdict::Denied && observed.bytes_sent > 0 {
        failures.push(format!(
            "metrics: expected no bytes from the server on a denied connection, saw {}",
            observed.bytes_sent
        ));
    }
    failures
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn policy_is_extracted_from_a_reason() {
        let check = |reason: &str, expected: Option<&str>| {
            assert_eq!(extract_policy(reason).as_deref(), expected, "{reason}")
        };
        check("denied by policy shop/no rule[0]", Some("shop/no rule[0]"));
        check(
            "not matched by the ALLOW policy shop/vault-clients",
            Some("shop/vault-clients"),
        );
        check(
            "explicitly denied by: shop/no: denied by policy shop/no rule[0]",
            Some("shop/no rule[0]"),
        );
        check("connection to spiffe://a/ns/b refused", None);
    }
}
