// SPDX-License-Identifier: Apache-2.0
//! Tests of HPACK errors and limits. `examples` has the vectors of RFC 7541, `model` a reference encoder that uses the
//! whole format, and `h2_interop` tests against h2.

mod examples;
mod h2_interop;
mod model;

use proptest::prelude::*;

use super::*;

type Field = (Vec<u8>, Vec<u8>);

/// Far above what any test sends.
const NO_LIMIT: usize = 1 << 30;

fn decode(decoder: &mut Decoder, block: &[u8]) -> Result<Vec<Field>, HpackError> {
    let mut fields = Vec::new();
    let status = decoder.decode(block, NO_LIMIT, |name, value| {
        fields.push((name.to_vec(), value.to_vec()));
    })?;
    assert_eq!(status, DecodeStatus::Complete);
    Ok(fields)
}

/// The dynamic table, newest first, as the peer could refer to it.
fn dynamic_table(decoder: &mut Decoder) -> Vec<Field> {
    let mut entries = Vec::new();
    loop {
        let mut block = Vec::new();
        model::integer(&mut block, 0x80, 7, 62 + entries.len());
        match decode(decoder, &block) {
            Ok(fields) => entries.extend(fields),
            Err(error) => {
                assert_eq!(error, HpackError::Index(62 + entries.len()));
                return entries;
            }
        }
    }
}

fn fields(text: &[(&str, &str)]) -> Vec<Field> {
    text.iter()
        .map(|(name, value)| (name.as_bytes().to_vec(), value.as_bytes().to_vec()))
        .collect()
}

fn hex(text: &str) -> Vec<u8> {
    let digits: Vec<u8> = text
        .chars()
        .filter_map(|digit| digit.to_digit(16))
        .map(|digit| digit as u8)
        .collect();
    digits
        .chunks(2)
        .map(|pair| pair[0] << 4 | pair[1])
        .collect()
}

#[test]
fn malformed_blocks_fail_with_the_specific_error() {
    let too_large = HpackError::SizeUpdateTooLarge {
        size: 4097,
        allowed: 4096,
    };
    for (block, expected) in [
        ("80", HpackError::Index(0)),
        ("be", HpackError::Index(62)),
        ("7f00 00", HpackError::Index(63)),
        ("ff80 8080 8000", HpackError::Index(127)),
        ("ff80 8080 8080 00", HpackError::Integer),
        ("ffff ffff ffff", HpackError::Integer),
        ("ff", HpackError::Truncated),
        ("ff80", HpackError::Truncated),
        ("40", HpackError::Truncated),
        ("4001", HpackError::Truncated),
        ("4001 61", HpackError::Truncated),
        ("4001 6102 61", HpackError::Truncated),
        ("417f ffff ff0f 61", HpackError::Truncated),
        // Padding after 'a', whose code is 00011.
        ("4181 18", HpackError::PaddingBits),
        ("4181 1e", HpackError::PaddingBits),
        ("4182 1ffe", HpackError::PaddingBits),
        ("4182 1fff", HpackError::PaddingLength),
        ("4185 1fff ffff ff", HpackError::EndOfString),
        ("4181 ff", HpackError::PaddingLength),
        ("4184 ffff ffff", HpackError::EndOfString),
        ("8220", HpackError::SizeUpdateAfterField),
        ("2020 20", HpackError::SizeUpdates),
        ("3fe2 1f", too_large),
    ] {
        let result = decode(&mut Decoder::new(1 << 20), &hex(block));
        assert_eq!(result, Err(expected), "{block}");
    }
    for (block, value) in [("4181 1f", "a"), ("4180", ""), ("4100", "")] {
        let result = decode(&mut Decoder::new(0), &hex(block));
        assert_eq!(result, Ok(fields(&[(":authority", value)])), "{block}");
    }
}

#[test]
fn table_size_limit_applies_once_settings_are_acknowledged() {
    let insert = hex("4101 61");
    let refer = hex("be");
    let field = Ok(fields(&[(":authority", "a")]));

    let mut none = Decoder::new(0);
    assert_eq!(decode(&mut none, &insert), field);
    assert_eq!(decode(&mut none, &refer), field);
    none.settings_acknowledged();
    // With or without a size update from the encoder, the entry is evicted.
    assert_eq!(decode(&mut none, &refer), Err(HpackError::Index(62)));
    assert_eq!(decode(&mut none, &hex("20 be")), Err(HpackError::Index(62)));
    assert_eq!(decode(&mut none, &insert), field);
    assert_eq!(decode(&mut none, &refer), Err(HpackError::Index(62)));
    let too_large = HpackError::SizeUpdateTooLarge {
        size: 1,
        allowed: 0,
    };
    assert_eq!(decode(&mut none, &hex("21")), Err(too_large));

    let mut larger = Decoder::new(5000);
    larger.settings_acknowledged();
    assert_eq!(decode(&mut larger, &insert), field);
    assert_eq!(
        decode(&mut larger, &refer),
        field,
        "the previous size is still allowed"
    );
    assert_eq!(decode(&mut larger, &hex("3fe9 26 be")), field, "5000");
    // Smallest and final size of several updates: the entry is evicted.
    assert_eq!(
        decode(&mut larger, &hex("20 3fe9 26 be")),
        Err(HpackError::Index(62))
    );
}

#[test]
fn oversized_list_is_truncated_and_table_stays_in_sync() {
    let first = fields(&[("a", "b")]);
    for (limit, reported, status) in [
        (102, 3, DecodeStatus::Complete),
        (101, 2, DecodeStatus::TooLong),
        (68, 2, DecodeStatus::TooLong),
        (67, 1, DecodeStatus::TooLong),
        (33, 0, DecodeStatus::TooLong),
        (0, 0, DecodeStatus::TooLong),
    ] {
        let mut decoder = Decoder::new(DEFAULT_TABLE_SIZE);
        let mut decoded = Vec::new();
        let result = decoder.decode(&hex("4001 6101 62 be be"), limit, |name, value| {
            decoded.push((name.to_vec(), value.to_vec()));
        });
        assert_eq!(result, Ok(status), "{limit}");
        assert_eq!(decoded, vec![first[0].clone(); reported], "{limit}");
        assert_eq!(dynamic_table(&mut decoder), first, "{limit}");
    }
    // A field that would fit is not reported after one that did not, or the list would have a gap.
    let mut decoded = 0;
    let block = hex("0001 6105 6262 6262 62 0001 6101 62");
    let result = Decoder::new(0).decode(&block, 35, |_, _| decoded += 1);
    assert_eq!((result, decoded), (Ok(DecodeStatus::TooLong), 0));
}

#[test]
fn name_survives_the_eviction_of_its_own_entry() {
    let mut decoder = Decoder::new(DEFAULT_TABLE_SIZE);
    let value = [b'v'; 4050];
    let mut block = hex("40 04 6e616d65 00");
    model::integer(&mut block, 0x40, 6, 62);
    model::integer(&mut block, 0, 7, value.len());
    block.extend_from_slice(&value);
    let large = (b"name".to_vec(), value.to_vec());
    let both = vec![(b"name".to_vec(), Vec::new()), large.clone()];
    assert_eq!(decode(&mut decoder, &block), Ok(both));
    assert_eq!(dynamic_table(&mut decoder), [large]);
}

#[test]
fn memory_of_the_table_is_bounded_however_it_is_filled() {
    for limit in [0, 31, 32, 100, 1000, 4096] {
        let mut table = Table::new(limit);
        let mut peak = 0;
        for round in 0..20_000usize {
            // Runs of small, medium and large entries, some reusing the newest entry's name.
            let length = match round / 50 % 4 {
                0 => 0,
                1 => round % 50,
                2 => limit / 2 + round % 50,
                _ => round * 7919 % (limit + 10),
            };
            let name = match round % 3 {
                0 => table.name(62).unwrap_or(EntryName::Literal(b"name")),
                _ => EntryName::Literal(b""),
            };
            table.insert(name, &vec![b'v'; length]);
            peak = peak.max(table.allocated());
        }
        assert!(peak <= model::max_allocation(limit), "{limit}: {peak}");
        table.resize(0);
        assert_eq!(table.allocated(), 0);
    }
}

#[test]
fn encoder_uses_the_static_table_for_names_and_whole_fields() {
    for (name, value, expected) in [
        (":method", "CONNECT", "0207 434f 4e4e 4543 54"),
        (":method", "POST", "83"),
        (":status", "200", "88"),
        (":status", "503", "0803 3530 33"),
        (":authority", "a:1", "0103 613a 31"),
        (":protocol", "x", "0009 3a70 726f 746f 636f 6c01 78"),
        ("accept-encoding", "gzip, deflate", "90"),
        ("www-authenticate", "b", "0f2e 0162"),
        ("baggage", "", "0007 6261 6767 6167 6500"),
    ] {
        let mut block = Vec::new();
        Encoder::field(&mut block, name.as_bytes(), value.as_bytes());
        assert_eq!(block, hex(expected), "{name}: {value}");
    }
    let mut block = Vec::new();
    Encoder::first_block(&mut block);
    assert_eq!(block, hex("20"));
}

proptest! {
    #[test]
    fn encoder_output_round_trips(
        list in proptest::collection::vec(model::field(), 0..20),
    ) {
        let mut decoder = Decoder::new(0);
        decoder.settings_acknowledged();
        let mut block = Vec::new();
        Encoder::first_block(&mut block);
        for (name, value) in &list {
            Encoder::field(&mut block, name, value);
        }
        prop_assert_eq!(decode(&mut decoder, &block), Ok(list));
        prop_assert!(decoder.table.allocated() == 0);
    }

    #[test]
    fn huffman_coding_round_trips(text: Vec<u8>) {
        let mut out = b"left over".to_vec();
        prop_assert_eq!(huffman::decode(&model::huffman(&text), &mut out), Ok(()));
        prop_assert_eq!(out, text);
    }

    #[test]
    fn huffman_decoder_accepts_only_canonical_encodings(coded: Vec<u8>) {
        let mut out = Vec::new();
        if huffman::decode(&coded, &mut out).is_ok() {
            prop_assert_eq!(model::huffman(&out), coded);
        }
    }

    #[test]
    fn arbitrary_input_keeps_table_memory_bounded(
        max_table in 0usize..10_000,
        acknowledged: bool,
        blocks in proptest::collection::vec(any::<Vec<u8>>(), 1..50),
    ) {
        let mut decoder = Decoder::new(max_table);
        if acknowledged {
            decoder.settings_acknowledged();
        }
        for block in blocks {
            let _ = decoder.decode(&block, 1000, |_, _| ());
            prop_assert!(decoder.table.allocated() <= model::max_allocation(max_table.max(DEFAULT_TABLE_SIZE)));
        }
    }
}
