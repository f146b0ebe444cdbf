// SPDX-License-Identifier: Apache-2.0
//! The shared accept loop.
//!
//! Spawns a task per connection, up to a concurrency limit, and handles `accept` errors in one place. A connection that
//! was closed before it was accepted is skipped. When file descriptors run out, the loop logs, backs off and continues,
//! because exiting would stop the service permanently.

use std::future::Future;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use nix::errno::Errno;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream, unix};
use tokio::sync::Semaphore;
use tokio_util::task::TaskTracker;
use tracing::{debug, info, warn};

use crate::shutdown::DrainSignal;

/// Connections accepted in a row before yielding to the thread's other tasks.
const ACCEPT_BUDGET: u32 = 16;
/// The delay after an `accept` that failed for lack of resources.
const EXHAUSTED_BACKOFF: Duration = Duration::from_millis(100);
/// How often continuing resource exhaustion is logged.
const EXHAUSTED_LOG_INTERVAL: Duration = Duration::from_secs(10);

/// What a failed `accept` means for the loop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AcceptError {
    /// The connection was closed before it was accepted: accept the next one.
    ConnectionGone,
    /// File descriptors or memory ran out: log, back off and retry.
    Exhausted,
    /// The listener itself is broken.
    Fatal,
}

/// Classifies an accept(2) error.
fn classify_accept_error(error: &io::Error) -> AcceptError {
    // accept(2) reports pending network errors of the new socket too.
    match error.raw_os_error().map(Errno::from_raw) {
        Some(Errno::EMFILE | Errno::ENFILE | Errno::ENOMEM | Errno::ENOBUFS) => {
            AcceptError::Exhausted
        }
        Some(
            Errno::EPERM
            | Errno::EPROTO
            | Errno::ENETDOWN
            | Errno::ENOPROTOOPT
            | Errno::EHOSTDOWN
            | Errno::EHOSTUNREACH
            | Errno::EOPNOTSUPP
            | Errno::ENETUNREACH,
        ) => AcceptError::ConnectionGone,
        #[cfg(target_os = "linux")]
        Some(Errno::ENONET) => AcceptError::ConnectionGone,
        _ if matches!(
            error.kind(),
            io::ErrorKind::ConnectionAborted
                | io::ErrorKind::ConnectionReset
                | io::ErrorKind::Interrupted
                | io::ErrorKind::WouldBlock
        ) =>
        {
            AcceptError::ConnectionGone
        }
        _ => AcceptError::Fatal,
    }
}

/// An ongoing period of resource exhaustion.
struct Exhaustion {
    since: Instant,
    failed: u64,
    /// When to log the next warning.
    next_log: Instant,
}

/// A listening TCP or Unix socket.
pub trait Listener: Send + Sync {
    /// An accepted connection.
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;
    /// The client's address.
    type Address: Send;

    /// Accepts one connection. Cancel safe.
    fn accept(&self) -> impl Future<Output = io::Result<(Self::Stream, Self::Address)>> + Send;
}

impl Listener for TcpListener {
    type Stream = TcpStream;
    type Address = SocketAddr;

    fn accept(&self) -> impl Future<Output = io::Result<(TcpStream, SocketAddr)>> + Send {
        Self::accept(self)
    }
}

impl Listener for UnixListener {
    type Stream = UnixStream;
    type Address = unix::SocketAddr;

    fn accept(&self) -> impl Future<Output = io::Result<(UnixStream, unix::SocketAddr)>> + Send {
        Self::accept(self)
    }
}

/// The [`Acceptor`] of a TCP listener.
pub type TcpAcceptor<'l> = Acceptor<'l, TcpListener>;

/// Accepts connections from a listener.
///
/// Yields regularly, so that a burst of new connections cannot starve established ones.
pub struct Acceptor<'l, L> {
    listener: &'l L,
    name: &'static str,
    since_yield: u32,
}

impl<'l, L: Listener> Acceptor<'l, L> {
    /// Wraps a listener. `name` identifies it in logs and metrics.
    pub fn new(listener: &'l L, name: &'static str) -> Self {
        Self {
            listener,
            name,
            since_yield: 0,
        }
    }

    /// Accepts the next connection, retrying the errors that `classify_accept_error` considers transient. Cancel
    /// safe.
    ///
    /// # Errors
    /// Only if the listener itself fails.
    pub async fn accept(&mut self) -> io::Result<(L::Stream, L::Address)> {
        if self.since_yield == ACCEPT_BUDGET {
            self.since_yield = 0;
            tokio::task::yield_now().await;
        }
        let name = self.name;
        let mut exhausted: Option<Exhaustion> = None;
        loop {
            match self.listener.accept().await {
                Ok(accepted) => {
                    if let Some(Exhaustion { since, failed, .. }) = exhausted {
                        info!(listener = name, failed, after = ?since.elapsed(), "accepting again");
                    }
                    self.since_yield += 1;
                    return Ok(accepted);
                }
                Err(error) => match classify_accept_error(&error) {
                    AcceptError::ConnectionGone => {
                        debug!(listener = name, %error, "connection was closed before it was accepted");
                    }
                    AcceptError::Exhausted => {
                        metrics::counter!("culvert_accept_exhausted_total", "listener" => name)
                            .increment(1);
                        let now = Instant::now();
                        let state = exhausted.get_or_insert(Exhaustion {
                            since: now,
                            failed: 0,
                            next_log: now,
                        });
                        state.failed += 1;
                        if state.next_log <= now {
                            state.next_log = now + EXHAUSTED_LOG_INTERVAL;
                            warn!(listener = name, failed = state.failed, %error, "cannot accept: the process is out of resources; clients wait");
                        }
                        tokio::time::sleep(EXHAUSTED_BACKOFF).await;
                    }
                    AcceptError::Fatal => return Err(error),
                },
            }
        }
    }
}

/// Serves `listener` until a drain is requested, then waits for the open connections.
///
/// At most `limit` connections are served concurrently; further ones wait in the kernel's backlog.
///
/// # Errors
/// Only if the listener itself fails.
pub async fn serve<L, F, Fut>(
    listener: L,
    name: &'static str,
    limit: usize,
    drain: DrainSignal,
    handle: F,
) -> io::Result<()>
where
    L: Listener,
    F: Fn(L::Stream, L::Address) -> Fut,
    Fut: Future<Output = ()> + Send + 'static,
{
    let slots = Arc::new(Semaphore::new(limit));
    let tasks = TaskTracker::new();
    let mut acceptor = Acceptor::new(&listener, name);
    let result = loop {
        let accepted = tokio::select! {
            biased;
            () = drain.requested() => break Ok(()),
            accepted = async {
                let slot = Arc::clone(&slots)
                    .acquire_owned()
                    .await
                    .expect("the semaphore is never closed");
                acceptor.accept().await.map(|(socket, peer)| (slot, socket, peer))
            } => accepted,
        };
        match accepted {
            Ok((slot, socket, peer)) => {
                let connection = handle(socket, peer);
                tasks.spawn(async move {
                    connection.await;
                    drop(slot);
                });
            }
            Err(error) => break Err(error),
        }
    };
    drop(listener);
    tasks.close();
    tasks.wait().await;
    result
}

/// How many file descriptors the process may have open.
pub fn descriptor_limit() -> Option<usize> {
    let (soft, _) = getrlimit(Resource::RLIMIT_NOFILE).ok()?;
    soft.try_into().ok()
}

/// Raises the soft file descriptor limit to the hard limit. Each proxied connection needs at least two descriptors, and
/// the soft limit is often 1024.
pub fn raise_descriptor_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard).map(|()| hard));
    match raised {
        Ok(limit) => info!(limit, "file descriptors"),
        Err(error) => warn!(%error, "cannot raise the limit of file descriptors"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::shutdown;

    #[tokio::test]
    async fn drain_stops_accepting_and_waits_for_open_connections() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (shutdown, drain) = shutdown::channel();
        let server = tokio::spawn(serve(
            listener,
            "test",
            8,
            drain,
            |mut socket, _| async move {
                let _ = socket.write_all(b"accepted").await;
                let mut byte = [0];
                if socket.read_exact(&mut byte).await.is_ok() {
                    let _ = socket.write_all(&byte).await;
                }
            },
        ));
        let mut open = TcpStream::connect(address).await.unwrap();
        open.read_exact(&mut [0; 8]).await.unwrap();
        shutdown.start();
        let closed = async {
            while TcpStream::connect(address).await.is_ok() {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let closed = tokio::time::timeout(Duration::from_secs(60), closed).await;
        closed.expect("still accepting");
        assert!(
            !server.is_finished(),
            "returned while a connection was open"
        );
        open.write_all(b"x").await.unwrap();
        let mut response = Vec::new();
        open.read_to_end(&mut response).await.unwrap();
        assert_eq!(response, b"x");
        server.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn no_more_than_the_limit_are_served_at_a_time() {
        static OPEN: AtomicUsize = AtomicUsize::new(0);
        static PEAK: AtomicUsize = AtomicUsize::new(0);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (shutdown, drain) = shutdown::channel();
        let server = tokio::spawn(serve(
            listener,
            "test",
            2,
            drain,
            |mut socket, _| async move {
                PEAK.fetch_max(OPEN.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                let mut byte = [0];
                let _ = socket.read_exact(&mut byte).await;
                OPEN.fetch_sub(1, Ordering::SeqCst);
                let _ = socket.write_all(&byte).await;
            },
        ));
        let clients: Vec<_> = (0..6)
            .map(|_| {
                tokio::spawn(async move {
                    let mut socket = TcpStream::connect(address).await.unwrap();
                    socket.write_all(b"x").await.unwrap();
                    let mut byte = [0];
                    socket.read_exact(&mut byte).await.unwrap();
                })
            })
            .collect();
        for client in clients {
            client.await.unwrap();
        }
        assert!(PEAK.load(Ordering::SeqCst) <= 2);
        shutdown.start();
        server.await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn connection_burst_does_not_starve_other_tasks() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut burst = Vec::new();
        for _ in 0..100 {
            burst.push(TcpStream::connect(address).await.unwrap());
        }
        let polls = Arc::new(AtomicUsize::new(0));
        let counter = Arc::clone(&polls);
        tokio::spawn(async move {
            loop {
                counter.fetch_add(1, Ordering::Relaxed);
                tokio::task::yield_now().await;
            }
        });
        let mut acceptor = TcpAcceptor::new(&listener, "test");
        for _ in 0..100 {
            acceptor.accept().await.unwrap();
        }
        let polls = polls.load(Ordering::Relaxed);
        assert!(
            polls >= 100 / ACCEPT_BUDGET as usize,
            "the other task ran {polls} times"
        );
    }

    #[test]
    fn running_out_of_descriptors_does_not_end_the_service() {
        for (code, want) in [
            (Errno::EMFILE, AcceptError::Exhausted),
            (Errno::ENFILE, AcceptError::Exhausted),
            (Errno::ECONNABORTED, AcceptError::ConnectionGone),
            (Errno::EPROTO, AcceptError::ConnectionGone),
            (Errno::EHOSTUNREACH, AcceptError::ConnectionGone),
            (Errno::EBADF, AcceptError::Fatal),
            (Errno::EINVAL, AcceptError::Fatal),
        ] {
            let error = io::Error::from(code);
            assert_eq!(classify_accept_error(&error), want, "{error}");
        }
    }
}
