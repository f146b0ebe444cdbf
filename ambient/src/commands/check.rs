// SPDX-License-Identifier: Apache-2.0
//! Health checks for `ambient check`. Pure. This module checks a ztunnel's config dump, [`install`] the installed
//! components, [`nodes`] preflight reports and versions, [`control_plane`] the CA and xDS sync status, and
//! [`linkerd`] Linkerd's trust anchors and issuer.

mod command;
mod control_plane;
mod install;
mod linkerd;
mod nodes;

use std::fmt::Write as _;

pub(crate) use admin_api::preflight::Level;
use admin_api::ztunnel::Failure;
use serde_json::{Value, json};
use time::OffsetDateTime;

pub(crate) use self::command::{findings, render, run};
use crate::client::admin;
use crate::client::response::ConfigDump;
use crate::commands::ps::rfc3339;

#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Finding {
    pub(crate) category: String,
    pub(crate) level: Level,
    pub(crate) message: String,
}

impl Finding {
    pub(crate) fn new(category: &str, level: Level, message: String) -> Self {
        Self {
            category: category.to_owned(),
            level,
            message,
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
    now: OffsetDateTime,
) -> Vec<Finding> {
    let finding = |level, message: String| Finding {
        category: format!("ztunnel {ztunnel}"),
        level,
        message,
    };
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

    let failures = &state.recent_failures;
    if let Some(last) = failures.iter().max_by_key(|entry| entry.unix_milliseconds) {
        let Failure {
            src, dst, reason, ..
        } = last;
        let count = failures.len();
        findings.push(finding(
            Level::Warning,
            format!("{count} connections failed recently, the last from {src} to {dst}: {reason}"),
        ));
    }
    findings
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
        let _written = writeln!(lines, "  {mark}  {}", finding.message);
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
        json!({"category": finding.category, "level": level, "message": finding.message, "says": finding.message})
    };
    // `says` and `works` are the released names of `message` and `ok`.
    let ok = is_healthy(findings);
    json!({"ok": ok, "works": ok, "findings": findings.iter().map(to_json).collect::<Vec<_>>()})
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
            "version": {"version": "0.1.0"},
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
        let findings = check_ztunnel("a:1", response(dump).result, NOW);
        let found = findings
            .iter()
            .find(|finding| finding.message.contains(message));
        let found = found.unwrap_or_else(|| panic!("{message} is not in {findings:?}"));
        assert_eq!(found.level, level);
        assert_eq!(is_healthy(&findings), level < Level::Failure);
    }

    #[test]
    fn each_problem_in_a_dump_is_reported() {
        let good = check_ztunnel("a:1", response(dump()).result, NOW);
        assert!(
            good.iter().all(|finding| finding.level == Level::Ok),
            "{good:?}"
        );
        assert!(table(&good).starts_with("ztunnel a:1\n  ok    responds, version 0.1.0\n"));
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
        let failures = json!([
            {"unixMilliseconds": 2, "src": "1.1.1.1:1", "dst": "2.2.2.2:2", "reason": "denied"},
            {"unixMilliseconds": 1, "src": "3.3.3.3:3", "dst": "4.4.4.4:4", "reason": "older"},
        ]);
        check(
            "/refusals",
            failures,
            Level::Warning,
            "2 connections failed recently, the last from 1.1.1.1:1 to 2.2.2.2:2: denied",
        );
    }

    #[test]
    fn an_unreachable_ztunnel_fails_the_check() {
        let error = admin::Error {
            target: "http://a:1/config_dump".to_owned(),
            cause: "refused".to_owned(),
        };
        let findings = check_ztunnel("a:1", Err(error), NOW);
        assert!(!is_healthy(&findings));
        let report = json(&findings);
        assert_eq!([&report["ok"], &report["works"]], [false, false]);
        assert_eq!(report["findings"][0]["message"], findings[0].message);
        assert_eq!(report["findings"][0]["says"], findings[0].message);
        assert!(
            table(&findings).contains("FAIL  can't be queried: http://a:1/config_dump: refused")
        );
    }
}
