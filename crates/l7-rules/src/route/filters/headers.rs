// SPDX-License-Identifier: Apache-2.0
//! Header modifier filter: sets, adds and removes request or response headers.
//!
//! Routes may not modify the headers that determine a message's host, framing or client identity.

use std::collections::HashSet;

use ::attributes::format::Use;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};

use crate::format::{Format, Variables as _};
use crate::route::RouteRequest;
use crate::validate;

/// A compiled header modifier. No header appears twice.
#[derive(Debug, Default)]
pub(crate) struct HeaderEdit {
    set: Box<[(HeaderName, HeaderValue)]>,
    add: Box<[(HeaderName, HeaderValue)]>,
    remove: Box<[HeaderName]>,
    templates: Box<[(HeaderName, Format)]>,
}

/// Why a header modifier is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HeaderEditError {
    /// Not a valid header name. Pseudo-headers are rejected too.
    #[error("{0:?} is not a valid header name")]
    Name(String),
    #[error("the value of {0} contains invalid bytes")]
    Value(HeaderName),
    #[error("{0} is a hop-by-hop or framing header and cannot be modified")]
    Connection(HeaderName),
    #[error("the host header can only be changed with a rewrite")]
    Host,
    /// The header is set by the waypoint and trusted by backends.
    #[error("{0} identifies the client and cannot be modified")]
    Identity(HeaderName),
    #[error("more than one action on {0}")]
    Conflict(HeaderName),
}

/// Hop-by-hop (RFC 9110 §7.6.1) and framing headers.
const HOP_BY_HOP: [HeaderName; 9] = [
    header::CONNECTION,
    header::CONTENT_LENGTH,
    header::TE,
    header::TRAILER,
    header::TRANSFER_ENCODING,
    header::UPGRADE,
    HeaderName::from_static("http2-settings"),
    HeaderName::from_static("keep-alive"),
    HeaderName::from_static("proxy-connection"),
];

impl HeaderEdit {
    /// Compiles a modifier. If one list repeats a name (ignoring case), the first entry wins.
    ///
    /// # Errors
    /// If a header is invalid or may not be modified.
    pub(crate) fn compile(edit: &proto::waypoint::HeaderModifier) -> Result<Self, HeaderEditError> {
        let mut seen = HashSet::new();
        let set = parse_headers(&edit.set, &mut seen)?;
        let add = parse_headers(&edit.add, &mut seen)?;
        let mut remove = Vec::new();
        for text in &edit.remove {
            let name = modifiable_header(text)?;
            if !remove.contains(&name) {
                remove.push(name);
            }
        }
        for name in &remove {
            if !seen.insert(name.clone()) {
                return Err(HeaderEditError::Conflict(name.clone()));
            }
        }
        let templates = edit.templates.iter().map(|wire| {
            let name = modifiable_header(&wire.name)?;
            Ok((name, Format::compile(&wire.format, Use::Header)))
        });
        Ok(Self {
            templates: templates.collect::<Result<_, HeaderEditError>>()?,
            set,
            add,
            remove: remove.into(),
        })
    }

    /// Sets, adds and removes. An added value gets a line of its own, which means the same as a comma (RFC 9110 §5.3)
    /// and is right for `Set-Cookie` too.
    pub(crate) fn apply(&self, headers: &mut HeaderMap) {
        for name in &self.remove {
            headers.remove(name);
        }
        for (name, value) in &self.set {
            headers.insert(name.clone(), value.clone());
        }
        append(headers, &self.add);
    }

    /// The headers that its templates add for a request.
    pub(super) fn expand(&self, request: &RouteRequest<'_>) -> Box<[(HeaderName, HeaderValue)]> {
        let templates = self.templates.iter();
        templates
            .filter_map(|(name, format)| Some((name.clone(), request.header_value(format)?)))
            .collect()
    }
}

pub(super) fn append(headers: &mut HeaderMap, added: &[(HeaderName, HeaderValue)]) {
    for (name, value) in added {
        // Fails only beyond the header map's capacity, which is more than a message can have.
        let _ = headers.try_append(name.clone(), value.clone());
    }
}

/// Parses one list, and records its names in `seen` to detect conflicts with the other lists.
fn parse_headers(
    list: &[proto::waypoint::Header],
    seen: &mut HashSet<HeaderName>,
) -> Result<Box<[(HeaderName, HeaderValue)]>, HeaderEditError> {
    let mut values: Vec<(HeaderName, HeaderValue)> = Vec::with_capacity(list.len());
    for header in list {
        let name = modifiable_header(&header.name)?;
        if values.iter().any(|(earlier, _)| *earlier == name) {
            continue;
        }
        if !seen.insert(name.clone()) {
            return Err(HeaderEditError::Conflict(name));
        }
        let value = HeaderValue::from_bytes(header.value.trim().as_bytes());
        let value = value.map_err(|_| HeaderEditError::Value(name.clone()))?;
        values.push((name, value));
    }
    Ok(values.into())
}

/// Parses the name of a header that routes may modify.
pub(crate) fn modifiable_header(text: &str) -> Result<HeaderName, HeaderEditError> {
    let name = HeaderName::from_bytes(text.as_bytes());
    let name = name.map_err(|_| HeaderEditError::Name(text.to_owned()))?;
    if name == header::HOST {
        return Err(HeaderEditError::Host);
    }
    if validate::is_same_name(&name, &validate::CLIENT_CERT) {
        return Err(HeaderEditError::Identity(name));
    }
    if HOP_BY_HOP.contains(&name) {
        return Err(HeaderEditError::Connection(name));
    }
    Ok(name)
}

#[cfg(test)]
mod tests {
    use proto::waypoint::{Header, HeaderModifier};

    use super::*;

    fn header(name: &str, value: &str) -> Header {
        Header {
            name: name.into(),
            value: value.into(),
        }
    }

    /// `set a: 1`, `add b: 2`, `remove c`.
    fn compile(actions: &[&str]) -> Result<HeaderEdit, HeaderEditError> {
        let mut edit = HeaderModifier::default();
        for action in actions {
            let (verb, rest) = action.split_once(' ').unwrap();
            let (name, value) = rest.split_once(": ").unwrap_or((rest, ""));
            match verb {
                "set" => edit.set.push(header(name, value)),
                "add" => edit.add.push(header(name, value)),
                _ => edit.remove.push(name.into()),
            }
        }
        HeaderEdit::compile(&edit)
    }

    #[track_caller]
    fn check(actions: &[&str], sent: &[(&str, &str)], expected: &[(&str, &str)]) {
        let mut headers = HeaderMap::new();
        for (name, value) in sent {
            let name: HeaderName = name.parse().unwrap();
            headers.append(name, value.parse().unwrap());
        }
        compile(actions).unwrap().apply(&mut headers);
        let mut actual: Vec<(String, String)> = Vec::new();
        for name in headers.keys() {
            let values: Vec<_> = headers
                .get_all(name)
                .iter()
                .map(|v| v.to_str().unwrap())
                .collect();
            actual.push((name.to_string(), values.join(",")));
        }
        actual.sort();
        let expected: Vec<_> = expected
            .iter()
            .map(|(n, v)| ((*n).to_owned(), (*v).to_owned()))
            .collect();
        assert_eq!(actual, expected);
    }

    /// The conformance suite's edits. They are the same for rules and backends, requests and responses, and gRPC
    /// metadata.
    #[test]
    fn headers_are_set_added_and_removed() {
        let set = ["set X-Header-Set: set-overwrites-values"];
        check(&set, &[], &[("x-header-set", "set-overwrites-values")]);
        check(
            &set,
            &[("X-Header-Set", "some-other-value")],
            &[("x-header-set", "set-overwrites-values")],
        );
        check(
            &set,
            &[("x-header-set", "a"), ("x-header-set", "b")],
            &[("x-header-set", "set-overwrites-values")],
        );
        let add = ["add X-Header-Add: add-appends-values"];
        check(&add, &[], &[("x-header-add", "add-appends-values")]);
        check(
            &add,
            &[("X-Header-Add", "some-other-value")],
            &[("x-header-add", "some-other-value,add-appends-values")],
        );
        check(
            &["remove X-Header-Remove"],
            &[("X-Header-Remove", "val")],
            &[],
        );
        check(
            &["remove X-Header-Remove"],
            &[
                ("x-header-remove", "a"),
                ("x-header-remove", "b"),
                ("kept", "c"),
            ],
            &[("kept", "c")],
        );
        let many = [
            "set X-Set-1: s1",
            "set X-Set-2: s2",
            "add X-Add-1: a1",
            "add X-Add-2: a2",
            "add X-Add-3: a3",
            "remove X-Remove-1",
            "remove X-Remove-2",
        ];
        check(
            &many,
            &[
                ("x-set-2", "old"),
                ("x-add-1", "o1"),
                ("x-remove-1", "r"),
                ("x-remove-2", "r"),
                ("another", "val"),
            ],
            &[
                ("another", "val"),
                ("x-add-1", "o1,a1"),
                ("x-add-2", "a2"),
                ("x-add-3", "a3"),
                ("x-set-1", "s1"),
                ("x-set-2", "s2"),
            ],
        );
        check(
            &[
                "set x-LOWER-set: s",
                "add X-mixed-Add: a",
                "remove X-REMOVE",
            ],
            &[
                ("X-Lower-Set", "o"),
                ("x-Mixed-add", "o"),
                ("x-remove", "o"),
            ],
            &[("x-lower-set", "s"), ("x-mixed-add", "o,a")],
        );
    }

    #[test]
    fn a_value_may_be_utf8() {
        let mut headers = HeaderMap::new();
        compile(&["set x-city: Zürich"])
            .unwrap()
            .apply(&mut headers);
        assert_eq!(headers["x-city"].as_bytes(), "Zürich".as_bytes());
    }

    #[test]
    fn first_of_duplicate_names_wins() {
        check(
            &[
                "set a: 1", "set A: 2", "add b: 1", "add B: 2", "remove C", "remove c",
            ],
            &[("c", "")],
            &[("a", "1"), ("b", "1")],
        );
    }

    #[test]
    fn set_cookie_values_stay_on_separate_lines() {
        let mut headers = HeaderMap::new();
        headers.append("set-cookie", "a=1".parse().unwrap());
        compile(&["add set-cookie: b=2"])
            .unwrap()
            .apply(&mut headers);
        assert_eq!(headers.get_all("set-cookie").iter().count(), 2);
    }

    #[test]
    fn protected_and_invalid_headers_are_rejected() {
        let error = |action: &str| compile(&[action]).unwrap_err().to_string();
        for name in [
            "Connection",
            "Content-Length",
            "TE",
            "Trailer",
            "Transfer-Encoding",
            "Upgrade",
            "HTTP2-Settings",
            "Keep-Alive",
            "Proxy-Connection",
        ] {
            let expected = format!(
                "{} is a hop-by-hop or framing header and cannot be modified",
                name.to_lowercase()
            );
            assert_eq!(error(&format!("set {name}: x")), expected);
            assert_eq!(error(&format!("add {name}: x")), expected);
            assert_eq!(error(&format!("remove {name}")), expected);
        }
        assert_eq!(
            error("set :path: /"),
            "\":path\" is not a valid header name"
        );
        assert_eq!(
            error("remove :authority"),
            "\":authority\" is not a valid header name"
        );
        for action in ["set", "add", "remove"] {
            let expected = "x-forwarded-client-cert identifies the client and cannot be modified";
            assert_eq!(
                error(&format!("{action} X-Forwarded-Client-Cert: URI=a")),
                expected
            );
        }
        assert_eq!(
            error("set hOST: evil"),
            "the host header can only be changed with a rewrite"
        );
        assert_eq!(error("set a b: c"), "\"a b\" is not a valid header name");
        assert_eq!(error("remove "), "\"\" is not a valid header name");
        assert_eq!(
            error("set a: b\r\nc"),
            "the value of a contains invalid bytes"
        );
        assert_eq!(error("add a: \0"), "the value of a contains invalid bytes");
    }

    #[test]
    fn one_action_per_header() {
        let error = |actions: &[&str]| compile(actions).unwrap_err().to_string();
        assert_eq!(
            error(&["set a: 1", "add A: 1"]),
            "more than one action on a"
        );
        assert_eq!(
            error(&["set a: 1", "remove A"]),
            "more than one action on a"
        );
        assert_eq!(
            error(&["add a: 1", "remove a"]),
            "more than one action on a"
        );
    }
}
