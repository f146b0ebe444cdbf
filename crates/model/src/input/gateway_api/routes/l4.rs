// SPDX-License-Identifier: Apache-2.0
//! Translates a TLSRoute, TCPRoute or UDPRoute. Each has one rule, which routes whole connections or flows.

use std::sync::Arc;

use kinds::{Kind, L4RouteSpec, ObjectMeta};

use super::filters::{FilterContext, PrefixMatch};
use super::http::backends;
use crate::input::gateway_api::listener::parse_hostname;
use crate::input::route::{Backend, Route, RouteErrors, Rules, reference};
use crate::object::{Problem, created, namespace_of};

/// The maximum number of hostnames of a TLSRoute.
const MAX_HOSTNAMES: usize = 1024;

/// Parses a TLSRoute. Without hostnames, which `v1alpha2` allows, it matches every server name.
pub(crate) fn tls(route: &kinds::TLSRoute) -> Route {
    let mut errors = RouteErrors::default();
    let hostnames = hostnames(&route.spec.hostnames, &mut errors);
    parse(
        Kind::TLSRoute,
        &route.metadata,
        &route.spec,
        errors,
        |backends| Rules::Tls {
            hostnames,
            backends,
        },
    )
}

/// Parses a TCPRoute.
pub(crate) fn tcp(route: &kinds::TCPRoute) -> Route {
    let errors = RouteErrors::default();
    parse(
        Kind::TCPRoute,
        &route.metadata,
        &route.spec,
        errors,
        Rules::Tcp,
    )
}

/// Parses a UDPRoute. UDP passes no waypoint, so a parent that is a service is only reported.
pub(crate) fn udp(route: &kinds::UDPRoute, problems: &mut Vec<Problem>) -> Route {
    let errors = RouteErrors::default();
    let mut parsed = parse(
        Kind::UDPRoute,
        &route.metadata,
        &route.spec,
        errors,
        Rules::Tcp,
    );
    for parent in parsed.parents.drain(..) {
        let reason = format!(
            "only a Gateway serves a UDPRoute, so it has no effect on {}",
            parent.object.name()
        );
        problems.push(Problem::new("spec.parentRefs", reason));
    }
    parsed
}

fn parse(
    kind: Kind,
    meta: &ObjectMeta,
    spec: &L4RouteSpec,
    mut errors: RouteErrors,
    rules: impl FnOnce(Vec<Backend>) -> Rules,
) -> Route {
    let namespace: Arc<str> = namespace_of(meta).into();
    let context = FilterContext {
        namespace: &namespace,
        kind,
        prefix: PrefixMatch::None,
    };
    let backends = match spec.rules.as_slice() {
        [rule] => {
            let at = "spec.rules[0]";
            errors.add_unknown(at, &rule.unknown_fields);
            for (position, backend) in rule.backend_refs.iter().enumerate() {
                if !backend.filters.is_empty() {
                    let field = format!("{at}.backendRefs[{position}].filters");
                    errors.add(field, "filters are not supported for connections");
                }
            }
            if rule.backend_refs.is_empty() {
                errors.add(format!("{at}.backendRefs"), "must not be empty");
            }
            backends(&rule.backend_refs, at, context, &mut errors)
        }
        rules => {
            let message = format!("has {} entries, exactly one is required", rules.len());
            errors.add("spec.rules", message);
            Vec::new()
        }
    };
    Route {
        rate_limit: None,
        created: created(meta).unwrap_or_default(),
        parents: reference::parents(&spec.parent_refs, &namespace),
        hosts: Vec::new(),
        rules: rules(backends),
        errors: errors.0,
    }
}

fn hostnames(texts: &[String], errors: &mut RouteErrors) -> Vec<String> {
    const FIELD: &str = "spec.hostnames";
    errors.check_len(MAX_HOSTNAMES, texts.len(), FIELD);
    let mut parsed = Vec::new();
    for (position, text) in texts.iter().take(MAX_HOSTNAMES).enumerate() {
        match parse_hostname(text) {
            None => errors.add(
                format!("{FIELD}[{position}]"),
                format!("{text:?} is not a valid server name"),
            ),
            Some(host) if parsed.contains(&host) => {}
            Some(host) => parsed.push(host),
        }
    }
    parsed
}
