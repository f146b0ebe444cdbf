// SPDX-License-Identifier: Apache-2.0
//! Fuzz entry points for the native engine: decrypted HTTP/2 input, HPACK and TLS records.

use std::time::{Duration, Instant};

use http::{Request, Response};

use super::flow_control::WindowLimits;
use super::frame::{END_HEADERS, FrameHeader, FrameType, PREFACE};
use super::hpack::{Decoder, Encoder};
use super::record::{ContentType, Opener, RECORD_HEADER_LEN, Sealer, TRAILER_LEN};
use super::recv_buffer::{OpenedRecord, RecvBuffer};
use super::secrets::{Suite, TrafficSecret};
use super::send_buffer::{SEND_LIMIT, SendBuffer};
use super::session::{Session, SessionEvent, SessionLimits};
use crate::role::Role;

/// Feeds a peer's plaintext to a session, with chunk sizes and timing taken from the input, and acts as the streams'
/// owner.
///
/// Checks that no input causes a panic or grows the send queue beyond its limit.
pub fn session(input: &[u8]) {
    let [options, chunk_size, plain @ ..] = input else {
        return;
    };
    let role = if options & 1 == 0 {
        Role::Server
    } else {
        Role::Client
    };
    let mut out = SendBuffer::new(Sealer::new(secret()), 1 << 24);
    let mut now = Instant::now();
    let limits = SessionLimits {
        windows: WindowLimits {
            initial: 65_535,
            max: 1 << 22,
            tunnel: 1 << 26,
            process: 1 << 28,
        },
        connection_window: 1 << 24,
        max_frame: 1 << 20,
        max_streams: 8,
        max_header_list: 16 * 1024,
    };
    let mut session: Session<()> = Session::new(role, limits, &mut out, now);
    let mut open = Vec::new();
    if role == Role::Client {
        for _ in 0..3 {
            let request = Request::connect("web.shop:80")
                .body(())
                .expect("valid request");
            open.push(session.open(&request, (), &mut out, now));
        }
    }
    let mut events = Vec::new();
    for chunk in plain.chunks(usize::from(*chunk_size) + 1) {
        now += Duration::from_millis(u64::from(options >> 4));
        let result = session.receive(chunk, 0, now, &mut out, &mut events);
        for event in events.drain(..) {
            match event {
                SessionEvent::Request { slot, .. } => {
                    let mut response = Response::new(());
                    if options & 2 != 0 {
                        *response.status_mut() = http::StatusCode::FORBIDDEN;
                    }
                    session.respond(slot, &response, &mut out);
                    open.push(slot);
                }
                SessionEvent::Data { slot, at, length } => {
                    assert!(at + length <= chunk.len());
                    session.consume(slot, length, 0, &mut out, now);
                }
                SessionEvent::Ended { slot } => session.finish(slot, &mut out),
                SessionEvent::Reset { slot } if options & 4 != 0 => {
                    open.retain(|kept| *kept != slot);
                    session.release(slot);
                }
                _ => {}
            }
        }
        for slot in &open {
            let max = session.send_capacity(*slot).min(out.capacity()).min(100);
            if max > 0 {
                let sent = session.send(*slot, max, &mut out, |slices| Ok(slices[0].len()));
                assert!(sent.is_ok());
            }
        }
        assert!(out.queued() < SEND_LIMIT + 256 * 1024);
        if options & 8 != 0 {
            out.seal_pending();
            let count = out.unsent().len();
            out.advance(count);
        }
        if let Err(violation) = result {
            session.go_away(violation.code(), &mut out);
            break;
        }
    }
    for slot in open {
        session.reset(slot, 8, &mut out);
        session.release(slot);
    }
    assert_eq!(session.allocated(), 0);
}

/// Like [`session`], with a peer that opens a stream and then sends only well-formed SETTINGS. Each six input bytes
/// give a repeat count, a setting and its value.
pub fn settings(input: &[u8]) {
    let [options, chunk_size, bursts @ ..] = input else {
        return;
    };
    let frame = |kind, flags, stream, payload: &[u8]| {
        let header = FrameHeader::new(kind, flags, stream, payload.len());
        [&header.encode()[..], payload].concat()
    };
    let (mut plain, mut block) = (vec![*options, *chunk_size], Vec::new());
    if options & 1 == 0 {
        plain.extend_from_slice(PREFACE);
        Encoder::field(&mut block, b":method", b"CONNECT");
        Encoder::field(&mut block, b":authority", b"10.0.0.1:80");
    } else {
        Encoder::field(&mut block, b":status", b"200");
    }
    plain.extend(frame(FrameType::Settings, 0, 0, &[]));
    plain.extend(frame(FrameType::Headers, END_HEADERS, 1, &block));
    // Enough to exceed the flood limit.
    for [repeats, setting, value @ ..] in bursts.as_chunks::<6>().0.iter().take(100) {
        let encoded = frame(
            FrameType::Settings,
            0,
            0,
            &[&[0, setting % 10], &value[..]].concat(),
        );
        plain.extend(encoded.repeat(usize::from(*repeats)));
    }
    session(&plain);
}

/// Decodes the field blocks of one connection, each prefixed with a length byte.
///
/// Checks that the header list limit is enforced, that a decoder with a lower limit keeps the same table, and that
/// decoded fields round-trip through the encoder.
pub fn hpack(mut input: &[u8]) {
    const LIST_LIMIT: usize = 200;
    let read = |decoder: &mut Decoder, block: &[u8], max| {
        let mut fields = Vec::new();
        let collect = |name: &[u8], value: &[u8]| fields.push((name.to_vec(), value.to_vec()));
        decoder.decode(block, max, collect).map(|_| fields)
    };
    let [mut unlimited, mut limited, mut round_trip] = [4096; 3].map(Decoder::new);
    while let [length, rest @ ..] = input {
        let block;
        (block, input) = rest.split_at(rest.len().min(usize::from(*length)));
        let (all, few) = (
            read(&mut unlimited, block, usize::MAX),
            read(&mut limited, block, LIST_LIMIT),
        );
        assert_eq!(all.as_ref().err(), few.as_ref().err());
        let (Ok(all), Ok(few)) = (all, few) else {
            return;
        };
        let sizes = few
            .iter()
            .map(|(name, value)| name.len() + value.len() + 32);
        assert!(all.starts_with(&few) && sizes.sum::<usize>() <= LIST_LIMIT);
        let mut written = Vec::new();
        for (name, value) in &all {
            Encoder::field(&mut written, name, value);
        }
        assert_eq!(read(&mut round_trip, &written, usize::MAX), Ok(all));
    }
}

/// Reads TLS records: either the raw input, or the input sealed with content types that it selects.
pub fn records(input: &[u8]) {
    let [options, rest @ ..] = input else {
        return;
    };
    let mut sealer = Sealer::new(secret());
    let mut wire = Vec::new();
    if options & 1 == 0 {
        for part in rest.chunks(usize::from(options >> 1) + 2) {
            let (kind, content) = part.split_first().expect("a chunk is never empty");
            let kind = match kind % 3 {
                0 => ContentType::Alert,
                1 => ContentType::Handshake,
                _ => ContentType::ApplicationData,
            };
            let start = wire.len();
            wire.resize(start + RECORD_HEADER_LEN, 0);
            wire.extend_from_slice(content);
            wire.resize(wire.len() + TRAILER_LEN, 0);
            sealer.seal(&mut wire[start..], kind);
            if kind == ContentType::Handshake && content.starts_with(&[24]) {
                sealer.update();
            }
        }
    } else {
        wire.extend_from_slice(rest);
    }
    let mut reader = RecvBuffer::new(Opener::new(secret()), &[], options & 2 == 0);
    for chunk in wire.chunks(1000) {
        let space = reader.space();
        let capacity = space.len();
        assert!(capacity >= chunk.len());
        space[..chunk.len()].copy_from_slice(chunk);
        reader.filled(chunk.len(), capacity);
        loop {
            match reader.next_record() {
                Ok(Some(OpenedRecord::Data(range))) => {
                    let _ = reader.plaintext(range);
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

fn secret() -> TrafficSecret {
    TrafficSecret::new(Suite::Aes128GcmSha256, &[7; 32]).expect("valid secret length")
}
