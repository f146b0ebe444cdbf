// SPDX-License-Identifier: Apache-2.0
//! Minimal HPACK encoder: static table indexes where the name or the whole field matches, plain literals otherwise.
//!
//! A tunnel's fields are few or differ per stream, so a dynamic table would cost more than it saves. Stateless blocks
//! can also be encoded in any order, or discarded.

use super::table::{STATIC, STATIC_PSEUDO};

/// Writes field blocks.
pub(crate) struct Encoder;

impl Encoder {
    /// Writes a dynamic table size update to 0. Call it only at the start of a connection's first block.
    ///
    /// Otherwise a peer whose SETTINGS shrink the table could require a size update in the next block (RFC 7541 §4.2).
    pub(crate) fn first_block(out: &mut Vec<u8>) {
        write_integer(out, 0x20, 5, 0);
    }

    /// Appends a field to a block; `name` in lower case.
    pub(crate) fn field(out: &mut Vec<u8>, name: &[u8], value: &[u8]) {
        match lookup_static(name, value) {
            StaticMatch::Field(index) => write_integer(out, 0x80, 7, index),
            StaticMatch::Name(index) => {
                write_integer(out, 0, 4, index);
                write_string(out, value);
            }
            StaticMatch::Miss => {
                write_integer(out, 0, 4, 0);
                write_string(out, name);
                write_string(out, value);
            }
        }
    }
}

/// How much of a field matches the static table, with the entry's index.
enum StaticMatch {
    Field(usize),
    Name(usize),
    Miss,
}

fn lookup_static(name: &[u8], value: &[u8]) -> StaticMatch {
    let (pseudo, other) = STATIC.split_at(STATIC_PSEUDO);
    let (entries, first) = match name.first() {
        Some(b':') => (pseudo, 1),
        _ => (other, 1 + STATIC_PSEUDO),
    };
    let named = |entry: &&(&str, &str)| entry.0.as_bytes() == name;
    let Some(at) = entries.iter().position(|entry| named(&entry)) else {
        return StaticMatch::Miss;
    };
    // Entries with the same name are adjacent.
    let mut same_name = entries[at..].iter().take_while(named);
    match same_name.position(|entry| entry.1.as_bytes() == value) {
        Some(offset) => StaticMatch::Field(first + at + offset),
        None => StaticMatch::Name(first + at),
    }
}

fn write_string(out: &mut Vec<u8>, text: &[u8]) {
    write_integer(out, 0, 7, text.len());
    out.extend_from_slice(text);
}

/// Appends `value` after the bits of `pattern`, with `prefix` bits in the first byte (RFC 7541 §5.1).
fn write_integer(out: &mut Vec<u8>, pattern: u8, prefix: u32, value: usize) {
    let mask = (1u8 << prefix) - 1;
    match u8::try_from(value) {
        Ok(small) if small < mask => out.push(pattern | small),
        _ => {
            out.push(pattern | mask);
            let mut rest = value - usize::from(mask);
            while rest >= 0x80 {
                out.push(rest as u8 | 0x80);
                rest >>= 7;
            }
            out.push(rest as u8);
        }
    }
}
