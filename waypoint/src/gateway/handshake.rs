// SPDX-License-Identifier: Apache-2.0
//! The start of a connection: the PROXY header, the choice of a listener by SNI, and TLS termination.

use std::net::SocketAddr;
use std::sync::Arc;

use l7_rules::attributes::{Certificate, TlsSession};
use l7_rules::detect::sni::{MAX_CLIENT_HELLO_BYTES, SniParser};
use l7_rules::gateway::{Listener, ListenerPort};
use ops::shutdown::DrainSignal;
use proto::waypoint::listener::Kind;
use proxy_core::proxy_protocol::{self, InvalidHeader};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::Gateway;
use super::refusal::Refusal;
use super::snapshot::Snapshot;
use super::socket::ClientSocket;
use super::tls::{MeshClient, SEND_BUFFER_BYTES, Termination};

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
    pub(super) tls: Option<Arc<TlsSession>>,
    pub(super) mesh_client: Option<MeshClient>,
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

    let mut tls = None;
    let mut mesh_client = None;
    let name = &listener.name;
    let no_certificate = |reason: String| Refusal::NoCertificate {
        listener: Arc::clone(name),
        reason,
    };
    let stream = match termination.transpose().map_err(no_certificate)?.as_deref() {
        None => ClientStream::Plain(socket),
        Some(Termination::Secrets(termination)) => {
            let stream = accept(&termination.acceptor, socket, name).await?;
            tls = Some(termination.session(stream.get_ref().1));
            ClientStream::Tls(stream)
        }
        Some(Termination::Mesh(termination)) => {
            let proxy = &gateway.proxy;
            let own = proxy.certificates.certificate(&proxy.local.identity).await;
            let own = own.map_err(|error| no_certificate(error.to_string()))?;
            let acceptor = termination
                .acceptor(&own)
                .map_err(|error| no_certificate(error.to_string()))?;

            let stream = accept(&acceptor, socket, name).await?;
            let connection = stream.get_ref().1;
            let leaf = connection.peer_certificates().and_then(<[_]>::first);
            tls = Some(TlsSession {
                version: connection.protocol_version(),
                local: Some(Arc::clone(own.certified_key())),
                peer: leaf.map(|der| Certificate { der: der.to_vec() }),
            });
            let client = termination.client(connection, &own);
            mesh_client = Some(client.ok_or_else(|| Refusal::Identity(Arc::clone(name)))?);
            ClientStream::Tls(stream)
        }
    };
    Ok(Some(Established {
        stream,
        listener,
        removal,
        server_name,
        tls: tls.map(Arc::new),
        mesh_client,
    }))
}

async fn accept(
    acceptor: &TlsAcceptor,
    mut socket: ClientSocket,
    listener: &Arc<str>,
) -> Result<Box<TlsStream<ClientSocket>>, Refusal> {
    socket.enable_read_ahead();
    let accepting = acceptor.accept_with(socket, |connection| {
        connection.set_buffer_limit(Some(SEND_BUFFER_BYTES));
    });
    accepting
        .await
        .map(Box::new)
        .map_err(|error| Refusal::Handshake {
            listener: Arc::clone(listener),
            error,
        })
}

/// Consumes the header, and returns the client's address if it has one.
pub(super) async fn read_proxy_header(
    socket: &mut ClientSocket,
) -> Result<Option<SocketAddr>, InvalidHeader> {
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
