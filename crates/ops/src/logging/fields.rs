// SPDX-License-Identifier: Apache-2.0
//! Formats the fields of an event or span.
//!
//! Strings, and other values with special characters, are quoted to prevent log injection by a peer. In plain lines,
//! `Display` values such as addresses are unquoted, as parsers of this format expect.

use std::fmt::{self, Write as _};

use serde_json::Value;
use tracing::field::{Field, Visit};

use super::Format;

#[derive(Default)]
pub(super) struct Fields {
    format: Format,
    pub(super) message: String,
    /// `a=1 b="x"`, or `"a":1,"b":"x"`.
    pub(super) pairs: String,
}

impl Fields {
    /// Preallocates for `count` fields.
    pub(super) fn new(format: Format, count: usize) -> Self {
        Self {
            format,
            message: String::new(),
            pairs: String::with_capacity(count * 32),
        }
    }

    /// Empties it for another event, and keeps as much memory as a usual one needs.
    pub(super) fn reset(&mut self, format: Format) {
        self.format = format;
        for text in [&mut self.message, &mut self.pairs] {
            text.clear();
            text.shrink_to(4 << 10);
        }
    }

    /// Appends a field whose value already formats as valid JSON.
    pub(super) fn put(&mut self, name: &str, value: impl fmt::Display) {
        self.name(name);
        let _ = write!(self.pairs, "{value}");
    }

    /// Field names come from the source code and need no escaping.
    fn name(&mut self, name: &str) {
        let pairs = &mut self.pairs;
        match self.format {
            Format::Plain => {
                if !pairs.is_empty() {
                    pairs.push(' ');
                }
                pairs.push_str(name);
                pairs.push('=');
            }
            Format::Json => {
                match pairs.is_empty() {
                    true => pairs.push('"'),
                    false => pairs.push_str(",\""),
                }
                pairs.push_str(name);
                pairs.push_str("\":");
            }
        }
    }
}

impl Visit for Fields {
    fn record_str(&mut self, field: &Field, value: &str) {
        if field.name() == "message" {
            return value.clone_into(&mut self.message);
        }
        self.name(field.name());
        quote(&mut self.pairs, value);
    }

    fn record_u64(&mut self, field: &Field, value: u64) {
        self.name(field.name());
        push_decimal(&mut self.pairs, value, 1);
    }

    fn record_i64(&mut self, field: &Field, value: i64) {
        self.put(field.name(), value);
    }

    fn record_bool(&mut self, field: &Field, value: bool) {
        self.put(field.name(), value);
    }

    fn record_f64(&mut self, field: &Field, value: f64) {
        self.put(field.name(), Value::from(value));
    }

    fn record_error(&mut self, field: &Field, value: &(dyn std::error::Error + 'static)) {
        let mut text = value.to_string();
        let mut source = value.source();
        while let Some(cause) = source {
            let _ = write!(text, ": {cause}");
            source = cause.source();
        }
        self.record_str(field, &text);
    }

    fn record_debug(&mut self, field: &Field, value: &dyn fmt::Debug) {
        if field.name() == "message" {
            self.message.clear();
            let _ = write!(self.message, "{value:?}");
            return;
        }
        self.name(field.name());
        let start = self.pairs.len();
        if self.format == Format::Json {
            self.pairs.push('"');
        }
        let text_start = self.pairs.len();
        let _ = write!(self.pairs, "{value:?}");
        let text = &self.pairs[text_start..];
        match self.format {
            Format::Json if !needs_escaping(text) => self.pairs.push('"'),
            Format::Plain if is_bare(text) => {}
            _ => {
                let text = self.pairs.split_off(text_start);
                self.pairs.truncate(start);
                quote(&mut self.pairs, &text);
            }
        }
    }
}

/// Appends `value` with at least `width` digits. Several times faster than `write!`, which matters for access logs.
pub(super) fn push_decimal(line: &mut String, mut value: u64, width: usize) {
    let mut digits = [b'0'; 20];
    let mut start = digits.len();
    while value > 0 || start > digits.len() - width {
        start -= 1;
        digits[start] += (value % 10) as u8;
        value /= 10;
    }
    for digit in &digits[start..] {
        // The mask tells the compiler that the character takes one byte.
        line.push(char::from(digit & 0x7f));
    }
}

/// Appends `text` as a JSON string.
pub(super) fn quote(line: &mut String, text: &str) {
    if needs_escaping(text) {
        push_visible(line, &Value::from(text).to_string());
    } else {
        line.push('"');
        line.push_str(text);
        line.push('"');
    }
}

/// Appends `text`, with a JSON escape for each character that [`is_deceptive`].
pub(super) fn push_visible(line: &mut String, text: &str) {
    for c in text.chars() {
        if is_deceptive(c) {
            let _ = write!(line, "\\u{:04x}", u32::from(c));
        } else {
            line.push(c);
        }
    }
}

/// Whether JSON allows the character, although it can control a terminal, or break or reorder a displayed line: DEL,
/// the C1 controls, the line and paragraph separators, and the bidirectional controls.
pub(super) fn is_deceptive(c: char) -> bool {
    matches!(c, '\u{7f}'..='\u{9f}' | '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether `text` has a quote, a backslash or anything but printable ASCII. It tests eight bytes at a time.
fn needs_escaping(text: &str) -> bool {
    const ONES: u64 = u64::from_ne_bytes([1; 8]);
    // Nonzero if any byte is below `limit`, which is at most 128.
    let below =
        |word: u64, limit: u8| word.wrapping_sub(ONES * u64::from(limit)) & !word & (ONES << 7);
    let equal = |word: u64, byte: u8| below(word ^ (ONES * u64::from(byte)), 1);
    let is_special = |chunk: &[u8; 8]| {
        let word = u64::from_ne_bytes(*chunk);
        let unprintable = below(word, b' ') | equal(word, 0x7f) | word & (ONES << 7);
        (unprintable | equal(word, b'"') | equal(word, b'\\')) != 0
    };
    let bytes = text.as_bytes();
    match bytes.last_chunk() {
        Some(last) => is_special(last) || bytes.as_chunks().0.iter().any(is_special),
        None => bytes
            .iter()
            .any(|byte| matches!(byte, ..b' ' | 0x7f.. | b'"' | b'\\')),
    }
}

fn is_bare(text: &str) -> bool {
    let needs_quotes = |c: char| {
        c.is_whitespace() || c.is_control() || is_deceptive(c) || matches!(c, '"' | '=' | '\\')
    };
    !text.is_empty() && !text.contains(needs_quotes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quoting_equals_json_for_any_character_at_any_position() {
        for special in ('\0'..='\u{ff}').chain(['€']) {
            for (before, after) in (0..18).flat_map(|before| [(before, 0), (before, 9)]) {
                let text = format!("{}{special}{}", "a".repeat(before), "b".repeat(after));
                let mut line = String::new();
                quote(&mut line, &text);
                let escape = format!("\\u{:04x}", u32::from(special));
                let mut expected = Value::from(text).to_string();
                if is_deceptive(special) {
                    expected = expected.replace(special, &escape);
                }
                assert_eq!(line, expected);
            }
        }
    }

    #[test]
    fn c1_and_bidirectional_controls_are_escaped() {
        let mut line = String::new();
        quote(&mut line, "é\u{9b}\u{202e}\u{2066}");
        assert_eq!(line, r#""é\u009b\u202e\u2066""#);
    }

    #[test]
    fn decimals_are_padded_and_never_truncated() {
        for value in [0, 7, 10, 999_999, 1_000_000, u64::MAX] {
            for width in [1, 2, 6] {
                let mut line = String::new();
                push_decimal(&mut line, value, width);
                assert_eq!(line, format!("{value:0width$}"));
            }
        }
    }
}
