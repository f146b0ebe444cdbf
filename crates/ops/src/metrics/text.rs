// SPDX-License-Identifier: Apache-2.0
//! Renders metric families as OpenMetrics or Prometheus text.

use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::cells::HistogramCell;
use super::{Cell, Exposition, Family, Kind};

pub(super) fn escape(out: &mut String, value: &str) {
    for c in value.chars() {
        match c {
            '\\' => out.push_str("\\\\"),
            '"' => out.push_str("\\\""),
            '\n' => out.push_str("\\n"),
            c => out.push(c),
        }
    }
}

/// A counter's family name, and the suffix that its samples add.
pub(super) fn counter_name(name: &str, exposition: Exposition) -> (&str, &'static str) {
    match exposition {
        Exposition::OpenMetrics => (name.strip_suffix("_total").unwrap_or(name), "_total"),
        Exposition::Prometheus => (name, ""),
    }
}

pub(super) fn render_family(out: &mut String, name: &str, family: &Family, exposition: Exposition) {
    let Some(first) = family.series.values().next() else {
        return;
    };
    let (type_name, (family_name, total)) = match first.cell.kind() {
        Kind::Counter => ("counter", counter_name(name, exposition)),
        Kind::Gauge if family.monotonic => ("counter", counter_name(name, exposition)),
        Kind::Gauge => ("gauge", (name, "")),
        Kind::Histogram => ("histogram", (name, "")),
    };
    let _ = write!(out, "# HELP {family_name} ");
    escape(out, &family.help);
    let _ = writeln!(out, "\n# TYPE {family_name} {type_name}");
    let mut series: Vec<_> = family.series.iter().collect();
    series.sort_by_key(|(labels, _)| Arc::clone(labels));
    for (labels, series) in series {
        let braced = if labels.is_empty() {
            String::new()
        } else {
            format!("{{{labels}}}")
        };
        match &series.cell {
            Cell::Counter(cell) => {
                let value = cell.0.load(Ordering::Relaxed);
                let _ = writeln!(out, "{family_name}{total}{braced} {value}");
            }
            Cell::Gauge(cell) => {
                let value = f64::from_bits(cell.0.load(Ordering::Relaxed));
                let _ = writeln!(out, "{family_name}{total}{braced} {value}");
            }
            Cell::Histogram(cell) => render_histogram(out, family_name, labels, &braced, cell),
        }
    }
}

fn render_histogram(
    out: &mut String,
    name: &str,
    labels: &str,
    braced: &str,
    cell: &HistogramCell,
) {
    let comma = if labels.is_empty() { "" } else { "," };
    let mut total = 0;
    for (i, count) in cell.counts.iter().enumerate() {
        total += count.load(Ordering::Relaxed);
        let bound = match cell.bounds.get(i) {
            Some(bound) => bound.to_string(),
            None => "+Inf".to_owned(),
        };
        let _ = writeln!(
            out,
            "{name}_bucket{{{labels}{comma}le=\"{bound}\"}} {total}"
        );
    }
    let sum = f64::from_bits(cell.sum.0.load(Ordering::Relaxed));
    let _ = writeln!(
        out,
        "{name}_count{braced} {total}\n{name}_sum{braced} {sum}"
    );
}
