// SPDX-License-Identifier: Apache-2.0
//! Formats an event and its spans as one plain or JSON line.

use std::cell::{Cell, RefCell};
use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::mpsc::SyncSender;

use serde_json::Value;
use time::OffsetDateTime;
use tracing::{Event, Level, Subscriber, span};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

use super::fields::{Fields, is_deceptive, push_decimal, push_visible, quote};
use super::{Format, Line, PREFORMATTED_TARGET, deferred};

thread_local! {
    /// The buffers of this thread's last event.
    static SPARE_FIELDS: Cell<Fields> = Cell::default();
    /// The second of this thread's last line, and its text.
    static LAST_SECOND: RefCell<(Option<OffsetDateTime>, String)> = const { RefCell::new((None, String::new())) };
}

/// Sends each event to the writer as a line.
pub(super) struct LineLayer {
    pub(super) format: Format,
    pub(super) lines: SyncSender<Line>,
}

/// A span's fields, kept for the lines of the events within it.
struct SpanFields(Fields);

impl<S> Layer<S> for LineLayer
where
    S: Subscriber + for<'a> LookupSpan<'a>,
{
    fn on_new_span(
        &self,
        attributes: &span::Attributes<'_>,
        id: &span::Id,
        context: Context<'_, S>,
    ) {
        if let Some(span) = context.span(id) {
            let mut fields = Fields::new(self.format, attributes.fields().len());
            attributes.record(&mut fields);
            span.extensions_mut().insert(SpanFields(fields));
        }
    }

    fn on_record(&self, id: &span::Id, values: &span::Record<'_>, context: Context<'_, S>) {
        if let Some(span) = context.span(id)
            && let Some(SpanFields(fields)) = span.extensions_mut().get_mut::<SpanFields>()
        {
            values.record(fields);
        }
    }

    fn on_event(&self, event: &Event<'_>, context: Context<'_, S>) {
        let metadata = event.metadata();
        // An exiting thread may have dropped its variables.
        let mut fields = SPARE_FIELDS.try_with(Cell::take).unwrap_or_default();
        fields.reset(self.format);
        event.record(&mut fields);
        let mut spans = Vec::new();
        if let Some(scope) = context.event_scope(event) {
            for span in scope.from_root() {
                let extensions = span.extensions();
                let pairs = extensions.get::<SpanFields>().map(|f| f.0.pairs.clone());
                spans.push((span.name(), pairs.unwrap_or_default()));
            }
        }
        let line = EventLine {
            level: *metadata.level(),
            target: metadata.target(),
            message: &fields.message,
            pairs: &fields.pairs,
            spans,
        };
        if !deferred::try_write_direct(|timestamp, lines| line.write(self.format, timestamp, lines))
        {
            // The receiver lives as long as the process does.
            let _ = self.lines.send(Line::Text {
                text: line.format_now(self.format),
                dedup_key: line.dedup_key(),
            });
        }
        let _ = SPARE_FIELDS.try_with(|spare| spare.set(fields));
    }
}

/// Formats a warning about the logger itself.
pub(super) fn warning<const N: usize>(
    format: Format,
    message: &str,
    values: [(&'static str, Value); N],
) -> String {
    let mut fields = Fields::new(format, N);
    for (name, value) in values {
        fields.put(name, value);
    }
    let line = EventLine {
        level: Level::WARN,
        target: module_path!(),
        message,
        pairs: &fields.pairs,
        spans: Vec::new(),
    };
    line.format_now(format)
}

/// A log line without its timestamp.
#[derive(Hash)]
struct EventLine<'a> {
    level: Level,
    target: &'a str,
    message: &'a str,
    pairs: &'a str,
    spans: Vec<(&'static str, String)>,
}

/// Targets whose lines are never suppressed as repeats.
const UNSUPPRESSED_TARGETS: [&str; 3] = ["access", "denied", PREFORMATTED_TARGET];

impl EventLine<'_> {
    /// For a warning or error that may be suppressed, a hash that is equal for identical lines.
    fn dedup_key(&self) -> Option<u64> {
        (self.level <= Level::WARN && !UNSUPPRESSED_TARGETS.contains(&self.target)).then(|| {
            let mut hasher = DefaultHasher::new();
            self.hash(&mut hasher);
            hasher.finish()
        })
    }

    fn format_now(&self, format: Format) -> String {
        let mut line = String::with_capacity(128 + self.message.len() + self.pairs.len());
        self.write(format, OffsetDateTime::now_utc(), &mut line);
        line
    }

    fn write(&self, format: Format, timestamp: OffsetDateTime, line: &mut String) {
        match format {
            _ if self.target == PREFORMATTED_TARGET => push_visible(line, self.message),
            Format::Plain => self.write_plain(timestamp, line),
            Format::Json => self.write_json(timestamp, line),
        }
        line.push('\n');
    }

    fn write_plain(&self, timestamp: OffsetDateTime, line: &mut String) {
        // Strip the crate name, which adds nothing in a log that only this binary writes.
        let scope = self
            .target
            .split_once("::")
            .map_or(self.target, |(_, module)| module);
        write_time(line, timestamp);
        line.extend(["\t", level_name(self.level), "\t", scope]);
        for (name, pairs) in &self.spans {
            line.extend([":", name]);
            if !pairs.is_empty() {
                line.extend(["{", pairs, "}"]);
            }
        }
        line.push('\t');
        escape_control(line, self.message);
        if !self.pairs.is_empty() {
            line.extend(["\t", self.pairs]);
        }
    }

    /// Written by hand, since the order of the keys is part of the format and a map would sort them.
    fn write_json(&self, timestamp: OffsetDateTime, line: &mut String) {
        line.extend([r#"{"level":""#, level_name(self.level), r#"","time":""#]);
        write_time(line, timestamp);
        line.push_str(r#"","scope":"#);
        quote(line, self.target);
        line.push_str(r#","message":"#);
        quote(line, self.message);
        if !self.pairs.is_empty() {
            line.extend([",", self.pairs]);
        }
        for (name, pairs) in &self.spans {
            line.extend([",\"", name, "\":{", pairs, "}"]);
        }
        line.push('}');
    }
}

fn escape_control(line: &mut String, text: &str) {
    for c in text.chars() {
        if c.is_control() || is_deceptive(c) {
            let _ = write!(line, "{}", c.escape_default());
        } else {
            line.push(c);
        }
    }
}

fn level_name(level: Level) -> &'static str {
    match level {
        Level::ERROR => "error",
        Level::WARN => "warn",
        Level::INFO => "info",
        Level::DEBUG => "debug",
        Level::TRACE => "trace",
    }
}

fn write_time(line: &mut String, timestamp: OffsetDateTime) {
    let second = timestamp.replace_nanosecond(0).ok();
    let cached = LAST_SECOND.try_with(|last| {
        let (last_second, text) = &mut *last.borrow_mut();
        if *last_second != second {
            *last_second = second;
            text.clear();
            write_second(text, timestamp);
        }
        line.push_str(text);
    });
    if cached.is_err() {
        write_second(line, timestamp);
    }

    push_decimal(line, timestamp.microsecond().into(), 6);
    line.push('Z');
}

fn write_second(line: &mut String, timestamp: OffsetDateTime) {
    let (year, month, day) = timestamp.to_calendar_date();
    let (hour, minute, second) = timestamp.to_hms();
    let mut push = |value: u32, width, separator| {
        push_decimal(line, value.into(), width);
        line.push(separator);
    };
    push(year.unsigned_abs(), 4, '-');
    push(u8::from(month).into(), 2, '-');
    push(day.into(), 2, 'T');
    push(hour.into(), 2, ':');
    push(minute.into(), 2, ':');
    push(second.into(), 2, '.');
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_is_right_within_and_across_seconds() {
        for (micros, expected) in [
            (1, "1970-01-01T00:00:00.000001Z"),
            (999_999, "1970-01-01T00:00:00.999999Z"),
            (86_400_000_000, "1970-01-02T00:00:00.000000Z"),
            (1_000_000, "1970-01-01T00:00:01.000000Z"),
        ] {
            let mut line = String::new();
            write_time(
                &mut line,
                OffsetDateTime::UNIX_EPOCH + time::Duration::microseconds(micros),
            );
            assert_eq!(line, expected);
        }
    }
}
