// SPDX-License-Identifier: Apache-2.0
//! Contexts, the log, time, properties and foreign functions.

use std::time::{Duration, SystemTime};

use wasmtime::{Caller, Linker};

use crate::abi::{ROOT_CONTEXT, Status};
use crate::host::ForeignCall;
use crate::memory::Memory;
use crate::state::{Root, State};
use crate::{log, memory};

pub(super) fn define(linker: &mut Linker<State>) -> wasmtime::Result<()> {
    import!(
        linker,
        "proxy_set_effective_context",
        |state, _, context| {
            if !(state.host.has_context(context) || context == ROOT_CONTEXT) {
                return Err(Status::BadArgument);
            }
            state.context = context;
            Ok(())
        }
    );
    import!(linker, "proxy_done", |state, _| {
        if state.root != Root::AwaitingDone {
            return Err(Status::NotFound);
        }
        state.root = Root::Done;
        Ok(())
    });

    import!(linker, "proxy_log", |state, memory, level, text, length| {
        let level = log::level_from_abi(level).ok_or(Status::BadArgument)?;
        state.log.line(level, memory.get(text, length)?);
        Ok(())
    });
    import!(linker, "proxy_get_log_level", |_, memory, level_out| memory
        .set_u32(level_out, log::enabled_level()));

    import!(
        linker,
        "proxy_get_current_time_nanoseconds",
        |_, memory, time_out| {
            let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
            memory.set_u64(time_out, now.as_nanos() as u64)
        }
    );
    import!(
        linker,
        "proxy_set_tick_period_milliseconds",
        |state, _, milliseconds| {
            set_tick_period(state, milliseconds);
            Ok(())
        }
    );

    import!(linker, "proxy_get_property", |state, memory, path, path_length, pointer, length| => (pointer, length, out) {
        let path = memory::decode_path(memory.get(path, path_length)?).ok_or(Status::NotFound)?;
        match path[..] {
            ["plugin_name"] => out.extend_from_slice(state.plugin.config.name.as_bytes()),
            ["plugin_root_id"] => out.extend_from_slice(state.plugin.config.root_id.as_bytes()),
            ["plugin_vm_id"] => {}
            _ => return state.host.property(state.context, &path, out),
        }
        Ok(())
    });
    import!(
        linker,
        "proxy_set_property",
        |state, memory, path, path_length, value, value_length| {
            let path =
                memory::decode_path(memory.get(path, path_length)?).ok_or(Status::BadArgument)?;
            let value = memory.get(value, value_length)?;
            state.check_buffer_size(value.len(), "proxy_set_property")?;
            state.host.set_property(state.context, &path, value)
        }
    );

    linker.func_wrap("env", "proxy_call_foreign_function", call_foreign_function)?;
    Ok(())
}

fn call_foreign_function(
    mut caller: Caller<'_, State>,
    name: u32,
    name_length: u32,
    arguments: u32,
    arguments_length: u32,
    pointer_out: u32,
    length_out: u32,
) -> wasmtime::Result<u32> {
    let call = |state: &mut State, memory: &mut Memory<'_>, result: &mut Vec<u8>| {
        let arguments = memory.get(arguments, arguments_length)?;
        state.check_buffer_size(arguments.len(), "proxy_call_foreign_function")?;
        let call = ForeignCall {
            name: memory.get(name, name_length)?,
            arguments,
            result,
            max_result_bytes: state.plugin.limits.buffer_bytes.saturating_mul(2),
            reserve: &mut |bytes| state.reservation.grow(bytes).is_ok(),
        };
        state.host.foreign_function(state.context, call)
    };

    // The C++ SDK passes null for a result that it does not want.
    if pointer_out == 0 && length_out == 0 {
        return super::run(&mut caller, |state, memory| {
            call(state, memory, &mut Vec::new())
        })
        .map(super::status_code);
    }
    super::run_returning(&mut caller, (pointer_out, length_out), call)
}

fn set_tick_period(state: &mut State, milliseconds: u32) {
    let period = Duration::from_millis(milliseconds.into());
    let period = period.max(state.plugin.limits.min_tick_period);
    state
        .host
        .set_tick_period((milliseconds > 0).then_some(period));
}
