// SPDX-License-Identifier: Apache-2.0
//! The application's side of an outbound connection, and how the connect result is reported to it.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use ops::workers::WorkerId;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;
use tokio::time::timeout;

use crate::failure::Failure;
use crate::proxy::context::reset;
use crate::proxy::held_syns::{HeldSyn, verdict_for};
use crate::proxy::socks5_reply::{Reply, reply_and_close};
use crate::route::canonical;

/// How long a denied client has to leave `connect()`. An earlier reset would make that call fail, or not, by chance.
const FIRST_BYTE_TIMEOUT: Duration = Duration::from_millis(100);

/// An application that waits for its upstream connection.
pub(crate) enum ClientSocket {
    /// It already sees an open connection: success sends nothing, failure sends RST.
    Captured(TcpStream),
    /// Its `connect()` is still in progress.
    Held(HeldSyn),
    /// It has sent a SOCKS5 request and awaits the reply.
    Socks5(TcpStream),
}

impl ClientSocket {
    /// The local address of the accepted socket.
    pub(super) fn local_addr(&self) -> Option<SocketAddr> {
        match self {
            Self::Captured(socket) | Self::Socks5(socket) => {
                socket.local_addr().map(canonical).ok()
            }
            Self::Held(_) => None,
        }
    }

    /// Reports success and returns the socket, which carries only application data from now on.
    pub(super) async fn accept(self, worker: WorkerId) -> io::Result<TcpStream> {
        match self {
            Self::Captured(socket) => Ok(socket),
            Self::Held(syn) => syn.release(worker).await,
            Self::Socks5(mut socket) => {
                socket.write_all(&Reply::Succeeded.bytes()).await?;
                Ok(socket)
            }
        }
    }

    pub(super) async fn reject(self, failure: &Failure, worker: WorkerId) {
        self.rejection(failure, worker).await;
    }

    /// Like [`Self::reject`], but the returned future does not borrow `failure`.
    pub(super) fn rejection(
        self,
        failure: &Failure,
        worker: WorkerId,
    ) -> impl Future<Output = ()> + use<> {
        let reply = Reply::from_failure(failure);
        let verdict = verdict_for(failure);
        // The server's handshake was complete if it has sent a reset and no refusal.
        let is_denial = reply == Reply::NotAllowed
            || matches!(failure, Failure::Connect { error, .. } if error.kind() == io::ErrorKind::ConnectionReset);
        async move {
            match self {
                Self::Captured(socket) => reset(socket),
                Self::Held(syn) if is_denial => Box::pin(deny(syn, worker)).await,
                Self::Held(syn) => syn.refuse(verdict),
                Self::Socks5(socket) => reply_and_close(socket, &reply.bytes()).await,
            }
        }
    }
}

/// A denial is a reset after the handshake, as without held SYNs and as in Istio. A refusal then always means a missing server.
async fn deny(syn: HeldSyn, worker: WorkerId) {
    if let Ok(socket) = syn.release(worker).await {
        let _ = timeout(FIRST_BYTE_TIMEOUT, socket.readable()).await;
        reset(socket);
    }
}
