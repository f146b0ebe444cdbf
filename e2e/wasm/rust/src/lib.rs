// SPDX-License-Identifier: Apache-2.0
//! A plugin on the Rust SDK, which uses ABI 0.2.1 and has gRPC callouts.
//!
//! It appends `x-plugins: rust` to each request and response. The request header `x-do: grpc-call CLUSTER` or
//! `x-do: grpc-stream CLUSTER` first calls the method that the request's path names, and responds with what it received.

use std::time::Duration;

use proxy_wasm::traits::{Context, HttpContext};
use proxy_wasm::types::Action;

proxy_wasm::main! {{
    proxy_wasm::set_http_context(|_, _| Box::new(Request::default()));
}}

/// Envoy's `GrpcService` message. It has an authority because the default, the name of an Istio cluster, is not a valid one.
fn grpc_service(cluster: &str) -> String {
    let field = |number: u8, value: &str| {
        String::from_iter([number << 3 | 2, value.len() as u8].map(char::from)) + value
    };
    field(1, &(field(1, cluster) + &field(2, "callout")))
}

#[derive(Default)]
struct Request {
    received: String,
}

impl Request {
    fn record(&mut self, label: &str, value: Option<Vec<u8>>) {
        let value = value.unwrap_or_default();
        self.received += &format!("{label} {}, ", String::from_utf8_lossy(&value));
    }

    fn reply(&self, status: impl std::fmt::Debug) {
        let body = format!("{}status {status:?}", self.received);
        self.send_http_response(200, Vec::new(), Some(body.as_bytes()));
    }
}

impl HttpContext for Request {
    fn on_http_request_headers(&mut self, _: usize, _: bool) -> Action {
        self.add_http_request_header("x-plugins", "rust");
        let Some(command) = self.get_http_request_header("x-do") else {
            return Action::Continue;
        };
        let path = self.get_http_request_header(":path").unwrap_or_default();
        let (service, method) = ("test.Echo", path.trim_start_matches('/'));
        let metadata = vec![("x-from", &b"rust"[..])];
        let started = match command.split_once(' ') {
            Some(("grpc-call", cluster)) => {
                let (message, timeout) = (Some(&b"question"[..]), Duration::from_secs(60));
                self.dispatch_grpc_call(
                    &grpc_service(cluster),
                    service,
                    method,
                    metadata,
                    message,
                    timeout,
                )
            }
            Some(("grpc-stream", cluster)) => self
                .open_grpc_stream(&grpc_service(cluster), service, method, metadata)
                .inspect(|stream| {
                    self.send_grpc_stream_message(*stream, Some(b"first"), false);
                    self.send_grpc_stream_message(*stream, Some(b"second"), true);
                }),
            _ => return Action::Continue,
        };
        if let Err(status) = started {
            self.reply(status);
        }
        Action::Pause
    }

    fn on_http_response_headers(&mut self, _: usize, _: bool) -> Action {
        self.add_http_response_header("x-plugins", "rust");
        Action::Continue
    }
}

impl Context for Request {
    fn on_grpc_call_response(&mut self, _: u32, status: u32, size: usize) {
        if size > 0 {
            self.record("message", self.get_grpc_call_response_body(0, size));
        }
        self.reply(status);
    }

    fn on_grpc_stream_initial_metadata(&mut self, _: u32, _: u32) {
        let value = self.get_grpc_stream_initial_metadata_value("x-seen-x-from");
        self.record("header", value);
    }

    fn on_grpc_stream_message(&mut self, _: u32, size: usize) {
        let message = self.get_grpc_stream_message(0, size);
        self.record("message", message);
    }

    fn on_grpc_stream_trailing_metadata(&mut self, _: u32, _: u32) {
        let value = self.get_grpc_stream_trailing_metadata_value("x-removed");
        self.record("trailer", value);
    }

    fn on_grpc_stream_close(&mut self, _: u32, status: u32) {
        self.reply(status);
    }
}
