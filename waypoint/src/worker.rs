// SPDX-License-Identifier: Apache-2.0
//! Hands an accepted socket from the main thread to a worker.

use std::net::SocketAddr;

use ops::workers::{Throughput, WorkerId, Workers};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tracing::debug;

/// Runs `serve` on the worker with the fewest sockets, and waits until it ends.
pub(crate) async fn serve<F: Future<Output = ()> + Send>(
    workers: &Workers,
    socket: TcpStream,
    peer: SocketAddr,
    serve: impl FnOnce(WorkerId, TcpStream, SocketAddr) -> F + Send + 'static,
) {
    let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
    let assignment = workers.assign(workers.assign_home(), Throughput::High);
    let (done_tx, done_rx) = oneshot::channel::<()>();
    let socket = match socket.into_std() {
        Ok(socket) => socket,
        Err(error) => return debug!(%peer, %error, "failed to hand the socket to a worker"),
    };
    let worker = assignment.worker;
    workers.spawn(worker, async move {
        // Registers the socket with the worker's runtime.
        match TcpStream::from_std(socket) {
            Ok(socket) => serve(worker, socket, peer).await,
            Err(error) => debug!(%peer, %error, "failed to register the socket with the worker"),
        }
        drop((assignment, done_tx));
    });
    // The worker drops the sender when it is done.
    let _done = done_rx.await;
}
