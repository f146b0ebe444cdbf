// SPDX-License-Identifier: Apache-2.0
//! The two roles in a tunnel.

use h2::Reason;

/// Which end of the tunnel this is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Role {
    Client,
    Server,
}

impl Role {
    /// RFC 9113 §8.5: the proxy reports a failed TCP connection as CONNECT_ERROR; the client just cancels.
    pub(crate) fn reset_reason(self) -> Reason {
        match self {
            Self::Client => Reason::CANCEL,
            Self::Server => Reason::CONNECT_ERROR,
        }
    }
}
