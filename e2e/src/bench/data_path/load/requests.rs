// SPDX-License-Identifier: Apache-2.0
//! HTTP load for proxies that rewrite messages. Lengths vary, so messages are delimited by the empty line after the
//! headers.

use std::io;

use memchr::memmem;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

/// Header routes match on `x-version`.
const REQUEST: &[u8] =
    b"GET /sixty-four HTTP/1.1\r\nHost: bench.example\r\nAccept: */*\r\nx-version: v0\r\n\r\n";
const HEAD_END: &[u8] = b"\r\n\r\n";
const BODY_LEN: usize = 64;
/// Maximum length of a message head.
const MAX_HEAD_LEN: usize = 16 << 10;

/// Responds to every request on the connection.
pub(super) async fn serve(mut socket: TcpStream, response: &[u8]) -> io::Result<()> {
    let mut buffer: Vec<u8> = Vec::with_capacity(MAX_HEAD_LEN);
    loop {
        while let Some(end) = memmem::find(&buffer, HEAD_END) {
            buffer.drain(..end + HEAD_END.len());
            socket.write_all(response).await?;
        }
        if buffer.len() > MAX_HEAD_LEN {
            return Err(io::Error::other("request head too long"));
        }
        if socket.read_buf(&mut buffer).await? == 0 {
            return Ok(());
        }
    }
}

/// Sends one request and checks the response. `buffer` is empty before and after.
pub(super) async fn round_trip(socket: &mut TcpStream, buffer: &mut Vec<u8>) -> io::Result<()> {
    socket.write_all(REQUEST).await?;
    loop {
        if let Some(end) = memmem::find(buffer, HEAD_END) {
            let total = end + HEAD_END.len() + BODY_LEN;
            if buffer.len() == total {
                let is_ok = buffer.starts_with(b"HTTP/1.1 200 ");
                buffer.clear();
                return match is_ok {
                    true => Ok(()),
                    false => Err(io::Error::other("response status is not 200")),
                };
            }
            if buffer.len() > total {
                return Err(io::Error::other("unexpected bytes after the response"));
            }
        }
        if buffer.len() > MAX_HEAD_LEN {
            return Err(io::Error::other("response head too long"));
        }
        if socket.read_buf(buffer).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
}
