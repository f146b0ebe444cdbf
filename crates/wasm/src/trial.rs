// SPDX-License-Identifier: Apache-2.0
//! Trial compilation: compiles a module in a child process, under limits on memory and CPU time.
//!
//! A module's size does not bound what Cranelift needs for it, and a thread cannot be stopped. Compiling is
//! deterministic, so a module that passes the trial costs the proxy as much again, and no more. The child's machine code
//! is discarded, because wasmtime has no safe way to load it.
//!
//! The child gets its limits as arguments and the module on standard input, and answers with its exit code.

use std::io::{self, Read as _, Write as _};
use std::path::PathBuf;
use std::process::{Command, ExitCode, Stdio};
use std::time::Duration;

use nix::time::ClockId;

use crate::engine::engine;
use crate::error::LoadError;
use crate::limits::Limits;

/// The stack that a thread needs to compile a module.
pub const COMPILER_STACK_BYTES: usize = 8 << 20;

/// Compiling may take this much memory, plus [`MEMORY_PER_MODULE_BYTE`]. That is several times what real modules need.
const BASE_MEMORY_BYTES: usize = 32 << 20;
const MEMORY_PER_MODULE_BYTE: usize = 256;

/// How often the child measures itself. An rlimit would count the allocator's reserved address space, not its use.
const CHECK_INTERVAL: Duration = Duration::from_millis(2);

const EXIT_MEMORY_LIMIT: u8 = 10;
const EXIT_CPU_LIMIT: u8 = 11;

/// Runs trial compilations.
#[derive(Debug, Clone)]
pub struct TrialCompiler {
    /// A program that calls [`Self::child_main`] if its first argument is [`Self::SUBCOMMAND`].
    pub program: PathBuf,
    /// The limit for the largest modules. Smaller ones have a lower limit.
    pub memory_bytes: usize,
    pub cpu_time: Duration,
}

impl TrialCompiler {
    pub const SUBCOMMAND: &str = "wasm-trial-compile";

    /// Blocks until the child has ended. An invalid module passes if the compiler rejects it within the limits.
    pub(crate) fn check(&self, module: &[u8]) -> Result<(), LoadError> {
        let memory_bytes = self
            .memory_bytes
            .min(BASE_MEMORY_BYTES + MEMORY_PER_MODULE_BYTE * module.len());
        let not_run = |error: io::Error| LoadError::CompilerProcess(error.to_string());

        let mut child = Command::new(&self.program)
            .arg(Self::SUBCOMMAND)
            .arg(memory_bytes.to_string())
            .arg(self.cpu_time.as_millis().to_string())
            .env_clear()
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map_err(not_run)?;
        let written = child.stdin.take().map(|mut input| input.write_all(module));
        let status = child.wait().map_err(not_run)?;

        match status.code().and_then(|code| u8::try_from(code).ok()) {
            Some(0) => written.unwrap_or(Ok(())).map_err(not_run),
            Some(EXIT_MEMORY_LIMIT) => Err(LoadError::CompileMemoryLimit {
                module_bytes: module.len(),
                limit: memory_bytes,
            }),
            Some(EXIT_CPU_LIMIT) => Err(LoadError::CompileCpuLimit(self.cpu_time)),
            _ => Err(LoadError::CompilerProcess(status.to_string())),
        }
    }

    /// The child's `main`. `arguments` are those after the subcommand.
    pub fn child_main(arguments: impl Iterator<Item = String>) -> ExitCode {
        let numbers: Result<Vec<u64>, _> = arguments.map(|text| text.parse()).collect();
        let Ok(&[memory_bytes, cpu_millis]) = numbers.as_deref() else {
            return ExitCode::FAILURE;
        };
        supervise(memory_bytes, Duration::from_millis(cpu_millis)).unwrap_or(ExitCode::FAILURE)
    }
}

/// Compiles standard input on another thread, until that ends or exceeds a limit.
fn supervise(memory_bytes: u64, cpu_time: Duration) -> io::Result<ExitCode> {
    // If the pod runs out of memory first, the kernel should kill this process and not the proxy.
    let _optional = std::fs::write("/proc/self/oom_score_adj", "1000");

    let mut module = Vec::new();
    io::stdin().read_to_end(&mut module)?;
    let engine = engine(&Limits::default()).map_err(io::Error::other)?;
    let max_resident_bytes = anonymous_bytes()?.saturating_add(memory_bytes);
    let compiler = std::thread::Builder::new()
        .stack_size(COMPILER_STACK_BYTES)
        .spawn(move || drop(wasmtime::Module::from_binary(&engine, &module)))?;

    while !compiler.is_finished() {
        if anonymous_bytes()? > max_resident_bytes {
            return Ok(EXIT_MEMORY_LIMIT.into());
        }
        if Duration::from(ClockId::CLOCK_PROCESS_CPUTIME_ID.now()?) > cpu_time {
            return Ok(EXIT_CPU_LIMIT.into());
        }
        std::thread::park_timeout(CHECK_INTERVAL);
    }
    Ok(compiler
        .join()
        .map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS))
}

/// The resident memory of this process, without the pages of its program file.
fn anonymous_bytes() -> io::Result<u64> {
    let status = std::fs::read_to_string("/proc/self/status")?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("RssAnon:"));
    let kib = line.and_then(|line| line.split_whitespace().next()?.parse::<u64>().ok());
    Ok(kib.ok_or(io::ErrorKind::InvalidData)? << 10)
}
