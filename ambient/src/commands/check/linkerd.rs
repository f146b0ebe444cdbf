// SPDX-License-Identifier: Apache-2.0
//! Checks Linkerd's trust anchors, issuer and settings, from the replicas' `/debug/ca` and `/debug/linkerd`. No I/O.

use admin_api::istiod::Linkerd;
use admin_api::istiod::ca::{CaReport, CertificateReport, LinkerdReport};
use time::{Duration, OffsetDateTime};

use super::{Finding, Level};
use crate::client::ztunnels::QueryResult;
use crate::commands::ps::rfc3339;

/// As in `linkerd check`.
const EXPIRY_WARNING_DAYS: i64 = 60;
/// The key types that Linkerd's own tools accept.
const ISSUER_KEYS: &[&str] = &["ECDSA P-256"];
const ANCHOR_KEYS: &[&str] = &["ECDSA P-256", "RSA 2048", "RSA 4096"];
const MAX_LISTED_PODS: usize = 5;

/// Returns nothing while Linkerd support is off. What several replicas report is listed once.
pub(crate) fn trust(replicas: &[QueryResult<CaReport>], now: OffsetDateTime) -> Vec<Finding> {
    let pages = replicas
        .iter()
        .filter_map(|replica| replica.result.as_ref().ok());
    let mut findings = Vec::new();
    for ca in pages {
        let Some(linkerd) = &ca.linkerd else {
            continue;
        };

        let mut results = Vec::new();
        for anchor in &linkerd.anchors {
            results.extend(certificate("trust anchor", anchor, ANCHOR_KEYS, now));
        }
        let issuer = linkerd.issuer.clone().unwrap_or_default();
        results.extend(certificate("issuer", &issuer, ISSUER_KEYS, now));
        results.push(match &ca.problem {
            Some(problem) => (
                Level::Failure,
                format!("the configured issuer and trust anchors are not usable: {problem}"),
            ),
            None => (
                Level::Ok,
                "the issuer is signed under a trust anchor".to_owned(),
            ),
        });
        results.push(sidecars(linkerd));
        for (level, message) in results {
            let finding = Finding::new("linkerd identity", level, message);
            if !findings.contains(&finding) {
                findings.push(finding);
            }
        }
    }
    findings
}

/// What several replicas report is listed once.
pub(crate) fn settings(replicas: &[QueryResult<Linkerd>]) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut add = |level, message: String| {
        let finding = Finding::new("linkerd settings", level, message);
        if !findings.contains(&finding) {
            findings.push(finding);
        }
    };

    for page in replicas
        .iter()
        .filter_map(|replica| replica.result.as_ref().ok())
    {
        for problem in &page.problems {
            add(Level::Failure, problem.clone());
        }
        if page.problems.is_empty() && !page.default_policy.is_empty() {
            add(
                Level::Ok,
                format!(
                    "ports without a Server have the policy {}",
                    page.default_policy
                ),
            );
        }
        if page.preserves_requests == Some(false) {
            add(Level::Warning, "waypoints change the requests of sidecars: set LINKERD_PRESERVE_REQUESTS=true once all waypoints are upgraded".to_owned());
        }
    }
    findings
}

fn certificate(
    role: &str,
    certificate: &CertificateReport,
    keys: &[&str],
    now: OffsetDateTime,
) -> Vec<(Level, String)> {
    let CertificateReport {
        subject,
        not_before,
        not_after,
        key,
    } = certificate;
    // Timestamps of this form sort as text.
    let [now, soon] = [now, now + Duration::days(EXPIRY_WARNING_DAYS)].map(rfc3339);
    let (level, validity) = if *not_after <= now {
        (Level::Failure, format!("expired at {not_after}"))
    } else if now < *not_before {
        (Level::Failure, format!("is not valid before {not_before}"))
    } else if *not_after <= soon {
        (
            Level::Warning,
            format!("expires within {EXPIRY_WARNING_DAYS} days, at {not_after}"),
        )
    } else {
        (Level::Ok, format!("is valid until {not_after}"))
    };
    let mut results = vec![(level, format!("{role} {subject:?} {validity}"))];
    if !keys.contains(&key.as_str()) {
        let keys = keys.join(", ");
        results.push((
            Level::Warning,
            format!("{role} {subject:?} has a key of type {key}; Linkerd supports {keys}"),
        ));
    }
    results
}

fn sidecars(linkerd: &LinkerdReport) -> (Level, String) {
    let count = linkerd.sidecars_with_other_roots;
    if count == 0 {
        return (
            Level::Ok,
            "no sidecar was injected with other trust anchors".to_owned(),
        );
    }
    let pods = linkerd.pods_to_restart.iter().take(MAX_LISTED_PODS);
    let pods = pods.cloned().collect::<Vec<_>>().join(", ");
    (
        Level::Warning,
        format!(
            "{count} sidecar(s) were injected with other trust anchors: replace their pods, such as {pods}"
        ),
    )
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};
    use time::macros::datetime;

    use super::*;
    use crate::commands::check::table;
    use crate::commands::check::tests::{no_response, response};

    const NOW: OffsetDateTime = datetime!(2026-01-01 00:00 UTC);

    fn healthy() -> Value {
        let certificate = |subject, key| json!({"subject": subject, "key": key, "notBefore": "2025-01-01T00:00:00Z", "notAfter": "2026-03-02T00:00:01Z"});
        json!({"problem": null, "linkerd": {
            "issuer": certificate("CN=i", "ECDSA P-256"), "anchors": [certificate("CN=r", "RSA 4096")],
            "sidecarsWithOtherRoots": 0, "podsToRestart": ["shop/web"],
        }})
    }

    #[test]
    fn healthy_replicas_are_reported_once_and_only_with_linkerd_support() {
        let findings = trust(
            &[response(healthy()), no_response(), response(healthy())],
            NOW,
        );
        let levels: Vec<_> = findings.iter().map(|finding| finding.level).collect();
        assert_eq!(levels, [Level::Ok; 4]);
        assert_eq!(trust(&[response(json!({"problem": "p"}))], NOW), []);
    }

    #[test]
    fn each_fault_of_the_anchors_or_the_issuer_is_reported() {
        #[rustfmt::skip]
        let cases = [
            ("/linkerd/issuer/notAfter", json!("2025-12-31T00:00:00Z"), "FAIL  issuer \"CN=i\" expired at 2025"),
            ("/linkerd/issuer/notAfter", json!("2026-03-01T23:59:59Z"), "warn  issuer \"CN=i\" expires within 60 days"),
            ("/linkerd/issuer/key", json!("RSA 2048"), "warn  issuer \"CN=i\" has a key of type RSA 2048"),
            ("/linkerd/anchors/0/notAfter", json!("2025-12-31T00:00:00Z"), "FAIL  trust anchor \"CN=r\" expired"),
            ("/linkerd/anchors/0/notBefore", json!("2026-01-02T00:00:00Z"), "FAIL  trust anchor \"CN=r\" is not valid"),
            ("/linkerd/anchors/0/key", json!("ECDSA P-384"), "warn  trust anchor \"CN=r\" has a key of type"),
            ("/problem", json!("why"), "FAIL  the configured issuer and trust anchors are not usable: why"),
            ("/linkerd/sidecarsWithOtherRoots", json!(1), "replace their pods, such as shop/web"),
        ];
        for (pointer, value, line) in cases {
            let mut ca = healthy();
            *ca.pointer_mut(pointer).unwrap() = value;
            let output = table(&trust(&[response(ca)], NOW));
            assert!(output.contains(line), "{line} is not in {output}");
        }
    }
}
