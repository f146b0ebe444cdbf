// SPDX-License-Identifier: Apache-2.0
//! HPACK (RFC 7541) encoding and decoding of HTTP/2 field blocks.
//!
//! Independent of frames and field semantics. The decoder supports the whole format: static and dynamic table, Huffman
//! coding and size updates. The encoder never uses the dynamic table, so its blocks are independent of each other.
//!
//! Time is linear in the size of the block and of its decoded fields. Memory is bounded by the table size and, during
//! decoding, by the block's longest string. There is no allocation per field.

mod encoder;
mod huffman;
mod table;

#[cfg(test)]
mod tests;

pub(crate) use encoder::Encoder;

use table::{EntryName, OVERHEAD, Table};

/// Initial dynamic table size (RFC 9113 §6.5.2).
const DEFAULT_TABLE_SIZE: usize = 4096;

/// A block may start with two size updates: the smallest and the final size since the previous block (RFC 7541 §4.2).
const MAX_SIZE_UPDATES: usize = 2;

/// Maximum continuation bytes of an integer, which limits it to 36 bits.
const MAX_CONTINUATION: u32 = 5;

/// Capacity that each string scratch buffer retains between blocks.
const RETAINED_SCRATCH_SIZE: usize = 1024;

/// An HPACK decoding error. Always a connection error of type COMPRESSION_ERROR, because the two sides' tables may now
/// differ (RFC 9113 §4.3).
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HpackError {
    /// The block ends in the middle of a field.
    #[error("the field block ends within a field")]
    Truncated,
    /// An integer is longer than any valid value.
    #[error("an integer in the field block is too large")]
    Integer,
    /// The index is in neither the static nor the dynamic table.
    #[error("the field block refers to entry {0}, which is in no table")]
    Index(usize),
    /// The end-of-string symbol must never be sent.
    #[error("a Huffman-coded string contains the end-of-string symbol")]
    EndOfString,
    /// The bits after the last symbol are not a prefix of the end-of-string symbol.
    #[error("the padding of a Huffman-coded string is not all ones")]
    PaddingBits,
    /// Padding only fills the last byte.
    #[error("the padding of a Huffman-coded string is longer than 7 bits")]
    PaddingLength,
    /// A size update exceeds our SETTINGS_HEADER_TABLE_SIZE.
    #[error("dynamic table size update to {size}, but at most {allowed} is allowed")]
    SizeUpdateTooLarge {
        /// Requested size, in bytes.
        size: usize,
        /// Our limit, in bytes.
        allowed: usize,
    },
    /// Size updates come first.
    #[error("dynamic table size update after a field")]
    SizeUpdateAfterField,
    /// More size updates than a block can need.
    #[error("more than {MAX_SIZE_UPDATES} dynamic table size updates in one field block")]
    SizeUpdates,
}

/// Whether all fields of a block were reported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(crate) enum DecodeStatus {
    /// All fields were reported.
    Complete,
    /// Only the fields within the header list limit were reported.
    TooLong,
}

/// Decodes the blocks of one direction of a connection, in the order received.
pub(crate) struct Decoder {
    table: Table,
    /// Current limit for size updates.
    allowed: usize,
    /// The limit once the peer has acknowledged our SETTINGS.
    max_table: usize,
    name: Vec<u8>,
    value: Vec<u8>,
}

impl Decoder {
    /// `max_table` is our SETTINGS_HEADER_TABLE_SIZE, in bytes. The default of 4096 applies until
    /// [`settings_acknowledged`](Self::settings_acknowledged) is called.
    pub(crate) fn new(max_table: usize) -> Self {
        Self {
            table: Table::new(DEFAULT_TABLE_SIZE),
            allowed: DEFAULT_TABLE_SIZE,
            max_table,
            name: Vec::new(),
            value: Vec::new(),
        }
    }

    /// Applies our table size limit, from the peer's next block on (RFC 7541 §4.2).
    pub(crate) fn settings_acknowledged(&mut self) {
        self.allowed = self.max_table;
    }

    /// Decodes a whole block and calls `field` with each name and value, in order.
    ///
    /// `max_list` limits the sum of name, value and 32 bytes per field (RFC 9113 §6.5.2). Once it is exceeded no more
    /// fields are reported, but the rest of the block is still decoded to keep the table in sync.
    ///
    /// # Errors
    /// The block is malformed. Neither the connection nor the decoder can be used afterwards.
    pub(crate) fn decode(
        &mut self,
        block: &[u8],
        max_list: usize,
        field: impl FnMut(&[u8], &[u8]),
    ) -> Result<DecodeStatus, HpackError> {
        let mut input = self.apply_size_updates(block)?;
        let mut sink = FieldSink {
            left: Some(max_list),
            field,
        };
        while let Some(first) = input.first() {
            let representation = Representation::from_byte(*first);
            let index = read_integer(&mut input, representation.prefix())?;
            let name = match (representation, index) {
                (Representation::Indexed, _) => {
                    let (name, value) = self.table.get(index).ok_or(HpackError::Index(index))?;
                    sink.field(name, value);
                    continue;
                }
                (Representation::SizeUpdate, _) => return Err(HpackError::SizeUpdateAfterField),
                (_, 0) => EntryName::Literal(read_string(&mut input, &mut self.name)?),
                _ => self.table.name(index).ok_or(HpackError::Index(index))?,
            };
            let value = read_string(&mut input, &mut self.value)?;
            sink.field(self.table.resolve(&name), value);
            if representation == Representation::Inserted {
                self.table.insert(name, value);
            }
        }
        for scratch in [&mut self.name, &mut self.value] {
            scratch.clear();
            scratch.shrink_to(RETAINED_SCRATCH_SIZE);
        }
        Ok(match sink.left {
            Some(_) => DecodeStatus::Complete,
            None => DecodeStatus::TooLong,
        })
    }

    /// Applies the size updates at the start of `block` and returns the remainder.
    fn apply_size_updates<'b>(&mut self, mut block: &'b [u8]) -> Result<&'b [u8], HpackError> {
        let allowed = self.allowed;
        let mut count = 0;
        while let Some(first) = block.first()
            && Representation::from_byte(*first) == Representation::SizeUpdate
        {
            count += 1;
            if count > MAX_SIZE_UPDATES {
                return Err(HpackError::SizeUpdates);
            }
            let size = read_integer(&mut block, Representation::SizeUpdate.prefix())?;
            if size > allowed {
                return Err(HpackError::SizeUpdateTooLarge { size, allowed });
            }
            self.table.resize(size);
        }
        // RFC 7541 §4.2 requires a size update here, but an encoder that never inserts may harmlessly omit it. One that
        // does insert is now out of sync and will fail with an invalid index.
        if self.table.limit() > allowed {
            self.table.resize(allowed);
        }
        Ok(block)
    }
}

/// The field representation, selected by the first byte (RFC 7541 §6).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Representation {
    Indexed,
    Inserted,
    SizeUpdate,
    /// Without indexing, or never indexed. The difference matters only when the field is re-encoded.
    Literal,
}

impl Representation {
    fn from_byte(first: u8) -> Self {
        match first.leading_zeros() {
            0 => Self::Indexed,
            1 => Self::Inserted,
            2 => Self::SizeUpdate,
            _ => Self::Literal,
        }
    }

    /// Bits of the first byte that belong to an integer.
    fn prefix(self) -> u32 {
        match self {
            Self::Indexed => 7,
            Self::Inserted => 6,
            Self::SizeUpdate => 5,
            Self::Literal => 4,
        }
    }
}

/// Passes fields to a callback until the header list limit is exceeded.
struct FieldSink<F> {
    /// `None` once the limit was exceeded.
    left: Option<usize>,
    field: F,
}

impl<F: FnMut(&[u8], &[u8])> FieldSink<F> {
    fn field(&mut self, name: &[u8], value: &[u8]) {
        let size = name.len() + value.len() + OVERHEAD;
        self.left = self.left.and_then(|left| left.checked_sub(size));
        if self.left.is_some() {
            (self.field)(name, value);
        }
    }
}

/// Decodes an integer that starts in the low `prefix` bits of the first byte (RFC 7541 §5.1).
fn read_integer(input: &mut &[u8], prefix: u32) -> Result<usize, HpackError> {
    let mask = (1 << prefix) - 1;
    let first = read_byte(input)? & mask;
    let mut value = u64::from(first);
    if first < mask {
        return Ok(first.into());
    }
    for position in 0..MAX_CONTINUATION {
        let next = read_byte(input)?;
        value += u64::from(next & 0x7f) << (7 * position);
        if next & 0x80 == 0 {
            return usize::try_from(value).map_err(|_| HpackError::Integer);
        }
    }
    Err(HpackError::Integer)
}

/// Decodes a string, into `scratch` if it is Huffman-coded (RFC 7541 §5.2).
fn read_string<'s, 'b: 's>(
    input: &mut &'b [u8],
    scratch: &'s mut Vec<u8>,
) -> Result<&'s [u8], HpackError> {
    let coded = input.first().is_some_and(|first| first & 0x80 != 0);
    let length = read_integer(input, 7)?;
    let (text, rest) = input
        .split_at_checked(length)
        .ok_or(HpackError::Truncated)?;
    *input = rest;
    if !coded {
        return Ok(text);
    }
    huffman::decode(text, scratch)?;
    Ok(scratch)
}

fn read_byte(input: &mut &[u8]) -> Result<u8, HpackError> {
    let (first, rest) = input.split_first().ok_or(HpackError::Truncated)?;
    *input = rest;
    Ok(*first)
}
