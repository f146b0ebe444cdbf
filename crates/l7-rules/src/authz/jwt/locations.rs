// SPDX-License-Identifier: Apache-2.0
//! JWT locations: extracts tokens from headers, query parameters and cookies.

use http::header::{self, HeaderMap, HeaderName};
use proto::waypoint as wire;

/// Maximum number of JWTs per rule in one request; clients normally send one. A request with more is rejected, because
/// extraction stops at the limit: further tokens would stay in the request and reach the upstream unverified.
pub(super) const MAX_TOKENS: usize = 8;

#[derive(Debug)]
pub(super) struct JwtLocations(Box<[JwtLocation]>);

#[derive(Debug)]
enum JwtLocation {
    /// The header name, and the prefix before the token.
    Header(HeaderName, Box<str>),
    Param(Box<str>),
    Cookie(Box<str>),
}

/// A token that is not verified yet.
#[derive(Debug, Clone)]
pub(super) struct ExtractedJwt {
    pub(super) token: String,
    /// The header to remove after verification, unless the rule sets `forwardOriginalToken`. `None` for a token from a
    /// query parameter or a cookie, which is never removed.
    pub(super) header: Option<HeaderName>,
}

impl JwtLocations {
    /// Compiles the locations of `rule`, which is one entry of a RequestAuthentication's `jwtRules`.
    pub(super) fn compile<E>(
        rule: &wire::TokenRule,
        parse_header_name: impl Fn(&str) -> Result<HeaderName, E>,
    ) -> Result<Self, E> {
        let mut locations = Vec::new();
        for location in &rule.headers {
            let prefix = location.prefix.as_str().into();
            let name = parse_header_name(&location.name)?;
            locations.push(JwtLocation::Header(name, prefix));
        }
        let (params, cookies) = (rule.params.iter(), rule.cookies.iter());
        locations.extend(params.map(|name| JwtLocation::Param(name.as_str().into())));
        locations.extend(cookies.map(|name| JwtLocation::Cookie(name.as_str().into())));
        if locations.is_empty() {
            locations.push(JwtLocation::Header(header::AUTHORIZATION, "Bearer ".into()));
            locations.push(JwtLocation::Param("access_token".into()));
        }
        Ok(Self(locations.into()))
    }

    /// The names of the headers, query parameters and cookies.
    pub(super) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|location| match location {
            JwtLocation::Header(name, _) => name.as_str(),
            JwtLocation::Param(name) | JwtLocation::Cookie(name) => name,
        })
    }

    /// The length of the text that [`Self::extract`] reads, which includes the tokens.
    pub(super) fn searched_bytes(&self, headers: &HeaderMap, query: Option<&str>) -> usize {
        let of_header = |name: &HeaderName| -> usize {
            let values = headers.get_all(name).iter();
            values.map(|value| value.len() + 1).sum()
        };
        let lengths = self.0.iter().map(|location| match location {
            JwtLocation::Header(name, _) => of_header(name),
            JwtLocation::Param(_) => query.map_or(0, str::len),
            JwtLocation::Cookie(_) => of_header(&header::COOKIE),
        });
        lengths.sum()
    }

    /// Extracts the tokens at these locations. Stops at [`MAX_TOKENS`] + 1, so that the caller can detect an excess.
    pub(super) fn extract(&self, headers: &HeaderMap, query: Option<&str>) -> Vec<ExtractedJwt> {
        let tokens = self.0.iter().flat_map(|location| -> Vec<ExtractedJwt> {
            // Other cookies of a line may have any bytes.
            let header_values = |name: &HeaderName| {
                let values = headers.get_all(name).iter();
                values.map(|value| String::from_utf8_lossy(value.as_bytes()))
            };
            let without_header = |token: &str| ExtractedJwt {
                token: token.to_owned(),
                header: None,
            };
            match location {
                JwtLocation::Header(name, prefix) => header_values(name)
                    .filter_map(|value| {
                        Some(ExtractedJwt {
                            token: value.strip_prefix(&**prefix)?.trim().to_owned(),
                            header: Some(name.clone()),
                        })
                    })
                    .collect(),
                JwtLocation::Param(name) => {
                    let pairs = query.into_iter().flat_map(|query| query.split('&'));
                    let pairs = pairs.filter_map(|pair| pair.split_once('='));
                    let matching = pairs.filter(|(key, _)| *key == &**name);
                    matching.map(|(_, token)| without_header(token)).collect()
                }
                JwtLocation::Cookie(name) => {
                    let lines: Vec<_> = header_values(&header::COOKIE).collect();
                    let pairs = lines.iter().flat_map(|line| line.split(';'));
                    let pairs = pairs.filter_map(|pair| pair.trim().split_once('='));
                    let matching = pairs.filter(|(key, _)| *key == &**name);
                    // RFC 6265 §4.1.1 allows quotes around a value.
                    matching
                        .map(|(_, token)| without_header(token.trim_matches('"')))
                        .collect()
                }
            }
        });
        tokens
            .filter(|jwt| !jwt.token.is_empty())
            .take(MAX_TOKENS + 1)
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    #[test]
    fn a_cookie_is_found_in_quotes_and_beside_any_other() {
        let locations = JwtLocations([JwtLocation::Cookie("session".into())].into());
        for line in [
            &b"session=a.b.c"[..],
            b"session=\"a.b.c\"",
            "city=Zürich; session=a.b.c".as_bytes(),
            b"x=\xff; session=a.b.c",
        ] {
            let headers =
                HeaderMap::from_iter([(header::COOKIE, HeaderValue::from_bytes(line).unwrap())]);
            let tokens = locations
                .extract(&headers, None)
                .into_iter()
                .map(|jwt| jwt.token);
            assert!(tokens.eq(["a.b.c"]), "{}", line.escape_ascii());
        }
    }
}
