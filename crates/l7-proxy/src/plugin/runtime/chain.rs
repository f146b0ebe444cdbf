// SPDX-License-Identifier: Apache-2.0
//! The plugins of one request or connection, in the order in which they see the client's data.

use std::future::poll_fn;
use std::io;
use std::mem::MaybeUninit;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{self, Poll, ready};

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame};
use l7_rules::attributes::Properties;
use l7_rules::plugin::{PluginKind, PluginRef};
use ops::workers::WorkerId;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt as _, ReadBuf};
use tokio::time::sleep;
use wasm::MapType;

use super::body::{BodyFilter, FilteredBody};
use super::exchange::{Direction, Exchange, Interrupt, SharedExchange, Slot, Stage};
use super::head::Head;
use super::instance::Context;
use super::properties::{Connection, RequestFacts};
use crate::body::{AnyBody, Error, PollFrame};
use crate::failure::{Failure, PluginFault};
use crate::plugin::{Plugins, apply_fail_strategy};
use crate::telemetry::request_record::{RequestObserver, RequestSummary};

/// How much of a byte stream a plugin gets at once.
const READ_BYTES: usize = 16 << 10;

pub(crate) struct Chain {
    exchange: SharedExchange,
    kind: PluginKind,
    contexts: Vec<Arc<Context>>,
    /// How many of them the request's body has been routed through.
    with_request_body: usize,
}

impl Chain {
    /// The chain of a request, or without one, of a connection.
    pub(crate) fn new(connection: Arc<dyn Connection>, request: Option<RequestFacts>) -> Self {
        let exchange = Exchange::new(connection, request);
        Self {
            kind: exchange.kind,
            exchange: Arc::new(Mutex::new(exchange)),
            contexts: Vec::new(),
            with_request_body: 0,
        }
    }

    /// Appends a plugin. Returns whether it runs; if not, it fails open.
    ///
    /// # Errors
    /// If it cannot run and fails closed.
    async fn append(
        &mut self,
        (plugins, worker): (&Plugins, WorkerId),
        plugin: &PluginRef,
    ) -> Result<bool, Failure> {
        match plugins.acquire(&plugin.name, worker).await {
            Ok(vm) => {
                let slot = self.exchange.lock().add_slot(plugin);
                let context = Context::create(vm, Arc::clone(&self.exchange), slot, self.kind);
                self.contexts.push(Arc::new(context));
                Ok(true)
            }
            Err(cause) => {
                let exchange = self.exchange.lock();
                let facts = exchange.connection.facts();
                apply_fail_strategy(facts.recorder, plugin, cause).inspect_err(|failure| {
                    if self.kind == PluginKind::Http {
                        facts.recorder.push_recent_failure(facts.info, failure);
                    }
                })?;
                Ok(false)
            }
        }
    }

    /// Appends an HTTP plugin, shows it the request's headers, and waits until it lets them go.
    pub(crate) async fn on_request_headers(
        &mut self,
        plugins: (&Plugins, WorkerId),
        plugin: &PluginRef,
        is_end: bool,
    ) -> Result<(), Interrupt> {
        let is_running = self.append(plugins, plugin).await;
        let is_running = is_running.map_err(Interrupt::Failed)?;
        match self.contexts.last().filter(|_| is_running) {
            Some(context) => self.pass_headers(context, Direction::Request, is_end).await,
            None => Ok(()),
        }
    }

    /// Shows the response's headers to the plugins that saw the request, last one first.
    pub(crate) async fn on_response_headers(&self, is_end: bool) -> Result<(), Interrupt> {
        for context in self.contexts.iter().rev() {
            self.pass_headers(context, Direction::Response, is_end)
                .await?;
        }
        Ok(())
    }

    async fn pass_headers(
        &self,
        context: &Context,
        direction: Direction,
        is_end: bool,
    ) -> Result<(), Interrupt> {
        let count = {
            let mut exchange = self.exchange.lock();
            exchange.take_interrupt().map_or(Ok(()), Err)?;
            let head = exchange.heads[direction as usize].as_ref();
            head.map_or(0, Head::len)
        };
        let map = match direction {
            Direction::Request => MapType::RequestHeaders,
            Direction::Response => MapType::ResponseHeaders,
        };
        context.show(direction, Stage::Headers, |vm, id| {
            vm.on_headers(id, map, count, is_end)
        });
        let is_held = |slot: &mut Slot| {
            let flow = &mut slot.flows[direction as usize];
            flow.stage = flow.stage.filter(|_| flow.is_held);
            flow.is_held
        };
        self.wait_while(context, is_held).await
    }

    /// Appends a network plugin, and notifies it of the connection.
    ///
    /// # Errors
    /// If it cannot run and fails closed.
    pub(crate) async fn on_new_connection(
        &mut self,
        plugins: (&Plugins, WorkerId),
        plugin: &PluginRef,
    ) -> Result<(), Failure> {
        let is_running = self.append(plugins, plugin).await?;
        if let Some(context) = self.contexts.last().filter(|_| is_running) {
            let mut exchange = self.exchange.lock();
            let slot = &mut exchange.slots[context.slot];
            slot.is_opening = !slot.is_bypassed;
            drop(exchange);
            context.show(Direction::Request, Stage::Data, |vm, id| {
                vm.on_new_connection(id)
            });
        }
        Ok(())
    }

    /// Waits until each network plugin has resumed the connection, or has let some of its data pass.
    pub(crate) async fn opened(&self) {
        for context in &self.contexts {
            let limit = context.instance.pause_timeout;
            let opened = poll_fn(|cx| {
                let mut exchange = self.exchange.lock();
                exchange.register(cx.waker());
                match exchange.slots[context.slot].is_opening || exchange.is_interrupted() {
                    true => Poll::Pending,
                    false => Poll::Ready(()),
                }
            });
            let mut opened = pin!(opened);
            if tokio::time::timeout(limit, &mut opened).await.is_err() {
                context.fail_paused();
                opened.await;
            }
        }
    }

    async fn wait_while(
        &self,
        context: &Context,
        is_held: impl Fn(&mut Slot) -> bool,
    ) -> Result<(), Interrupt> {
        let mut timer = None;
        poll_fn(|cx| {
            loop {
                {
                    let mut exchange = self.exchange.lock();
                    if let Some(interrupt) = exchange.take_interrupt() {
                        let flows = &mut exchange.slots[context.slot].flows;
                        for flow in flows.iter_mut() {
                            (flow.stage, flow.is_held) = (None, false);
                        }
                        return Poll::Ready(Err(interrupt));
                    }
                    if !is_held(&mut exchange.slots[context.slot]) {
                        return Poll::Ready(Ok(()));
                    }
                    exchange.register(cx.waker());
                }
                let start = || Box::pin(sleep(context.instance.pause_timeout));
                ready!(timer.get_or_insert_with(start).as_mut().poll(cx));
                context.fail_paused();
            }
        })
        .await
    }

    /// Runs `future`, unless a plugin replies, closes the stream or fails first.
    pub(crate) async fn unless_interrupted<T>(
        &self,
        mut future: Pin<&mut impl Future<Output = T>>,
    ) -> Result<T, Interrupt> {
        poll_fn(|cx| {
            {
                let mut exchange = self.exchange.lock();
                exchange.take_interrupt().map_or(Ok(()), Err)?;
                exchange.register(cx.waker());
            }
            let output = ready!(future.as_mut().poll(cx));
            // The future may have ended because of an interrupt.
            Poll::Ready(self.take_interrupt().map_or(Ok(output), Err))
        })
        .await
    }

    pub(crate) fn take_interrupt(&self) -> Option<Interrupt> {
        self.exchange.lock().take_interrupt()
    }

    /// Fails the stream, because the plugins have made its message invalid.
    pub(crate) fn reject_edits(&self, reason: &str) -> Interrupt {
        let mut exchange = self.exchange.lock();
        let slot = exchange.last_editor.unwrap_or_default();
        let failure = exchange.abort(slot, PluginFault::InvalidMessage, reason.into());
        let interrupt = exchange.take_interrupt();
        interrupt.unwrap_or(Interrupt::Failed(failure))
    }

    /// Gives access to the headers that the plugins see.
    pub(crate) fn with_head<T>(
        &self,
        direction: Direction,
        access: impl FnOnce(&mut Option<Head>) -> T,
    ) -> T {
        access(&mut self.exchange.lock().heads[direction as usize])
    }

    /// Updates what the plugins' properties say about the request.
    pub(crate) fn update_request(&self, update: impl FnOnce(&mut RequestFacts)) {
        if let Some(request) = &mut self.exchange.lock().request {
            update(request);
        }
    }

    /// The filters of the plugins from index `first` that read this direction's data.
    fn filters(&self, direction: Direction, first: usize) -> Vec<BodyFilter> {
        let stream = direction.stream_type(self.kind);
        let contexts = self.contexts[first..].iter();
        let contexts = contexts.filter(|context| context.instance.reads_data(stream));
        let filters = contexts.map(|context| BodyFilter::new(Arc::clone(context), direction));
        match direction {
            Direction::Request => filters.collect(),
            Direction::Response => filters.rev().collect(),
        }
    }

    /// The plugins that must see a body, or `None` if there are none. For a request, it omits those that were returned
    /// before.
    pub(crate) fn body_filters(&mut self, direction: Direction) -> Option<BodyFilters> {
        let first = match direction {
            Direction::Request => {
                std::mem::replace(&mut self.with_request_body, self.contexts.len())
            }
            Direction::Response => 0,
        };
        let filters = self.filters(direction, first);
        (!filters.is_empty()).then_some(BodyFilters(filters))
    }

    /// Copies one direction of a byte stream through the plugins, then shuts `to` down. Returns the bytes written.
    pub(crate) async fn forward(
        &self,
        direction: Direction,
        from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
    ) -> Result<u64, Failure> {
        type ToFailure = fn(io::Error) -> Failure;
        let (read_failure, write_failure): (ToFailure, ToFailure) = match direction {
            Direction::Request => (Failure::client_gone, Failure::upstream_reset),
            Direction::Response => (Failure::upstream_reset, Failure::client_gone),
        };
        let mut data = FilteredBody::new(ReadBody(from), self.filters(direction, 0), None);
        let mut written = 0;
        while let Some(frame) = data.frame().await {
            let frame = frame.map_err(|error| match error.downcast::<Failure>() {
                Ok(failure) => *failure,
                Err(error) => read_failure(io::Error::other(error)),
            })?;
            let data = frame.into_data().unwrap_or_default();
            to.write_all(&data).await.map_err(write_failure)?;
            to.flush().await.map_err(write_failure)?;
            written += data.len() as u64;
        }
        to.shutdown().await.map_err(write_failure)?;
        Ok(written)
    }
}

impl RequestObserver for Chain {
    fn on_finished(&self, summary: RequestSummary) -> Properties {
        self.update_request(|request| request.summary = summary);
        for context in &self.contexts {
            // A body may outlast the response. The plugin that reads it logs when that ends.
            let is_reading = self
                .exchange
                .lock()
                .flow(context.slot, Direction::Request)
                .is_open;
            if !is_reading {
                context.log();
            }
        }
        self.exchange.lock().properties.for_telemetry()
    }
}

/// The plugins that see one body.
pub(crate) struct BodyFilters(Vec<BodyFilter>);

impl BodyFilters {
    /// Routes a body through the plugins. It fails if the result is not `length` bytes long.
    pub(crate) fn wrap<B>(self, body: B, length: Option<u64>) -> AnyBody
    where
        B: Body<Data = Bytes, Error = Error> + Unpin + Send + 'static,
    {
        FilteredBody::new(body, self.0, length).boxed_unsync()
    }
}

/// A byte stream as a body.
struct ReadBody<R>(R);

impl<R: AsyncRead + Unpin> Body for ReadBody<R> {
    type Data = Bytes;
    type Error = Error;

    fn poll_frame(mut self: Pin<&mut Self>, cx: &mut task::Context<'_>) -> PollFrame {
        let mut storage = [MaybeUninit::uninit(); READ_BYTES];
        let mut read = ReadBuf::uninit(&mut storage);
        ready!(Pin::new(&mut self.0).poll_read(cx, &mut read))?;
        let data = Some(read.filled()).filter(|data| !data.is_empty());
        Poll::Ready(data.map(|data| Ok(Frame::data(Bytes::copy_from_slice(data)))))
    }
}
