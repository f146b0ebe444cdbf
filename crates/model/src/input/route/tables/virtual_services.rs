// SPDX-License-Identifier: Apache-2.0
//! Builds the route tables of a service port from VirtualServices, one per client namespace. Rules keep their order.
//! Exact hosts come before wildcards, then older objects first. VirtualServices apply only where no Gateway API route
//! does.

use std::collections::BTreeSet;

use proto::waypoint as wire;
use proto::waypoint::Protocol;

use super::{AttachedRoute, Resolver, RouteResolver, ServedService};
use crate::input::istio::virtual_service::{VirtualL4Rule, VirtualServiceRules};
use crate::input::route::{Rules, specificity};

pub(super) fn tables(
    service: &ServedService<'_>,
    port: u16,
    protocol: Protocol,
    existing: &[wire::RouteTable],
    resolver: &impl Resolver,
) -> Vec<wire::RouteTable> {
    let has_table = |clients: &str| {
        existing
            .iter()
            .any(|table| table.client_namespace == clients)
    };
    let mut routes: Vec<(&AttachedRoute<'_>, &VirtualServiceRules)> = service
        .virtual_services
        .iter()
        .filter_map(|attached| match &attached.route.rules {
            Rules::VirtualService(rules) => Some((attached, rules)),
            Rules::Http(_) | Rules::Tls { .. } | Rules::Tcp(_) => None,
        })
        .collect();
    if routes.is_empty() || has_table("") {
        return Vec::new();
    }
    routes.sort_by_key(|(attached, _)| {
        let hosts = attached.route.hosts.iter();
        let best_match = hosts
            .filter_map(|host| specificity(host, service.hostname))
            .max();
        (
            std::cmp::Reverse(best_match),
            attached.route.created,
            &attached.id.name,
        )
    });
    let namespaces: BTreeSet<&str> = routes
        .iter()
        .flat_map(|(_, rules)| rules.client_namespaces())
        .collect();
    let groups = namespaces
        .into_iter()
        .filter(|clients| !has_table(clients))
        .chain([""]);
    let table = |clients: &str| {
        let builder = TableBuilder {
            routes: &routes,
            port,
            clients,
            resolver,
        };
        builder.table(protocol)
    };
    groups.filter_map(table).collect()
}

/// Builds the route table for one port and one client namespace.
struct TableBuilder<'a, R> {
    routes: &'a [(&'a AttachedRoute<'a>, &'a VirtualServiceRules)],
    port: u16,
    clients: &'a str,
    resolver: &'a R,
}

impl<R: Resolver> TableBuilder<'_, R> {
    fn table(&self, protocol: Protocol) -> Option<wire::RouteTable> {
        let mut table = wire::RouteTable {
            client_namespace: self.clients.to_owned(),
            in_order: true,
            ..wire::RouteTable::default()
        };
        if !matches!(protocol, Protocol::Tcp | Protocol::Tls) {
            let http = self.http();
            if http.iter().any(|route| !route.rules.is_empty()) {
                table.http = http;
                return Some(table);
            }
            // As in Istio, a port that no rule applies to keeps its default route.
            if !http.is_empty() && protocol != Protocol::Detect {
                return None;
            }
        }
        if protocol == Protocol::Tls {
            table.tls = self.tls();
        }
        table.tcp = self.tcp().into_iter().collect();
        (!table.tls.is_empty() || !table.tcp.is_empty()).then_some(table)
    }

    fn route_resolver<'a>(&'a self, attached: &'a AttachedRoute<'_>) -> RouteResolver<'a, R> {
        RouteResolver {
            id: attached.id,
            port: self.port,
            resolver: self.resolver,
        }
    }

    fn http(&self) -> Vec<wire::HttpRoute> {
        let route = |(attached, rules): &(&AttachedRoute<'_>, &VirtualServiceRules)| {
            let route_resolver = self.route_resolver(attached);
            let applicable = rules.http.iter().filter_map(|entry| {
                let matches = entry.matches.iter();
                let matches = matches.filter(|scoped| scoped.applies_to(self.port, self.clients));
                let matches: Vec<_> = matches.map(|scoped| scoped.condition.clone()).collect();
                // An empty list of matches would match everything.
                (entry.matches.is_empty() || !matches.is_empty()).then(|| wire::HttpRule {
                    matches,
                    ..route_resolver.rule(&entry.rule)
                })
            });
            wire::HttpRoute {
                policies: Vec::new(),
                rate_limit: attached.route.rate_limit.clone(),
                kind: attached.id.kind.as_str().to_owned(),
                namespace: attached.id.name.namespace.to_string(),
                name: attached.id.name.name.to_string(),
                created: attached.route.created,
                rules: applicable.collect(),
            }
        };
        let with_rules = self
            .routes
            .iter()
            .filter(|(_, rules)| !rules.http.is_empty());
        with_rules.map(route).collect()
    }

    fn tls(&self) -> Vec<wire::TlsRoute> {
        let routes_of = |(attached, rules): &(&AttachedRoute<'_>, &VirtualServiceRules)| {
            let route_resolver = self.route_resolver(attached);
            let routes = rules.tls.iter().filter_map(|rule| {
                let matches = rule.matches.iter();
                let matches = matches.filter(|scoped| scoped.applies_to(self.port, self.clients));
                let hostnames: Vec<String> = matches
                    .flat_map(|scoped| scoped.condition.iter().cloned())
                    .collect();
                (!hostnames.is_empty()).then(|| wire::TlsRoute {
                    namespace: attached.id.name.namespace.to_string(),
                    name: attached.id.name.name.to_string(),
                    created: attached.route.created,
                    hostnames,
                    backends: route_resolver.tcp_backends(rule.invalid.clone(), &rule.backends),
                })
            });
            routes.collect::<Vec<_>>()
        };
        self.routes.iter().flat_map(routes_of).collect()
    }

    /// The first rule that applies to these clients at this port.
    fn tcp(&self) -> Option<wire::TcpRoute> {
        let applies = |rule: &VirtualL4Rule| {
            let mut matches = rule.matches.iter();
            rule.matches.is_empty()
                || matches.any(|scoped| scoped.applies_to(self.port, self.clients))
        };
        let mut rules = self.routes.iter().flat_map(|(attached, rules)| {
            let rules = rules.tcp.iter();
            rules.map(move |rule| (attached, rule))
        });
        let (attached, rule) = rules.find(|(_, rule)| applies(rule))?;
        Some(wire::TcpRoute {
            namespace: attached.id.name.namespace.to_string(),
            name: attached.id.name.name.to_string(),
            created: attached.route.created,
            backends: self
                .route_resolver(attached)
                .tcp_backends(rule.invalid.clone(), &rule.backends),
        })
    }
}
