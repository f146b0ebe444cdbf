// SPDX-License-Identifier: Apache-2.0
//! The host functions that act on streams, callouts and timers.
//!
//! A guest may read a stream's headers at any time. It may edit headers, data and trailers only while it holds them.

use std::ops::Range;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use foldhash::HashMap;
use http::StatusCode;
use l7_rules::attributes::Source;
use l7_rules::plugin::PluginKind;
use ops::workers::WorkerId;
use parking_lot::MutexGuard;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use wasm::{
    ForeignCall, GrpcCall, HttpCall, LocalResponse, MapType, Pair, QueueWaker, Status, StreamType,
};

use super::Environment;
use super::callout::{Callouts, Event};
use super::exchange::{Direction, Exchange, Flow, Interrupt, PluginReply, SharedExchange, Stage};
use super::foreign::ForeignFunctions;
use super::head::Head;
use super::properties::{RootSource, StreamSource};
use super::status::UnknownRequests;
use crate::failure::PluginFault;

/// The names and values that guests may store in one stream.
const MAX_PROPERTY_BYTES: usize = 64 << 10;

/// The results of callouts that wait for the guest.
const CALLOUT_QUEUE_EVENTS: usize = 16;

pub(super) struct ProxyHost {
    environment: Weak<dyn Environment>,
    /// The exchange and the slot of each context.
    streams: HashMap<u32, (SharedExchange, usize)>,
    /// The buffer that the guest is reading.
    lent: Bytes,
    pub(super) callouts: Callouts,
    foreign: ForeignFunctions,
    /// Empty. Each stream gets a reservation in the same budget.
    memory: wasm::Reservation,
    unknown: UnknownRequests,
    tick_period: watch::Sender<Option<Duration>>,
    queue_ready: Arc<Notify>,
}

/// What happens to a VM outside its streams.
pub(super) struct HostEvents {
    pub(super) callouts: mpsc::Receiver<(u32, Event)>,
    pub(super) tick_period: watch::Receiver<Option<Duration>>,
    pub(super) queue_ready: Arc<Notify>,
}

impl HostEvents {
    pub(super) fn next_tick(&mut self) -> Option<Instant> {
        Some(Instant::now() + (*self.tick_period.borrow_and_update())?)
    }
}

impl ProxyHost {
    pub(super) fn new(
        plugin: &wasm::Plugin,
        environment: Weak<dyn Environment>,
        worker: WorkerId,
        unknown: UnknownRequests,
    ) -> (Self, HostEvents) {
        let (results, callouts) = mpsc::channel(CALLOUT_QUEUE_EVENTS);
        let host = Self {
            callouts: Callouts::new(plugin, environment.clone(), worker, results),
            environment,
            streams: HashMap::default(),
            lent: Bytes::new(),
            foreign: ForeignFunctions::new(plugin),
            unknown,
            memory: plugin.reservation(),
            tick_period: watch::Sender::new(None),
            queue_ready: Arc::default(),
        };
        let events = HostEvents {
            callouts,
            tick_period: host.tick_period.subscribe(),
            queue_ready: Arc::clone(&host.queue_ready),
        };
        (host, events)
    }

    pub(super) fn add_stream(&mut self, id: u32, exchange: SharedExchange, slot: usize) {
        exchange.lock().slots[slot].memory = self.memory.sibling();
        self.streams.insert(id, (exchange, slot));
    }

    pub(super) fn remove_stream(&mut self, id: u32) {
        self.streams.remove(&id);
    }

    pub(super) fn streams(&self) -> impl Iterator<Item = &(SharedExchange, usize)> {
        self.streams.values()
    }

    pub(super) fn end_callback(&mut self) {
        self.lent = Bytes::new();
    }

    fn stream(&self, context: u32) -> Option<(MutexGuard<'_, Exchange>, usize)> {
        let (exchange, slot) = self.streams.get(&context)?;
        Some((exchange.lock(), *slot))
    }

    /// Like [`Self::stream`], unless the stream already goes on without this plugin.
    fn active_stream(&self, context: u32) -> Option<(MutexGuard<'_, Exchange>, usize)> {
        let stream = self.stream(context);
        stream.filter(|(exchange, slot)| {
            !exchange.slots[*slot].is_bypassed && !exchange.slots[*slot].is_logged
        })
    }

    /// What a plugin has set for the stream.
    fn stored_property(&self, context: u32, path: &[&str]) -> Option<Vec<u8>> {
        let (exchange, slot) = self.stream(context)?;
        let name = path.join("\0");
        let visible = exchange
            .properties
            .visible_to(exchange.slots[slot].foreign_namespace());
        let (_, value) = visible.iter().find(|(other, _)| **other == name)?;
        Some(value.to_vec())
    }

    fn read_map<T>(
        &self,
        context: u32,
        map: MapType,
        read: impl FnOnce(&Head) -> Result<T, Status>,
    ) -> Result<T, Status> {
        let (mut exchange, slot) = self.stream(context).ok_or(Status::BadArgument)?;
        let is_finished = exchange.slots[slot].is_logged;
        match head(&mut exchange, slot, map) {
            Some(head) => read(head),
            // `proxy_on_log` may ask for maps that the stream never had.
            None if is_finished => read(&Head::default()),
            None => Err(Status::BadArgument),
        }
    }

    fn edit_map(
        &self,
        context: u32,
        map: MapType,
        added: &[Pair<'_>],
        edit: impl FnOnce(&mut Head) -> Result<(), Status>,
    ) -> Result<(), Status> {
        let (mut exchange, slot) = self.active_stream(context).ok_or(Status::BadArgument)?;
        let (direction, stage) = locate(map);
        if exchange.flow(slot, direction).stage != Some(stage) {
            return Err(Status::BadArgument);
        }
        exchange.charge(slot, size_of_pairs(added))?;
        exchange.last_editor = Some(slot);
        edit(head(&mut exchange, slot, map).ok_or(Status::BadArgument)?)
    }

    fn with_data<T>(
        &self,
        context: u32,
        stream: StreamType,
        apply: impl FnOnce(&mut Flow) -> T,
    ) -> Result<T, Status> {
        let (mut exchange, slot) = self.active_stream(context).ok_or(Status::NotFound)?;
        let direction = Direction::from(stream);
        let is_own_kind = direction.stream_type(exchange.kind) == stream;
        let flow = exchange.flow(slot, direction);
        match flow.stage {
            Some(Stage::Data | Stage::Trailers) if is_own_kind => Ok(apply(flow)),
            _ => Err(Status::NotFound),
        }
    }
}

/// Calls `read` with the attributes of a stream, or of the root context.
fn with_attributes<T>(
    environment: &Weak<dyn Environment>,
    stream: Option<&(SharedExchange, usize)>,
    read: impl FnOnce(&dyn Source) -> Result<T, Status>,
) -> Result<T, Status> {
    match stream {
        Some((exchange, slot)) => read(&StreamSource::new(&exchange.lock(), *slot)),
        None => read(&RootSource {
            node: environment.upgrade().ok_or(Status::NotFound)?.node(),
        }),
    }
}

fn size_of_pairs(pairs: &[Pair<'_>]) -> usize {
    /// About what a map needs for an entry.
    const ENTRY_BYTES: usize = 128;
    pairs
        .iter()
        .map(|(name, value)| name.len() + value.len() + ENTRY_BYTES)
        .sum()
}

fn locate(map: MapType) -> (Direction, Stage) {
    match map {
        MapType::RequestHeaders => (Direction::Request, Stage::Headers),
        MapType::RequestTrailers => (Direction::Request, Stage::Trailers),
        MapType::ResponseHeaders => (Direction::Response, Stage::Headers),
        MapType::ResponseTrailers => (Direction::Response, Stage::Trailers),
    }
}

fn head(exchange: &mut Exchange, slot: usize, map: MapType) -> Option<&mut Head> {
    match locate(map) {
        (direction, Stage::Headers) => exchange.heads[direction as usize].as_mut(),
        (direction, _) => exchange.flow(slot, direction).trailers.as_deref_mut(),
    }
}

impl wasm::Host for ProxyHost {
    fn has_context(&self, context: u32) -> bool {
        self.streams.contains_key(&context)
    }

    fn headers(
        &mut self,
        context: u32,
        map: MapType,
        visit: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), Status> {
        self.read_map(context, map, |head| {
            head.iter().for_each(|(name, value)| visit(name, value));
            Ok(())
        })
    }

    fn header(
        &mut self,
        context: u32,
        map: MapType,
        name: &[u8],
        value: &mut Vec<u8>,
    ) -> Result<(), Status> {
        self.read_map(context, map, |head| {
            value.extend_from_slice(head.get(name).ok_or(Status::NotFound)?);
            Ok(())
        })
    }

    fn set_headers(
        &mut self,
        context: u32,
        map: MapType,
        pairs: &[Pair<'_>],
    ) -> Result<(), Status> {
        self.edit_map(context, map, pairs, |head| {
            *head = Head::from_pairs(pairs)?;
            Ok(())
        })
    }

    fn add_header(&mut self, context: u32, map: MapType, pair: Pair<'_>) -> Result<(), Status> {
        self.edit_map(context, map, &[pair], |head| head.add(pair))
    }

    fn replace_header(&mut self, context: u32, map: MapType, pair: Pair<'_>) -> Result<(), Status> {
        self.edit_map(context, map, &[pair], |head| head.replace(pair))
    }

    fn remove_header(&mut self, context: u32, map: MapType, name: &[u8]) -> Result<(), Status> {
        self.edit_map(context, map, &[], |head| {
            head.remove(name);
            Ok(())
        })
    }

    fn buffer(&mut self, context: u32, stream: StreamType) -> Result<&[u8], Status> {
        self.lent = self.with_data(context, stream, |flow| flow.buffer.clone())?;
        Ok(&self.lent)
    }

    fn set_buffer(
        &mut self,
        context: u32,
        stream: StreamType,
        range: Range<usize>,
        data: &[u8],
    ) -> Result<(), Status> {
        self.lent = Bytes::new();
        self.with_data(context, stream, |flow| flow.splice(range, data))?;
        if let Some((mut exchange, slot)) = self.stream(context) {
            exchange.last_editor = Some(slot);
            exchange.charge_buffer(slot, stream.into())?;
        }
        Ok(())
    }

    // As in Envoy, this and the next two functions succeed and do nothing in the root context.
    fn continue_stream(&mut self, context: u32, stream: StreamType) -> Result<(), Status> {
        if let Some((mut exchange, slot)) = self.active_stream(context) {
            exchange.resume(slot, stream.into());
        }
        Ok(())
    }

    fn close_stream(&mut self, context: u32, _stream: StreamType) -> Result<(), Status> {
        if let Some((mut exchange, slot)) = self.active_stream(context) {
            exchange.abort(slot, PluginFault::Closed, "wasm_close_stream".into());
        }
        Ok(())
    }

    fn send_local_response(
        &mut self,
        context: u32,
        response: LocalResponse<'_>,
    ) -> Result<(), Status> {
        let stream = self.active_stream(context);
        let Some((mut exchange, slot)) =
            stream.filter(|(exchange, _)| exchange.kind == PluginKind::Http)
        else {
            return Ok(());
        };
        exchange.charge(slot, response.body.len() + size_of_pairs(response.headers))?;
        let (status, details) = (response.status, response.details);
        let grpc_status = response.grpc_status.filter(|status| *status <= 16);
        let reply = PluginReply {
            plugin: Arc::clone(&exchange.slots[slot].plugin),
            status: StatusCode::from_u16(status).map_err(|_| Status::BadArgument)?,
            headers: Head::from_pairs(response.headers)?.headers,
            body: exchange.slots[slot]
                .memory
                .attach(response.body.len(), Bytes::copy_from_slice(response.body)),
            grpc_status: grpc_status.map(|status| status as u8),
            reason: format!("{status} {details}").trim_end().into(),
        };
        exchange.interrupt(Interrupt::Reply(Box::new(reply)));
        Ok(())
    }

    fn property(&mut self, context: u32, path: &[&str], value: &mut Vec<u8>) -> Result<(), Status> {
        let found = match attributes::resolve(path) {
            Some((definition, keys)) => {
                let get = |source: &dyn Source| {
                    source
                        .get(definition.attribute, keys)
                        .ok_or(Status::NotFound)
                };
                let found = with_attributes(&self.environment, self.streams.get(&context), get);
                Some(found?.encode())
            }
            None => {
                let stored = self.stored_property(context, path);
                if stored.is_none() && !self.foreign.is_declared(&path.join("\0")) {
                    // Deeper keys may come from a request.
                    self.unknown
                        .report("property", path[..path.len().min(3)].join(".").as_bytes());
                }
                stored
            }
        };
        value.extend(found.ok_or(Status::NotFound)?);
        Ok(())
    }

    fn foreign_function(&mut self, context: u32, call: ForeignCall<'_>) -> Result<(), Status> {
        with_attributes(&self.environment, self.streams.get(&context), |source| {
            self.foreign.call(call, source, &self.unknown)
        })
    }

    fn set_property(&mut self, context: u32, path: &[&str], value: &[u8]) -> Result<(), Status> {
        let (mut exchange, slot) = self.stream(context).ok_or(Status::NotFound)?;
        let exchange = &mut *exchange;
        let name = path.join("\0");
        let stored = exchange
            .properties
            .written_by(exchange.slots[slot].foreign_namespace());
        if self.foreign.is_read_only(&name) && stored.iter().any(|(other, _)| **other == name) {
            return Err(Status::BadArgument);
        }
        let others = stored.iter().filter(|(other, _)| **other != name);
        let used: usize = others.map(|(name, value)| name.len() + value.len()).sum();
        if used + name.len() + value.len() > MAX_PROPERTY_BYTES {
            return Err(Status::BadArgument);
        }

        let growth = match stored.iter().position(|(other, _)| **other == name) {
            Some(position) => value.len().saturating_sub(stored.remove(position).1.len()),
            None => size_of_pairs(&[(name.as_bytes(), value)]),
        };
        stored.push((name.into(), value.into()));
        exchange.charge(slot, growth)
    }

    fn http_call(&mut self, id: u32, call: HttpCall<'_>) -> Result<(), Status> {
        self.callouts.start_http(id, call)
    }

    fn grpc_call(&mut self, id: u32, call: GrpcCall<'_>) -> Result<(), Status> {
        self.callouts.start_grpc(id, call)
    }

    fn grpc_send(&mut self, id: u32, message: &[u8]) -> Result<(), Status> {
        self.callouts.send(id, message)
    }

    fn grpc_close(&mut self, id: u32) {
        self.callouts.end_sending(id);
    }

    fn grpc_cancel(&mut self, id: u32) {
        self.callouts.remove(id);
    }

    fn set_tick_period(&mut self, period: Option<Duration>) {
        self.tick_period.send_replace(period);
    }

    fn queue_waker(&self) -> QueueWaker {
        let ready = Arc::clone(&self.queue_ready);
        Arc::new(move || ready.notify_one())
    }
}
