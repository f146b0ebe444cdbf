// SPDX-License-Identifier: Apache-2.0
//! Header maps. A stream's maps belong to the [`Host`](crate::Host); a callout's are read-only.

use wasmtime::Linker;

use crate::abi::{MapType, Status};
use crate::host::Pair;
use crate::memory::{self, MapError};
use crate::state::State;

const LAST_MAP: u32 = 7;

pub(super) fn define(linker: &mut Linker<State>) -> wasmtime::Result<()> {
    import!(
        linker,
        "proxy_get_header_map_size",
        |state, memory, map, size_out| {
            let mut size = 0;
            visit(state, map, &mut |name, value| {
                size += name.len() + value.len()
            })?;
            memory.set_u32(size_out, size as u32)
        }
    );
    import!(linker, "proxy_get_header_map_pairs", |state, _, map, pointer, length| => (pointer, length, out) {
        if map > LAST_MAP {
            return Err(Status::BadArgument);
        }
        // As in Envoy, a map that is not available reads as empty.
        memory::encode_map(out, |visitor| visit(state, map, visitor).unwrap_or_default());
        Ok(())
    });
    import!(linker, "proxy_get_header_map_value", |state, memory, map, name, name_length, pointer, length|
        => (pointer, length, out) get(state, map, memory.get(name, name_length)?, out));
    import!(
        linker,
        "proxy_set_header_map_pairs",
        |state, memory, map, pairs, length| {
            let map = writable(map)?;
            let pairs =
                state.decode_headers(memory.get(pairs, length)?, "proxy_set_header_map_pairs")?;
            state.host.set_headers(state.context, map, &pairs)
        }
    );
    import!(
        linker,
        "proxy_add_header_map_value",
        |state, memory, map, name, name_length, value, value_length| {
            let map = writable(map)?;
            let pair = (
                memory.get(name, name_length)?,
                memory.get(value, value_length)?,
            );
            check(state, map, pair, b"")
                .map_err(|error| state.refuse_map(error, "proxy_add_header_map_value"))?;
            state.host.add_header(state.context, map, pair)
        }
    );
    import!(
        linker,
        "proxy_replace_header_map_value",
        |state, memory, map, name, name_length, value, value_length| {
            let map = writable(map)?;
            let pair = (
                memory.get(name, name_length)?,
                memory.get(value, value_length)?,
            );
            check(state, map, pair, pair.0)
                .map_err(|error| state.refuse_map(error, "proxy_replace_header_map_value"))?;
            state.host.replace_header(state.context, map, pair)
        }
    );
    import!(
        linker,
        "proxy_remove_header_map_value",
        |state, memory, map, name, name_length| {
            let map = writable(map)?;
            let name = memory.get(name, name_length)?;
            match name.len() > state.plugin.limits.header_bytes {
                true => Ok(()),
                false => state.host.remove_header(state.context, map, name),
            }
        }
    );
    Ok(())
}

fn writable(map: u32) -> Result<MapType, Status> {
    MapType::from_abi(map).ok_or(Status::BadArgument)
}

fn visit(state: &mut State, map: u32, visitor: &mut dyn FnMut(&[u8], &[u8])) -> Result<(), Status> {
    if let Some(map) = MapType::from_abi(map) {
        return state.host.headers(state.context, map, visitor);
    }
    let headers = state
        .callouts
        .delivery
        .map(map)
        .ok_or(Status::BadArgument)?;
    headers
        .iter()
        .for_each(|(name, value)| visitor(name, value));
    Ok(())
}

fn get(state: &mut State, map: u32, name: &[u8], out: &mut Vec<u8>) -> Result<(), Status> {
    if name.len() > state.plugin.limits.header_bytes {
        return Err(Status::NotFound);
    }
    if let Some(map) = MapType::from_abi(map) {
        return state.host.header(state.context, map, name, out);
    }
    let headers = state
        .callouts
        .delivery
        .map(map)
        .ok_or(Status::BadArgument)?;
    let found = headers
        .iter()
        .find(|(other, _)| other.eq_ignore_ascii_case(name));
    out.extend_from_slice(&found.ok_or(Status::NotFound)?.1);
    Ok(())
}

/// Checks a new header, and the size that the map will have with it and without the header `replaced`.
fn check(state: &mut State, map: MapType, pair: Pair<'_>, replaced: &[u8]) -> Result<(), MapError> {
    let (mut count, mut bytes) = (1, pair.0.len() + pair.1.len());
    let visited = state.host.headers(state.context, map, &mut |name, value| {
        if !name.eq_ignore_ascii_case(replaced) {
            count += 1;
            bytes += name.len() + value.len();
        }
    });
    // Trailers may not exist before the first is added.
    visited.unwrap_or_default();
    if count > state.plugin.limits.header_count || bytes > state.plugin.limits.header_bytes {
        return Err(MapError::TooLarge);
    }
    match memory::is_valid_header(pair) {
        true => Ok(()),
        false => Err(MapError::InvalidHeader),
    }
}
