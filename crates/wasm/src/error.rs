// SPDX-License-Identifier: Apache-2.0
//! Why a plugin did not load, or stopped. Each message is one line, with the guest's text escaped.

use std::time::Duration;

use crate::budget::BudgetExceeded;
use crate::log::escape;

/// The longest text from a module or from wasmtime in a message.
const MAX_DETAIL_BYTES: usize = 512;

/// Why a module was not compiled, or a VM not started.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LoadError {
    #[error("cannot start the Wasm runtime: {0}")]
    Runtime(String),
    #[error("not a valid Wasm module: {0}")]
    InvalidModule(String),
    #[error(
        "compiling the module takes more than {limit} bytes of memory, the limit for a module of {module_bytes} bytes"
    )]
    CompileMemoryLimit { module_bytes: usize, limit: usize },
    #[error("compiling the module takes more than {0:?} of CPU time")]
    CompileCpuLimit(Duration),
    #[error("the compiler's process failed: {0}")]
    CompilerProcess(String),
    #[error("the plugin {0}")]
    Budget(#[from] BudgetExceeded),
    #[error("the module uses proxy-wasm ABI {0}; only 0.1.0, 0.2.0 and 0.2.1 are supported")]
    UnsupportedAbi(String),
    #[error("the module is not a proxy-wasm plugin: it does not export {0}")]
    MissingExport(&'static str),
    #[error("the module's export {0} has the wrong type")]
    ExportType(&'static str),
    #[error("the host cannot provide the module's imports: {0}")]
    Import(String),
    #[error("the plugin failed to start: {0}")]
    Trap(#[from] Trap),
    #[error("the plugin refused to start: proxy_on_vm_start returned false")]
    StartRefused,
    #[error("the plugin rejected its configuration: proxy_on_configure returned false")]
    ConfigurationRejected,
}

/// Why a VM stopped. It runs no further callback.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{callback}: {cause}")]
pub struct Trap {
    /// The guest's export that was running.
    pub callback: &'static str,
    pub cause: TrapCause,
}

/// What stopped a callback.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum TrapCause {
    #[error("exceeded the CPU time limit of {0:?}")]
    CpuLimit(Duration),
    #[error("exceeded the memory limit of {0} bytes")]
    MemoryLimit(usize),
    #[error("exceeded the table limit of {0} elements")]
    TableLimit(usize),
    #[error(transparent)]
    Budget(BudgetExceeded),
    #[error("exceeded the stack limit")]
    StackOverflow,
    #[error("exited with code {0}")]
    Exit(u32),
    #[error("{0}")]
    Other(String),
}

impl LoadError {
    /// Whether a [`MemoryBudget`](crate::MemoryBudget) had no room, so that a later attempt may succeed.
    pub fn is_over_budget(&self) -> bool {
        match self {
            Self::Trap(trap) => matches!(trap.cause, TrapCause::Budget(_)),
            other => matches!(other, Self::Budget(_)),
        }
    }
}

impl Trap {
    /// The cause as a metric label.
    pub fn reason(&self) -> &'static str {
        match self.cause {
            TrapCause::CpuLimit(_) => "cpu_limit",
            TrapCause::MemoryLimit(_) | TrapCause::TableLimit(_) | TrapCause::Budget(_) => {
                "memory_limit"
            }
            TrapCause::StackOverflow => "stack_overflow",
            TrapCause::Exit(_) => "exit",
            TrapCause::Other(_) => "trap",
        }
    }
}

impl TrapCause {
    pub(crate) fn from_wasmtime(error: &wasmtime::Error) -> Self {
        if let Some(cause) = error.downcast_ref::<Self>() {
            return cause.clone();
        }
        if error.downcast_ref() == Some(&wasmtime::Trap::StackOverflow) {
            return Self::StackOverflow;
        }
        let mut text = error.root_cause().to_string();
        if let Some(backtrace) = error.downcast_ref::<wasmtime::WasmBacktrace>() {
            let frames = backtrace.frames().iter();
            for (depth, name) in frames.filter_map(|frame| frame.func_name()).enumerate() {
                text.push_str(if depth == 0 { ", in " } else { " < " });
                text.push_str(&detail(name));
            }
        }
        Self::Other(detail(&text))
    }
}

/// Makes text that a module can influence fit for a message.
pub(crate) fn detail(text: &str) -> String {
    escape(text.as_bytes(), MAX_DETAIL_BYTES)
}
