// SPDX-License-Identifier: Apache-2.0
//! Parses a line of the Prometheus text format or of OpenMetrics.

use std::borrow::Cow;

pub(super) struct Line<'t> {
    pub(super) name: &'t str,
    /// The name and the labels as written, which identify the series.
    pub(super) series: &'t str,
    labels: Vec<(&'t str, Cow<'t, str>)>,
    pub(super) value: f64,
}

/// The metric name at the start of a line.
pub(super) fn name(line: &str) -> &str {
    line.split(['{', ' ']).next().unwrap_or_default()
}

impl<'t> Line<'t> {
    /// None for a comment, a malformed line, and a value that no counter can have.
    pub(super) fn parse(line: &'t str) -> Option<Self> {
        let name = name(line);
        let mut rest = &line[name.len()..];
        let mut labels = Vec::new();
        if let Some(inner) = rest.strip_prefix('{') {
            rest = inner;
            while !rest.starts_with('}') {
                let (label, quoted) = rest.split_once("=\"")?;
                let (value, after) = unquote(quoted)?;
                labels.push((label, value));
                rest = after.trim_start_matches([',', ' ']);
            }
            rest = &rest[1..];
        }
        let value: f64 = rest.split_whitespace().next()?.parse().ok()?;
        (value.is_finite() && value >= 0.0 && name != "#").then(|| Self {
            name,
            series: &line[..line.len() - rest.len()],
            labels,
            value,
        })
    }

    pub(super) fn label(&self, name: &str) -> Option<&str> {
        let found = self.labels.iter().find(|(label, _)| *label == name);
        found.map(|(_, value)| &**value)
    }
}

/// Splits at the closing quote, and resolves the escapes before it.
fn unquote(text: &str) -> Option<(Cow<'_, str>, &str)> {
    let (plain, rest) = text.split_once('"')?;
    if !plain.contains('\\') {
        return Some((plain.into(), rest));
    }
    let mut value = String::new();
    let mut characters = text.chars();
    loop {
        value.push(match characters.next()? {
            '"' => return Some((value.into(), characters.as_str())),
            '\\' => match characters.next()? {
                'n' => '\n',
                escaped => escaped,
            },
            character => character,
        });
    }
}
