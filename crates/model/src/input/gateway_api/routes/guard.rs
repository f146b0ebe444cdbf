// SPDX-License-Identifier: Apache-2.0
//! Mistakes in an HTTPRoute that has an ExternalAuth filter.
//!
//! Any other route with a mistake may be left out. This one must keep its requests, or an open route would serve them.

use kinds::restriction::resembles;
use kinds::{Defect, FilterType, Loss, ParentReference};
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::input::gateway_api::listener::parse_hostname;
use crate::input::route::reference::gateway_kind;

/// Whether a rule has the filter, even an invalid one or one that is indented below a match.
pub(crate) fn is_guarded(spec: &kinds::HTTPRouteRule) -> bool {
    let of_backends = spec
        .backend_refs
        .iter()
        .flat_map(|backend| &backend.filters);
    let mut filters = spec.filters.iter().chain(of_backends);
    let of_matches = spec
        .matches
        .iter()
        .flat_map(|entry| entry.unknown_fields.values());
    let mut misplaced = spec.unknown_fields.values().chain(of_matches);

    filters.any(|filter| {
        filter.external_auth.is_some() || filter.filter_type == Some(FilterType::ExternalAuth)
    }) || misplaced.any(mentions_filter)
}

fn mentions_filter(value: &Value) -> bool {
    value
        .to_string()
        .to_ascii_lowercase()
        .contains("externalauth")
}

/// Whether a route has the filter anywhere. Only such a route is kept when its spec cannot be read.
pub(crate) fn has_guard(route: &kinds::HTTPRoute) -> bool {
    route.spec.rules.iter().any(is_guarded) || route.defects.iter().any(hides_filter)
}

fn hides_filter(defect: &Defect) -> bool {
    match &defect.loss {
        Loss::Nothing => false,
        Loss::Field { key, value } => key == "externalAuth" || mentions_filter(value),
        Loss::Spec => true,
    }
}

/// A lost field that leaves it unknown which requests the route was meant to guard.
pub(crate) fn lost_field(route: &kinds::HTTPRoute) -> Option<&Defect> {
    let is_relevant = |defect: &&Defect| {
        hides_filter(defect)
            || defect.loss != Loss::Nothing && !defect.field.starts_with("metadata")
    };
    route
        .defects
        .iter()
        .find(is_relevant)
        .filter(|_| has_guard(route))
}

/// The entries of a list of the spec that are under a misspelt or misplaced key.
pub(crate) fn misplaced<T: DeserializeOwned>(defects: &[Defect], names: &[&str]) -> Vec<T> {
    let values = defects.iter().filter_map(|defect| match &defect.loss {
        Loss::Field { key, value } if names.iter().any(|name| resembles(key, name)) => Some(value),
        _ => None,
    });
    let entries = values.flat_map(|value| {
        value
            .as_array()
            .map_or(std::slice::from_ref(value), Vec::as_slice)
    });
    entries
        .filter_map(|entry| T::deserialize(entry).ok())
        .collect()
}

/// All parts of a route that may hold its matches.
pub(crate) fn written_matches(route: &kinds::HTTPRoute) -> Value {
    let of_rules = route
        .spec
        .rules
        .iter()
        .map(|rule| serde_json::json!([rule.matches, rule.unknown_fields]));
    let lost = route
        .defects
        .iter()
        .filter_map(|defect| match &defect.loss {
            Loss::Field { value, .. } => Some(value.clone()),
            Loss::Nothing | Loss::Spec => None,
        });
    of_rules.chain(lost).collect()
}

/// The parents that the route may have meant.
pub(crate) fn parents(route: &kinds::HTTPRoute) -> Vec<ParentReference> {
    let written = route.spec.parent_refs.iter().cloned();
    written
        .chain(misplaced(&route.defects, &["parentRefs"]))
        .map(corrected_parent)
        .collect()
}

pub(crate) fn corrected_parent(mut reference: ParentReference) -> ParentReference {
    let is_core = matches!(reference.group.as_deref(), None | Some("" | "core" | "v1"));
    if let Some(kind) = intended_kind(&reference) {
        (reference.group, reference.kind) = (None, Some(kind.to_owned()));
    } else if is_core
        && reference
            .kind
            .as_deref()
            .is_some_and(|kind| resembles(kind, "Service"))
    {
        (reference.group, reference.kind) = (Some(String::new()), Some("Service".to_owned()));
    }

    // A VirtualService names its Gateway in this way.
    if let Some((namespace, name)) = reference.name.split_once('/') {
        (reference.namespace, reference.name) = (Some(namespace.to_owned()), name.to_owned());
    }
    reference
}

/// The kind of a parent whose group is wrong, or whose kind is misspelt.
pub(crate) fn intended_kind(reference: &ParentReference) -> Option<&'static str> {
    if gateway_kind(reference).is_some() {
        return None;
    }

    // Another project may have a Gateway in its own group.
    let group = reference.group.as_deref().unwrap_or_default();
    let is_our_group = group.is_empty() || group.contains("k8s.io") || group.contains("istio.io");
    let kind = reference.kind.as_deref().unwrap_or("Gateway");
    ["Gateway", "ListenerSet"]
        .into_iter()
        .find(|known| is_our_group && resembles(kind, known))
}

/// The valid hostnames that the route may have meant, without a scheme, a port, a path or a trailing dot.
pub(crate) fn hostnames(route: &kinds::HTTPRoute) -> Vec<String> {
    let written = route.spec.hostnames.iter().cloned();
    let repaired = |text: String| {
        let rest = text.split_once("://").map_or(&*text, |(_, rest)| rest);
        let host = rest.split([':', '/']).next()?;
        parse_hostname(host.trim().trim_end_matches('.'))
    };
    written
        .chain(misplaced(&route.defects, &["hostnames", "hosts"]))
        .flat_map(|list| {
            Vec::from_iter(
                list.split([',', ' '])
                    .filter(|host| !host.is_empty())
                    .map(str::to_owned),
            )
        })
        .filter_map(repaired)
        .collect()
}
