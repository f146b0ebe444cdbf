// SPDX-License-Identifier: Apache-2.0
//! Pure: does the control plane sign, can it use what it was given, and have the proxies taken what it sent; by the debug
//! pages of its replicas.

use serde_json::Value;

use super::{Finding, Level};
use crate::ps::{items, text};
use crate::ztunnels::Answer;

/// By each replica's `/debug/ca`.
pub(crate) fn authority(replicas: &[Answer]) -> Vec<Finding> {
    let judge = |Answer { who, said }: &Answer| {
        let (level, says) = match said {
            Err(error) => (Level::Warning, format!("can't be asked: {error}")),
            Ok(ca) => match (ca["signs"] == true, ca["problem"].as_str()) {
                (true, None) => (
                    Level::Ok,
                    format!("signs until {}", text(&ca["signer"]["notAfter"])),
                ),
                (true, Some(problem)) => (Level::Warning, format!("signs, but: {problem}")),
                (false, _) => (
                    Level::Failure,
                    format!("signs nothing: {}", text(&ca["problem"])),
                ),
            },
        };
        Finding::new("authority", level, format!("{who} {says}"))
    };
    replicas.iter().map(judge).collect()
}

/// By `/debug/problems` of the first replica that answers: all read the same objects.
pub(crate) fn configuration(replicas: &[Answer]) -> Vec<Finding> {
    let finding = |level, says| Finding::new("configuration", level, says);
    let Some(problems) = replicas.iter().find_map(|one| one.said.as_ref().ok()) else {
        return Vec::new();
    };
    let mut said: Vec<String> = items(problems, "source").into_iter().map(text).collect();
    for (object, list) in problems["objects"].as_object().into_iter().flatten() {
        let list = list.as_array().into_iter().flatten();
        said.extend(list.map(|problem| format!("{object}: {}", text(problem))));
    }
    // Each replica knows only the clients that came to it.
    let pages = replicas.iter().filter_map(|one| one.said.as_ref().ok());
    let clients = pages
        .filter_map(|page| page["clients"].as_object())
        .flatten();
    let clients: std::collections::BTreeMap<_, _> = clients.collect();
    said.extend(
        clients
            .iter()
            .map(|(client, reason)| format!("client {client}: {}", text(reason))),
    );
    if said.is_empty() {
        return vec![finding(
            Level::Ok,
            "every object can be used as it is written".to_owned(),
        )];
    }
    said.into_iter()
        .map(|says| finding(Level::Warning, says))
        .collect()
}

/// By each replica's `/debug/connections`. A ztunnel that has lost the control plane looks sound by itself, so each of
/// these pods is looked for.
pub(crate) fn sync(replicas: &[Answer], ztunnels: &[String]) -> Vec<Finding> {
    let finding = |level, says| Finding::new("sync", level, says);
    let mut findings = Vec::new();
    let mut streams: Vec<&Value> = Vec::new();
    let mut if_missing = Level::Failure;
    for Answer { who, said } in replicas {
        match said {
            Ok(open) => streams.extend(open.as_object().into_iter().flat_map(|open| open.values())),
            Err(error) => {
                // It may be connected to this one.
                if_missing = Level::Warning;
                findings.push(finding(
                    Level::Warning,
                    format!("{who} can't be asked: {error}"),
                ));
            }
        }
    }
    for pod in ztunnels {
        if !streams
            .iter()
            .any(|stream| client(stream).starts_with(&format!("{pod}.")))
        {
            findings.push(finding(
                if_missing,
                format!("{pod} is connected to no replica that answers: see its log for xds"),
            ));
        }
    }
    for stream in &streams {
        let client = client(stream);
        for (kind, state) in stream["types"].as_object().into_iter().flatten() {
            if let Some(why) = state["rejected"].as_str() {
                findings.push(finding(
                    Level::Failure,
                    format!("{client} rejects {kind}: {why}"),
                ));
            }
        }
        if let Some(kind) = items(stream, "unanswered").first() {
            findings.push(finding(
                Level::Warning,
                format!("{client} has not yet acknowledged {}", text(kind)),
            ));
        }
    }
    if findings.is_empty() && !streams.is_empty() {
        findings.push(finding(
            Level::Ok,
            format!(
                "{} proxies have accepted all that they were sent",
                streams.len()
            ),
        ));
    }
    findings
}

/// POD.NAMESPACE, of a node id `KIND~ADDRESS~POD.NAMESPACE~DOMAIN`.
fn client(stream: &Value) -> &str {
    let id = stream["node"].as_str().unwrap_or_default();
    id.split('~').nth(2).unwrap_or(id)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::check::table;
    use crate::check::tests::{answer, silence};

    #[test]
    fn a_proxy_that_is_away_behind_or_rejecting_is_named() {
        let replica = |rejected: Option<&str>, unanswered: &[&str]| {
            answer(json!({"1": {
                "node": "ztunnel~10.0.0.1~z-10.system~system.svc.cluster.local",
                "types": {"address": {"rejected": rejected}}, "unanswered": unanswered,
            }}))
        };
        for (replicas, pod, line) in [
            (
                vec![answer(json!({})), replica(None, &[])],
                "z-10",
                "ok    1 proxies have accepted",
            ),
            (
                vec![replica(None, &[])],
                "z-1",
                "FAIL  z-1 is connected to no",
            ),
            (vec![], "z-1", "FAIL  z-1 is connected to no"),
            (vec![silence()], "z-1", "warn  z-1 is connected to no"),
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
            let told = table(&sync(&replicas, &[pod.to_owned()]));
            assert!(told.contains(line), "{line} is not in {told}");
        }
    }

    #[test]
    fn an_authority_that_does_not_sign_fails() {
        let ca = |signs: bool, problem: Option<&str>| {
            answer(json!({"signs": signs, "problem": problem}))
        };
        let found = authority(&[
            ca(true, None),
            ca(true, Some("p")),
            ca(false, Some("p")),
            silence(),
        ]);
        let levels: Vec<_> = found.iter().map(|one| one.level).collect();
        assert_eq!(
            levels,
            [Level::Ok, Level::Warning, Level::Failure, Level::Warning]
        );
    }

    #[test]
    fn problems_are_told_once_with_their_objects() {
        let replica = || {
            answer(
                json!({"source": ["s"], "objects": {"Service a/b": ["p"]}, "clients": {"c": "r"}}),
            )
        };
        let told = table(&configuration(&[silence(), replica(), replica()]));
        assert_eq!(
            told,
            "configuration\n  warn  s\n  warn  Service a/b: p\n  warn  client c: r\n"
        );
    }
}
