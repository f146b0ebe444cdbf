// SPDX-License-Identifier: Apache-2.0
//! The compiler's settings, which the runtime and the trial compilation share.

use wasmtime::{Config, Engine, OptLevel, RegallocAlgorithm};

use crate::limits::Limits;

pub(crate) fn engine(limits: &Limits) -> wasmtime::Result<Engine> {
    let mut config = Config::new();
    config
        .epoch_interruption(true)
        .max_wasm_stack(limits.stack_bytes)
        .wasm_memory64(false)
        .wasm_exceptions(true)
        .generate_address_map(false)
        .native_unwind_info(false);
    if cfg!(debug_assertions) {
        // An unoptimized Cranelift takes minutes to optimize a large module.
        config
            .cranelift_opt_level(OptLevel::None)
            .cranelift_regalloc_algorithm(RegallocAlgorithm::SinglePass);
    }
    Engine::new(&config)
}
