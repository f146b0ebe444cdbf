// SPDX-License-Identifier: Apache-2.0
//! Opens TCP connections from the proxy's own address, and names the tunnels that run over them.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use hbone::{BoxFuture, Dial, PoolKey};
use socket2::{Domain, Socket, Type};
use spiffe::SpiffeId;
use tokio::net::TcpStream;

use crate::local::LocalInfo;

pub(crate) fn tunnel_key(
    local: &LocalInfo,
    expected: &Arc<[SpiffeId]>,
    address: SocketAddr,
) -> PoolKey {
    PoolKey {
        source: local.identity.clone(),
        destination: Arc::clone(expected),
        address,
        source_ip: local.address,
    }
}

pub(crate) struct DirectDialer;

impl Dial for DirectDialer {
    fn dial(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
        Box::pin(dial(to))
    }
}

pub(crate) async fn dial(to: SocketAddr) -> io::Result<TcpStream> {
    let socket = Socket::new(Domain::for_address(to), Type::STREAM.nonblocking(), None)?;
    socket.set_tcp_nodelay(true)?;
    // The client's own probes end at its ztunnel.
    capture::socket::set_keepalive(&socket, capture::socket::Keepalive::default())?;
    capture::socket::start_connecting(&socket, to)?;

    let stream = TcpStream::from_std(socket.into())?;
    stream.writable().await?;
    proxy_core::connecting::result(&stream).map(|()| stream)
}
