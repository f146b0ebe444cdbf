// SPDX-License-Identifier: Apache-2.0
//! The comments at the top of the output: the observed periods, their gaps, and the traffic that is not allowed. Pure.

use std::collections::{BTreeMap, BTreeSet};

use time::OffsetDateTime;

use crate::client::admin::Error;
use crate::commands::ps::rfc3339;
use crate::output::escape;

const OBSERVED: &str = "Observed: ";
const GAP: &str = "Gap: ";
const PLAINTEXT: &str = "Plaintext is not allowed to ";
const NOTE: &str = "Note: ";

/// For each kind of line, and for the clients on one line.
const MAX_LINES: usize = 20;
const MAX_CLIENTS: usize = 8;
const MORE: &str = "and more";

#[derive(Debug, Default)]
pub(super) struct Report {
    /// Start and end. These times sort as text.
    periods: BTreeSet<(String, String)>,
    gaps: BTreeSet<String>,
    /// The clients of each destination.
    plaintext: BTreeMap<String, BTreeSet<String>>,
    /// They describe the cluster as it is, so a merge does not keep them.
    notes: BTreeSet<String>,
}

impl Report {
    pub(super) fn add_period(&mut self, start: OffsetDateTime, end: OffsetDateTime) {
        self.periods.insert((rfc3339(start), rfc3339(end)));
    }

    pub(super) fn add_gap(&mut self, text: String) {
        self.gaps.insert(text);
    }

    pub(super) fn add_unread(&mut self, error: &Error) {
        // kubectl logs each attempt before its message.
        let cause = error.cause.lines().last().unwrap_or_default();
        self.add_gap(format!("{} could not be read: {cause}", error.target));
    }

    pub(super) fn add_plaintext(&mut self, destination: &str, client: &str) {
        let clients = self.plaintext.entry(destination.to_owned()).or_default();
        if clients.len() < MAX_CLIENTS || clients.contains(client) {
            clients.insert(client.to_owned());
        } else {
            clients.insert(MORE.to_owned());
        }
    }

    pub(super) fn add_note(&mut self, text: String) {
        self.notes.insert(text);
    }

    /// Keeps what the comments of an earlier output say.
    pub(super) fn merge(&mut self, text: &str) {
        for line in text.lines().filter_map(|line| line.strip_prefix("# ")) {
            let after = |prefix, separator| line.strip_prefix(prefix)?.split_once(separator);
            if let Some((start, end)) = after(OBSERVED, " to ") {
                self.periods.insert((start.to_owned(), end.to_owned()));
            } else if let Some((destination, clients)) = after(PLAINTEXT, " from: ") {
                for client in clients.split(", ") {
                    self.add_plaintext(destination, client);
                }
            } else if let Some(gap) = line.strip_prefix(GAP) {
                self.add_gap(gap.to_owned());
            }
        }
    }

    /// The lines that the user must read before the policies are enforced.
    pub(super) fn warnings(&self) -> Vec<String> {
        let plaintext = self.plaintext.iter().map(|(destination, clients)| {
            let mut clients = Vec::from_iter(clients.iter().map(String::as_str));
            clients.sort_by_key(|client| *client == MORE);
            format!("{PLAINTEXT}{destination} from: {}", clients.join(", "))
        });

        let mut lines = bounded(GAP, &self.gaps);
        lines.extend(plaintext);
        lines.extend(bounded(NOTE, &self.notes));
        lines.iter().map(|line| escape(line)).collect()
    }

    pub(super) fn comments(&self) -> String {
        let mut joined: Vec<(&str, &str)> = Vec::new();
        for (start, end) in &self.periods {
            match joined.last_mut() {
                Some((_, last)) if **start <= **last => *last = (*last).max(end),
                _ => joined.push((start, end)),
            }
        }

        let periods = joined
            .into_iter()
            .map(|(start, end)| escape(&format!("{OBSERVED}{start} to {end}")));
        let lines = periods.chain(self.warnings());
        lines.fold(String::new(), |text, line| text + "# " + &line + "\n")
    }
}

fn bounded(prefix: &str, texts: &BTreeSet<String>) -> Vec<String> {
    let shown = texts.iter().filter(|text| *text != MORE).take(MAX_LINES);
    let mut lines = Vec::from_iter(shown.map(|text| format!("{prefix}{text}")));
    if lines.len() < texts.len() {
        lines.push(format!("{prefix}{MORE}"));
    }
    lines
}
