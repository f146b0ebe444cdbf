// SPDX-License-Identifier: Apache-2.0
//! Response compression, negotiated with `Accept-Encoding` (RFC 9110 §12.5.3).

use std::io::{self, Write as _};

use bytes::Bytes;
use flate2::Compression;
use flate2::write::{GzEncoder, ZlibEncoder};
use http::{HeaderMap, HeaderValue, header};

use super::{AdminBody, AdminResponse};

/// Smaller bodies are not compressed.
const MIN_COMPRESS_BYTES: usize = 1024;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Coding {
    Gzip,
    Deflate,
}

impl Coding {
    fn name(self) -> &'static str {
        match self {
            Self::Gzip => "gzip",
            Self::Deflate => "deflate",
        }
    }

    fn compress(self, body: &[u8]) -> io::Result<Vec<u8>> {
        let out = Vec::with_capacity(body.len() / 8);
        match self {
            Self::Gzip => {
                let mut encoder = GzEncoder::new(out, Compression::fast());
                encoder.write_all(body)?;
                encoder.finish()
            }
            Self::Deflate => {
                let mut encoder = ZlibEncoder::new(out, Compression::fast());
                encoder.write_all(body)?;
                encoder.finish()
            }
        }
    }
}

/// Compresses the response if the request accepts it and the body is large enough.
pub(super) fn compressed(response: AdminResponse, request_headers: &HeaderMap) -> AdminResponse {
    let Some(coding) = negotiate(request_headers) else {
        return response;
    };
    let (mut parts, body) = response.into_parts();
    let body = match body.into_bytes() {
        Ok(bytes) => bytes,
        // Streams are not compressed: the encoder's buffering would delay the lines.
        Err(lines) => return AdminResponse::from_parts(parts, lines),
    };
    if body.len() < MIN_COMPRESS_BYTES || parts.headers.contains_key(header::CONTENT_ENCODING) {
        return AdminResponse::from_parts(parts, AdminBody::from(body));
    }
    let Ok(encoded) = coding.compress(&body) else {
        return AdminResponse::from_parts(parts, AdminBody::from(body));
    };
    let headers = &mut parts.headers;
    headers.insert(
        header::CONTENT_ENCODING,
        HeaderValue::from_static(coding.name()),
    );
    headers.insert(header::VARY, HeaderValue::from_static("accept-encoding"));
    AdminResponse::from_parts(parts, AdminBody::from(Bytes::from(encoded)))
}

/// The supported coding with the highest q-value; gzip on a tie.
fn negotiate(request_headers: &HeaderMap) -> Option<Coding> {
    let mut weights: [Option<f32>; 2] = [None; 2];
    let mut wildcard = None;
    let values = request_headers.get_all(header::ACCEPT_ENCODING).iter();
    let values = values.filter_map(|value| value.to_str().ok());
    for item in values.flat_map(|value| value.split(',')) {
        let (name, parameters) = item.split_once(';').unwrap_or((item, ""));
        let weight = match parameters.trim().strip_prefix("q=") {
            Some(weight) => weight.trim().parse().unwrap_or(0.0),
            None => 1.0,
        };
        match name.trim().to_ascii_lowercase().as_str() {
            "gzip" | "x-gzip" => weights[0] = Some(weight),
            "deflate" => weights[1] = Some(weight),
            "*" => wildcard = Some(weight),
            _ => {}
        }
    }
    let weight = |coding: Coding| {
        let explicit = weights[usize::from(coding == Coding::Deflate)];
        explicit.or(wildcard).unwrap_or(0.0)
    };
    let best = match weight(Coding::Deflate) > weight(Coding::Gzip) {
        true => Coding::Deflate,
        false => Coding::Gzip,
    };
    (weight(best) > 0.0).then_some(best)
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use flate2::read::{GzDecoder, ZlibDecoder};
    use http::StatusCode;

    use super::super::text;
    use super::*;

    fn accept_encoding(accept: &str) -> HeaderMap {
        let mut headers = HeaderMap::new();
        headers.insert(header::ACCEPT_ENCODING, accept.parse().unwrap());
        headers
    }

    #[test]
    fn coding_with_the_highest_q_value_is_chosen() {
        for (accept, expected) in [
            ("gzip", Some(Coding::Gzip)),
            ("GZIP;q=0.5", Some(Coding::Gzip)),
            ("deflate, gzip", Some(Coding::Gzip)),
            ("gzip;q=0.2, deflate;q=0.9", Some(Coding::Deflate)),
            ("zstd, br", None),
            ("gzip;q=0", None),
            ("*", Some(Coding::Gzip)),
            ("gzip;q=0, *", Some(Coding::Deflate)),
            ("identity", None),
            ("gzip;q=much", None),
        ] {
            assert_eq!(negotiate(&accept_encoding(accept)), expected, "{accept}");
        }
        assert_eq!(negotiate(&HeaderMap::new()), None);
    }

    #[test]
    fn compressed_body_round_trips() {
        let body = "a line like many others\n".repeat(200);
        for accept in ["gzip", "deflate"] {
            let response = text(StatusCode::OK, body.clone());
            let response = compressed(response, &accept_encoding(accept));
            assert_eq!(response.headers()[header::CONTENT_ENCODING], accept);
            let bytes = response.into_body().into_bytes().unwrap();
            assert!(bytes.len() < body.len() / 10);
            let mut decoded = String::new();
            match accept {
                "gzip" => GzDecoder::new(&*bytes)
                    .read_to_string(&mut decoded)
                    .unwrap(),
                _ => ZlibDecoder::new(&*bytes)
                    .read_to_string(&mut decoded)
                    .unwrap(),
            };
            assert_eq!(decoded, body);
        }
    }

    #[test]
    fn small_response_is_not_compressed() {
        let response = compressed(text(StatusCode::OK, "ready\n"), &accept_encoding("gzip"));
        assert!(!response.headers().contains_key(header::CONTENT_ENCODING));
        let bytes = response.into_body().into_bytes().unwrap();
        assert_eq!(&*bytes, b"ready\n");
    }
}
