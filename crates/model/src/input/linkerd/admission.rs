// SPDX-License-Identifier: Apache-2.0
//! The problems for which the admission webhook rejects one of Linkerd's objects, or a route that Linkerd reads.
//!
//! As in Linkerd, an unsupported feature or a missing reference is no reason: the object's status reports those.

use kinds::Object;
use linkerd_policy::{Resource, Settings};

use super::traffic::Annotations;
use super::{egress, profile, route};
use crate::input::route::ParentKey;
use crate::object::Problem;

/// The parts of a rule whose values Linkerd validates: matches, new paths and header modifiers.
const CHECKED_FIELDS: [&str; 5] = [".matches[", ".path.replace", ".set[", ".add[", ".remove["];

/// The invalid fields of an object.
pub fn problems(object: &Object, settings: &Settings) -> Vec<Problem> {
    let (resource, mut problems) = Resource::parse(object, settings);
    match object {
        Object::EgressNetwork(network) => _ = egress::parse(network, &[], &mut problems),
        Object::ServiceProfile(profile) => _ = profile::parse(&profile.spec, &mut problems),
        _ => {}
    }

    let Some(route) = route::parse(&without_rewrites(object)) else {
        return problems;
    };
    if route.parents.is_empty() && resource.is_none() && !object.kind().is_linkerd() {
        return Vec::new();
    }

    let is_stream_route = matches!(object, Object::TCPRoute(_) | Object::TLSRoute(_));
    let errors = route.errors.iter().filter(|error| {
        CHECKED_FIELDS.iter().any(|part| error.field.contains(part))
            || is_stream_route && error.field.starts_with("spec.rules")
    });
    problems.extend(errors.map(|error| Problem::new(&error.field, &error.message)));

    problems.extend(services_without_port(object));

    let mut parents = route.parents.iter();
    if parents.any(|parent| {
        matches!(parent.object, ParentKey::EgressNetwork(_)) && parent.reference.port.is_none()
    }) {
        problems.push(Problem::new(
            "spec.parentRefs",
            "a reference to an EgressNetwork needs a port",
        ));
    }
    problems.extend(Annotations::invalid_values(object));
    problems
}

/// Linkerd does not validate a filter that it lacks.
fn without_rewrites(object: &Object) -> Object {
    let mut object = object.clone();
    if let Object::HTTPRoute(route) = &mut object {
        for filter in std::sync::Arc::make_mut(route)
            .spec
            .rules
            .iter_mut()
            .flat_map(|rule| &mut rule.filters)
        {
            filter.url_rewrite = None;
        }
    }
    object
}

/// The Gateway API's own validation misses those of the group `core`.
fn services_without_port(object: &Object) -> Option<Problem> {
    let rules: Vec<_> = match object {
        Object::HTTPRoute(route) => route
            .spec
            .rules
            .iter()
            .map(|rule| &rule.backend_refs)
            .collect(),
        Object::GRPCRoute(route) => route
            .spec
            .rules
            .iter()
            .map(|rule| &rule.backend_refs)
            .collect(),
        _ => return None,
    };
    rules.iter().enumerate().find_map(|(rule, backends)| {
        let backend = backends.iter().position(|backend| {
            backend.port.is_none() && backend.group.as_deref() == Some("core")
        })?;
        Some(Problem::new(
            format!("spec.rules[{rule}].backendRefs[{backend}]"),
            "a reference to a Service needs a port",
        ))
    })
}

#[cfg(test)]
mod tests {
    use kinds::Kind;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_route_is_rejected_for_invalid_values_but_not_for_missing_backends() {
        let redirect = json!({"path": {"type": "ReplaceFullPath", "replaceFullPath": "a"}});
        for (rule, field) in [
            (
                json!({"backendRefs": [{"name": "missing", "port": 80}]}),
                None,
            ),
            (
                json!({"backendRefs": [{"group": "core", "name": "web"}]}),
                Some("backendRefs[0]"),
            ),
            (
                json!({"filters": [{"type": "RequestRedirect", "requestRedirect": redirect}]}),
                Some("filters[0].path.replaceFullPath"),
            ),
            (
                json!({"filters": [{"type": "RequestHeaderModifier", "requestHeaderModifier": {"remove": ["a b"]}}]}),
                Some("filters[0].remove[0]"),
            ),
        ] {
            let route = json!({
                "metadata": {"name": "web", "namespace": "shop"},
                "spec": {"parentRefs": [{"group": "core", "kind": "Service", "name": "web"}], "rules": [rule]},
            });
            let route = kinds::read_object(Kind::HTTPRoute, &route.to_string()).unwrap();
            let found = problems(&route, &Settings::default());
            let found = found
                .first()
                .and_then(|problem| problem.field.strip_prefix("spec.rules[0]."));
            assert_eq!(found, field);
        }
    }
}
