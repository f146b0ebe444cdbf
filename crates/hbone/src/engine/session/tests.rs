// SPDX-License-Identifier: Apache-2.0
//! Session tests with a scripted peer: each RFC 9113 violation gets the right error and affects nothing else.

use super::super::frame::ACK;
use super::super::record::{Opener, RECORD_HEADER_LEN, Sealer, record_len};
use super::super::secrets::{Suite, TrafficSecret};
use super::*;

const KIB: u32 = 1024;

fn secret() -> TrafficSecret {
    TrafficSecret::new(Suite::Aes128GcmSha256, &[5; 32]).unwrap()
}

/// The session under test and its output.
struct TestSession {
    session: Session<()>,
    out: SendBuffer,
    opener: Opener,
    now: Instant,
    events: Vec<SessionEvent>,
}

/// A frame that the session sent: type, flags, stream, payload.
type SentFrame = (u8, u8, u32, Vec<u8>);

impl TestSession {
    fn new(role: Role) -> Self {
        let now = Instant::now();
        let mut out = SendBuffer::new(Sealer::new(secret()), 1 << 24);
        let limits = SessionLimits {
            windows: WindowLimits {
                initial: 64 * KIB,
                max: 4096 * KIB,
                tunnel: 1 << 26,
                process: 1 << 30,
            },
            connection_window: 1024 * KIB,
            max_frame: 256 * KIB,
            max_streams: 2,
            max_header_list: 8 * KIB,
        };
        let session = Session::new(role, limits, &mut out, now);
        Self {
            session,
            out,
            opener: Opener::new(secret()),
            now,
            events: Vec::new(),
        }
    }

    /// A server that has exchanged SETTINGS.
    fn server() -> Self {
        let mut end = Self::new(Role::Server);
        end.receive(PREFACE).unwrap();
        end.receive(&frame(4, 0, 0, &[])).unwrap();
        end.receive(&frame(4, ACK, 0, &[])).unwrap();
        end.sent_frames();
        end.events.clear();
        end
    }

    fn client() -> (Self, Slot) {
        let mut end = Self::new(Role::Client);
        end.receive(&frame(4, 0, 0, &[])).unwrap();
        end.receive(&frame(4, ACK, 0, &[])).unwrap();
        let request = Request::connect("10.0.0.1:80").body(()).unwrap();
        let slot = end.session.open(&request, (), &mut end.out, end.now);
        end.sent_frames();
        end.events.clear();
        (end, slot)
    }

    fn receive(&mut self, bytes: &[u8]) -> Result<(), Violation> {
        self.session
            .receive(bytes, 0, self.now, &mut self.out, &mut self.events)
    }

    /// Opens a stream as a client would, and responds with 200.
    fn accept(&mut self, id: u32) -> Slot {
        self.receive(&request(id)).unwrap();
        let Some(SessionEvent::Request { slot, .. }) = self.events.pop() else {
            panic!("no request");
        };
        self.session
            .respond(slot, &Response::new(()), &mut self.out);
        self.sent_frames();
        slot
    }

    /// All frames sent since the last call.
    fn sent_frames(&mut self) -> Vec<SentFrame> {
        self.out.seal_pending();
        let mut bytes = self.out.unsent().to_vec();
        self.out.advance(bytes.len());
        let mut plain = Vec::new();
        let mut rest = &mut bytes[..];
        while let Some(size) = record_len(rest).unwrap() {
            let (record, tail) = rest.split_at_mut(size);
            let (_, end) = self.opener.open(record).unwrap();
            plain.extend_from_slice(&record[RECORD_HEADER_LEN..RECORD_HEADER_LEN + end]);
            rest = tail;
        }
        let mut plain = plain.strip_prefix(PREFACE).unwrap_or(&plain);
        let mut frames = Vec::new();
        while !plain.is_empty() {
            let header = FrameHeader::decode(plain.first_chunk().unwrap());
            let end = 9 + header.length as usize;
            let kind = header.kind.unwrap() as u8;
            frames.push((kind, header.flags, header.stream, plain[9..end].to_vec()));
            plain = &plain[end..];
        }
        frames
    }

    fn resets(&mut self) -> Vec<(u32, u32)> {
        self.sent_frames()
            .into_iter()
            .filter(|(kind, ..)| *kind == 3)
            .map(|(_, _, id, code)| (id, u32::from_be_bytes(code.try_into().unwrap())))
            .collect()
    }
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut bytes = (payload.len() as u32).to_be_bytes()[1..].to_vec();
    bytes.extend([kind, flags]);
    bytes.extend(stream.to_be_bytes());
    bytes.extend(payload);
    bytes
}

fn block(fields: &[(&str, &str)]) -> Vec<u8> {
    let mut block = Vec::new();
    for (name, value) in fields {
        Encoder::field(&mut block, name.as_bytes(), value.as_bytes());
    }
    block
}

fn request(id: u32) -> Vec<u8> {
    let fields = [(":method", "CONNECT"), (":authority", "10.0.0.1:80")];
    frame(1, END_HEADERS, id, &block(&fields))
}

fn response(id: u32, status: &str) -> Vec<u8> {
    frame(1, END_HEADERS, id, &block(&[(":status", status)]))
}

#[test]
fn connection_errors_have_the_right_code() {
    let update = |credit: u32| credit.to_be_bytes();
    let cases: &[(&str, Vec<u8>, u32)] = &[
        (
            "DATA on an idle stream",
            frame(0, 0, 9, b"x"),
            code::PROTOCOL_ERROR,
        ),
        (
            "DATA on stream 0",
            frame(0, 0, 0, b"x"),
            code::PROTOCOL_ERROR,
        ),
        (
            "HEADERS on stream 0",
            frame(1, END_HEADERS, 0, &block(&[])),
            code::PROTOCOL_ERROR,
        ),
        ("an even stream", request(2), code::PROTOCOL_ERROR),
        (
            "a broken field block",
            frame(1, END_HEADERS, 5, &[0xff; 8]),
            code::COMPRESSION_ERROR,
        ),
        (
            "padding beyond the payload",
            frame(1, END_HEADERS | 8, 5, &[9, 1]),
            code::PROTOCOL_ERROR,
        ),
        (
            "a frame inside a block",
            [frame(1, 0, 5, &[]), frame(6, 0, 0, &[0; 8])].concat(),
            code::PROTOCOL_ERROR,
        ),
        (
            "DATA inside a block",
            [frame(1, 0, 5, &[]), frame(0, 0, 1, b"x")].concat(),
            code::PROTOCOL_ERROR,
        ),
        (
            "an unknown frame inside a block",
            [frame(1, 0, 5, &[]), frame(99, 0, 0, &[])].concat(),
            code::PROTOCOL_ERROR,
        ),
        (
            "CONTINUATION alone",
            frame(9, END_HEADERS, 1, &[]),
            code::PROTOCOL_ERROR,
        ),
        (
            "CONTINUATION on a different stream",
            [frame(1, 0, 5, &[]), frame(9, 4, 7, &[])].concat(),
            code::PROTOCOL_ERROR,
        ),
        (
            "PRIORITY on stream 0",
            frame(2, 0, 0, &[0; 5]),
            code::PROTOCOL_ERROR,
        ),
        (
            "RST_STREAM on an idle stream",
            frame(3, 0, 9, &[0; 4]),
            code::PROTOCOL_ERROR,
        ),
        (
            "a short RST_STREAM",
            frame(3, 0, 1, &[0; 3]),
            code::FRAME_SIZE_ERROR,
        ),
        (
            "SETTINGS on a nonzero stream",
            frame(4, 0, 1, &[]),
            code::PROTOCOL_ERROR,
        ),
        (
            "SETTINGS of odd length",
            frame(4, 0, 0, &[0; 5]),
            code::FRAME_SIZE_ERROR,
        ),
        (
            "an ACK with payload",
            frame(4, ACK, 0, &[0; 6]),
            code::FRAME_SIZE_ERROR,
        ),
        (
            "initial window above the maximum",
            frame(4, 0, 0, &[0, 4, 0xff, 0xff, 0xff, 0xff]),
            code::FLOW_CONTROL_ERROR,
        ),
        (
            "PUSH_PROMISE",
            frame(5, 4, 1, &[0; 4]),
            code::PROTOCOL_ERROR,
        ),
        (
            "PING on a nonzero stream",
            frame(6, 0, 1, &[0; 8]),
            code::PROTOCOL_ERROR,
        ),
        (
            "a short PING",
            frame(6, 0, 0, &[0; 7]),
            code::FRAME_SIZE_ERROR,
        ),
        (
            "GOAWAY on a nonzero stream",
            frame(7, 0, 1, &[0; 8]),
            code::PROTOCOL_ERROR,
        ),
        (
            "a short GOAWAY",
            frame(7, 0, 0, &[0; 7]),
            code::FRAME_SIZE_ERROR,
        ),
        (
            "WINDOW_UPDATE with a zero increment",
            frame(8, 0, 0, &update(0)),
            code::PROTOCOL_ERROR,
        ),
        (
            "WINDOW_UPDATE on an idle stream",
            frame(8, 0, 9, &update(1)),
            code::PROTOCOL_ERROR,
        ),
        (
            "a short WINDOW_UPDATE",
            frame(8, 0, 0, &[0; 3]),
            code::FRAME_SIZE_ERROR,
        ),
        (
            "connection window overflow",
            frame(8, 0, 0, &update((1 << 31) - 1)),
            code::FLOW_CONTROL_ERROR,
        ),
        (
            "a frame beyond our limit",
            frame(0, 0, 1, &vec![0; 300 * 1024]),
            code::FRAME_SIZE_ERROR,
        ),
    ];
    for (case, bytes, code) in cases {
        let mut end = TestSession::server();
        end.accept(1);
        let violation = end.receive(bytes).expect_err(case);
        assert_eq!(violation.code(), *code, "{case}: {violation}");
    }
}

#[test]
fn connection_must_start_with_preface_and_settings() {
    let mut end = TestSession::new(Role::Server);
    assert!(end.receive(b"GET / HTTP/1.1\r\n\r\n").is_err());
    let mut end = TestSession::new(Role::Server);
    end.receive(PREFACE).unwrap();
    assert!(
        end.receive(&frame(6, 0, 0, &[0; 8])).is_err(),
        "SETTINGS come first"
    );
    let mut end = TestSession::new(Role::Server);
    for byte in PREFACE {
        end.receive(&[*byte]).unwrap();
    }
    end.receive(&frame(4, 0, 0, &[])).unwrap();
    assert!(
        end.sent_frames()
            .iter()
            .any(|(kind, flags, ..)| (*kind, *flags) == (4, ACK))
    );
}

#[test]
fn stream_errors_reset_only_that_stream() {
    let oversized = vec![0; 65 * 1024];
    let cases: &[(&str, Vec<u8>, u32)] = &[
        (
            "HEADERS on a connected stream",
            request(1),
            code::PROTOCOL_ERROR,
        ),
        (
            "DATA after END_STREAM",
            [frame(0, 1, 1, b"x"), frame(0, 0, 1, b"y")].concat(),
            code::STREAM_CLOSED,
        ),
        (
            "more DATA than the window",
            frame(0, 0, 1, &oversized),
            code::FLOW_CONTROL_ERROR,
        ),
        (
            "WINDOW_UPDATE with a zero increment",
            frame(8, 0, 1, &[0; 4]),
            code::PROTOCOL_ERROR,
        ),
        (
            "stream window overflow",
            frame(8, 0, 1, &[0x7f, 0xff, 0xff, 0xff]),
            code::FLOW_CONTROL_ERROR,
        ),
        (
            "a PRIORITY of odd length",
            frame(2, 0, 1, &[0; 4]),
            code::FRAME_SIZE_ERROR,
        ),
    ];
    for (case, bytes, code) in cases {
        let mut end = TestSession::server();
        let slot = end.accept(1);
        let other = end.accept(3);
        end.receive(bytes).unwrap();
        assert_eq!(end.resets(), [(1, *code)], "{case}");
        assert!(end.session.entry(slot).reset_cause().is_some(), "{case}");
        assert!(
            end.events
                .iter()
                .any(|event| matches!(event, SessionEvent::Reset { slot: reset_slot } if *reset_slot == slot)),
            "{case}"
        );
        assert!(end.session.entry(other).reset_cause().is_none(), "{case}");
    }
}

#[test]
fn malformed_requests_are_reset_and_oversized_ones_get_431() {
    let cases: &[&[(&str, &str)]] = &[
        &[(":authority", "a:1")],
        &[
            (":method", "CONNECT"),
            (":authority", "a:1"),
            (":path", "/"),
        ],
        &[(":method", "CONNECT"), (":method", "CONNECT")],
        &[(":method", "CONNECT"), (":strange", "x")],
        &[("x", "y"), (":method", "CONNECT")],
        &[(":method", "CONNECT"), ("connection", "close")],
        &[(":method", "CONNECT"), ("Upper", "case")],
        &[(":method", "CONNECT"), ("x", "line\nbreak")],
        &[(":method", "CONNECT"), ("x", " before")],
        &[(":method", "CONNECT"), ("x", "behind\t")],
        &[(":method", "CONNECT"), ("te", "gzip")],
        &[(":method", "CONNECT"), (":status", "200")],
    ];
    for fields in cases {
        let mut end = TestSession::server();
        end.receive(&frame(1, END_HEADERS, 1, &block(fields)))
            .unwrap();
        assert_eq!(end.resets(), [(1, code::PROTOCOL_ERROR)], "{fields:?}");
        assert!(end.events.is_empty(), "{fields:?}");
    }
    let mut end = TestSession::server();
    let long = "x".repeat(9000);
    let fields = [(":method", "CONNECT"), (":authority", "a:1"), ("x", &long)];
    end.receive(&frame(1, END_HEADERS, 1, &block(&fields)))
        .unwrap();
    let sent = end.sent_frames();
    assert_eq!(
        (sent[0].0, sent[0].1 & END_STREAM),
        (1, END_STREAM),
        "431 ends the stream"
    );
    assert_eq!(sent[1].0, 3);
}

#[test]
fn streams_over_the_limit_get_refused_stream() {
    let mut end = TestSession::server();
    let first = end.accept(1);
    end.accept(3);
    end.receive(&request(5)).unwrap();
    assert_eq!(end.resets(), [(5, code::REFUSED_STREAM)]);
    // A slot is freed once the stream has ended in both directions and is released.
    end.receive(&frame(0, END_STREAM, 1, &[])).unwrap();
    end.session.finish(first, &mut end.out);
    end.session.release(first);
    end.sent_frames();
    end.events.clear();
    end.accept(7);
}

#[test]
fn reset_streams_count_against_the_limit_until_released() {
    let mut end = TestSession::server();
    let mut id = 1;
    for _ in 0..4 {
        end.receive(&request(id)).unwrap();
        end.receive(&frame(3, 0, id, &[0, 0, 0, 8])).unwrap();
        id += 2;
    }
    assert_eq!(end.resets(), []);
    end.receive(&request(id)).unwrap();
    assert_eq!(end.resets(), [(id, code::REFUSED_STREAM)]);
}

#[test]
fn floods_end_the_connection() {
    let rapid = |n: u32| [request(2 * n + 1), frame(3, 0, 2 * n + 1, &[0, 0, 0, 8])].concat();
    let mut end = TestSession::server();
    let result = (0..30_000).try_for_each(|n| {
        end.receive(&rapid(n))?;
        for event in std::mem::take(&mut end.events) {
            if let SessionEvent::Reset { slot } = event {
                end.session.release(slot);
            }
        }
        end.sent_frames();
        Ok::<_, Violation>(())
    });
    assert_eq!(result.unwrap_err().code(), code::ENHANCE_YOUR_CALM);

    let mut end = TestSession::server();
    let ping = frame(6, 0, 0, &[0; 8]);
    let result = (0..100_000).try_for_each(|_| end.receive(&ping));
    assert_eq!(
        result.unwrap_err().code(),
        code::ENHANCE_YOUR_CALM,
        "PING ACKs that are never read"
    );
    assert!(end.out.queued() < 1 << 20);

    let mut end = TestSession::server();
    let endless = [frame(1, 0, 1, &[]), frame(9, 0, 1, &[]).repeat(100)].concat();
    assert_eq!(
        end.receive(&endless).unwrap_err().code(),
        code::ENHANCE_YOUR_CALM
    );
}

#[test]
fn empty_data_frames_are_tolerated() {
    let mut end = TestSession::server();
    end.accept(1);
    end.receive(&frame(0, 0, 1, &[]).repeat(100_000)).unwrap();
}

#[test]
fn padding_is_credited_and_never_delivered() {
    let mut end = TestSession::server();
    end.accept(1);
    let mut payload = vec![200];
    payload.extend(b"data");
    payload.extend([0; 200]);
    for _ in 0..1000 {
        end.receive(&frame(0, 8, 1, &payload)).unwrap();
        for event in std::mem::take(&mut end.events) {
            let SessionEvent::Data { slot, length, .. } = event else {
                panic!("{event:?}");
            };
            assert_eq!(length, 4);
            end.session.consume(slot, length, 0, &mut end.out, end.now);
        }
    }
    assert!(
        end.sent_frames()
            .iter()
            .any(|(kind, _, id, _)| (*kind, *id) == (8, 1))
    );
}

#[test]
fn send_window_is_enforced_and_settings_may_make_it_negative() {
    let (mut end, slot) = TestSession::client();
    end.receive(&response(1, "200")).unwrap();
    assert_eq!(end.session.send_capacity(slot), 65_535);
    let all = |slices: &mut [IoSliceMut<'_>]| Ok(slices.iter().map(|slice| slice.len()).sum());
    assert_eq!(
        end.session.send(slot, 50_000, &mut end.out, all).unwrap(),
        50_000
    );
    end.receive(&frame(4, 0, 0, &[0, 4, 0, 0, 0, 100])).unwrap();
    assert_eq!(end.session.send_capacity(slot), 0);
    end.events.clear();
    end.receive(&frame(8, 0, 1, &50_000u32.to_be_bytes()))
        .unwrap();
    assert_eq!(end.session.send_capacity(slot), 100);
    assert!(matches!(
        end.events[..],
        [SessionEvent::WindowOpened { .. }]
    ));
}

#[test]
fn interim_error_and_malformed_responses_are_handled() {
    let (mut end, slot) = TestSession::client();
    end.receive(&response(1, "103")).unwrap();
    assert!(
        end.events
            .iter()
            .all(|event| !matches!(event, SessionEvent::Response { .. }))
    );
    end.receive(&response(1, "503")).unwrap();
    assert!(
        matches!(&end.events[..], [.., SessionEvent::Response { response, .. }] if response.status() == 503)
    );
    // Trailers end a non-2xx response.
    end.receive(&frame(
        1,
        END_HEADERS | END_STREAM,
        1,
        &block(&[("x", "y")]),
    ))
    .unwrap();
    assert_eq!(end.session.entry(slot).receiving(), RecvState::Ended);
    assert_eq!(end.resets(), []);

    for fields in [
        &[("x", "y")][..],
        &[(":status", "20")],
        &[(":status", "200"), (":method", "GET")],
    ] {
        let (mut end, _) = TestSession::client();
        end.receive(&frame(1, END_HEADERS, 1, &block(fields)))
            .unwrap();
        assert_eq!(end.resets(), [(1, code::PROTOCOL_ERROR)], "{fields:?}");
    }
    let (mut end, _) = TestSession::client();
    end.receive(&frame(0, 0, 1, b"too early")).unwrap();
    assert_eq!(end.resets(), [(1, code::PROTOCOL_ERROR)]);
}

#[test]
fn goaway_resets_only_unprocessed_streams() {
    let (mut end, first) = TestSession::client();
    let request = Request::connect("10.0.0.1:80").body(()).unwrap();
    let second = end.session.open(&request, (), &mut end.out, end.now);
    end.receive(&frame(7, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 0]))
        .unwrap();
    assert_eq!(
        end.session.entry(second).reset_cause(),
        Some(ResetCause::GoAway { code: 0 })
    );
    assert_eq!(end.session.entry(first).reset_cause(), None);
    assert!(!end.session.may_open());
    end.receive(&response(1, "200")).unwrap();
    assert!(
        end.receive(&frame(7, 0, 0, &[0, 0, 0, 3, 0, 0, 0, 0]))
            .is_err(),
        "the last stream ID must not increase"
    );
}

#[test]
fn drain_refuses_streams_only_after_the_second_goaway() {
    let mut end = TestSession::server();
    let slot = end.accept(1);
    end.session.drain(&mut end.out);
    let sent = end.sent_frames();
    assert_eq!(
        sent[0].3[..4],
        [0x7f, 0xff, 0xff, 0xff],
        "nothing is refused yet"
    );
    // A request that was already in flight is still accepted.
    let second = end.accept(3);
    end.receive(&frame(6, ACK, 0, &sent[1].3)).unwrap();
    assert_eq!(end.sent_frames()[0].3[..4], [0, 0, 0, 3]);
    end.receive(&request(5)).unwrap();
    assert_eq!(end.resets(), [(5, code::REFUSED_STREAM)]);
    assert!(!end.session.drained());
    for slot in [slot, second] {
        end.session.reset(slot, 0, &mut end.out);
        end.session.release(slot);
    }
    assert!(end.session.drained());
}

#[test]
fn late_frames_of_a_released_stream_are_ignored() {
    let (mut end, slot) = TestSession::client();
    end.receive(&response(1, "200")).unwrap();
    // The stream is released halfway through a DATA frame, and its slot is reused.
    let data = frame(0, 0, 1, &[7; 1000]);
    end.receive(&data[..500]).unwrap();
    end.session.reset(slot, code::REFUSED_STREAM, &mut end.out);
    end.session.release(slot);
    let request = Request::connect("10.0.0.1:80").body(()).unwrap();
    let other = end.session.open(&request, (), &mut end.out, end.now);
    assert_eq!(other, slot, "the slot is reused");
    end.events.clear();
    end.receive(&data[500..]).unwrap();
    assert!(end.events.is_empty(), "{:?}", end.events);
    end.receive(&frame(8, 0, 1, &[0, 0, 0, 9])).unwrap();
    end.receive(&frame(3, 0, 1, &[0; 4])).unwrap();
    assert!(end.session.entry(other).reset_cause().is_none());
}
