// SPDX-License-Identifier: Apache-2.0
//! A validating admission webhook that denies every request. The message names the pod that answered.

use std::io;

use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response};
use http_body_util::{BodyExt as _, Full, Limited};
use hyper::body::{Bytes, Incoming};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};

/// A review has up to two objects of 3 MiB each.
const MAX_REVIEW_BYTES: usize = 7 << 20;

#[derive(Deserialize)]
struct AdmissionReview {
    request: AdmissionRequest,
}

#[derive(Deserialize)]
struct AdmissionRequest {
    uid: String,
}

/// Answers one review.
pub(super) async fn serve(
    stream: impl AsyncRead + AsyncWrite + Unpin,
    pod: &str,
) -> io::Result<()> {
    let service = service_fn(|request| deny(request, pod));
    let connection = http1::Builder::new()
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), service);
    connection.await.map_err(io::Error::other)
}

async fn deny(request: Request<Incoming>, pod: &str) -> io::Result<Response<Full<Bytes>>> {
    let body = Limited::new(request.into_body(), MAX_REVIEW_BYTES);
    let body = body.collect().await.map_err(io::Error::other)?;
    let review: AdmissionReview = serde_json::from_slice(&body.to_bytes())?;

    let verdict = json!({
        "apiVersion": "admission.k8s.io/v1", "kind": "AdmissionReview",
        "response": {"uid": review.request.uid, "allowed": false, "status": {"message": format!("denied by {pod}")}},
    });
    let mut response = Response::new(Full::from(verdict.to_string()));
    let json = HeaderValue::from_static("application/json");
    response.headers_mut().insert(CONTENT_TYPE, json);
    Ok(response)
}
