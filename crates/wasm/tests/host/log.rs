// SPDX-License-Identifier: Apache-2.0
//! Collects each test thread's log.

use std::cell::RefCell;
use std::sync::Once;

thread_local!(static LOG: RefCell<Vec<u8>> = RefCell::default());

struct ThreadLog;

impl std::io::Write for ThreadLog {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        LOG.with_borrow_mut(|log| log.write(bytes))
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

/// Every test calls this first, because `tracing` caches whether a statement is enabled.
pub(crate) fn install() {
    static INSTALL: Once = Once::new();
    INSTALL.call_once(|| {
        let format = tracing_subscriber::fmt()
            .without_time()
            .with_ansi(false)
            .with_target(false);
        format.with_writer(|| ThreadLog).init();
    });
}

pub(crate) fn take() -> String {
    String::from_utf8(LOG.take()).unwrap()
}
