// SPDX-License-Identifier: Apache-2.0
//! The table of Culvert's CPU time relative to the other proxies, and its goals.

use super::cases::BenchCase;
use super::load::LoadKind;
use super::results::{AES_128, CULVERT, Contestant, DIRECT, RELAY, Results, SHORTCUT, UNHELD_SYNS};
use crate::comparison::Goal;

/// The highest acceptable ratios for a case: to the relay pair, and to Istio's ztunnel. Neither holds SYNs, so those for new
/// connections are for pods that opt out.
const TARGETS: [(&str, f64, f64); 5] = [
    ("http-16", 0.55, 0.42),
    ("http-64", 0.47, 0.38),
    ("connect-1", 0.55, 0.52),
    ("connect-16", 0.28, 0.38),
    ("ping-1", 1.05, 0.70),
];

/// The highest acceptable ratio of new connections with held SYNs to Istio's ztunnel, which holds none.
const HELD_SYNS_TARGET: f64 = 0.7;

fn target(case: &BenchCase, reference: &str) -> Option<f64> {
    let (_, relay, istio) = TARGETS.iter().find(|(id, ..)| *id == case.id)?;
    match reference {
        RELAY => Some(*relay),
        _ => reference.starts_with("istio").then_some(*istio),
    }
}

pub(super) fn goals(results: &Results) -> Vec<Goal> {
    let mut goals = Vec::new();
    for case in results.cases() {
        for Contestant { name, .. } in &results.contestants {
            let Some(target) = target(case, name) else {
                continue;
            };
            let is_connect = case.kind == LoadKind::Connect;
            let (own, variant) = if is_connect {
                (UNHELD_SYNS, " without held SYNs")
            } else {
                (CULVERT, "")
            };
            let description = format!(
                "CPU time{variant} relative to {name}, at most {target:.2} ({})",
                case.title
            );
            let ratio = results.ratio(case, own, name, |sample| sample.cpu);
            goals.extend(Goal::check(description, ratio, |ratio| ratio <= target));

            if is_connect && name.starts_with("istio") {
                let description = format!(
                    "CPU time relative to {name}, at most {HELD_SYNS_TARGET} ({})",
                    case.title
                );
                let ratio = results.ratio(case, CULVERT, name, |sample| sample.cpu);
                goals.extend(Goal::check(description, ratio, |ratio| {
                    ratio <= HELD_SYNS_TARGET
                }));
            }
        }
    }
    goals
}

/// Renders the table, or nothing if no other proxy was measured. Bulk cases have a second row for AES-128-GCM, and new connections one without held SYNs.
pub(super) fn markdown(results: &Results) -> String {
    let names = results
        .contestants
        .iter()
        .map(|contestant| &*contestant.name);
    let references: Vec<_> = names
        .filter(|name| ![DIRECT, CULVERT, SHORTCUT, UNHELD_SYNS, AES_128].contains(name))
        .collect();
    let row = |case: &BenchCase, contestant: &str, suffix: &str| {
        let cells = references.iter().map(|reference| {
            let ratio = results.ratio(case, contestant, reference, |sample| sample.cpu)?;
            Some(format!("{ratio:.2}"))
        });
        let cells: Vec<_> = cells.collect();
        cells.iter().any(Option::is_some).then(|| {
            let cells: Vec<_> = cells
                .iter()
                .map(|cell| cell.as_deref().unwrap_or("-"))
                .collect();
            format!("| {}{suffix} | {} |\n", case.title, cells.join(" | "))
        })
    };
    let mut rows = String::new();
    for case in results.cases() {
        rows.extend(row(case, CULVERT, ""));
        rows.extend(row(case, UNHELD_SYNS, ", without held SYNs"));
        if matches!(case.kind, LoadKind::BulkUp | LoadKind::BulkDown) {
            rows.extend(row(case, AES_128, ", with AES-128-GCM"));
        }
    }
    if rows.is_empty() {
        return rows;
    }
    let (names, rule) = (references.join(" | "), "---|".repeat(references.len()));
    format!("\n| Culvert's CPU time divided by that of | {names} |\n|---|{rule}\n{rows}")
}

#[cfg(test)]
mod tests {
    use super::super::results::Sample;
    use super::super::results::tests::{results, sample};
    use super::*;

    #[test]
    fn ratios_are_taken_per_round_and_compared_with_their_targets() {
        let cpu = [
            (CULVERT, [1.0, 4.0, 6.0]),
            (AES_128, [0.5, 2.0, 3.0]),
            (RELAY, [0.5, 4.0, 2.0]),
            // 0.5, 0.8 and 0.2: the ratio of the medians would be 0.8.
            ("istio-ztunnel", [2.0, 5.0, 30.0]),
            ("envoy", [5.0, 20.0, 30.0]),
        ];
        let mut results = results(Vec::new());
        assert_eq!(markdown(&results), "");
        results.contestants.clear();
        for (name, rounds) in cpu {
            results.contestants.push(Contestant {
                name: name.into(),
                about: String::new(),
            });
            let cases = ["bulk-up-1", "http-16"].into_iter();
            for case in cases.filter(|case| name != AES_128 || *case == "bulk-up-1") {
                results.samples.extend((0..3).map(|round| Sample {
                    cpu: rounds[round],
                    ..sample(case, name, round, 1.0)
                }));
            }
        }
        let expected = "
| Culvert's CPU time divided by that of | relay | istio-ztunnel | envoy |
|---|---|---|---|
| bulk up, 1 stream | 2.00 | 0.50 | 0.20 |
| bulk up, 1 stream, with AES-128-GCM | 1.00 | 0.25 | 0.10 |
| HTTP keep-alive, 16 connections | 2.00 | 0.50 | 0.20 |
";
        assert_eq!(markdown(&results), expected);
        assert_eq!(
            Vec::from_iter(goals(&results).iter().map(Goal::to_string)),
            [
                "CPU time relative to relay, at most 0.55 (HTTP keep-alive, 16 connections): 2.00, missed",
                "CPU time relative to istio-ztunnel, at most 0.42 (HTTP keep-alive, 16 connections): 0.50, missed",
            ]
        );
    }

    #[test]
    fn every_target_names_a_case() {
        for (id, ..) in TARGETS {
            assert!(BenchCase::find(id).is_some(), "{id}");
        }
    }
}
