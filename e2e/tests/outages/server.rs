// SPDX-License-Identifier: Apache-2.0
//! An HTTP server with one document, which a test can make fail.

use std::io::ErrorKind;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::{JoinSet, yield_now};

use super::dependency::Fault;
use crate::wasm::host::Host;

pub(super) struct Server {
    fault: watch::Sender<Option<Fault>>,
    requests: Arc<AtomicUsize>,
}

impl Server {
    pub(super) fn start(host: &Host, port: u16, document: Vec<u8>) -> Self {
        let (fault, changes) = watch::channel(None);
        let requests = Arc::new(AtomicUsize::new(0));
        let serving = serve(port, document.into(), changes, Arc::clone(&requests));
        host.run(async { drop(tokio::spawn(serving)) });
        Self { fault, requests }
    }

    pub(super) fn set_fault(&self, fault: Option<Fault>) {
        self.fault.send_replace(fault);
    }

    /// How many connections it has accepted.
    pub(super) fn requests(&self) -> usize {
        self.requests.load(Ordering::Relaxed)
    }
}

/// Each change of the fault closes the port and its connections.
async fn serve(
    port: u16,
    document: Arc<[u8]>,
    mut changes: watch::Receiver<Option<Fault>>,
    requests: Arc<AtomicUsize>,
) {
    loop {
        let fault = *changes.borrow_and_update();
        let accept = async {
            if fault == Some(Fault::Refusing) {
                return std::future::pending().await;
            }
            // A process that the test has just forked holds the previous socket until it starts its program.
            let listener = loop {
                match TcpListener::bind((Ipv4Addr::UNSPECIFIED, port)).await {
                    Err(error) if error.kind() == ErrorKind::AddrInUse => yield_now().await,
                    result => break result.unwrap(),
                }
            };
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                requests.fetch_add(1, Ordering::Relaxed);
                connections.spawn(respond(stream, Arc::clone(&document), fault));
            }
        };
        tokio::select! {
            () = accept => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}

async fn respond(
    stream: TcpStream,
    document: Arc<[u8]>,
    fault: Option<Fault>,
) -> std::io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    while lines
        .next_line()
        .await?
        .is_some_and(|line| !line.is_empty())
    {}

    let (status, body) = match fault {
        None => ("200 OK", &*document),
        Some(Fault::Errors) => ("503 Service Unavailable", &b""[..]),
        Some(Fault::Garbage) => ("200 OK", &b"<html>maintenance</html>"[..]),
        Some(Fault::Silent | Fault::Refusing) => return std::future::pending().await,
    };
    let head = format!(
        "HTTP/1.1 {status}\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let response = [head.as_bytes(), body].concat();
    lines.get_mut().write_all(&response).await
}
