// SPDX-License-Identifier: Apache-2.0
//! Fuzzes the authority, baggage, forwarded and traceparent of a CONNECT, and W3C and B3 trace contexts. The first line
//! is the authority; `name: value` lines follow.

use http::{HeaderName, HeaderValue, Method, Request, Uri};

pub(crate) fn run(data: &[u8]) {
    let mut lines = data.split(|byte| *byte == b'\n');
    let mut request = Request::new(());
    *request.method_mut() = Method::CONNECT;
    if let Ok(uri) = Uri::builder()
        .authority(lines.next().unwrap_or_default())
        .build()
    {
        *request.uri_mut() = uri;
    }
    for line in lines {
        let colon = line.iter().position(|byte| *byte == b':');
        let Some((name, value)) = colon.map(|at| (&line[..at], &line[at + 1..])) else {
            continue;
        };
        if let (Ok(name), Ok(value)) =
            (HeaderName::from_bytes(name), HeaderValue::from_bytes(value))
        {
            request.headers_mut().append(name, value);
        }
    }
    hbone::fuzzing::connect_request(&request);
    l7_proxy::telemetry::trace::check_round_trip(request.headers(), false);
    l7_proxy::telemetry::trace::check_round_trip(request.headers(), true);
}
