// SPDX-License-Identifier: Apache-2.0
//! Per-thread pool of pre-created sockets, so that a worker enters a busy pod's namespace once for many connections.
//!
//! A socket keeps its network namespace alive, so the namespace id cannot be reused while the pool holds one. A pod
//! that rarely connects has no pooled sockets, and the pool is cleared every second.

use std::cell::RefCell;
use std::io;

use capture::{Netns, NetnsId};
use foldhash::HashMap;
use socket2::{Domain, Socket};

/// Maximum number of spare sockets created in one batch.
const MAX_BATCH: usize = 16;

/// The batch grows by one for every this many sockets taken, which bounds the share of wasted sockets.
const TAKEN_PER_SPARE: usize = 16;

#[derive(Default)]
struct SpareSockets {
    sockets: Vec<Socket>,
    taken: usize,
}

thread_local! {
    /// By namespace and family.
    static POOL: RefCell<HashMap<(NetnsId, i32), SpareSockets>> = RefCell::default();
}

/// Returns a new TCP socket in the namespace.
pub(super) fn take(netns: &Netns, family: Domain) -> io::Result<Socket> {
    POOL.with_borrow_mut(|pool| {
        let spare = pool.entry((netns.id(), family.into())).or_default();
        spare.taken += 1;
        if let Some(socket) = spare.sockets.pop() {
            return Ok(socket);
        }
        let count = MAX_BATCH.min(spare.taken / TAKEN_PER_SPARE);
        let (socket, more) = capture::socket::tcp_sockets(netns, family, count)?;
        spare.sockets = more;
        Ok(socket)
    })
}

/// Closes this thread's pooled sockets.
pub(crate) fn clear() {
    POOL.take();
}
