// SPDX-License-Identifier: Apache-2.0
//! Suppresses and counts repeated warnings. No I/O: the caller passes the time.
//!
//! ```text
//!  first BURST in a window ─► written at once
//!  further ones ────────────► suppressed; at the end of the window the latest is written with `repeated=<count>`
//! ```
//! Two warnings are identical if their lines differ only in the timestamp.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use super::Format;

/// Identical warnings that are written per window before suppression starts.
const BURST: u32 = 5;
const WINDOW: Duration = Duration::from_secs(10);
/// The maximum number of distinct warnings tracked. Further ones are never suppressed.
const MAX_TRACKED: usize = 512;

#[derive(Debug, Default)]
pub(super) struct Deduplicator {
    format: Format,
    windows: HashMap<u64, Window>,
}

#[derive(Debug)]
struct Window {
    since: Instant,
    written: u32,
    suppressed: u64,
    /// The last suppressed line.
    latest: String,
}

impl Deduplicator {
    pub(super) fn new(format: Format) -> Self {
        Self {
            format,
            windows: HashMap::new(),
        }
    }

    /// Returns the line unless it is suppressed.
    pub(super) fn filter(&mut self, key: u64, line: String, now: Instant) -> Option<String> {
        if self.windows.len() >= MAX_TRACKED && !self.windows.contains_key(&key) {
            return Some(line);
        }
        let window = self.windows.entry(key).or_insert_with(|| Window {
            since: now,
            written: 0,
            suppressed: 0,
            latest: String::new(),
        });
        if window.written < BURST {
            window.written += 1;
            return Some(line);
        }
        window.suppressed += 1;
        window.latest = line;
        None
    }

    /// Returns the summary lines of the windows that have ended.
    pub(super) fn take_expired(&mut self, now: Instant) -> Vec<String> {
        self.take(|window| window.since + WINDOW <= now)
    }

    /// Returns the summary lines of all windows, for a flush or shutdown.
    pub(super) fn take_all(&mut self) -> Vec<String> {
        self.take(|_| true)
    }

    /// The time until the next window ends.
    pub(super) fn next_expiry(&self, now: Instant) -> Option<Duration> {
        let next = self
            .windows
            .values()
            .map(|window| window.since + WINDOW)
            .min();
        next.map(|next| next.saturating_duration_since(now))
    }

    fn take(&mut self, has_ended: impl Fn(&Window) -> bool) -> Vec<String> {
        let mut lines = Vec::new();
        let format = self.format;
        self.windows.retain(|_, window| {
            let ended = has_ended(window);
            if ended && window.suppressed > 0 {
                lines.push(with_repeat_count(&window.latest, window.suppressed, format));
            }
            !ended
        });
        // Lines start with their timestamp.
        lines.sort();
        lines
    }
}

/// Appends the `repeated` field to a line.
fn with_repeat_count(line: &str, count: u64, format: Format) -> String {
    let line = line.trim_end_matches('\n');
    match format {
        Format::Json => {
            let object = line.strip_suffix('}').unwrap_or(line);
            format!("{object},\"repeated\":{count}}}\n")
        }
        Format::Plain => {
            // Time, level, scope, message, fields: the last column may be missing.
            let separator = if line.matches('\t').count() > 3 {
                ' '
            } else {
                '\t'
            };
            format!("{line}{separator}repeated={count}\n")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(start: Instant, seconds: u64) -> Instant {
        start + Duration::from_secs(seconds)
    }

    #[test]
    fn identical_warnings_beyond_the_burst_are_counted() {
        let (mut dedup, start) = (Deduplicator::default(), Instant::now());
        let line = |n: u32| format!("t{n}\twarn\tscope\tno way\n");
        let written = (0..100).filter_map(|n| dedup.filter(1, line(n), start));
        assert_eq!(written.count(), 5);
        assert_eq!(dedup.next_expiry(start), Some(WINDOW));
        assert!(dedup.take_expired(after(start, 9)).is_empty());
        assert_eq!(
            dedup.take_expired(after(start, 10)),
            ["t99\twarn\tscope\tno way\trepeated=95\n"]
        );
        assert!(dedup.filter(1, line(0), after(start, 10)).is_some());
        assert!(
            dedup.take_expired(after(start, 20)).is_empty(),
            "nothing was suppressed"
        );
        assert_eq!(dedup.next_expiry(start), None);
    }

    #[test]
    fn distinct_warnings_are_not_suppressed() {
        let (mut dedup, now) = (Deduplicator::default(), Instant::now());
        for key in 0..2000 {
            assert!(dedup.filter(key, "line\n".to_owned(), now).is_some());
        }
        assert!(dedup.windows.len() <= MAX_TRACKED);
    }

    #[test]
    fn the_count_is_one_more_field_in_either_format() {
        assert_eq!(
            with_repeat_count("t\twarn\ts\tm\ta=1 b=2\n", 7, Format::Plain),
            "t\twarn\ts\tm\ta=1 b=2 repeated=7\n"
        );
        let json = with_repeat_count("{\"level\":\"warn\",\"x\":{}}\n", 7, Format::Json);
        let value: serde_json::Value = serde_json::from_str(&json).unwrap();
        assert_eq!(value["repeated"], 7);
    }

    #[test]
    fn suppressed_counts_are_reported_on_flush() {
        let (mut dedup, now) = (Deduplicator::default(), Instant::now());
        (0..7).for_each(|_| drop(dedup.filter(1, "t\tw\ts\tm\n".to_owned(), now)));
        assert_eq!(dedup.take_all(), ["t\tw\ts\tm\trepeated=2\n"]);
    }
}
