// SPDX-License-Identifier: Apache-2.0
//! Periodic memory trim. Every second, each thread frees what it cached for a burst: buffers, sockets and the
//! allocator's free pages.

use std::time::Duration;

use ops::task;
use ops::workers::Workers;

use crate::proxy::context::socket_pool;

const TRIM_INTERVAL: Duration = Duration::from_secs(1);

/// Starts the trim task on all workers and on the calling thread.
pub(crate) fn start(workers: &Workers) {
    for worker in workers.all() {
        workers.spawn(worker, task::supervised("memory trim", trim_periodically()));
    }
    task::spawn("memory trim", trim_periodically());
}

async fn trim_periodically() {
    loop {
        tokio::time::sleep(TRIM_INTERVAL).await;
        hbone::free_spare_buffers();
        socket_pool::clear();
        mimalloc::collect(true);
        capture::memory::trim_libc();
    }
}
