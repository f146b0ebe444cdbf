// SPDX-License-Identifier: Apache-2.0
//! `ambient explain --policy`: dry-runs a policy against recent traffic. The control plane translates the policy, and
//! each proxy evaluates its recorded traffic with the code that authorizes real traffic. Nothing is changed.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use cluster::{Document, Documents};
use serde_json::{Value, json};

use crate::client::admin;
use crate::client::admin::AdminRequest;
use crate::client::ztunnels::Ztunnels;
use crate::commands::finding::Finding;
use crate::json::{items, text};
use crate::output::{Output, note, pretty_json};
use crate::table::render;

/// The most changes that a table lists.
const MAX_ROWS: usize = 20;

/// The policy to dry-run, and the control plane and waypoints to query.
#[derive(Debug, Default, Args)]
pub(crate) struct DryRunArgs {
    /// A file or directory of AuthorizationPolicies to dry-run against recent traffic, or - for standard input
    #[arg(long, value_name = "FILE", conflicts_with_all = ["source", "destination"])]
    pub(crate) policy: Option<PathBuf>,
    /// Admin address of istiod-lite, instead of the cluster's; it translates policies and reports misconfigurations
    #[arg(long, value_name = "HOST:PORT")]
    istiod: Option<String>,
    /// A waypoint in the cluster, or its admin address; evaluates requests and policies with targetRefs; may be
    /// repeated
    #[arg(long, value_name = "NAMESPACE/NAME|HOST:PORT")]
    pub(crate) waypoint: Vec<String>,
}

impl DryRunArgs {
    /// Queries the control plane at `--istiod`, or else the cluster's.
    pub(crate) fn query_istiod(
        &self,
        ztunnels: &Ztunnels,
        request: AdminRequest<'_>,
    ) -> Result<Value, admin::Error> {
        match &self.istiod {
            Some(address) => admin::query(address, request),
            None => ztunnels.query_istiod(request),
        }
    }

    /// Whether the arguments identify a control plane.
    pub(crate) fn has_istiod(&self, ztunnels: &Ztunnels) -> bool {
        self.istiod.is_some() || ztunnels.uses_cluster()
    }
}

/// Dry-runs each AuthorizationPolicy of the input separately. The JSON output is an object for one policy, else a list.
pub(crate) fn run(
    path: &Path,
    args: &DryRunArgs,
    ztunnels: &Ztunnels,
    output: Output,
) -> Result<(String, ExitCode), admin::Error> {
    let policies = policies(Documents::read([path])).map_err(|cause| admin::Error {
        target: "--policy".to_owned(),
        cause,
    })?;
    let results = policies
        .iter()
        .map(|policy| dry_run(policy, args, ztunnels));
    let results: Vec<Value> = results.collect::<Result<_, _>>()?;
    let code = match results.iter().any(all_failed) {
        true => ExitCode::from(2),
        false => ExitCode::SUCCESS,
    };
    let text = match (output, results.as_slice()) {
        (Output::Table, all) => all.iter().map(table).collect::<Vec<_>>().join("\n"),
        (Output::Json, [result]) => pretty_json(result),
        (Output::Json, several) => pretty_json(&several.into()),
    };
    Ok((text, code))
}

/// The AuthorizationPolicies among the documents. Other objects are skipped with a note.
fn policies(documents: Documents) -> Result<Vec<Document>, String> {
    if let Some(problem) = documents.problems.first() {
        return Err(problem.to_string());
    }
    let objects = documents.objects.into_iter();
    let (policies, others): (Vec<_>, Vec<_>) =
        objects.partition(|object| object.kind() == "AuthorizationPolicy");
    for other in &others {
        note(Finding::new(
            (),
            other,
            "",
            "skipped: not an AuthorizationPolicy",
        ));
    }
    match policies.is_empty() {
        true => Err("the input holds no AuthorizationPolicy".to_owned()),
        false => Ok(policies),
    }
}

/// Whether proxies were queried and every query failed.
fn all_failed(result: &Value) -> bool {
    let responses = items(result, "answers");
    !responses.is_empty() && responses.iter().all(|entry| entry.get("error").is_some())
}

/// Queries the control plane, then all proxies that would enforce the policy.
fn dry_run(
    policy: &Document,
    args: &DryRunArgs,
    ztunnels: &Ztunnels,
) -> Result<Value, admin::Error> {
    let manifest = policy.value.to_string();
    let mut report = args.query_istiod(ztunnels, AdminRequest::Post("/debug/policy", &manifest))?;
    let mut responses = Vec::new();
    let mut record = |proxy: String, result: Result<Value, admin::Error>| {
        responses.push(match result {
            Ok(response) => json!({"proxy": proxy, "answer": response}),
            Err(error) => json!({"proxy": proxy, "error": error.to_string()}),
        });
    };
    if let Some(body) = report.get("ztunnel").filter(|body| !body.is_null()) {
        let body = body.to_string();
        for reply in ztunnels.query(AdminRequest::Post("/debug/dry-run", &body))? {
            record(format!("ztunnel {}", reply.target), reply.result);
        }
    }
    if let Some(body) = report.get("waypoint").filter(|body| !body.is_null()) {
        let body = body.to_string();
        for waypoint in &args.waypoint {
            for reply in
                ztunnels.query_waypoint(waypoint, AdminRequest::Post("/debug/dry-run", &body))?
            {
                record(format!("waypoint {}", reply.target), reply.result);
            }
        }
    }
    report["answers"] = responses.into();
    Ok(report)
}

/// Formats the totals, then the decisions that would change, most frequent first.
fn table(report: &Value) -> String {
    let mut lines = String::new();
    let policy = text(&report["policy"]);
    for problem in items(report, "problems") {
        let _written = writeln!(lines, "problem  {}", text(problem));
    }
    let responses = items(report, "answers");
    if responses.is_empty() {
        let enforcer = match report["waypoint"].is_null() {
            false => "by waypoints; specify one with --waypoint",
            true => "by no proxy",
        };
        let _written = writeln!(
            lines,
            "{policy} is enforced {enforcer}: no proxy was queried"
        );
        return lines;
    }
    for entry in responses {
        let (proxy, response) = (text(&entry["proxy"]), &entry["answer"]);
        if let Some(error) = entry.get("error") {
            let _written = writeln!(lines, "{proxy} can't be queried: {}", text(error));
            continue;
        }
        let summary = &response["policies"][&policy];
        let minutes = text(&response["minutes"]);
        if summary.is_null() {
            let _written = writeln!(lines, "{proxy}: {policy} applies to nothing that it serves");
            continue;
        }
        if let Some(note) = summary.get("note") {
            let _written = writeln!(lines, "{proxy}: {}", text(note));
            continue;
        }
        let number = |key: &str| summary[key].as_u64().unwrap_or_default();
        let total = number("connections") + number("accesses");
        let _written = writeln!(
            lines,
            "{proxy}: of {total} in the last {minutes} minutes {policy} would have denied {}{} and allowed {}; {} more are not in the history",
            number("wouldDeny"),
            match number("mightDeny") {
                0 => String::new(),
                might => format!(", perhaps {might} more,"),
            },
            number("wouldAllow"),
            number("forgotten") + number("missed"),
        );
        let changes = items(summary, "changes");
        if changes.is_empty() {
            continue;
        }
        let rows: Vec<Vec<String>> = changes
            .iter()
            .take(MAX_ROWS)
            .map(|change| row(change))
            .collect();
        lines += &render(
            &["COUNT", "CHANGE", "SOURCE", "TO", "REQUEST", "WHY"],
            &rows,
        );
        if let Some(more @ 1..) = changes.len().checked_sub(MAX_ROWS) {
            let _written = writeln!(lines, "and {more} more kinds");
        }
    }
    lines
}

fn row(change: &Value) -> Vec<String> {
    let source = match change.get("caller").unwrap_or(&change["source"]) {
        Value::Null => format!("plaintext {}", text(&change["sourceIp"])),
        source => text(source),
    };
    let server = change.get("pod").unwrap_or(&change["service"]);
    let label = match text(&change["change"]).as_str() {
        "wouldDeny" => "deny",
        "mightDeny" => "deny?",
        "wouldAllow" => "allow",
        _ => "",
    };
    let request = [&change["method"], &change["path"]].map(text).join(" ");
    vec![
        text(&change["count"]),
        label.to_owned(),
        source,
        format!("{}:{}", text(server), text(&change["port"])),
        request.trim().to_owned(),
        text(&change["why"]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(response: Value) -> Value {
        json!({
            "policy": "shop/p", "problems": ["spec.x: odd"], "ztunnel": {}, "waypoint": null,
            "answers": [{"proxy": "ztunnel a:1", "answer": {"minutes": 10, "policies": {"shop/p": response}}}],
        })
    }

    #[test]
    fn changed_decisions_are_totalled_and_listed() {
        let lines = table(&report(json!({
            "pods": 1, "connections": 7, "wouldDeny": 5, "wouldAllow": 0, "forgotten": 2,
            "changes": [
                {"source": "spiffe://c/ns/a/sa/b", "sourceIp": "10.0.0.1", "pod": "shop/db", "port": 80, "count": 4,
                 "change": "wouldDeny", "why": "denied"},
                {"source": null, "sourceIp": "10.0.0.2", "pod": "shop/db", "port": 80, "count": 1,
                 "change": "wouldDeny", "why": "denied"},
            ],
        })));
        assert_eq!(
            lines,
            "problem  spec.x: odd
ztunnel a:1: of 7 in the last 10 minutes shop/p would have denied 5 and allowed 0; 2 more are not in the history
COUNT  CHANGE  SOURCE                TO          REQUEST  WHY
4      deny    spiffe://c/ns/a/sa/b  shop/db:80           denied
1      deny    plaintext 10.0.0.2    shop/db:80           denied
"
        );
        let request = json!({
            "source": "s", "service": "shop/db", "port": 80, "count": 3, "method": "GET", "path": "/a",
            "change": "mightDeny", "why": "denied",
        });
        assert_eq!(
            row(&request),
            ["3", "deny?", "s", "shop/db:80", "GET /a", "denied"]
        );
    }

    #[test]
    fn every_policy_of_the_input_is_used_and_input_without_one_is_rejected() {
        let names = |text: &str| {
            let found = policies(Documents::parse("p.yaml", text.as_bytes()))?;
            Ok::<_, String>(Vec::from_iter(
                found.iter().map(|policy| policy.name().to_owned()),
            ))
        };
        let object = |kind, name| {
            format!("---\napiVersion: a/v1\nkind: {kind}\nmetadata: {{name: {name}}}\n")
        };
        let [a, b] = ["a", "b"].map(|name| object("AuthorizationPolicy", name));
        let other = object("Service", "c");
        assert_eq!(names(&format!("{a}{other}{b}")).unwrap(), ["a", "b"]);
        assert!(
            names(&other)
                .unwrap_err()
                .contains("no AuthorizationPolicy")
        );
        assert!(
            names(&format!("{a}---\na: ["))
                .unwrap_err()
                .starts_with("p.yaml:")
        );
    }

    #[test]
    fn a_dry_run_fails_only_if_no_proxy_responded() {
        let (failed, succeeded) = (json!({"error": "refused"}), json!({"answer": {}}));
        assert!(all_failed(&json!({"answers": [failed]})));
        assert!(!all_failed(&json!({"answers": [failed, succeeded]})));
    }

    #[test]
    fn unqueried_and_unaffected_proxies_are_reported() {
        let none = json!({"policy": "shop/p", "ztunnel": null, "waypoint": {}, "answers": []});
        assert!(table(&none).contains("by waypoints; specify one with --waypoint"));
        let mut other = report(Value::Null);
        other["answers"][0]["answer"]["policies"] = json!({});
        assert!(table(&other).contains("applies to nothing that it serves"));
        let note = report(json!({"note": "only some are tried out"}));
        assert!(table(&note).contains("ztunnel a:1: only some are tried out"));
    }
}
