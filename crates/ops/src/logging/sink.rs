// SPDX-License-Identifier: Apache-2.0
//! Writes log lines, and buffers them while writes fail.
//!
//! ```text
//!  lines ─► buffer ─► the file behind standard output
//!             │ write fails (disk full): retried every RETRY_INTERVAL
//!             └ more than MAX_BUFFERED_BYTES: the newest lines are dropped and counted
//! ```
//! The process keeps running meanwhile. When writes succeed again, a warning reports the duration of the outage, its
//! cause and the number of lost lines.

use std::io::{self, ErrorKind, Write};
use std::time::{Duration, Instant};

use super::{Format, line};

const MAX_BUFFERED_BYTES: usize = 16 << 20;
/// How often a failed write is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(200);

pub(super) struct Sink<W> {
    out: W,
    /// A description of `out`, for messages.
    name: String,
    format: Format,
    buffer: Vec<u8>,
    /// How many bytes of `buffer` have been written.
    written: usize,
    outage: Option<Outage>,
}

/// An ongoing period of write failures.
struct Outage {
    since: Instant,
    error: io::Error,
    lost: u64,
}

impl<W: Write> Sink<W> {
    pub(super) fn new(out: W, name: String, format: Format) -> Self {
        Self {
            out,
            name,
            format,
            buffer: Vec::new(),
            written: 0,
            outage: None,
        }
    }

    /// Writes as much as possible of these complete lines, and buffers the rest.
    pub(super) fn append(&mut self, lines: &str, now: Instant) {
        let Some(outage) = &mut self.outage else {
            // Without an outage the buffer is empty, so the lines need no copy. `write` repeats a failed write.
            let written = match lines.is_empty() {
                true => 0,
                false => self.out.write(lines.as_bytes()).unwrap_or(0),
            };
            self.buffer.extend_from_slice(&lines.as_bytes()[written..]);
            return self.write(now);
        };
        for line in lines.split_inclusive('\n') {
            let free = MAX_BUFFERED_BYTES.saturating_sub(self.buffer.len() - self.written);
            if line.len() > free {
                outage.lost += 1;
                metrics::counter!("culvert_log_lines_lost_total").increment(1);
            } else {
                self.buffer.extend_from_slice(line.as_bytes());
            }
        }
        self.write(now);
    }

    /// Writes the buffer. After a failure, call it again when [`Self::retry_in`] has elapsed.
    pub(super) fn write(&mut self, now: Instant) {
        if let Err(error) = self.write_all() {
            self.on_error(error, now);
        } else if let Some(outage) = self.outage.take() {
            self.buffer
                .extend_from_slice(self.recovery_warning(&outage, now).as_bytes());
            if let Err(error) = self.write_all() {
                self.on_error(error, now);
            }
        }
    }

    /// The delay until the next retry; `None` if the last write succeeded.
    pub(super) fn retry_in(&self) -> Option<Duration> {
        self.outage.as_ref().map(|_| RETRY_INTERVAL)
    }

    fn write_all(&mut self) -> io::Result<()> {
        while self.written < self.buffer.len() {
            match self.out.write(&self.buffer[self.written..]) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(count) => self.written += count,
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.buffer.clear();
        self.buffer.shrink_to(64 << 10);
        self.written = 0;
        self.out.flush()
    }

    fn on_error(&mut self, error: io::Error, now: Instant) {
        if error.kind() == ErrorKind::BrokenPipe {
            // The reader is gone for good, and there is nowhere to report that.
            self.buffer.clear();
            self.written = 0;
            self.outage = None;
            return;
        }
        metrics::counter!("culvert_log_write_failures_total").increment(1);
        self.buffer.drain(..self.written);
        self.written = 0;
        if self.outage.is_none() {
            // Standard error is the only other output, though it is often the same file.
            let _ = writeln!(
                io::stderr(),
                "cannot write the log to {}: {error}",
                self.name
            );
            self.outage = Some(Outage {
                since: now,
                error,
                lost: 0,
            });
        }
    }

    fn recovery_warning(&self, outage: &Outage, now: Instant) -> String {
        let fields = [
            ("file", self.name.clone().into()),
            ("error", outage.error.to_string().into()),
            ("for_seconds", (now - outage.since).as_secs_f64().into()),
            ("lost_lines", outage.lost.into()),
        ];
        line::warning(self.format, "the log could not be written", fields)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::rc::Rc;

    use super::*;

    /// A writer with limited free space.
    struct Disk {
        free: Rc<Cell<usize>>,
        content: Vec<u8>,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            let count = bytes.len().min(self.free.get());
            if count == 0 && !bytes.is_empty() {
                return Err(ErrorKind::StorageFull.into());
            }
            self.free.set(self.free.get() - count);
            self.content.extend_from_slice(&bytes[..count]);
            Ok(count)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    fn sink(free: usize) -> (Sink<Disk>, Rc<Cell<usize>>) {
        let free = Rc::new(Cell::new(free));
        let disk = Disk {
            free: Rc::clone(&free),
            content: Vec::new(),
        };
        (Sink::new(disk, "/var/log/x".into(), Format::Plain), free)
    }

    #[test]
    fn temporarily_full_disk_loses_and_splits_no_lines() {
        let (mut sink, free) = sink(25);
        let start = Instant::now();
        for number in 0..10 {
            sink.append(&format!("line {number}\n"), start);
        }
        assert_eq!(sink.retry_in(), Some(RETRY_INTERVAL));
        free.set(usize::MAX);
        sink.write(start + Duration::from_secs(3));
        assert_eq!(sink.retry_in(), None);
        sink.append("after\n", start);
        let text = String::from_utf8(sink.out.content).unwrap();
        let lines: Vec<_> = text.lines().collect();
        let expected: Vec<_> = (0..10).map(|number| format!("line {number}")).collect();
        assert_eq!(lines[..10], expected);
        for part in [
            "warn",
            "the log could not be written",
            "file=\"/var/log/x\"",
            "for_seconds=3",
            "lost_lines=0",
        ] {
            assert!(lines[10].contains(part), "{part} in {}", lines[10]);
        }
        assert_eq!(lines[11..], ["after"]);
    }

    #[test]
    fn buffer_is_bounded_and_lost_lines_are_counted() {
        let (mut sink, free) = sink(0);
        let start = Instant::now();
        let line = "x".repeat((1 << 20) - 1) + "\n";
        // The first line is buffered before the write failure is detected.
        for _ in 0..20 {
            sink.append(&line, start);
        }
        assert!(sink.buffer.len() <= MAX_BUFFERED_BYTES);
        free.set(usize::MAX);
        sink.write(start);
        let text = String::from_utf8(sink.out.content).unwrap();
        assert!(
            text.ends_with("lost_lines=4\n"),
            "{}",
            &text[text.len() - 200..]
        );
        assert_eq!(text.lines().count(), 16 + 1);
    }

    #[test]
    fn broken_pipe_is_not_retried() {
        struct ClosedPipe;
        impl Write for ClosedPipe {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(ErrorKind::BrokenPipe.into())
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let mut sink = Sink::new(ClosedPipe, "a pipe".into(), Format::Plain);
        sink.append("line\n", Instant::now());
        assert_eq!((sink.retry_in(), sink.buffer.len()), (None, 0));
    }
}
