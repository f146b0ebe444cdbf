// SPDX-License-Identifier: Apache-2.0
//! Translates gRPC-Web calls to gRPC, and their responses back.
//!
//! A browser cannot read trailers, so they become a last message of the body. In the text encoding, both bodies are base64.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures_util::stream::try_unfold;
use http::header::{ACCEPT, CONTENT_LENGTH, CONTENT_TYPE, TE, TRAILER};
use http::{HeaderMap, HeaderValue, Response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;

use super::response_body::ResponseBody;
use crate::body::{self, AnyBody, RequestBody};

const GRPC: &str = "application/grpc";
const GRPC_WEB: &str = "application/grpc-web";
const GRPC_WEB_TEXT: &str = "application/grpc-web-text";

/// The flag of the message that holds the trailers.
const TRAILERS_FLAG: u8 = 0x80;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Encoding {
    Binary,
    Text,
}

/// What follows `base` in a media type, such as `+proto`.
fn format_of<'a>(value: Option<&'a HeaderValue>, base: &str) -> Option<&'a str> {
    let rest = value?.to_str().ok()?.strip_prefix(base)?;
    (rest.is_empty() || rest.starts_with(['+', ';'])).then_some(rest)
}

/// Makes a gRPC-Web request a gRPC request, and returns the encoding of its response. Leaves any other as it is.
pub(super) fn translate_request(
    headers: &mut HeaderMap,
    body: &mut RequestBody,
) -> Option<Encoding> {
    let content_type = headers.get(CONTENT_TYPE);
    let as_text = format_of(content_type, GRPC_WEB_TEXT);
    let format = as_text.or(format_of(content_type, GRPC_WEB))?;
    let translated = HeaderValue::try_from(format!("{GRPC}{format}")).ok()?;
    if as_text.is_some() {
        body.filter(decode_text);
    }

    headers.insert(CONTENT_TYPE, translated);
    headers.insert(TE, HeaderValue::from_static("trailers"));
    headers.remove(CONTENT_LENGTH);
    Some(match format_of(headers.get(ACCEPT), GRPC_WEB_TEXT) {
        Some(_) => Encoding::Text,
        None => Encoding::Binary,
    })
}

/// A frame may end within a group of four characters, and each message may have its own padding.
fn decode_text(body: RequestBody) -> AnyBody {
    let frames = try_unfold((body, Vec::new()), |(mut body, mut text)| async move {
        while text.len() < 4 {
            match body.frame().await.transpose()? {
                Some(frame) => text.extend(frame.into_data().unwrap_or_default()),
                None if text.is_empty() => return Ok(None),
                None => return Err(body.malformed("the gRPC-Web text is incomplete")),
            }
        }

        let rest = text.split_off(text.len() / 4 * 4);
        let mut decoded = Vec::with_capacity(text.len());
        for group in text.chunks(4) {
            let result = STANDARD.decode_vec(group, &mut decoded);
            result.map_err(|_| body.malformed("the gRPC-Web text is not base64"))?;
        }
        Ok(Some((Frame::data(Bytes::from(decoded)), (body, rest))))
    });
    body::streamed(StreamBody::new(frames))
}

/// Leaves a response that is not gRPC as it is. Clients derive an error from its status.
pub(super) fn translate_response(
    mut response: Response<ResponseBody>,
    encoding: Encoding,
) -> Response<ResponseBody> {
    let base = match encoding {
        Encoding::Binary => GRPC_WEB,
        Encoding::Text => GRPC_WEB_TEXT,
    };
    let headers = response.headers_mut();
    let translated = format_of(headers.get(CONTENT_TYPE), GRPC).and_then(|format| {
        let format = if format.is_empty() { "+proto" } else { format };
        HeaderValue::try_from(format!("{base}{format}")).ok()
    });
    let Some(translated) = translated else {
        return response;
    };
    headers.insert(CONTENT_TYPE, translated);
    headers.remove(CONTENT_LENGTH);
    headers.remove(TRAILER);

    let encode = move |frame: Frame<Bytes>| {
        let data = frame
            .into_data()
            .unwrap_or_else(|frame| trailers_message(&frame.into_trailers().unwrap_or_default()));
        Frame::data(match encoding {
            Encoding::Binary => data,
            Encoding::Text => STANDARD.encode(data).into(),
        })
    };
    response.map(|body| ResponseBody::detached(body::streamed(body.map_frame(encode))))
}

fn trailers_message(trailers: &HeaderMap) -> Bytes {
    let lines = trailers
        .iter()
        .map(|(name, value)| [name.as_ref(), &b":"[..], value.as_bytes(), b"\r\n"].concat());
    let text: Vec<u8> = lines.flatten().collect();
    let length = u32::try_from(text.len()).unwrap_or(u32::MAX);
    [&[TRAILERS_FLAG][..], &length.to_be_bytes(), &text]
        .concat()
        .into()
}
