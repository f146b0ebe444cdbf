// SPDX-License-Identifier: Apache-2.0
//! The `headers` of a VirtualService rule or destination, with Envoy's variables in their values.
//!
//! Istio removes, then sets, then adds, and one header may appear in all three lists. The waypoint takes one action per
//! header, so the lists are merged here.

use std::collections::BTreeMap;

use kinds::virtual_service as vs;
use proto::waypoint as wire;
use proto::waypoint::header_template::{Part, Variable, part};
use proto::waypoint::http_filter::Kind;

use crate::input::gateway_api::routes::filters::Side;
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
    templates: Vec<Vec<Part>>,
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
        match parse_template(value).as_deref() {
            Ok([]) => {}
            Ok(
                [
                    Part {
                        kind: Some(part::Kind::Text(text)),
                    },
                ],
            ) => change.literals.push(text.clone()),
            Ok(parts) => change.templates.push(parts.to_vec()),
            Err(variable) => warnings.add(
                at,
                format!("is ignored: the variable %{variable}% is not supported"),
            ),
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
        let templates = templates.into_iter().map(|parts| wire::HeaderTemplate {
            name: name.clone(),
            parts,
        });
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

/// Splits a value into text and variables. `%%` is a percent sign, and so is a `%` that begins no variable.
///
/// # Errors
/// The first variable that is not supported.
fn parse_template(value: &str) -> Result<Vec<Part>, &str> {
    let (mut parts, mut text, mut rest) = (Vec::new(), String::new(), value);
    while let Some((before, after)) = rest.split_once('%') {
        text.push_str(before);
        let Some(length) = variable_length(after) else {
            text.push('%');
            rest = after.strip_prefix('%').unwrap_or(after);
            continue;
        };
        let name = &after[..length];
        parts.extend((!text.is_empty()).then(|| part::Kind::Text(std::mem::take(&mut text))));
        parts.push(variable(name).ok_or(name)?);
        rest = &after[length + 1..];
    }
    text.push_str(rest);
    parts.extend((!text.is_empty()).then_some(part::Kind::Text(text)));
    Ok(parts
        .into_iter()
        .map(|kind| Part { kind: Some(kind) })
        .collect())
}

/// The length of `NAME`, `NAME(argument)` or either with `:length`, if a `%` follows it.
fn variable_length(text: &str) -> Option<usize> {
    let is_name = |byte: &u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || *byte == b'_';
    let mut end = text.bytes().take_while(is_name).count();
    // Shorter ones are percent-encoded bytes.
    if end < 3 || !text.starts_with(|first: char| first.is_ascii_uppercase()) {
        return None;
    }
    if text[end..].starts_with('(') {
        end = text.find(')')? + 1;
    }
    if let Some(digits) = text[end..].strip_prefix(':') {
        end += 1 + digits.bytes().take_while(u8::is_ascii_digit).count();
    }
    text[end..].starts_with('%').then_some(end)
}

fn variable(text: &str) -> Option<part::Kind> {
    if let Some(("REQ" | "REQUEST_HEADER", argument)) = text.split_once('(') {
        let name = argument.strip_suffix(')')?.to_ascii_lowercase();
        let is_header =
            values::is_token(&name) || super::matching::PSEUDO_HEADERS.contains(&name.as_str());
        return is_header.then_some(part::Kind::RequestHeader(name));
    }
    // The remote address is always the direct peer's.
    let variable = Variable::from_str_name(&text.replacen("_DIRECT_", "_", 1))?;
    Some(part::Kind::Variable(variable.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_is_split_into_text_and_variables() {
        let render = |value| {
            let show = |part: &Part| match part.kind.clone().unwrap() {
                part::Kind::Text(text) => text,
                part::Kind::RequestHeader(name) => format!("<{name}>"),
                part::Kind::Variable(number) => {
                    format!("<{}>", Variable::try_from(number).unwrap().as_str_name())
                }
            };
            parse_template(value).map(|parts| parts.iter().map(show).collect::<String>())
        };
        for (value, expected) in [
            ("100%", Ok("100%")),
            ("100%% of %%PROTOCOL%%", Ok("100% of %PROTOCOL%")),
            ("caf%C3%A9", Ok("caf%C3%A9")),
            ("a%PROTOCOL%%REQ(:PATH)%b", Ok("a<PROTOCOL><:path>b")),
            (
                "%DOWNSTREAM_DIRECT_REMOTE_PORT%",
                Ok("<DOWNSTREAM_REMOTE_PORT>"),
            ),
            ("t=%START_TIME(%s.%3f)%", Err("START_TIME(%s.%3f)")),
            ("%REQ(a):10%", Err("REQ(a):10")),
            ("%REQ(a?b)%", Err("REQ(a?b)")),
        ] {
            assert_eq!(render(value), expected.map(str::to_owned), "{value}");
        }
    }
}
