// SPDX-License-Identifier: Apache-2.0
//! Formats the fields of an event or span.
//!
//! Strings, and other values with special characters, are quoted to prevent log injection by a peer. In plain lines,
//! `Display` values such as addresses are unquoted, as parsers of this format expect.

use std::fmt::{self, Write as _};

use serde_json::Value;
use tracing::field::{Field, Visit};

use super::Format;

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

    /// Appends a field whose value already formats as valid JSON.
    pub(super) fn put(&mut self, name: &str, value: impl fmt::Display) {
        self.name(name);
        let _ = write!(self.pairs, "{value}");
    }

    /// Field names come from the source code and need no escaping.
    fn name(&mut self, name: &str) {
        let (separator, prefix, suffix) = match self.format {
            Format::Plain => (' ', "", "="),
            Format::Json => (',', "\"", "\":"),
        };
        if !self.pairs.is_empty() {
            self.pairs.push(separator);
        }
        self.pairs.extend([prefix, name, suffix]);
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
        self.put(field.name(), value);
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
            self.message = format!("{value:?}");
            return;
        }
        self.name(field.name());
        let start = self.pairs.len();
        let _ = write!(self.pairs, "{value:?}");
        if self.format == Format::Json || !is_bare(&self.pairs[start..]) {
            let text = self.pairs.split_off(start);
            quote(&mut self.pairs, &text);
        }
    }
}

/// Appends `text` as a JSON string.
pub(super) fn quote(line: &mut String, text: &str) {
    // No early exit, so that the compiler can vectorize the scan. Very few strings need escaping.
    let escaped = |any: bool, byte: u8| any | (byte < b' ') | (byte == b'"') | (byte == b'\\');
    if text.bytes().fold(false, escaped) {
        let _ = write!(line, "{}", Value::from(text));
    } else {
        line.push('"');
        line.push_str(text);
        line.push('"');
    }
}

fn is_bare(text: &str) -> bool {
    let needs_quotes =
        |c: char| c.is_whitespace() || c.is_control() || matches!(c, '"' | '=' | '\\');
    !text.is_empty() && !text.contains(needs_quotes)
}
