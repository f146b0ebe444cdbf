// SPDX-License-Identifier: Apache-2.0
//! Finds the sites that may have no listener of their own, and so lose their clients to a newer, narrower one.
//!
//! A site is an exact host of an Ingress, or of a VirtualService that is bound to a trusted Istio Gateway.

use std::collections::HashMap;

use super::host_owners::is_trusted;
use super::istio_routes::bound_rules;
use crate::index::state::State;
use crate::input::route::{RouteId, matching_names};
use crate::object::NamespacedName;

/// An Istio Gateway or an Ingress.
#[derive(Debug, Clone, Copy)]
pub(super) struct Source<'a> {
    pub(super) name: &'a NamespacedName,
    pub(super) created: i64,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Site<'a> {
    pub(super) host: &'a str,
    /// The Ingress or the VirtualService.
    pub(super) object: &'a NamespacedName,
}

/// The sites of one gateway.
pub(super) struct OlderSites<'a> {
    state: &'a State,
    gateway: &'a NamespacedName,
    /// Those of the Ingresses that were added so far, by their host and by each wildcard that covers it.
    of_ingresses: HashMap<String, Vec<Site<'a>>>,
}

impl<'a> OlderSites<'a> {
    pub(super) fn new(state: &'a State, gateway: &'a NamespacedName) -> Self {
        Self {
            state,
            gateway,
            of_ingresses: HashMap::new(),
        }
    }

    pub(super) fn add_ingress(&mut self, site: Site<'a>) {
        for name in matching_names(site.host) {
            self.of_ingresses
                .entry(name.into_owned())
                .or_default()
                .push(site);
        }
    }

    /// The sites from before `source` that a listener for this host or wildcard would cover.
    pub(super) fn covered_by<'s>(
        &'s self,
        host: &'s str,
        source: Source<'s>,
    ) -> impl Iterator<Item = Site<'a>> + 's {
        let of_ingresses = self.of_ingresses.get(host).into_iter().flatten().copied();
        of_ingresses.chain(self.routes_covered_by(host, source))
    }

    /// Like [`Self::covered_by`], without Ingresses. A VirtualService that is bound to `source` too wants its listeners.
    pub(super) fn routes_covered_by<'s>(
        &'s self,
        host: &'s str,
        source: Source<'s>,
    ) -> impl Iterator<Item = Site<'a>> + 's {
        let services = &self.state.routes.virtual_services;
        let sites = move |id: &'a RouteId| {
            let older = services
                .get(id)
                .filter(|route| route.created < source.created);
            let rules = older.and_then(bound_rules).filter(|rules| {
                let mut bound_to = rules.gateways.iter();
                !rules.gateways.contains(source.name)
                    && bound_to.any(|name| is_trusted(self.state, self.gateway, &name.namespace))
            });
            let hosts = rules.into_iter().flat_map(|rules| &rules.gateway_hosts);
            let covered = hosts.filter(move |own| {
                !own.starts_with('*') && matching_names(own).any(|name| name == host)
            });
            covered.map(|host| Site {
                host,
                object: &id.name,
            })
        };
        let ids = services
            .with_gateway_host(host)
            .chain(services.in_gateway_domain(host));
        ids.flat_map(sites)
    }
}
