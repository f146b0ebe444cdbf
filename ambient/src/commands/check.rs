// SPDX-License-Identifier: Apache-2.0
//! Health checks for `ambient check`. Pure. This module checks a ztunnel's config dump, [`install`] the installed
//! components, [`nodes`] preflight reports and versions, [`control_plane`] the CA and xDS sync status, and
//! [`linkerd`] Linkerd's trust anchors and issuer.

mod command;
mod control_plane;
mod egress;
mod gateway_certificates;
mod held_syns;
mod install;
mod linkerd;
mod nodes;
mod older_connections;

use std::fmt::Write as _;

use admin_api::istiod;
pub(crate) use admin_api::preflight::Level;
use admin_api::ztunnel::Failure;
use serde_json::{Value, json};
use time::OffsetDateTime;

pub(crate) use self::command::{Arguments, findings, render, run};
pub(crate) use self::nodes::preflight;
use crate::client::admin;
use crate::client::response::ConfigDump;
use crate::commands::Scope;
use crate::commands::ps::rfc3339;
use crate::json::extended;
use crate::output::escape;
use crate::traffic::{is_denial, refusal_status};

const RECENT_MINUTES: i128 = 5;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) category: String,
    pub(crate) level: Level,
    pub(crate) message: String,
    /// Of a misconfiguration.
    pub(crate) details: Option<istiod::Finding>,
}

impl Finding {
    pub(crate) fn new(category: &str, level: Level, message: String) -> Self {
        Self {
            category: category.to_owned(),
            level,
            message,
            details: None,
        }
    }
}

pub(crate) fn is_healthy(findings: &[Finding]) -> bool {
    findings
        .iter()
        .all(|finding| finding.level < Level::Failure)
}

/// Checks a ztunnel's config dump, or reports that it could not be fetched.
pub(crate) fn check_ztunnel(
    ztunnel: &str,
    dump: Result<ConfigDump, admin::Error>,
    scope: &Scope,
    now: OffsetDateTime,
) -> Vec<Finding> {
    let category = format!("ztunnel {ztunnel}");
    let finding = |level, message: String| Finding::new(&category, level, message);
    let ConfigDump { state, mesh } = match dump {
        Ok(dump) => dump,
        Err(error) => {
            return vec![finding(
                Level::Failure,
                format!("can't be queried: {error}"),
            )];
        }
    };
    let version = &state.version.version;
    let mut findings = vec![finding(Level::Ok, format!("responds, version {version}"))];

    findings.push(match mesh.workloads.len() {
        0 => finding(
            Level::Failure,
            "has no workloads: nothing was received from the control plane; check its log for xds errors"
                .to_owned(),
        ),
        count => finding(Level::Ok, format!("has {count} workloads")),
    });

    let pods = &state.workload_state;
    let mut bad_pods = 0;
    for pod in pods.values() {
        if let Some(reason) = &pod.binding_error {
            bad_pods += 1;
            findings.push(finding(
                Level::Failure,
                format!(
                    "pod {}/{} is rejected: {reason}",
                    pod.info.namespace, pod.info.name
                ),
            ));
        }
    }
    if bad_pods == 0 {
        findings.push(finding(Level::Ok, format!("serves {} pods", pods.len())));
    }

    let failures = recent_failures(&category, &state.recent_failures, scope, now);
    let now = rfc3339(now);
    let certificates = &state.certificates;
    let mut bad_certificates = 0;
    for certificate in certificates {
        let identity = &certificate.identity;
        let leaf = certificate.cert_chain.first();
        let expires = leaf.map_or("", |leaf| &leaf.expiration_time);
        let (level, message) = match &*certificate.state {
            "Available" if *now < *expires => continue,
            "Available" => (Level::Failure, format!("expired at {expires}")),
            state if state.starts_with("Available") => (Level::Warning, state.to_owned()),
            state => (Level::Failure, state.to_owned()),
        };
        bad_certificates += 1;
        findings.push(finding(
            level,
            format!("certificate of {identity}: {message}"),
        ));
    }
    if bad_certificates == 0 {
        findings.push(finding(
            Level::Ok,
            format!("{} certificates are valid", certificates.len()),
        ));
    }

    for endpoint in &state.ejected_endpoints {
        findings.push(finding(
            Level::Warning,
            format!(
                "ejected an endpoint after connect failures: {}",
                json!(endpoint)
            ),
        ));
    }

    findings.extend(failures);
    findings
}

/// One finding for the failures, and one for the denials. A policy intends those, so they are no warning.
fn recent_failures(
    category: &str,
    failures: &[Failure],
    scope: &Scope,
    now: OffsetDateTime,
) -> Vec<Finding> {
    let since = now.unix_timestamp_nanos() / 1_000_000 - RECENT_MINUTES * 60_000;
    let is_relevant = |failure: &&Failure| {
        let caller = failure
            .details
            .caller
            .as_ref()
            .and_then(|caller| caller.split('/').next());
        let service = failure
            .details
            .service
            .as_ref()
            .and_then(|host| host.split('.').nth(1));
        // The proxy that has refused the tunnel reports the denial.
        !matches!(refusal_status(&failure.reason), Some(401 | 403))
            && failure.unix_milliseconds.cast_signed() >= since
            && [caller, service]
                .into_iter()
                .any(|namespace| scope.contains(namespace.unwrap_or_default()))
    };
    let (denied, failed): (Vec<_>, Vec<_>) = failures
        .iter()
        .filter(is_relevant)
        .partition(|failure| is_denial(&failure.flag, None));

    let summarize = |level, outcome: &str, all: Vec<&Failure>| {
        let Failure {
            src,
            dst,
            details,
            reason,
            ..
        } = all.iter().max_by_key(|failure| failure.unix_milliseconds)?;
        let from = details.caller.clone().unwrap_or_else(|| src.to_string());
        let to = details.service.clone().unwrap_or_else(|| dst.to_string());
        let message = format!(
            "{} connections {outcome} in the last {RECENT_MINUTES} minutes, the last from {from} to {to}: {}",
            all.len(),
            details.cause.describe(reason)
        );
        Some(Finding::new(category, level, message))
    };
    summarize(Level::Ok, "were denied", denied)
        .into_iter()
        .chain(summarize(Level::Warning, "failed", failed))
        .collect()
}

/// The last line of a report.
fn verdict(findings: &[Finding]) -> String {
    let count = |level| {
        findings
            .iter()
            .filter(|finding| finding.level == level)
            .count()
    };
    let result = match (count(Level::Failure), count(Level::Warning)) {
        (0, 0) => "passed",
        (0, _) => "passed with warnings",
        _ => "FAILED",
    };
    format!(
        "Result: {result}. Failures: {}. Warnings: {}.\n",
        count(Level::Failure),
        count(Level::Warning)
    )
}

pub(crate) fn table(findings: &[Finding]) -> String {
    let mut lines = String::new();
    let mut category = "";
    for finding in findings {
        if finding.category != category {
            category = &finding.category;
            let _written = writeln!(lines, "{category}");
        }
        let mark = match finding.level {
            Level::Ok => "ok  ",
            Level::Warning => "warn",
            Level::Failure => "FAIL",
        };
        let _written = writeln!(
            lines,
            "  {mark}  {}",
            escape(&finding.message.replace('\n', " "))
        );
        if let Some(istiod::Finding {
            severity,
            code,
            fix,
            ..
        }) = &finding.details
        {
            let _written = writeln!(lines, "        {severity} {code}. Fix: {fix}");
        }
    }
    lines
}

pub(crate) fn json(findings: &[Finding]) -> Value {
    let to_json = |finding: &Finding| {
        let level = match finding.level {
            Level::Ok => "ok",
            Level::Warning => "warning",
            Level::Failure => "failure",
        };
        let common =
            json!({"category": finding.category, "level": level, "message": finding.message});
        let details = finding.details.as_ref().map(|it| json!({"object": it.object, "code": it.code, "severity": it.severity, "fix": it.fix}));
        extended(common, json!(details))
    };
    json!({"ok": is_healthy(findings), "findings": findings.iter().map(to_json).collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use time::macros::datetime;

    use super::*;
    use crate::client::response::Response;
    use crate::client::ztunnels::QueryResult;

    const NOW: OffsetDateTime = datetime!(2026-01-01 00:00 UTC);

    pub(super) fn response<T: Response>(body: Value) -> QueryResult<T> {
        QueryResult {
            target: "a".to_owned(),
            result: Ok(T::from_json(&body).unwrap()),
        }
    }

    pub(super) fn no_response<T>() -> QueryResult<T> {
        QueryResult {
            target: "a".to_owned(),
            result: Err(admin::Error {
                target: "a".to_owned(),
                cause: "refused".to_owned(),
            }),
        }
    }

    fn dump() -> Value {
        json!({
            "version": {"version": "1.2.3"},
            "workloads": [{"name": "web"}],
            "workloadState": {"u1": {"info": {"name": "web", "namespace": "shop"}}},
            "certificates": [{
                "identity": "spiffe://c/ns/shop/sa/web", "state": "Available",
                "certChain": [{"expirationTime": "2026-01-02T00:00:00Z"}],
            }],
            "refusals": [],
        })
    }

    /// Changes one field of a healthy dump and asserts the resulting finding.
    fn check(pointer: &str, value: Value, level: Level, message: &str) {
        let mut dump = dump();
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        dump.pointer_mut(parent).unwrap()[key] = value;
        let findings = check_ztunnel("a:1", response(dump).result, &Scope::default(), NOW);
        let found = findings
            .iter()
            .find(|finding| finding.message.contains(message));
        let found = found.unwrap_or_else(|| panic!("{message} is not in {findings:?}"));
        assert_eq!(found.level, level);
        assert_eq!(is_healthy(&findings), level < Level::Failure);
    }

    #[test]
    fn each_problem_in_a_dump_is_reported() {
        let good = check_ztunnel("a:1", response(dump()).result, &Scope::default(), NOW);
        assert!(
            good.iter().all(|finding| finding.level == Level::Ok),
            "{good:?}"
        );
        assert!(table(&good).starts_with("ztunnel a:1\n  ok    responds, version 1.2.3\n"));
        check("/workloads", json!([]), Level::Failure, "control plane");
        check(
            "/workloadState/u1/unbound",
            json!("another"),
            Level::Failure,
            "shop/web is rejected: another",
        );
        check(
            "/certificates/0/state",
            json!("Unavailable: no"),
            Level::Failure,
            "Unavailable: no",
        );
        check(
            "/certificates/0/state",
            json!("Available, renewal failed: no"),
            Level::Warning,
            "renewal failed",
        );
        let past = json!([{"expirationTime": "2025-12-31T00:00:00Z"}]);
        check(
            "/certificates/0/certChain",
            past,
            Level::Failure,
            "expired at 2025",
        );
    }

    #[test]
    fn only_recent_failures_that_no_policy_intends_are_a_warning() {
        let failure = |age: i64, flag, reason| {
            crate::json::typed(json!({
                "unixMilliseconds": (NOW.unix_timestamp() - age) * 1000, "src": "1.1.1.1:1", "dst": "2.2.2.2:2",
                "caller": "shop/web", "service": "db.shop", "flag": flag, "reason": reason,
            }))
        };
        let failures = [
            failure(301, "CONNECT", "old"),
            failure(9, "CONNECT", "refused"),
            failure(2, "DENY", "by policy"),
            failure(1, "CONNECT", "status 401"),
        ];
        assert_eq!(
            table(&recent_failures("z", &failures, &Scope::default(), NOW)),
            "z
  ok    1 connections were denied in the last 5 minutes, the last from shop/web to db.shop: by policy
  warn  1 connections failed in the last 5 minutes, the last from shop/web to db.shop: refused
"
        );
    }

    #[test]
    fn an_unreachable_ztunnel_fails_the_check() {
        let error = admin::Error {
            target: "http://a:1/config_dump".to_owned(),
            cause: "refused".to_owned(),
        };
        let findings = check_ztunnel("a:1", Err(error), &Scope::default(), NOW);
        assert!(!is_healthy(&findings));
        let report = json(&findings);
        assert_eq!(report["ok"], false);
        assert_eq!(report["findings"][0]["message"], findings[0].message);
        assert!(
            table(&findings).contains("FAIL  can't be queried: http://a:1/config_dump: refused")
        );
    }
}
