// SPDX-License-Identifier: Apache-2.0
//! The listeners of a gateway that come from Istio Gateways and Ingresses, one for each port and host.

mod planner;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use proto::waypoint as wire;

pub(crate) use self::planner::Planner;
use super::host_owners::HostOwners;
use super::kubernetes::listeners::PlacedIngress;
use crate::input::held_host::HeldHost;
use crate::input::route::matching_names;
use crate::object::NamespacedName;

/// What a refusing listener costs besides its host.
pub(super) const HELD_HOST_BYTES: usize = 48;

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Listeners {
    pub(crate) messages: Vec<wire::Listener>,
    /// The servers of each Istio Gateway that configures the gateway.
    pub(crate) objects: BTreeMap<NamespacedName, Vec<PlacedServer>>,
    /// The Ingresses, if the gateway serves them.
    pub(crate) ingresses: BTreeMap<NamespacedName, PlacedIngress>,
    /// The Ingress that has each listener first, by the listener's name.
    first_ingresses: BTreeMap<String, NamespacedName>,
    pub(super) owners: HostOwners,
    /// The names of the listeners that the restricted servers of each Istio Gateway control.
    restricted: BTreeMap<NamespacedName, BTreeSet<String>>,
    /// Positions in `messages`, by the port that the proxy binds and [`host_pattern`].
    positions: BTreeMap<u32, BTreeMap<String, usize>>,
    /// Those of them that exceed the budget of their namespace.
    pub(crate) over_budget: BTreeSet<NamespacedName>,
    /// The hosts of the servers that are left out, with the ports that the proxy binds.
    pub(crate) held_hosts: BTreeSet<HeldHost>,
    /// The Secrets that the servers refer to, whether they exist or not, by the namespace of their Istio Gateway.
    pub(crate) secrets: BTreeMap<Arc<str>, BTreeSet<NamespacedName>>,
}

/// A server at one gateway.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct PlacedServer {
    /// Its position in `spec.servers`.
    pub(crate) index: usize,
    /// Positions in [`Listeners::messages`].
    pub(crate) listeners: Vec<usize>,
    /// Those of them that get the policies of its Gateway: not the ones that another namespace has had first.
    controlled: Vec<usize>,
    /// Whether its routes must be served only by listeners with those policies.
    pub(super) is_restricted: bool,
    pub(crate) errors: Vec<String>,
    pub(super) lost_hosts: Vec<LostHost>,
}

impl PlacedServer {
    pub(crate) fn is_refused(&self) -> bool {
        self.listeners.is_empty() || !self.lost_hosts.is_empty()
    }
}

/// A host of a server that an object of another namespace has.
#[derive(Debug, PartialEq)]
pub(super) struct LostHost {
    /// The port that the proxy binds.
    pub(super) port: u16,
    pub(super) host: String,
    pub(super) to: NamespacedName,
}

impl Listeners {
    /// The listeners of a port whose hostname is `host`, or a wider one.
    pub(super) fn covering(&self, port: u32, host: &str) -> impl Iterator<Item = &wire::Listener> {
        let positions = self.positions.get(&port);
        matching_names(host).filter_map(move |name| Some(&self.messages[*positions?.get(&*name)?]))
    }

    /// The listeners of a server that share a name with any of these hosts.
    pub(super) fn intersecting<'a>(
        &'a self,
        server: &'a PlacedServer,
        hosts: &BTreeSet<&str>,
    ) -> impl Iterator<Item = &'a wire::Listener> + use<'a> {
        let positions = self
            .of(server)
            .next()
            .and_then(|first| self.positions.get(&first.target_port));
        let mut found = Vec::new();
        for host in hosts {
            let covering = matching_names(host).filter_map(|name| positions?.get(&*name));
            found.extend(
                covering
                    .filter(|position| server.listeners.contains(position))
                    .map(|position| &self.messages[*position]),
            );
            if let Some(domain) = host.strip_prefix('*') {
                found.extend(
                    self.of(server)
                        .filter(|listener| listener.hostname.ends_with(domain)),
                );
            }
        }
        found.into_iter()
    }

    /// The Ingress that has added a listener, unless an Istio Gateway has.
    pub(super) fn ingress_of(&self, listener: &wire::Listener) -> Option<&NamespacedName> {
        self.first_ingresses.get(&listener.name)
    }

    /// The names of the listeners that get the policies of a server's Gateway.
    pub(super) fn controlled_by<'a>(
        &'a self,
        server: &'a PlacedServer,
    ) -> impl Iterator<Item = &'a str> {
        let positions = server.controlled.iter();
        positions.map(|position| self.messages[*position].name.as_str())
    }

    /// Whether a listener may serve the routes of an Istio Gateway's restricted servers.
    pub(super) fn enforces_policies_of(
        &self,
        object: &NamespacedName,
        listener: &wire::Listener,
    ) -> bool {
        self.restricted
            .get(object)
            .is_some_and(|names| names.contains(&listener.name))
    }

    pub(crate) fn of<'a>(
        &'a self,
        server: &'a PlacedServer,
    ) -> impl Iterator<Item = &'a wire::Listener> {
        server
            .listeners
            .iter()
            .map(|position| &self.messages[*position])
    }
}

/// A listener's hostname, with `*` for any.
pub(super) fn host_pattern(hostname: &str) -> &str {
    if hostname.is_empty() { "*" } else { hostname }
}
