// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the ext_authz configuration of CUSTOM policies, and HTTP and gRPC check responses.
//!
//! Parts: 0 an authorizer; 1 an HTTP response (a status line, headers, an empty line, the body); 2 a CheckResponse, to
//! which gRPC framing is added; 3 a raw gRPC response body.

use bytes::Bytes;
use http::header::{self, HeaderMap, HeaderName, HeaderValue};
use l7_rules::authz::ext_authz::{Authorizer, CheckResult, ExtAuthzConfig};
use prost::Message as _;

pub(crate) fn run(data: &[u8]) {
    let mut config: Option<ExtAuthzConfig> = None;
    for (kind, part) in crate::input::parts(data).take(16) {
        if kind == 0 {
            let wire = proto::waypoint::Authorizer::decode(part).ok();
            config = wire.and_then(|wire| Authorizer::compile(&wire).config.ok());
            continue;
        }
        let Some(config) = &config else { continue };
        match kind {
            1 => {
                let text = String::from_utf8_lossy(part);
                let (head, body) = text.split_once("\n\n").unwrap_or((&text, ""));
                let mut lines = head.lines();
                let status = lines.next().and_then(|line| line.parse::<u16>().ok());
                let mut headers = HeaderMap::new();
                for line in lines.take(32) {
                    let (name, value) = line.split_once(':').unwrap_or((line, ""));
                    let (name, value) = (name.parse::<HeaderName>(), HeaderValue::from_bytes(value.as_bytes()));
                    if let (Ok(name), Ok(value)) = (name, value) {
                        headers.append(name, value);
                    }
                }
                check_response(
                    config,
                    status.unwrap_or(200),
                    headers,
                    body.to_owned().into(),
                );
            }
            2 => {
                let length = u32::try_from(part.len()).unwrap_or_default();
                let framed = [&[0], &length.to_be_bytes()[..], part].concat();
                check_response(config, 200, HeaderMap::new(), framed.into());
            }
            _ => check_response(config, 200, HeaderMap::new(), part.to_vec().into()),
        }
    }
}

fn check_response(config: &ExtAuthzConfig, status: u16, headers: HeaderMap, body: Bytes) {
    let Ok(response) = http::Response::builder().status(status).body(()) else {
        return;
    };
    let (mut head, ()) = response.into_parts();
    head.headers = headers;
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    match config.decode(&head, body, Some(&trailers)) {
        Ok(CheckResult::Allowed(allowed)) => {
            // An authorizer cannot change a request's host or framing.
            const KEPT: [HeaderName; 3] = [header::HOST, header::CONTENT_LENGTH, header::TE];
            let mut request = HeaderMap::new();
            for name in KEPT {
                request.insert(name, HeaderValue::from_static("kept"));
            }
            allowed.edit_request(&mut request);
            for name in KEPT {
                let lines: Vec<_> = request.get_all(&name).iter().collect();
                assert_eq!(lines, ["kept"], "{name}");
            }
            assert!(!request.contains_key(header::TRANSFER_ENCODING));
            let mut response_headers = HeaderMap::new();
            allowed.edit_response(&mut response_headers);
            assert!(!response_headers.contains_key(header::CONTENT_LENGTH));
        }
        Ok(CheckResult::Denied(denied)) => {
            assert!(!denied.status.is_informational());
            assert!(!denied.headers.contains_key(header::CONTENT_LENGTH));
        }
        Err(error) => _ = error.to_string(),
    }
}
