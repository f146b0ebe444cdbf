// SPDX-License-Identifier: Apache-2.0
//! Listeners that refuse all clients, for the hosts that refused listeners keep.

use std::collections::{BTreeSet, HashMap, HashSet};

use proto::waypoint as wire;
use proto::waypoint::listener::Kind;

use crate::input::held_host::HeldHost;

/// Adds a listener for each held host that a wildcard could serve. The hosts have the ports that the proxy binds.
///
/// No route attaches to such a listener, and it has no certificate. It opens no port.
pub(crate) fn add_refusing_listeners(
    listeners: &mut Vec<wire::Listener>,
    held_hosts: &BTreeSet<HeldHost>,
) {
    let bound_port = |listener: &wire::Listener| match listener.target_port {
        0 => listener.port,
        target => target,
    };
    let mut by_port = HashMap::new();
    let mut served = HashSet::new();
    for listener in listeners
        .iter()
        .filter(|listener| listener.kind() != Kind::Udp)
    {
        by_port.entry(bound_port(listener)).or_insert(listener);
        served.insert((bound_port(listener), listener.hostname.as_str()));
    }

    let refusing = held_hosts.iter().filter_map(|HeldHost { port, hostname }| {
        let port = u32::from(*port);
        if hostname.is_empty() || served.contains(&(port, hostname)) {
            return None;
        }
        let neighbour = by_port.get(&port)?;
        let kind = match neighbour.kind() {
            Kind::Tcp | Kind::Udp => return None,
            Kind::Http => Kind::Http,
            Kind::Https | Kind::TlsPassthrough | Kind::TlsTerminate => Kind::Https,
        };

        // The Gateway API's dialect shares no routes between listeners. No other name starts with a slash.
        Some(wire::Listener {
            name: format!("/refused/{port}/{hostname}"),
            port: neighbour.port,
            target_port: neighbour.target_port,
            kind: kind.into(),
            hostname: hostname.clone(),
            tls: (kind == Kind::Https).then(wire::ServerTls::default),
            ..wire::Listener::default()
        })
    });
    let refusing: Vec<_> = refusing.collect();
    listeners.extend(refusing);
}
