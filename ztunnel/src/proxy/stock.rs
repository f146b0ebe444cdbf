// SPDX-License-Identifier: Apache-2.0
//! Sockets made ahead, so that a worker enters a busy pod's namespace once for many connections.
//!
//! A socket belongs to the namespace that it was made in, and keeps it alive: while any is in stock, the namespace's id
//! can't become another's. A pod that connects seldom has none, and all are closed each second.

use std::cell::RefCell;
use std::io;

use capture::{Netns, NetnsId};
use foldhash::HashMap;
use socket2::{Domain, Socket};

/// Sockets that are made at once, at most.
const AT_ONCE: usize = 16;

/// One more is made at once for each so many that were taken: that bounds the share of those made in vain.
const EARNED_BY: usize = 16;

#[derive(Default)]
struct Shelf {
    sockets: Vec<Socket>,
    taken: usize,
}

thread_local! {
    /// By namespace and family.
    static STOCK: RefCell<HashMap<(NetnsId, i32), Shelf>> = RefCell::default();
}

/// A fresh TCP socket of a namespace.
pub(super) fn take(netns: &Netns, family: Domain) -> io::Result<Socket> {
    STOCK.with_borrow_mut(|stock| {
        let shelf = stock.entry((netns.id(), family.into())).or_default();
        shelf.taken += 1;
        if let Some(socket) = shelf.sockets.pop() {
            return Ok(socket);
        }
        let count = AT_ONCE.min(shelf.taken / EARNED_BY);
        let (socket, more) = capture::socket::tcp_sockets(netns, family, count)?;
        shelf.sockets = more;
        Ok(socket)
    })
}

/// Closes what this thread has in stock.
pub fn clear() {
    STOCK.take();
}
