// SPDX-License-Identifier: Apache-2.0
//! Tunnel server on the native engine.

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::task::Poll;

use http::StatusCode;
use identity::{BoxFuture, tls};
use tokio::net::TcpStream;
use tokio::task::JoinSet;

use super::{Handler, Incoming, Peer, ResponseHandle, log_panic, parse_request};
use crate::engine::driver::{Driver, DriverEvent};
use crate::engine::stream::NativeStream;
use crate::error::ServeError;
use crate::handover::Registration;
use crate::role::Role;
use crate::wire;

pub(super) fn handshake_error(error: io::Error) -> ServeError {
    match error.get_ref().and_then(|inner| inner.downcast_ref()) {
        Some(tls::TlsError::NoPeerIdentity) => ServeError::PeerIdentity,
        _ => ServeError::Handshake(error),
    }
}

/// Serves a tunnel until it closes.
pub(super) async fn serve<H: Handler>(
    mut driver: Driver<TcpStream>,
    registration: Registration,
    peer: Peer,
    handler: Arc<H>,
    mut drain: BoxFuture<'static, ()>,
) -> Result<(), ServeError> {
    let handle = driver.handle().clone();
    let mut tasks = JoinSet::new();
    let outcome = loop {
        let next = poll_fn(|cx| {
            if drain.as_mut().poll(cx).is_ready() {
                drain = Box::pin(std::future::pending());
                handle.drain();
            }
            while let Poll::Ready(Some(ended)) = tasks.poll_join_next(cx) {
                log_panic(ended);
            }
            driver.poll_next(cx)
        });
        match next.await {
            DriverEvent::Stream(slot, request) => {
                let mut stream = NativeStream::new(handle.clone(), slot, Role::Server);
                match parse_request::<H, _>(&request) {
                    Ok(request) => {
                        let incoming = Incoming {
                            peer: peer.identity.clone(),
                            peer_address: peer.address,
                            request,
                            response: ResponseHandle::Native(stream),
                        };
                        tasks.spawn(Arc::clone(&handler).connect(incoming));
                    }
                    Err(error) => {
                        let _closed = stream.respond(&wire::rejected(StatusCode::BAD_REQUEST));
                        handler.malformed(&peer.identity, error);
                    }
                }
            }
            DriverEvent::Settled => driver.suspend(),
            DriverEvent::Ended(result) => break result,
        }
    };
    // Fails the streams that are still open.
    drop((driver, registration));
    while let Some(ended) = tasks.join_next().await {
        log_panic(ended);
    }
    outcome.map_err(ServeError::from)
}
