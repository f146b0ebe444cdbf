// SPDX-License-Identifier: Apache-2.0
//! Lets tokio wait for a socket of a kind that it has no type for.

use std::io;
use std::os::fd::OwnedFd;

use tokio::io::unix::AsyncFd;

/// Registers a non-blocking descriptor with the current runtime.
#[expect(
    unsafe_code,
    reason = "tokio requires the caller to guarantee that the descriptor stays valid"
)]
pub fn register(fd: OwnedFd) -> io::Result<AsyncFd<OwnedFd>> {
    // SAFETY: an OwnedFd is open, names the same description for its whole life, and the AsyncFd takes it over.
    Ok(unsafe { AsyncFd::register(fd) }?)
}
