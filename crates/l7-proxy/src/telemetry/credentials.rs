// SPDX-License-Identifier: Apache-2.0
//! Hides credentials in the headers and URIs that access logs, spans, metrics and taps show of a request.
//!
//! A value is hidden if its name suggests a credential, if a RequestAuthentication reads tokens from that name, or if
//! it looks like a JWT, an HTTP authentication value or a URL with user information. So is one that has such a value
//! inside its percent-encoding, as the return address of a login may.

use std::borrow::Cow;
use std::collections::BTreeMap;

use http::header::{self, HeaderMap, HeaderName};
use percent_encoding::percent_decode_str;

const HIDDEN: &str = "[hidden]";

/// The names and values that are shown of one header block, in bytes.
const MAX_HEADER_BYTES: usize = 8 * 1024;
const MAX_VALUE_BYTES: usize = 1024;

/// Each redirect of a login may encode its return address once more. Text with more layers than this is hidden.
const MAX_ENCODINGS: usize = 8;

/// A name that contains one of these holds a credential.
const NAME_PARTS: [&str; 15] = [
    "assertion",
    "auth",
    "bearer",
    "cookie",
    "credential",
    "csrf",
    "jwt",
    "key",
    "pass",
    "saml",
    "secret",
    "session",
    "signature",
    "token",
    "xsrf",
];

/// A name with one of these words holds a credential. They are too short to search inside other words.
const NAME_WORDS: [&str; 6] = ["code", "otp", "pwd", "sid", "sig", "ticket"];

/// The names of the headers and query parameters that the request's JWT rules read tokens from.
#[derive(Debug, Default)]
pub(crate) struct Credentials(Vec<Box<str>>);

impl Credentials {
    pub(crate) fn add<'n>(&mut self, names: impl Iterator<Item = &'n str>) {
        self.0.extend(names.map(Box::from));
    }

    fn is_token_name(&self, name: &str) -> bool {
        self.0.iter().any(|known| known.eq_ignore_ascii_case(name))
    }

    fn suggests_credential(&self, name: &str) -> bool {
        // A word also ends before a capital letter, as in `smsCode`.
        let in_one_word = |left: &u8, right: &u8| {
            left.is_ascii_alphanumeric()
                && right.is_ascii_alphanumeric()
                && !(left.is_ascii_lowercase() && right.is_ascii_uppercase())
        };
        let is_known = |word: &[u8]| {
            let mut known = NAME_WORDS.iter();
            known.any(|known| word.eq_ignore_ascii_case(known.as_bytes()))
        };
        let lower_case = name.to_ascii_lowercase();
        self.is_token_name(name)
            || NAME_PARTS.iter().any(|part| lower_case.contains(part))
            || name.as_bytes().chunk_by(in_one_word).any(is_known)
    }

    /// Whether a path segment or a parameter has a credential once it is decoded.
    fn has_credential(&self, text: &str) -> bool {
        let Some(text) = decoded(text) else {
            return true;
        };
        let is_credential = |parameter: &str| {
            let mut pieces = parameter.rsplit('=');
            pieces.next().is_some_and(is_authorization)
                || pieces.any(|name| self.suggests_credential(name))
        };
        let before_json_values = text.rsplit("\":").skip(1);
        let mut json_keys = before_json_values.filter_map(|before| before.rsplit('"').next());
        has_jwt(&text)
            || has_user(&text)
            || text.split(['?', '#', ';', '&']).any(is_credential)
            || json_keys.any(|key| self.suggests_credential(key))
    }

    /// A URI or a path, without user information and the values of credential parameters.
    pub(crate) fn hide_in_uri<'u>(&self, uri: &'u str) -> Cow<'u, str> {
        // Most paths have nothing that could hold one.
        if !uri
            .bytes()
            .any(|byte| matches!(byte, b'=' | b'%' | b'@' | b' ' | b'+'))
            && !has_jwt(uri)
        {
            return uri.into();
        }

        let (base, parameters) = uri.split_at(uri.find(['?', '#', ';']).unwrap_or(uri.len()));
        // An authority follows two slashes, also in a URL that is part of a path or of a list.
        let mut follows_slashes = false;
        let segments = base.split('/').enumerate().map(|(index, segment)| {
            let is_authority =
                std::mem::replace(&mut follows_slashes, index > 0 && segment.is_empty());
            let segment = if is_authority {
                without_user(segment)
            } else {
                segment
            };
            if self.has_credential(segment) {
                HIDDEN
            } else {
                segment
            }
        });
        let mut shown = segments.collect::<Vec<_>>().join("/");

        let (in_path, query) =
            parameters.split_at(parameters.find('?').unwrap_or(parameters.len()));
        // A `?` ends the parameters of the path, but not those of a fragment.
        if in_path.contains('#') {
            self.push_parameters(parameters, &mut shown);
        } else {
            self.push_parameters(in_path, &mut shown);
            self.push_parameters(query, &mut shown);
        }
        shown.into()
    }

    /// Only `&` certainly ends a value, so a credential is hidden up to the next one.
    fn push_parameters(&self, parameters: &str, shown: &mut String) {
        for (index, pair) in parameters.split('&').enumerate() {
            *shown += if index > 0 { "&" } else { "" };
            // User information may contain the characters that end a part.
            let has_user = decoded(pair).is_none_or(|pair| has_user(&pair));
            for part in pair.split_inclusive(['?', '#', ';']) {
                let starts_url = has_user && decoded(part).is_none_or(|part| part.contains("//"));
                if starts_url || self.has_credential(part) {
                    // What precedes the first `=` may itself be a token, or an encoded address.
                    let name = part.find('=').map(|at| &part[..=at]);
                    let name = name.filter(|name| !self.has_credential(&name[..name.len() - 1]));
                    shown.extend([name.unwrap_or_default(), HIDDEN]);
                    break;
                }
                *shown += part;
            }
        }
    }

    /// A header that a log format or a tag asks for by name. Its author has chosen it, so that name is no ground for a guess.
    pub(crate) fn hide_in_named_header<'v>(
        &self,
        name: &HeaderName,
        value: &'v str,
    ) -> Cow<'v, str> {
        let is_secret = matches!(
            *name,
            header::AUTHORIZATION
                | header::PROXY_AUTHORIZATION
                | header::COOKIE
                | header::SET_COOKIE
        );
        if is_secret || self.is_token_name(name.as_str()) || is_authorization(value) {
            return HIDDEN.into();
        }
        match *name {
            header::HOST => without_user(value).into(),
            _ => self.hide_in_uri(value),
        }
    }

    /// All headers, with repeated values joined. `...` marks what exceeds the size limits.
    pub(crate) fn hide_in_headers<'h>(&self, headers: &'h HeaderMap) -> BTreeMap<&'h str, String> {
        let mut shown = BTreeMap::<&str, String>::new();
        let mut size = 0;
        for (name, value) in headers {
            let value = String::from_utf8_lossy(value.as_bytes());
            let mut value = if self.suggests_credential(name.as_str()) || has_jwt(&value) {
                HIDDEN.to_owned()
            } else {
                self.hide_in_named_header(name, &value).into_owned()
            };
            let name = name.as_str();
            if value.len() > MAX_VALUE_BYTES {
                value.replace_range(value.floor_char_boundary(MAX_VALUE_BYTES).., "...");
            }
            size += name.len() + value.len();
            if size > MAX_HEADER_BYTES {
                shown.insert("...", "...".to_owned());
                break;
            }
            let entry = shown.entry(name);
            entry
                .and_modify(|joined| joined.extend([", ", &value]))
                .or_insert_with(|| value.clone());
        }
        shown
    }
}

/// An authority without its user information.
pub(crate) fn without_user(authority: &str) -> &str {
    authority.rsplit('@').next().unwrap_or_default()
}

/// Whether it is a value of the `Authorization` header. A form has `+` for the space.
fn is_authorization(value: &str) -> bool {
    let scheme = value
        .split_once([' ', '+'])
        .map_or("", |(scheme, _)| scheme);
    ["basic", "bearer"]
        .iter()
        .any(|known| known.eq_ignore_ascii_case(scheme))
}

/// Whether the text has a URL with user information.
fn has_user(text: &str) -> bool {
    text.split_once("//")
        .is_some_and(|(_, rest)| rest.contains('@'))
}

/// Removes all layers of percent-encoding. `None` if there are too many.
fn decoded(text: &str) -> Option<Cow<'_, str>> {
    let mut text = Cow::Borrowed(text);
    for _ in 0..=MAX_ENCODINGS {
        let Cow::Owned(inner) = percent_decode_str(&text).decode_utf8_lossy() else {
            return Some(text);
        };
        text = inner.into();
    }
    None
}

/// `eyJ` is the start of a JSON object in base64.
fn has_jwt(text: &str) -> bool {
    text.contains("eyJ")
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;

    use super::*;

    fn credentials() -> Credentials {
        let mut credentials = Credentials::default();
        credentials.add(["x-who", "Who"].into_iter());
        credentials
    }

    #[test]
    fn credentials_in_uris_are_hidden() {
        for (uri, expected) in [
            ("/a/b?x=1&y&z=", "/a/b?x=1&y&z="),
            ("/a@b/c@d?", "/a@b/c@d?"),
            ("/?access_token=s&x=1", "/?access_token=[hidden]&x=1"),
            ("/?x=1&Who=s;t?u", "/?x=1&Who=[hidden]"),
            (
                "/?apiKey=s&sig=s&design=1",
                "/?apiKey=[hidden]&sig=[hidden]&design=1",
            ),
            ("/?access%5Ftok%65n=s", "/?access%5Ftok%65n=[hidden]"),
            ("/?next=/b?token=s", "/?next=/b?token=[hidden]"),
            ("/?next=%2Fb%3Faccess_token%3Ds&x=1", "/?next=[hidden]&x=1"),
            ("/?next=%252Fb%253Fx%253D1%2526who%253Ds", "/?next=[hidden]"),
            (
                "/?next=%2Fb%3Fpage%3D2&q=caf%C3%A9",
                "/?next=%2Fb%3Fpage%3D2&q=caf%C3%A9",
            ),
            ("/?state=code%3Ds", "/?state=[hidden]"),
            (
                "/?s=%7B%22a%22%3A1%2C%22token%22%3A%22s%22%7D",
                "/?s=[hidden]",
            ),
            (
                "/?s=%7B%22a%22%3A%22key%22%7D",
                "/?s=%7B%22a%22%3A%22key%22%7D",
            ),
            (
                "/?smsCode=s&zipcode=1&SAMLResponse=s&ticket=s",
                "/?smsCode=[hidden]&zipcode=1&SAMLResponse=[hidden]&ticket=[hidden]",
            ),
            ("/?%2Fb%3Ftoken%3Ds=", "/?[hidden]"),
            ("/?h=Bearer+s&j=%65yJa", "/?h=[hidden]&j=[hidden]"),
            ("/?x=%25252525252525252541", "/?x=[hidden]"),
            ("/login/%2Fb%3Ftoken%3Ds/c", "/login/[hidden]/c"),
            ("/?to=https://u:s@host/a&x=1", "/?to=[hidden]&x=1"),
            ("/?to=https://u:s;t=v@host", "/?to=[hidden]"),
            ("/?to=https%3A%2F%2Fu%3As%40host", "/?to=[hidden]"),
            ("/?to=%252F%252Fu:s%2540host", "/?to=[hidden]"),
            ("/?to=https://host/&mail=a@b", "/?to=https://host/&mail=a@b"),
            ("/fetch/https://u:s@host/a", "/fetch/https://host/a"),
            ("/fetch/https%3A%2F%2Fu:s%40host", "/fetch/[hidden]"),
            ("/a;jsessionid=s", "/a;jsessionid=[hidden]"),
            (
                "/a;jsessionid=s?page=2&q=x",
                "/a;jsessionid=[hidden]?page=2&q=x",
            ),
            ("/a;sid=s;t?token=s?t", "/a;sid=[hidden]?token=[hidden]"),
            ("/a#token=s?t", "/a#token=[hidden]"),
            (
                "/eyJa.b.c/d?eyJa.b.c&x=eyJa",
                "/[hidden]/d?[hidden]&x=[hidden]",
            ),
            (
                "https://u:s@host/#id_token=s",
                "https://host/#id_token=[hidden]",
            ),
        ] {
            assert_eq!(credentials().hide_in_uri(uri), expected);
        }
    }

    #[test]
    fn credential_headers_are_hidden() {
        let shown = |name: &'static str, value: &'static str| {
            let header = (
                HeaderName::from_static(name),
                HeaderValue::from_static(value),
            );
            let headers = HeaderMap::from_iter([header]);
            credentials().hide_in_headers(&headers)[name].clone()
        };
        for name in [
            "authorization",
            "proxy-authorization",
            "cookie",
            "set-cookie",
            "x-api-key",
            "apikey",
            "x-amz-security-token",
            "x-who",
        ] {
            assert_eq!(shown(name, "s"), HIDDEN, "{name}");
        }
        assert_eq!(shown("x-other", "bearer s"), HIDDEN);
        assert_eq!(shown("x-other", "prefix eyJa.b.c"), HIDDEN);
        assert_eq!(shown("referer", "/?token=s"), "/?token=[hidden]");
        assert_eq!(shown("host", "u:s@web"), "web");
        assert_eq!(shown("accept", "text/html;q=0.9"), "text/html;q=0.9");
    }

    #[test]
    fn a_header_that_a_format_names_is_hidden_only_if_it_is_a_credential() {
        for (name, value, expected) in [
            ("x-auth-request-user", "ada", "ada"),
            ("referer", "https://a/?code=s", "https://a/?code=[hidden]"),
            ("authorization", "s", HIDDEN),
            ("cookie", "a=s", HIDDEN),
            ("x-who", "s", HIDDEN),
            ("x-other", "Basic s", HIDDEN),
            ("x-other", "eyJa.b.c", HIDDEN),
        ] {
            let shown = credentials().hide_in_named_header(&HeaderName::from_static(name), value);
            assert_eq!(shown, expected, "{name}");
        }
    }

    #[test]
    fn shown_headers_are_bounded() {
        let mut headers = HeaderMap::new();
        let long = HeaderValue::from_bytes("aé".repeat(1000).as_bytes()).unwrap();
        for _ in 0..100 {
            headers.append("x-long", long.clone());
        }
        let shown = credentials().hide_in_headers(&headers);
        assert!(shown["x-long"].len() <= MAX_HEADER_BYTES && shown["x-long"].contains("..., aé"));
        assert!(shown.contains_key("..."));
    }
}
