// SPDX-License-Identifier: Apache-2.0
//! The proxy's side of a test VM: one stream, and a record of what the guest asked for.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use wasm::{
    GrpcCall, Host, HttpCall, LocalResponse, MapType, Pair, QueueWaker, Status, StreamType,
};

/// The ID of the only stream. It has request headers and a request body.
pub(crate) const STREAM: u32 = 2;

type Map = Vec<(Vec<u8>, Vec<u8>)>;

#[derive(Default)]
pub(crate) struct Proxy {
    pub(crate) headers: Map,
    pub(crate) body: Vec<u8>,
    /// The guest's callbacks and its calls with an effect, in order.
    pub(crate) events: Vec<String>,
    /// The outcome of each call of a script: the status, then a nonzero number, then any bytes.
    pub(crate) results: Vec<String>,
    pub(crate) wakes: Arc<AtomicUsize>,
    /// Runs inside the guest's calls that control a stream or a callout.
    pub(crate) on_event: Option<Box<dyn Fn() + Send>>,
}

impl Proxy {
    fn record(&mut self, event: String) -> Result<(), Status> {
        self.events.push(event);
        self.on_event.iter().for_each(|hook| hook());
        Ok(())
    }

    fn map(&mut self, context: u32, map: MapType) -> Result<&mut Map, Status> {
        match (context, map) {
            (STREAM, MapType::RequestHeaders) => Ok(&mut self.headers),
            _ => Err(Status::BadArgument),
        }
    }
}

fn show(pairs: &[Pair<'_>]) -> String {
    let pairs = pairs
        .iter()
        .map(|(name, value)| format!("{}={}", name.escape_ascii(), value.escape_ascii()));
    format!("{{{}}}", pairs.collect::<Vec<_>>().join(","))
}

impl Host for Proxy {
    fn has_context(&self, context: u32) -> bool {
        context == STREAM
    }

    fn headers(
        &mut self,
        context: u32,
        map: MapType,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), Status> {
        let headers = self.map(context, map)?;
        headers.iter().for_each(|(name, value)| visit(name, value));
        Ok(())
    }

    fn header(
        &mut self,
        context: u32,
        map: MapType,
        name: &[u8],
        value: &mut Vec<u8>,
    ) -> Result<(), Status> {
        let found = self.map(context, map)?.iter().find(|pair| pair.0 == name);
        value.extend(&found.ok_or(Status::NotFound)?.1);
        Ok(())
    }

    fn set_headers(
        &mut self,
        context: u32,
        map: MapType,
        pairs: &[Pair<'_>],
    ) -> Result<(), Status> {
        self.map(context, map)?.clear();
        pairs
            .iter()
            .try_for_each(|pair| self.add_header(context, map, *pair))
    }

    fn add_header(&mut self, context: u32, map: MapType, pair: Pair<'_>) -> Result<(), Status> {
        self.map(context, map)?.push((pair.0.into(), pair.1.into()));
        Ok(())
    }

    fn replace_header(&mut self, context: u32, map: MapType, pair: Pair<'_>) -> Result<(), Status> {
        self.remove_header(context, map, pair.0)?;
        self.add_header(context, map, pair)
    }

    fn remove_header(&mut self, context: u32, map: MapType, name: &[u8]) -> Result<(), Status> {
        self.map(context, map)?.retain(|pair| pair.0 != name);
        Ok(())
    }

    fn buffer(&mut self, context: u32, stream: StreamType) -> Result<&[u8], Status> {
        match (context, stream) {
            (STREAM, StreamType::Request) => Ok(&self.body),
            _ => Err(Status::NotFound),
        }
    }

    fn set_buffer(
        &mut self,
        _: u32,
        _: StreamType,
        range: Range<usize>,
        data: &[u8],
    ) -> Result<(), Status> {
        self.body.splice(range, data.iter().copied());
        Ok(())
    }

    fn continue_stream(&mut self, context: u32, stream: StreamType) -> Result<(), Status> {
        self.record(format!("continue {context} {stream:?}"))
    }

    fn close_stream(&mut self, context: u32, stream: StreamType) -> Result<(), Status> {
        self.record(format!("close {context} {stream:?}"))
    }

    fn send_local_response(&mut self, _: u32, response: LocalResponse<'_>) -> Result<(), Status> {
        let LocalResponse {
            status,
            details,
            grpc_status,
            ..
        } = response;
        let (headers, body) = (show(response.headers), response.body.escape_ascii());
        self.record(format!(
            "respond {status} '{details}' {headers} '{body}' {grpc_status:?}"
        ))
    }

    fn property(&mut self, context: u32, path: &[&str], value: &mut Vec<u8>) -> Result<(), Status> {
        value.extend(format!("{context}:{}", path.join(".")).bytes());
        Ok(())
    }

    /// Guests also report through this function: see `script`.
    fn set_property(&mut self, context: u32, path: &[&str], value: &[u8]) -> Result<(), Status> {
        let words = value.as_chunks().0.iter().copied().map(u32::from_le_bytes);
        let words: Vec<_> = words.collect();
        match path {
            ["status"] => match u64::from(words[0]) | u64::from(words[1]) << 32 {
                0 => self.results.push(words[2].to_string()),
                number => self.results.push(format!("{} #{number}", words[2])),
            },
            ["bytes"] if value.is_empty() => {}
            ["bytes"] => *self.results.last_mut().unwrap() += &format!(" {}", value.escape_ascii()),
            ["callback", name] => self.events.push(format!("{name}{words:?}")),
            _ => self
                .events
                .push(format!("set {context} {path:?} {}", value.escape_ascii())),
        }
        Ok(())
    }

    fn foreign_function(&mut self, _: u32, call: wasm::ForeignCall<'_>) -> Result<(), Status> {
        if call.name != b"echo" {
            return Err(Status::NotFound);
        }
        call.result.extend_from_slice(call.arguments);
        Ok(())
    }

    fn http_call(&mut self, id: u32, call: HttpCall<'_>) -> Result<(), Status> {
        if call.cluster != "known" {
            return Err(Status::BadArgument);
        }
        let (headers, trailers) = (show(call.headers), show(call.trailers));
        let (body, timeout) = (call.body.escape_ascii(), call.timeout);
        self.record(format!(
            "http {id} {headers} '{body}' {trailers} {timeout:?}"
        ))
    }

    fn grpc_call(&mut self, id: u32, call: GrpcCall<'_>) -> Result<(), Status> {
        let GrpcCall {
            cluster,
            service,
            method,
            ..
        } = call;
        let unary = call
            .unary
            .map_or("stream".to_owned(), |(message, timeout)| {
                format!("'{}' {timeout:?}", message.escape_ascii())
            });
        let metadata = show(call.metadata);
        self.record(format!(
            "grpc {id} {cluster} {service}/{method} {metadata} {unary}"
        ))
    }

    fn grpc_send(&mut self, id: u32, message: &[u8]) -> Result<(), Status> {
        self.record(format!("send {id} {}", message.escape_ascii()))
    }

    fn grpc_close(&mut self, id: u32) {
        self.events.push(format!("half-close {id}"));
    }

    fn grpc_cancel(&mut self, id: u32) {
        self.events.push(format!("cancel {id}"));
    }

    fn set_tick_period(&mut self, period: Option<Duration>) {
        self.events.push(format!("period {period:?}"));
    }

    fn queue_waker(&self) -> QueueWaker {
        let wakes = Arc::clone(&self.wakes);
        Arc::new(move || {
            wakes.fetch_add(1, Ordering::Relaxed);
        })
    }
}
