// SPDX-License-Identifier: Apache-2.0
//! HPACK Huffman decoder (RFC 7541 §5.2 and Appendix B).
//!
//! The code is canonical: shorter codes sort before longer ones, and codes of equal length are in symbol order. The
//! lookup tables are therefore derived from the code lengths alone, at compile time.

use super::HpackError;

/// The 256 byte values and end-of-string.
const SYMBOL_COUNT: usize = 257;

const END_OF_STRING: u16 = 256;

const MAX_CODE_BITS: usize = 30;

/// Codes up to this length are decoded with one table lookup. Readable text rarely has longer ones.
const LOOKUP_BITS: usize = 10;

/// Code length of each symbol, in bits.
#[rustfmt::skip]
pub(super) const CODE_LENGTHS: [u8; SYMBOL_COUNT] = [
    13, 23, 28, 28, 28, 28, 28, 28, 28, 24, 30, 28, 28, 30, 28, 28,
    28, 28, 28, 28, 28, 28, 30, 28, 28, 28, 28, 28, 28, 28, 28, 28,
     6, 10, 10, 12, 13,  6,  8, 11, 10, 10,  8, 11,  8,  6,  6,  6,
     5,  5,  5,  6,  6,  6,  6,  6,  6,  6,  7,  8, 15,  6, 12, 10,
    13,  6,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,  7,
     7,  7,  7,  7,  7,  7,  7,  7,  8,  7,  8, 13, 19, 13, 14,  6,
    15,  5,  6,  5,  6,  5,  6,  6,  6,  5,  7,  7,  6,  6,  6,  5,
     6,  7,  6,  5,  5,  6,  7,  7,  7,  7,  7, 15, 11, 14, 13, 28,
    20, 22, 20, 20, 22, 22, 22, 23, 22, 23, 23, 23, 23, 23, 24, 23,
    24, 24, 22, 23, 24, 23, 23, 23, 23, 21, 22, 23, 22, 23, 23, 24,
    22, 21, 20, 22, 22, 23, 23, 21, 23, 22, 22, 24, 21, 22, 23, 23,
    21, 21, 22, 21, 23, 22, 23, 23, 20, 22, 22, 22, 23, 22, 22, 23,
    26, 26, 20, 19, 22, 23, 22, 25, 26, 26, 26, 27, 27, 26, 24, 25,
    19, 21, 26, 27, 27, 26, 27, 24, 21, 21, 26, 26, 28, 27, 27, 27,
    20, 24, 20, 21, 22, 21, 21, 23, 22, 22, 25, 25, 24, 24, 26, 23,
    26, 27, 26, 26, 27, 27, 27, 27, 27, 28, 27, 27, 27, 27, 27, 26,
    30,
];

static DECODE_TABLE: DecodeTable = DecodeTable::new();

/// Decodes `input` into `out`, replacing its contents.
pub(super) fn decode(mut input: &[u8], out: &mut Vec<u8>) -> Result<(), HpackError> {
    out.clear();
    // The shortest codes have five bits.
    out.reserve(input.len() * 8 / 5);
    // The undecoded bits, left-aligned. All but the top `bits` bits are zero.
    let mut window = 0u64;
    let mut bits = 0;
    loop {
        if bits < 32 {
            if let Some((chunk, rest)) = input.split_first_chunk() {
                window |= u64::from(u32::from_be_bytes(*chunk)) << (32 - bits);
                bits += 32;
                input = rest;
            } else {
                for byte in std::mem::take(&mut input) {
                    window |= u64::from(*byte) << (56 - bits);
                    bits += 8;
                }
            }
        }
        if bits == 0 {
            return Ok(());
        }
        // Padding is a prefix of end-of-string (all ones), so extended with ones it decodes as that symbol.
        let padded = window | (u64::MAX >> bits);
        let (symbol, length) = DECODE_TABLE.lookup((padded >> 32) as u32);
        if length > bits {
            return match bits {
                _ if padded != u64::MAX => Err(HpackError::PaddingBits),
                8.. => Err(HpackError::PaddingLength),
                _ => Ok(()),
            };
        }
        out.push(u8::try_from(symbol).map_err(|_| HpackError::EndOfString)?);
        window <<= length;
        bits -= length;
    }
}

struct DecodeTable {
    /// Indexed by the next bits: symbol and length, or length 0 for a longer code.
    short: [(u8, u8); 1 << LOOKUP_BITS],
    /// Indexed by code length.
    long: [CodeRange; MAX_CODE_BITS + 1],
    /// Sorted by code.
    symbols: [u16; SYMBOL_COUNT],
}

/// Consecutive codes of one length.
#[derive(Clone, Copy)]
struct CodeRange {
    first: u32,
    count: u32,
    /// Index of the first code's symbol in [`DecodeTable::symbols`].
    at: usize,
}

impl DecodeTable {
    const fn new() -> Self {
        const NONE: CodeRange = CodeRange {
            first: 0,
            count: 0,
            at: 0,
        };
        let mut code = Self {
            short: [(0, 0); 1 << LOOKUP_BITS],
            long: [NONE; MAX_CODE_BITS + 1],
            symbols: [0; SYMBOL_COUNT],
        };
        let mut next = 0;
        let mut at = 0;
        let mut length = 1;
        while length <= MAX_CODE_BITS {
            next <<= 1;
            code.long[length] = CodeRange {
                first: next,
                count: 0,
                at,
            };
            let mut symbol = 0;
            while symbol < SYMBOL_COUNT {
                if CODE_LENGTHS[symbol] as usize == length {
                    code.symbols[at] = symbol as u16;
                    code.long[length].count += 1;
                    if length <= LOOKUP_BITS {
                        code.fill_short(next, length, symbol as u8);
                    }
                    at += 1;
                    next += 1;
                }
                symbol += 1;
            }
            length += 1;
        }
        assert!(
            at == SYMBOL_COUNT && next == 1 << MAX_CODE_BITS,
            "a code of these lengths is complete"
        );
        code
    }

    /// Maps every table index that starts with `code` to `symbol`.
    const fn fill_short(&mut self, code: u32, length: usize, symbol: u8) {
        let free = LOOKUP_BITS - length;
        let mut entry = 0;
        while entry < 1 << free {
            self.short[((code as usize) << free) + entry] = (symbol, length as u8);
            entry += 1;
        }
    }

    /// The symbol at the top of `window`, and its length.
    fn lookup(&self, window: u32) -> (u16, u32) {
        match self.short[(window >> (32 - LOOKUP_BITS)) as usize] {
            (_, 0) => self.lookup_long(window),
            (symbol, length) => (symbol.into(), length.into()),
        }
    }

    fn lookup_long(&self, window: u32) -> (u16, u32) {
        for length in LOOKUP_BITS + 1..=MAX_CODE_BITS {
            let range = self.long[length];
            let offset = (window >> (32 - length)).wrapping_sub(range.first);
            if offset < range.count {
                return (self.symbols[range.at + offset as usize], length as u32);
            }
        }
        // Not reached, as the code is complete.
        (END_OF_STRING, MAX_CODE_BITS as u32)
    }
}
