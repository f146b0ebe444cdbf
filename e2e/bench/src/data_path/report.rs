// SPDX-License-Identifier: Apache-2.0
//! Renders the results as a Markdown table and inserts it into a document.

use std::fmt::Write as _;

use anyhow::{Context as _, Result};

use super::cpu_ratios;
use super::results::{DIRECT, Results};

/// Markers that enclose the table in a document.
const BEGIN: &str = "<!-- data-path: written by `e2e bench data-path` -->";
const END: &str = "<!-- data-path: end -->";

/// Renders the report.
pub(crate) fn markdown(results: &Results) -> String {
    let mut text = String::new();
    let machine = &results.machine;
    let _ = writeln!(
        text,
        "{} CPUs ({}), {:.0} GiB, Linux {}; {} profile; {} rounds of {} s. Values are medians; × is the rate relative to \
         `{DIRECT}` in the same round, CPU is the seconds used by all proxies per GiB or per 10,000.\n",
        machine.cpus,
        machine.processor,
        machine.memory_gib,
        machine.kernel,
        machine.profile,
        results.rounds,
        results.seconds,
    );
    if let Some(link) = &results.link {
        let _ = writeln!(text, "Between the nodes: `{link}`.\n");
    }
    if !machine.is_optimized_build() {
        text.push_str(
            "**Not a release build: these numbers do not reflect real performance.**\n\n",
        );
    }
    let others = || {
        results
            .contestants
            .iter()
            .filter(|contestant| contestant.name != DIRECT)
    };
    let _ = write!(text, "| case | {DIRECT} |");
    for contestant in others() {
        let _ = write!(text, " {} |", contestant.name);
    }
    let _ = writeln!(text, "\n|---|---|{}", "---|".repeat(others().count()));
    for case in results.cases() {
        let direct = results.cell(case, DIRECT);
        let rate = direct.map_or("-".into(), |cell| format_rate(cell.rate));
        let p99 = direct.and_then(|cell| cell.p99_us).map(format_latency);
        let p99 = p99.map_or(String::new(), |p99| format!(", p99 {p99}"));
        let _ = write!(text, "| {} ({}) | {rate}{p99} |", case.title, case.unit());
        for contestant in others() {
            let cell = results
                .cell(case, &contestant.name)
                .map_or("-".into(), |cell| {
                    let p99 = cell.p99_us.map(format_latency);
                    let p99 = p99.map_or(String::new(), |p99| format!("; p99 {p99}"));
                    let errors = match cell.errors {
                        0 => String::new(),
                        errors => format!("; {errors} errors"),
                    };
                    let (ratio, cpu, per) = (cell.ratio, cell.cpu, case.cpu_unit());
                    format!("{ratio:.2} ×; {cpu:.2} s/{per}{p99}{errors}")
                });
            let _ = write!(text, " {cell} |");
        }
        text.push('\n');
    }
    text.push('\n');
    for contestant in &results.contestants {
        let _ = writeln!(text, "- `{}`: {}", contestant.name, contestant.about);
    }
    text.push_str(&cpu_ratios::markdown(results));
    if !results.memory.is_empty() {
        let _ = writeln!(
            text,
            "\n| idle connections | memory of both proxies before | with them | 3 s after they closed | per connection and side |\n|---|---|---|---|---|"
        );
    }
    for memory in &results.memory {
        let _ = writeln!(
            text,
            "| {} × {} | {:.1} MiB | {:.1} MiB | {:.1} MiB | {:.2} KiB |",
            memory.contestant,
            memory.connections,
            memory.idle_mib,
            memory.open_mib,
            memory.closed_mib,
            memory.kib_per_connection_and_side,
        );
    }
    text
}

/// Returns `document` with the text between the markers replaced by `report`.
pub(crate) fn replace_report(document: &str, report: &str) -> Result<String> {
    let (before, rest) = document
        .split_once(BEGIN)
        .with_context(|| format!("the document has no line {BEGIN}"))?;
    let (_, after) = rest
        .split_once(END)
        .with_context(|| format!("the document has no line {END}"))?;
    Ok(format!(
        "{before}{BEGIN}\n\n{}\n\n{END}{after}",
        report.trim()
    ))
}

fn format_rate(value: f64) -> String {
    match value {
        value if value >= 1000.0 => format!("{:.1}k", value / 1000.0),
        value if value >= 100.0 => format!("{value:.0}"),
        value if value >= 1.0 => format!("{value:.1}"),
        value => format!("{value:.3}"),
    }
}

fn format_latency(us: f64) -> String {
    match us {
        us if us >= 1000.0 => format!("{:.1} ms", us / 1000.0),
        us => format!("{us:.0} µs"),
    }
}

#[cfg(test)]
mod tests {
    use super::super::results::tests::{results, sample};
    use super::*;

    #[test]
    fn row_shows_rate_ratio_cpu_and_latency() {
        let samples = vec![
            sample("http-16", DIRECT, 0, 50_000.0),
            sample("http-16", "culvert", 0, 20_000.0),
        ];
        let text = markdown(&results(samples));
        let row = "| HTTP keep-alive, 16 connections (requests/s) | 50.0k, p99 100 µs | 0.40 ×; 0.50 s/10,000; p99 100 µs; 1 errors |";
        assert!(text.contains(row), "{text}");
        assert!(text.contains("- `culvert`: about culvert"), "{text}");
        assert!(!text.contains("Not a release build"), "{text}");
        let mut slow = results(vec![]);
        slow.machine.profile = "debug".into();
        assert!(markdown(&slow).contains("Not a release build"));
    }

    #[test]
    fn report_replaces_only_text_between_markers() {
        let document = format!("# Head\n{BEGIN}\nold\n{END}\ntail\n");
        let once = replace_report(&document, "new\n").unwrap();
        assert_eq!(once, format!("# Head\n{BEGIN}\n\nnew\n\n{END}\ntail\n"));
        assert_eq!(replace_report(&once, "new").unwrap(), once);
        assert!(replace_report("no markers", "new").is_err());
    }
}
