// SPDX-License-Identifier: Apache-2.0
//! The functions that only ABI 0.1.0 has.

use wasmtime::Linker;

use crate::abi::StreamType;
use crate::state::State;

pub(super) fn define(linker: &mut Linker<State>) -> wasmtime::Result<()> {
    import!(linker, "proxy_get_configuration", |state, _, pointer, length| => (pointer, length, out) {
        out.extend_from_slice(&state.plugin.config.configuration);
        Ok(())
    });
    import!(linker, "proxy_continue_request", |state, _| {
        state
            .host
            .continue_stream(state.context, StreamType::Request)
    });
    import!(linker, "proxy_continue_response", |state, _| {
        state
            .host
            .continue_stream(state.context, StreamType::Response)
    });

    // The proxy always routes by the edited headers.
    import!(linker, "proxy_clear_route_cache", |_, _| Ok(()));
    Ok(())
}
