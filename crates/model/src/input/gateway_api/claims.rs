// SPDX-License-Identifier: Apache-2.0
//! Finds the conflicts between the listeners of a Gateway and its ListenerSets.

use std::collections::{BTreeSet, HashMap};

use proto::waypoint::listener::Kind as Protocol;

use super::listener::{Listener, Refusal};
use crate::input::held_host::HeldHost;

/// Whether two kinds of listener can share a port.
pub(crate) fn is_compatible(a: Protocol, b: Protocol) -> bool {
    let is_tls = |protocol| !matches!(protocol, Protocol::Http | Protocol::Tcp | Protocol::Udp);
    a == b || (is_tls(a) && is_tls(b))
}

/// The ports and hostnames of listeners.
#[derive(Debug, Default)]
pub(crate) struct Claims(HashMap<Port, PortClaims>);

#[derive(Debug, PartialEq, Eq, Hash)]
enum Port {
    Tcp(u16),
    Udp(u16),
}

impl Port {
    fn new(number: u16, protocol: Option<Protocol>) -> Self {
        match protocol {
            Some(Protocol::Udp) => Self::Udp(number),
            _ => Self::Tcp(number),
        }
    }
}

#[derive(Debug, Default)]
struct PortClaims {
    protocols: BTreeSet<Protocol>,
    /// With the number of listeners that have each.
    hostnames: HashMap<String, usize>,
}

impl Claims {
    /// Adds the listeners of one object, and returns the conflict of each. The objects that were added before take
    /// precedence. Within an object, no listener does.
    pub(crate) fn add(
        &mut self,
        listeners: &[Listener],
        held_hosts: &[HeldHost],
    ) -> Vec<Option<Refusal>> {
        for held in held_hosts {
            self.insert(held.port, &held.hostname, None);
        }

        let conflict_in = |claims: &Self, listener: &Listener, own_claims| {
            let protocol = *listener.protocol.as_ref().ok()?;
            claims.conflict_beyond(own_claims, listener.port, &listener.hostname, protocol)
        };
        let earlier: Vec<_> = listeners
            .iter()
            .map(|listener| conflict_in(self, listener, 0))
            .collect();

        // They claim also after a conflict with each other, so that a mistake does not hand a hostname to a later object.
        for (listener, conflict) in listeners.iter().zip(&earlier) {
            if let (Ok(protocol), None) = (&listener.protocol, conflict) {
                self.insert(listener.port, &listener.hostname, Some(*protocol));
            }
        }
        let conflicts = listeners.iter().zip(earlier);
        conflicts
            .map(|(listener, earlier)| earlier.or_else(|| conflict_in(self, listener, 1)))
            .collect()
    }

    /// Adds one claim. A held host has no protocol.
    pub(crate) fn insert(&mut self, port: u16, hostname: &str, protocol: Option<Protocol>) {
        let claims = self.0.entry(Port::new(port, protocol)).or_default();
        claims.protocols.extend(protocol);
        *claims.hostnames.entry(hostname.to_owned()).or_default() += 1;
    }

    /// The conflict that a further listener would have.
    pub(crate) fn conflict(
        &self,
        port: u16,
        hostname: &str,
        protocol: Protocol,
    ) -> Option<Refusal> {
        self.conflict_beyond(0, port, hostname, protocol)
    }

    fn conflict_beyond(
        &self,
        own_claims: usize,
        port: u16,
        hostname: &str,
        protocol: Protocol,
    ) -> Option<Refusal> {
        let claims = self.0.get(&Port::new(port, Some(protocol)))?;
        if !claims
            .protocols
            .iter()
            .all(|other| is_compatible(*other, protocol))
        {
            let message = format!("another listener has an incompatible protocol on port {port}");
            return Some(Refusal::new("ProtocolConflict", message));
        }
        (*claims.hostnames.get(hostname)? > own_claims).then(|| {
            let message = format!("another listener has the same hostname on port {port}");
            Refusal::new("HostnameConflict", message)
        })
    }
}
