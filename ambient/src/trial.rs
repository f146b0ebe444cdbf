// SPDX-License-Identifier: Apache-2.0
//! What a policy that is not in force would have done in the last minutes: the control plane says whom it concerns, and each
//! proxy judges what it remembers, by the code that decides on real traffic. Nothing is changed anywhere.

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use cluster::{Document, Documents};
use serde_json::{Value, json};

use crate::Output;
use crate::admin::{self, Question};
use crate::finding::Finding;
use crate::ps::{items, text};
use crate::table::render;
use crate::ztunnels::Ztunnels;

/// Lines of each policy for people.
const LINES: usize = 20;

/// What is tried out, and who else knows of it.
#[derive(Debug, Args)]
pub(crate) struct Tried {
    /// A file or folder of AuthorizationPolicies, or -: what each would have done in the last minutes
    #[arg(long, value_name = "FILE", conflicts_with_all = ["source", "destination"])]
    pub(crate) policy: Option<PathBuf>,
    /// Admin address of istiod-lite, instead of a cluster's, which says whom a policy concerns and what is misconfigured
    #[arg(long, value_name = "HOST:PORT")]
    istiod: Option<String>,
    /// A waypoint of the cluster, or the admin address of one: for policies with targetRefs, or for what becomes of requests; may be given again
    #[arg(long, value_name = "NAMESPACE/NAME|HOST:PORT")]
    pub(crate) waypoint: Vec<String>,
}

impl Tried {
    /// Asks the control plane at `--istiod`, or else the cluster's.
    pub(crate) fn ask_istiod(
        &self,
        ztunnels: &Ztunnels,
        question: Question<'_>,
    ) -> Result<Value, admin::Error> {
        match &self.istiod {
            Some(address) => admin::ask(address, question),
            None => ztunnels.ask_istiod(question),
        }
    }

    /// Whether the command line leads to a control plane.
    pub(crate) fn has_istiod(&self, ztunnels: &Ztunnels) -> bool {
        self.istiod.is_some() || ztunnels.of_cluster()
    }
}

/// Tries out each AuthorizationPolicy of the input on its own. The JSON of one is an object, that of several a list.
pub(crate) fn run(
    path: &Path,
    tried: &Tried,
    ztunnels: &Ztunnels,
    output: Output,
) -> Result<(String, ExitCode), admin::Error> {
    let policies = policies(Documents::read([path])).map_err(|cause| admin::Error {
        asked: "--policy".to_owned(),
        cause,
    })?;
    let results = policies
        .iter()
        .map(|policy| try_out(policy, tried, ztunnels));
    let results: Vec<Value> = results.collect::<Result<_, _>>()?;
    let code = match results.iter().any(is_unanswered) {
        true => ExitCode::from(2),
        false => ExitCode::SUCCESS,
    };
    let text = match (output, results.as_slice()) {
        (Output::Table, all) => all.iter().map(table).collect::<Vec<_>>().join("\n"),
        (Output::Json, [one]) => crate::json(one),
        (Output::Json, several) => crate::json(&several.into()),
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
        objects.partition(|one| one.kind() == "AuthorizationPolicy");
    for other in &others {
        eprintln!(
            "ambient: {}",
            Finding::new((), other, "", "skipped: not an AuthorizationPolicy")
        );
    }
    match policies.is_empty() {
        true => Err("the input holds no AuthorizationPolicy".to_owned()),
        false => Ok(policies),
    }
}

/// Whether proxies were asked, and none answered.
fn is_unanswered(result: &Value) -> bool {
    let answers = items(result, "answers");
    !answers.is_empty() && answers.iter().all(|one| one.get("error").is_some())
}

/// Asks the control plane, then all proxies that would enforce the policy.
fn try_out(policy: &Document, tried: &Tried, ztunnels: &Ztunnels) -> Result<Value, admin::Error> {
    let written = policy.value.to_string();
    let mut report = tried.ask_istiod(ztunnels, Question::Post("/debug/policy", &written))?;
    let mut answers = Vec::new();
    let mut answered = |proxy: String, said: Result<Value, admin::Error>| {
        answers.push(match said {
            Ok(answer) => json!({"proxy": proxy, "answer": answer}),
            Err(error) => json!({"proxy": proxy, "error": error.to_string()}),
        });
    };
    if let Some(body) = report.get("ztunnel").filter(|body| !body.is_null()) {
        let body = body.to_string();
        for one in ztunnels.ask(Question::Post("/debug/dry-run", &body))? {
            answered(format!("ztunnel {}", one.who), one.said);
        }
    }
    if let Some(body) = report.get("waypoint").filter(|body| !body.is_null()) {
        let body = body.to_string();
        for waypoint in &tried.waypoint {
            for one in ztunnels.ask_waypoint(waypoint, Question::Post("/debug/dry-run", &body))? {
                answered(format!("waypoint {}", one.who), one.said);
            }
        }
    }
    report["answers"] = answers.into();
    Ok(report)
}

/// Sums, then what would change, the most frequent first.
fn table(report: &Value) -> String {
    let mut lines = String::new();
    let policy = text(&report["policy"]);
    for problem in items(report, "problems") {
        let _written = writeln!(lines, "problem  {}", text(problem));
    }
    let answers = items(report, "answers");
    if answers.is_empty() {
        let by = match report["waypoint"].is_null() {
            false => "by waypoints; name one with --waypoint",
            true => "by no proxy",
        };
        let _written = writeln!(lines, "{policy} is enforced {by}: nobody was asked");
        return lines;
    }
    for one in answers {
        let (proxy, answer) = (text(&one["proxy"]), &one["answer"]);
        if let Some(error) = one.get("error") {
            let _written = writeln!(lines, "{proxy} can't be asked: {}", text(error));
            continue;
        }
        let trial = &answer["policies"][&policy];
        let minutes = text(&answer["minutes"]);
        if trial.is_null() {
            let _written = writeln!(lines, "{proxy}: {policy} concerns nothing that it serves");
            continue;
        }
        if let Some(note) = trial.get("note") {
            let _written = writeln!(lines, "{proxy}: {}", text(note));
            continue;
        }
        let number = |key: &str| trial[key].as_u64().unwrap_or_default();
        let looked_at = number("connections") + number("accesses");
        let _written = writeln!(
            lines,
            "{proxy}: of {looked_at} in the last {minutes} minutes {policy} would have denied {}{} and let pass {}; {} are forgotten",
            number("wouldDeny"),
            match number("mightDeny") {
                0 => String::new(),
                might => format!(", perhaps {might} more,"),
            },
            number("wouldAllow"),
            number("forgotten") + number("missed"),
        );
        let changes = items(trial, "changes");
        if changes.is_empty() {
            continue;
        }
        let rows: Vec<Vec<String>> = changes.iter().take(LINES).map(|one| row(one)).collect();
        lines += &render(
            &["COUNT", "CHANGE", "SOURCE", "TO", "REQUEST", "WHY"],
            &rows,
        );
        if let Some(more @ 1..) = changes.len().checked_sub(LINES) {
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
    let what = match text(&change["change"]).as_str() {
        "wouldDeny" => "deny",
        "mightDeny" => "deny?",
        "wouldAllow" => "allow",
        _ => "",
    };
    let request = [&change["method"], &change["path"]].map(text).join(" ");
    vec![
        text(&change["count"]),
        what.to_owned(),
        source,
        format!("{}:{}", text(server), text(&change["port"])),
        request.trim().to_owned(),
        text(&change["why"]),
    ]
}

#[cfg(test)]
mod tests {
    use super::*;

    fn told(answer: Value) -> Value {
        json!({
            "policy": "shop/p", "problems": ["spec.x: odd"], "ztunnel": {}, "waypoint": null,
            "answers": [{"proxy": "ztunnel a:1", "answer": {"minutes": 10, "policies": {"shop/p": answer}}}],
        })
    }

    #[test]
    fn what_would_change_is_summed_up_and_listed() {
        let lines = table(&told(json!({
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
ztunnel a:1: of 7 in the last 10 minutes shop/p would have denied 5 and let pass 0; 2 are forgotten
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
    fn every_policy_of_the_input_is_taken_and_input_without_one_is_refused() {
        let names = |text: &str| {
            let found = policies(Documents::parse("p.yaml", text.as_bytes()))?;
            Ok::<_, String>(Vec::from_iter(
                found.iter().map(|one| one.name().to_owned()),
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
    fn a_trial_fails_only_if_no_proxy_answered() {
        let (failed, answered) = (json!({"error": "refused"}), json!({"answer": {}}));
        assert!(is_unanswered(&json!({"answers": [failed]})));
        assert!(!is_unanswered(&json!({"answers": [failed, answered]})));
    }

    #[test]
    fn who_was_not_asked_or_not_concerned_is_told() {
        let none = json!({"policy": "shop/p", "ztunnel": null, "waypoint": {}, "answers": []});
        assert!(table(&none).contains("by waypoints; name one with --waypoint"));
        let mut other = told(Value::Null);
        other["answers"][0]["answer"]["policies"] = json!({});
        assert!(table(&other).contains("concerns nothing that it serves"));
        let note = told(json!({"note": "only some are tried out"}));
        assert!(table(&note).contains("ztunnel a:1: only some are tried out"));
    }
}
