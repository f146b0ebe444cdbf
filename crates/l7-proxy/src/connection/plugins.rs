// SPDX-License-Identifier: Apache-2.0
//! Network plugins. They see a connection's bytes before protocol detection, authorization and routing.
//!
//! ```text
//! client ◄─► plugins ◄─► pipe ◄─► HTTP server or TCP relay
//! ```

use std::io;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};

use hbone::RESET_GRACE;
use l7_rules::plugin::PluginKind;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, DuplexStream, ReadBuf, duplex, split};
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::downstream::{DownstreamConnection, Transport};
use crate::failure::{Failure, PluginFault};
use crate::http::linger;
use crate::plugin::runtime::{Chain, Direction};
use crate::policy::EffectivePolicies;
use crate::tcp::accepted::Accepted;

/// The bytes in each direction that wait between the plugins and the rest of the proxy.
const PIPE_BYTES: usize = 64 << 10;

pub(super) async fn serve_with_plugins<T: Transport>(
    downstream: Arc<DownstreamConnection>,
    policies: EffectivePolicies,
    incoming: T,
) {
    let mut chain = Chain::new(Arc::clone(&downstream) as _, None);
    let (vms, port) = (
        (&downstream.proxy.plugins, downstream.peer.worker),
        downstream.destination.port_number(),
    );
    for plugin in policies.plugins().select(PluginKind::Network, port) {
        if let Err(failure) = chain.on_new_connection(vms, plugin).await {
            downstream.record_rejection(&failure);
            return incoming.reject(failure.status());
        }
    }
    drop(policies);
    let mut client = match incoming.accept() {
        Ok(client) => client,
        Err(failure) => return downstream.record_rejection(&failure),
    };
    let (outer, inner, inner_dropped) = pipe();
    let (stop_waiting, relay_ended) = oneshot::channel::<()>();
    let serving = async {
        tokio::select! {
            biased;
            () = chain.opened() => super::serve_protocol(Arc::clone(&downstream), Accepted(inner)).await,
            _ = relay_ended => {}
        }
    };
    let relaying = async {
        let result = {
            let relay = pin!(relay(&chain, &mut client, outer, inner_dropped));
            tokio::select! {
                result = chain.unless_interrupted(relay) => result,
                reason = downstream.tracked.stop().stopped() => Ok(Err(Failure::PolicyChanged(reason))),
            }
        };
        drop(stop_waiting);
        let result = result.unwrap_or_else(|interrupt| Err(interrupt.failure()));
        close::<T>(&downstream, client, result).await;
    };
    tokio::join!(Box::pin(serving), relaying);
}

/// Relays until both directions have ended, or until the proxy has sent all it had and dropped its end.
async fn relay(
    chain: &Chain,
    client: impl AsyncRead + AsyncWrite,
    pipe: Pipe,
    inner_dropped: oneshot::Receiver<()>,
) -> Result<(), Failure> {
    let ((from_client, to_client), (from_proxy, to_proxy)) = (split(client), split(pipe));
    let up = async {
        tokio::select! {
            biased;
            _ = inner_dropped => Ok(0),
            result = chain.forward(Direction::Request, from_client, to_proxy) => result,
        }
    };
    let down = chain.forward(Direction::Response, from_proxy, to_client);
    tokio::try_join!(up, down).map(drop)
}

async fn close<T: Transport>(
    downstream: &DownstreamConnection,
    mut client: T::Stream,
    result: Result<(), Failure>,
) {
    // The HTTP server or the TCP relay records all other failures.
    if let Err(failure @ Failure::Plugin { .. }) = &result {
        downstream.record_rejection(failure);
    }
    match result {
        Ok(())
        | Err(Failure::Plugin {
            fault: PluginFault::Closed,
            ..
        }) => {
            // An error means that the client is already gone.
            let _ = timeout(RESET_GRACE, client.shutdown()).await;
            // Dropping the stream with unread input would reset it.
            linger(client).await;
        }
        Err(_) => {
            let _discarded = timeout(RESET_GRACE, T::flushed(&mut client)).await;
            T::reset(&mut client);
        }
    }
}

/// One end of an in-memory stream. Dropping it without a shutdown resets the stream.
struct Pipe {
    stream: DuplexStream,
    is_shut_down: Arc<AtomicBool>,
    is_peer_shut_down: Arc<AtomicBool>,
    _dropped: Option<oneshot::Sender<()>>,
}

/// Two ends, and a signal that the second one was dropped.
fn pipe() -> (Pipe, Pipe, oneshot::Receiver<()>) {
    let (first, second) = duplex(PIPE_BYTES);
    let (sender, dropped) = oneshot::channel();
    let first = Pipe {
        stream: first,
        is_shut_down: Arc::default(),
        is_peer_shut_down: Arc::default(),
        _dropped: None,
    };
    let second = Pipe {
        stream: second,
        is_shut_down: Arc::clone(&first.is_peer_shut_down),
        is_peer_shut_down: Arc::clone(&first.is_shut_down),
        _dropped: Some(sender),
    };
    (first, second, dropped)
}

impl AsyncRead for Pipe {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let space = buf.remaining();
        ready!(Pin::new(&mut self.stream).poll_read(cx, buf))?;
        let is_eof = space > 0 && buf.remaining() == space;
        Poll::Ready(
            match is_eof && !self.is_peer_shut_down.load(Ordering::Acquire) {
                true => Err(io::ErrorKind::ConnectionReset.into()),
                false => Ok(()),
            },
        )
    }
}

impl AsyncWrite for Pipe {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.is_shut_down.store(true, Ordering::Release);
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}
