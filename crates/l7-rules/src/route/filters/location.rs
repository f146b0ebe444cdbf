// SPDX-License-Identifier: Apache-2.0
//! Redirect and URL rewrite filters: build the `Location` of a redirect, or the upstream path and host.
//!
//! The query is preserved, unless a VirtualService redirect has its own. Gateway API replaces a prefix by path
//! segments, Istio byte by byte.

use http::StatusCode;
use http::header::HeaderValue;
use http::uri::PathAndQuery;
use proto::waypoint::Dialect;
use proto::waypoint::path_rewrite::Kind;

use crate::pattern::{PatternError, Substitution};
use crate::route::{RouteError, RouteRequest};
use crate::validate::split_host;

/// A path modification.
#[derive(Debug, Clone)]
pub(crate) enum PathChange {
    /// Replaces the whole path.
    Full(Box<str>),
    /// Replaces the matched prefix. In the Gateway API dialect it has no trailing slash.
    Prefix(Box<str>),
    /// Replaces each match of a regex.
    Regex(Substitution),
}

/// A redirect filter. Unset parts are taken from the request.
#[derive(Debug, Clone)]
pub(crate) struct Redirect {
    scheme: Option<Scheme>,
    host: Option<Box<str>>,
    port: Option<u16>,
    dialect: Dialect,
    pub(super) path: Option<PathChange>,
    /// 301, 302, 303, 307 or 308.
    pub status: StatusCode,
}

/// A URL rewrite filter.
#[derive(Debug, Clone)]
pub(crate) struct Rewrite {
    /// The upstream `Host`.
    pub host: Option<HeaderValue>,
    /// The change to the upstream path.
    pub path: Option<PathChange>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Scheme {
    Http,
    Https,
}

/// Why a redirect or rewrite is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum LocationError {
    #[error("scheme {0:?} is neither http nor https")]
    Scheme(String),
    /// Not a valid hostname, or it has a port where none is allowed.
    #[error("{0:?} is not a host")]
    Host(String),
    #[error("{0} is not a port")]
    Port(u32),
    #[error("{0} is not a redirect status code")]
    Status(u32),
    /// Not a valid path, or it has a query or fragment where none is allowed.
    #[error("{0:?} is not a path")]
    Path(String),
    /// The regex or its substitution is invalid.
    #[error("path expression {0:?}: {1}")]
    Expression(String, PatternError),
    #[error("unsupported path modifier type")]
    Unset,
}

impl PathChange {
    fn compile(
        change: &proto::waypoint::PathRewrite,
        dialect: Dialect,
    ) -> Result<Self, LocationError> {
        let path = match change.kind.as_ref().ok_or(LocationError::Unset)? {
            Kind::Full(path) | Kind::Prefix(path) => path,
            Kind::Regex(change) => {
                let compiled = Substitution::new(&change.pattern, &change.substitution);
                let invalid = |error| LocationError::Expression(change.pattern.clone(), error);
                return compiled.map(Self::Regex).map_err(invalid);
            }
        };
        let absolute = match path.starts_with('/') {
            true => path.clone(),
            false => format!("/{path}"),
        };
        let is_path = absolute.parse::<PathAndQuery>().is_ok()
            && (dialect == Dialect::Istio || !absolute.contains(['?', '#']));
        if !is_path {
            return Err(LocationError::Path(path.clone()));
        }
        Ok(match change.kind {
            Some(Kind::Prefix(_)) if dialect == Dialect::Istio => {
                Self::Prefix(path.as_str().into())
            }
            Some(Kind::Prefix(_)) => Self::Prefix(absolute.trim_end_matches('/').into()),
            _ => Self::Full(absolute.into()),
        })
    }

    /// Returns the modified path with the query appended. `prefix` is the number of bytes that the rule matched. `None`
    /// if the result is not a valid path or is too long.
    pub(crate) fn apply(&self, path: &str, query: Option<&str>, prefix: usize) -> Option<String> {
        let replaced;
        let (start, rest) = match self {
            Self::Full(full) => (&**full, ""),
            Self::Prefix(replacement) => (&**replacement, path.get(prefix..).unwrap_or_default()),
            Self::Regex(substitution) => {
                replaced = substitution.apply(path)?;
                // As in Envoy, an empty result leaves the path as it is.
                let result = if replaced.is_empty() {
                    path
                } else {
                    &*replaced
                };
                let is_path = result.starts_with('/') && !result.contains('#');
                (is_path.then_some(result)?, "")
            }
        };
        let query_len = query.map_or(0, |query| query.len() + 1);
        let mut changed = String::with_capacity(start.len() + rest.len() + 1 + query_len);
        changed.push_str(start);
        changed.push_str(rest);
        if !changed.starts_with('/') {
            changed.insert(0, '/');
        }
        push_query(&mut changed, query);
        Some(changed)
    }
}

/// Appends a query after the path's own query, if any, and before its fragment.
fn push_query(path: &mut String, query: Option<&str>) {
    if let Some(query) = query {
        let end = path.find('#').unwrap_or(path.len());
        path.insert(end, if path[..end].contains('?') { '&' } else { '?' });
        path.insert_str(end + 1, query);
    }
}

impl Redirect {
    pub(super) fn compile(
        redirect: &proto::waypoint::Redirect,
        dialect: Dialect,
    ) -> Result<Self, LocationError> {
        let scheme = match redirect.scheme.as_str() {
            "" => None,
            "http" => Some(Scheme::Http),
            "https" => Some(Scheme::Https),
            other => return Err(LocationError::Scheme(other.to_owned())),
        };
        let status = match redirect.status {
            301 => StatusCode::MOVED_PERMANENTLY,
            // Gateway API's default.
            0 | 302 => StatusCode::FOUND,
            303 => StatusCode::SEE_OTHER,
            307 => StatusCode::TEMPORARY_REDIRECT,
            308 => StatusCode::PERMANENT_REDIRECT,
            other => return Err(LocationError::Status(other)),
        };
        let port = match redirect.port {
            0 => None,
            port => Some(u16::try_from(port).map_err(|_| LocationError::Port(port))?),
        };
        let compile_path = |path| PathChange::compile(path, dialect);
        Ok(Self {
            scheme,
            host: parse_host(&redirect.hostname)?.map(Into::into),
            port,
            dialect,
            path: redirect.path.as_ref().map(compile_path).transpose()?,
            status,
        })
    }

    /// Builds the `Location` URL. The port is omitted if it is the scheme's default. If the filter sets no port, it is
    /// the new scheme's default, or else the service port of the request. Istio keeps the port from `Host` instead,
    /// unless that is 80 or the host changes. Fails if the request has no host or the resulting path is invalid.
    pub(crate) fn location(
        &self,
        request: &RouteRequest<'_>,
        prefix: usize,
    ) -> Result<HeaderValue, RouteError<'static>> {
        let scheme = self.scheme.unwrap_or(match request.scheme {
            "https" => Scheme::Https,
            _ => Scheme::Http,
        });
        let host = match &self.host {
            Some(host) => host,
            None => split_host(request.authority).ok_or(RouteError::NoHost)?.0,
        };
        let (name, default_port) = match scheme {
            Scheme::Http => ("http", 80),
            Scheme::Https => ("https", 443),
        };
        let host_port = split_host(request.authority).and_then(|(_, port)| port);
        let kept_port = host_port.filter(|_| self.dialect == Dialect::Istio && self.host.is_none());
        let port = match (self.port, self.scheme) {
            (Some(port), _) => port,
            (None, _) if self.dialect == Dialect::Istio => {
                kept_port.filter(|port| *port != 80).unwrap_or(default_port)
            }
            (None, Some(_)) => default_port,
            (None, None) => request.port,
        };
        let mut url = format!("{name}://{host}");
        // Istio leaves `Host` as the client has written it, if nothing in it changes.
        if port != default_port || kept_port == Some(port) && name == request.scheme {
            url.push(':');
            url.push_str(&port.to_string());
        }
        match &self.path {
            Some(PathChange::Full(target)) if target.contains('?') => url.push_str(target),
            Some(change) => {
                let changed = change.apply(request.path, request.query, prefix);
                url.push_str(&changed.ok_or(RouteError::BadRewrite)?);
            }
            None => {
                url.push_str(request.path);
                push_query(&mut url, request.query);
            }
        }
        HeaderValue::try_from(url.into_bytes()).map_err(|_| RouteError::BadRewrite)
    }
}

impl Rewrite {
    pub(super) fn compile(
        rewrite: &proto::waypoint::Rewrite,
        dialect: Dialect,
    ) -> Result<Self, LocationError> {
        let authority = Some(rewrite.hostname.as_str()).filter(|text| !text.is_empty());
        let host = authority.map(|text| {
            let value =
                split_host(text).and_then(|_| HeaderValue::from_bytes(text.as_bytes()).ok());
            value.ok_or_else(|| LocationError::Host(text.to_owned()))
        });
        let compile_path = |path| PathChange::compile(path, dialect);
        Ok(Self {
            host: host.transpose()?,
            path: rewrite.path.as_ref().map(compile_path).transpose()?,
        })
    }
}

fn parse_host(hostname: &str) -> Result<Option<&str>, LocationError> {
    if hostname.is_empty() {
        return Ok(None);
    }
    match split_host(hostname) {
        Some((host, None)) => Ok(Some(host)),
        _ => Err(LocationError::Host(hostname.to_owned())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_istio_keeps_a_default_port_that_the_client_has_written() {
        for (dialect, scheme, authority, expected) in [
            (Dialect::Istio, "", "app:80", "http://app:80/"),
            (Dialect::Istio, "", "app", "http://app/"),
            (Dialect::Istio, "https", "app:80", "https://app:80/"),
            (Dialect::default(), "", "app:80", "http://app/"),
        ] {
            let wire = proto::waypoint::Redirect {
                scheme: scheme.to_owned(),
                port: 80,
                ..Default::default()
            };
            let request = RouteRequest {
                method: &http::Method::GET,
                scheme: "http",
                authority,
                port: 80,
                path: "/",
                query: None,
                headers: &http::HeaderMap::new(),
                claims: None,
                downstream: None,
            };

            let redirect = Redirect::compile(&wire, dialect).unwrap();
            assert_eq!(redirect.location(&request, 0).unwrap(), expected);
        }
    }
}
