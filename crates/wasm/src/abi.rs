// SPDX-License-Identifier: Apache-2.0
//! The enumerations of the proxy-wasm ABI, with their numbers.

/// Why a host function failed. Success is 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Status {
    NotFound = 1,
    BadArgument = 2,
    SerializationFailure = 3,
    ParseFailure = 4,
    InvalidMemoryAccess = 6,
    Empty = 7,
    CasMismatch = 8,
    InternalFailure = 10,
}

/// What the guest wants done with the headers or data that it was shown.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Action {
    Continue,
    /// Hold them until the guest calls `proxy_continue_stream`.
    Pause,
}

/// Which side closed a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    Unknown = 0,
    Local = 1,
    Remote = 2,
}

/// A header map of an HTTP stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MapType {
    RequestHeaders,
    RequestTrailers,
    ResponseHeaders,
    ResponseTrailers,
}

impl MapType {
    pub(crate) fn from_abi(number: u32) -> Option<Self> {
        match number {
            0 => Some(Self::RequestHeaders),
            1 => Some(Self::RequestTrailers),
            2 => Some(Self::ResponseHeaders),
            3 => Some(Self::ResponseTrailers),
            _ => None,
        }
    }
}

/// One direction of an HTTP stream or a TCP connection. It also names that direction's buffer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum StreamType {
    Request,
    Response,
    /// Data from the client of a TCP connection.
    Downstream,
    /// Data from the server of a TCP connection.
    Upstream,
}

impl StreamType {
    pub(crate) fn from_abi(number: u32) -> Option<Self> {
        match number {
            0 => Some(Self::Request),
            1 => Some(Self::Response),
            2 => Some(Self::Downstream),
            3 => Some(Self::Upstream),
            _ => None,
        }
    }
}

/// The ID of the plugin's root context. Stream contexts have greater IDs.
pub const ROOT_CONTEXT: u32 = 1;
