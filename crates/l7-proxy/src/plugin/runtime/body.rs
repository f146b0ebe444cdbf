// SPDX-License-Identifier: Apache-2.0
//! Streams one direction's data and trailers through the plugins. Nothing is read before the receiver asks for it.
//!
//! A plugin that pauses gets the next data appended to what it holds, up to its buffer limit.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{self, Poll, ready};

use bytes::Bytes;
use hyper::body::{Body, Frame};
use l7_rules::validate;
use tokio::time::{Sleep, sleep};
use wasm::{MapType, StreamType};

use super::exchange::{Direction, Stage, register};
use super::head::Head;
use super::instance::Context;
use crate::body::{Error, PollFrame};
use crate::failure::PluginFault;

pub(super) struct FilteredBody<B> {
    source: B,
    /// In the order in which they see the data.
    filters: Vec<BodyFilter>,
    /// What is left of the `Content-Length` that was sent to the receiver.
    remaining: Option<u64>,
    /// The data that completes that length. It is held until the body is known to end there, because the receiver
    /// would take it for the end.
    last_data: Option<Bytes>,
    /// The trailers that follow it.
    trailers: Option<Frame<Bytes>>,
}

pub(super) struct BodyFilter {
    context: Arc<Context>,
    direction: Direction,
    has_input_ended: bool,
    has_output_ended: bool,
    pause_timer: Option<Pin<Box<Sleep>>>,
}

/// What a filter does next.
enum Step {
    Forward(Option<Frame<Bytes>>),
    Read,
    /// The guest holds the end of the stream.
    Wait,
}

impl BodyFilter {
    pub(super) fn new(context: Arc<Context>, direction: Direction) -> Self {
        context
            .exchange
            .lock()
            .flow(context.slot, direction)
            .is_open = true;
        Self {
            context,
            direction,
            has_input_ended: false,
            has_output_ended: false,
            pause_timer: None,
        }
    }

    fn next_step(&mut self, cx: &task::Context<'_>) -> Result<Step, Error> {
        let (slot, limit) = (self.context.slot, self.context.instance.buffer_limit);
        let mut exchange = self.context.exchange.lock();
        if let Some(failure) = exchange.failure(self.direction) {
            return Err(failure.into());
        }
        let flow = exchange.flow(slot, self.direction);
        if flow.is_held && flow.buffer.len() > limit {
            let reason = format!("it holds more than {limit} bytes").into();
            let fault = match self.direction {
                Direction::Request => PluginFault::RequestTooLarge,
                Direction::Response => PluginFault::ResponseTooLarge,
            };
            return Err(exchange.abort(slot, fault, reason).into());
        }
        if !flow.is_held {
            flow.stage = None;
            flow.is_open = !self.has_input_ended;
            if !flow.buffer.is_empty() {
                self.has_output_ended = self.has_input_ended && flow.trailers.is_none();
                let data = std::mem::take(&mut flow.buffer);
                let charged = std::mem::take(&mut flow.charged_bytes);
                let data = exchange.slots[slot].memory.attach(charged, data);
                return Ok(Step::Forward(Some(Frame::data(data))));
            }
            if self.has_input_ended {
                self.has_output_ended = true;
                // A copy: the guest may read them when the stream ends.
                let trailers = flow.trailers.as_ref().map(|trailers| {
                    let mut trailers = trailers.headers.clone();
                    validate::remove_hop_by_hop(&mut trailers);
                    Frame::trailers(trailers)
                });
                return Ok(Step::Forward(trailers));
            }
        }
        register(&mut flow.waker, cx.waker());
        Ok(match self.has_input_ended {
            true => Step::Wait,
            false => Step::Read,
        })
    }

    fn on_data(&mut self, data: Bytes, is_end: bool) {
        let (context, direction) = (&self.context, self.direction);
        if data.is_empty() && !is_end {
            return;
        }
        self.has_input_ended = is_end;
        let size = {
            let mut exchange = context.exchange.lock();
            let flow = exchange.flow(context.slot, direction);
            let is_buffering = flow.is_held && !flow.buffer.is_empty();
            flow.append(data);
            if is_buffering && flow.buffer.len() > context.instance.buffer_limit {
                // As in Envoy, even the last data must fit. The next step fails the stream.
                return;
            }
            let size = flow.buffer.len();
            if is_buffering && exchange.charge_buffer(context.slot, direction).is_err() {
                return;
            }
            size
        };
        let stream = direction.stream_type(context.kind);
        context.show(direction, Stage::Data, |vm, id| {
            vm.on_data(id, stream, size, is_end)
        });
        if is_end && stream == StreamType::Upstream {
            context.on_upstream_close();
        }
    }

    fn on_trailers(&mut self, trailers: Head) {
        let (context, direction, count) = (&self.context, self.direction, trailers.len());
        self.has_input_ended = true;
        let mut exchange = context.exchange.lock();
        exchange.flow(context.slot, direction).trailers = Some(Box::new(trailers));
        drop(exchange);
        let map = match direction {
            Direction::Request => MapType::RequestTrailers,
            Direction::Response => MapType::ResponseTrailers,
        };
        context.show(direction, Stage::Trailers, |vm, id| {
            vm.on_headers(id, map, count, true)
        });
    }
}

impl Drop for BodyFilter {
    fn drop(&mut self) {
        self.context
            .exchange
            .lock()
            .flow(self.context.slot, self.direction)
            .is_open = false;
    }
}

/// The next frame that has passed all of `filters`.
fn poll_filtered<B>(
    source: &mut B,
    filters: &mut [BodyFilter],
    cx: &mut task::Context<'_>,
) -> PollFrame
where
    B: Body<Data = Bytes, Error = Error> + Unpin,
{
    let Some((filter, earlier)) = filters.split_last_mut() else {
        return Pin::new(source).poll_frame(cx);
    };
    while !filter.has_output_ended {
        match filter.next_step(cx)? {
            Step::Forward(frame) => return Poll::Ready(frame.map(Ok)),
            Step::Wait => {
                let limit = filter.context.instance.pause_timeout;
                let timer = &mut filter.pause_timer;
                ready!(
                    timer
                        .get_or_insert_with(|| Box::pin(sleep(limit)))
                        .as_mut()
                        .poll(cx)
                );
                filter.context.fail_paused();
            }
            Step::Read => {
                let frame = ready!(poll_filtered(source, earlier, cx)).transpose()?;
                match frame.map(Frame::into_data) {
                    None => filter.on_data(Bytes::new(), true),
                    Some(Ok(data)) => filter.on_data(data, has_ended(source, earlier)),
                    Some(Err(frame)) => {
                        filter.on_trailers(Head::new(frame.into_trailers().unwrap_or_default()));
                    }
                }
            }
        }
    }
    Poll::Ready(None)
}

fn has_ended(source: &impl Body, filters: &[BodyFilter]) -> bool {
    let last = filters.last();
    last.map_or_else(|| source.is_end_stream(), |last| last.has_output_ended)
}

impl<B: Body> FilteredBody<B> {
    pub(super) fn new(source: B, filters: Vec<BodyFilter>, length: Option<u64>) -> Self {
        Self {
            source,
            filters,
            remaining: length,
            last_data: None,
            trailers: None,
        }
    }

    fn length_error(&self) -> Error {
        let reason = "the body's length differs from content-length, which a plugin that changes it must remove";
        let Some(BodyFilter { context, .. }) = self.filters.last() else {
            return reason.into();
        };
        let mut exchange = context.exchange.lock();
        let slot = exchange.last_editor.unwrap_or(context.slot);
        let failure = exchange.abort(slot, PluginFault::InvalidMessage, reason.into());
        failure.into()
    }
}

impl<B: Body<Data = Bytes, Error = Error> + Unpin> Body for FilteredBody<B> {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> PollFrame {
        let this = self.get_mut();
        if let Some(trailers) = this.trailers.take() {
            return Poll::Ready(Some(Ok(trailers)));
        }
        loop {
            let frame = ready!(poll_filtered(&mut this.source, &mut this.filters, cx));
            let Some(remaining) = this.remaining else {
                return Poll::Ready(frame);
            };
            let frame = frame.transpose()?;
            let data = frame.as_ref().and_then(Frame::data_ref);
            let is_end = data.is_none() || has_ended(&this.source, &this.filters);
            this.remaining = remaining.checked_sub(data.map_or(0, |data| data.len() as u64));
            let next = match (this.remaining, is_end) {
                (None, _) | (Some(1..), true) => {
                    // So that the body does not seem to have ended.
                    this.remaining = Some(u64::MAX);
                    return Poll::Ready(Some(Err(this.length_error())));
                }
                (Some(1..), false) => frame,
                (Some(0), false) => {
                    this.last_data = data.cloned();
                    continue;
                }
                (Some(0), true) => match this.last_data.take() {
                    Some(data) => {
                        this.trailers = frame;
                        Some(Frame::data(data))
                    }
                    None => frame,
                },
            };
            return Poll::Ready(next.map(Ok));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.trailers.is_none()
            && self.remaining.is_none_or(|remaining| remaining == 0)
            && has_ended(&self.source, &self.filters)
    }
}
