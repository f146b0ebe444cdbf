// SPDX-License-Identifier: Apache-2.0
//! Parses the values and the `when` keys of waypoint policies.

use http::HeaderName;
use proto::waypoint as wire;
use wire::Attribute;
use wire::pattern::Kind;

use crate::input::istio::authorization_policy::values;

/// The longest path template that waypoints accept.
const MAX_TEMPLATE_LEN: usize = 2048;

/// A parsed `when` key.
pub(super) struct ConditionKey {
    /// The attribute to match.
    pub attribute: Attribute,
    /// The header name, or the path of a nested claim.
    pub path: Vec<String>,
}

/// `*` matches any value, `*x` a suffix, `x*` a prefix, and anything else exactly.
fn pattern(text: &str) -> Result<wire::Pattern, String> {
    let kind = match text.strip_prefix('*') {
        _ if text.is_empty() => return Err("is empty".to_owned()),
        Some("") => Kind::Present(()),
        Some(suffix) => Kind::Suffix(suffix.to_owned()),
        None => match text.strip_suffix('*') {
            Some(prefix) => Kind::Prefix(prefix.to_owned()),
            None => Kind::Exact(text.to_owned()),
        },
    };
    Ok(from_kind(kind))
}

fn from_kind(kind: Kind) -> wire::Pattern {
    wire::Pattern { kind: Some(kind) }
}

/// Adds a string match.
pub(super) fn text(text: &str, out: &mut wire::Condition) -> Result<(), String> {
    out.patterns.push(pattern(text)?);
    Ok(())
}

/// Adds a namespace or trust domain match: no slash, and at most one `*`, at either end.
pub(super) fn name(text: &str, out: &mut wire::Condition) -> Result<(), String> {
    let stars = text.matches('*').count();
    let at_an_end = text.starts_with('*') || text.ends_with('*');
    if text.contains('/') {
        return Err(format!("{text:?} contains a slash"));
    }
    if stars > 1 || stars == 1 && !at_an_end {
        return Err(format!(
            "{text:?} may have only one *, at the start or the end"
        ));
    }
    out.patterns.push(pattern(text)?);
    Ok(())
}

/// Adds a path match: a string match or a path template.
pub(super) fn path(text: &str, out: &mut wire::Condition) -> Result<(), String> {
    if !text.contains(['{', '}']) {
        return self::text(text, out);
    }
    check_template(text)
        .map_err(|reason| format!("{text:?} is not a valid path template: {reason}"))?;
    out.patterns
        .push(from_kind(Kind::Template(text.to_owned())));
    Ok(())
}

/// Validates a path template by the waypoint's rules.
fn check_template(text: &str) -> Result<(), &'static str> {
    if text.len() > MAX_TEMPLATE_LEN {
        return Err("it is too long");
    }
    let rest = text
        .strip_prefix('/')
        .ok_or("it does not begin with a slash")?;
    let segments: Vec<&str> = rest.split('/').collect();
    let mut after_double_star = false;
    for (position, segment) in segments.iter().enumerate() {
        match *segment {
            "{*}" | "{**}" if after_double_star => return Err("an operator follows {**}"),
            "{**}" => after_double_star = true,
            "{*}" => {}
            "" if position + 1 < segments.len() => return Err("it has an empty segment"),
            literal if !literal.chars().all(is_path_char) => {
                return Err("a segment is neither {*} nor {**} and has invalid characters");
            }
            _ => {}
        }
    }
    Ok(())
}

/// Whether a character is allowed in a path segment (RFC 3986 §3.3), except for `*`.
fn is_path_char(c: char) -> bool {
    c.is_ascii_alphanumeric() || "-._~%!$&'()+,;=:@".contains(c)
}

/// Adds an IP address or CIDR block.
pub(super) fn ip_block(text: &str, out: &mut wire::Condition) -> Result<(), String> {
    let block = values::ip_block(text).map_err(|error| error.describe(text))?;
    out.blocks.push(wire::IpBlock {
        address: block.address.to_vec(),
        length: block.length,
    });
    Ok(())
}

/// Adds a port.
pub(super) fn port(text: &str, out: &mut wire::Condition) -> Result<(), String> {
    let port = values::port(text).map_err(|error| error.describe(text))?;
    out.ports.push(port);
    Ok(())
}

/// Adds a service account, of the policy's own namespace unless it names another.
pub(super) fn account(
    text: &str,
    own_namespace: &str,
    out: &mut wire::Condition,
) -> Result<(), String> {
    let account =
        values::service_account(text, own_namespace).map_err(|error| error.describe(text))?;
    let qualified = format!("{}/{}", account.namespace, account.service_account);
    out.patterns.push(from_kind(Kind::Exact(qualified)));
    Ok(())
}

/// Adds `issuer/subject`, with a `*` in place of either, or at one end. Without a slash, `x*` is an issuer prefix and
/// `*x` a subject suffix.
pub(super) fn request_principal(text: &str, out: &mut wire::Condition) -> Result<(), String> {
    let exact = |text: &str| from_kind(Kind::Exact(text.to_owned()));
    let present = || from_kind(Kind::Present(()));
    let (issuer, subject) = match text.rsplit_once('/') {
        _ if text.is_empty() => return Err("is empty".to_owned()),
        _ if text == "*" => (present(), present()),
        Some((issuer, subject)) if text.starts_with('*') => match issuer.strip_prefix('*') {
            Some("") => (present(), exact(subject)),
            rest => (
                from_kind(Kind::Suffix(rest.unwrap_or(issuer).to_owned())),
                exact(subject),
            ),
        },
        Some((issuer, subject)) if issuer.is_empty() || subject.is_empty() => {
            return Err(format!("{text:?} lacks an issuer or a subject"));
        }
        Some((issuer, subject)) => (exact(issuer), pattern(subject)?),
        None => match (text.strip_prefix('*'), text.strip_suffix('*')) {
            (Some(subject), _) => (present(), from_kind(Kind::Suffix(subject.to_owned()))),
            (None, Some(issuer)) => (from_kind(Kind::Prefix(issuer.to_owned())), present()),
            (None, None) => (exact(text), exact("")),
        },
    };
    out.request_principals.push(wire::RequestPrincipal {
        issuer: Some(issuer),
        subject: Some(subject),
    });
    Ok(())
}

/// Parses a `when` key.
pub(super) fn key(key: &str) -> Result<ConditionKey, String> {
    let named = |attribute| ConditionKey {
        attribute,
        path: Vec::new(),
    };
    Ok(match key {
        "source.ip" => named(Attribute::SourceIp),
        "remote.ip" => named(Attribute::RemoteIp),
        "source.namespace" => named(Attribute::SourceNamespace),
        "source.serviceAccount" => named(Attribute::SourceServiceAccount),
        "source.trustDomain" => named(Attribute::SourceTrustDomain),
        "source.principal" => named(Attribute::SourcePrincipal),
        "destination.ip" => named(Attribute::DestinationIp),
        "destination.port" => named(Attribute::DestinationPort),
        "connection.sni" => named(Attribute::ServerName),
        "request.auth.principal" => named(Attribute::RequestPrincipal),
        "request.auth.audiences" => named(Attribute::Audience),
        "request.auth.presenter" => named(Attribute::Presenter),
        _ => {
            let header = key.strip_prefix("request.headers");
            let claim = key.strip_prefix("request.auth.claims");
            match (
                header.and_then(split_brackets),
                claim.and_then(split_brackets),
            ) {
                (Some(path), _) => match &*path {
                    [name]
                        if PSEUDO_HEADERS.contains(&&**name)
                            || name.parse::<HeaderName>().is_ok() =>
                    {
                        ConditionKey {
                            attribute: Attribute::RequestHeader,
                            path,
                        }
                    }
                    _ => return Err(format!("{key:?} does not name a valid header")),
                },
                (None, Some(path)) => ConditionKey {
                    attribute: Attribute::Claim,
                    path,
                },
                (None, None) => return Err(format!("{key:?} is not supported by waypoints")),
            }
        }
    })
}

const PSEUDO_HEADERS: [&str; 3] = [":authority", ":method", ":path"];

/// Splits `[a][b]` into its names. Returns None for any other form.
fn split_brackets(text: &str) -> Option<Vec<String>> {
    let mut names = Vec::new();
    let mut rest = text;
    while !rest.is_empty() {
        let (inside, after) = rest.strip_prefix('[')?.split_once(']')?;
        if inside.is_empty() || inside.contains('[') {
            return None;
        }
        names.push(inside.to_owned());
        rest = after;
    }
    (!names.is_empty()).then_some(names)
}
