// SPDX-License-Identifier: Apache-2.0
//! An explanation as lines and as JSON. The worst path is shown in full.

use std::collections::BTreeSet;

use admin_api::cause::ObjectRef;
use admin_api::explain::Decision;
use admin_api::istiod::Finding;
use admin_api::ztunnel::{self, Hop, HopTarget, PolicyVerdict, Transport, WorkloadSummary};
use serde::Serialize;
use serde_json::{Value, json};

use super::excerpts::Excerpt;
use super::path::{Path, Step, Verdict};
use crate::json::extended;
use crate::output::escape;

pub(crate) struct Explanation {
    /// The source and the destination.
    pub(super) summary: ztunnel::Explanation,
    /// At least one. The first decides.
    pub(super) paths: Vec<Path>,
    pub(super) notes: Vec<String>,
    pub(super) excerpts: Vec<Excerpt>,
    pub(super) findings: Vec<Finding>,
}

#[derive(Serialize)]
pub(crate) struct Line {
    label: String,
    value: String,
    /// It belongs to the last line that is not.
    nested: bool,
}

#[derive(Default)]
struct Lines(Vec<Line>);

impl Lines {
    fn add(&mut self, label: impl ToString, value: impl ToString) {
        self.0.push(Line {
            label: label.to_string(),
            value: value.to_string(),
            nested: false,
        });
    }

    fn details(&mut self, label: &str, values: impl IntoIterator<Item = impl ToString>) {
        self.0.extend(values.into_iter().map(|value| Line {
            label: label.to_owned(),
            value: value.to_string(),
            nested: true,
        }));
    }

    fn hop(&mut self, number: usize, hop: &Hop) {
        let server = match (&hop.to, &hop.server) {
            (HopTarget::Gateway, _) => "east-west gateway".to_owned(),
            (HopTarget::Endpoint, Some(server)) => format!("endpoint {}", peer(server)),
            (HopTarget::Ingress, Some(server)) => {
                format!("ingress gateway {}", name_and_node(server))
            }
            // A waypoint is part of the mesh, although its traffic is not captured.
            (to, Some(server)) => format!("{to} {}", name_and_node(server)),
            (to, None) => to.to_string(),
        };
        let address = hop
            .address
            .strip_prefix("0.0.0.0:")
            .map_or(hop.address.clone(), |port| format!("port {port}"));
        self.add(
            format_args!("hop {number}"),
            format_args!("{} to {server} at {address}", hop.transport),
        );

        let encryption = match (&hop.transport, &hop.cipher) {
            (Transport::Plain, _) if hop.address.parse::<std::net::SocketAddr>().is_err() => {
                "none by the mesh, unless the name leads into it".to_owned()
            }
            (Transport::Plain, _) => "none by the mesh".to_owned(),
            (Transport::SameNode, _) => "none: the bytes stay inside one ztunnel".to_owned(),
            (Transport::Tls, _) => "TLS".to_owned(),
            (_, Some(cipher)) => format!("mutual TLS, {cipher}"),
            (other, None) => other.to_string(),
        };
        self.details("encryption", [encryption]);
        self.details(
            "as",
            [hop.client_identity.as_deref().unwrap_or("no identity")],
        );
        self.details("for", &hop.on_behalf_of);
        self.details("authority", &hop.authority);
        self.details("expects", &hop.expected);
    }

    fn decision(&mut self, decision: &Decision) {
        self.details("listener", &decision.listener);
        self.details("request", &decision.request);
        self.details(
            "evaluated",
            decision.policy_objects.iter().map(ObjectRef::policy_name),
        );
        self.details("ext_authz", &decision.authorizers);
        self.details(
            "dry run",
            decision.dry_run.as_deref().map(with_plain_rule_numbers),
        );
        self.details(
            "route",
            decision.route.as_deref().map(with_plain_rule_numbers),
        );
        self.details(
            "rule",
            decision
                .rules
                .iter()
                .map(|rule| with_plain_rule_numbers(rule)),
        );
        self.details("backend", &decision.destination);
        self.details("subset", &decision.subset);
        self.details("note", &decision.notes);
    }
}

impl Explanation {
    pub(super) fn new(summary: ztunnel::Explanation, paths: Vec<Path>) -> Self {
        let steps = paths.iter().flat_map(|path| &path.steps);
        // The client's own ztunnel is no hop, so its notes have no other place.
        let departures = steps.clone().filter(|step| step.hop.is_none());
        let of_client = departures.flat_map(|step| step.decision.notes.clone());
        let dry_runs = steps
            .flat_map(|step| &step.decision.policy_objects)
            .filter(|policy| policy.dry_run);
        let of_policies =
            dry_runs.map(|policy| format!("policy {} is in dry run", policy.policy_name()));
        let notes = BTreeSet::from_iter(of_client.chain(of_policies));

        let mut explanation = Self {
            notes: Vec::from_iter(notes),
            summary,
            paths,
            excerpts: Vec::new(),
            findings: Vec::new(),
        };
        explanation.sort_paths();
        explanation
    }

    /// Call it after a change of a verdict.
    pub(super) fn sort_paths(&mut self) {
        self.paths
            .sort_by_key(|path| (path.is_retried, path.verdict()));
    }

    pub(crate) fn verdict(&self) -> Verdict {
        self.paths[0].verdict()
    }

    /// The last line.
    pub(crate) fn result(&self) -> String {
        let result = outcome(self.paths[0].deciding_step());
        let taken = self.paths.iter().filter(|path| !path.is_retried);
        let same = taken
            .clone()
            .filter(|path| path.verdict() == self.verdict())
            .count();
        match taken.count() {
            all if all == same => result,
            all => format!("{result}, on {same} of {all} paths"),
        }
    }

    /// All but the last line.
    pub(crate) fn lines(&self) -> Vec<Line> {
        let ztunnel::Explanation {
            source,
            service,
            destination,
            protocol,
            ..
        } = &self.summary;
        let mut lines = Lines::default();
        lines.add("source", peer(source));
        let address = protocol.as_ref().map_or(destination.clone(), |protocol| {
            format!("{destination}/{protocol}")
        });
        lines.add(
            "destination",
            service
                .as_ref()
                .map_or(address.clone(), |service| format!("{service} at {address}")),
        );

        let steps = &self.paths[0].steps;
        for (number, (hop, step)) in (1..).zip(
            steps
                .iter()
                .filter_map(|step| Some((step.hop.as_ref()?, step))),
        ) {
            lines.hop(number, hop);
            lines.details("cluster", &step.cluster);
            lines.decision(&step.decision);
            lines.details("verdict", [outcome(step)]);
        }
        for path in &self.paths[1..] {
            let places = Vec::from_iter(
                path.steps
                    .iter()
                    .filter(|step| step.hop.is_some())
                    .map(Step::place),
            );
            let retry = if path.is_retried {
                "; the proxy then tries another endpoint"
            } else {
                ""
            };
            lines.add(
                "other path",
                format_args!(
                    "{}: {}{retry}",
                    places.join(" > "),
                    outcome(path.deciding_step())
                ),
            );
        }

        for excerpt in &self.excerpts {
            lines.add("object", &excerpt.object);
            lines.details("", &excerpt.fields);
        }

        // The proxy nearest to the destination knows the cause best.
        let failures = self.paths.iter().filter_map(|path| {
            path.steps
                .iter()
                .enumerate()
                .rfind(|(_, step)| step.last_failure.is_some())
        });
        if let Some((_, step)) = failures.max_by_key(|(depth, _)| *depth) {
            lines.add(
                "last failure",
                format_args!(
                    "at {}, {}",
                    step.place(),
                    with_plain_rule_numbers(step.last_failure.as_deref().unwrap_or_default())
                ),
            );
        }
        for note in &self.notes {
            lines.add("note", note);
        }
        for finding in &self.findings {
            lines.add("finding", finding);
            lines.details(
                "fix",
                (!finding.code.is_empty()).then(|| format!("{} [{}]", finding.fix, finding.code)),
            );
        }
        lines.0
    }

    pub(super) fn table(&self) -> String {
        let mut lines = Lines(self.lines());
        lines.add("result", self.result());
        let text = |Line {
                        label,
                        value,
                        nested,
                    }| {
            let indent = if nested { "  " } else { "" };
            format!("{:<12} {}\n", format!("{indent}{label}"), escape(&value))
        };
        lines.0.into_iter().map(text).collect()
    }

    /// The keys of the deciding path are also at the top level.
    pub(super) fn json(&self) -> Value {
        let all = json!({
            "paths": Vec::from_iter(self.paths.iter().map(path_json)),
            "notes": self.notes,
            "findings": Vec::from_iter(self.findings.iter().map(ToString::to_string)),
            "objects": self.excerpts,
            "findingDetails": self.findings,
        });
        extended(
            extended(json!(self.summary), path_json(&self.paths[0])),
            all,
        )
    }
}

fn path_json(path: &Path) -> Value {
    let hops = path.steps.iter().filter_map(|step| {
        let verdict = PolicyVerdict {
            allowed: step.verdict() == Verdict::Allowed,
            reason: step.reason(),
            cause: step.decision.cause.clone(),
            policies: step.decision.policies.clone(),
            policy_objects: step.decision.policy_objects.clone(),
        };
        let hop = Hop {
            verdict,
            ..step.hop.clone()?
        };
        Some(extended(
            json!(hop),
            json!({"cluster": step.cluster, "lastFailure": step.last_failure}),
        ))
    });
    let is_at_l7 = |step: &&Step| {
        step.hop
            .as_ref()
            .is_some_and(|hop| matches!(hop.to, HopTarget::Waypoint | HopTarget::Ingress))
    };
    let requests = path.steps.iter().filter(is_at_l7).map(|step| Decision {
        allowed: step.verdict() == Verdict::Allowed,
        ..step.decision.clone()
    });
    json!({
        "allowed": path.verdict() == Verdict::Allowed,
        "verdict": path.verdict(),
        "why": path.deciding_step().reason(),
        "cause": Some(&path.deciding_step().decision.cause).filter(|cause| !cause.is_absent() && path.verdict() != Verdict::Unknown),
        "status": path.steps.last().and_then(|step| step.decision.status),
        "retried": path.is_retried,
        "hops": Vec::from_iter(hops),
        "requests": Vec::from_iter(requests),
    })
}

fn outcome(step: &Step) -> String {
    let reason = with_plain_rule_numbers(&step.decision.cause.describe(&step.reason()));
    let status = step
        .decision
        .status
        .map(|status| format!(" (status {status})"))
        .unwrap_or_default();
    match step.verdict() {
        Verdict::NotAllowed => format!("NOT ALLOWED: {reason}{status}"),
        Verdict::Unknown => format!("NOT CHECKED: {reason}"),
        Verdict::Allowed if reason.starts_with("allowed") => format!("{reason}{status}"),
        Verdict::Allowed => format!("allowed: {reason}{status}"),
    }
}

/// Rewrites ztunnel's `rule[0]` and a route's `rule #0` as `rule 0`.
fn with_plain_rule_numbers(reason: &str) -> String {
    let reason = reason.replace(" rule #", " rule ");
    let mut parts = reason.split(" rule[");
    let start = parts.next().unwrap_or_default().to_owned();
    parts.fold(start, |text, part| {
        text + " rule " + &part.replacen(']', "", 1)
    })
}

fn name_and_node(peer: &WorkloadSummary) -> String {
    match &*peer.node {
        "" => peer.workload.clone(),
        node => format!("{} on {node}", peer.workload),
    }
}

fn peer(peer: &WorkloadSummary) -> String {
    let membership = if peer.in_mesh { "in" } else { "not in" };
    format!("{}, {membership} the mesh", name_and_node(peer))
}

#[cfg(test)]
pub(super) mod tests {
    use admin_api::cause::{Cause, Code};

    use super::*;
    use crate::json::typed;

    /// From front/web to the Service shop/db, with a path to another pod for each decision.
    pub(crate) fn explanation(decisions: Vec<Decision>) -> Explanation {
        let paths = (1..).zip(decisions).map(|(number, decision)| {
            let hop = typed(json!({
                "transport": "hbone", "to": "endpoint", "clientIdentity": "spiffe://c/ns/front/sa/web", "cipher": "AES",
                "server": {"workload": format!("shop/db-{number}"), "inMesh": true}, "address": "10.0.0.2:15008",
            }));
            Path::default().after(Step { hop, decision, ..Step::default() })
        });
        let summary = json!({"source": {"workload": "front/web", "node": "a", "inMesh": true}, "service": "shop/db.shop.svc", "destination": "10.96.0.2:5432"});
        Explanation::new(typed(summary), paths.collect())
    }

    #[test]
    fn the_failing_path_is_shown_in_full() {
        assert_eq!(
            explanation(vec![
                Decision::allowing("allowed by policy shop/a rule[12]"),
                Decision::refusing(Code::Denied, "denied\nresult")
            ])
            .table(),
            r"source       front/web on a, in the mesh
destination  shop/db.shop.svc at 10.96.0.2:5432
hop 1        hbone to endpoint shop/db-2, in the mesh at 10.0.0.2:15008
  encryption mutual TLS, AES
  as         spiffe://c/ns/front/sa/web
  verdict    NOT ALLOWED: denied\u000aresult
other path   shop/db-1: allowed by policy shop/a rule 12
result       NOT ALLOWED: denied\u000aresult, on 1 of 2 paths
"
        );
    }

    #[test]
    fn the_table_names_the_users_object_and_the_json_keeps_the_proxys_text() {
        const TEXT: &str = "denied by policy istio-system/istio_converted_static_strict rule[0]";
        let object = ObjectRef::new("PeerAuthentication", "shop/default");
        let denied = explanation(vec![Decision {
            policies: vec!["istio-system/istio_converted_static_strict".to_owned()],
            policy_objects: vec![object.clone()],
            ..Decision::refusing(Cause::new(Code::PlaintextRefused, [object]), TEXT)
        }]);

        assert!(denied.result().contains("PeerAuthentication shop/default"));
        assert!(!denied.table().contains("istio_converted"));
        assert_eq!(denied.json()["why"], TEXT);
        assert_eq!(denied.json()["cause"]["code"], "PlaintextRefused");
    }

    #[test]
    fn no_output_calls_an_unchecked_hop_allowed() {
        let unchecked = explanation(vec![Decision::unknown("a plugin")]);
        assert!(!unchecked.table().contains("allowed"));
        assert!(!unchecked.json().to_string().contains(r#""allowed":true"#));
    }
}
