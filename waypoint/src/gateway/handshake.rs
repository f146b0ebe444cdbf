// SPDX-License-Identifier: Apache-2.0
//! The start of a connection: the PROXY header, the choice of a listener by SNI, and TLS termination.

use std::net::SocketAddr;
use std::sync::Arc;

use l7_proxy::gateway::ClientCertificate;
use l7_rules::detect::sni::{MAX_CLIENT_HELLO_BYTES, SniParser};
use l7_rules::gateway::{Listener, ListenerPort};
use ops::shutdown::DrainSignal;
use proto::waypoint::listener::Kind;
use proxy_core::proxy_protocol::{self, InvalidHeader};
use tokio_rustls::server::TlsStream;

use super::Gateway;
use super::refusal::Refusal;
use super::snapshot::Snapshot;
use super::socket::ClientSocket;
use super::tls::SEND_BUFFER_BYTES;

/// What a client must send before its connection has a listener.
#[derive(Clone, Copy)]
pub(super) struct Expected {
    proxy_header: bool,
    client_hello: bool,
}

impl Expected {
    pub(super) fn on_port(snapshot: &Snapshot, port: u16) -> Self {
        let listeners = snapshot.listeners.as_ref();
        Self {
            proxy_header: listeners.is_some_and(|listeners| listeners.proxy_protocol),
            client_hello: snapshot.port(port).is_some_and(ListenerPort::expects_tls),
        }
    }

    pub(super) fn is_nothing(self) -> bool {
        !self.proxy_header && !self.client_hello
    }
}

/// A connection that is ready to be routed.
pub(super) struct Established {
    pub(super) stream: ClientStream,
    pub(super) listener: Arc<Listener>,
    /// Fires when the listener no longer admits the connection.
    pub(super) removal: DrainSignal,
    pub(super) server_name: Option<Box<str>>,
    pub(super) certificate: Option<ClientCertificate>,
}

pub(super) enum ClientStream {
    Plain(ClientSocket),
    Tls(Box<TlsStream<ClientSocket>>),
}

/// Replaces `source` with the address in the PROXY header. Returns `None` if the client closes the connection before
/// it sends anything of its own, as the health check of a load balancer does.
pub(super) async fn establish(
    gateway: &Gateway,
    mut socket: ClientSocket,
    port: u16,
    expected: Expected,
    source: &mut SocketAddr,
) -> Result<Option<Established>, Refusal> {
    if expected.proxy_header {
        if !socket.inspect_more().await {
            return Ok(None);
        }
        *source = read_proxy_header(&mut socket).await?.unwrap_or(*source);
    }
    let mut server_name = None;
    if expected.client_hello {
        if socket.inspected().is_empty() && !socket.inspect_more().await {
            return Ok(None);
        }
        server_name = read_server_name(&mut socket).await?;
    }
    let (listener, termination, removal) = {
        let snapshot = gateway.snapshot();
        let is_same_protocol =
            Expected::on_port(&snapshot, port).client_hello == expected.client_hello;
        let active = snapshot.select(port, server_name.as_deref());
        let Some(active) = active.filter(|_| is_same_protocol) else {
            return Err(Refusal::NoListener(server_name));
        };
        let (listener, termination) = (Arc::clone(&active.listener), active.termination.clone());
        (listener, termination, active.removal.subscribe())
    };
    if matches!(listener.kind, Kind::Tcp | Kind::TlsPassthrough) {
        socket.reset_unless_shut_down();
    }
    let name = || Arc::clone(&listener.name);
    let (stream, certificate) = match termination {
        None => (ClientStream::Plain(socket), None),
        Some(Err(reason)) => {
            let listener = name();
            return Err(Refusal::NoCertificate { listener, reason });
        }
        Some(Ok(termination)) => {
            socket.enable_read_ahead();
            let accepting = termination.acceptor.accept_with(socket, |connection| {
                connection.set_buffer_limit(Some(SEND_BUFFER_BYTES));
            });
            let stream = accepting.await.map_err(|error| Refusal::Handshake {
                listener: name(),
                error,
            })?;
            let certificate = termination.client_certificate(stream.get_ref().1);
            let certificate = certificate.map(|der| ClientCertificate { der: der.to_vec() });
            (ClientStream::Tls(Box::new(stream)), certificate)
        }
    };
    Ok(Some(Established {
        stream,
        listener,
        removal,
        server_name,
        certificate,
    }))
}

/// Consumes the header, and returns the client's address if it has one.
async fn read_proxy_header(socket: &mut ClientSocket) -> Result<Option<SocketAddr>, InvalidHeader> {
    loop {
        if let Some(header) = proxy_protocol::parse(socket.inspected())? {
            socket.consume(header.length);
            return Ok(header.source);
        }
        if !socket.inspect_more().await {
            return Err(InvalidHeader::Truncated);
        }
    }
}

/// Reads the ClientHello, and leaves it in the socket.
async fn read_server_name(socket: &mut ClientSocket) -> Result<Option<Box<str>>, Refusal> {
    let (mut parser, mut fed) = (SniParser::default(), 0);
    let reason = loop {
        match parser.feed(&socket.inspected()[fed..]) {
            Ok(Some(hello)) => return Ok(hello.server_name),
            Ok(None) => fed = socket.inspected().len(),
            Err(error) => break error.to_string(),
        }
        if fed >= MAX_CLIENT_HELLO_BYTES {
            break "the ClientHello is too large".into();
        }
        if !socket.inspect_more().await {
            break "connection closed before the ClientHello was complete".into();
        }
    };
    Err(Refusal::ClientHello(reason))
}
