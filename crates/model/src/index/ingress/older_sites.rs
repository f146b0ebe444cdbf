// SPDX-License-Identifier: Apache-2.0
//! Finds the sites that may have no listener of their own, and so lose their clients to a newer, narrower one.
//!
//! A site is an exact host of an Ingress, or of a VirtualService that a trusted Istio Gateway admits.

use std::collections::{HashMap, HashSet};

use super::istio_routes::bound_rules;
use crate::index::state::State;
use crate::input::istio::gateway::IstioGateway;
use crate::input::istio::virtual_service::VirtualServiceRules;
use crate::input::route::hosts::indexed_domains;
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
    /// `None` for an Ingress.
    pub(super) rules: Option<&'a VirtualServiceRules>,
    created: i64,
}

impl Site<'_> {
    /// A VirtualService that is bound to `source` too wants its listeners.
    fn precedes(&self, source: Source<'_>) -> bool {
        self.rules.is_none_or(|rules| {
            self.created < source.created && !rules.gateways.contains(source.name)
        })
    }
}

/// The sites of one gateway. VirtualServices are read as their hosts are asked for, each of them once.
pub(super) struct OlderSites<'a> {
    state: &'a State,
    /// Each host of a trusted Istio Gateway, with the namespace that it admits. These are added before any tenant's object.
    admissions: HashSet<(&'a NamespacedName, &'a str, Option<&'a str>)>,
    /// By their host, and by each wildcard that covers it.
    by_name: HashMap<String, Vec<Site<'a>>>,
    read_names: HashSet<String>,
    read_routes: HashSet<&'a RouteId>,
}

impl<'a> OlderSites<'a> {
    pub(super) fn new(state: &'a State) -> Self {
        Self {
            state,
            admissions: HashSet::new(),
            by_name: HashMap::new(),
            read_names: HashSet::new(),
            read_routes: HashSet::new(),
        }
    }

    pub(super) fn add_trusted_gateway(
        &mut self,
        name: &'a NamespacedName,
        object: &'a IstioGateway,
    ) {
        let hosts = object.servers.iter().flat_map(|server| &server.hosts);
        self.admissions
            .extend(hosts.map(|entry| (name, &*entry.host, entry.namespace.as_deref())));
    }

    /// It precedes all objects that are added later.
    pub(super) fn add_ingress(&mut self, object: &'a NamespacedName, host: &'a str) {
        self.add(Site {
            host,
            object,
            rules: None,
            created: 0,
        });
    }

    /// The sites from before `source` that a listener for this host or wildcard would cover.
    pub(super) fn older<'s>(
        &'s mut self,
        host: &str,
        source: Source<'s>,
    ) -> impl Iterator<Item = Site<'a>> + use<'a, 's> {
        self.read_routes(host);
        let sites = self.by_name.get(host).into_iter().flatten().copied();
        sites.filter(move |site| site.precedes(source))
    }

    /// One of [`Self::older`]. It is tried first the next time, so that many objects with one host do not each search all.
    pub(super) fn find_older(
        &mut self,
        host: &str,
        source: Source<'_>,
        is_wanted: impl Fn(&Site<'a>) -> bool,
    ) -> Option<Site<'a>> {
        self.read_routes(host);
        let sites = self.by_name.get_mut(host)?;
        let position = sites
            .iter()
            .position(|site| site.precedes(source) && is_wanted(site))?;
        sites[..=position].rotate_right(1);
        Some(sites[0])
    }

    fn read_routes(&mut self, name: &str) {
        if self.admissions.is_empty() || !self.read_names.insert(name.to_owned()) {
            return;
        }
        let services = &self.state.routes.virtual_services;
        for id in services
            .with_gateway_host(name)
            .chain(services.in_gateway_domain(name))
        {
            let route = services.get(id).filter(|_| self.read_routes.insert(id));
            let Some((route, rules)) = route.and_then(|route| Some((route, bound_rules(route)?)))
            else {
                continue;
            };
            for host in rules
                .gateway_hosts
                .iter()
                .filter(|host| !host.starts_with('*'))
            {
                let site = Site {
                    host,
                    object: &id.name,
                    rules: Some(rules),
                    created: route.created,
                };
                if rules
                    .gateways
                    .iter()
                    .any(|gateway| self.is_admitted(site, gateway))
                {
                    self.add(site);
                }
            }
        }
    }

    fn is_admitted(&self, site: Site<'_>, gateway: &NamespacedName) -> bool {
        let admissions: &HashSet<(&NamespacedName, &str, Option<&str>)> = &self.admissions;
        let namespaces = [None, Some(&*site.object.namespace)];
        matching_names(site.host).any(|name| {
            namespaces
                .iter()
                .any(|namespace| admissions.contains(&(gateway, &*name, *namespace)))
        })
    }

    fn add(&mut self, site: Site<'a>) {
        for name in indexed_domains(site.host).chain([site.host.to_owned()]) {
            self.by_name.entry(name).or_default().push(site);
        }
    }
}
