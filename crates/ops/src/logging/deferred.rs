// SPDX-License-Identifier: Apache-2.0
//! Deferred logging: events are formatted on the writer thread, which keeps that cost off the workers.

use std::cell::RefCell;
use std::sync::OnceLock;
use std::sync::mpsc::SyncSender;

use time::OffsetDateTime;

use super::Line;

static WRITER: OnceLock<SyncSender<Line>> = OnceLock::new();

thread_local! {
    /// Set while the writer runs deferred events: their timestamp and the output buffer.
    static DEFERRED_OUTPUT: RefCell<Option<(OffsetDateTime, String)>> = const { RefCell::new(None) };
}

/// Runs `events` on the writer thread. The lines get the timestamp and queue position of this call, have no span and
/// are never suppressed as repeats. If there is no writer thread, they are logged immediately.
pub fn defer(events: impl FnOnce() + Send + 'static) {
    let Some(writer) = WRITER.get() else {
        return events();
    };
    // The receiver lives as long as the process does.
    let _ = writer.send(Line::Deferred(DeferredEvents {
        timestamp: OffsetDateTime::now_utc(),
        events: Box::new(events),
    }));
}

pub(super) fn set_writer(writer: SyncSender<Line>) {
    WRITER.get_or_init(|| writer);
}

pub(super) struct DeferredEvents {
    pub(super) timestamp: OffsetDateTime,
    pub(super) events: Box<dyn FnOnce() + Send>,
}

impl DeferredEvents {
    /// Runs the events and appends their lines to `lines`.
    pub(super) fn run(self, lines: &mut String) {
        DEFERRED_OUTPUT.set(Some((self.timestamp, std::mem::take(lines))));
        (self.events)();
        *lines = DEFERRED_OUTPUT
            .take()
            .map(|(_, lines)| lines)
            .unwrap_or_default();
    }
}

/// If the writer is running deferred events on this thread, writes straight to its buffer and returns true. Sending to
/// its own queue could deadlock.
pub(super) fn try_write_direct(write: impl FnOnce(OffsetDateTime, &mut String)) -> bool {
    let written = DEFERRED_OUTPUT.try_with(|output| {
        output
            .borrow_mut()
            .as_mut()
            .map(|(timestamp, lines)| write(*timestamp, lines))
    });
    matches!(written, Ok(Some(())))
}
