// SPDX-License-Identifier: Apache-2.0
//! Lines that the writer makes itself, so that a worker spends nothing on their words.

use std::cell::RefCell;
use std::sync::OnceLock;
use std::sync::mpsc::SyncSender;

use time::OffsetDateTime;

use super::Line;

static WRITER: OnceLock<SyncSender<Line>> = OnceLock::new();

thread_local! {
    /// While the writer tells what was left to it: when that was, and the lines so far.
    static TELLING: RefCell<Option<(OffsetDateTime, String)>> = const { RefCell::new(None) };
}

/// Runs `events` on the log's own thread. Their lines bear the time of this call and stand where they would stand now;
/// they are within no span and are never held back as repeats. Where there is no such thread they are logged at once.
pub fn later(events: impl FnOnce() + Send + 'static) {
    let Some(writer) = WRITER.get() else {
        return events();
    };
    // The receiver lives as long as the process does.
    let _ = writer.send(Line::Later(Later {
        at: OffsetDateTime::now_utc(),
        events: Box::new(events),
    }));
}

pub(super) fn set_writer(writer: SyncSender<Line>) {
    WRITER.get_or_init(|| writer);
}

pub(super) struct Later {
    pub(super) at: OffsetDateTime,
    pub(super) events: Box<dyn FnOnce() + Send>,
}

impl Later {
    /// Appends its lines.
    pub(super) fn tell(self, lines: &mut String) {
        TELLING.set(Some((self.at, std::mem::take(lines))));
        (self.events)();
        *lines = TELLING.take().map(|(_, lines)| lines).unwrap_or_default();
    }
}

/// Has a line written in place, if this is the writer telling: by way of its own queue it could wait for itself.
pub(super) fn in_place(write: impl FnOnce(OffsetDateTime, &mut String)) -> bool {
    let written = TELLING.try_with(|telling| {
        telling
            .borrow_mut()
            .as_mut()
            .map(|(at, lines)| write(*at, lines))
    });
    matches!(written, Ok(Some(())))
}
