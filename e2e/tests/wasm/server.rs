// SPDX-License-Identifier: Apache-2.0
//! The application behind the plugins. It echoes the body, and reports the rest of the request in `x-seen-` headers.

use std::sync::LazyLock;

use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, Version};
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Frame, Incoming};
use tokio::sync::Barrier;

use crate::wasm::host::{Body, Host, body};

pub(crate) const HTTP1_PORT: u16 = 7000;
pub(crate) const HTTP2_PORT: u16 = 7001;

/// A request for `/hold` waits here twice: to signal to the test that it has arrived, and until the test releases it.
pub(crate) static HOLD: LazyLock<Barrier> = LazyLock::new(|| Barrier::new(2));

pub(crate) fn start(host: &Host) {
    host.serve(HTTP1_PORT, Version::HTTP_11, respond);
    host.serve(HTTP2_PORT, Version::HTTP_2, respond);
}

/// Whether a test or a plugin may have set this header. The others are the proxy's own.
pub(crate) fn is_test_header(name: &HeaderName) -> bool {
    let ignored = ["do", "for", "request-id", "envoy-"];
    let rest = name.as_str().strip_prefix("x-");
    rest.is_some_and(|rest| !ignored.iter().any(|prefix| rest.starts_with(prefix)))
}

pub(crate) async fn respond(request: Request<Incoming>) -> hyper::Result<Response<Body>> {
    let (head, received) = request.into_parts();
    let received = received.collect().await?;
    let path = head.uri.path_and_query().unwrap().as_str();
    if path == "/hold" {
        HOLD.wait().await;
        HOLD.wait().await;
    }
    let mut response = Response::builder().header("x-server", "1");
    if path != "/" {
        response = response.header("x-seen-path", path);
    }
    let fields = head
        .headers
        .iter()
        .chain(received.trailers().into_iter().flatten());
    for (name, value) in fields.filter(|(name, _)| is_test_header(name)) {
        response = response.header(format!("x-seen-{name}"), value);
    }
    let data = received.to_bytes();
    let content_type = head.headers.get("content-type");
    if content_type.is_none_or(|value| value != "application/grpc") {
        return Ok(response.body(Full::new(data).boxed()).unwrap());
    }
    let status = if path.ends_with("/denied") { "7" } else { "0" };
    let trailers = [("grpc-status", status), ("x-removed", "1")].map(|(name, value)| {
        (
            HeaderName::from_static(name),
            HeaderValue::from_static(value),
        )
    });
    let frames = vec![
        Frame::data(data),
        Frame::trailers(HeaderMap::from_iter(trailers)),
    ];
    Ok(response
        .header("content-type", "application/grpc")
        .body(body(frames))
        .unwrap())
}
