// SPDX-License-Identifier: Apache-2.0
//! Logging: one line per event on standard output, with a filter that can be changed at run time.
//!
//! Plain lines are tab-separated: time (RFC 3339 UTC, microseconds), level, scope with its spans, message, fields. JSON
//! lines contain `level`, `time`, `scope`, `message`, the event's fields, then one object per span. Both are Istio's
//! formats, which its tools parse.
//!
//! A dedicated thread writes the lines from a bounded queue, so slow output does not affect the data plane until
//! [`QUEUE_CAPACITY`] lines are queued. Then callers block, because losing an access log line is worse. The first line
//! is written at once, and those of the next 20 ms as a batch. Repeated warnings are suppressed and counted; access log
//! lines never are. If the disk is full, lines are buffered up to a limit without blocking (see `sink`).
//!
//! The format and the writer are hand-written, in place of those of `tracing-subscriber` and `tracing-appender`, for
//! Istio's format and for this defined behaviour on a full disk.

mod dedup;
mod deferred;
mod fields;
mod line;
mod sink;

use std::fs::File;
use std::os::fd::AsFd as _;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, RecvTimeoutError, SyncSender, TrySendError};
use std::time::{Duration, Instant};
use std::{fmt, io};

use parking_lot::Mutex;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Registry, reload};

use dedup::Deduplicator;
pub use deferred::defer;
use line::LineLayer;
use sink::Sink;

/// The capacity of the writer's queue, in lines.
pub const QUEUE_CAPACITY: usize = 10_000;
/// The target of events whose message is an already formatted line, which is written verbatim.
pub const PREFORMATTED_TARGET: &str = "access::line";
/// The maximum number of lines per write.
const MAX_BATCH_LINES: usize = 256;
/// How long lines accumulate after a write. Waking the writer for each line costs more than formatting it.
const BATCH_DELAY: Duration = Duration::from_millis(20);

/// The maximum number of directives in a filter. Each is checked against every event.
const MAX_DIRECTIVES: usize = 64;

/// The log line format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum Format {
    /// Tab-separated text.
    #[default]
    Plain,
    /// One JSON object per line.
    Json,
}

/// The logging configuration.
#[derive(Debug, Clone, Default)]
pub struct LogConfig {
    /// The line format: JSON if `LOG_FORMAT=json`, otherwise plain.
    pub format: Format,
    /// `RUST_LOG`: a comma-separated list of `level` or `target=level`; empty means `info`.
    pub filter: String,
    /// Directives that apply unless the filter names the same target. They are not shown as part of the filter.
    pub base_directives: &'static str,
}

/// Crates whose log targets include other crates, such as `[("cluster", &["kinds"])]`. A directive that names the first
/// also applies to the others, unless the filter names them itself. Operators then need not know how a program is split.
pub type TargetAliases = &'static [(&'static str, &'static [&'static str])];

/// Why logging could not be set up or changed.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    /// The filter does not parse.
    #[error("log filter {filter:?}: {reason}")]
    Filter {
        /// The invalid filter.
        filter: String,
        /// What is wrong with it.
        reason: String,
    },
    /// Logging is already initialized.
    #[error("logging is set up already")]
    AlreadySetUp,
    /// The writer thread could not be started.
    #[error("cannot start the log writer: {0}")]
    Writer(#[from] io::Error),
}

/// A handle to the running logger. Clones share it.
#[derive(Clone)]
pub struct Logs {
    filter: reload::Handle<EnvFilter, Registry>,
    current: Arc<Mutex<String>>,
    default: Arc<str>,
    base_directives: &'static str,
    aliases: TargetAliases,
    lines: SyncSender<Line>,
}

impl fmt::Debug for Logs {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Logs").field(&self.filter()).finish()
    }
}

enum Line {
    Text {
        text: String,
        /// A hash that is equal for identical warnings; `None` if the line is never suppressed.
        dedup_key: Option<u64>,
    },
    Deferred(deferred::DeferredEvents),
    Flush(SyncSender<()>),
}

/// Starts logging to standard output for the whole process.
///
/// # Errors
/// Fails if the filter is invalid or logging is already initialized.
pub fn init(config: &LogConfig) -> Result<Logs, LogError> {
    init_with_aliases(config, &[])
}

/// Like [`init`], for a program whose code is spread over several crates.
///
/// # Errors
/// As [`init`].
pub fn init_with_aliases(config: &LogConfig, aliases: TargetAliases) -> Result<Logs, LogError> {
    let text = if config.filter.trim().is_empty() {
        "info"
    } else {
        config.filter.trim()
    };
    let (filter, handle) = reload::Layer::new(parse_filter(config.base_directives, aliases, text)?);
    let (lines, queue) = mpsc::sync_channel(QUEUE_CAPACITY);
    let dedup = Deduplicator::new(config.format);
    // Bypass std's stdout buffer, which does not report how much of a line was written before an error.
    let out = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    let mut sink = Sink::new(out, stdout_path(), config.format);
    std::thread::Builder::new()
        .name("log".into())
        .spawn(move || write_lines(&queue, dedup, &mut sink))?;
    let layer = LineLayer {
        format: config.format,
        lines: lines.clone(),
    };
    tracing_subscriber::registry()
        .with(filter)
        .with(layer)
        .try_init()
        .map_err(|_| LogError::AlreadySetUp)?;
    deferred::set_writer(lines.clone());
    Ok(Logs {
        filter: handle,
        current: Arc::new(Mutex::new(text.to_owned())),
        default: text.into(),
        base_directives: config.base_directives,
        aliases,
        lines,
    })
}

impl Logs {
    /// The active filter.
    pub fn filter(&self) -> String {
        self.current.lock().clone()
    }

    /// Adds directives to the active filter. Each replaces any existing directive for its target.
    ///
    /// # Errors
    /// Fails if the directives are invalid or too many. The filter is then unchanged.
    pub fn add(&self, directives: &str) -> Result<String, LogError> {
        self.set(merged(&self.filter(), directives))
    }

    /// Restores the initial filter, then adds `directives`.
    ///
    /// # Errors
    /// As [`Self::add`].
    pub fn reset(&self, directives: &str) -> Result<String, LogError> {
        self.set(merged(&self.default, directives))
    }

    /// Waits, up to `limit`, until all lines logged so far are written.
    pub fn flush(&self, limit: Duration) {
        let (done, written) = mpsc::sync_channel(1);
        let start = Instant::now();
        let mut request = Line::Flush(done);
        // The channel has no send with a timeout.
        while let Err(TrySendError::Full(rejected)) = self.lines.try_send(request) {
            if start.elapsed() >= limit {
                return;
            }
            request = rejected;
            wait_for_batch();
        }
        let _ = written.recv_timeout(limit.saturating_sub(start.elapsed()));
    }

    fn set(&self, text: String) -> Result<String, LogError> {
        let filter = parse_filter(self.base_directives, self.aliases, &text)?;
        let mut current = self.current.lock();
        self.filter
            .reload(filter)
            .map_err(|error| LogError::Filter {
                filter: text.clone(),
                reason: error.to_string(),
            })?;
        current.clone_from(&text);
        Ok(text)
    }
}

/// Merges two filters. Each target appears once, with its last level.
fn merged(filter: &str, extra: &str) -> String {
    let target = |item: &str| {
        item.rsplit_once('=')
            .map_or("", |(target, _)| target)
            .to_owned()
    };
    let mut items: Vec<&str> = Vec::new();
    let all = filter.split(',').chain(extra.split(',')).map(str::trim);
    for item in all.filter(|item| !item.is_empty()) {
        items.retain(|kept| target(kept) != target(item));
        items.push(item);
    }
    items.join(",")
}

/// Repeats each directive that names an aliased crate for its aliases, with the same module path, span and level.
fn aliased_directives(aliases: TargetAliases, filter: &str) -> String {
    let mut directives = Vec::new();
    for item in filter.split(',').map(str::trim) {
        let (name, rest) = item.split_at(item.find([':', '[', '=']).unwrap_or(0));
        for (_, crates) in aliases.iter().filter(|(aliased, _)| *aliased == name) {
            directives.extend(crates.iter().map(|alias| format!("{alias}{rest}")));
        }
    }
    directives.join(",")
}

/// Rewrites each bare target of a `RUST_LOG` value as `target=trace`, which is what it means to Istio's ztunnel.
pub fn expand_bare_targets(filter: &str) -> String {
    let item = |item: &str| match item.trim() {
        bare if !bare.is_empty() && !bare.contains('=') && !is_level(bare) => {
            format!("{bare}=trace")
        }
        _ => item.to_owned(),
    };
    filter.split(',').map(item).collect::<Vec<_>>().join(",")
}

fn is_level(text: &str) -> bool {
    let levels = ["off", "error", "warn", "info", "debug", "trace"];
    let numbers = ["0", "1", "2", "3", "4", "5"];
    numbers.contains(&text) || levels.contains(&text.to_ascii_lowercase().as_str())
}

/// Rejects a directive without a level, which would silently enable everything for that target.
fn parse_filter(
    base_directives: &str,
    aliases: TargetAliases,
    text: &str,
) -> Result<EnvFilter, LogError> {
    let invalid = |reason: String| LogError::Filter {
        filter: text.to_owned(),
        reason,
    };
    let items = || text.split(',').map(str::trim).filter(|i| !i.is_empty());
    if items().count() > MAX_DIRECTIVES {
        return Err(invalid(format!(
            "it has more than {MAX_DIRECTIVES} directives"
        )));
    }
    for item in items() {
        let level = item.rsplit('=').next().unwrap_or(item);
        if !is_level(level) {
            return Err(invalid(format!(
                "{item:?} does not end in a level: off, error, warn, info, debug or trace"
            )));
        }
    }
    let implied = merged(base_directives, &aliased_directives(aliases, text));
    EnvFilter::try_new(merged(&implied, text)).map_err(|error| invalid(error.to_string()))
}

/// The path behind standard output, for error messages.
fn stdout_path() -> String {
    std::fs::read_link("/proc/self/fd/1").map_or_else(
        |_| "standard output".to_owned(),
        |path| path.display().to_string(),
    )
}

fn write_lines<W: io::Write>(queue: &Receiver<Line>, mut dedup: Deduplicator, sink: &mut Sink<W>) {
    let mut batch = String::new();
    loop {
        let waits = [dedup.next_expiry(Instant::now()), sink.retry_in()];
        let mut next = match waits.into_iter().flatten().min() {
            None => queue.recv().map_err(|_| RecvTimeoutError::Disconnected),
            Some(wait) => queue.recv_timeout(wait),
        };
        let closed = matches!(next, Err(RecvTimeoutError::Disconnected));
        let now = Instant::now();
        batch.extend(dedup.take_expired(now));
        let mut flushed = None;
        let mut batch_full = false;
        for count in 1.. {
            match next {
                Ok(Line::Text {
                    text,
                    dedup_key: None,
                }) => batch.push_str(&text),
                Ok(Line::Text {
                    text,
                    dedup_key: Some(key),
                }) => batch.extend(dedup.filter(key, text, now)),
                Ok(Line::Deferred(deferred)) => deferred.run(&mut batch),
                // Lines queued after a flush request go into the next batch.
                Ok(Line::Flush(done)) => flushed = Some(done),
                Err(_) => break,
            }
            batch_full = count == MAX_BATCH_LINES;
            if batch_full || flushed.is_some() {
                break;
            }
            next = queue.try_recv().map_err(|_| RecvTimeoutError::Timeout);
        }
        if closed || flushed.is_some() {
            batch.extend(dedup.take_all());
        }
        sink.append(&batch, now);
        batch.clear();
        if closed {
            return;
        }
        match flushed {
            Some(done) => {
                let _ = done.try_send(());
            }
            None if batch_full => {}
            None => wait_for_batch(),
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "the callers are the writer's own thread, and `flush`, which blocks by contract"
)]
fn wait_for_batch() {
    std::thread::sleep(BATCH_DELAY);
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;

    /// Runs `events` and returns the lines that it logged.
    fn lines(format: Format, events: impl FnOnce()) -> Vec<String> {
        let (sender, queue) = mpsc::sync_channel(QUEUE_CAPACITY);
        let layer = LineLayer {
            format,
            lines: sender,
        };
        tracing::subscriber::with_default(tracing_subscriber::registry().with(layer), events);
        let mut out = Vec::new();
        let mut sink = Sink::new(&mut out, "the test".to_owned(), format);
        write_lines(&queue, Deduplicator::new(format), &mut sink);
        let text = String::from_utf8(out).unwrap();
        text.lines().map(str::to_owned).collect()
    }

    #[test]
    fn a_plain_line_has_five_columns_and_quoted_text() {
        let got = lines(Format::Plain, || {
            let span = tracing::info_span!("inbound", id = 7u64, peer = "a b");
            span.in_scope(|| {
                tracing::info!(target: "access", { src.addr = %"1.2.3.4:5", src.workload = "a-1", bytes = 9u64, why = %"a b=c" }, "connection\ncomplete");
            });
        });
        let columns: Vec<_> = got[0].split('\t').collect();
        assert_eq!(got.len(), 1, "{got:?}");
        assert_eq!(columns[0].len(), "2026-01-02T03:04:05.000000Z".len());
        assert_eq!(
            columns[1..],
            [
                "info",
                "access:inbound{id=7 peer=\"a b\"}",
                "connection\\ncomplete",
                "src.addr=1.2.3.4:5 src.workload=\"a-1\" bytes=9 why=\"a b=c\""
            ]
        );
    }

    #[test]
    fn a_json_line_is_one_object_with_the_spans_as_objects() {
        let got = lines(Format::Json, || {
            let span = tracing::info_span!("proxy", wl = "ns/name");
            span.in_scope(|| tracing::warn!(error = "no \"way\"", "failed"));
        });
        assert!(
            got[0].starts_with("{\"level\":\"warn\",\"time\":"),
            "{}",
            got[0]
        );
        let object: Value = serde_json::from_str(&got[0]).unwrap();
        assert_eq!(object["level"], "warn");
        assert_eq!(object["message"], "failed");
        assert_eq!(object["error"], "no \"way\"");
        assert_eq!(object["proxy"]["wl"], "ns/name");
        assert!(
            object["scope"]
                .as_str()
                .unwrap()
                .starts_with("ops::logging")
        );
    }

    #[test]
    fn filter_overrides_base_directive_for_the_same_target() {
        for (filter, expected) in [
            ("off", "denied=warn,off"),
            ("info,denied=off", "info,denied=off"),
        ] {
            assert_eq!(merged("denied=warn", filter), expected);
        }
    }

    #[test]
    fn a_directive_for_a_crate_also_selects_its_aliases() {
        const ALIASES: TargetAliases = &[("waypoint", &["l7_rules", "l7_proxy"])];
        for (text, expected) in [
            ("info", [false, false, false]),
            ("info,waypoint=debug", [true, true, false]),
            ("debug,waypoint=warn", [false, false, true]),
            ("waypoint::route=debug", [true, false, false]),
            ("l7_proxy=off,waypoint=debug", [true, false, false]),
            ("waypoints=debug", [false, false, false]),
        ] {
            let filter = parse_filter("", ALIASES, text).unwrap();
            let subscriber = tracing_subscriber::registry().with(filter);
            let enabled = tracing::subscriber::with_default(subscriber, || {
                [
                    tracing::enabled!(target: "l7_rules::route", tracing::Level::DEBUG),
                    tracing::enabled!(target: "l7_proxy", tracing::Level::DEBUG),
                    tracing::enabled!(target: "hbone", tracing::Level::DEBUG),
                ]
            });
            assert_eq!(enabled, expected, "{text}");
        }
    }

    #[test]
    fn repeated_warnings_are_suppressed_but_access_logs_are_not() {
        for format in [Format::Plain, Format::Json] {
            let got = lines(format, || {
                for _ in 0..50 {
                    tracing::warn!(port = 1u64, "cannot accept");
                    tracing::warn!(target: "access", "connection failed");
                }
                tracing::warn!(port = 2u64, "cannot accept");
            });
            let count = |part: &str| got.iter().filter(|line| line.contains(part)).count();
            assert_eq!(count("connection failed"), 50);
            assert_eq!(count("cannot accept"), 5 + 1 + 1);
            let last = got.iter().find(|line| line.contains("repeated"));
            assert!(last.is_some_and(|line| line.contains("45")), "{got:?}");
        }
    }

    #[test]
    fn deferred_events_keep_their_order_and_timestamp() {
        let mut batch = "before\n".to_owned();
        let queued = lines(Format::Plain, || {
            let deferred = deferred::DeferredEvents {
                timestamp: time::OffsetDateTime::UNIX_EPOCH,
                events: Box::new(|| tracing::info!(target: "access", n = 1, "late")),
            };
            deferred.run(&mut batch);
            tracing::info!("as usual");
        });
        assert_eq!(
            batch,
            "before\n1970-01-01T00:00:00.000000Z\tinfo\taccess\tlate\tn=1\n"
        );
        assert!(
            matches!(&queued[..], [line] if line.ends_with("as usual")),
            "{queued:?}"
        );
    }

    #[test]
    fn values_cannot_inject_fields_or_lines() {
        for value in [
            "",
            "a\"b",
            "a\\",
            "a\nb",
            "\u{1b}[2J",
            "ä b",
            "x=1",
            "\u{2028}",
        ] {
            let emit = || tracing::info!(text = value, shown = %value, "m");
            let object: Value = serde_json::from_str(&lines(Format::Json, emit)[0]).unwrap();
            assert_eq!([&object["text"], &object["shown"]], [value; 2]);
            let plain = lines(Format::Plain, emit);
            let quoted = Value::from(value)
                .to_string()
                .replace('\u{2028}', r"\u2028");
            assert!(
                plain[0].ends_with(&format!("\ttext={quoted} shown={quoted}")),
                "{plain:?}"
            );
        }
    }

    #[test]
    fn flush_waits_for_room_in_a_full_queue() {
        const LIMIT: Duration = Duration::from_millis(20);
        // Without capacity, the queue is always full.
        let (lines, _queue) = mpsc::sync_channel(0);
        let logs = Logs {
            filter: reload::Layer::new(EnvFilter::new("info")).1,
            current: Arc::default(),
            default: "".into(),
            base_directives: "",
            aliases: &[],
            lines,
        };
        let start = Instant::now();
        logs.flush(LIMIT);
        assert!(start.elapsed() >= LIMIT);
    }

    #[test]
    fn no_line_is_lost_between_batches() {
        let got = lines(Format::Plain, || {
            for i in 0..1000u64 {
                tracing::info!(i, "n");
            }
        });
        assert_eq!(got.len(), 1000);
        assert!(got[999].ends_with("i=999"), "{}", got[999]);
    }

    #[test]
    fn merged_filter_has_each_target_once_with_its_last_level() {
        for (filter, extra, expected) in [
            ("info", "", "info"),
            ("info", "debug", "debug"),
            ("info", "a=debug", "info,a=debug"),
            ("info,a=debug", "a=trace,b=off", "info,a=trace,b=off"),
            ("info,a=debug", "warn", "a=debug,warn"),
            ("info, a[x=1]=debug", " a[x=1]=off ,", "info,a[x=1]=off"),
        ] {
            assert_eq!(merged(filter, extra), expected, "{filter} and {extra}");
        }
        let many = vec!["a=info"; MAX_DIRECTIVES + 1].join(",");
        assert!(parse_filter("", &[], &many).is_err());
    }

    #[test]
    fn directive_without_a_level_is_rejected_and_named() {
        for (filter, ok) in [
            ("info", true),
            ("warn,access=info", true),
            ("debug,", true),
            ("access", false),
            ("access=loud", false),
        ] {
            assert_eq!(parse_filter("", &[], filter).is_ok(), ok, "{filter}");
        }
        let error = parse_filter("", &[], "info,hyper").unwrap_err().to_string();
        assert!(
            error.contains("\"hyper\" does not end in a level"),
            "{error}"
        );
    }
}
