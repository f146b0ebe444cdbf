// SPDX-License-Identifier: Apache-2.0
//! A port that a gateway binds.

use std::fmt;

use l7_rules::gateway::Listener;
use proto::waypoint::listener::Kind;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Port {
    Tcp(u16),
    Udp(u16),
}

impl Port {
    pub(super) fn of(listener: &Listener) -> Self {
        match listener.kind {
            Kind::Udp => Self::Udp(listener.target_port),
            _ => Self::Tcp(listener.target_port),
        }
    }

    pub(super) fn number(self) -> u16 {
        let (Self::Tcp(number) | Self::Udp(number)) = self;
        number
    }

    /// For logs, which name only UDP.
    pub(super) fn protocol(self) -> Option<&'static str> {
        matches!(self, Self::Udp(_)).then_some("udp")
    }
}

impl fmt::Display for Port {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(number) => write!(f, "{number}"),
            Self::Udp(number) => write!(f, "{number}/UDP"),
        }
    }
}
