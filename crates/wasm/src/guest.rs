// SPDX-License-Identifier: Apache-2.0
//! One instance of a module: its exports, its start, and what happens around each callback.

use std::sync::Arc;

use wasmtime::{Instance, Store, TypedFunc, UpdateDeadline, WasmParams, WasmResults};

use crate::abi::ROOT_CONTEXT;
use crate::error::{LoadError, Trap, TrapCause};
use crate::host::Host;
use crate::runtime::Plugin;
use crate::state::{State, VM_OVERHEAD_BYTES};

/// An optional export of the guest.
pub(crate) struct Callback<P, R = ()> {
    name: &'static str,
    function: Option<TypedFunc<P, R>>,
}

impl<P, R> Callback<P, R> {
    pub(crate) fn is_exported(&self) -> bool {
        self.function.is_some()
    }
}

/// A callback for request or response headers.
pub(crate) enum HeadersCallback {
    WithEnd(Callback<(u32, u32, u32), u32>),
    /// ABI 0.1.0 does not say whether the headers end the stream.
    WithoutEnd(Callback<(u32, u32), u32>),
}

impl HeadersCallback {
    pub(crate) fn is_exported(&self) -> bool {
        match self {
            Self::WithEnd(callback) => callback.is_exported(),
            Self::WithoutEnd(callback) => callback.is_exported(),
        }
    }

    pub(crate) fn call(
        &self,
        guest: &mut Guest,
        parameters: (u32, u32, u32),
    ) -> Result<Option<u32>, Trap> {
        let (context, count, _) = parameters;
        match self {
            Self::WithEnd(callback) => guest.call(callback, context, parameters),
            Self::WithoutEnd(callback) => guest.call(callback, context, (context, count)),
        }
    }
}

/// The callbacks that follow the start. The first parameter of each is a context ID.
pub(crate) struct Callbacks {
    pub(crate) context_create: Callback<(u32, u32)>,
    pub(crate) done: Callback<u32, u32>,
    pub(crate) log: Callback<u32>,
    pub(crate) delete: Callback<u32>,
    pub(crate) tick: Callback<u32>,
    pub(crate) queue_ready: Callback<(u32, u32)>,
    pub(crate) request_headers: HeadersCallback,
    pub(crate) response_headers: HeadersCallback,
    pub(crate) request_trailers: Callback<(u32, u32), u32>,
    pub(crate) response_trailers: Callback<(u32, u32), u32>,
    /// By [`StreamType`](crate::StreamType).
    pub(crate) data: [Callback<(u32, u32, u32), u32>; 4],
    pub(crate) new_connection: Callback<u32, u32>,
    pub(crate) downstream_close: Callback<(u32, u32)>,
    pub(crate) upstream_close: Callback<(u32, u32)>,
    pub(crate) http_call_response: Callback<(u32, u32, u32, u32, u32)>,
    pub(crate) grpc_initial_metadata: Callback<(u32, u32, u32)>,
    pub(crate) grpc_message: Callback<(u32, u32, u32)>,
    pub(crate) grpc_trailing_metadata: Callback<(u32, u32, u32)>,
    pub(crate) grpc_close: Callback<(u32, u32, u32)>,
}

/// A store that runs no more code after its first trap.
pub(crate) struct Guest {
    store: Store<State>,
    pub(crate) failure: Option<Trap>,
}

impl Guest {
    /// Instantiates the module, and starts and configures its root context.
    pub(crate) fn start(
        plugin: &Plugin,
        host: Box<dyn Host>,
    ) -> Result<(Self, Callbacks), LoadError> {
        let mut state = State::new(Arc::clone(&plugin.state), host, plugin.epoch()?);
        state.reservation.grow(VM_OVERHEAD_BYTES)?;
        let mut store = Store::new(plugin.module().module().engine(), state);
        store.limiter(|state| state);
        store.epoch_deadline_callback(|mut store| {
            store.data_mut().cpu.check()?;
            Ok(UpdateDeadline::Continue(1))
        });
        let mut guest = Self {
            store,
            failure: None,
        };
        let instantiate = |store: &mut Store<State>| plugin.module().instantiate(store);
        let instance = guest.enter("instantiation", ROOT_CONTEXT, instantiate)?;
        guest.find_memory(instance)?;
        let callbacks = guest.find_callbacks(instance)?;
        guest.initialize(instance)?;

        guest.call(&callbacks.context_create, ROOT_CONTEXT, (ROOT_CONTEXT, 0))?;
        let vm_start = guest.find::<(u32, u32), u32>(instance, "proxy_on_vm_start")?;
        if guest.call(&vm_start, ROOT_CONTEXT, (ROOT_CONTEXT, 0))? == Some(0) {
            return Err(LoadError::StartRefused);
        }
        let configure = guest.find::<(u32, u32), u32>(instance, "proxy_on_configure")?;
        let size = plugin.state.config.configuration.len() as u32;
        if guest.call(&configure, ROOT_CONTEXT, (ROOT_CONTEXT, size))? == Some(0) {
            return Err(LoadError::ConfigurationRejected);
        }
        guest.state_mut().cpu.limit = plugin.limits().callback_time;
        Ok((guest, callbacks))
    }

    pub(crate) fn state(&self) -> &State {
        self.store.data()
    }

    pub(crate) fn state_mut(&mut self) -> &mut State {
        self.store.data_mut()
    }

    /// Returns `None` if the guest does not export the callback.
    pub(crate) fn call<P: WasmParams, R: WasmResults>(
        &mut self,
        callback: &Callback<P, R>,
        context: u32,
        parameters: P,
    ) -> Result<Option<R>, Trap> {
        if let Some(trap) = &self.failure {
            return Err(trap.clone());
        }
        let Some(function) = &callback.function else {
            return Ok(None);
        };
        self.enter(callback.name, context, |store| {
            function.call(store, parameters)
        })
        .map(Some)
    }

    fn enter<R>(
        &mut self,
        callback: &'static str,
        context: u32,
        run: impl FnOnce(&mut Store<State>) -> wasmtime::Result<R>,
    ) -> Result<R, Trap> {
        let state = self.store.data_mut();
        state.context = context;
        state.denied_growth = None;
        state.cpu.begin_callback();
        self.store.set_epoch_deadline(1);
        let result = run(&mut self.store);
        self.store.data_mut().log.flush();
        result.map_err(|error| self.fail(callback, &error))
    }

    #[cold]
    fn fail(&mut self, callback: &'static str, error: &wasmtime::Error) -> Trap {
        let state = self.store.data_mut();
        state
            .plugin
            .tenant
            .queues
            .lock()
            .unregister(&state.consumer);
        // A guest that is denied memory aborts in its own way.
        let cause = match (TrapCause::from_wasmtime(error), state.denied_growth.take()) {
            (TrapCause::Other(_) | TrapCause::Exit(_), Some(limit)) => limit,
            (cause, _) => cause,
        };
        self.failure.insert(Trap { callback, cause }).clone()
    }

    fn find<P: WasmParams, R: WasmResults>(
        &mut self,
        instance: Instance,
        name: &'static str,
    ) -> Result<Callback<P, R>, LoadError> {
        let function = instance.get_func(&mut self.store, name);
        let function = function
            .map(|function| function.typed(&self.store))
            .transpose();
        let function = function.map_err(|_| LoadError::ExportType(name))?;
        Ok(Callback { name, function })
    }

    fn find_headers(
        &mut self,
        instance: Instance,
        name: &'static str,
    ) -> Result<HeadersCallback, LoadError> {
        if instance
            .get_export(&mut self.store, "proxy_abi_version_0_1_0")
            .is_some()
            && let Ok(callback) = self.find(instance, name)
        {
            return Ok(HeadersCallback::WithoutEnd(callback));
        }
        self.find(instance, name).map(HeadersCallback::WithEnd)
    }

    fn find_memory(&mut self, instance: Instance) -> Result<(), LoadError> {
        const ALLOCATE: &str = "proxy_on_memory_allocate";
        let memory = instance.get_memory(&mut self.store, "memory");
        let memory = memory.ok_or(LoadError::MissingExport("memory"))?;
        let allocator = match self.find(instance, "malloc")?.function {
            None => self.find(instance, ALLOCATE)?.function,
            malloc => malloc,
        };
        let allocator = allocator.ok_or(LoadError::MissingExport(ALLOCATE))?;
        let state = self.state_mut();
        (state.memory, state.allocator) = (Some(memory), Some(Box::new(allocator)));
        Ok(())
    }

    fn find_callbacks(&mut self, instance: Instance) -> Result<Callbacks, LoadError> {
        Ok(Callbacks {
            context_create: self.find(instance, "proxy_on_context_create")?,
            done: self.find(instance, "proxy_on_done")?,
            log: self.find(instance, "proxy_on_log")?,
            delete: self.find(instance, "proxy_on_delete")?,
            tick: self.find(instance, "proxy_on_tick")?,
            queue_ready: self.find(instance, "proxy_on_queue_ready")?,
            request_headers: self.find_headers(instance, "proxy_on_request_headers")?,
            response_headers: self.find_headers(instance, "proxy_on_response_headers")?,
            request_trailers: self.find(instance, "proxy_on_request_trailers")?,
            response_trailers: self.find(instance, "proxy_on_response_trailers")?,
            data: [
                self.find(instance, "proxy_on_request_body")?,
                self.find(instance, "proxy_on_response_body")?,
                self.find(instance, "proxy_on_downstream_data")?,
                self.find(instance, "proxy_on_upstream_data")?,
            ],
            new_connection: self.find(instance, "proxy_on_new_connection")?,
            downstream_close: self.find(instance, "proxy_on_downstream_connection_close")?,
            upstream_close: self.find(instance, "proxy_on_upstream_connection_close")?,
            http_call_response: self.find(instance, "proxy_on_http_call_response")?,
            grpc_initial_metadata: self.find(instance, "proxy_on_grpc_receive_initial_metadata")?,
            grpc_message: self.find(instance, "proxy_on_grpc_receive")?,
            grpc_trailing_metadata: self
                .find(instance, "proxy_on_grpc_receive_trailing_metadata")?,
            grpc_close: self.find(instance, "proxy_on_grpc_close")?,
        })
    }

    /// Runs a WASI reactor's `_initialize` and then its `main`, or a WASI command's `_start`.
    fn initialize(&mut self, instance: Instance) -> Result<(), LoadError> {
        let initialize = self.find::<(), ()>(instance, "_initialize")?;
        if self.call(&initialize, ROOT_CONTEXT, ())?.is_none() {
            let start = self.find::<(), ()>(instance, "_start")?;
            self.call(&start, ROOT_CONTEXT, ())?;
            return Ok(());
        }
        let main = self.find::<(u32, u32), u32>(instance, "main")?;
        if self.call(&main, ROOT_CONTEXT, (0, 0))?.is_none() {
            let main = self.find::<(), u32>(instance, "__main_void")?;
            self.call(&main, ROOT_CONTEXT, ())?;
        }
        Ok(())
    }
}
