// SPDX-License-Identifier: Apache-2.0
//! The `headers` of a VirtualService rule or destination, with Envoy's variables in their values.
//!
//! Istio removes, then sets, then adds, and one header may appear in all three lists. The waypoint takes one action per
//! header, so the lists are merged here.

use std::collections::BTreeMap;

use attributes::format::{self, Piece, Use};
use kinds::virtual_service as vs;
use proto::waypoint as wire;
use proto::waypoint::http_filter::Kind;

use crate::input::gateway_api::routes::filters::Side;
use crate::input::route::values::check_regex;
use crate::input::route::{Filter, RouteErrors, values};

/// The maximum length of each list.
const MAX_HEADERS: usize = 256;

#[derive(Default)]
pub(super) struct HeaderChanges {
    pub(super) filters: Vec<Filter>,
    /// The authority, where the request's Host is set.
    pub(super) host: Option<String>,
}

/// All operations on one header.
#[derive(Default)]
struct HeaderOps {
    /// As first written.
    name: String,
    clears: bool,
    literals: Vec<String>,
    templates: Vec<wire::HeaderTemplate>,
}

pub(super) fn parse(
    spec: Option<&vs::Headers>,
    at: &str,
    errors: &mut RouteErrors,
    warnings: &mut RouteErrors,
) -> HeaderChanges {
    let mut changes = HeaderChanges::default();
    let Some(spec) = spec else { return changes };
    let at = format!("{at}.headers");
    errors.add_unknown(&at, &spec.unknown_fields);
    if let Some(request) = &spec.request {
        let at = format!("{at}.request");
        let modifier = modifier(request, Side::Request, &at, errors, warnings);
        changes
            .filters
            .push(Filter::resolved(Kind::RequestHeaders(modifier)));
        let mut headers = request.set.iter().chain(&request.add);
        if let Some((name, host)) =
            headers.find(|(name, host)| is_authority(name) && !host.is_empty())
        {
            if let Err(reason) = values::authority(host) {
                errors.add(format!("{at}[{name}]"), reason);
            }
            changes.host = Some(host.clone());
        }
    }
    if let Some(response) = &spec.response {
        let modifier = modifier(
            response,
            Side::Response,
            &format!("{at}.response"),
            errors,
            warnings,
        );
        changes
            .filters
            .push(Filter::resolved(Kind::ResponseHeaders(modifier)));
    }
    changes
}

fn is_authority(name: &str) -> bool {
    name.eq_ignore_ascii_case("host") || name.eq_ignore_ascii_case(":authority")
}

fn modifier(
    spec: &vs::HeaderOperations,
    side: Side,
    at: &str,
    errors: &mut RouteErrors,
    warnings: &mut RouteErrors,
) -> wire::HeaderModifier {
    errors.add_unknown(at, &spec.unknown_fields);
    for (field, length) in [
        ("set", spec.set.len()),
        ("add", spec.add.len()),
        ("remove", spec.remove.len()),
    ] {
        errors.check_len(MAX_HEADERS, length, &format!("{at}.{field}"));
    }
    let removed = spec.remove.iter().map(|name| ("remove", name, ""));
    let set = spec
        .set
        .iter()
        .map(|(name, value)| ("set", name, value.trim()));
    let added = spec
        .add
        .iter()
        .map(|(name, value)| ("add", name, value.trim()));
    let mut changes: BTreeMap<String, HeaderOps> = BTreeMap::new();
    for (list, name, value) in removed.chain(set).chain(added).take(3 * MAX_HEADERS) {
        let (at, lower) = (format!("{at}.{list}[{name}]"), name.to_ascii_lowercase());
        // Envoy skips an empty value.
        if list != "remove" && (value.is_empty() || side == Side::Request && is_authority(name)) {
            continue;
        }
        let pseudo = name.starts_with(':').then_some("is a pseudo-header");
        if let Some(reason) = values::protected_header_reason(&lower).or(pseudo) {
            warnings.add(at, format!("is ignored: {lower} {reason}"));
            continue;
        }
        if !values::is_token(name) || list != "remove" && !values::is_header_value(value) {
            errors.add(at, "is not a valid header name and value");
            continue;
        }
        let change = changes.entry(lower).or_insert_with(|| HeaderOps {
            name: name.clone(),
            ..HeaderOps::default()
        });
        change.clears |= list != "add";
        let pieces = format::parse(value, Use::Header, check_regex);
        match (&*pieces, format::unsupported(&pieces).next()) {
            (_, Some(variable)) => warnings.add(at, format!("is ignored: {variable}")),
            ([], None) => {}
            ([Piece::Text(text)], None) => change.literals.push(text.clone()),
            (_, None) => change.templates.push(wire::HeaderTemplate {
                name: change.name.clone(),
                format: value.to_owned(),
            }),
        }
    }
    let mut modifier = wire::HeaderModifier::default();
    for HeaderOps {
        name,
        clears,
        literals,
        templates,
    } in changes.into_values()
    {
        modifier.templates.extend(templates);
        let value = literals.join(",");
        match (clears, literals.is_empty()) {
            (true, true) => modifier.remove.push(name),
            (true, false) => modifier.set.push(wire::Header { name, value }),
            (false, false) => modifier.add.push(wire::Header { name, value }),
            (false, true) => {}
        }
    }
    modifier
}
