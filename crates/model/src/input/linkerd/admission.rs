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

/// The parts of a rule whose values Linkerd validates.
const CHECKED_FIELDS: [&str; 3] = [".matches[", ".requestRedirect", "HeaderModifier"];

/// The invalid fields of an object.
pub fn problems(object: &Object, settings: &Settings) -> Vec<Problem> {
    let (resource, mut problems) = Resource::parse(object, settings);
    match object {
        Object::EgressNetwork(network) => _ = egress::parse(network, &[], &mut problems),
        Object::ServiceProfile(profile) => _ = profile::parse(&profile.spec, &mut problems),
        _ => {}
    }

    let Some(route) = route::parse(object) else {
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
