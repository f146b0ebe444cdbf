// SPDX-License-Identifier: Apache-2.0
//! Checked access to the guest's memory, and the ABI's encodings of maps and property paths.

use crate::abi::Status;
use crate::host::Pair;
use crate::limits::Limits;

const MAX_PATH_BYTES: usize = 4096;

/// The guest's linear memory. A range outside it is `InvalidMemoryAccess`.
pub(crate) struct Memory<'a>(pub(crate) &'a mut [u8]);

impl Memory<'_> {
    pub(crate) fn get(&self, pointer: u32, length: u32) -> Result<&[u8], Status> {
        let rest = self.0.get(pointer as usize..);
        rest.and_then(|rest| rest.get(..length as usize))
            .ok_or(Status::InvalidMemoryAccess)
    }

    pub(crate) fn get_mut(&mut self, pointer: u32, length: usize) -> Result<&mut [u8], Status> {
        let rest = self.0.get_mut(pointer as usize..);
        rest.and_then(|rest| rest.get_mut(..length))
            .ok_or(Status::InvalidMemoryAccess)
    }

    pub(crate) fn set(&mut self, pointer: u32, bytes: &[u8]) -> Result<(), Status> {
        self.get_mut(pointer, bytes.len())?.copy_from_slice(bytes);
        Ok(())
    }

    pub(crate) fn set_u32(&mut self, pointer: u32, value: u32) -> Result<(), Status> {
        self.set(pointer, &value.to_le_bytes())
    }

    pub(crate) fn set_u64(&mut self, pointer: u32, value: u64) -> Result<(), Status> {
        self.set(pointer, &value.to_le_bytes())
    }
}

/// Reads eight bytes as two little-endian numbers.
pub(crate) fn two_u32(bytes: [u8; 8]) -> (u32, u32) {
    let both = u64::from_le_bytes(bytes);
    (both as u32, (both >> 32) as u32)
}

/// Why a map from the guest is refused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MapError {
    Malformed,
    InvalidHeader,
    TooLarge,
}

/// Decodes a map, without validating its headers.
///
/// ```text
/// count: u32, count * (name length: u32, value length: u32), count * (name, NUL, value, NUL)
/// ```
pub(crate) fn decode_map<'a>(bytes: &'a [u8], limits: &Limits) -> Result<Vec<Pair<'a>>, MapError> {
    // The specification allows both as an empty map.
    if matches!(bytes, [] | [0]) {
        return Ok(Vec::new());
    }
    let (count, rest) = bytes.split_first_chunk().ok_or(MapError::Malformed)?;
    let count = u32::from_le_bytes(*count) as usize;
    let split = rest.split_at_checked(count.saturating_mul(8));
    let (lengths, mut text) = split.ok_or(MapError::Malformed)?;
    if count > limits.header_count || text.len() > limits.header_bytes + 2 * count {
        return Err(MapError::TooLarge);
    }
    let mut take = |length: u32| match text.split_at_checked(length as usize) {
        Some((taken, [0, rest @ ..])) => {
            text = rest;
            Ok(taken)
        }
        _ => Err(MapError::Malformed),
    };
    let mut pairs = Vec::with_capacity(count);
    for lengths in lengths.as_chunks().0 {
        let (name, value) = two_u32(*lengths);
        pairs.push((take(name)?, take(value)?));
    }
    match text {
        [] => Ok(pairs),
        _ => Err(MapError::Malformed),
    }
}

/// Encodes the headers that `visit_all` visits, which it does twice. An empty map has no bytes.
pub(crate) fn encode_map(
    out: &mut Vec<u8>,
    mut visit_all: impl FnMut(&mut dyn FnMut(&[u8], &[u8])),
) {
    let mut count = 0_u32;
    out.extend_from_slice(&[0; 4]);
    visit_all(&mut |name, value| {
        count += 1;
        out.extend_from_slice(&(name.len() as u32).to_le_bytes());
        out.extend_from_slice(&(value.len() as u32).to_le_bytes());
    });
    out[..4].copy_from_slice(&count.to_le_bytes());
    visit_all(&mut |name, value| {
        for text in [name, value] {
            out.extend_from_slice(text);
            out.push(0);
        }
    });
    if count == 0 {
        out.clear();
    }
}

/// Whether a header or pseudo-header can be sent (RFC 9110, sections 5.1 and 5.5).
pub(crate) fn is_valid_header((name, value): Pair<'_>) -> bool {
    let name = name.strip_prefix(b":").unwrap_or(name);
    let is_token = |byte: &u8| {
        byte.is_ascii_alphanumeric() || *byte == b'-' || b"!#$%&'*+.^_`|~".contains(byte)
    };
    !name.is_empty()
        && name.iter().all(is_token)
        && value
            .iter()
            .all(|byte| !byte.is_ascii_control() || *byte == b'\t')
}

/// Splits a property path at its NUL bytes. Some SDKs also end it with one.
pub(crate) fn decode_path(bytes: &[u8]) -> Option<Vec<&str>> {
    if bytes.len() > MAX_PATH_BYTES {
        return None;
    }
    let path = str::from_utf8(bytes).ok()?;
    Some(path.split_terminator('\0').collect())
}
