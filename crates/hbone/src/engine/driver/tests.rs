// SPDX-License-Identifier: Apache-2.0
//! Driver tests: the poll budget, fairness between streams, and write batching.

use std::future::poll_fn;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::super::frame::{END_HEADERS, FrameHeader, FrameType, PREFACE};
use super::super::record::{ContentType, MAX_PLAINTEXT, RECORD_HEADER_LEN, TRAILER_LEN};
use super::super::secrets::{Suite, TrafficSecret};
use super::super::session::fields;
use super::super::stream::NativeStream;
use super::*;
use crate::meter::Meter;

/// Minimum-size frames per record, which is how far an iteration may overshoot its frame budget.
const FRAMES_PER_RECORD: u64 = (MAX_PLAINTEXT / 9) as u64;

fn secret() -> TrafficSecret {
    TrafficSecret::new(Suite::Aes128GcmSha256, &[5; 32]).unwrap()
}

/// A server driver with `frames` waiting as input, and the peer's end of the connection.
async fn server_with_input(frames: &[u8]) -> (Driver<DuplexStream>, DuplexStream) {
    let mut sealer = Sealer::new(secret());
    let mut wire = Vec::new();
    let opening = FrameHeader::new(FrameType::Settings, 0, 0, 0).encode();
    let plain = [&PREFACE[..], &opening, frames].concat();
    for content in plain.chunks(MAX_PLAINTEXT) {
        let start = wire.len();
        wire.resize(start + RECORD_HEADER_LEN, 0);
        wire.extend_from_slice(content);
        wire.resize(wire.len() + TRAILER_LEN, 0);
        sealer.seal(&mut wire[start..], ContentType::ApplicationData);
    }
    let (io, mut peer) = tokio::io::duplex(wire.len().max(1 << 20));
    peer.write_all(&wire).await.unwrap();
    let tls = TlsConnection {
        io,
        peer: "spiffe://cluster.local/ns/shop/sa/client".parse().unwrap(),
        validity: PeerValidity::unconditional(),
        secrets: Secrets {
            client: secret(),
            server: secret(),
        },
        leftover: Vec::new(),
    };
    let (driver, _) = Driver::new(Role::Server, tls, CloseMode::Immediate, &Config::default());
    (driver, peer)
}

/// Polls the driver until it is pending and returns the number of new streams.
async fn poll_once(driver: &mut Driver<DuplexStream>) -> usize {
    let mut streams = 0;
    poll_fn(|cx| {
        loop {
            match driver.poll_next(cx) {
                Poll::Ready(DriverEvent::Stream(..)) => streams += 1,
                Poll::Ready(DriverEvent::Settled) => panic!("nothing suspends this tunnel"),
                Poll::Ready(DriverEvent::Ended(result)) => panic!("tunnel closed: {result:?}"),
                Poll::Pending => return Poll::Ready(()),
            }
        }
    })
    .await;
    streams
}

fn frames_received(driver: &Driver<DuplexStream>) -> u64 {
    driver.handle.lock().session.frames()
}

#[tokio::test]
async fn empty_frames_exhaust_the_frame_budget_and_are_all_processed() {
    const COUNT: usize = 60_000;
    let priority = FrameHeader::new(FrameType::Priority, 0, 1, 5).encode();
    let frames = [&priority[..], &[0; 5]].concat().repeat(COUNT);
    let (mut driver, _peer) = server_with_input(&frames).await;
    let (mut before, mut polls) = (0, 0);
    while before < COUNT as u64 + 1 {
        poll_once(&mut driver).await;
        let now = frames_received(&driver);
        assert!(now > before, "a poll made no progress");
        assert!(
            now - before <= POLL_BUDGET_FRAMES + FRAMES_PER_RECORD,
            "{} frames in one poll",
            now - before
        );
        (before, polls) = (now, polls + 1);
    }
    assert!(polls > 20, "{polls} polls");
}

/// Requests for `count` streams, each followed by the frames that `and_then` returns for its stream ID.
fn requests(count: u32, and_then: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
    let mut block = Vec::new();
    let request = Request::connect("10.0.0.1:80").body(()).unwrap();
    fields::write_request(&request, &mut block);
    let mut frames = Vec::new();
    for number in 0..count {
        let id = 1 + 2 * number;
        frames.extend(FrameHeader::new(FrameType::Headers, END_HEADERS, id, block.len()).encode());
        frames.extend_from_slice(&block);
        frames.extend(and_then(id));
    }
    frames
}

fn reset(id: u32) -> Vec<u8> {
    let mut frame = FrameHeader::new(FrameType::RstStream, 0, id, 4)
        .encode()
        .to_vec();
    frame.extend(8_u32.to_be_bytes());
    frame
}

#[tokio::test]
async fn new_streams_exhaust_the_frame_budget() {
    const COUNT: u32 = 3000;
    let (mut driver, _peer) = server_with_input(&requests(COUNT, reset)).await;
    let mut polls = 0;
    while frames_received(&driver) < u64::from(2 * COUNT + 1) {
        let before = frames_received(&driver);
        poll_once(&mut driver).await;
        let now = frames_received(&driver);
        assert!(
            now - before <= POLL_BUDGET_FRAMES + FRAMES_PER_RECORD,
            "{} frames in one poll",
            now - before
        );
        polls += 1;
    }
    assert!(polls > 2, "{polls} polls");
}

#[tokio::test]
async fn streams_reset_in_the_same_iteration_are_skipped_and_released() {
    let reset_every_other = |id| if id % 4 == 1 { reset(id) } else { Vec::new() };
    let (mut driver, _peer) = server_with_input(&requests(100, reset_every_other)).await;
    assert_eq!(poll_once(&mut driver).await, 50);
    assert_eq!(driver.handle.lock().session.allocated(), 50);
}

fn window_update(id: u32, increment: u32) -> Vec<u8> {
    let mut frame = FrameHeader::new(FrameType::WindowUpdate, 0, id, 4)
        .encode()
        .to_vec();
    frame.extend(increment.to_be_bytes());
    frame
}

#[tokio::test]
async fn busy_streams_share_a_slow_tunnel_fairly() {
    const TOTAL_BYTES: u64 = 32 << 20;
    for count in [2, 4, 8, 50] {
        let frames = [
            window_update(0, 1 << 30),
            requests(count, |id| window_update(id, 1 << 30)),
        ]
        .concat();
        let (mut driver, mut peer) = server_with_input(&frames).await;
        assert_eq!(poll_once(&mut driver).await, count as usize);
        let handle = driver.handle.clone();
        let slots: Vec<Slot> = handle
            .lock()
            .session
            .stream_data()
            .map(|(slot, _)| slot)
            .collect();
        let mut tasks = tokio::task::JoinSet::new();
        let spawn_writer = |slot| {
            let mut stream = NativeStream::new(handle.clone(), slot, Role::Server);
            stream.respond(&http::Response::new(())).unwrap();
            let meter = Arc::new(Meter::new());
            let counted = Arc::clone(&meter);
            tasks.spawn(async move {
                let block = vec![0; 1 << 20];
                while let Ok(count) = stream.write(&block).await {
                    counted.add(Direction::Sent, count);
                }
            });
            meter
        };
        let meters: Vec<_> = slots.into_iter().map(spawn_writer).collect();
        tasks.spawn(poll_fn(move |cx| driver.poll_next(cx).map(drop)));
        let mut read_buffer = vec![0; 100_000];
        for _ in 0..TOTAL_BYTES / 100_000 {
            peer.read_exact(&mut read_buffer).await.unwrap();
            tokio::task::yield_now().await;
        }
        let sent: Vec<_> = meters.iter().map(|meter| meter.sent()).collect();
        let share = TOTAL_BYTES / u64::from(count);
        assert!(sent.iter().all(|sent| *sent >= share / 2), "{sent:?}");
    }
}

#[tokio::test]
async fn end_stream_defers_the_write_by_at_most_one_iteration() {
    let (mut driver, _peer) = server_with_input(&requests(2, |_| Vec::new())).await;
    assert_eq!(poll_once(&mut driver).await, 2);
    let handle = driver.handle.clone();
    let slots: Vec<Slot> = handle
        .lock()
        .session
        .stream_data()
        .map(|(slot, _)| slot)
        .collect();
    let (mut streams, mut deferred) = (Vec::new(), Vec::new());
    for slot in slots {
        let mut stream = NativeStream::new(handle.clone(), slot, Role::Server);
        stream.respond(&http::Response::new(())).unwrap();
        stream.shutdown().await.unwrap();
        streams.push(stream);
        poll_once(&mut driver).await;
        deferred.push(handle.lock().out.queued() > 0);
    }
    assert_eq!(deferred, [true, false]);
}

impl Transport for DuplexStream {}
