// SPDX-License-Identifier: Apache-2.0
//! Pure: what the preflight of a node has found, and whether all of the mesh's pods run one version.

use std::collections::BTreeMap;

use super::{Finding, Level};
use crate::ps::{items, text};
use crate::ztunnels::{Answer, Pod};

/// What is run in an agent's pod.
pub(crate) const PREFLIGHT: [&str; 5] = [
    "/redirect",
    "preflight",
    "--host-root=/host",
    "--in-cluster",
    "--output=json",
];

pub(crate) fn preflight(Answer { who, said }: &Answer) -> Vec<Finding> {
    let finding = |level, says| Finding::new(&format!("preflight {who}"), level, says);
    let report = match said {
        Ok(report) => report,
        // Not everybody may exec there, and Istio's agent has no preflight.
        Err(error) => return vec![finding(Level::Warning, format!("can't be run: {error}"))],
    };
    let found = items(report, "findings").into_iter().map(|one| {
        let level = match one["level"].as_str() {
            Some("ok") => Level::Ok,
            Some("failure") => Level::Failure,
            _ => Level::Warning,
        };
        let change = one["change"]
            .as_str()
            .map(|change| format!("; change: {change}"));
        let (check, says) = (text(&one["check"]), text(&one["says"]));
        finding(
            level,
            format!("{check}: {says}{}", change.unwrap_or_default()),
        )
    });
    found.collect()
}

/// By the tags of their images; an image that is named by its digest alone tells no version.
pub(crate) fn versions<'p>(pods: impl IntoIterator<Item = &'p Pod>) -> Vec<Finding> {
    let mut by_tag: BTreeMap<&str, Vec<&Pod>> = BTreeMap::new();
    for pod in pods {
        let name = pod.image.split('@').next().unwrap_or_default();
        if let Some((_, tag)) = name.rsplit_once(':').filter(|(_, tag)| !tag.contains('/')) {
            by_tag.entry(tag).or_default().push(pod);
        }
    }
    let told = by_tag.iter().map(|(tag, pods)| {
        let says = format!("{} pods run {tag}", pods.len());
        match by_tag.len() {
            1 => Finding::new("versions", Level::Ok, says),
            _ => Finding::new(
                "versions",
                Level::Warning,
                format!("{says}, such as {}", pods[0].name),
            ),
        }
    });
    told.collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::check::table;
    use crate::check::tests::{answer, silence};

    #[test]
    fn a_nodes_findings_keep_their_level_and_the_setting_to_change() {
        let report = json!({"findings": [
            {"check": "DNS", "level": "ok", "says": "fine"},
            {"check": "Cilium", "level": "failure", "says": "renames", "change": "x=false"},
        ]});
        let told = "preflight a\n  ok    DNS: fine\n  FAIL  Cilium: renames; change: x=false\n";
        assert_eq!(table(&preflight(&answer(report))), told);
        assert_eq!(preflight(&silence())[0].level, Level::Warning);
    }

    #[test]
    fn several_versions_are_a_warning() {
        let told = |images: [&str; 3]| {
            table(&versions(&images.map(|image| Pod {
                name: "p".into(),
                image: image.into(),
                ..Pod::default()
            })))
        };
        let same = told(["a:1", "r:5000/b:1@sha256:0", "r:5000/c@sha256:0"]);
        assert_eq!(same, "versions\n  ok    2 pods run 1\n");
        assert!(told(["a:1", "b:1", "c:2"]).contains("warn  1 pods run 2, such as p"));
    }
}
