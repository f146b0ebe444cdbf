// SPDX-License-Identifier: Apache-2.0
//! CORS filter: responds to preflight requests and adds `Access-Control-*` headers to other responses.
//!
//! A request from a disallowed origin is proxied as usual, because it is the browser that hides the response from the
//! script. Only its preflight is rejected, or forwarded if the route is configured to do so.

use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use http::{Method, StatusCode};
use proto::waypoint::Dialect;

use crate::pattern::{Pattern, PatternError, limit_searches};

/// A route's CORS policy.
#[derive(Debug, Clone)]
pub(crate) struct Cors {
    origins: Origins,
    credentials: bool,
    methods: AllowList,
    headers: AllowList,
    expose: Option<HeaderValue>,
    max_age: HeaderValue,
    /// Whether preflights from disallowed origins are forwarded to the backend.
    forward_preflights: bool,
    dialect: Dialect,
}

#[derive(Debug, Clone)]
enum Origins {
    Any,
    List(Box<[Origin]>, Box<[Pattern]>),
}

/// `scheme://host:port`; a `*` in the host matches one or more characters.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Origin {
    scheme: Box<str>,
    /// The parts before and after the `*`; without a wildcard, the whole host and `None`.
    host: (Box<str>, Option<Box<str>>),
    port: Option<u16>,
}

#[derive(Debug, Clone)]
enum AllowList {
    Any,
    /// The list as a header value; `None` if it is empty.
    List(Option<HeaderValue>),
}

/// How the CORS filter handles a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CorsVerdict {
    /// Not a cross-origin request, or the origin is not allowed: no headers are added.
    Ignored,
    /// The origin is allowed: call [`Cors::grant`] on the response.
    Granted(AllowedOrigin),
    /// Respond to the preflight with these headers.
    Preflight(HeaderMap),
    /// A preflight from a disallowed origin: 403.
    Rejected,
}

/// An origin whose scripts may read the response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct AllowedOrigin(HeaderValue);

/// Why a CORS filter is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum CorsError {
    /// Not `scheme://host(:port)` with at most one `*`, in the host.
    #[error("{0:?} is not an origin")]
    Origin(String),
    /// `*` must be the only entry of its list.
    #[error("* cannot be combined with other {0}")]
    Mixed(&'static str),
    #[error("origin {0:?}: {1}")]
    Pattern(String, PatternError),
    /// Not a valid method or header name.
    #[error("{1:?} is not a valid entry in {0}")]
    Token(&'static str, String),
}

impl Cors {
    pub(super) fn compile(
        cors: &proto::waypoint::Cors,
        dialect: Dialect,
    ) -> Result<Self, CorsError> {
        let origins = match is_any(&cors.allow_origins, "origins")? {
            true => Origins::Any,
            false => {
                let origins = cors.allow_origins.iter();
                let compiled: Result<_, _> = origins.map(|origin| compile_origin(origin)).collect();
                let patterns = cors.origin_patterns.iter().map(|text| {
                    let invalid = |error| CorsError::Pattern(text.clone(), error);
                    Pattern::new(text).map_err(invalid)
                });
                Origins::List(compiled?, patterns.collect::<Result<_, _>>()?)
            }
        };
        let expose = match AllowList::compile(&cors.expose_headers, "exposed headers", dialect)? {
            // For a request with credentials, browsers treat `*` as a literal header name.
            AllowList::Any => (!cors.allow_credentials).then(|| HeaderValue::from_static("*")),
            AllowList::List(list) => list,
        };
        Ok(Self {
            origins,
            credentials: cors.allow_credentials,
            methods: AllowList::compile(&cors.allow_methods, "methods", dialect)?,
            headers: AllowList::compile(&cors.allow_headers, "headers", dialect)?,
            expose,
            max_age: HeaderValue::from(match cors.max_age {
                // Gateway API's default.
                0 => 5,
                seconds => seconds,
            }),
            forward_preflights: cors.forward_preflights,
            dialect: Dialect::GatewayApi,
        })
    }

    /// Istio has no default for `max_age`, and responds to preflights as Envoy does.
    pub(super) fn with_dialect(mut self, dialect: Dialect, max_age: u32) -> Self {
        if dialect == Dialect::Istio {
            self.max_age = max_age.into();
        }
        Self { dialect, ..self }
    }

    /// The status that goes with [`CorsVerdict::Preflight`].
    pub(crate) fn preflight_status(&self) -> StatusCode {
        match self.dialect {
            Dialect::GatewayApi => StatusCode::NO_CONTENT,
            Dialect::Istio => StatusCode::OK,
        }
    }

    /// The CORS response headers for a request, if its origin is allowed.
    pub(crate) fn headers_for(&self, request: &HeaderMap) -> Option<HeaderMap> {
        let origin = request
            .get(header::ORIGIN)
            .filter(|origin| self.allows(origin))?;
        let mut headers = HeaderMap::new();
        self.grant(&AllowedOrigin(origin.clone()), &mut headers);
        Some(headers)
    }

    /// Decides how to handle a request.
    pub(crate) fn check(&self, method: &Method, headers: &HeaderMap) -> CorsVerdict {
        let Some(origin) = headers.get(header::ORIGIN) else {
            return CorsVerdict::Ignored;
        };
        let requested_method = headers.get(header::ACCESS_CONTROL_REQUEST_METHOD);
        let is_granted = self.allows(origin);
        match requested_method.filter(|_| method == Method::OPTIONS) {
            None if is_granted => CorsVerdict::Granted(AllowedOrigin(origin.clone())),
            None => CorsVerdict::Ignored,
            Some(_) if !is_granted && self.forward_preflights => CorsVerdict::Ignored,
            Some(_) if !is_granted && self.dialect == Dialect::Istio => {
                CorsVerdict::Preflight(HeaderMap::new())
            }
            Some(_) if !is_granted => CorsVerdict::Rejected,
            Some(requested_method) => {
                let mut response = HeaderMap::new();
                self.grant(&AllowedOrigin(origin.clone()), &mut response);
                let requested_headers = headers.get(header::ACCESS_CONTROL_REQUEST_HEADERS);
                let credentials = self.credentials;
                if let Some(value) = self
                    .methods
                    .header_value(Some(requested_method), credentials)
                {
                    response.insert(header::ACCESS_CONTROL_ALLOW_METHODS, value);
                }
                if let Some(value) = self.headers.header_value(requested_headers, credentials) {
                    response.insert(header::ACCESS_CONTROL_ALLOW_HEADERS, value);
                }
                response.insert(header::ACCESS_CONTROL_MAX_AGE, self.max_age.clone());
                CorsVerdict::Preflight(response)
            }
        }
    }

    /// Adds the headers that allow the origin to read the response.
    pub(crate) fn grant(&self, grant: &AllowedOrigin, headers: &mut HeaderMap) {
        headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, grant.0.clone());
        // Caches must know that the response varies by origin.
        let _ = headers.try_append(header::VARY, HeaderValue::from_static("origin"));
        if self.credentials {
            let yes = HeaderValue::from_static("true");
            headers.insert(header::ACCESS_CONTROL_ALLOW_CREDENTIALS, yes);
        }
        if let Some(expose) = &self.expose {
            headers.insert(header::ACCESS_CONTROL_EXPOSE_HEADERS, expose.clone());
        }
    }

    fn allows(&self, origin: &HeaderValue) -> bool {
        match &self.origins {
            Origins::Any => true,
            Origins::List(origins, patterns) => {
                let requested = origin.to_str().ok().and_then(split_origin);
                requested
                    .is_some_and(|requested| origins.iter().any(|origin| origin.matches(requested)))
                    || limit_searches(|| {
                        patterns
                            .iter()
                            .any(|pattern| pattern.matches(origin.as_bytes()))
                    }) == Ok(true)
            }
        }
    }
}

impl AllowList {
    fn compile(list: &[String], field: &'static str, dialect: Dialect) -> Result<Self, CorsError> {
        if is_any(list, field)? {
            return Ok(Self::Any);
        }
        for entry in list {
            // Methods and header names share the token syntax.
            if HeaderName::from_bytes(entry.as_bytes()).is_err() {
                return Err(CorsError::Token(field, entry.clone()));
            }
        }
        let joined = list.join(if dialect == Dialect::Istio { "," } else { ", " });
        let invalid = |_| CorsError::Token(field, joined.clone());
        let value = HeaderValue::from_bytes(joined.as_bytes()).map_err(invalid)?;
        Ok(Self::List((!list.is_empty()).then_some(value)))
    }

    /// The `Access-Control-Allow-*` value for a preflight that requests these methods or headers.
    fn header_value(
        &self,
        requested: Option<&HeaderValue>,
        credentials: bool,
    ) -> Option<HeaderValue> {
        match self {
            Self::List(list) => list.clone(),
            // With credentials, browsers treat "*" as a literal name.
            Self::Any if credentials => requested.cloned(),
            Self::Any => requested.map(|_| HeaderValue::from_static("*")),
        }
    }
}

fn is_any(list: &[String], field: &'static str) -> Result<bool, CorsError> {
    match list.iter().any(|entry| entry == "*") {
        true if list.len() > 1 => Err(CorsError::Mixed(field)),
        any => Ok(any),
    }
}

fn compile_origin(text: &str) -> Result<Origin, CorsError> {
    let invalid = || CorsError::Origin(text.to_owned());
    let (scheme, host, port) = split_origin(text).ok_or_else(invalid)?;
    let host = match host.split_once('*') {
        None => (host.into(), None),
        Some((_, after)) if after.contains('*') => return Err(invalid()),
        Some((before, after)) => (before.into(), Some(after.into())),
    };
    Ok(Origin {
        scheme: scheme.into(),
        host,
        port,
    })
}

/// Splits an origin into scheme, host and port; `None` if it is malformed or `null`. The port defaults to the scheme's.
fn split_origin(origin: &str) -> Option<(&str, &str, Option<u16>)> {
    let (scheme, authority) = origin.split_once("://")?;
    if authority.contains(['/', '@', '?', '#', ' ', ',']) {
        return None;
    }
    // A colon within brackets belongs to an IPv6 address.
    let (host, port) = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => (host, Some(port.parse().ok()?)),
        _ => (authority, None),
    };
    let default_port = match scheme {
        scheme if scheme.eq_ignore_ascii_case("http") => Some(80),
        scheme if scheme.eq_ignore_ascii_case("https") => Some(443),
        _ => None,
    };
    (!scheme.is_empty() && !host.is_empty()).then_some((scheme, host, port.or(default_port)))
}

impl Origin {
    fn matches(&self, (scheme, host, port): (&str, &str, Option<u16>)) -> bool {
        let host_matches = match &self.host {
            (whole, None) => whole.eq_ignore_ascii_case(host),
            (before, Some(after)) => {
                // Compare bytes: the offsets may not be character boundaries of the client's host.
                let host = host.as_bytes();
                host.len() > before.len() + after.len()
                    && host[..before.len()].eq_ignore_ascii_case(before.as_bytes())
                    && host[host.len() - after.len()..].eq_ignore_ascii_case(after.as_bytes())
            }
        };
        host_matches && self.port == port && self.scheme.eq_ignore_ascii_case(scheme)
    }
}

#[cfg(test)]
mod tests;
