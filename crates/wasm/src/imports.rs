// SPDX-License-Identifier: Apache-2.0
//! The functions that guests import. Each submodule defines one area.

use wasmtime::{Caller, Engine, Linker};

use crate::abi::Status;
use crate::memory::Memory;
use crate::state::State;

/// Defines a proxy-wasm function. The body sees the VM's state, the guest's memory and the function's parameters.
///
/// With `=> (pointer, length, out)`, the bytes that the body appends to `out` are copied to memory from the guest's
/// allocator, and their place is stored at the two parameters.
macro_rules! import {
    ($linker:ident, $name:literal, |$state:pat_param, $memory:pat_param $(, $parameter:ident)*|
        => ($pointer:ident, $length:ident, $out:ident) $body:expr) => {
        $linker.func_wrap("env", $name, |mut caller: wasmtime::Caller<'_, State> $(, $parameter: u32)*| {
            super::run_returning(&mut caller, ($pointer, $length), |$state, $memory, $out| $body)
        })?
    };
    ($linker:ident, $name:literal, |$state:pat_param, $memory:pat_param $(, $parameter:ident)*| $body:expr) => {
        $linker.func_wrap("env", $name, |mut caller: wasmtime::Caller<'_, State> $(, $parameter)*| {
            super::run(&mut caller, |$state, $memory| $body).map(super::status_code)
        })?
    };
}

mod abi_0_1;
mod callouts;
mod headers;
mod plugin;
mod shared;
mod streams;
mod wasi;

/// A larger scratch buffer is freed after use.
const MAX_KEPT_SCRATCH_BYTES: usize = 64 << 10;

pub(crate) fn linker(engine: &Engine) -> wasmtime::Result<Linker<State>> {
    let mut linker = Linker::new(engine);
    abi_0_1::define(&mut linker)?;
    callouts::define(&mut linker)?;
    headers::define(&mut linker)?;
    plugin::define(&mut linker)?;
    shared::define(&mut linker)?;
    streams::define(&mut linker)?;
    wasi::define(&mut linker)?;
    Ok(linker)
}

fn status_code(result: Result<(), Status>) -> u32 {
    result.map_or_else(|status| status as u32, |()| 0)
}

fn run<T>(
    caller: &mut Caller<'_, State>,
    body: impl FnOnce(&mut State, &mut Memory<'_>) -> T,
) -> wasmtime::Result<T> {
    // A module's start function runs before its memory is known.
    let (bytes, state) = match caller.data().memory {
        Some(memory) => memory.data_and_store_mut(caller),
        None => (&mut [][..], caller.data_mut()),
    };
    state.cpu.check()?;
    Ok(body(state, &mut Memory(bytes)))
}

fn run_returning(
    caller: &mut Caller<'_, State>,
    destination: (u32, u32),
    body: impl FnOnce(&mut State, &mut Memory<'_>, &mut Vec<u8>) -> Result<(), Status>,
) -> wasmtime::Result<u32> {
    let mut out = std::mem::take(&mut caller.data_mut().scratch);
    let result = match run(caller, |state, memory| body(state, memory, &mut out))? {
        Ok(()) => copy_to_guest(caller, &out, destination)?,
        failure => failure,
    };
    if out.capacity() <= MAX_KEPT_SCRATCH_BYTES {
        out.clear();
        caller.data_mut().scratch = out;
    }
    Ok(status_code(result))
}

fn copy_to_guest(
    caller: &mut Caller<'_, State>,
    bytes: &[u8],
    (pointer_out, length_out): (u32, u32),
) -> wasmtime::Result<Result<(), Status>> {
    let length = bytes.len() as u32;
    let mut pointer = 0;
    if length > 0
        && let Some(allocator) = caller.data_mut().allocator.take()
    {
        pointer = allocator.call(&mut *caller, length)?;
        caller.data_mut().allocator = Some(allocator);
    }
    run(caller, |_, memory| {
        if length > 0 && pointer == 0 {
            return Err(Status::InvalidMemoryAccess);
        }
        memory.set(pointer, bytes)?;
        memory.set_u32(pointer_out, pointer)?;
        memory.set_u32(length_out, length)
    })
}
