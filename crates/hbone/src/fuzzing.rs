// SPDX-License-Identifier: Apache-2.0
//! Fuzz entry points for untrusted input: request headers, and the decrypted input of a tunnel's client and server.
//!
//! Only the fuzz targets call this. The caller provides the runtime; nothing here waits for a silent peer.

use std::sync::Arc;

use http::{Request, StatusCode};
use identity::PeerValidity;
use spiffe::SpiffeId;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::sync::watch;

use crate::client::connect;
use crate::config::Config;
use crate::engine::driver::CloseMode;
pub use crate::engine::fuzzing::{hpack, records, session, settings};
use crate::server::{Handler, Incoming, Peer, Server};
use crate::tunnel::Checkout;
use crate::wire::{Authority, ConnectRequest};

/// Parses a request and checks that a valid one round-trips.
pub fn connect_request(request: &Request<()>) {
    let Ok(parsed) = ConnectRequest::from_http(request) else {
        return;
    };
    let round_trip = |parsed: &ConnectRequest| {
        let written = parsed.to_http().expect("a parsed request can be encoded");
        ConnectRequest::from_http(&written).expect("an encoded request can be parsed")
    };
    let second = round_trip(&parsed);
    assert_eq!(second.authority, parsed.authority);
    assert_eq!(second.traceparent, parsed.traceparent);
    // The first encoding drops metadata that HTTP cannot represent; later ones lose nothing.
    assert_eq!(round_trip(&second), second);
}

/// Runs an h2 echo server that reads the client's bytes from `io`.
pub async fn serve<T>(io: T)
where
    T: AsyncRead + AsyncWrite + Unpin,
{
    let server = Server::new(Config::default());
    let Ok(opened) = server.open_h2(io, PeerValidity::unconditional()).await else {
        return;
    };
    let peer = Peer {
        identity: test_identity(),
        address: None,
    };
    let (_drain, drain) = watch::channel(false);
    let _ = server.run_h2(opened, peer, Arc::new(Echo), drain).await;
}

/// Runs an h2 client that reads the server's bytes from `io`. Opens a stream, writes to it and reads to the end.
pub async fn open<T>(io: T)
where
    T: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let config = Config::default();
    let (server, validity) = (test_identity(), PeerValidity::unconditional());
    let opening = connect::open_h2(io, server, validity, CloseMode::Immediate, &config);
    let Ok(connected) = opening.await else {
        return;
    };
    let driver = tokio::spawn(connected.driver);
    if let Checkout::Ready(lease) = connected.tunnel.checkout() {
        let request = ConnectRequest::new(Authority::Host("web.shop".into(), 80));
        let request = request.to_http().expect("valid request");
        if let Ok((mut stream, _info)) = lease.request(request, &config).await {
            let _ = stream.write_all(b"hello").await;
            let _ = stream.shutdown().await;
            let mut received = Vec::new();
            let _ = stream.read_to_end(&mut received).await;
        }
    }
    connected.tunnel.abort();
    let _ = driver.await;
}

fn test_identity() -> SpiffeId {
    "spiffe://cluster.local/ns/shop/sa/web"
        .parse()
        .expect("valid SPIFFE ID")
}

struct Echo;

impl Handler for Echo {
    async fn connect(self: Arc<Self>, incoming: Incoming) {
        if incoming.request.authority.port() == 1 {
            return incoming.reject(StatusCode::FORBIDDEN);
        }
        let baggage = incoming.request.baggage.clone();
        let Ok(stream) = incoming.accept(baggage.as_ref()) else {
            return;
        };
        let (mut read, mut write) = tokio::io::split(stream);
        let _ = tokio::io::copy(&mut read, &mut write).await;
        let _ = write.shutdown().await;
    }
}
