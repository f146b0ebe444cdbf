// SPDX-License-Identifier: Apache-2.0
//! The guest's log lines: levels, escaping, and the limits on their length and rate.

use std::time::{Duration, Instant};

use tracing::Level;

use crate::limits::Limits;
use crate::metrics::Refusals;

/// The ABI's levels by number. The last is `critical`.
const LEVELS: [Level; 6] = [
    Level::TRACE,
    Level::DEBUG,
    Level::INFO,
    Level::WARN,
    Level::ERROR,
    Level::ERROR,
];

/// Calls a `tracing` macro, which needs a constant level.
macro_rules! at_level {
    ($level:expr, $macro:ident $(, $($arguments:tt)+)?) => {
        match $level {
            Level::TRACE => tracing::$macro!(target: "wasm", Level::TRACE $(, $($arguments)+)?),
            Level::DEBUG => tracing::$macro!(target: "wasm", Level::DEBUG $(, $($arguments)+)?),
            Level::INFO => tracing::$macro!(target: "wasm", Level::INFO $(, $($arguments)+)?),
            Level::WARN => tracing::$macro!(target: "wasm", Level::WARN $(, $($arguments)+)?),
            _ => tracing::$macro!(target: "wasm", Level::ERROR $(, $($arguments)+)?),
        }
    };
}

pub(crate) fn level_from_abi(number: u32) -> Option<Level> {
    LEVELS.get(number as usize).copied()
}

/// The number of the lowest level that is written.
pub(crate) fn enabled_level() -> u32 {
    let disabled = LEVELS[..5].iter().take_while(|level| !is_enabled(**level));
    disabled.count() as u32
}

fn is_enabled(level: Level) -> bool {
    at_level!(level, enabled)
}

/// Truncates text, and escapes what could end a log line or control a terminal.
pub(crate) fn escape(text: &[u8], max_bytes: usize) -> String {
    let mut escaped = String::new();
    for c in String::from_utf8_lossy(&text[..text.len().min(max_bytes)]).chars() {
        // The ranges hold Unicode's line separators and text direction controls.
        match c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}') {
            true => escaped.extend(c.escape_default()),
            false => escaped.push(c),
        }
    }
    if text.len() > max_bytes {
        escaped.push_str("...");
    }
    escaped
}

/// The guest's standard output or standard error.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Output {
    Stdout,
    Stderr,
}

/// The log of one VM.
#[derive(Debug)]
pub(crate) struct Log {
    refusals: Refusals,
    line_bytes: usize,
    lines_per_second: u32,
    window_start: Instant,
    lines_in_window: u32,
    /// The incomplete line of each [`Output`].
    partial: [Vec<u8>; 2],
}

impl Log {
    pub(crate) fn new(refusals: Refusals, limits: &Limits) -> Self {
        Self {
            refusals,
            line_bytes: limits.log_line_bytes,
            lines_per_second: limits.log_lines_per_second,
            window_start: Instant::now(),
            lines_in_window: 0,
            partial: Default::default(),
        }
    }

    pub(crate) fn line(&mut self, level: Level, text: &[u8]) {
        if is_enabled(level) && self.admit() {
            let (plugin, text) = (self.refusals.plugin(), escape(text, self.line_bytes));
            at_level!(level, event, plugin, "plugin log: {text}");
        }
    }

    /// Logs and counts a host call that was not carried out as asked.
    pub(crate) fn refusal(&mut self, reason: &'static str, call: &'static str) {
        self.refusals.count(reason);
        if self.admit() {
            let plugin = self.refusals.plugin();
            tracing::warn!(target: "wasm", plugin, reason, call, "plugin call refused");
        }
    }

    /// Collects output into lines, because language runtimes write a line in many pieces.
    pub(crate) fn write(&mut self, output: Output, bytes: &[u8]) {
        for piece in bytes.split_inclusive(|byte| *byte == b'\n') {
            let complete = piece.strip_suffix(b"\n");
            let partial = &mut self.partial[output as usize];
            // One byte more than the limit marks the line as truncated.
            let room = self.line_bytes + 1 - partial.len();
            partial.extend(complete.unwrap_or(piece).iter().take(room));
            if complete.is_some() {
                self.end_line(output);
            }
        }
    }

    /// Writes incomplete lines, at the end of a callback.
    pub(crate) fn flush(&mut self) {
        self.end_line(Output::Stdout);
        self.end_line(Output::Stderr);
    }

    fn end_line(&mut self, output: Output) {
        if self.partial[output as usize].is_empty() {
            return;
        }
        let line = std::mem::take(&mut self.partial[output as usize]);
        match output {
            Output::Stdout => self.line(Level::INFO, &line),
            Output::Stderr => self.line(Level::ERROR, &line),
        }
    }

    fn admit(&mut self) -> bool {
        let now = Instant::now();
        if now.duration_since(self.window_start) >= Duration::from_secs(1) {
            (self.window_start, self.lines_in_window) = (now, 0);
        }
        if self.lines_in_window >= self.lines_per_second {
            self.refusals.count("log_rate");
            return false;
        }
        self.lines_in_window += 1;
        true
    }
}
