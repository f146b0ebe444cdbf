// SPDX-License-Identifier: Apache-2.0
//! The engine as a hostile peer reaches it: plaintext behind TLS, and records. Only the fuzz targets call this.

use std::time::{Duration, Instant};

use http::{Request, Response};

use super::flow::WindowLimits;
use super::frame::{END_HEADERS, FrameHeader, Kind, PREFACE};
use super::hpack::{Decoder, Encoder};
use super::intake::{Intake, Opened};
use super::outgoing::{LIMIT, Outgoing};
use super::record::{ContentType, HEADER, Opener, Sealer, TRAILER};
use super::secrets::{Suite, TrafficSecret};
use super::session::{Event, Limits, Role, Session};

/// Gives a peer's plaintext to one end, in pieces and at times that the input chooses, and plays the streams' users.
///
/// Whatever comes: no panic, and no more is queued for the peer than it may make us queue.
pub fn session(input: &[u8]) {
    let [how, pace, plain @ ..] = input else {
        return;
    };
    let role = if how & 1 == 0 {
        Role::Server
    } else {
        Role::Client
    };
    let mut out = Outgoing::new(Sealer::new(secret()), 1 << 24);
    let mut now = Instant::now();
    let limits = Limits {
        windows: WindowLimits {
            first: 65_535,
            most: 1 << 22,
            tunnel: 1 << 26,
            process: 1 << 28,
        },
        connection_window: 1 << 24,
        max_frame: 1 << 20,
        max_streams: 8,
        header_list: 16 * 1024,
    };
    let mut session: Session<()> = Session::new(role, limits, &mut out, now);
    let mut open = Vec::new();
    if role == Role::Client {
        for _ in 0..3 {
            let request = Request::connect("web.shop:80")
                .body(())
                .expect("a request of ours");
            open.push(session.open(&request, (), &mut out, now));
        }
    }
    let mut events = Vec::new();
    for piece in plain.chunks(usize::from(*pace) + 1) {
        now += Duration::from_millis(u64::from(how >> 4));
        let result = session.receive(piece, 0, now, &mut out, &mut events);
        for event in events.drain(..) {
            match event {
                Event::Request { slot, .. } => {
                    let mut response = Response::new(());
                    if how & 2 != 0 {
                        *response.status_mut() = http::StatusCode::FORBIDDEN;
                    }
                    session.respond(slot, &response, &mut out);
                    open.push(slot);
                }
                Event::Data { slot, at, length } => {
                    assert!(at + length <= piece.len());
                    session.taken(slot, length, 0, &mut out, now);
                }
                Event::Ended { slot } => session.finish(slot, &mut out),
                Event::Cut { slot } if how & 4 != 0 => {
                    open.retain(|kept| *kept != slot);
                    session.release(slot);
                }
                _ => {}
            }
        }
        for slot in &open {
            let most = session.send_room(*slot).min(out.room()).min(100);
            if most > 0 {
                let sent = session.send(*slot, most, &mut out, |places| Ok(places[0].len()));
                assert!(sent.is_ok());
            }
        }
        assert!(out.queued() < LIMIT + 256 * 1024);
        if how & 8 != 0 {
            out.finish_turn();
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
    assert_eq!(session.held(), 0);
}

/// As [`session`], with a peer that has a stream open and then sends nothing but well-formed SETTINGS: six bytes of the input
/// say how often, which one and its value.
pub fn settings(input: &[u8]) {
    let [how, pace, storms @ ..] = input else {
        return;
    };
    let frame = |kind, flags, stream, payload: &[u8]| {
        let header = FrameHeader::new(kind, flags, stream, payload.len());
        [&header.encode()[..], payload].concat()
    };
    let (mut plain, mut block) = (vec![*how, *pace], Vec::new());
    if how & 1 == 0 {
        plain.extend_from_slice(PREFACE);
        Encoder::field(&mut block, b":method", b"CONNECT");
        Encoder::field(&mut block, b":authority", b"10.0.0.1:80");
    } else {
        Encoder::field(&mut block, b":status", b"200");
    }
    plain.extend(frame(Kind::Settings, 0, 0, &[]));
    plain.extend(frame(Kind::Headers, END_HEADERS, 1, &block));
    // Enough to pass the bound on floods.
    for [times, which, value @ ..] in storms.as_chunks::<6>().0.iter().take(100) {
        let one = frame(
            Kind::Settings,
            0,
            0,
            &[&[0, which % 10], &value[..]].concat(),
        );
        plain.extend(one.repeat(usize::from(*times)));
    }
    session(&plain);
}

/// Decodes field blocks of one connection, each behind a byte of length.
///
/// No more is reported than the limit allows, a decoder that reports less keeps the same table, and what was read comes
/// back the same after writing.
pub fn hpack(mut input: &[u8]) {
    const FEW: usize = 200;
    let read = |decoder: &mut Decoder, block: &[u8], most| {
        let mut fields = Vec::new();
        let note = |name: &[u8], value: &[u8]| fields.push((name.to_vec(), value.to_vec()));
        decoder.decode(block, most, note).map(|_| fields)
    };
    let [mut generous, mut sparing, mut again] = [4096; 3].map(Decoder::new);
    while let [length, rest @ ..] = input {
        let block;
        (block, input) = rest.split_at(rest.len().min(usize::from(*length)));
        let (all, few) = (
            read(&mut generous, block, usize::MAX),
            read(&mut sparing, block, FEW),
        );
        assert_eq!(all.as_ref().err(), few.as_ref().err());
        let (Ok(all), Ok(few)) = (all, few) else {
            return;
        };
        let sizes = few
            .iter()
            .map(|(name, value)| name.len() + value.len() + 32);
        assert!(all.starts_with(&few) && sizes.sum::<usize>() <= FEW);
        let mut written = Vec::new();
        for (name, value) in &all {
            Encoder::field(&mut written, name, value);
        }
        assert_eq!(read(&mut again, &written, usize::MAX), Ok(all));
    }
}

/// Seals what the input says into records of the types that it says, and reads them, or reads it raw.
pub fn records(input: &[u8]) {
    let [how, rest @ ..] = input else {
        return;
    };
    let mut sealer = Sealer::new(secret());
    let mut wire = Vec::new();
    if how & 1 == 0 {
        for part in rest.chunks(usize::from(how >> 1) + 2) {
            let (kind, content) = part.split_first().expect("a chunk is never empty");
            let kind = match kind % 3 {
                0 => ContentType::Alert,
                1 => ContentType::Handshake,
                _ => ContentType::ApplicationData,
            };
            let start = wire.len();
            wire.resize(start + HEADER, 0);
            wire.extend_from_slice(content);
            wire.resize(wire.len() + TRAILER, 0);
            sealer.seal(&mut wire[start..], kind);
            if kind == ContentType::Handshake && content.starts_with(&[24]) {
                sealer.update();
            }
        }
    } else {
        wire.extend_from_slice(rest);
    }
    let mut intake = Intake::new(Opener::new(secret()), &[], how & 2 == 0);
    for piece in wire.chunks(1000) {
        let space = intake.space();
        let room = space.len();
        assert!(room >= piece.len());
        space[..piece.len()].copy_from_slice(piece);
        intake.filled(piece.len(), room);
        loop {
            match intake.next() {
                Ok(Some(Opened::Data(range))) => {
                    let _ = intake.plain(range);
                }
                Ok(Some(_)) => {}
                Ok(None) => break,
                Err(_) => return,
            }
        }
    }
}

fn secret() -> TrafficSecret {
    TrafficSecret::new(Suite::Aes128GcmSha256, &[7; 32]).expect("a secret of the right length")
}
