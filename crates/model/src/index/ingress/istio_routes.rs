// SPDX-License-Identifier: Apache-2.0
//! The routes of a VirtualService at the servers of the Istio Gateways that it is bound to, and its condition for them.

use std::collections::{BTreeMap, BTreeSet};

use proto::waypoint as wire;
use proto::waypoint::gateway_route::{Attachment, Route as Message};
use proto::waypoint::listener::Kind;

use super::istio_listeners::PlacedServer;
use super::policies::served_by;
use super::routes::GatewayResolver;
use super::workload::GatewayWorkload;
use crate::index::derived::{Derived, Resource};
use crate::index::routes::route::{RouteUse, find_route};
use crate::index::state::State;
use crate::input::istio::gateway::{Server, narrower};
use crate::input::istio::virtual_service::{ScopedMatch, VirtualL4Rule, VirtualServiceRules};
use crate::input::route::tables::RouteResolver;
use crate::input::route::{Route, RouteId, Rules, is_exported};
use crate::object::NamespacedName;
use crate::output::xds::ResourceType;
use crate::status::{Condition, GATEWAY_ACCEPTED, Verdict, WAYPOINT_ACCEPTED, summarize};

/// A VirtualService at one server of one gateway.
struct Binding<'a> {
    id: &'a RouteId,
    route: &'a Route,
    rules: &'a VirtualServiceRules,
    gateway: &'a NamespacedName,
    workload: &'a GatewayWorkload,
    /// The Istio Gateway.
    object: &'a NamespacedName,
    server: &'a Server,
    placed: &'a PlacedServer,
}

fn bound_rules(route: &Route) -> Option<&VirtualServiceRules> {
    match &route.rules {
        Rules::VirtualService(rules) if !rules.gateways.is_empty() => Some(rules),
        _ => None,
    }
}

/// Adds the routes and the condition of a VirtualService that is bound to gateways. `validity` is its condition
/// regardless of where it applies.
pub(crate) fn derive_gateway_routes(
    state: &State,
    id: &RouteId,
    validity: &Condition,
    derived: &mut Derived<RouteUse>,
) {
    let Some((route, rules)) =
        find_route(state, id).and_then(|route| Some((route, bound_rules(route)?)))
    else {
        return;
    };

    let mut serving = BTreeSet::new();
    let mut errors = Vec::new();
    for object in &rules.gateways {
        let Some(spec) = state.ingress.istio_gateways.objects().get(object) else {
            errors.push(format!("spec.gateways: there is no Istio Gateway {object}"));
            continue;
        };
        let mut reason = "selects no gateway that this is exported to";
        let count = derived.resources.len();
        for (gateway, workload) in state.ingress.workloads.all().iter() {
            let placed = workload.listeners.objects.get(object);
            let Some(placed) = placed
                .filter(|_| is_exported(&rules.export_to, &id.name.namespace, &gateway.namespace))
            else {
                continue;
            };
            reason = "has no server for these hosts, this namespace and these rules";

            for (server, placed) in spec.servers.iter().zip(placed) {
                let binding = Binding {
                    id,
                    route,
                    rules,
                    gateway,
                    workload,
                    object,
                    server,
                    placed,
                };

                for (position, message) in server_routes(state, &binding).iter().enumerate() {
                    serving.insert(gateway);
                    let name = format!(
                        "VirtualService/{}/{}/{object}/{}/{position}",
                        id.name, server.port, server.index
                    );
                    derived.resources.push(Resource::for_proxy(
                        ResourceType::GatewayRoute,
                        gateway,
                        &name,
                        message,
                    ));
                }
            }
        }
        if derived.resources.len() == count {
            errors.push(format!("spec.gateways: Gateway {object} {reason}"));
        }
    }

    if route.hosts.is_empty() {
        derived
            .conditions
            .retain(|condition| condition.kind != WAYPOINT_ACCEPTED);
    }
    let is_valid = validity.reason == "Accepted";
    let (verdict, reason) = match (serving.is_empty(), errors.is_empty()) {
        (true, _) => (Verdict::False, "AncestorNotBound"),
        (false, false) if is_valid => (Verdict::True, "PartiallyInvalid"),
        (false, _) => (validity.verdict, validity.reason),
    };

    errors.extend((!is_valid).then(|| validity.message.clone()));
    derived.conditions.push(Condition {
        kind: GATEWAY_ACCEPTED,
        verdict,
        reason,
        message: if errors.is_empty() {
            served_by(&Vec::from_iter(serving))
        } else {
            summarize(&errors)
        },
    });
}

fn server_routes(state: &State, binding: &Binding<'_>) -> Vec<wire::GatewayRoute> {
    let Binding {
        id,
        route,
        rules,
        server,
        ..
    } = *binding;
    let hosts = server.hosts.iter().flat_map(|entry| {
        let hosts = rules.gateway_hosts.iter();
        hosts.filter_map(move |host| entry.bind(&id.name.namespace, host))
    });
    let hosts: BTreeSet<&str> = hosts.collect();
    if hosts.is_empty() {
        return Vec::new();
    }
    let at_gateway = GatewayResolver {
        state,
        listener: Some((binding.gateway, server.kind)),
    };

    let resolver = RouteResolver {
        id,
        port: server.port,
        resolver: &at_gateway,
    };

    let namespace = id.name.namespace.to_string();
    let name = id.name.name.to_string();
    let backends =
        |rule: &VirtualL4Rule| resolver.tcp_backends(rule.invalid.clone(), &rule.backends);
    let mut routes = Vec::new();
    match server.kind {
        Kind::Http | Kind::Https => {
            let applicable = rules.http.iter().filter_map(|entry| {
                let matches = binding.applicable(&entry.matches)?.into_iter().cloned();
                let rule = resolver.rule(&entry.rule);
                let retry = rule.retry.or_else(|| state.mesh_defaults().retry.clone());
                Some(wire::HttpRule {
                    matches: matches.collect(),
                    retry,
                    ..rule
                })
            });

            let message = wire::HttpRoute {
                rate_limit: route.rate_limit.clone(),
                kind: id.kind.as_str().to_owned(),
                namespace,
                name,
                created: route.created,
                rules: applicable.collect(),
            };

            routes.extend((!message.rules.is_empty()).then_some((hosts, Message::Http(message))));
        }
        Kind::TlsPassthrough => {
            let mut taken = BTreeSet::new();
            for rule in &rules.tls {
                let names = binding
                    .applicable(&rule.matches)
                    .into_iter()
                    .flatten()
                    .flatten();
                let names =
                    names.flat_map(|name| hosts.iter().filter_map(|host| narrower(host, name)));
                let message = wire::TlsRoute {
                    namespace: namespace.clone(),
                    name: name.clone(),
                    created: route.created,
                    hostnames: Vec::new(),
                    backends: backends(rule),
                };

                routes.push((
                    names.filter(|name| taken.insert(*name)).collect(),
                    Message::Tls(message),
                ));
            }
        }
        Kind::TlsTerminate | Kind::Tcp => {
            let rule = rules
                .tcp
                .iter()
                .find(|rule| binding.applicable(&rule.matches).is_some());
            routes.extend(rule.map(|rule| {
                let message = wire::TcpRoute {
                    namespace,
                    name,
                    created: route.created,
                    backends: backends(rule),
                };
                (hosts, Message::Tcp(message))
            }));
        }
    }

    let routes = routes
        .into_iter()
        .map(|(hosts, message)| wire::GatewayRoute {
            attachments: binding.attachments(&hosts),
            route: Some(message),
            in_order: true,
        });
    routes
        .filter(|route| !route.attachments.is_empty())
        .collect()
}

impl Binding<'_> {
    /// The conditions of a rule's matches that apply here. None if it has matches and none applies.
    fn applicable<'m, T>(&self, matches: &'m [ScopedMatch<T>]) -> Option<Vec<&'m T>> {
        let applies = |scoped: &&ScopedMatch<T>| {
            let proxies = &scoped.proxies;
            let has_scheme = match self.server.kind {
                Kind::Https => proxies.for_https,
                _ => proxies.for_http,
            };

            // As in Istio, the source of a match is the gateway itself.
            has_scheme
                && scoped.port.is_none_or(|port| port == self.server.port)
                && scoped
                    .client_namespace
                    .as_deref()
                    .is_none_or(|name| *name == *self.gateway.namespace)
                && proxies
                    .gateways
                    .as_ref()
                    .is_none_or(|names| names.contains(self.object))
                && self.workload.is_selected_by(&proxies.labels)
        };
        let conditions: Vec<_> = matches
            .iter()
            .filter(applies)
            .map(|scoped| &scoped.condition)
            .collect();
        (matches.is_empty() || !conditions.is_empty()).then_some(conditions)
    }

    /// The listeners at which clients of these hosts arrive. Plain HTTP servers share a port's hosts, as in Istio, so
    /// that includes the listeners of other servers, unless this one requires HTTPS.
    fn attachments(&self, hosts: &BTreeSet<&str>) -> Vec<Attachment> {
        let plan = &self.workload.listeners;
        let mut listeners: Vec<_> = plan.of(self.placed).collect();
        if let (Kind::Http, Some(own)) = (self.server.kind, listeners.first())
            && !self.server.https_redirect
        {
            let port = own.target_port;
            listeners = plan
                .messages
                .iter()
                .filter(|other| other.target_port == port)
                .collect();
        }

        let mut by_listener: BTreeMap<(&str, bool), Vec<String>> = BTreeMap::new();
        for listener in listeners {
            for host in hosts {
                let is_any = *host == "*" || listener.kind() == Kind::Tcp;
                if is_any
                    || listener.hostname.is_empty()
                    || narrower(&listener.hostname, host).is_some()
                {
                    let hostnames = by_listener.entry((&listener.name, is_any)).or_default();
                    hostnames.extend((!is_any).then(|| (*host).to_owned()));
                }
            }
        }
        let attachment = |((listener, _), hostnames): ((&str, bool), _)| Attachment {
            listener: listener.to_owned(),
            hostnames,
        };
        by_listener.into_iter().map(attachment).collect()
    }
}
