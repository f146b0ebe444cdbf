// SPDX-License-Identifier: Apache-2.0
//! An event and its spans as one line of text, plain or JSON.

use std::fmt::Write as _;
use std::hash::{DefaultHasher, Hash, Hasher as _};
use std::sync::mpsc::SyncSender;

use serde_json::Value;
use time::OffsetDateTime;
use tracing::{Event, Level, Subscriber, span};
use tracing_subscriber::layer::{Context, Layer};
use tracing_subscriber::registry::LookupSpan;

use super::fields::{Fields, quote};
use super::{Format, Line, READY_MADE, later};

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
        let about = event.metadata();
        let mut fields = Fields::new(self.format, about.fields().len());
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
            level: *about.level(),
            target: about.target(),
            message: &fields.message,
            pairs: &fields.pairs,
            spans,
        };
        if later::in_place(|at, lines| line.write(self.format, at, lines)) {
            return;
        }
        // The receiver lives as long as the process does.
        let _ = self.lines.send(Line::Text {
            text: line.now(self.format),
            repeats: line.repeats(),
        });
    }
}

/// A line about the log itself.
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
    line.now(format)
}

/// All of a line but its time.
#[derive(Hash)]
struct EventLine<'a> {
    level: Level,
    target: &'a str,
    message: &'a str,
    pairs: &'a str,
    spans: Vec<(&'static str, String)>,
}

/// Each of their lines counts, however many there are.
const NEVER_HELD: [&str; 3] = ["access", "denied", READY_MADE];

impl EventLine<'_> {
    /// Of a warning that may be held back when it says the same again: equal for all that do.
    fn repeats(&self) -> Option<u64> {
        (self.level <= Level::WARN && !NEVER_HELD.contains(&self.target)).then(|| {
            let mut hasher = DefaultHasher::new();
            self.hash(&mut hasher);
            hasher.finish()
        })
    }

    fn now(&self, format: Format) -> String {
        let mut line = String::with_capacity(128 + self.message.len() + self.pairs.len());
        self.write(format, OffsetDateTime::now_utc(), &mut line);
        line
    }

    fn write(&self, format: Format, at: OffsetDateTime, line: &mut String) {
        match format {
            _ if self.target == READY_MADE => line.push_str(self.message),
            Format::Plain => self.plain(at, line),
            Format::Json => self.json(at, line),
        }
        line.push('\n');
    }

    fn plain(&self, at: OffsetDateTime, line: &mut String) {
        // The crate's own name in front of each module says nothing in a log that only this program writes.
        let scope = self
            .target
            .split_once("::")
            .map_or(self.target, |(_, module)| module);
        write_time(line, at);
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
    fn json(&self, at: OffsetDateTime, line: &mut String) {
        line.extend([r#"{"level":""#, level_name(self.level), r#"","time":""#]);
        write_time(line, at);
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
        if c.is_control() {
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

fn write_time(line: &mut String, at: OffsetDateTime) {
    let (year, month, day) = at.to_calendar_date();
    let (hour, minute, second, micro) = at.to_hms_micro();
    let month = u8::from(month);
    let _ = write!(
        line,
        "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{micro:06}Z"
    );
}
