// SPDX-License-Identifier: Apache-2.0
//! Renders the tour's report: one row per scenario, followed by its failures.

use std::fmt::Write as _;

use crate::output::columns;
use crate::topology::TRUST_DOMAIN;
use crate::tour::{Check, ScenarioResult, TourReport, Transport, Verdict};

/// Whether to use terminal colours.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Colour {
    Ansi,
    None,
}

pub(super) fn render(report: &TourReport, colour: Colour) -> String {
    let mut rows = vec![
        [
            "",
            "PATH",
            "FROM",
            "TO",
            "ON THE WIRE",
            "SOURCE",
            "DESTINATION",
            "VERDICT",
            "BYTES",
        ]
        .map(String::from)
        .to_vec(),
    ];
    rows.extend(report.scenarios.iter().map(row));
    let table = columns(&rows);
    let mut text = String::new();
    for (line, result) in table
        .lines()
        .zip([None].into_iter().chain(report.scenarios.iter().map(Some)))
    {
        // Writing to a string can't fail.
        let _infallible = writeln!(
            text,
            "{}",
            colourize(line, result.map(|result| result.passed), colour)
        );
        for failure in result.into_iter().flat_map(|result| &result.failures) {
            let _infallible = writeln!(text, "      {failure}");
        }
    }
    text += &checks("THROUGH A WAYPOINT", &report.waypoint_checks, colour);
    text += &checks("THROUGH AN INGRESS GATEWAY", &report.ingress_checks, colour);
    if !report.upgrade_checks.is_empty() {
        text += &checks("THROUGH AN UPGRADE", &report.upgrade_checks, colour);
        text += &checks("OPT-IN FEATURES", &report.opt_in_checks, colour);
    }
    let passed = report.results().filter(|passed| *passed).count();
    let _infallible = writeln!(text, "\n  {passed} of {} passed", report.results().count());
    text
}

/// A table of checks, after an empty line.
fn checks(heading: &str, checks: &[Check], colour: Colour) -> String {
    let mut rows = vec![["", heading, "OBSERVED"].map(String::from).to_vec()];
    rows.extend(checks.iter().map(|check| {
        let mark = if check.passed { "✓" } else { "✗" };
        vec![mark.into(), check.name.clone(), check.observed.clone()]
    }));
    let results = [None]
        .into_iter()
        .chain(checks.iter().map(|check| Some(check.passed)));
    let mut text = "\n".to_owned();
    for (line, passed) in columns(&rows).lines().zip(results) {
        let _infallible = writeln!(text, "{}", colourize(line, passed, colour));
    }
    text
}

fn row(result: &ScenarioResult) -> Vec<String> {
    let observed = &result.observed;
    let wire = match observed.transport {
        Some(Transport::MutualTls) => format!("mTLS, {} records", observed.tls_records),
        Some(Transport::Plaintext) => "plaintext".into(),
        None => "nothing".into(),
    };
    let verdict = match (observed.verdict, &observed.rule) {
        (Some(Verdict::Allowed), None) => "allowed".into(),
        (Some(Verdict::Allowed), Some(rule)) => format!("allowed by {rule}"),
        (Some(Verdict::Denied), None) => "denied".into(),
        (Some(Verdict::Denied), Some(rule)) => format!("denied by {rule}"),
        (None, _) => "not logged".into(),
    };
    vec![
        if result.passed { "✓" } else { "✗" }.into(),
        result.path.clone(),
        result.source.clone(),
        result.destination.clone(),
        wire,
        short_identity(&observed.source_identity),
        short_identity(&observed.destination_identity),
        verdict,
        format!("{}↑ {}↓", observed.bytes_received, observed.bytes_sent),
    ]
}

/// An identity as `namespace/account`; the trust domain is the same for all.
fn short_identity(identity: &Option<String>) -> String {
    let Some(identity) = identity else {
        return "–".into();
    };
    let parts = identity
        .strip_prefix(&format!("spiffe://{TRUST_DOMAIN}/ns/"))
        .and_then(|rest| rest.split_once("/sa/"));
    parts.map_or_else(
        || identity.clone(),
        |(namespace, account)| format!("{namespace}/{account}"),
    )
}

/// Colours a line: bold for a heading (`None`), green for a pass, red for a failure.
fn colourize(line: &str, passed: Option<bool>, colour: Colour) -> String {
    let code = match (colour, passed) {
        (Colour::None, _) => return line.to_owned(),
        (Colour::Ansi, None) => 1,
        (Colour::Ansi, Some(true)) => 32,
        (Colour::Ansi, Some(false)) => 31,
    };
    format!("\x1b[{code}m{line}\x1b[0m")
}
