// SPDX-License-Identifier: Apache-2.0
//! `ambient explain --policy`: dry-runs a policy against recent traffic. The control plane translates the policy, and
//! each proxy evaluates its recorded traffic with the code that authorizes real traffic. Nothing is changed.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::path::Path;
use std::process::ExitCode;

use admin_api::dry_run::{Change, Report, Translation, WaypointResult, ZtunnelResult};
use clap::Args;
use cluster::{Document, Documents};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::client::admin;
use crate::client::admin::AdminRequest;
use crate::client::proxies::{Proxies, ProxyKind};
use crate::client::response::{self, Response};
use crate::client::ztunnels::{QueryResult, Ztunnels};
use crate::commands::finding::Finding;
use crate::json::{Verbatim, extended, parse_leniently};
use crate::kubernetes::{Object, Reference};
use crate::output::{Output, note};
use crate::table::render;

/// The most changes that a table lists.
const MAX_ROWS: usize = 20;

/// The control plane and waypoints to query.
#[derive(Debug, Default, Args)]
pub(crate) struct Addresses {
    /// Admin address of istiod-lite, instead of the cluster's; it translates policies and reports misconfigurations
    #[arg(long, value_name = "HOST:PORT")]
    istiod: Option<String>,
    /// A waypoint in the cluster, or its admin address; may be repeated. Default: those of the cluster
    #[arg(long, value_name = "NAMESPACE/NAME|HOST:PORT")]
    pub(crate) waypoint: Vec<String>,
}

impl Addresses {
    /// Queries the control plane at `--istiod`, or else the cluster's.
    pub(crate) fn query_istiod<T: Response>(
        &self,
        ztunnels: &Ztunnels,
        request: AdminRequest<'_>,
    ) -> Result<T, admin::Error> {
        match &self.istiod {
            Some(address) => response::query(address, request),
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
    namespace: Option<&str>,
    args: &Addresses,
    proxies: &Proxies,
    output: Output,
) -> Result<(String, ExitCode), admin::Error> {
    let mut policies = policies(Documents::read([path])).map_err(|cause| admin::Error {
        target: "--policy".to_owned(),
        cause,
    })?;
    if let Some(namespace) = namespace {
        model::analysis::set_default_namespace(&mut policies, namespace);
    }

    let results = policies.iter().map(|policy| dry_run(policy, args, proxies));
    let results: Vec<DryRun> = results.collect::<Result<_, _>>()?;
    let code = match results.iter().any(DryRun::has_failed) {
        true => ExitCode::from(2),
        false => ExitCode::SUCCESS,
    };
    let text = match (output, results.as_slice()) {
        (Output::Table, all) => all.iter().map(DryRun::table).collect::<Vec<_>>().join("\n"),
        (_, [result]) => output.data(&result.json()),
        (_, several) => output.data(&several.iter().map(DryRun::json).collect()),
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

/// Queries the control plane, then all proxies that would enforce the policy.
fn dry_run(policy: &Document, args: &Addresses, proxies: &Proxies) -> Result<DryRun, admin::Error> {
    let ztunnels = &proxies.ztunnels;
    let manifest = policy.value.to_string();
    let translation: Verbatim<Translation<Value, Value>> =
        args.query_istiod(ztunnels, AdminRequest::Post("/debug/policy", &manifest))?;

    let mut answers = Vec::new();
    if let Some(body) = translation.ztunnel.as_ref().map(Value::to_string) {
        for reply in ztunnels.query(AdminRequest::Post("/debug/dry-run", &body))? {
            answers.push(Answer::new::<ZtunnelResult>(reply, &translation.policy));
        }
    }
    if let Some(body) = translation.waypoint.as_ref().map(Value::to_string) {
        let request = AdminRequest::Post("/debug/dry-run", &body);
        for waypoint in &waypoints_for(policy, args, proxies)? {
            for reply in ztunnels.query_waypoint(waypoint, request)? {
                answers.push(Answer::new::<WaypointResult>(reply, &translation.policy));
            }
        }
    }
    Ok(DryRun {
        translation,
        answers,
    })
}

/// The given waypoints, or those that the policy can apply to. A waypoint itself ignores a policy for the services of others.
fn waypoints_for(
    policy: &Document,
    args: &Addresses,
    proxies: &Proxies,
) -> Result<BTreeSet<String>, admin::Error> {
    #[derive(Default, Deserialize)]
    #[serde(rename_all = "camelCase", default)]
    struct Targets {
        target_ref: Option<Reference>,
        target_refs: Vec<Reference>,
    }

    if !args.waypoint.is_empty() || !proxies.uses_cluster() {
        return Ok(args.waypoint.iter().cloned().collect());
    }
    let Object::<Targets> { spec, .. } = parse_leniently(&policy.value);
    let targets = spec.target_refs.iter().chain(&spec.target_ref);
    let mut found = proxies.discover(Some(policy.namespace()))?.proxies;
    found.retain(|proxy| {
        let applies = |target: &Reference| {
            target.kind != "Gateway"
                || target.name == proxy.gateway && policy.namespace() == proxy.namespace
        };
        proxy.kind == ProxyKind::Waypoint && targets.clone().any(applies)
    });
    Ok(found.iter().map(|proxy| proxy.gateway_name()).collect())
}

/// The dry run of one policy.
struct DryRun {
    translation: Verbatim<Translation<Value, Value>>,
    answers: Vec<Answer>,
}

impl DryRun {
    /// Whether no proxy has evaluated the policy.
    fn has_failed(&self) -> bool {
        self.answers.iter().all(|answer| answer.has_failed)
    }

    fn json(&self) -> Value {
        let answers = Vec::from_iter(self.answers.iter().map(|answer| &answer.json));
        extended(self.translation.json.clone(), json!({"answers": answers}))
    }

    fn table(&self) -> String {
        let mut lines = String::new();
        for problem in &self.translation.problems {
            let _written = writeln!(lines, "problem  {problem}");
        }
        lines.extend(self.answers.iter().map(|answer| &*answer.text));

        if self.answers.is_empty() {
            let policy = &self.translation.policy;
            let enforcer = match self.translation.waypoint {
                Some(_) => {
                    "by a waypoint or gateway, and no waypoint was found or given with --waypoint"
                }
                None => "by no proxy",
            };
            let _written = writeln!(
                lines,
                "{policy} is enforced {enforcer}: no proxy was queried"
            );
        }
        lines
    }
}

/// What one proxy reports about a policy, in both output formats.
struct Answer {
    has_failed: bool,
    text: String,
    json: Value,
}

impl Answer {
    fn new<R: Into<Summary>>(reply: QueryResult<Verbatim<Report<R>>>, policy: &str) -> Self
    where
        Report<R>: Response,
    {
        let proxy = format!("{} {}", Report::<R>::PROGRAM, reply.target);
        let Verbatim {
            value: mut report,
            json,
        } = match reply.result {
            Ok(report) => report,
            Err(error) => {
                return Self {
                    has_failed: true,
                    text: format!("{proxy} can't be queried: {error}\n"),
                    json: json!({"proxy": proxy, "error": error.to_string()}),
                };
            }
        };

        let text = match report.policies.remove(policy) {
            Some(result) => result.into().text(policy, report.minutes),
            None => format!("{policy} applies to nothing that it serves\n"),
        };
        Self {
            has_failed: false,
            text: format!("{proxy}: {text}"),
            json: json!({"proxy": proxy, "answer": json}),
        }
    }
}

/// A policy's result at either kind of proxy.
struct Summary {
    evaluated: u64,
    not_recorded: u64,
    would_deny: u64,
    might_deny: u64,
    would_allow: u64,
    /// The decisions that would change, most frequent first.
    rows: Vec<Vec<String>>,
    /// Why the policy was not evaluated.
    note: Option<String>,
}

impl Summary {
    fn text(self, policy: &str, minutes: u64) -> String {
        if let Some(note) = self.note {
            return format!("{note}\n");
        }
        let Self {
            evaluated,
            not_recorded,
            would_deny,
            would_allow,
            mut rows,
            ..
        } = self;
        let perhaps = match self.might_deny {
            0 => String::new(),
            might => format!(" ({might} more depend on headers or a JWT)"),
        };
        let mut text = format!(
            "{policy} on the {evaluated} calls of the last {minutes} minutes: {would_deny} newly denied{perhaps}, {would_allow} newly allowed\n"
        );
        if not_recorded > 0 {
            let _written = writeln!(text, "{not_recorded} other calls were not recorded");
        }

        let omitted = rows.len().saturating_sub(MAX_ROWS);
        rows.truncate(MAX_ROWS);
        if !rows.is_empty() {
            text += &render(
                &["COUNT", "CHANGE", "SOURCE", "TO", "REQUEST", "WHY"],
                &rows,
            );
        }
        if omitted > 0 {
            let _written = writeln!(text, "and {omitted} more kinds");
        }
        text
    }
}

impl From<ZtunnelResult> for Summary {
    fn from(result: ZtunnelResult) -> Self {
        let rows = result.changes.into_iter().map(|group| {
            let source = group.caller.or(group.source);
            vec![
                group.count.to_string(),
                label(group.change),
                source.unwrap_or_else(|| format!("plaintext {}", group.source_ip)),
                format!("{}:{}", group.pod, group.port),
                String::new(),
                group.reason,
            ]
        });
        Self {
            evaluated: result.connections,
            not_recorded: result.evicted,
            would_deny: result.would_deny,
            might_deny: 0,
            would_allow: result.would_allow,
            rows: rows.collect(),
            note: None,
        }
    }
}

impl From<WaypointResult> for Summary {
    fn from(result: WaypointResult) -> Self {
        let rows = result.changes.into_iter().map(|access| {
            let request = [access.method, access.path].map(Option::unwrap_or_default);
            vec![
                access.count.to_string(),
                label(access.change),
                access.source,
                format!("{}:{}", access.service, access.port),
                request.join(" ").trim().to_owned(),
                access.reason,
            ]
        });
        Self {
            evaluated: result.accesses,
            not_recorded: result.evicted + result.missed,
            would_deny: result.would_deny,
            might_deny: result.might_deny,
            would_allow: result.would_allow,
            rows: rows.collect(),
            note: result.note,
        }
    }
}

fn label(change: Change) -> String {
    let label = match change {
        Change::WouldDeny => "deny",
        Change::MightDeny => "deny?",
        Change::WouldAllow => "allow",
        Change::None => "",
    };
    label.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json::typed;

    fn answer<R: Into<Summary>>(result: Value) -> Answer
    where
        Report<R>: Response,
    {
        let policies = if result.is_null() {
            json!({})
        } else {
            json!({"shop/p": result})
        };
        let report = Verbatim::from_json(&json!({"minutes": 10, "policies": policies}));
        let reply = QueryResult {
            target: "a:1".to_owned(),
            result: Ok(report.unwrap()),
        };
        Answer::new::<R>(reply, "shop/p")
    }

    fn report(answers: Vec<Answer>) -> DryRun {
        let translation = json!({"policy": "shop/p", "problems": ["spec.x: odd"], "waypoint": {}});
        DryRun {
            translation: typed(translation),
            answers,
        }
    }

    #[test]
    fn changed_decisions_are_totalled_and_listed() {
        let ztunnel = answer::<ZtunnelResult>(json!({
            "pods": 1, "connections": 7, "wouldDeny": 5, "wouldAllow": 0, "forgotten": 2,
            "changes": [
                {"source": "spiffe://c/ns/a/sa/b", "sourceIp": "10.0.0.1", "pod": "shop/db", "port": 80, "count": 4,
                 "change": "wouldDeny", "why": "denied"},
                {"source": null, "sourceIp": "10.0.0.2", "pod": "shop/db", "port": 80, "count": 1,
                 "change": "wouldDeny", "why": "denied"},
            ],
        }));
        assert_eq!(
            report(vec![ztunnel]).table(),
            "problem  spec.x: odd
ztunnel a:1: shop/p on the 7 calls of the last 10 minutes: 5 newly denied, 0 newly allowed
2 other calls were not recorded
COUNT  CHANGE  SOURCE                TO          REQUEST  WHY
4      deny    spiffe://c/ns/a/sa/b  shop/db:80           denied
1      deny    plaintext 10.0.0.2    shop/db:80           denied
"
        );
        let request = json!({
            "source": "s", "sourceIp": "10.0.0.1", "service": "shop/db", "port": 80, "count": 3, "method": "GET", "path": "/a",
            "change": "mightDeny", "why": "denied",
        });
        assert_eq!(
            Summary::from(typed::<WaypointResult>(json!({"changes": [request]}))).rows[0],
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
        let failed = || {
            let error = admin::Error {
                target: "a:1".to_owned(),
                cause: "refused".to_owned(),
            };
            let reply = QueryResult {
                target: "a:1".to_owned(),
                result: Err(error),
            };
            Answer::new::<ZtunnelResult>(reply, "shop/p")
        };
        assert!(report(Vec::new()).has_failed());
        assert!(report(vec![failed()]).has_failed());
        assert!(!report(vec![failed(), answer::<ZtunnelResult>(json!({}))]).has_failed());
    }

    #[test]
    fn unqueried_and_unaffected_proxies_are_reported() {
        let none = report(Vec::new()).table();
        assert!(none.contains("no waypoint was found"));
        let other = answer::<ZtunnelResult>(Value::Null);
        assert!(other.text.contains("applies to nothing that it serves"));
        let note = answer::<WaypointResult>(json!({"note": "only some are tried out"}));
        assert_eq!(note.text, "waypoint a:1: only some are tried out\n");
    }
}
