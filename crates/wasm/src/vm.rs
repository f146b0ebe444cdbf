// SPDX-License-Identifier: Apache-2.0
//! A running plugin on one worker, with a method for each of the guest's callbacks.

use std::any::Any;
use std::marker::PhantomData;

use crate::abi::{Action, MapType, Peer, ROOT_CONTEXT, StreamType};
use crate::callouts::{Callout, Delivery};
use crate::error::{LoadError, Trap};
use crate::guest::{Callbacks, Guest};
use crate::host::{GrpcEvent, Host, HttpCallResponse};
use crate::runtime::Plugin;
use crate::state::Root;

/// What `proxy_get_status` reports for a failed HTTP callout, as in Envoy.
const BROKEN_CONNECTION: u32 = 11;
const GRPC_INTERNAL: u32 = 13;

/// One instance of a plugin. Callbacks run on the calling thread. After a [`Trap`], each returns that trap.
pub struct Vm<H> {
    guest: Guest,
    callbacks: Box<Callbacks>,
    last_context: u32,
    last_queue: u32,
    /// The store holds the host as a trait object, so that modules are linked once, when they are compiled.
    host: PhantomData<H>,
}

impl<H: Host> Vm<H> {
    /// Instantiates and configures a plugin. This blocks, so it does not belong on a worker.
    pub fn start(plugin: &Plugin, host: H) -> Result<Self, LoadError> {
        let (guest, callbacks) = Guest::start(plugin, Box::new(host))?;
        Ok(Self {
            guest,
            callbacks: Box::new(callbacks),
            last_context: ROOT_CONTEXT,
            last_queue: 0,
            host: PhantomData,
        })
    }

    pub fn host(&self) -> &H {
        let host: &dyn Any = &*self.guest.state().host;
        host.downcast_ref().expect("the VM was started with an H")
    }

    pub fn host_mut(&mut self) -> &mut H {
        let host: &mut dyn Any = &mut *self.guest.state_mut().host;
        host.downcast_mut().expect("the VM was started with an H")
    }

    /// The trap that stopped the VM.
    pub fn failure(&self) -> Option<&Trap> {
        self.guest.failure.as_ref()
    }

    /// Whether the guest exports the callback for a map.
    pub fn handles_headers(&self, map: MapType) -> bool {
        match map {
            MapType::RequestHeaders => self.callbacks.request_headers.is_exported(),
            MapType::RequestTrailers => self.callbacks.request_trailers.is_exported(),
            MapType::ResponseHeaders => self.callbacks.response_headers.is_exported(),
            MapType::ResponseTrailers => self.callbacks.response_trailers.is_exported(),
        }
    }

    /// Whether the guest exports the callback for a body or for TCP data.
    pub fn handles_data(&self, stream: StreamType) -> bool {
        self.callbacks.data[stream as usize].is_exported()
    }

    /// Whether the guest exports `proxy_on_log`.
    pub fn handles_log(&self) -> bool {
        self.callbacks.log.is_exported()
    }

    /// An ID for a new stream. IDs are reused as late as possible, because guests keep them in pending callouts.
    pub fn next_context_id(&mut self) -> u32 {
        loop {
            self.last_context = self.last_context.checked_add(1).unwrap_or(ROOT_CONTEXT + 1);
            if !self.host().has_context(self.last_context) {
                return self.last_context;
            }
        }
    }

    pub fn on_context_create(&mut self, context: u32) -> Result<(), Trap> {
        let result = self.guest.call(
            &self.callbacks.context_create,
            context,
            (context, ROOT_CONTEXT),
        );
        result.map(drop)
    }

    /// Shows the guest headers or trailers. `end` means that nothing follows the headers.
    pub fn on_headers(
        &mut self,
        context: u32,
        map: MapType,
        count: usize,
        end: bool,
    ) -> Result<Action, Trap> {
        let (guest, callbacks) = (&mut self.guest, &self.callbacks);
        let (headers, trailers) = ((context, count as u32, end.into()), (context, count as u32));
        let result = match map {
            MapType::RequestHeaders => callbacks.request_headers.call(guest, headers),
            MapType::RequestTrailers => guest.call(&callbacks.request_trailers, context, trailers),
            MapType::ResponseHeaders => callbacks.response_headers.call(guest, headers),
            MapType::ResponseTrailers => {
                guest.call(&callbacks.response_trailers, context, trailers)
            }
        };
        result.map(action)
    }

    /// Shows the guest a body or TCP data. `size` is that of the whole buffer.
    pub fn on_data(
        &mut self,
        context: u32,
        stream: StreamType,
        size: usize,
        end: bool,
    ) -> Result<Action, Trap> {
        let callback = &self.callbacks.data[stream as usize];
        let result = self
            .guest
            .call(callback, context, (context, size as u32, end.into()));
        result.map(action)
    }

    pub fn on_new_connection(&mut self, context: u32) -> Result<Action, Trap> {
        self.guest
            .call(&self.callbacks.new_connection, context, context)
            .map(action)
    }

    pub fn on_downstream_close(&mut self, context: u32, peer: Peer) -> Result<(), Trap> {
        let callback = &self.callbacks.downstream_close;
        self.guest
            .call(callback, context, (context, peer as u32))
            .map(drop)
    }

    pub fn on_upstream_close(&mut self, context: u32, peer: Peer) -> Result<(), Trap> {
        let callback = &self.callbacks.upstream_close;
        self.guest
            .call(callback, context, (context, peer as u32))
            .map(drop)
    }

    pub fn on_log(&mut self, context: u32) -> Result<(), Trap> {
        self.guest
            .call(&self.callbacks.log, context, context)
            .map(drop)
    }

    /// Ends a stream. As in Envoy, the guest cannot delay that.
    pub fn on_done(&mut self, context: u32) -> Result<(), Trap> {
        self.guest
            .call(&self.callbacks.done, context, context)
            .map(drop)
    }

    pub fn on_delete(&mut self, context: u32) -> Result<(), Trap> {
        self.guest
            .call(&self.callbacks.delete, context, context)
            .map(drop)
    }

    pub fn on_tick(&mut self) -> Result<(), Trap> {
        self.on_root(Delivery::None, |guest, callbacks| {
            guest.call(&callbacks.tick, ROOT_CONTEXT, ROOT_CONTEXT)
        })
    }

    /// Notifies the guest of one item in a queue that it registered. Returns `false` if there is none.
    pub fn on_queue_ready(&mut self) -> Result<bool, Trap> {
        let state = self.guest.state();
        let ready = state
            .plugin
            .tenant
            .queues
            .lock()
            .next_ready(&state.consumer, self.last_queue);
        let Some(queue) = ready else {
            return self.status().map(|()| false);
        };
        self.last_queue = queue;
        self.on_root(Delivery::None, |guest, callbacks| {
            guest.call(&callbacks.queue_ready, ROOT_CONTEXT, (ROOT_CONTEXT, queue))
        })?;
        Ok(true)
    }

    /// Ends an HTTP callout. `None` means that it failed or timed out.
    pub fn on_http_call_response(
        &mut self,
        id: u32,
        response: Option<HttpCallResponse>,
    ) -> Result<(), Trap> {
        if self.guest.state_mut().callouts.remove(id).is_none() {
            return self.status();
        }
        let sizes = response.as_ref().map_or([0; 3], |response| {
            [
                response.headers.len(),
                response.body.len(),
                response.trailers.len(),
            ]
        });
        let [headers, body, trailers] = sizes.map(|size| size as u32);
        let failure = || Delivery::Status(BROKEN_CONNECTION, "reset".to_owned());
        let delivery = response.map_or_else(failure, Delivery::HttpResponse);
        let parameters = (ROOT_CONTEXT, id, headers, body, trailers);
        self.on_root(delivery, |guest, callbacks| {
            guest.call(&callbacks.http_call_response, ROOT_CONTEXT, parameters)
        })
    }

    /// Delivers an event of a gRPC callout. A unary call gives the guest either its response or its failure.
    pub fn on_grpc_event(&mut self, id: u32, event: GrpcEvent) -> Result<(), Trap> {
        let pending = &mut self.guest.state_mut().callouts;
        let event = match (pending.get_mut(id), event) {
            (Some(_), GrpcEvent::Close { status, message }) => match pending.remove(id) {
                Some(Callout::GrpcUnary(Some(response))) if status == 0 => {
                    GrpcEvent::Message(response)
                }
                Some(Callout::GrpcUnary(None)) if status == 0 => GrpcEvent::Close {
                    status: GRPC_INTERNAL,
                    message: "the response has no message".to_owned(),
                },
                _ => GrpcEvent::Close { status, message },
            },
            (Some(Callout::GrpcUnary(response)), GrpcEvent::Message(message)) => {
                *response = Some(message);
                return self.status();
            }
            (Some(Callout::GrpcStream | Callout::GrpcHalfClosed), event) => event,
            _ => return self.status(),
        };
        let (callback, argument, delivery): (fn(&Callbacks) -> &_, _, _) = match event {
            GrpcEvent::InitialMetadata(headers) => (
                |all| &all.grpc_initial_metadata,
                headers.len() as u32,
                Delivery::GrpcInitialMetadata(headers),
            ),
            GrpcEvent::Message(message) => (
                |all| &all.grpc_message,
                message.len() as u32,
                Delivery::GrpcMessage(message),
            ),
            GrpcEvent::TrailingMetadata(headers) => (
                |all| &all.grpc_trailing_metadata,
                headers.len() as u32,
                Delivery::GrpcTrailingMetadata(headers),
            ),
            GrpcEvent::Close { status, message } => (
                |all| &all.grpc_close,
                status,
                Delivery::Status(status, message),
            ),
        };
        self.on_root(delivery, |guest, callbacks| {
            guest.call(
                callback(callbacks),
                ROOT_CONTEXT,
                (ROOT_CONTEXT, id, argument),
            )
        })
    }

    /// Ends the root context, after the last stream. The guest may ask for more time, in which it still needs its ticks
    /// and callouts: see [`Self::is_shut_down`].
    pub fn shut_down(&mut self) -> Result<(), Trap> {
        let state = self.guest.state_mut();
        if state.root != Root::Running {
            return self.status();
        }
        state.root = Root::AwaitingDone;
        state
            .plugin
            .tenant
            .queues
            .lock()
            .unregister(&state.consumer);
        self.on_root(Delivery::None, |guest, callbacks| {
            if guest.call(&callbacks.done, ROOT_CONTEXT, ROOT_CONTEXT)? != Some(0) {
                guest.state_mut().root = Root::Done;
            }
            Ok(None)
        })
    }

    /// Whether the VM will run no more callbacks.
    pub fn is_shut_down(&self) -> bool {
        self.guest.state().root == Root::Deleted || self.failure().is_some()
    }

    fn status(&self) -> Result<(), Trap> {
        self.failure().cloned().map_or(Ok(()), Err)
    }

    /// Runs a callback of the root context, and deletes that context once it is done.
    fn on_root(
        &mut self,
        delivery: Delivery,
        call: impl FnOnce(&mut Guest, &Callbacks) -> Result<Option<()>, Trap>,
    ) -> Result<(), Trap> {
        if self.is_shut_down() {
            return self.status();
        }
        self.guest.state_mut().callouts.delivery = delivery;
        call(&mut self.guest, &self.callbacks)?;
        let state = self.guest.state_mut();
        state.callouts.delivery = Delivery::None;
        if state.root == Root::Done {
            state.root = Root::Deleted;
            self.on_delete(ROOT_CONTEXT)?;
        }
        Ok(())
    }
}

impl<H> std::fmt::Debug for Vm<H> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Vm")
            .field("plugin", &self.guest.state().plugin.config.name)
            .field("failure", &self.guest.failure)
            .finish_non_exhaustive()
    }
}

/// The C++ SDK has several values that stop a stream.
fn action(result: Option<u32>) -> Action {
    match result {
        None | Some(0) => Action::Continue,
        Some(_) => Action::Pause,
    }
}
