// SPDX-License-Identifier: Apache-2.0
//! The result of a non-blocking TCP connect.

use std::io;
use std::mem::MaybeUninit;

use socket2::SockRef;
use tokio::net::TcpStream;

/// Whether the connect has succeeded. Call it once the socket is writable.
///
/// A server may already have sent a message, such as "too many connections", and reset the connection. `SO_ERROR` would
/// report that as a failed connect, and the message would be lost. A peek gives an error only if no data precedes it.
///
/// # Errors
/// The socket's pending error.
pub fn result(stream: &TcpStream) -> io::Result<()> {
    if stream.peer_addr().is_ok() {
        return Ok(());
    }
    match SockRef::from(stream).peek(&mut [MaybeUninit::uninit()]) {
        Ok(_) => Ok(()),
        // An ICMP error that came during `connect()`, as the node's own does, leaves the socket connecting.
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
            stream.take_error()?.map_or(Ok(()), Err)
        }
        Err(error) => Err(error),
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::net::{SocketAddr, TcpListener};
    use std::time::Duration;

    use socket2::{Domain, Socket, Type};
    use tokio::io::{AsyncReadExt as _, Interest};

    use super::*;

    fn start(to: SocketAddr) -> TcpStream {
        let socket = Socket::new(Domain::IPV4, Type::STREAM.nonblocking(), None).unwrap();
        let _in_progress = socket.connect(&to.into());
        TcpStream::from_std(socket.into()).unwrap()
    }

    #[tokio::test]
    async fn a_message_before_an_early_reset_is_kept() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let mut client = start(listener.local_addr().unwrap());
        let mut server = listener.accept().unwrap().0;
        server.write_all(b"too many").unwrap();
        SockRef::from(&server)
            .set_linger(Some(Duration::ZERO))
            .unwrap();
        drop(server);
        client.ready(Interest::ERROR).await.unwrap();

        result(&client).unwrap();
        let mut received = Vec::new();
        let ending = client.read_to_end(&mut received).await.unwrap_err();
        assert_eq!(received, b"too many");
        assert_eq!(ending.kind(), io::ErrorKind::ConnectionReset);
    }

    #[tokio::test]
    async fn a_closed_port_refuses() {
        let bound = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let any_port = SocketAddr::from(([127, 0, 0, 1], 0));
        bound.bind(&any_port.into()).unwrap();
        let client = start(bound.local_addr().unwrap().as_socket().unwrap());
        client.writable().await.unwrap();

        let error = result(&client).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }
}
