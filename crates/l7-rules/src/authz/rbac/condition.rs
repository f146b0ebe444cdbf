// SPDX-License-Identifier: Apache-2.0
//! A policy condition: an attribute and a list of values, one of which it must match (none, if negated).

use http::{HeaderName, HeaderValue};
use proto::waypoint as wire;
use spiffe::SpiffeId;

use super::pattern::{Case, Cidr, Pattern};
use super::{AccessContext, Action, RequestAttrs, ServerName};
use crate::authz::jwt;
use crate::validate;
use crate::validate::path::readings;

#[derive(Debug)]
pub(super) struct Condition {
    pub(super) attribute: Attribute,
    /// The attribute must match none of the values, or be absent.
    pub(super) negated: bool,
    comparison: Comparison,
}

#[derive(Debug)]
pub(super) enum Attribute {
    Principal(Box<[Pattern]>),
    Namespace(Box<[Pattern]>),
    ServiceAccount(Box<[Pattern]>),
    TrustDomain(Box<[Pattern]>),
    SourceIp(Box<[Cidr]>),
    RemoteIp(Comparison, Box<[Cidr]>),
    DestinationIp(Box<[Cidr]>),
    DestinationPort(Box<[u16]>),
    ServerName(Box<[Pattern]>),
    Http(HttpAttribute),
}

#[derive(Debug)]
pub(super) enum HttpAttribute {
    Host(Comparison, Box<[Pattern]>),
    Method(Box<[Pattern]>),
    Path(Comparison, Box<[Pattern]>),
    /// The path with the query, as in `:path`.
    Target(Comparison, Box<[Pattern]>),
    Header(HeaderName, Comparison, Box<[Pattern]>),
    /// Issuer and subject.
    Principal(Box<[(Pattern, Pattern)]>),
    Claim(Box<[Box<str>]>, Box<[Pattern]>),
}

/// How to compare a value that upstream servers may interpret in more than one way.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Comparison {
    /// A match admits the request: only the value as sent counts, and repeated headers are one list.
    Literal,
    /// A match denies the request, so equivalent forms match too: a host without its port or trailing dot, a
    /// path as other servers read it, each line of a repeated header, and a header name with `_` for `-`.
    Equivalents,
}

/// In a policy, this is an alias of the mesh's actual trust domain.
const DEFAULT_TRUST_DOMAIN: &str = "cluster.local";

impl Condition {
    pub(super) fn compile(condition: &wire::Condition, action: Action) -> Result<Self, String> {
        use wire::Attribute as Wire;
        let attribute = wire::Attribute::try_from(condition.attribute);
        let attribute = attribute.unwrap_or(Wire::NoAttribute);
        let require_values = |count: usize| match count {
            0 => Err(format!("{} has no value", attribute.as_str_name())),
            _ => Ok(()),
        };
        let patterns = |case: Case| -> Result<Box<[Pattern]>, String> {
            require_values(condition.patterns.len())?;
            let compiled = condition.patterns.iter();
            compiled
                .map(|pattern| Pattern::compile(pattern, case))
                .collect()
        };
        let texts = || patterns(Case::Sensitive);
        let blocks = || -> Result<Box<[Cidr]>, String> {
            require_values(condition.blocks.len())?;
            condition.blocks.iter().map(Cidr::compile).collect()
        };
        let key = || match &*condition.key {
            [name] => Ok(name.as_str()),
            _ => Err(format!("{} has no name", attribute.as_str_name())),
        };
        let claim = |keys: &[&str]| -> Result<HttpAttribute, String> {
            let keys = keys.iter().map(|key| (*key).into()).collect();
            Ok(HttpAttribute::Claim(keys, texts()?))
        };
        let comparison = match (action == Action::Allow) == condition.negated {
            true => Comparison::Equivalents,
            false => Comparison::Literal,
        };
        let attribute = match attribute {
            Wire::NoAttribute => {
                let number = condition.attribute;
                return Err(format!("unsupported attribute {number}"));
            }
            Wire::SourcePrincipal => Attribute::Principal(texts()?),
            Wire::SourceNamespace => Attribute::Namespace(texts()?),
            Wire::SourceServiceAccount => Attribute::ServiceAccount(texts()?),
            Wire::SourceTrustDomain => Attribute::TrustDomain(texts()?),
            Wire::SourceIp => Attribute::SourceIp(blocks()?),
            Wire::RemoteIp => Attribute::RemoteIp(comparison, blocks()?),
            Wire::DestinationIp => Attribute::DestinationIp(blocks()?),
            Wire::DestinationPort => {
                require_values(condition.ports.len())?;
                let number = |port: &u32| {
                    u16::try_from(*port).map_err(|_| format!("{port} is not a valid port"))
                };
                let ports = condition.ports.iter().map(number);
                Attribute::DestinationPort(ports.collect::<Result<_, _>>()?)
            }
            Wire::ServerName => Attribute::ServerName(patterns(Case::Insensitive)?),
            Wire::Host => Attribute::Http(HttpAttribute::Host(
                comparison,
                patterns(Case::Insensitive)?,
            )),
            Wire::Method => Attribute::Http(HttpAttribute::Method(texts()?)),
            Wire::Path => {
                let mut patterns = texts()?.into_vec();
                if comparison == Comparison::Equivalents {
                    let configured = condition.patterns.iter();
                    patterns.extend(configured.filter_map(Pattern::percent_decoded));
                }
                Attribute::Http(HttpAttribute::Path(comparison, patterns.into()))
            }
            Wire::RequestHeader => {
                let name = key()?;
                Attribute::Http(match name {
                    ":authority" => HttpAttribute::Header(http::header::HOST, comparison, texts()?),
                    ":method" => HttpAttribute::Method(texts()?),
                    ":path" => HttpAttribute::Target(comparison, texts()?),
                    _ => {
                        let invalid = |_| format!("{name:?} is not a valid header name");
                        HttpAttribute::Header(name.parse().map_err(invalid)?, comparison, texts()?)
                    }
                })
            }
            Wire::RequestPrincipal => {
                require_values(condition.request_principals.len())?;
                let part = |pattern: &Option<wire::Pattern>| match pattern {
                    Some(pattern) => Pattern::compile(pattern, Case::Sensitive),
                    None => Err("a request principal has no issuer or no subject".to_owned()),
                };
                let compile_principal = |principal: &wire::RequestPrincipal| -> Result<_, String> {
                    Ok((part(&principal.issuer)?, part(&principal.subject)?))
                };
                let all = condition.request_principals.iter().map(compile_principal);
                Attribute::Http(HttpAttribute::Principal(all.collect::<Result<_, _>>()?))
            }
            Wire::Audience => Attribute::Http(claim(&["aud"])?),
            Wire::Presenter => Attribute::Http(claim(&["azp"])?),
            Wire::Claim => {
                let keys: Vec<&str> = condition.key.iter().map(String::as_str).collect();
                if keys.is_empty() {
                    return Err("a claim has no name".to_owned());
                }
                Attribute::Http(claim(&keys)?)
            }
        };
        Ok(Self {
            attribute,
            negated: condition.negated,
            comparison,
        })
    }

    /// Whether it matches on an HTTP attribute.
    pub(super) fn uses_http(&self) -> bool {
        matches!(self.attribute, Attribute::Http(_))
    }

    /// Whether it lists identities, addresses or tokens.
    pub(super) fn names_source(&self) -> bool {
        let is_on_source = self.is_on_identity()
            || matches!(
                self.attribute,
                Attribute::SourceIp(_)
                    | Attribute::RemoteIp(..)
                    | Attribute::Http(HttpAttribute::Principal(_) | HttpAttribute::Claim(..))
            );
        is_on_source && !self.negated
    }

    fn is_on_identity(&self) -> bool {
        matches!(
            self.attribute,
            Attribute::Principal(_)
                | Attribute::Namespace(_)
                | Attribute::ServiceAccount(_)
                | Attribute::TrustDomain(_)
        )
    }

    pub(super) fn reads_header(&self) -> bool {
        matches!(&self.attribute, Attribute::Http(HttpAttribute::Header(name, ..)) if *name != http::header::HOST)
    }

    /// Whether a match denies, and its values name the workload that has a plaintext client's address. `*` stands for any
    /// authenticated identity.
    fn names_address_owner(&self, access: &AccessContext<'_>) -> bool {
        let (Attribute::Principal(patterns)
        | Attribute::Namespace(patterns)
        | Attribute::ServiceAccount(patterns)) = &self.attribute
        else {
            return false;
        };
        let as_owner = AccessContext {
            identity: access.address_owner,
            ..*access
        };
        self.comparison == Comparison::Equivalents
            && !patterns.iter().any(|it| matches!(it, Pattern::Present))
            && self.attribute.matches(&as_owner)
    }

    /// Whether it matches on the SNI.
    pub(super) fn uses_sni(&self) -> bool {
        matches!(self.attribute, Attribute::ServerName(_))
    }

    /// Whether the condition is met. HTTP conditions without a request, and SNI conditions without an inspected
    /// ClientHello, count as met. If `assumed` is set, it is the result of conditions on headers and JWTs.
    pub(super) fn matches(&self, access: &AccessContext<'_>, assumed: Option<bool>) -> bool {
        let matched = match &self.attribute {
            Attribute::Http(attribute) => match &access.request {
                Some(_) if assumed.is_some() && attribute.uses_headers() => {
                    return assumed.unwrap_or_default();
                }
                Some(request) => attribute.matches(request),
                None => return true,
            },
            Attribute::ServerName(_) => match access.server_name {
                ServerName::NotInspected => return true,
                ServerName::Absent => false,
                ServerName::Named(name) => self.lists_server_name(name),
            },
            attribute => {
                attribute.matches(access)
                    || access.address_owner.is_some() && self.names_address_owner(access)
            }
        };
        matched != self.negated
    }

    /// Whether it is on the SNI, and one of its values matches. As in routing, a trailing dot makes no other name.
    pub(super) fn lists_server_name(&self, name: &str) -> bool {
        let Attribute::ServerName(patterns) = &self.attribute else {
            return false;
        };
        let mut forms = std::iter::once(name).chain(name.strip_suffix('.'));
        forms.any(|name| {
            patterns
                .iter()
                .any(|pattern| pattern.matches(name, Case::Insensitive))
        })
    }
}

impl Attribute {
    fn matches(&self, access: &AccessContext<'_>) -> bool {
        match (self, access.identity) {
            (Self::Principal(patterns), Some(id)) => {
                matches_any(patterns, id.principal())
                    || patterns
                        .iter()
                        .filter_map(Pattern::exact)
                        .any(|exact| is_alias(exact, id, access))
            }
            (Self::Namespace(patterns), Some(id)) => matches_any(patterns, id.namespace()),
            (Self::ServiceAccount(patterns), Some(id)) => patterns.iter().any(|pattern| {
                let account = pattern.exact().and_then(|exact| exact.split_once('/'));
                account == Some((id.namespace(), id.service_account()))
            }),
            (Self::TrustDomain(patterns), Some(id)) => {
                matches_any(patterns, id.trust_domain())
                    || is_mesh_trust_domain(id.trust_domain(), access)
                        && patterns
                            .iter()
                            .filter_map(Pattern::exact)
                            .any(|exact| is_mesh_trust_domain(exact, access))
            }
            (Self::SourceIp(blocks), _) => {
                blocks.iter().any(|block| block.contains(access.source_ip))
            }
            (Self::RemoteIp(comparison, blocks), _) => match access.remote_ip {
                Some(ip) => blocks.iter().any(|block| block.contains(ip)),
                // It could be any address, so it matches wherever a match denies.
                None => *comparison == Comparison::Equivalents,
            },
            (Self::DestinationIp(blocks), _) => {
                let mut ips = access.destination_ips.iter();
                ips.any(|ip| blocks.iter().any(|block| block.contains(*ip)))
            }
            (Self::DestinationPort(ports), _) => ports.contains(&access.destination_port),
            (
                Self::Principal(_)
                | Self::Namespace(_)
                | Self::ServiceAccount(_)
                | Self::TrustDomain(_),
                None,
            )
            | (Self::Http(_) | Self::ServerName(_), _) => false,
        }
    }
}

impl HttpAttribute {
    /// Whether it depends on the request's query, headers or JWT.
    fn uses_headers(&self) -> bool {
        match self {
            Self::Host(..) | Self::Method(_) | Self::Path(..) => false,
            Self::Header(name, ..) => *name != http::header::HOST,
            Self::Target(..) | Self::Principal(_) | Self::Claim(..) => true,
        }
    }

    fn matches(&self, request: &RequestAttrs<'_>) -> bool {
        match self {
            Self::Host(comparison, patterns) => {
                host_matches(request.authority, *comparison, |host| {
                    let mut patterns = patterns.iter();
                    patterns.any(|pattern| pattern.matches(host, Case::Insensitive))
                })
            }
            Self::Method(patterns) => matches_any(patterns, request.method),
            Self::Path(comparison, patterns) => path_matches(request.path, *comparison, |path| {
                matches_any(patterns, path)
            }),
            Self::Target(comparison, patterns) => {
                path_matches(request.path, *comparison, |path| match request.query {
                    Some(query) => matches_any(patterns, &format!("{path}?{query}")),
                    None => matches_any(patterns, path),
                })
            }
            Self::Header(name, comparison, patterns) => {
                header_matches(request, name, *comparison, |value| {
                    matches_any(patterns, value)
                })
            }
            Self::Principal(patterns) => {
                let claim = |name: &str| request.jwt?.get(name)?.as_str();
                let issuer = claim("iss").filter(|issuer| !issuer.is_empty());
                let subject = claim("sub").unwrap_or_default();
                issuer.is_some_and(|issuer| {
                    patterns.iter().any(|(issuer_pattern, subject_pattern)| {
                        issuer_pattern.matches(issuer, Case::Sensitive)
                            && subject_pattern.matches(subject, Case::Sensitive)
                    })
                })
            }
            Self::Claim(keys, patterns) => {
                let claim = request.jwt.and_then(|claims| jwt::claim(claims, keys));
                jwt::any_string(claim, |text| matches_any(patterns, text))
            }
        }
    }
}

fn matches_any(patterns: &[Pattern], text: &str) -> bool {
    let mut patterns = patterns.iter();
    patterns.any(|pattern| pattern.matches(text, Case::Sensitive))
}

fn path_matches(sent: &str, comparison: Comparison, matches: impl Fn(&str) -> bool) -> bool {
    match comparison {
        // A path must not pass for one directory, and lead some server out of it.
        Comparison::Literal => {
            let mut readings = readings(sent).into_iter();
            matches(sent) && readings.all(|other| !other.is_resolved || matches(&other.path))
        }
        Comparison::Equivalents => {
            matches(sent) || readings(sent).iter().any(|other| matches(&other.path))
        }
    }
}

fn host_matches(authority: &str, comparison: Comparison, matches: impl Fn(&str) -> bool) -> bool {
    if matches(authority) {
        return true;
    }
    let (Comparison::Equivalents, Some((host, port))) =
        (comparison, validate::split_host(authority))
    else {
        return false;
    };
    let host = host.trim_end_matches('.').to_ascii_lowercase();
    matches(&host) || port.is_some_and(|port| matches(&format!("{host}:{port}")))
}

fn header_matches(
    request: &RequestAttrs<'_>,
    name: &HeaderName,
    comparison: Comparison,
    matches: impl Fn(&str) -> bool,
) -> bool {
    if *name == http::header::HOST {
        return host_matches(request.authority, comparison, matches);
    }
    let is_match = |(key, value): (&HeaderName, &HeaderValue)| {
        validate::is_same_name(key, name) && matches(&String::from_utf8_lossy(value.as_bytes()))
    };
    if comparison == Comparison::Equivalents && request.headers.iter().any(is_match) {
        return true;
    }
    let values = request.headers.get_all(name).iter();
    let values = values.map(|value| String::from_utf8_lossy(value.as_bytes()));
    let values: Vec<_> = values.collect();
    match &*values {
        [] => false,
        [value] => matches(value),
        values => matches(&values.join(",")),
    }
}

fn is_mesh_trust_domain(trust_domain: &str, access: &AccessContext<'_>) -> bool {
    let mut domains = access.trust_domains.iter();
    domains.any(|domain| **domain == *trust_domain)
}

/// Whether a policy's principal names the client under an alias of the client's trust domain.
fn is_alias(principal: &str, id: &SpiffeId, access: &AccessContext<'_>) -> bool {
    let Some((trust_domain, path)) = principal.split_once('/') else {
        return false;
    };
    let client_path = id.principal().split_once('/').map(|(_, path)| path);
    client_path == Some(path)
        && is_mesh_trust_domain(id.trust_domain(), access)
        && (trust_domain == DEFAULT_TRUST_DOMAIN || is_mesh_trust_domain(trust_domain, access))
}
