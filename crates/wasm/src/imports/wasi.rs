// SPDX-License-Identifier: Apache-2.0
//! WASI preview 1 as language runtimes need it: output to the log, the environment, clocks and random bytes. There are
//! no files or sockets, and nothing sleeps.

use std::time::Duration;

use nix::time::ClockId;
use wasmtime::{Caller, FuncType, Linker, Val, ValType};

use crate::abi::Status;
use crate::error::TrapCause;
use crate::log::Output;
use crate::memory::{Memory, two_u32};
use crate::state::State;

const MAX_RANDOM_BYTES: u32 = 64 << 10;
/// A longer write is a short write, which the guest continues.
const MAX_WRITE_BYTES: usize = 64 << 10;
const MAX_IO_VECTORS: u32 = 1024;

#[derive(Debug, Clone, Copy)]
enum Errno {
    Success = 0,
    BadDescriptor = 8,
    Fault = 21,
    Invalid = 28,
    NoEntry = 44,
    NotImplemented = 52,
    NotSupported = 58,
}

impl From<Status> for Errno {
    fn from(_: Status) -> Self {
        Self::Fault
    }
}

/// Functions with a constant result. In the parameters, `i` is an `i32` and `I` an `i64`.
const CONSTANT: &[(&str, &str, Errno)] = &[
    ("args_get", "ii", Errno::Success),
    ("fd_advise", "iIIi", Errno::BadDescriptor),
    ("fd_allocate", "iII", Errno::BadDescriptor),
    ("fd_close", "i", Errno::Success),
    ("fd_datasync", "i", Errno::Success),
    ("fd_fdstat_set_flags", "ii", Errno::NotImplemented),
    ("fd_fdstat_set_rights", "iII", Errno::BadDescriptor),
    ("fd_filestat_get", "ii", Errno::BadDescriptor),
    ("fd_filestat_set_size", "iI", Errno::BadDescriptor),
    ("fd_filestat_set_times", "iIIi", Errno::BadDescriptor),
    ("fd_pread", "iiiIi", Errno::NotImplemented),
    ("fd_prestat_dir_name", "iii", Errno::NotImplemented),
    // This error ends a runtime's search for preopened directories.
    ("fd_prestat_get", "ii", Errno::BadDescriptor),
    ("fd_pwrite", "iiiIi", Errno::BadDescriptor),
    ("fd_read", "iiii", Errno::NotImplemented),
    ("fd_readdir", "iiiIi", Errno::BadDescriptor),
    ("fd_renumber", "ii", Errno::BadDescriptor),
    ("fd_seek", "iIii", Errno::BadDescriptor),
    ("fd_sync", "i", Errno::Success),
    ("fd_tell", "ii", Errno::BadDescriptor),
    ("path_create_directory", "iii", Errno::NotSupported),
    ("path_filestat_get", "iiiii", Errno::NotSupported),
    ("path_filestat_set_times", "iiiiIIi", Errno::NotSupported),
    ("path_link", "iiiiiii", Errno::NotSupported),
    ("path_open", "iiiiiIIii", Errno::NoEntry),
    ("path_readlink", "iiiiii", Errno::NotSupported),
    ("path_remove_directory", "iii", Errno::NotSupported),
    ("path_rename", "iiiiii", Errno::NotSupported),
    ("path_symlink", "iiiii", Errno::NotSupported),
    ("path_unlink_file", "iii", Errno::NotSupported),
    ("proc_raise", "i", Errno::NotSupported),
    ("sched_yield", "", Errno::Success),
    ("sock_accept", "iii", Errno::NotSupported),
    ("sock_recv", "iiiiii", Errno::NotSupported),
    ("sock_send", "iiiii", Errno::NotSupported),
    ("sock_shutdown", "ii", Errno::NotSupported),
];

pub(super) fn define(linker: &mut Linker<State>) -> wasmtime::Result<()> {
    const MODULE: &str = "wasi_snapshot_preview1";
    macro_rules! wasi {
        ($name:literal, |$state:pat_param, $memory:pat_param $(, $parameter:ident: $type:ty)*| $body:expr) => {
            linker.func_wrap(MODULE, $name, |mut caller: Caller<'_, State> $(, $parameter: $type)*| {
                let result: Result<(), Errno> = super::run(&mut caller, |$state, $memory| $body)?;
                wasmtime::Result::<u32>::Ok(result.err().unwrap_or(Errno::Success) as u32)
            })?
        };
    }

    wasi!("fd_write", |state,
                       memory,
                       fd: u32,
                       vectors: u32,
                       count: u32,
                       written_out: u32| {
        let written = write(state, memory, output(fd)?, vectors, count)?;
        Ok(memory.set_u32(written_out, written)?)
    });
    wasi!("fd_fdstat_get", |_, memory, fd: u32, stat_out: u32| {
        const RIGHT_TO_WRITE: u8 = 64;
        output(fd)?;
        let mut stat = [0; 24];
        stat[8] = RIGHT_TO_WRITE;
        Ok(memory.set(stat_out, &stat)?)
    });
    wasi!(
        "args_sizes_get",
        |_, memory, count_out: u32, size_out: u32| {
            memory.set_u32(count_out, 0)?;
            Ok(memory.set_u32(size_out, 0)?)
        }
    );
    wasi!(
        "environ_sizes_get",
        |state, memory, count_out: u32, size_out: u32| {
            let variables = &state.plugin.config.environment;
            let sizes = variables
                .iter()
                .map(|(name, value)| name.len() + value.len() + 2);
            memory.set_u32(count_out, variables.len() as u32)?;
            Ok(memory.set_u32(size_out, sizes.sum::<usize>() as u32)?)
        }
    );
    wasi!("environ_get", |state, memory, pointers: u32, text: u32| {
        let (mut pointers, mut text) = (pointers, text);
        for (name, value) in &state.plugin.config.environment {
            let variable = format!("{name}={value}\0");
            memory.set_u32(pointers, text)?;
            memory.set(text, variable.as_bytes())?;
            pointers = pointers.saturating_add(4);
            text = text.saturating_add(variable.len() as u32);
        }
        Ok(())
    });
    wasi!(
        "clock_time_get",
        |_, memory, id: u32, _precision: u64, time_out: u32| {
            let now = clock(id)?.now().map_err(|_| Errno::NotSupported)?;
            Ok(memory.set_u64(time_out, Duration::from(now).as_nanos() as u64)?)
        }
    );
    wasi!(
        "clock_res_get",
        |_, memory, id: u32, resolution_out: u32| {
            clock(id)?;
            Ok(memory.set_u64(resolution_out, 1)?)
        }
    );
    wasi!("random_get", |_, memory, pointer: u32, length: u32| {
        if length > MAX_RANDOM_BYTES {
            return Err(Errno::Invalid);
        }
        rand::fill(memory.get_mut(pointer, length as usize)?);
        Ok(())
    });
    // Go's runtime stops unless this succeeds.
    wasi!("poll_oneoff", |_,
                          memory,
                          _subscriptions: u32,
                          _events: u32,
                          _count: u32,
                          count_out: u32| {
        Ok(memory.set_u32(count_out, 0)?)
    });
    linker.func_wrap(MODULE, "proc_exit", |code: u32| -> wasmtime::Result<()> {
        Err(TrapCause::Exit(code).into())
    })?;
    for (name, parameters, result) in CONSTANT {
        let parameters = parameters.chars().map(|letter| match letter {
            'I' => ValType::I64,
            _ => ValType::I32,
        });
        let signature = FuncType::new(linker.engine(), parameters, [ValType::I32]);
        linker.func_new(MODULE, name, signature, |_, _, results| {
            results[0] = Val::I32(*result as i32);
            Ok(())
        })?;
    }
    linker.alias_module(MODULE, "wasi_unstable")?;

    // Emscripten's runtime imports these.
    linker.func_wrap("env", "emscripten_notify_memory_growth", |_: u32| {})?;
    linker.func_wrap("env", "pthread_equal", |a: u32, b: u32| u32::from(a == b))?;
    Ok(())
}

fn output(fd: u32) -> Result<Output, Errno> {
    match fd {
        1 => Ok(Output::Stdout),
        2 => Ok(Output::Stderr),
        _ => Err(Errno::BadDescriptor),
    }
}

fn clock(id: u32) -> Result<ClockId, Errno> {
    match id {
        0 => Ok(ClockId::CLOCK_REALTIME),
        1 => Ok(ClockId::CLOCK_MONOTONIC),
        _ => Err(Errno::NotSupported),
    }
}

fn write(
    state: &mut State,
    memory: &Memory<'_>,
    output: Output,
    vectors: u32,
    count: u32,
) -> Result<u32, Errno> {
    let mut written = 0;
    for vector in memory
        .get(vectors, count.min(MAX_IO_VECTORS) * 8)?
        .as_chunks()
        .0
    {
        let (pointer, length) = two_u32(*vector);
        let bytes = memory.get(pointer, length)?;
        let bytes = &bytes[..bytes.len().min(MAX_WRITE_BYTES - written)];
        state.log.write(output, bytes);
        written += bytes.len();
    }
    Ok(written as u32)
}
