// SPDX-License-Identifier: Apache-2.0
//! The application's side of an outbound connection, and how the connect result is reported to it.

use std::io;
use std::net::SocketAddr;

use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::failure::Failure;
use crate::proxy::context::reset;
use crate::proxy::socks5_reply::{Reply, reply_and_close};
use crate::route::canonical;

/// An application socket that waits for its upstream connection.
pub(crate) struct ClientSocket {
    socket: TcpStream,
    kind: ClientKind,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ClientKind {
    /// The application already sees an open connection: success sends nothing, failure sends RST.
    Captured,
    Socks5,
}

impl ClientSocket {
    /// A client whose connection was redirected.
    pub(crate) fn captured(socket: TcpStream) -> Self {
        Self {
            socket,
            kind: ClientKind::Captured,
        }
    }

    /// A client that has sent a SOCKS5 request and awaits the reply.
    pub(crate) fn socks5(socket: TcpStream) -> Self {
        Self {
            socket,
            kind: ClientKind::Socks5,
        }
    }

    /// The local address of the accepted socket.
    pub(super) fn local_addr(&self) -> Option<SocketAddr> {
        self.socket.local_addr().map(canonical).ok()
    }

    /// Reports success and returns the socket, which carries only application data from now on.
    pub(super) async fn accept(mut self) -> io::Result<TcpStream> {
        if self.kind == ClientKind::Socks5 {
            self.socket.write_all(&Reply::Succeeded.bytes()).await?;
        }
        Ok(self.socket)
    }

    pub(super) async fn reject(self, failure: &Failure) {
        self.rejection(failure).await;
    }

    /// Like [`Self::reject`], but the returned future does not borrow `failure`.
    pub(super) fn rejection(self, failure: &Failure) -> impl Future<Output = ()> + use<> {
        let reply = Reply::from_failure(failure);
        async move {
            match self.kind {
                ClientKind::Captured => reset(self.socket),
                ClientKind::Socks5 => reply_and_close(self.socket, &reply.bytes()).await,
            }
        }
    }
}
