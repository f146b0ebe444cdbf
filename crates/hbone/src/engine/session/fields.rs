// SPDX-License-Identifier: Apache-2.0
//! Converts field blocks to and from CONNECT requests (RFC 9113 §8.5) and responses, with the validation of §8.1 to
//! §8.3.

use h2::ext::Protocol;
use http::header::{HeaderMap, HeaderName, HeaderValue};
use http::{Method, Request, Response, StatusCode, Uri};

use super::super::hpack::{DecodeStatus, Decoder, Encoder, HpackError};

/// The result of decoding a field block.
pub(in crate::engine) enum DecodedBlock<T> {
    Valid(T),
    /// A stream error (RFC 9113 §8.1.1).
    Malformed,
    /// The header list exceeds our limit.
    TooLong,
}

pub(in crate::engine) fn read_request(
    decoder: &mut Decoder,
    block: &[u8],
    max_list: usize,
) -> Result<DecodedBlock<Request<()>>, HpackError> {
    Fields::read(decoder, block, max_list, Fields::into_request)
}

pub(super) fn read_response(
    decoder: &mut Decoder,
    block: &[u8],
    max_list: usize,
) -> Result<DecodedBlock<Response<()>>, HpackError> {
    Fields::read(decoder, block, max_list, Fields::into_response)
}

/// Decodes and discards a block, to keep the HPACK table in sync.
pub(super) fn skip(decoder: &mut Decoder, block: &[u8]) -> Result<(), HpackError> {
    decoder.decode(block, 0, |_, _| {}).map(|_| ())
}

/// Encodes a CONNECT request.
pub(in crate::engine) fn write_request(request: &Request<()>, out: &mut Vec<u8>) {
    Encoder::field(out, b":method", request.method().as_str().as_bytes());
    if let Some(authority) = request.uri().authority() {
        Encoder::field(out, b":authority", authority.as_str().as_bytes());
    }
    if let Some(protocol) = request.extensions().get::<Protocol>() {
        Encoder::field(out, b":protocol", protocol.as_ref());
        Encoder::field(out, b":scheme", b"https");
        Encoder::field(out, b":path", request.uri().path().as_bytes());
    }
    write_headers(request.headers(), out);
}

pub(super) fn write_response(response: &Response<()>, out: &mut Vec<u8>) {
    Encoder::field(out, b":status", response.status().as_str().as_bytes());
    write_headers(response.headers(), out);
}

fn write_headers(headers: &HeaderMap, out: &mut Vec<u8>) {
    for (name, value) in headers {
        Encoder::field(out, name.as_str().as_bytes(), value.as_bytes());
    }
}

#[derive(Default)]
struct Fields {
    method: Option<Method>,
    authority: Option<String>,
    /// An extended CONNECT has these three (RFC 8441 §4), and a plain one has none of them.
    protocol: Option<String>,
    scheme: Option<String>,
    path: Option<String>,
    status: Option<StatusCode>,
    headers: HeaderMap,
}

impl Fields {
    fn read<T>(
        decoder: &mut Decoder,
        block: &[u8],
        max_list: usize,
        convert: impl FnOnce(Self) -> Result<T, &'static str>,
    ) -> Result<DecodedBlock<T>, HpackError> {
        let mut fields = Self::default();
        let mut error = None;
        let status = decoder.decode(block, max_list, |name, value| {
            if error.is_none() {
                error = fields.add(name, value).err();
            }
        })?;
        Ok(match (status, error) {
            (DecodeStatus::TooLong, _) => DecodedBlock::TooLong,
            (_, Some(_)) => DecodedBlock::Malformed,
            (DecodeStatus::Complete, None) => {
                convert(fields).map_or(DecodedBlock::Malformed, DecodedBlock::Valid)
            }
        })
    }

    fn add(&mut self, name: &[u8], value: &[u8]) -> Result<(), &'static str> {
        // RFC 9113 §8.2.1.
        if value.trim_ascii().len() != value.len() {
            return Err("header value with leading or trailing whitespace");
        }
        if name.starts_with(b":") {
            if !self.headers.is_empty() {
                return Err("pseudo-header after a regular header");
            }
            return self.add_pseudo(name, value);
        }
        let name = HeaderName::from_lowercase(name).map_err(|_| "invalid header name")?;
        let value = HeaderValue::from_bytes(value).map_err(|_| "invalid header value")?;
        let connection_specific = matches!(
            name.as_str(),
            "connection" | "proxy-connection" | "keep-alive" | "transfer-encoding" | "upgrade"
        );
        if connection_specific || name == "te" && value != "trailers" {
            return Err("connection-specific header");
        }
        self.headers
            .try_append(name, value)
            .map_err(|_| "too many headers")?;
        Ok(())
    }

    fn add_pseudo(&mut self, name: &[u8], value: &[u8]) -> Result<(), &'static str> {
        let text =
            || String::from_utf8(value.to_vec()).map_err(|_| "a pseudo-header that is not UTF-8");
        let repeated = match name {
            b":method" => {
                let method = Method::from_bytes(value).map_err(|_| "invalid :method")?;
                self.method.replace(method).is_some()
            }
            b":authority" => self.authority.replace(text()?).is_some(),
            b":protocol" => self.protocol.replace(text()?).is_some(),
            b":scheme" => self.scheme.replace(text()?).is_some(),
            b":path" => self.path.replace(text()?).is_some(),
            b":status" => {
                let status = StatusCode::from_bytes(value).map_err(|_| "invalid :status")?;
                self.status.replace(status).is_some()
            }
            _ => return Err("an unknown pseudo-header"),
        };
        if repeated {
            return Err("duplicate pseudo-header");
        }
        Ok(())
    }

    fn is_extended(&self) -> bool {
        self.protocol.is_some() || self.scheme.is_some() || self.path.is_some()
    }

    fn into_request(self) -> Result<Request<()>, &'static str> {
        let method = self.method.clone().ok_or("a request without method")?;
        if self.status.is_some() {
            return Err("a request with a status");
        }
        if method == Method::CONNECT && self.is_extended() {
            let (Some(protocol), Some(scheme), Some(authority), Some(path)) =
                (self.protocol, self.scheme, self.authority, self.path)
            else {
                return Err("a CONNECT with only some of protocol, scheme, authority and path");
            };
            let uri = Uri::builder()
                .scheme(&*scheme)
                .authority(authority)
                .path_and_query(path)
                .build();
            let request = uri.and_then(|uri| {
                Request::connect(uri)
                    .extension(Protocol::from(&*protocol))
                    .body(())
            });
            let mut request = request.map_err(|_| "invalid URI")?;
            *request.headers_mut() = self.headers;
            return Ok(request);
        }

        let mut request = Request::new(());
        *request.method_mut() = method;
        // An authority that is not a valid URI is treated as missing, so the client gets an error status instead of a
        // reset.
        if let Some(authority) = self.authority
            && let Ok(uri) = Uri::builder().authority(authority).build()
        {
            *request.uri_mut() = uri;
        }
        *request.headers_mut() = self.headers;
        Ok(request)
    }

    fn into_response(self) -> Result<Response<()>, &'static str> {
        if self.method.is_some() || self.authority.is_some() || self.is_extended() {
            return Err("a response with request pseudo-headers");
        }
        let mut response = Response::new(());
        *response.status_mut() = self.status.ok_or("a response without status")?;
        *response.headers_mut() = self.headers;
        Ok(response)
    }
}
