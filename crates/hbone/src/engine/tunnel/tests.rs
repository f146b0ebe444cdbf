// SPDX-License-Identifier: Apache-2.0
//! A peer that says a great deal at once has its turn, and no more than that, before others have theirs.

use std::future::poll_fn;
use std::sync::Arc;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream};

use super::super::frame::{END_HEADERS, FrameHeader, Kind, PREFACE};
use super::super::record::{CONTENT, ContentType, HEADER, TRAILER};
use super::super::secrets::{Suite, TrafficSecret};
use super::super::session::fields;
use super::super::stream::OwnStream;
use super::*;
use crate::meter::Meter;

/// Frames of the smallest kind that fill a record: as many as may be understood beyond a turn's end.
const RECORD: u64 = (CONTENT / 9) as u64;

fn secret() -> TrafficSecret {
    TrafficSecret::new(Suite::Aes128GcmSha256, &[5; 32]).unwrap()
}

/// A server whose peer has said all this, and the peer.
async fn hearing(frames: &[u8]) -> (Driver<DuplexStream>, DuplexStream) {
    let mut sealer = Sealer::new(secret());
    let mut wire = Vec::new();
    let opening = FrameHeader::new(Kind::Settings, 0, 0, 0).encode();
    let plain = [&PREFACE[..], &opening, frames].concat();
    for content in plain.chunks(CONTENT) {
        let start = wire.len();
        wire.resize(start + HEADER, 0);
        wire.extend_from_slice(content);
        wire.resize(wire.len() + TRAILER, 0);
        sealer.seal(&mut wire[start..], ContentType::ApplicationData);
    }
    let (io, mut peer) = tokio::io::duplex(wire.len().max(1 << 20));
    peer.write_all(&wire).await.unwrap();
    let secured = Secured {
        io,
        peer: "spiffe://cluster.local/ns/shop/sa/client".parse().unwrap(),
        standing: Standing::unconditional(),
        secrets: Secrets {
            client: secret(),
            server: secret(),
        },
        rest: Vec::new(),
    };
    let (driver, _) = Driver::new(Role::Server, secured, Farewell::Close, &Config::default());
    (driver, peer)
}

/// Polls once, and as often as there is a stream each time; tells how many there were, and whether that was the end.
async fn turn(driver: &mut Driver<DuplexStream>) -> usize {
    let mut streams = 0;
    poll_fn(|cx| {
        loop {
            match driver.poll_next(cx) {
                Poll::Ready(Next::Stream(..)) => streams += 1,
                Poll::Ready(Next::Ended(result)) => panic!("it ended: {result:?}"),
                Poll::Pending => return Poll::Ready(()),
            }
        }
    })
    .await;
    streams
}

fn heard(driver: &Driver<DuplexStream>) -> u64 {
    driver.link.lock().session.frames()
}

#[tokio::test]
async fn frames_that_say_nothing_end_a_turn_by_their_number_and_are_all_heard() {
    const COUNT: usize = 60_000;
    let priority = FrameHeader::new(Kind::Priority, 0, 1, 5).encode();
    let frames = [&priority[..], &[0; 5]].concat().repeat(COUNT);
    let (mut driver, _peer) = hearing(&frames).await;
    let (mut before, mut turns) = (0, 0);
    while before < COUNT as u64 + 1 {
        turn(&mut driver).await;
        let now = heard(&driver);
        assert!(now > before, "a turn without anything");
        assert!(
            now - before <= FRAMES + RECORD,
            "{} in a turn",
            now - before
        );
        (before, turns) = (now, turns + 1);
    }
    assert!(turns > 20, "{turns} turns");
}

/// Requests of so many streams, each followed by what comes after it on its stream.
fn requests(count: u32, and_then: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
    let mut block = Vec::new();
    let request = Request::connect("10.0.0.1:80").body(()).unwrap();
    fields::write_request(&request, &mut block);
    let mut frames = Vec::new();
    for number in 0..count {
        let id = 1 + 2 * number;
        frames.extend(FrameHeader::new(Kind::Headers, END_HEADERS, id, block.len()).encode());
        frames.extend_from_slice(&block);
        frames.extend(and_then(id));
    }
    frames
}

fn reset(id: u32) -> Vec<u8> {
    let mut frame = FrameHeader::new(Kind::RstStream, 0, id, 4)
        .encode()
        .to_vec();
    frame.extend(8_u32.to_be_bytes());
    frame
}

#[tokio::test]
async fn streams_end_a_turn_by_their_number_too() {
    const COUNT: u32 = 3000;
    let (mut driver, _peer) = hearing(&requests(COUNT, reset)).await;
    let mut turns = 0;
    while heard(&driver) < u64::from(2 * COUNT + 1) {
        let before = heard(&driver);
        turn(&mut driver).await;
        let now = heard(&driver);
        assert!(
            now - before <= FRAMES + RECORD,
            "{} in a turn",
            now - before
        );
        turns += 1;
    }
    assert!(turns > 2, "{turns} turns");
}

#[tokio::test]
async fn streams_given_up_in_the_turn_that_opened_them_are_nobodys_work_and_leave_nothing() {
    let odd_ones_stay = |id| if id % 4 == 1 { reset(id) } else { Vec::new() };
    let (mut driver, _peer) = hearing(&requests(100, odd_ones_stay)).await;
    assert_eq!(turn(&mut driver).await, 50);
    assert_eq!(driver.link.lock().session.held(), 50);
}

fn window(id: u32, more: u32) -> Vec<u8> {
    let mut frame = FrameHeader::new(Kind::WindowUpdate, 0, id, 4)
        .encode()
        .to_vec();
    frame.extend(more.to_be_bytes());
    frame
}

#[tokio::test]
async fn streams_that_always_have_more_share_a_narrow_tunnel_evenly() {
    const ALL: u64 = 32 << 20;
    for count in [2, 4, 8, 50] {
        let frames = [
            window(0, 1 << 30),
            requests(count, |id| window(id, 1 << 30)),
        ]
        .concat();
        let (mut driver, mut peer) = hearing(&frames).await;
        assert_eq!(turn(&mut driver).await, count as usize);
        let link = driver.link.clone();
        let slots: Vec<Slot> = link.lock().session.users().map(|(slot, _)| slot).collect();
        let mut tasks = tokio::task::JoinSet::new();
        let pour = |slot| {
            let mut stream = OwnStream::new(link.clone(), slot, TunnelEnd::Server);
            stream.respond(&http::Response::new(())).unwrap();
            let meter = Arc::new(Meter::new());
            let counted = Arc::clone(&meter);
            tasks.spawn(async move {
                let block = vec![0; 1 << 20];
                while let Ok(count) = stream.write(&block).await {
                    counted.add(Way::Sent, count);
                }
            });
            meter
        };
        let meters: Vec<_> = slots.into_iter().map(pour).collect();
        tasks.spawn(poll_fn(move |cx| driver.poll_next(cx).map(drop)));
        let mut narrow = vec![0; 100_000];
        for _ in 0..ALL / 100_000 {
            peer.read_exact(&mut narrow).await.unwrap();
            tokio::task::yield_now().await;
        }
        let sent: Vec<_> = meters.iter().map(|meter| meter.sent()).collect();
        let share = ALL / u64::from(count);
        assert!(sent.iter().all(|sent| *sent >= share / 2), "{sent:?}");
    }
}

#[tokio::test]
async fn the_end_of_a_stream_waits_one_turn_for_company_and_never_two() {
    let (mut driver, _peer) = hearing(&requests(2, |_| Vec::new())).await;
    assert_eq!(turn(&mut driver).await, 2);
    let link = driver.link.clone();
    let slots: Vec<Slot> = link.lock().session.users().map(|(slot, _)| slot).collect();
    let (mut streams, mut waits) = (Vec::new(), Vec::new());
    for slot in slots {
        let mut stream = OwnStream::new(link.clone(), slot, TunnelEnd::Server);
        stream.respond(&http::Response::new(())).unwrap();
        stream.shutdown().await.unwrap();
        streams.push(stream);
        turn(&mut driver).await;
        waits.push(link.lock().out.queued() > 0);
    }
    assert_eq!(waits, [true, false]);
}
