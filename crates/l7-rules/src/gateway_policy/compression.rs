// SPDX-License-Identifier: Apache-2.0
//! Decides whether a response is compressed, and with which content coding (RFC 9110 §8.4, §12.5.3).

use http::StatusCode;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use proto::waypoint as wire;
pub use proto::waypoint::compression::Encoding;

/// Their clients act on each message as it arrives, and gRPC has a compression of its own.
const NEVER_COMPRESSED: [&str; 2] = ["text/event-stream", "application/grpc"];

/// A compiled [`wire::Compression`].
#[derive(Debug, PartialEq)]
pub struct Compression {
    /// The preferred one first.
    encodings: Box<[Encoding]>,
    min_bytes: u64,
    content_types: Box<[String]>,
}

impl Compression {
    pub(super) fn compile(compression: &wire::Compression) -> Self {
        Self {
            encodings: compression.encodings().collect(),
            min_bytes: compression.min_bytes,
            content_types: compression.content_types.as_slice().into(),
        }
    }

    /// The coding with the client's highest weight. Among equal ones, the policy's order decides.
    pub fn negotiate(&self, request: &HeaderMap) -> Option<Encoding> {
        let weight = |encoding: Encoding| {
            let weight_of = |name: &str| {
                let mut accepted = items(request, header::ACCEPT_ENCODING).map(weighted);
                accepted.find(|(coding, _)| coding.eq_ignore_ascii_case(name))
            };
            let found = weight_of(token(encoding)).or_else(|| weight_of("*"));
            found.map_or(0.0, |(_, weight)| weight)
        };

        let mut best = (None, 0.0);
        for &encoding in &self.encodings {
            let weight = weight(encoding);
            if weight > best.1 {
                best = (Some(encoding), weight);
            }
        }
        best.0
    }

    /// Whether a client that accepts a coding gets this response compressed.
    pub fn applies_to(&self, status: StatusCode, response: &HeaderMap) -> bool {
        let text = |name| response.get(name).and_then(|value| value.to_str().ok());
        let has_whole_body = !matches!(status.as_u16(), ..200 | 204..=206 | 304);
        let length = text(header::CONTENT_LENGTH).and_then(|length| length.parse::<u64>().ok());
        let mut directives = items(response, header::CACHE_CONTROL);

        has_whole_body
            && !self.encodings.is_empty()
            && !response.contains_key(header::CONTENT_ENCODING)
            && length.is_none_or(|length| length >= self.min_bytes.max(1))
            && !directives.any(|directive| directive.eq_ignore_ascii_case("no-transform"))
            && text(header::CONTENT_TYPE).is_some_and(|value| self.has_type(value))
    }

    fn has_type(&self, content_type: &str) -> bool {
        let media_type = content_type.split(';').next().unwrap_or_default();
        let media_type = media_type.trim().to_ascii_lowercase();
        let matches = |listed: &String| match listed.strip_suffix('*') {
            Some(prefix) => media_type.starts_with(prefix),
            None => *listed == media_type,
        };
        !NEVER_COMPRESSED
            .iter()
            .any(|prefix| media_type.starts_with(prefix))
            && self.content_types.iter().any(matches)
    }

    /// Edits the headers of a response that it applies to. A cache must know that other clients get another coding.
    pub fn edit_headers(encoding: Option<Encoding>, response: &mut HeaderMap) {
        let is_listed = |name: &str| name == "*" || name.eq_ignore_ascii_case("accept-encoding");
        if !items(response, header::VARY).any(is_listed) {
            // If the header map is full, so is the response's.
            let _ = response.try_append(header::VARY, HeaderValue::from_static("Accept-Encoding"));
        }
        let Some(encoding) = encoding else {
            return;
        };

        // These describe the backend's bytes.
        for name in [
            "content-length",
            "accept-ranges",
            "content-md5",
            "content-digest",
            "repr-digest",
        ] {
            response.remove(name);
        }
        response.insert(
            header::CONTENT_ENCODING,
            HeaderValue::from_static(token(encoding)),
        );
        if let Some(tag) = response.get_mut(header::ETAG)
            && !tag.as_bytes().starts_with(b"W/")
            && let Ok(weak) = HeaderValue::from_bytes(&[b"W/", tag.as_bytes()].concat())
        {
            *tag = weak;
        }
    }
}

fn token(encoding: Encoding) -> &'static str {
    match encoding {
        Encoding::Gzip => "gzip",
        Encoding::Brotli => "br",
    }
}

/// The items of a list header.
fn items(headers: &HeaderMap, name: HeaderName) -> impl Iterator<Item = &str> {
    let lines = headers
        .get_all(name)
        .into_iter()
        .filter_map(|value| value.to_str().ok());
    lines.flat_map(|line| line.split(',')).map(str::trim)
}

/// A coding and its weight. An unreadable weight refuses the coding.
fn weighted(item: &str) -> (&str, f32) {
    let Some((coding, parameter)) = item.split_once(';') else {
        return (item, 1.0);
    };
    let weight = parameter
        .trim()
        .strip_prefix(['q', 'Q'])
        .and_then(|rest| rest.strip_prefix('='));
    (
        coding.trim(),
        weight.and_then(|text| text.parse().ok()).unwrap_or(0.0),
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn compression() -> Compression {
        Compression::compile(&wire::Compression {
            encodings: vec![Encoding::Brotli.into(), Encoding::Gzip.into()],
            min_bytes: 100,
            content_types: vec![
                "text/*".into(),
                "application/*".into(),
                "image/svg+xml".into(),
            ],
        })
    }

    /// From lines of `name: value`.
    fn headers(text: &str) -> HeaderMap {
        let pairs = text.lines().filter_map(|line| line.split_once(": "));
        pairs
            .map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn the_clients_weights_come_before_the_policys_order() {
        use Encoding::{Brotli, Gzip};
        for (accepted, expected) in [
            ("gzip, deflate, br", Some(Brotli)),
            ("GZIP", Some(Gzip)),
            ("br;q=0.5, gzip", Some(Gzip)),
            ("br ; q=0, *", Some(Gzip)),
            ("gzip;q=0", None),
            ("gzip;q=high", None),
            ("identity", None),
            ("", None),
        ] {
            let request = headers(&format!("accept-encoding: {accepted}"));
            assert_eq!(compression().negotiate(&request), expected, "{accepted}");
        }
    }

    #[test]
    fn streams_ranges_and_encoded_or_small_bodies_stay_as_they_are() {
        for (status, response, expected) in [
            (200, "content-type: Text/HTML; charset=utf-8", true),
            (
                404,
                "content-type: image/svg+xml\ncontent-length: 100",
                true,
            ),
            (200, "content-type: image/png", false),
            (200, "", false),
            (200, "content-type: text/event-stream", false),
            (200, "content-type: application/grpc-web+proto", false),
            (200, "content-type: text/html\ncontent-length: 99", false),
            (
                200,
                "content-type: text/html\ncontent-encoding: gzip",
                false,
            ),
            (
                200,
                "content-type: text/html\ncache-control: public, no-transform",
                false,
            ),
            (206, "content-type: text/html", false),
            (304, "content-type: text/html", false),
        ] {
            let status = StatusCode::from_u16(status).unwrap();
            assert_eq!(
                compression().applies_to(status, &headers(response)),
                expected,
                "{status} {response}"
            );
        }
    }

    #[test]
    fn a_compressed_response_has_a_weak_tag_and_no_length() {
        let mut response =
            headers("etag: \"1\"\ncontent-length: 500\naccept-ranges: bytes\nvary: Origin");
        Compression::edit_headers(Some(Encoding::Gzip), &mut response);
        let expected = "etag: W/\"1\"\nvary: Origin\nvary: Accept-Encoding\ncontent-encoding: gzip";
        assert_eq!(response, headers(expected));
    }
}
