// SPDX-License-Identifier: Apache-2.0
//! Zero-copy relay of one bulk direction with splice(2): socket → pipe → socket.
//!
//! Splicing pays off only for large reads, so a direction switches to it when it becomes bulk and back to copying when
//! it no longer is. A pipe is leased only while it contains bytes. Each worker's pipes are bounded in number, and an
//! idle connection holds none.

use std::fs::File;
use std::future::poll_fn;
use std::io::{self, Read as _};
use std::os::fd::AsFd;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use nix::errno::Errno;
use nix::fcntl::{FcntlArg, OFlag, SpliceFFlags, fcntl, splice};
use parking_lot::Mutex;
use tokio::io::Interest;
use tokio::net::TcpStream;

use super::from_socket::{CopyFault, wait_reset_and_grace};
use super::reader::{LARGE_READ, SMALL_READ};
use crate::meter::{Direction, Meter};
use crate::poll_budget::POLL_BUDGET_BYTES;

/// Maximum bytes per splice, and so the most that a stalled direction buffers here.
const MAX_SPLICE_SIZE: usize = 512 * 1024;
/// Requested pipe capacity. A partly used page counts in full.
const PIPE_CAPACITY: i32 = 256 * 1024;
/// A direction returns to copying after this many small reads with no large read between them.
const MAX_SMALL_READS: u32 = 16;
/// Maximum pipes in use per worker; each takes two file descriptors. At the limit, directions copy instead.
const MAX_LEASED_PIPES: usize = 64;
/// Maximum idle pipes cached per worker.
const MAX_IDLE_PIPES: usize = 8;

/// Why a direction stopped splicing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpliceExit {
    /// The source reached EOF, and all its data was forwarded.
    Eof,
    /// Reads have become small, or no pipe is available.
    Copy,
}

/// Splices until EOF, the end of bulk traffic, or a failure. No bytes remain buffered when it returns `Ok`. If it is
/// cancelled, they are in `filled`.
pub(super) async fn forward(
    from: &TcpStream,
    filled: &mut Option<PipeLease>,
    to: &TcpStream,
    meter: &Meter,
    direction: Direction,
) -> Result<SpliceExit, CopyFault> {
    let (mut moved, mut small) = (0, 0);
    loop {
        let readable = poll_fn(|cx| from.poll_read_ready(cx)).await;
        readable.map_err(CopyFault::Source)?;
        let Some(mut pipe) = PipeLease::acquire() else {
            return Ok(SpliceExit::Copy);
        };
        match from.try_io(Interest::READABLE, || pipe.fill(from)) {
            Ok(0) => return Ok(SpliceExit::Eof),
            Ok(count) if count < SMALL_READ => small += 1,
            Ok(count) if count >= LARGE_READ => small = 0,
            Ok(_) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => continue,
            Err(error) => return Err(CopyFault::Source(map_not_connected(error))),
        }
        let pipe = filled.insert(pipe);
        while pipe.buffered > 0 {
            let sent = send(from, to, pipe).await?;
            meter.add_spliced(direction, sent);
            moved += sent;
        }
        *filled = None;
        if small >= MAX_SMALL_READS {
            return Ok(SpliceExit::Copy);
        }
        if moved >= POLL_BUDGET_BYTES {
            moved = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Sends some of the pipe's bytes. The source is not read while the sink is blocked, so it is watched for a reset.
async fn send(from: &TcpStream, to: &TcpStream, pipe: &mut PipeLease) -> Result<usize, CopyFault> {
    let sink = |error: io::Error| CopyFault::Sink(error.into());
    if let Poll::Ready(sent) = poll_fn(|cx| Poll::Ready(poll_send(to, pipe, cx))).await {
        return sent.map_err(sink);
    }
    let mut reset = Box::pin(wait_reset_and_grace(from));
    poll_fn(|cx| {
        if let Poll::Ready(sent) = poll_send(to, pipe, cx) {
            return Poll::Ready(sent.map_err(sink));
        }
        reset
            .as_mut()
            .poll(cx)
            .map(|error| Err(CopyFault::Source(error)))
    })
    .await
}

fn poll_send(
    to: &TcpStream,
    pipe: &mut PipeLease,
    cx: &mut Context<'_>,
) -> Poll<io::Result<usize>> {
    loop {
        ready!(to.poll_write_ready(cx))?;
        match to.try_io(Interest::WRITABLE, || pipe.drain(to)) {
            Ok(0) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            sent => return Poll::Ready(sent),
        }
    }
}

/// The kernel reports a reset only once; later calls get ENOTCONN.
fn map_not_connected(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::NotConnected => io::ErrorKind::ConnectionReset.into(),
        _ => error,
    }
}

struct Pipe {
    read: File,
    write: File,
}

impl Pipe {
    fn new() -> Result<Self, Errno> {
        let (read, write) = nix::unistd::pipe2(OFlag::O_CLOEXEC | OFlag::O_NONBLOCK)?;
        // A smaller pipe works too: the per-user pipe memory limit may be exhausted.
        let _ = fcntl(&write, FcntlArg::F_SETPIPE_SZ(PIPE_CAPACITY));
        Ok(Self {
            read: read.into(),
            write: write.into(),
        })
    }
}

/// The pipe pool of one worker.
#[derive(Default)]
struct PipePool {
    idle: Vec<Pipe>,
    leased: usize,
}

thread_local! {
    static PIPES: Arc<Mutex<PipePool>> = Arc::default();
}

/// A leased pipe and the number of bytes in it. A pipe that is not empty on drop is closed, so that its bytes cannot
/// leak into another connection.
pub(super) struct PipeLease {
    pipe: Option<Pipe>,
    buffered: usize,
    pipes: Arc<Mutex<PipePool>>,
}

impl PipeLease {
    /// Returns `None` if the worker is at its pipe limit or out of file descriptors.
    fn acquire() -> Option<Self> {
        let pipes = PIPES.with(Arc::clone);
        let pipe = {
            let mut pipes = pipes.lock();
            if pipes.leased >= MAX_LEASED_PIPES {
                return None;
            }
            let pipe = match pipes.idle.pop() {
                Some(pipe) => pipe,
                None => Pipe::new().ok()?,
            };
            pipes.leased += 1;
            pipe
        };
        Some(Self {
            pipe: Some(pipe),
            buffered: 0,
            pipes,
        })
    }

    /// Empties the pipe.
    pub(super) fn into_bytes(mut self) -> io::Result<Bytes> {
        let mut bytes = vec![0; self.buffered];
        (&self.pipe().read).read_exact(&mut bytes)?;
        self.buffered = 0;
        Ok(bytes.into())
    }

    fn pipe(&self) -> &Pipe {
        self.pipe
            .as_ref()
            .expect("broken invariant: only drop takes the pipe")
    }

    fn fill(&mut self, from: &TcpStream) -> io::Result<usize> {
        let count = transfer(from, &self.pipe().write, MAX_SPLICE_SIZE)?;
        self.buffered += count;
        Ok(count)
    }

    fn drain(&mut self, to: &TcpStream) -> io::Result<usize> {
        let count = transfer(&self.pipe().read, to, self.buffered)?;
        self.buffered -= count;
        Ok(count)
    }
}

impl Drop for PipeLease {
    fn drop(&mut self) {
        let mut pipes = self.pipes.lock();
        pipes.leased -= 1;
        if self.buffered == 0 && pipes.idle.len() < MAX_IDLE_PIPES {
            pipes.idle.extend(self.pipe.take());
        }
    }
}

fn transfer(from: &impl AsFd, to: &impl AsFd, max: usize) -> io::Result<usize> {
    let flags = SpliceFFlags::SPLICE_F_MOVE | SpliceFFlags::SPLICE_F_NONBLOCK;
    Ok(splice(from, None, to, None, max, flags)?)
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[test]
    fn pipe_leases_are_limited_and_only_empty_pipes_are_reused() {
        let mut leased: Vec<_> = std::iter::from_fn(PipeLease::acquire).collect();
        assert_eq!(leased.len(), MAX_LEASED_PIPES);
        let mut non_empty = leased.pop().unwrap();
        non_empty
            .pipe
            .as_mut()
            .unwrap()
            .write
            .write_all(b"left")
            .unwrap();
        non_empty.buffered = 4;
        drop(non_empty);
        let idle = || PIPES.with(|pipes| pipes.lock().idle.len());
        assert_eq!(idle(), 0, "a non-empty pipe is not reused");
        assert!(PipeLease::acquire().is_some(), "its lease was released");
        drop(leased);
        assert_eq!(idle(), MAX_IDLE_PIPES);
        assert_eq!(PIPES.with(|pipes| pipes.lock().leased), 0);
    }
}
