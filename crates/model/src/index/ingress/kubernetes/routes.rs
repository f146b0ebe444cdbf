// SPDX-License-Identifier: Apache-2.0
//! The routes of an Ingress at the gateways that serve it, and its addresses.
//!
//! Each host has up to three routes, so that a proxy needs no rules for Ingress:
//!
//! | route | has | is matched |
//! |---|---|---|
//! | `challenges` | the ACME paths | by Gateway API precedence, which is also Ingress's |
//! | `paths` | the other paths | likewise, and before the host's VirtualServices |
//! | `fallback` | `/` and the default backend | as a VirtualService. Even if it is empty, it keeps requests from wider hosts |

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};

use kinds::Kind;
use kinds::ProblemKind;
use proto::waypoint as wire;
use proto::waypoint::gateway_route::Attachment;
use proto::waypoint::listener::Kind as Protocol;

use super::listeners::{Access, HTTP_PORT, PlacedIngress};
use crate::index::budget;
use crate::index::derived::{Derived, Resource};
use crate::index::ingress::gateway_policy::{RouteResource, add_route_policies};
use crate::index::ingress::istio_listeners::{Listeners, host_pattern};
use crate::index::ingress::references::uncovered_hostname;
use crate::index::ingress::routes::{GatewayResolver, GatewayUse, plain_http_warnings};
use crate::index::routes::admission::{Admission, Place, RouteCopies};
use crate::index::routes::route::RouteUse;
use crate::index::state::State;
use crate::input::kubernetes::ingress::{ANY_HOST, Ingress, Path, Role};
use crate::input::route::tables::RouteResolver;
use crate::input::route::{Route, RouteId, Rules, matching_names};
use crate::object::{NamespacedName, Problem};
use crate::output::xds::ResourceType;

/// What the routes of a host take besides their rules and names.
const HOST_BYTES: usize = 512;

/// Adds the routes and the addresses of an Ingress. Does nothing for another kind.
pub(crate) fn derive_ingress_routes(
    state: &State,
    id: &RouteId,
    route: &Route,
    derived: &mut Derived<RouteUse>,
) {
    let served = state.ingress.kubernetes.served.get(&id.name);
    let Some(ingress) = served.filter(|_| id.kind == Kind::Ingress) else {
        return;
    };

    let mut is_selected = false;
    let mut serving = BTreeSet::new();
    for (gateway, workload) in state.ingress.workloads.serving_ingress(&id.name) {
        let plan = &workload.listeners;
        let Some(placed) = plan.ingresses.get(&id.name) else {
            continue;
        };
        is_selected = true;
        let at_gateway = AtGateway {
            state,
            id,
            ingress,
            gateway,
            plan,
            placed,
        };
        derived.problems.extend(at_gateway.problems());
        if at_gateway.add_routes(route, derived) {
            serving.insert(gateway.clone());
        }
    }
    derived
        .problems
        .extend(plain_http_warnings(state, id, route, serving.iter()));

    let settings = &state.mesh_config().settings.ingress;
    if !is_selected {
        let reason = format!(
            "no gateway pod has the label istio={}, which MeshConfig's ingressSelector names",
            settings.selector()
        );
        derived.problems.push(Problem::new("spec", reason));
    }

    // DNS records follow the addresses, so these stay while the gateway has no pods or no Service.
    let namespace = state
        .settings
        .startup
        .installation
        .ingress_namespace
        .as_str();
    let service = NamespacedName::new(namespace, settings.service());
    if is_selected && serving.is_empty() && !ingress.hosts.is_empty() {
        derived.load_balancer = Some(Vec::new());
    } else if let Some(addresses) = state.ingress.kubernetes.addresses.get(&service) {
        derived.load_balancer = Some(addresses.clone());
    } else {
        let reason = format!(
            "is not updated: there is no Service {service}; see K8S_INGRESS_NS and MeshConfig's ingressService"
        );
        derived
            .problems
            .push(Problem::new("status.loadBalancer", reason));
    }
    derived.stored.at_gateways = GatewayUse::without_listeners(state, id, route, serving);
}

/// An Ingress at one gateway.
struct AtGateway<'a> {
    state: &'a State,
    id: &'a RouteId,
    ingress: &'a Ingress,
    gateway: &'a NamespacedName,
    plan: &'a Listeners,
    placed: &'a PlacedIngress,
}

/// One of the routes of a host.
struct Part<'a> {
    host: &'a str,
    name: &'static str,
    listeners: Vec<&'a wire::Listener>,
    rules: Vec<wire::HttpRule>,
    created: i64,
    in_order: bool,
}

impl<'a> AtGateway<'a> {
    fn problems(&self) -> Vec<Problem> {
        let listeners = self
            .placed
            .https_hosts
            .iter()
            .filter_map(|host| self.listener(self.placed.https_port, host));
        let uncovered = listeners.filter_map(|listener| uncovered_hostname(self.state, listener));
        let problems = self
            .placed
            .problems
            .iter()
            .cloned()
            .chain(uncovered.map(|reason| Problem::new("spec.tls", reason)));
        problems
            .map(|problem| Problem {
                reason: format!("at {}: {}", self.gateway, problem.reason),
                ..problem
            })
            .collect()
    }

    /// The listener at which the clients of a host arrive.
    fn listener(&self, port: u16, host: &str) -> Option<&'a wire::Listener> {
        let listener = self.plan.covering(port.into(), host).next()?;
        matches!(listener.kind(), Protocol::Http | Protocol::Https).then_some(listener)
    }

    /// Returns whether the gateway serves any of its hosts.
    fn add_routes(&self, route: &Route, derived: &mut Derived<RouteUse>) -> bool {
        let Self {
            state, id, gateway, ..
        } = *self;
        let place = Place {
            description: format!("to its hosts at {gateway}"),
            namespaces: vec![&gateway.namespace],
            gateway_namespace: Some(&gateway.namespace),
        };
        let has_default = self
            .ingress
            .paths
            .last()
            .is_some_and(|path| path.role == Role::DefaultBackend);
        let copies = RouteCopies {
            id,
            route: Cow::Borrowed(route),
            ports: Cow::Borrowed(&[HTTP_PORT]),
            // Only the default backend is copied for each host, but it may be the largest.
            per_port: if has_default {
                self.placed.hosts.len().clamp(1, 16)
            } else {
                1
            },
            added_bytes: self
                .placed
                .hosts
                .keys()
                .chain(&self.placed.https_hosts)
                .map(|host| HOST_BYTES + 16 * host.len())
                .sum(),
        };
        let Some(admitted) = Admission::new(state, place).admit_one(copies, &mut derived.charges)
        else {
            derived.problems.push(
                Problem::new("spec", budget::exceeded(state, &id.name.namespace))
                    .of_kind(ProblemKind::OverLimit),
            );
            return false;
        };

        let before = derived.resources.len();
        let narrower = self.narrower_listeners();
        for (host, access) in &self.placed.hosts {
            let narrower = narrower.get(&**host).map_or(&[][..], Vec::as_slice);
            for part in self.parts(&admitted, host, *access, narrower) {
                self.add_part(part, derived);
            }
        }
        derived.resources.len() > before
    }

    /// Its HTTPS listeners, by each wildcard of its rules that covers them.
    fn narrower_listeners(&self) -> BTreeMap<&'a str, Vec<&'a wire::Listener>> {
        let mut by_wildcard = BTreeMap::<_, Vec<_>>::new();
        for host in &self.placed.https_hosts {
            for name in matching_names(host).filter(|name| **name != **host) {
                if let Some((wildcard, _)) = self.placed.hosts.get_key_value(&*name) {
                    let listener = self.listener(self.placed.https_port, host);
                    by_wildcard.entry(&**wildcard).or_default().extend(listener);
                }
            }
        }
        by_wildcard
    }

    fn parts(
        &self,
        route: &Route,
        host: &'a str,
        access: Access,
        narrower: &[&'a wire::Listener],
    ) -> Vec<Part<'a>> {
        let http = self.listener(self.placed.http_port, host);
        let https = self.listener(self.placed.https_port, host);
        let part =
            |name, https: Option<&'a wire::Listener>, is_included: &dyn Fn(&Path) -> bool| Part {
                host,
                name,
                listeners: http.into_iter().chain(https).collect(),
                rules: self.rules(route, host, is_included),
                created: self.ingress.created,
                in_order: false,
            };

        // An ACME server follows a redirect to HTTPS, and presents no certificate.
        let is_open = |listener: &&wire::Listener| {
            listener
                .tls
                .as_ref()
                .is_some_and(|tls| tls.client_validation.is_none())
        };
        let mut parts = vec![part("challenges", https.filter(is_open), &|path| {
            path.role == Role::Challenge
        })];
        if access == Access::Challenges {
            return parts;
        }

        let own_https = https.filter(|listener| self.may_use(listener));
        parts.push(part("paths", own_https, &|path| {
            path.role == Role::Rule && path.matcher.is_some()
        }));
        let mut fallback = part("fallback", own_https, &|path| path.matcher.is_none());
        fallback.in_order = true;
        if self
            .rules(route, host, &|path| {
                path.role == Role::Rule && path.matcher.is_none()
            })
            .is_empty()
        {
            // The `/` of any other Ingress comes before a default backend.
            fallback.created = fallback.created.saturating_add(i64::MAX / 2);
        }
        parts.push(fallback);
        for part in &mut parts {
            part.listeners.extend(narrower);
        }

        // Another namespace's wildcard Ingress must not get this host's requests on its own listener.
        let foreign = https
            .filter(|listener| own_https.is_none() && self.plan.ingress_of(listener).is_some());
        parts.push(Part {
            listeners: Vec::from_iter(foreign),
            in_order: true,
            ..part("reserved", None, &|_| false)
        });
        parts
    }

    /// Whether an HTTPS listener has its certificate, or that of an Ingress of its own namespace or of the operator.
    fn may_use(&self, listener: &wire::Listener) -> bool {
        let is_shared = |other: &NamespacedName| {
            other.namespace == self.id.name.namespace
                || other.namespace == self.gateway.namespace
                || self.state.settings.consent().is_operator(&other.namespace)
        };
        self.placed
            .https_hosts
            .contains(host_pattern(&listener.hostname))
            || self.plan.ingress_of(listener).is_some_and(is_shared)
    }

    fn rules(
        &self,
        route: &Route,
        host: &str,
        is_included: &dyn Fn(&Path) -> bool,
    ) -> Vec<wire::HttpRule> {
        let (Rules::Http(rules), Some(of_host)) = (&route.rules, self.ingress.hosts.get(host))
        else {
            return Vec::new();
        };
        let at_gateway = GatewayResolver {
            state: self.state,
            namespace: &self.gateway.namespace,
            protocol: Some(Protocol::Http),
            subsets: Default::default(),
        };
        let resolver = RouteResolver {
            id: self.id,
            port: HTTP_PORT,
            resolver: &at_gateway,
        };

        let mut messages = Vec::new();
        for &position in &of_host.paths {
            let path = &self.ingress.paths[position];
            let Some(rule) = rules.get(position).filter(|_| is_included(path)) else {
                continue;
            };
            let mut message = resolver.rule(rule);
            message.retry.clone_from(&self.state.mesh_defaults().retry);
            if path.role != Role::DefaultBackend {
                for entry in &mut message.matches {
                    entry.headers.extend(single_label(host));
                }
            }
            messages.push(message);
        }
        messages
    }

    fn add_part(&self, part: Part<'_>, derived: &mut Derived<RouteUse>) {
        if part.listeners.is_empty() || part.rules.is_empty() && !part.in_order {
            return;
        }
        let attachment = |listener: &wire::Listener| Attachment {
            listener: listener.name.clone(),
            listener_id: listener.id.clone(),
            hostnames: Vec::from_iter((part.host != ANY_HOST).then(|| part.host.to_owned())),
        };
        let mut message = wire::GatewayRoute {
            attachments: part.listeners.into_iter().map(attachment).collect(),
            route: Some(wire::gateway_route::Route::Http(wire::HttpRoute {
                kind: Kind::Ingress.to_string(),
                namespace: self.id.name.namespace.to_string(),
                name: self.id.name.name.to_string(),
                created: part.created,
                rules: part.rules,
                ..wire::HttpRoute::default()
            })),
            in_order: part.in_order,
            ..Default::default()
        };

        let name = format!(
            "{}/{}/{}/{}",
            Kind::Ingress,
            self.id.name,
            part.host,
            part.name
        );
        let resource = RouteResource {
            id: self.id,
            gateway: self.gateway,
            name: &name,
            bound_to: None,
            merged_from: &[],
        };
        add_route_policies(self.state, &resource, &mut message, &mut derived.charges);
        derived.resources.push(Resource::for_proxy(
            ResourceType::GatewayRoute,
            self.gateway,
            &name,
            &message,
        ));
    }
}

/// The wildcard of an Ingress stands for one label, and that of a proxy for any number.
fn single_label(host: &str) -> Option<wire::ValueMatch> {
    let labels = host.strip_prefix("*.")?.split('.').count();
    Some(wire::ValueMatch {
        name: ":authority".to_owned(),
        value: Some(wire::value_match::Value::Regex(format!(
            r"[^.]+(\.[^.:]+){{{labels}}}\.?(:[0-9]*)?"
        ))),
        ..wire::ValueMatch::default()
    })
}
