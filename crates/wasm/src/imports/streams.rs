// SPDX-License-Identifier: Apache-2.0
//! Buffers, stream control and local responses.

use std::ops::Range;

use wasmtime::Linker;

use crate::abi::{Status, StreamType};
use crate::host::{LocalResponse, Pair};
use crate::memory::{self, MapError};
use crate::state::State;

const VM_CONFIGURATION: u32 = 6;
const PLUGIN_CONFIGURATION: u32 = 7;
const LAST_BUFFER: u32 = 8;
const MAX_DETAILS_BYTES: usize = 256;
const LOCAL_RESPONSE: &str = "proxy_send_local_response";

pub(super) fn define(linker: &mut Linker<State>) -> wasmtime::Result<()> {
    import!(linker, "proxy_get_buffer_bytes", |state, _, kind, start, count, pointer, length| => (pointer, length, out) {
        let buffer = buffer(state, kind)?;
        out.extend_from_slice(&buffer[clamp(start, count, buffer.len())]);
        Ok(())
    });
    import!(
        linker,
        "proxy_get_buffer_status",
        |state, memory, kind, size_out, flags_out| {
            memory.set_u32(size_out, buffer(state, kind)?.len() as u32)?;
            memory.set_u32(flags_out, 0)
        }
    );
    import!(
        linker,
        "proxy_set_buffer_bytes",
        |state, memory, kind, start, count, data, length| {
            let size = buffer(state, kind)?.len();
            let (stream, data) = (stream(kind)?, memory.get(data, length)?);
            let range = clamp(start, count, size);
            if data.len() > range.len() {
                state
                    .check_buffer_size(size - range.len() + data.len(), "proxy_set_buffer_bytes")?;
            }
            state.host.set_buffer(state.context, stream, range, data)
        }
    );
    import!(linker, "proxy_continue_stream", |state, _, kind| {
        state.host.continue_stream(state.context, stream(kind)?)
    });
    import!(linker, "proxy_close_stream", |state, _, kind| {
        state.host.close_stream(state.context, stream(kind)?)
    });
    // An invalid part is left out, and the response is still sent. Otherwise a guest that ignores the status would let
    // through a request that it meant to deny.
    import!(
        linker,
        "proxy_send_local_response",
        |state,
         memory,
         status,
         details,
         details_length,
         body,
         body_length,
         headers,
         headers_length,
         grpc_status| {
            let details = printable(memory.get(details, details_length)?);
            let body = memory.get(body, body_length)?;
            let response = LocalResponse {
                headers: &valid_headers(state, memory.get(headers, headers_length)?),
                status: final_status(state, status),
                details: &details,
                body: state
                    .check_buffer_size(body.len(), LOCAL_RESPONSE)
                    .map_or(&[], |()| body),
                // The SDKs pass -1 for none.
                grpc_status: Some::<u32>(grpc_status).filter(|status| *status <= 16),
            };
            state.host.send_local_response(state.context, response)
        }
    );
    Ok(())
}

fn stream(number: u32) -> Result<StreamType, Status> {
    StreamType::from_abi(number).ok_or(Status::BadArgument)
}

fn buffer(state: &mut State, number: u32) -> Result<&[u8], Status> {
    match (StreamType::from_abi(number), number) {
        (Some(stream), _) => state.host.buffer(state.context, stream),
        (None, VM_CONFIGURATION) => Ok(&[]),
        (None, PLUGIN_CONFIGURATION) => Ok(&state.plugin.config.configuration),
        (None, ..=LAST_BUFFER) => state
            .callouts
            .delivery
            .buffer(number)
            .ok_or(Status::NotFound),
        (None, _) => Err(Status::BadArgument),
    }
}

fn clamp(start: u32, count: u32, size: usize) -> Range<usize> {
    let start = size.min(start as usize);
    start..size.min(start.saturating_add(count as usize))
}

fn printable(details: &[u8]) -> String {
    let bytes = details.iter().take(MAX_DETAILS_BYTES);
    let printable = bytes.map(|byte| if byte.is_ascii_graphic() { *byte } else { b'_' });
    printable.map(char::from).collect()
}

fn final_status(state: &mut State, status: u32) -> u16 {
    if !(200..600).contains(&status) {
        state.log.refusal("invalid_status", LOCAL_RESPONSE);
        return 500;
    }
    status as u16
}

fn valid_headers<'a>(state: &mut State, bytes: &'a [u8]) -> Vec<Pair<'a>> {
    let mut pairs = memory::decode_map(bytes, &state.plugin.limits).unwrap_or_else(|error| {
        state.refuse_map(error, LOCAL_RESPONSE);
        Vec::new()
    });
    let count = pairs.len();
    pairs.retain(|pair| memory::is_valid_header(*pair));
    if pairs.len() < count {
        state.refuse_map(MapError::InvalidHeader, LOCAL_RESPONSE);
    }
    pairs
}
