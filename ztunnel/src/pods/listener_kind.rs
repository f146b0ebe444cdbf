// SPDX-License-Identifier: Apache-2.0
//! The kinds of listeners of a pod, with their ports and socket options.

use std::io;
use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::os::fd::OwnedFd;

use capture::Netns;
use capture::contract::{INBOUND_HBONE_PORT, INBOUND_PLAINTEXT_PORT, OUTBOUND_PORT, SOCKS5_PORT};
use capture::socket::{AcceptOptions, ListenOptions, OnClose};

use crate::config::{InPodConfig, Interception, Ipv6, PortReuse, Socks5, TcpConfig};
use crate::telemetry::Reporter;

/// A client takes the bytes in this buffer for delivered, and autotuning would grow it to many MiB. The kernel doubles the value.
const CLIENT_RECEIVE_BUFFER: usize = 128 * 1024;

/// Which of a pod's listeners accepted a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ListenerKind {
    Outbound,
    Hbone,
    Plaintext,
    Socks5,
}

impl ListenerKind {
    /// The enabled listeners, in the order in which they are opened.
    pub(super) fn all(socks5: Socks5) -> &'static [Self] {
        match socks5 {
            Socks5::On => &[Self::Hbone, Self::Plaintext, Self::Outbound, Self::Socks5],
            Socks5::Off => &[Self::Hbone, Self::Plaintext, Self::Outbound],
        }
    }

    pub(super) fn listen(self, netns: &Netns, inpod: &InPodConfig) -> io::Result<TcpListener> {
        let options = listen_options(inpod);
        if self != Self::Socks5 {
            let listener = capture::socket::listen(netns, self.port(), options)?;
            if (self, inpod.interception) == (Self::Plaintext, Interception::Transparent) {
                capture::socket::set_transparent(&listener)?;
            }
            return Ok(listener);
        }
        // Loopback only: SOCKS5 serves just the pod itself, and its connections are not redirected.
        let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port()));
        let options = ListenOptions {
            v6: false,
            ..options
        };
        capture::socket::listen_at(netns, address, options)
    }

    /// Sets the socket options that accepted connections inherit.
    pub(super) fn configure(self, listener: &TcpListener, tcp: &TcpConfig) -> io::Result<()> {
        match self {
            Self::Outbound | Self::Socks5 => {
                let mut tuning = tcp.application.clone();
                tuning.receive_buffer.get_or_insert(CLIENT_RECEIVE_BUFFER);
                tuning.apply(listener)?;
            }
            Self::Hbone => tcp.tunnel.apply(listener)?,
            Self::Plaintext => {}
        }
        capture::socket::set_accept_options(listener, self.accepted_options(tcp))
    }

    fn accepted_options(self, tcp: &TcpConfig) -> AcceptOptions {
        AcceptOptions {
            keepalive: tcp.keepalive,
            user_timeout: tcp.user_timeout,
            on_close: match self {
                // A tunnel signals a clean close in its own protocol.
                Self::Hbone => OnClose::Fin,
                // An application must never mistake a failure for an empty response.
                Self::Outbound | Self::Plaintext | Self::Socks5 => OnClose::Reset,
            },
        }
    }

    pub(super) fn port(self) -> u16 {
        match self {
            Self::Outbound => OUTBOUND_PORT,
            Self::Hbone => INBOUND_HBONE_PORT,
            Self::Plaintext => INBOUND_PLAINTEXT_PORT,
            Self::Socks5 => SOCKS5_PORT,
        }
    }

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Outbound => "outbound",
            Self::Hbone => "inbound",
            Self::Plaintext => "passthrough",
            Self::Socks5 => "socks5",
        }
    }

    pub(super) fn reporter(self) -> Reporter {
        match self {
            Self::Outbound | Self::Socks5 => Reporter::Source,
            Self::Hbone | Self::Plaintext => Reporter::Destination,
        }
    }
}

/// Adopts a listener that another process opened for the pod.
pub(super) fn inherit(socket: OwnedFd) -> io::Result<TcpListener> {
    let listener = TcpListener::from(socket);
    // The flag is shared with the other process, which also needs non-blocking mode.
    listener.set_nonblocking(true)?;
    capture::socket::clear_transparent(&listener)?;
    Ok(listener)
}

pub(super) fn listen_options(inpod: &InPodConfig) -> ListenOptions {
    ListenOptions {
        mark: Some(inpod.mark),
        reuse_port: inpod.port_reuse == PortReuse::Shared,
        v6: inpod.ipv6 == Ipv6::Enabled,
    }
}
