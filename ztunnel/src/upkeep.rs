// SPDX-License-Identifier: Apache-2.0
//! Each second each thread lets go of what it has kept for a burst: buffers, sockets, the allocator's free pages.

use std::time::Duration;

use ops::task;
use ops::workers::Workers;

use crate::proxy::stock;

const PERIOD: Duration = Duration::from_secs(1);

/// Begins it on all workers and on the calling thread, for as long as they run.
pub fn start(workers: &Workers) {
    for worker in workers.all() {
        workers.spawn(worker, task::supervised("buffer upkeep", keep_up()));
    }
    task::spawn("buffer upkeep", keep_up());
}

async fn keep_up() {
    loop {
        tokio::time::sleep(PERIOD).await;
        hbone::free_spare_buffers();
        stock::clear();
        capture::memory::give_back();
    }
}
