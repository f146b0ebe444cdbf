// SPDX-License-Identifier: Apache-2.0
//! What the proxy supplies to a VM: streams, properties, callouts and timers.

use std::any::Any;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::abi::{MapType, Status, StreamType};

/// A header from the guest. The name is an HTTP token in any case, after an optional `:`. The value has no control
/// character other than a tab.
pub type Pair<'a> = (&'a [u8], &'a [u8]);

/// Headers of a callout's response, with lower-case names.
pub type Headers = Vec<(Bytes, Bytes)>;

/// Called from any thread when [`Vm::on_queue_ready`](crate::Vm::on_queue_ready) has work. It must not block.
pub type QueueWaker = Arc<dyn Fn() + Send + Sync>;

/// The proxy's side of one VM. Its methods run inside guest callbacks, and must not block.
///
/// `context` is the effective context: [`ROOT_CONTEXT`](crate::ROOT_CONTEXT) or a stream. Arguments have been checked
/// against the guest's memory and the [`Limits`](crate::Limits).
pub trait Host: Any + Send {
    /// Whether a stream context exists.
    fn has_context(&self, context: u32) -> bool;

    /// Visits a map's headers, pseudo-headers first. `BadArgument` if the map is not available.
    fn headers(
        &mut self,
        context: u32,
        map: MapType,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), Status>;

    /// Appends the first value of a header to `value`. The name is in any case, and is not validated. `NotFound` if the
    /// header is absent, `BadArgument` if the map is not available.
    fn header(
        &mut self,
        context: u32,
        map: MapType,
        name: &[u8],
        value: &mut Vec<u8>,
    ) -> Result<(), Status>;

    /// Replaces a whole map.
    fn set_headers(&mut self, context: u32, map: MapType, pairs: &[Pair<'_>])
    -> Result<(), Status>;

    /// Adds a value to a header.
    fn add_header(&mut self, context: u32, map: MapType, pair: Pair<'_>) -> Result<(), Status>;

    /// Replaces all values of a header, or adds it.
    fn replace_header(&mut self, context: u32, map: MapType, pair: Pair<'_>) -> Result<(), Status>;

    /// Removes all values of a header. The name is not validated, and an absent header is no error.
    fn remove_header(&mut self, context: u32, map: MapType, name: &[u8]) -> Result<(), Status>;

    /// The buffered body or data of one direction. `NotFound` if it is not available.
    fn buffer(&mut self, context: u32, stream: StreamType) -> Result<&[u8], Status>;

    /// Replaces a range of [`Self::buffer`]. The range is within the buffer.
    fn set_buffer(
        &mut self,
        context: u32,
        stream: StreamType,
        range: Range<usize>,
        data: &[u8],
    ) -> Result<(), Status>;

    /// Resumes a paused direction.
    fn continue_stream(&mut self, context: u32, stream: StreamType) -> Result<(), Status>;

    /// Resets the HTTP stream or closes the connection.
    fn close_stream(&mut self, context: u32, stream: StreamType) -> Result<(), Status>;

    /// Answers the request in place of the upstream.
    fn send_local_response(
        &mut self,
        context: u32,
        response: LocalResponse<'_>,
    ) -> Result<(), Status>;

    /// Appends a property to `value`, encoded as Envoy does. The VM itself answers `plugin_name`, `plugin_root_id` and
    /// `plugin_vm_id`.
    fn property(&mut self, context: u32, path: &[&str], value: &mut Vec<u8>) -> Result<(), Status>;

    /// Stores a property of the stream. The implementation bounds their total size.
    fn set_property(&mut self, context: u32, path: &[&str], value: &[u8]) -> Result<(), Status>;

    /// Runs a function that the ABI does not define. `NotFound` if there is none of that name.
    fn foreign_function(&mut self, context: u32, call: ForeignCall<'_>) -> Result<(), Status>;

    /// Starts an HTTP callout, which must end with one
    /// [`Vm::on_http_call_response`](crate::Vm::on_http_call_response). `BadArgument` if the cluster is unknown.
    fn http_call(&mut self, id: u32, call: HttpCall<'_>) -> Result<(), Status>;

    /// Starts a gRPC callout, whose results go to [`Vm::on_grpc_event`](crate::Vm::on_grpc_event). It must end with
    /// [`GrpcEvent::Close`] unless it is cancelled. `ParseFailure` if the cluster is unknown.
    fn grpc_call(&mut self, id: u32, call: GrpcCall<'_>) -> Result<(), Status>;

    /// Sends an unframed message on an open gRPC stream. The implementation bounds the bytes that wait to be sent.
    fn grpc_send(&mut self, id: u32, message: &[u8]) -> Result<(), Status>;

    /// Ends the sending side of an open gRPC stream.
    fn grpc_close(&mut self, id: u32);

    /// Abandons a gRPC callout. The VM ignores its further events.
    fn grpc_cancel(&mut self, id: u32);

    /// Sets the period of [`Vm::on_tick`](crate::Vm::on_tick). `None` stops the timer.
    fn set_tick_period(&mut self, period: Option<Duration>);

    /// Called once, when the VM starts.
    fn queue_waker(&self) -> QueueWaker;
}

/// A response that the guest sends in place of the upstream's.
#[derive(Debug, Clone, Copy)]
pub struct LocalResponse<'a> {
    /// From 200 to 599.
    pub status: u16,
    /// The reason for the access log: printable ASCII without spaces.
    pub details: &'a str,
    pub headers: &'a [Pair<'a>],
    pub body: &'a [u8],
    pub grpc_status: Option<u32>,
}

/// A call of a foreign function.
pub struct ForeignCall<'a> {
    pub name: &'a [u8],
    pub arguments: &'a [u8],
    /// Empty, and copied to the guest after a success.
    pub result: &'a mut Vec<u8>,
    pub max_result_bytes: usize,
    /// Charges bytes to the VM's memory budget until the VM ends. Returns whether they fit.
    pub reserve: &'a mut dyn FnMut(usize) -> bool,
}

/// An HTTP request from the guest.
#[derive(Debug, Clone, Copy)]
pub struct HttpCall<'a> {
    pub cluster: &'a str,
    /// Includes `:method`, `:path` and `:authority`.
    pub headers: &'a [Pair<'a>],
    pub body: &'a [u8],
    pub trailers: &'a [Pair<'a>],
    pub timeout: Duration,
}

/// The complete response to an [`HttpCall`].
#[derive(Debug, Clone, Default)]
pub struct HttpCallResponse {
    /// Starts with `:status`.
    pub headers: Headers,
    pub body: Bytes,
    pub trailers: Headers,
}

/// A unary or streaming gRPC call from the guest.
#[derive(Debug, Clone, Copy)]
pub struct GrpcCall<'a> {
    pub cluster: &'a str,
    pub service: &'a str,
    pub method: &'a str,
    pub metadata: &'a [Pair<'a>],
    /// The unframed request and the timeout of a unary call. `None` opens a stream.
    pub unary: Option<(&'a [u8], Duration)>,
}

/// What arrives on a gRPC callout. Unary calls report the same events as streams; the VM shows the guest only their
/// outcome.
#[derive(Debug, Clone)]
pub enum GrpcEvent {
    InitialMetadata(Headers),
    /// One unframed message.
    Message(Bytes),
    TrailingMetadata(Headers),
    Close {
        status: u32,
        message: String,
    },
}
