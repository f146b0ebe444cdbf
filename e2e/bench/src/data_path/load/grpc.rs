// SPDX-License-Identifier: Apache-2.0
//! A gRPC server over cleartext HTTP/2. It sends fixed messages, so that decoding does not distort a measurement.

use h2::RecvStream;
use h2::server::SendResponse;
use http::{HeaderMap, HeaderValue, Request, Response, header};
use hyper::body::Bytes;
use tokio::net::TcpStream;

pub(crate) const UNARY: &str = "/bench.Echo/Unary";
pub(crate) const STREAM: &str = "/bench.Echo/Stream";
pub(crate) const STREAM_MESSAGES: usize = 100;

/// A message of 100 bytes after its prefix.
pub(crate) fn message() -> Bytes {
    static FRAMED: [u8; 105] = {
        let mut framed = [0; 105];
        framed[4] = 100;
        framed
    };
    Bytes::from_static(&FRAMED)
}

pub(super) async fn serve(socket: TcpStream) -> Result<(), h2::Error> {
    let mut connection = h2::server::handshake(socket).await?;
    while let Some(call) = connection.accept().await {
        let (request, response) = call?;
        tokio::task::spawn_local(respond(request, response));
    }
    Ok(())
}

async fn respond(
    request: Request<RecvStream>,
    mut response: SendResponse<Bytes>,
) -> Result<(), h2::Error> {
    let messages = match request.uri().path() {
        STREAM => STREAM_MESSAGES,
        _ => 1,
    };
    let mut body = request.into_body();
    while let Some(data) = body.data().await {
        body.flow_control().release_capacity(data?.len())?;
    }

    let mut head = Response::new(());
    let content_type = HeaderValue::from_static("application/grpc");
    head.headers_mut()
        .insert(header::CONTENT_TYPE, content_type);
    let mut stream = response.send_response(head, false)?;
    for _ in 0..messages {
        stream.send_data(message(), false)?;
    }

    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", HeaderValue::from_static("0"));
    stream.send_trailers(trailers)
}
