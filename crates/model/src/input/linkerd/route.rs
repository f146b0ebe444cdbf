// SPDX-License-Identifier: Apache-2.0
//! Routes as Linkerd reads them: its own HTTPRoute, the group `core`, an EgressNetwork as parent and backend, and rules
//! without backends, which send traffic to the parent.

use std::sync::Arc;

use kinds::linkerd::POLICY_GROUP;
use kinds::{Object, ParentReference, RouteBackendReference};
use proto::waypoint as wire;

use crate::input::gateway_api::routes;
use crate::input::kubernetes::service::port_number;
use crate::input::route::{
    Backend, Parent, ParentKey, Reference, ResolveError, Route, Rules, reference, values,
};
use crate::object::NamespacedName;

/// Translates a route of any Gateway API or Linkerd kind.
pub(crate) fn parse(object: &Object) -> Option<Route> {
    let (mut route, parents, backends): (_, _, Vec<_>) = match object {
        Object::LinkerdHTTPRoute(o) => {
            let mut spec = o.spec.clone();
            for timeouts in spec.rules.iter_mut().flat_map(|rule| &mut rule.timeouts) {
                timeouts.request.iter_mut().for_each(to_gateway_duration);
                timeouts
                    .backend_request
                    .iter_mut()
                    .for_each(to_gateway_duration);
            }
            // Linkerd's CRD allows backends beside a redirect, which never uses them.
            for rule in &mut spec.rules {
                if rule
                    .filters
                    .iter()
                    .any(|filter| filter.request_redirect.is_some())
                {
                    rule.backend_refs.clear();
                }
            }

            let mut route = routes::http(&kinds::HTTPRoute {
                metadata: o.metadata.clone(),
                spec,
                ..kinds::HTTPRoute::default()
            });
            if o.spec.rules.is_empty() && route.errors.is_empty() {
                route.rules = Rules::Http(Vec::new());
            }
            let backends = o.spec.rules.iter().map(|rule| &rule.backend_refs);
            (route, &o.spec.parent_refs, backends.collect())
        }
        Object::HTTPRoute(o) => {
            let backends = o.spec.rules.iter().map(|rule| &rule.backend_refs);
            (routes::http(o), &o.spec.parent_refs, backends.collect())
        }
        Object::GRPCRoute(o) => {
            let backends = o.spec.rules.iter().map(|rule| &rule.backend_refs);
            (routes::grpc(o), &o.spec.parent_refs, backends.collect())
        }
        Object::TLSRoute(o) => {
            let backends = o.spec.rules.iter().map(|rule| &rule.backend_refs);
            (routes::tls(o), &o.spec.parent_refs, backends.collect())
        }
        Object::TCPRoute(o) => {
            let backends = o.spec.rules.iter().map(|rule| &rule.backend_refs);
            (routes::tcp(o), &o.spec.parent_refs, backends.collect())
        }
        _ => return None,
    };
    let namespace: Arc<str> = object.namespace().into();
    if matches!(object, Object::LinkerdHTTPRoute(_)) {
        route
            .parents
            .retain(|parent| matches!(parent.object, ParentKey::Service(_)));
    }
    for reference in parents {
        let parent = linkerd_parent(reference, object);
        route
            .parents
            .extend(parent.filter(|parent| !route.parents.contains(parent)));
    }
    let reread = |position: usize, parsed: &mut [Backend]| {
        let specs = backends.get(position).map_or(&[][..], |specs| specs);
        for (index, spec) in specs.iter().enumerate() {
            let field = format!("spec.rules[{position}].backendRefs[{index}]");
            if let Some(backend) = parsed
                .iter_mut()
                .find(|backend| backend.target.field == field)
                && let Some(reference) = linkerd_backend(spec, &namespace, &route.parents)
            {
                backend.target.reference = reference;
            }
        }
    };
    match &mut route.rules {
        Rules::Http(rules) => {
            for (position, rule) in rules.iter_mut().enumerate() {
                reread(position, &mut rule.backends);
                if !rule.invalid && rule.backends.is_empty() {
                    rule.message.invalid.clear();
                }
            }
        }
        Rules::Tls { backends, .. } | Rules::Tcp(backends) => reread(0, backends),
        Rules::VirtualService(_) => {}
    }
    Some(route)
}

/// Linkerd's own HTTPRoute has Go's durations, which may have a fraction and any number of digits.
fn to_gateway_duration(text: &mut String) {
    if let Ok(duration) = values::istio_duration(text) {
        let milliseconds = duration.as_nanos().div_ceil(1_000_000);
        let (hours, rest) = (milliseconds / 3_600_000, milliseconds % 3_600_000);
        *text = format!("{hours}h{}s{}ms", rest / 1000, rest % 1000);
    }
}

fn qualify(namespace: Option<&str>, default: &str, name: &str) -> NamespacedName {
    let namespace = namespace.filter(|namespace| !namespace.is_empty());
    NamespacedName::new(namespace.unwrap_or(default), name)
}

/// A parent that only Linkerd defines.
fn linkerd_parent(reference: &ParentReference, route: &Object) -> Option<Parent> {
    let name = qualify(
        reference.namespace.as_deref(),
        route.namespace(),
        &reference.name,
    );
    let group = reference.group.as_deref().unwrap_or(route.kind().group());
    let object = match (group, reference.kind.as_deref()?) {
        ("core", "Service") => ParentKey::Service(name),
        (POLICY_GROUP, "EgressNetwork") => ParentKey::EgressNetwork(name),
        _ => return None,
    };
    Some(Parent {
        reference: reference.clone(),
        object,
    })
}

/// A backend that only Linkerd defines.
fn linkerd_backend(
    spec: &RouteBackendReference,
    namespace: &Arc<str>,
    parents: &[Parent],
) -> Option<Reference> {
    match (spec.group.as_deref()?, spec.kind.as_deref()) {
        ("core", _) => {
            let spec = RouteBackendReference {
                group: None,
                ..spec.clone()
            };
            Some(reference::parse(&spec, namespace))
        }
        (POLICY_GROUP, Some("EgressNetwork")) => {
            let name = qualify(spec.namespace.as_deref(), namespace, &spec.name);
            let key = ParentKey::EgressNetwork(name.clone());
            let invalid =
                |message| Reference::Invalid(ResolveError::new(ResolveError::DESTINATION, message));
            Some(match spec.port.map(port_number) {
                _ if parents.iter().all(|parent| parent.object != key) => {
                    invalid("an EgressNetwork can be a backend only of its own routes")
                }
                Some(None) => invalid("has an invalid port"),
                port => Reference::EgressNetwork {
                    name,
                    port: port.flatten(),
                },
            })
        }
        _ => None,
    }
}

/// The hostnames of an HTTP or gRPC route.
pub(crate) fn hostnames(object: &Object) -> &[String] {
    match object {
        Object::LinkerdHTTPRoute(o) => &o.spec.hostnames,
        Object::HTTPRoute(o) => &o.spec.hostnames,
        Object::GRPCRoute(o) => &o.spec.hostnames,
        _ => &[],
    }
}

/// Restricts a rule to the requests for these hosts. A leading `*.` matches one or more labels.
pub(crate) fn restrict_to_hosts(rule: &mut wire::HttpRule, hostnames: &[String]) {
    let pattern = |host: &String| match host.strip_prefix('*') {
        Some(suffix) => format!("[^:]+{}", regex::escape(suffix)),
        None => regex::escape(host),
    };
    let hosts = hostnames.iter().map(pattern).collect::<Vec<_>>().join("|");
    if rule.matches.is_empty() {
        rule.matches.push(wire::HttpMatch::default());
    }
    for entry in &mut rule.matches {
        entry.headers.push(wire::ValueMatch {
            name: ":authority".to_owned(),
            value: Some(wire::value_match::Value::Regex(format!(
                r"(?i:{hosts})\.?(?::[0-9]+)?"
            ))),
            inverted: false,
            missing_as_empty: false,
        });
    }
}
