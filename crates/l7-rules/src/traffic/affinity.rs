// SPDX-License-Identifier: Apache-2.0
//! Consistent hash keys for session affinity, taken from a header, a cookie, a query parameter or the source IP.
//!
//! Produces the key for [`mesh::hash`] and, if configured, generates the affinity cookie. A request without a key is
//! balanced by load.

use std::net::IpAddr;
use std::time::Duration;

use http::header::{HeaderMap, HeaderName, HeaderValue};
use mesh::hash::Key;
use proto::waypoint::hash_key::From;
use proto::waypoint::{HashCookie, HashKey};

use crate::validate::cookie_values;

/// Where the hash key comes from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HashSource {
    Header(HeaderName),
    /// A cookie name, and the settings for generating the cookie if it is absent.
    Cookie(Box<str>, Option<CookieSettings>),
    /// The first query parameter with this name, not decoded.
    Query(Box<str>),
    SourceIp,
}

/// Attributes of a generated cookie.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CookieSettings {
    path: Box<str>,
    /// `None` means a session cookie.
    max_age: Option<Duration>,
}

/// The request attributes that a hash key can come from.
#[derive(Debug, Clone, Copy)]
pub struct HashInput<'r> {
    pub headers: &'r HeaderMap,
    pub query: Option<&'r str>,
    pub client: IpAddr,
}

impl HashSource {
    pub(super) fn compile(key: &HashKey) -> Result<Self, String> {
        let invalid = |reason: String| format!("load_balancer.hash: {reason}");
        match &key.from {
            Some(From::Header(name)) => {
                let header = HeaderName::from_bytes(name.as_bytes());
                header
                    .map(Self::Header)
                    .map_err(|_| invalid(format!("{name:?} is not a valid header name")))
            }
            Some(From::Cookie(cookie)) => Self::compile_cookie(cookie).map_err(invalid),
            Some(From::Query(name)) if !name.is_empty() => Ok(Self::Query(name.as_str().into())),
            Some(From::Query(_)) => Err(invalid("the query parameter name is empty".to_owned())),
            Some(From::SourceIp(())) => Ok(Self::SourceIp),
            None => Err(invalid("no key source is set".to_owned())),
        }
    }

    fn compile_cookie(cookie: &HashCookie) -> Result<Self, String> {
        let HashCookie { name, path, ttl } = cookie;
        // A cookie name is a token, like a header name (RFC 6265 §4.1.1).
        HeaderName::from_bytes(name.as_bytes())
            .map_err(|_| format!("{name:?} is not a valid cookie name"))?;
        let is_path_byte = |byte: u8| (b' '..=b'~').contains(&byte) && byte != b';';
        if !path.bytes().all(is_path_byte) {
            return Err(format!("{path:?} is not a valid cookie path"));
        }
        let age = ttl.map(Duration::try_from).transpose();
        let age = age.map_err(|_| "the cookie's ttl is negative".to_owned())?;
        let settings = age.map(|age| CookieSettings {
            path: if path.is_empty() { "/" } else { path }.into(),
            max_age: Some(age).filter(|age| !age.is_zero()),
        });
        Ok(Self::Cookie(name.as_str().into(), settings))
    }

    /// Returns the request's hash key, or `None` if the value is absent or empty.
    pub fn key(&self, input: HashInput<'_>) -> Option<Key> {
        let value = match self {
            Self::Header(name) => input.headers.get(name)?.as_bytes(),
            Self::Cookie(name, _) => cookie_values(input.headers, name).next()?,
            Self::Query(name) => find_parameter(input.query?, name)?.as_bytes(),
            Self::SourceIp => {
                return Some(match input.client.to_canonical() {
                    IpAddr::V4(ip) => Key::new(&ip.octets()),
                    IpAddr::V6(ip) => Key::new(&ip.octets()),
                });
            }
        };
        (!value.is_empty()).then(|| Key::new(value))
    }

    /// Generates a cookie with the value `random`, if configured. Returns its hash key and the `Set-Cookie` value.
    pub fn generate_cookie(&self, random: u64) -> Option<(Key, HeaderValue)> {
        let Self::Cookie(name, Some(settings)) = self else {
            return None;
        };
        let value = format!("{random:016x}");
        let path = &settings.path;
        let age = settings
            .max_age
            .map(|age| format!("; Max-Age={}", age.as_secs()));
        let age = age.unwrap_or_default();
        let cookie = format!("{name}={value}; Path={path}{age}; HttpOnly");
        let cookie = HeaderValue::try_from(cookie.into_bytes()).ok()?;
        Some((Key::new(value.as_bytes()), cookie))
    }
}

fn find_parameter<'q>(query: &'q str, name: &str) -> Option<&'q str> {
    let mut parameters = query.split('&');
    parameters.find_map(|parameter| match parameter.split_once('=') {
        Some((key, value)) => (key == name).then_some(value),
        None => None,
    })
}

#[cfg(test)]
mod tests {
    use http::header;

    use super::*;

    const CLIENT: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 7));

    fn source(from: From) -> Result<HashSource, String> {
        HashSource::compile(&HashKey { from: Some(from) })
    }

    fn cookie_key(name: &str, path: &str, seconds: Option<i64>) -> From {
        From::Cookie(HashCookie {
            name: name.into(),
            path: path.into(),
            ttl: seconds.map(|seconds| prost_types::Duration { seconds, nanos: 0 }),
        })
    }

    #[track_caller]
    fn check(from: From, headers: &[(&str, &str)], query: Option<&str>, expected: Option<&[u8]>) {
        let headers: HeaderMap = headers
            .iter()
            .map(|(name, value)| {
                let name: HeaderName = name.parse().unwrap();
                (name, HeaderValue::from_bytes(value.as_bytes()).unwrap())
            })
            .collect();
        let input = HashInput {
            headers: &headers,
            query,
            client: CLIENT,
        };
        let key = source(from).unwrap().key(input);
        assert_eq!(key, expected.map(Key::new));
    }

    #[test]
    fn key_comes_from_the_configured_source() {
        let user = || From::Header("X-User".into());
        check(user(), &[("x-user", "me")], None, Some(b"me"));
        check(user(), &[("x-user", "")], None, None);
        check(user(), &[], None, None);
        let cookies = [("cookie", "a=1; user=me"), ("cookie", "user=you")];
        check(cookie_key("user", "", None), &cookies, None, Some(b"me"));
        check(cookie_key("use", "", None), &cookies, None, None);
        let page = || From::Query("page".into());
        check(page(), &[], Some("x&page=7&page=8"), Some(b"7"));
        check(page(), &[], Some("pages=7&page"), None);
        check(page(), &[], None, None);
        check(From::SourceIp(()), &[], None, Some(&[10, 0, 0, 7]));
    }

    #[test]
    fn generated_cookie_yields_the_same_key() {
        let source = source(cookie_key("c", "/x", Some(60))).unwrap();
        let (key, cookie) = source.generate_cookie(0xab).unwrap();
        let text = cookie.to_str().unwrap();
        assert_eq!(text, "c=00000000000000ab; Path=/x; Max-Age=60; HttpOnly");
        let mut headers = HeaderMap::new();
        let pair = text.split(';').next().unwrap();
        headers.insert(header::COOKIE, pair.parse().unwrap());
        let input = HashInput {
            headers: &headers,
            query: None,
            client: CLIENT,
        };
        assert_eq!(source.key(input), Some(key));
    }

    #[test]
    fn cookie_is_generated_only_if_a_ttl_is_set() {
        let generate = |seconds| {
            source(cookie_key("c", "", seconds))
                .unwrap()
                .generate_cookie(1)
        };
        assert!(generate(None).is_none());
        let (_, cookie) = generate(Some(0)).unwrap();
        assert_eq!(cookie, "c=0000000000000001; Path=/; HttpOnly");
        let header = source(From::Header("x".into())).unwrap();
        assert!(header.generate_cookie(1).is_none());
    }

    #[test]
    fn invalid_hash_settings_are_rejected() {
        for (from, expected) in [
            (
                From::Header("a b".into()),
                "\"a b\" is not a valid header name",
            ),
            (
                cookie_key("a;b", "", None),
                "\"a;b\" is not a valid cookie name",
            ),
            (
                cookie_key("a", "/;x", None),
                "\"/;x\" is not a valid cookie path",
            ),
            (
                cookie_key("a", "", Some(-1)),
                "the cookie's ttl is negative",
            ),
            (
                From::Query(String::new()),
                "the query parameter name is empty",
            ),
        ] {
            let expected = format!("load_balancer.hash: {expected}");
            assert_eq!(source(from), Err(expected));
        }
    }
}
