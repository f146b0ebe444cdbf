// SPDX-License-Identifier: Apache-2.0
//! Node checks: each node's preflight report, and version skew among the mesh's pods. No I/O.

use std::collections::BTreeMap;

use admin_api::preflight::Report;

use super::{Finding, Level};
use crate::client::ztunnels::{Pod, QueryResult};

/// The command to run in a node agent's pod.
pub(crate) const PREFLIGHT: [&str; 5] = [
    "/redirect",
    "preflight",
    "--host-root=/host",
    "--in-cluster",
    "--output=json",
];

pub(crate) fn preflight(QueryResult { target, result }: &QueryResult<Report>) -> Vec<Finding> {
    let finding = |level, message| Finding::new(&format!("preflight {target}"), level, message);
    let report = match result {
        Ok(report) => report,
        // The user may lack `pods/exec`, and Istio's agent has no preflight.
        Err(error) => return vec![finding(Level::Warning, format!("can't be run: {error}"))],
    };
    let findings = report.findings.iter().map(|entry| {
        let change = entry
            .change
            .as_ref()
            .map(|change| format!("; change: {change}"));
        let message = format!(
            "{}: {}{}",
            entry.check,
            entry.says,
            change.unwrap_or_default()
        );
        finding(entry.level, message)
    });
    findings.collect()
}

/// Compares image tags. An image referenced only by digest is skipped.
pub(crate) fn versions<'p>(pods: impl IntoIterator<Item = &'p Pod>) -> Vec<Finding> {
    let mut by_tag: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
    for pod in pods {
        let name = pod.image.split('@').next().unwrap_or_default();
        if let Some((_, tag)) = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
            by_tag.entry(tag).or_default().push(pod);
        }
    }
    let findings = by_tag.iter().map(|(tag, pods)| {
        let message = format!("{} pods run {tag}", pods.len());
        match by_tag.len() {
            1 => Finding::new("versions", Level::Ok, message),
            _ => Finding::new(
                "versions",
                Level::Warning,
                format!("{message}, such as {}", pods[0].name),
            ),
        }
    });
    findings.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::commands::check::table;
    use crate::commands::check::tests::{no_response, response};

    #[test]
    fn a_nodes_findings_keep_their_level_and_the_setting_to_change() {
        let report = json!({"findings": [
            {"check": "DNS", "level": "ok", "says": "fine"},
            {"check": "Cilium", "level": "failure", "says": "renames", "change": "x=false"},
        ]});
        let expected = "preflight a\n  ok    DNS: fine\n  FAIL  Cilium: renames; change: x=false\n";
        assert_eq!(table(&preflight(&response(report))), expected);
        assert_eq!(preflight(&no_response())[0].level, Level::Warning);
    }

    #[test]
    fn several_versions_are_a_warning() {
        let output = |images: [&str; 3]| {
            table(&versions(&images.map(|image| Pod {
                name: "p".into(),
                image: image.into(),
                ..Pod::default()
            })))
        };
        let same = output(["a:1", "r:5000/b:1@sha256:0", "r:5000/c@sha256:0"]);
        assert_eq!(same, "versions\n  ok    2 pods run 1\n");
        assert!(output(["a:1", "b:1", "c:2"]).contains("warn  1 pods run 2, such as p"));
    }
}
