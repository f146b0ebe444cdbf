// SPDX-License-Identifier: Apache-2.0
//! SOCKS5 handshake parser (RFC 1928), without I/O or clock.
//!
//! It never reads past the end of the request. It yields the destination, or a protocol error with the matching reply.
//!
//! ```text
//!  Greeting ── version, methods ──► 05 00 ──► Request ── version, CONNECT, address, port ──► Done
//!     │ not SOCKS5, or without "no authentication"       │ another command, no address
//!     └──────────────────► 05 ff                         └──────────────────► a reply with the error code
//! ```
//! Lengths sent by the client cause no allocation: every message fits into [`MAX_MESSAGE_LEN`] bytes.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use crate::failure::Socks5Error;
use crate::proxy::socks5_reply::Reply;

const VERSION: u8 = 5;
const NO_AUTHENTICATION: u8 = 0;
const CONNECT: u8 = 1;
const IPV4: u8 = 1;
const DOMAIN: u8 = 3;
const IPV6: u8 = 4;
/// Version, command, reserved, address type and the first address byte. Every request has at least these.
const REQUEST_HEAD_LEN: usize = 5;
const PORT_LEN: usize = 2;
/// The longest request, with a name of 255 bytes; no greeting is longer.
const MAX_MESSAGE_LEN: usize = REQUEST_HEAD_LEN + 255 + PORT_LEN;

/// The method selection reply: no authentication.
pub const NO_AUTH_REPLY: [u8; 2] = [VERSION, NO_AUTHENTICATION];
const NO_ACCEPTABLE_METHOD: [u8; 2] = [VERSION, 0xff];

/// The destination that a client requests.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Target {
    Address(SocketAddr),
    /// A host name, not yet validated, and a port.
    Host(Box<str>, u16),
}

/// The state of the handshake after a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HandshakeProgress {
    NeedMore,
    /// The client waits for [`NO_AUTH_REPLY`].
    MethodSelected,
    /// The client waits for the reply; any further bytes are payload.
    Complete(Target),
}

impl Socks5Error {
    /// The error reply to send to the client.
    pub fn reply(self) -> Vec<u8> {
        match self {
            Self::Greeting(_) | Self::Methods(_) => NO_ACCEPTABLE_METHOD.to_vec(),
            Self::Command(_) => Reply::CommandNotSupported.bytes().to_vec(),
            Self::AddressType(_) => Reply::AddressTypeNotSupported.bytes().to_vec(),
            Self::Version(_) | Self::EmptyName | Self::InvalidName | Self::ZeroPort => {
                Reply::GeneralFailure.bytes().to_vec()
            }
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum State {
    Greeting,
    Request,
    Done,
}

/// One client's handshake.
#[derive(Debug)]
pub struct Handshake {
    state: State,
    buffer: [u8; MAX_MESSAGE_LEN],
    length: usize,
}

impl Default for Handshake {
    fn default() -> Self {
        Self {
            state: State::Greeting,
            buffer: [0; MAX_MESSAGE_LEN],
            length: 0,
        }
    }
}

impl Handshake {
    /// The buffer for the next read. Covers only bytes that certainly belong to the handshake; empty once it is done.
    pub fn read_buffer(&mut self) -> &mut [u8] {
        let message_len = self.message_len();
        &mut self.buffer[self.length..message_len]
    }

    /// Whether the client has sent no bytes yet.
    pub fn is_empty(&self) -> bool {
        self.state == State::Greeting && self.length == 0
    }

    /// The error reply for a client whose handshake timed out or was truncated.
    pub fn abort_reply(&self) -> Vec<u8> {
        match self.state {
            State::Greeting => NO_ACCEPTABLE_METHOD.to_vec(),
            State::Request | State::Done => Reply::GeneralFailure.bytes().to_vec(),
        }
    }

    /// Parses `count` bytes that were read into [`Self::read_buffer`].
    ///
    /// # Errors
    /// The message is malformed or unsupported. This ends the handshake.
    ///
    /// # Panics
    /// If `count` exceeds the length of that buffer.
    pub fn advance(&mut self, count: usize) -> Result<HandshakeProgress, Socks5Error> {
        assert!(
            count <= self.message_len() - self.length,
            "count exceeds the read buffer"
        );
        self.length += count;
        let progress = match self.state {
            State::Greeting => self.parse_greeting(),
            State::Request => self.parse_request(),
            State::Done => Ok(HandshakeProgress::NeedMore),
        };
        match progress {
            Ok(HandshakeProgress::NeedMore) => {}
            Ok(HandshakeProgress::MethodSelected) => {
                (self.state, self.length) = (State::Request, 0)
            }
            Ok(HandshakeProgress::Complete(_)) | Err(_) => {
                (self.state, self.length) = (State::Done, 0)
            }
        }
        progress
    }

    /// The length of the current message, as far as the bytes received so far determine it.
    fn message_len(&self) -> usize {
        match (self.state, &self.buffer[..self.length]) {
            (State::Greeting, [_, methods, ..]) => 2 + usize::from(*methods),
            (State::Greeting, _) => 2,
            (State::Request, [_, _, _, kind, first, ..]) => match *kind {
                IPV6 => REQUEST_HEAD_LEN - 1 + 16 + PORT_LEN,
                DOMAIN => REQUEST_HEAD_LEN + usize::from(*first) + PORT_LEN,
                _ => REQUEST_HEAD_LEN - 1 + 4 + PORT_LEN,
            },
            (State::Request, _) => REQUEST_HEAD_LEN,
            (State::Done, _) => 0,
        }
    }

    fn received(&self) -> &[u8] {
        &self.buffer[..self.length]
    }

    fn is_complete(&self) -> bool {
        self.length == self.message_len()
    }

    fn parse_greeting(&self) -> Result<HandshakeProgress, Socks5Error> {
        let received = self.received();
        if let Some(&first) = received.first()
            && first != VERSION
        {
            return Err(Socks5Error::Greeting(first));
        }
        let [_, count, methods @ ..] = received else {
            return Ok(HandshakeProgress::NeedMore);
        };
        if !self.is_complete() {
            return Ok(HandshakeProgress::NeedMore);
        }
        match methods.contains(&NO_AUTHENTICATION) {
            true => Ok(HandshakeProgress::MethodSelected),
            false => Err(Socks5Error::Methods(*count)),
        }
    }

    fn parse_request(&self) -> Result<HandshakeProgress, Socks5Error> {
        let received = self.received();
        match *received {
            [version, ..] if version != VERSION => return Err(Socks5Error::Version(version)),
            [_, command, ..] if command != CONNECT => return Err(Socks5Error::Command(command)),
            [_, _, _, kind, ..] if ![IPV4, DOMAIN, IPV6].contains(&kind) => {
                return Err(Socks5Error::AddressType(kind));
            }
            [_, _, _, DOMAIN, 0, ..] => return Err(Socks5Error::EmptyName),
            _ if received.len() < REQUEST_HEAD_LEN || !self.is_complete() => {
                return Ok(HandshakeProgress::NeedMore);
            }
            _ => {}
        }
        let (address, port) = received.split_at(received.len() - PORT_LEN);
        let port = u16::from_be_bytes([port[0], port[1]]);
        if port == 0 {
            return Err(Socks5Error::ZeroPort);
        }
        let target = match address[3] {
            DOMAIN => parse_domain(&address[REQUEST_HEAD_LEN..], port)?,
            IPV6 => Target::from_ip(Ipv6Addr::from(array(&address[4..])), port),
            _ => Target::from_ip(Ipv4Addr::from(array(&address[4..])), port),
        };
        Ok(HandshakeProgress::Complete(target))
    }
}

impl Target {
    fn from_ip(address: impl Into<IpAddr>, port: u16) -> Self {
        Self::Address(SocketAddr::new(address.into().to_canonical(), port))
    }
}

/// Some clients send an IP address as a domain name.
fn parse_domain(name: &[u8], port: u16) -> Result<Target, Socks5Error> {
    let name = str::from_utf8(name).map_err(|_| Socks5Error::InvalidName)?;
    Ok(match name.parse::<IpAddr>() {
        Ok(address) => Target::from_ip(address, port),
        Err(_) => Target::Host(name.into(), port),
    })
}

fn array<const N: usize>(bytes: &[u8]) -> [u8; N] {
    let bytes = bytes.try_into();
    bytes.expect("broken invariant: a complete request holds a whole address")
}

#[cfg(test)]
mod tests;
