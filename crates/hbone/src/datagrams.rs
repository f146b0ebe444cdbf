// SPDX-License-Identifier: Apache-2.0
//! UDP over a tunnel: each flow is one CONNECT-UDP stream (RFC 9298).
//!
//! Unlike a connection, a flow has no backpressure. Its datagrams wait in a bounded queue, and are dropped when that is full. Its
//! stream takes turns with the tunnel's others.
//!
//! A reset ends a flow. A clean end by the server asks the client to continue it on a new stream, which is how a flow
//! moves to the server's next process.

pub mod capsule;
mod queue;

use std::cell::RefCell;
use std::future::poll_fn;
use std::io;
use std::pin::{Pin, pin};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use http::StatusCode;
use tokio::io::{AsyncRead, AsyncWriteExt as _, ReadBuf};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

pub use self::queue::{Batch, QueueBudget, SendQueue};
use crate::error::OpenError;
use crate::stream::Stream;

/// How long one direction may continue after the other has ended.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// The least time between two requests for one flow.
const REOPEN_INTERVAL: Duration = Duration::from_millis(20);

/// How often a flow may be refused by a process that has handed its pod over, but still accepts some of the new tunnels.
const MAX_MISDIRECTED: usize = 50;

thread_local! {
    /// Shared by the flows of a thread, so that an idle one holds no buffer.
    static READ_BUFFER: RefCell<Vec<u8>> = RefCell::new(vec![0; 2 * capsule::MAX_CAPSULE]);
}

#[derive(Debug, thiserror::Error)]
pub enum FlowError {
    #[error(transparent)]
    Open(OpenError),
    #[error(transparent)]
    Stream(io::Error),
}

/// Runs the client's side of a flow on the streams that `open` returns, until the server resets one or `finish` is cancelled.
pub async fn connect<F: Future<Output = Result<Stream, OpenError>>>(
    open: impl Fn() -> F,
    queue: &SendQueue,
    finish: &CancellationToken,
    deliver: impl Fn(&[&[u8]]),
) -> Result<(), FlowError> {
    let mut attempts = interval(REOPEN_INTERVAL);
    attempts.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut misdirected = 0;
    while let Some(opened) = finish.run_until_cancelled(Box::pin(open())).await {
        match opened {
            Err(OpenError::Rejected { status, .. })
                if status == StatusCode::MISDIRECTED_REQUEST && misdirected < MAX_MISDIRECTED =>
            {
                misdirected += 1
            }
            Err(error) => return Err(FlowError::Open(error)),
            Ok(stream) => match relay(stream, queue, finish, &deliver).await {
                Ok(()) => misdirected = 0,
                Err(error) if error.kind() == io::ErrorKind::ConnectionReset => break,
                Err(error) => return Err(FlowError::Stream(error)),
            },
        }
        attempts.tick().await;
    }
    Ok(())
}

/// Sends the queued datagrams and delivers the received ones, until the peer ends the stream or `finish` is cancelled. In the
/// first case, later datagrams stay in the queue. Dropping the future resets the stream.
pub async fn relay(
    stream: Stream,
    queue: &SendQueue,
    finish: &CancellationToken,
    deliver: impl Fn(&[&[u8]]),
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(stream);
    let ending = finish.child_token();

    let sending = async {
        let mut has_ended = pin!(ending.cancelled());
        loop {
            tokio::select! {
                biased;
                () = &mut has_ended => break,
                batch = queue.next() => writer.write_all(&batch.capsules).await?,
            }
        }
        if finish.is_cancelled() {
            writer.write_all(&queue.take().capsules).await?;
        }
        writer.shutdown().await
    };
    let receiving = async {
        let mut received = Received::default();
        while poll_fn(|cx| received.poll_read(&mut reader, cx, &deliver)).await? > 0 {
            tokio::task::coop::consume_budget().await;
        }
        ending.cancel();
        received
            .decoder
            .finish(&received.rest)
            .map_err(invalid_data)
    };
    let deadline = async {
        ending.cancelled().await;
        sleep(CLOSE_TIMEOUT).await;
    };

    tokio::select! {
        biased;
        ended = async { tokio::try_join!(sending, receiving) } => ended.map(drop),
        () = deadline => Ok(()),
    }
}

#[derive(Default)]
struct Received {
    decoder: capsule::Decoder,
    /// The start of an incomplete capsule.
    rest: Vec<u8>,
}

impl Received {
    /// Reads once, and delivers the complete datagrams. Returns the number of bytes read.
    fn poll_read(
        &mut self,
        reader: &mut (impl AsyncRead + Unpin),
        cx: &mut Context<'_>,
        deliver: impl Fn(&[&[u8]]),
    ) -> Poll<io::Result<usize>> {
        READ_BUFFER.with_borrow_mut(|buffer| {
            let (start, free) = buffer.split_at_mut(self.rest.len());
            let mut free = ReadBuf::new(free);
            ready!(Pin::new(reader).poll_read(cx, &mut free))?;
            let count = free.filled().len();
            start.copy_from_slice(&self.rest);

            let mut input = &buffer[..self.rest.len() + count];
            let mut payloads = Vec::new();
            while let Some(payload) = self.decoder.next(&mut input).map_err(invalid_data)? {
                payloads.push(payload);
            }
            if !payloads.is_empty() {
                deliver(&payloads);
            }
            self.rest = input.to_vec();
            Poll::Ready(Ok(count))
        })
    }
}

fn invalid_data(error: capsule::CapsuleError) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}
