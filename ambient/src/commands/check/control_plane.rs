// SPDX-License-Identifier: Apache-2.0
//! Control plane checks: CA status, configuration errors and xDS sync status, from the replicas' debug pages. No I/O.

use std::collections::BTreeMap;

use admin_api::istiod::ca::CaReport;
use admin_api::istiod::{Problems, Stream, Streams};

use super::{Finding, Level};
use crate::client::response::is_unreadable;
use crate::client::ztunnels::QueryResult;
use crate::commands::Scope;

/// Checks each replica's `/debug/ca`.
pub(crate) fn ca_status(replicas: &[QueryResult<CaReport>]) -> Vec<Finding> {
    let check = |QueryResult { target, result }: &QueryResult<CaReport>| {
        let (level, message) = match result {
            Err(error) => (Level::Warning, format!("can't be queried: {error}")),
            Ok(ca) if ca.external => external_signer(ca),
            Ok(ca) => match (ca.can_sign, &ca.problem, &ca.revocation.problem) {
                (true, None, None) => (Level::Ok, format!("signs until {}", ca.signer.not_after)),
                (true, None, Some(problem)) => (Level::Warning, format!("signs, but: {problem}")),
                // Only this process has the previous CA, so a restart would lose it.
                (true, Some(problem), _) => (
                    Level::Failure,
                    format!(
                        "signs with the previous CA, because the configured one cannot be used: {problem}"
                    ),
                ),
                (false, problem, _) => (
                    Level::Failure,
                    format!("cannot sign: {}", problem.as_deref().unwrap_or_default()),
                ),
            },
        };
        Finding::new("authority", level, format!("{target} {message}"))
    };
    replicas.iter().map(check).collect()
}

/// An outage fails the check although traffic continues, because a new identity gets no certificate.
fn external_signer(ca: &CaReport) -> (Level, String) {
    let signer = format!("uses the external signer {}", ca.location);
    match &ca.problem {
        Some(problem) => (Level::Failure, format!("{signer}, but {problem}")),
        None if ca.can_sign => (Level::Ok, signer),
        None => (
            Level::Failure,
            format!("{signer}, and has no certificate from it yet"),
        ),
    }
}

/// Reports `/debug/problems` of the first replica that responds, since all replicas watch the same objects.
pub(crate) fn configuration(replicas: &[QueryResult<Problems>], scope: &Scope) -> Vec<Finding> {
    let finding = |level, message| Finding::new("configuration", level, message);
    let pages = replicas.iter().flat_map(|replica| &replica.result);
    let Some(problems) = pages.clone().next() else {
        // The other checks report a replica that does not respond.
        let errors = replicas
            .iter()
            .filter_map(|replica| replica.result.as_ref().err());
        let errors = errors.filter(|error| is_unreadable(error));
        return errors
            .map(|error| finding(Level::Warning, error.to_string()))
            .collect();
    };
    let mut messages = problems.source.clone();

    // Each replica only knows its own xDS clients.
    let clients: BTreeMap<_, _> = pages.clone().flat_map(|page| &page.clients).collect();
    for (client, reason) in clients {
        messages.push(format!("client {client}: {reason}"));
    }

    let inputs = pages.flat_map(|page| &page.unknown);
    let inputs: BTreeMap<_, _> = inputs
        .map(|input| ((&input.kind, &input.name), input))
        .collect();
    for input in inputs.into_values() {
        messages.push(format!(
            "{} {} has been unreadable for {} s, and proxies keep what they have of it: {}",
            input.kind, input.name, input.age_seconds, input.error
        ));
    }

    let mut findings = Vec::from_iter(
        messages
            .into_iter()
            .map(|message| finding(Level::Warning, message)),
    );
    for found in problems
        .findings
        .iter()
        .filter(|found| !found.is_info() && scope.contains(found.namespace()))
    {
        // A mistake in an object concerns only its owner.
        let (level, message) = match &found.node {
            Some(node) => (Level::Failure, format!("{found} (node {node})")),
            None => (Level::Warning, found.to_string()),
        };
        findings.push(Finding {
            details: Some(found.clone()),
            ..finding(level, message)
        });
    }
    if findings.is_empty() {
        findings.push(finding(Level::Ok, "no configuration errors".to_owned()));
    }
    findings
}

/// Checks each replica's `/debug/connections`. A ztunnel that has lost the control plane still looks healthy on its
/// own, so each pod in `ztunnels` must have an xDS stream.
pub(crate) fn sync(replicas: &[QueryResult<Streams>], ztunnels: &[String]) -> Vec<Finding> {
    let finding = |level, message| Finding::new("sync", level, message);
    let mut findings = Vec::new();
    let mut streams: Vec<&Stream> = Vec::new();
    let mut missing_level = Level::Failure;
    for QueryResult { target, result } in replicas {
        match result {
            Ok(open) => streams.extend(open.values()),
            Err(error) => {
                // A missing ztunnel may be connected to this replica.
                missing_level = Level::Warning;
                findings.push(finding(
                    Level::Warning,
                    format!("{target} can't be queried: {error}"),
                ));
            }
        }
    }
    for pod in ztunnels {
        if !streams
            .iter()
            .any(|stream| stream.client().starts_with(&format!("{pod}.")))
        {
            findings.push(finding(
                missing_level,
                format!(
                    "{pod} is connected to no replica that responds: check its log for xds errors"
                ),
            ));
        }
    }
    for stream in &streams {
        let client = stream.client();
        for (kind, state) in &stream.types {
            if let Some(reason) = &state.rejected {
                findings.push(finding(
                    Level::Failure,
                    format!("{client} rejects {kind}: {reason}"),
                ));
            }
        }
        if let Some(kind) = stream.in_flight.first() {
            findings.push(finding(
                Level::Warning,
                format!("{client} has not yet acknowledged {kind}"),
            ));
        }
    }
    if findings.is_empty() && !streams.is_empty() {
        findings.push(finding(
            Level::Ok,
            format!(
                "{} proxies have accepted their configuration",
                streams.len()
            ),
        ));
    }
    findings
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::response::Response as _;
    use crate::commands::check::table;
    use crate::commands::check::tests::{no_response, response};

    #[test]
    fn a_disconnected_stale_or_nacking_proxy_is_reported() {
        let replica = |rejected: Option<&str>, unacked: &[&str]| {
            response(json!({"1": {
                "node": "ztunnel~10.0.0.1~z-10.system~system.svc.cluster.local",
                "types": {"address": {"rejected": rejected}}, "unanswered": unacked,
            }}))
        };
        for (replicas, pod, line) in [
            (
                vec![response(json!({})), replica(None, &[])],
                "z-10",
                "ok    1 proxies have accepted",
            ),
            (
                vec![replica(None, &[])],
                "z-1",
                "FAIL  z-1 is connected to no",
            ),
            (vec![], "z-1", "FAIL  z-1 is connected to no"),
            (vec![no_response()], "z-1", "warn  z-1 is connected to no"),
            (
                vec![replica(Some("why"), &[])],
                "z-10",
                "FAIL  z-10.system rejects address: why",
            ),
            (
                vec![replica(None, &["address"])],
                "z-10",
                "warn  z-10.system has not yet",
            ),
        ] {
            let output = table(&sync(&replicas, &[pod.to_owned()]));
            assert!(output.contains(line), "{line} is not in {output}");
        }
    }

    #[test]
    fn an_outage_of_an_external_signer_is_named() {
        let report = json!({"external": true, "place": "csr:443", "signs": true, "problem": "it is unreachable"});
        let findings = ca_status(&[response(report)]);
        assert_eq!(findings[0].level, Level::Failure);
        assert!(table(&findings).contains("external signer csr:443, but it is unreachable"));
    }

    #[test]
    fn an_invalid_revocation_list_is_a_warning() {
        let report = json!({"signs": true, "revocation": {"problem": "p"}});
        assert_eq!(ca_status(&[response(report)])[0].level, Level::Warning);
    }

    #[test]
    fn an_unusable_ca_fails_the_check() {
        let ca = |signs: bool, problem: Option<&str>| {
            response(json!({"signs": signs, "problem": problem}))
        };
        let findings = ca_status(&[
            ca(true, None),
            ca(true, Some("p")),
            ca(false, Some("p")),
            no_response(),
        ]);
        let levels: Vec<_> = findings.iter().map(|finding| finding.level).collect();
        assert_eq!(
            levels,
            [Level::Ok, Level::Failure, Level::Failure, Level::Warning]
        );
    }

    #[test]
    fn problems_are_reported_once_with_their_objects() {
        let replica = || {
            response(json!({"source": ["s"], "clients": {"c": "r"},
                       "findings": [{"object": "Service a/b", "message": "p", "code": "C", "severity": "error", "fix": "f"}],
                       "unknown": [{"kind": "Secret", "name": "a/k", "ageSeconds": 9, "error": "e"}]}))
        };
        let output = table(&configuration(
            &[no_response(), replica(), replica()],
            &Scope::default(),
        ));
        assert_eq!(
            output,
            "configuration\n  warn  s\n  warn  client c: r\n  \
             warn  Secret a/k has been unreadable for 9 s, and proxies keep what they have of it: e\n  warn  Service a/b: p\n        error C. Fix: f\n"
        );
    }

    #[test]
    fn only_a_nodes_fault_fails_the_configuration_check() {
        let problems = json!({"findings": [
            {"object": "Pod a/b", "code": "Unprotected", "severity": "warning", "node": "n"},
            {"object": "HTTPRoute a/b", "code": "InvalidField", "severity": "error"},
        ]});
        let findings = configuration(&[response(problems)], &Scope::default());
        assert_eq!(
            Vec::from_iter(findings.iter().map(|finding| finding.level)),
            [Level::Failure, Level::Warning]
        );
    }

    #[test]
    fn an_unreadable_list_of_problems_is_reported() {
        let unreadable = QueryResult {
            target: "a".to_owned(),
            result: Problems::read(&json!({"source": 7}), || "page".to_owned()),
        };
        let output = table(&configuration(
            &[no_response(), unreadable],
            &Scope::default(),
        ));
        assert!(
            output.contains("warn  page: cannot read the response of istiod-lite: source: "),
            "{output}"
        );
    }
}
