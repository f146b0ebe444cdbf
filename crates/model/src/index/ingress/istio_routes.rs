// SPDX-License-Identifier: Apache-2.0
//! The routes of a VirtualService at the servers of the Istio Gateways that it is bound to, and its condition for them.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use proto::waypoint as wire;
use proto::waypoint::gateway_route::Route as Message;
use proto::waypoint::listener::Kind;

use super::gateway_policy::{RouteResource, add_route_policies};
use super::host_owners::Claimant;
use super::istio_servers::{MatchingHosts, ServerGroup, intersections, server_groups};
use super::policies::served_by;
use super::routes::{GatewayResolver, GatewayUse, plain_http_warnings};
use super::workload::GatewayWorkload;
use crate::index::budget;
use crate::index::derived::{Derived, Resource};
use crate::index::routes::admission::{Admission, Place, RouteCopies};
use crate::index::routes::route::{RouteUse, find_route};
use crate::index::routes::size::route_item;
use crate::index::state::State;
use crate::input::istio::virtual_service::{ScopedMatch, VirtualL4Rule, VirtualServiceRules};
use crate::input::route::tables::RouteResolver;
use crate::input::route::{Route, RouteId, Rules, is_exported};
use crate::object::NamespacedName;
use crate::output::xds::ResourceType;
use crate::status::{Condition, GATEWAY_ACCEPTED, Verdict, WAYPOINT_ACCEPTED, summarize};

/// The charge for finding the listeners of one host of a server. It bounds the work that comes before a route's size is known.
const MATCHING_HOST_BYTES: usize = 128;

/// A VirtualService at one group of servers of one gateway.
struct Binding<'a> {
    id: &'a RouteId,
    gateway: &'a NamespacedName,
    workload: &'a GatewayWorkload,
    /// The Istio Gateway.
    object: &'a NamespacedName,
    server: ServerGroup<'a>,
}

pub(crate) fn bound_rules(route: &Route) -> Option<&VirtualServiceRules> {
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

    let mut errors = Vec::new();
    let mut by_namespace = BTreeMap::<_, Vec<_>>::new();
    let mut reasons = BTreeMap::new();
    for object in &rules.gateways {
        let Some(spec) = state.ingress.istio_gateways.objects().get(object) else {
            errors.push(format!("spec.gateways: there is no Istio Gateway {object}"));
            continue;
        };
        let matching = MatchingHosts::new(spec, &id.name.namespace, &rules.gateway_hosts);
        reasons.insert(object, "selects no gateway that this is exported to");
        for (gateway, workload) in state.ingress.workloads.configured_by(object) {
            let plan = &workload.listeners;
            if !plan.objects.contains_key(object)
                || !is_exported(&rules.export_to, &id.name.namespace, &gateway.namespace)
            {
                continue;
            }

            // A Gateway over its budget keeps no hosts. Its routes must not be served by the wildcard of another.
            if rules
                .gateways
                .iter()
                .any(|other| plan.over_budget.contains(other))
            {
                reasons.insert(
                    object,
                    "or another of these is over the budget of its namespace",
                );
                continue;
            }
            reasons.insert(
                object,
                "has no server for these hosts, this namespace and these rules",
            );

            let item = route_item(id, route, format!("to Gateway {object} at {gateway}"))
                .in_control_plane()
                .used_by(&object.namespace)
                .used_by(&gateway.namespace);
            let bytes = matching.count() * MATCHING_HOST_BYTES;
            if bytes > 0 && !derived.charges.admit(state, item, bytes) {
                errors.push(budget::exceeded(state, &id.name.namespace));
                reasons.remove(object);
                continue;
            }

            let claimant = Claimant::new(state, gateway, &id.name);
            for server in server_groups(plan, object, &matching, &claimant) {
                errors.extend(server.refusals());
                errors.extend(server.foreign_redirects(&object.namespace));
                let binding = Binding {
                    id,
                    gateway,
                    workload,
                    object,
                    server,
                };
                by_namespace
                    .entry(&gateway.namespace)
                    .or_default()
                    .push(binding);
            }
        }
    }

    let mut serving = BTreeSet::new();
    for (namespace, bindings) in by_namespace {
        let place = Place {
            description: format!("at the gateways in {namespace}"),
            namespaces: vec![namespace],
            gateway_namespace: Some(namespace),
        };
        let copies = RouteCopies {
            id,
            route: Cow::Borrowed(route),
            ports: bindings.iter().map(|binding| binding.server.port).collect(),
            per_port: 1,
            added_bytes: bindings.iter().map(Binding::attachment_bytes).sum(),
        };
        let Some(admitted) = Admission::new(state, place).admit_one(copies, &mut derived.charges)
        else {
            errors.push(budget::exceeded(state, &id.name.namespace));
            for binding in bindings {
                reasons.remove(binding.object);
            }
            continue;
        };

        for binding in bindings {
            let Binding {
                gateway,
                object,
                server,
                ..
            } = &binding;
            let http_rules = bound_rules(&admitted)
                .into_iter()
                .flat_map(|rules| &rules.http);
            let applicable =
                http_rules.filter(|entry| binding.applicable(&entry.matches).is_some());
            let merged_from: Vec<_> = applicable
                .map(|entry| entry.merged_from.as_deref())
                .collect();
            for (position, mut message) in server_routes(state, &binding, &admitted)
                .into_iter()
                .enumerate()
            {
                serving.insert(*gateway);
                reasons.remove(*object);
                let name = format!(
                    "VirtualService/{}/{}/{object}/{}/{position}",
                    id.name, server.port, server.index
                );
                let resource = RouteResource {
                    id,
                    gateway,
                    name: &name,
                    bound_to: Some(object),
                    merged_from: &merged_from,
                };
                add_route_policies(state, &resource, &mut message, &mut derived.charges);
                server.set_redirect(&mut message);
                derived.resources.push(Resource::for_proxy(
                    ResourceType::GatewayRoute,
                    gateway,
                    &name,
                    &message,
                ));
            }
        }
    }
    derived.stored.at_gateways =
        GatewayUse::without_listeners(state, id, route, serving.iter().copied().cloned().collect());

    let unused = reasons
        .into_iter()
        .map(|(object, reason)| format!("spec.gateways: Gateway {object} {reason}"));
    errors.extend(unused);
    derived.problems.extend(plain_http_warnings(
        state,
        id,
        route,
        serving.iter().copied(),
    ));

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

/// The namespaces of the gateways that a VirtualService or an Ingress is for.
pub(crate) fn gateway_namespaces<'s>(
    state: &'s State,
    id: &RouteId,
    route: &'s Route,
) -> BTreeSet<&'s str> {
    let workloads = &state.ingress.workloads;
    let Some(rules) = bound_rules(route).filter(|_| id.kind != kinds::Kind::Ingress) else {
        return workloads
            .serving_ingress(&id.name)
            .map(|(gateway, _)| &*gateway.namespace)
            .collect();
    };
    let gateways = rules
        .gateways
        .iter()
        .flat_map(|object| workloads.configured_by(object));
    let namespaces = gateways.map(|(gateway, _)| &*gateway.namespace);
    namespaces
        .filter(|namespace| is_exported(&rules.export_to, &id.name.namespace, namespace))
        .collect()
}

fn server_routes(state: &State, binding: &Binding<'_>, route: &Route) -> Vec<wire::GatewayRoute> {
    let Some(rules) = bound_rules(route) else {
        return Vec::new();
    };
    let id = binding.id;
    let server = &binding.server;
    let at_gateway = GatewayResolver {
        state,
        namespace: &binding.gateway.namespace,
        protocol: Some(server.kind),
        subsets: Default::default(),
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

    // One route has one age, and a host that an edit has added may have a later one.
    let age = |host: &str| (state.ingress.host_ages).age(host, &id.name.namespace, route.created);
    let mut ages = BTreeSet::from([route.created]);
    ages.extend(rules.gateway_hosts.iter().map(|host| age(host)));
    let has_age = |host: &str, created: i64| {
        let is_own = || rules.gateway_hosts.iter().any(|own| **own == *host);
        ages.len() == 1 || created == if is_own() { age(host) } else { route.created }
    };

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
                policies: Vec::new(),
                rate_limit: route.rate_limit.clone(),
                kind: id.kind.as_str().to_owned(),
                namespace,
                name,
                created: route.created,
                rules: applicable.collect(),
            };

            for &created in ages.iter().filter(|_| !message.rules.is_empty()) {
                let attachments = server.attachments(|hosts| {
                    let hosts = hosts.iter().copied();
                    hosts.filter(|host| has_age(host, created)).collect()
                });
                let aged = wire::HttpRoute {
                    created,
                    ..message.clone()
                };
                routes.push((attachments, Message::Http(aged)));
            }
        }
        Kind::TlsPassthrough => {
            // The first rule that matches a name takes it.
            let mut taken = BTreeSet::new();
            for rule in &rules.tls {
                let matches = binding.applicable(&rule.matches).into_iter().flatten();
                let names = matches.flatten().map(String::as_str).collect();
                for &created in &ages {
                    let attachments = server.attachments(|hosts| {
                        let shared = intersections(hosts, &names).into_iter();
                        let shared = shared.map(|shared| shared.narrower);
                        shared
                            .filter(|name| has_age(name, created) && taken.insert(*name))
                            .collect()
                    });

                    let message = wire::TlsRoute {
                        namespace: namespace.clone(),
                        name: name.clone(),
                        created,
                        hostnames: Vec::new(),
                        backends: backends(rule),
                    };
                    routes.push((attachments, Message::Tls(message)));
                }
            }
        }
        // An Istio Gateway has no UDP servers.
        Kind::Udp => {}
        Kind::TlsTerminate | Kind::Tcp => {
            let rule = rules
                .tcp
                .iter()
                .find(|rule| binding.applicable(&rule.matches).is_some());
            if let Some(rule) = rule {
                let message = wire::TcpRoute {
                    namespace,
                    name,
                    // A TCP port has one route for all hosts.
                    created: ages.last().copied().unwrap_or(route.created),
                    backends: backends(rule),
                };
                let attachments = server.attachments(|hosts| hosts.clone());
                let others = server.other_attachments(&attachments);

                // Any route that names one of those other hosts comes first.
                let fallback = wire::TcpRoute {
                    created: route.created.saturating_add(i64::MAX / 2),
                    ..message.clone()
                };
                routes.push((attachments, Message::Tcp(message)));
                routes.push((others, Message::Tcp(fallback)));
            }
        }
    }

    let routes = routes
        .into_iter()
        .map(|(attachments, message)| wire::GatewayRoute {
            attachments,
            route: Some(message),
            in_order: true,
            ..Default::default()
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

    fn attachment_bytes(&self) -> usize {
        let attachments = self.server.attachments(|hosts| hosts.clone());
        let others = self.server.other_attachments(&attachments);
        attachments
            .iter()
            .chain(&others)
            .map(prost::Message::encoded_len)
            .sum()
    }
}
