// SPDX-License-Identifier: Apache-2.0
//! The ports of a service to which a client's sidecar would originate TLS. ztunnel originates none, so it refuses what it would
//! send there in plaintext.

use std::collections::BTreeSet;

use kinds::{Kind, ObjectKey};
use proto::waypoint::Protocol;
use proto::workload::service::RequiredTls;

use super::{DestinationPort, DestinationRule};
use crate::index::routes::backend_tls::{policy_of_host, tls_policy_name};
use crate::index::routes::siblings::routes_for;
use crate::index::state::State;
use crate::index::workloads::hosts::may_redirect;
use crate::input::kubernetes::service::ServicePort;
use crate::input::route::{ParentKey, matching_names, tcp_ports};
use crate::input::waypoint::binding::Binding;

/// No namespace has this name, so it stands for all that have no rule.
const OTHERS: &str = "";

/// A Service, or one host of a ServiceEntry.
#[derive(Clone, Copy)]
pub(crate) struct ServedHost<'a> {
    pub(crate) parent: &'a ParentKey,
    pub(crate) binding: &'a Binding,
    pub(crate) namespace: &'a str,
    pub(crate) host: &'a str,
    pub(crate) ports: &'a [ServicePort],
}

impl ServedHost<'_> {
    /// The field of the Service message.
    pub(crate) fn required_tls(self, state: &State) -> Vec<RequiredTls> {
        let rules = &state.routes.destination_rules;
        let is_service = state.mesh().parse_hostname(self.host).is_some();
        let mut clients = BTreeSet::new();
        for host in matching_names(self.host) {
            for (name, rule) in rules.with_tls(&host) {
                let is_shared =
                    [self.namespace, state.root_namespace()].contains(&&*name.namespace);
                if is_shared {
                    let listed = rule.export_to.iter().map(String::as_str);
                    clients.extend(listed.filter(|client| !matches!(*client, "." | "*" | "~")));
                }
                // A tenant's wildcard must not enlarge every Service of the cluster.
                if is_shared || !is_service || !host.starts_with('*') {
                    clients.insert(&*name.namespace);
                }
            }
        }
        if policy_of_host(state, self.host, self.namespace).is_some() {
            clients.insert(self.namespace);
        }
        if clients.is_empty() {
            return Vec::new();
        }

        // A tenant's rule does not close an outside host for other namespaces.
        let is_trusted = (is_service && !self.has_outside_addresses(state))
            || may_redirect(state, self.namespace);
        let for_client = |client: &str| {
            let owner = if is_trusted || client == self.namespace {
                self.namespace
            } else {
                state.root_namespace()
            };
            let host = ServedHost {
                namespace: owner,
                ..self
            };
            host.required_of(state, client)
        };
        let general = for_client(OTHERS);
        if !general.ports.is_empty() {
            clients.extend(rules.namespaces_for(self.host));
        }

        let own = clients.into_iter().map(for_client);
        let mut all = Vec::from_iter(own.filter(|own| own.ports != general.ports));
        for own in &mut all {
            own.unapplied_ports = self.unapplied_ports(state, own);
        }
        if !general.ports.is_empty() {
            all.push(general);
        }
        all
    }

    /// Whether it is a headless Service whose clients dial addresses that its namespace has merely listed.
    fn has_outside_addresses(self, state: &State) -> bool {
        let ParentKey::Service(name) = self.parent else {
            return false;
        };
        let service = state.workloads.services.get(name);
        service.is_some_and(|service| service.is_headless)
            && (state.workloads.slices.of_service(name))
                .any(|(_, slice)| !slice.endpoints.is_empty())
    }

    /// A waypoint applies the rules of a client's namespace only to that namespace's routes.
    fn unapplied_ports(self, state: &State, own: &RequiredTls) -> Vec<u32> {
        let Some(waypoint) = self.binding.gateways().next() else {
            return Vec::new();
        };
        let mut routes = routes_for(state, self.parent);
        routes.retain(|route| *route.id.name.namespace == *own.namespace);
        let unrouted = tcp_ports(self.ports)
            .filter(|(port, protocol)| !routes.iter().any(|it| it.applies_to(port, *protocol)))
            .map(|(port, _)| u32::from(port.port));

        let applied = [&*waypoint.namespace, self.namespace].map(|it| self.required_of(state, it));
        let is_unapplied = |port: &u32| {
            own.ports.contains(port) && applied.iter().all(|it| !it.ports.contains(port))
        };
        unrouted.filter(is_unapplied).collect()
    }

    fn required_of(self, state: &State, client: &str) -> RequiredTls {
        let mut required = RequiredTls {
            namespace: client.to_owned(),
            ..RequiredTls::default()
        };
        for port in self.ports {
            if let Some(rule) = self.rule_with_tls(state, client, port) {
                required.ports.push(port.port.into());
                required.rule = rule.to_string();
            }
        }
        required
    }

    fn rule_with_tls(self, state: &State, client: &str, port: &ServicePort) -> Option<ObjectKey> {
        let is_http = match port.waypoint_protocol? {
            // The client starts TLS itself. A rule for such a port is meant for a gateway.
            Protocol::Tls => return None,
            Protocol::Detect | Protocol::Tcp => false,
            Protocol::Http1 | Protocol::Http2 | Protocol::Grpc | Protocol::Websocket => true,
        };
        // That policy is for gateways, so on other ports the clients may start TLS themselves.
        if is_http && let Some(name) = tls_policy_name(state, self.host, self.namespace, port.port)
        {
            return Some(name);
        }

        let destination = DestinationPort {
            client,
            waypoint: None,
            is_served: false,
            namespace: self.namespace,
            host: self.host,
            port: port.port,
        };
        let mut rules = destination.competing_rules(state);
        // ztunnel cannot tell the selected clients from the others of their namespace.
        for host in matching_names(self.host) {
            let own = state.routes.destination_rules.of_host(client, &host);
            rules.extend(own.filter(|(_, rule)| rule.selects_clients));
        }

        // A VirtualService can lead the requests to the port or the subset that has TLS.
        let is_routed = || {
            let mut namespaces = destination.search_order(state);
            namespaces.any(|it| state.routes.virtual_services.has_host(it, self.host))
        };
        let asks_for_tls = |rule: &DestinationRule| {
            rule.forbids_plaintext(port.port, None)
                || (is_http && rule.may_forbid_plaintext() && is_routed())
        };
        let found = rules.into_iter().find(|(_, rule)| asks_for_tls(rule));
        found.map(|(name, _)| name.key(Kind::DestinationRule))
    }
}
