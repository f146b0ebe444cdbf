// SPDX-License-Identifier: Apache-2.0
//! The `headers` of a VirtualService rule or destination, with Envoy's variables in their values.
//!
//! Istio removes, then sets, then adds, and one header may appear in all three lists. The waypoint takes one action per
//! header, so the lists are merged here.

use std::collections::BTreeMap;

use cluster::kinds::virtual_service as vs;
use proto::waypoint::header_template::{Part, Variable, part};
use proto::waypoint::{self as wire, http_filter::Kind};

use super::super::{Faults, Filter, filters::Side, values};

/// Entries of each list.
const MAX_HEADERS: usize = 256;

#[derive(Default)]
pub(super) struct Changes {
    pub(super) filters: Vec<Filter>,
    /// The authority, where the request's Host is set.
    pub(super) host: Option<String>,
}

/// All that is done to one header.
#[derive(Default)]
struct Change {
    /// As first written.
    name: String,
    clears: bool,
    literals: Vec<String>,
    templates: Vec<Vec<Part>>,
}

pub(super) fn read(
    given: Option<&vs::Headers>,
    at: &str,
    own: &mut Faults,
    notes: &mut Faults,
) -> Changes {
    let mut changes = Changes::default();
    let Some(given) = given else { return changes };
    let at = format!("{at}.headers");
    own.unknown(&at, &given.unknown_fields);
    if let Some(request) = &given.request {
        let at = format!("{at}.request");
        let modifier = modifier(request, Side::Request, &at, own, notes);
        changes
            .filters
            .push(Filter::ready(Kind::RequestHeaders(modifier)));
        let mut written = request.set.iter().chain(&request.add);
        if let Some((name, host)) =
            written.find(|(name, host)| is_authority(name) && !host.is_empty())
        {
            if let Err(words) = values::authority(host) {
                own.add(format!("{at}[{name}]"), words);
            }
            changes.host = Some(host.clone());
        }
    }
    if let Some(response) = &given.response {
        let modifier = modifier(
            response,
            Side::Response,
            &format!("{at}.response"),
            own,
            notes,
        );
        changes
            .filters
            .push(Filter::ready(Kind::ResponseHeaders(modifier)));
    }
    changes
}

fn is_authority(name: &str) -> bool {
    name.eq_ignore_ascii_case("host") || name.eq_ignore_ascii_case(":authority")
}

fn modifier(
    given: &vs::HeaderOperations,
    side: Side,
    at: &str,
    own: &mut Faults,
    notes: &mut Faults,
) -> wire::HeaderModifier {
    own.unknown(at, &given.unknown_fields);
    for (field, length) in [
        ("set", given.set.len()),
        ("add", given.add.len()),
        ("remove", given.remove.len()),
    ] {
        own.at_most(MAX_HEADERS, length, &format!("{at}.{field}"));
    }
    let removed = given.remove.iter().map(|name| ("remove", name, ""));
    let set = given
        .set
        .iter()
        .map(|(name, value)| ("set", name, value.trim()));
    let added = given
        .add
        .iter()
        .map(|(name, value)| ("add", name, value.trim()));
    let mut changes: BTreeMap<String, Change> = BTreeMap::new();
    for (list, name, value) in removed.chain(set).chain(added).take(3 * MAX_HEADERS) {
        let (at, lower) = (format!("{at}.{list}[{name}]"), name.to_ascii_lowercase());
        // Envoy skips an empty value.
        if list != "remove" && (value.is_empty() || side == Side::Request && is_authority(name)) {
            continue;
        }
        let pseudo = name.starts_with(':').then_some("is a pseudo-header");
        if let Some(why) = values::why_unchangeable(&lower).or(pseudo) {
            notes.add(at, format!("is left out: {lower} {why}"));
            continue;
        }
        if !values::is_token(name) || list != "remove" && !values::is_header_value(value) {
            own.add(at, "is not a valid header name and value");
            continue;
        }
        let change = changes.entry(lower).or_insert_with(|| Change {
            name: name.clone(),
            ..Change::default()
        });
        change.clears |= list != "add";
        match parse(value).as_deref() {
            Ok([]) => {}
            Ok(
                [
                    Part {
                        kind: Some(part::Kind::Text(text)),
                    },
                ],
            ) => change.literals.push(text.clone()),
            Ok(parts) => change.templates.push(parts.to_vec()),
            Err(variable) => notes.add(
                at,
                format!("is left out: the variable %{variable}% is not supported"),
            ),
        }
    }
    let mut modifier = wire::HeaderModifier::default();
    for Change {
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
fn parse(value: &str) -> Result<Vec<Part>, &str> {
    let (mut parts, mut text, mut rest) = (Vec::new(), String::new(), value);
    while let Some((before, behind)) = rest.split_once('%') {
        text.push_str(before);
        let Some(length) = variable_length(behind) else {
            text.push('%');
            rest = behind.strip_prefix('%').unwrap_or(behind);
            continue;
        };
        let name = &behind[..length];
        parts.extend((!text.is_empty()).then(|| part::Kind::Text(std::mem::take(&mut text))));
        parts.push(variable(name).ok_or(name)?);
        rest = &behind[length + 1..];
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
            values::is_token(&name) || super::conditions::PSEUDO_HEADERS.contains(&name.as_str());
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
        let shown = |value| {
            let show = |part: &Part| match part.kind.clone().unwrap() {
                part::Kind::Text(text) => text,
                part::Kind::RequestHeader(name) => format!("<{name}>"),
                part::Kind::Variable(number) => {
                    format!("<{}>", Variable::try_from(number).unwrap().as_str_name())
                }
            };
            parse(value).map(|parts| parts.iter().map(show).collect::<String>())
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
            assert_eq!(shown(value), expected.map(str::to_owned), "{value}");
        }
    }
}
