// SPDX-License-Identifier: Apache-2.0
//! The relay must be transparent: the applications at both ends see every byte, half-close and reset.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use super::common::{Mesh, config, echo, listen, pattern, response_precedes_reset, soon, tcp_pair};
use hbone::{Config, Meter, RelayEnd, RelayOutcome, Side, StopToken, relay_tcp};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

const MIB: usize = 1024 * 1024;

async fn expect_reset(socket: &mut TcpStream) {
    let mut rest = Vec::new();
    let error = soon(socket.read_to_end(&mut rest)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

fn reset(socket: TcpStream) {
    socket.set_zero_linger().unwrap();
    drop(socket);
}

async fn relay_outcome(relay: tokio::task::JoinHandle<RelayOutcome>) -> RelayOutcome {
    soon(relay).await.unwrap()
}

#[tokio::test]
async fn bytes_sent_come_back_and_are_counted_at_both_ends() {
    let mut mesh = Mesh::new().await;
    let (mut application, relay) = mesh.connect(echo().await).await;
    for size in [1, 2, 255, 256, 300, 5_000, 16_384, 100_000] {
        let sent = pattern(size as u8, size);
        application.write_all(&sent).await.unwrap();
        let mut echoed = vec![0; size];
        soon(application.read_exact(&mut echoed)).await.unwrap();
        assert!(echoed == sent, "{size} bytes");
    }
    drop(application);
    let total = 1 + 2 + 255 + 256 + 300 + 5_000 + 16_384 + 100_000;
    let near = relay_outcome(relay).await;
    assert!(matches!(near.end, RelayEnd::Finished), "{near:?}");
    assert_eq!((near.sent, near.received), (total, total));
    let far = soon(mesh.server.outcomes.recv()).await.unwrap();
    assert!(matches!(far.end, RelayEnd::Finished), "{far:?}");
    assert_eq!((far.sent, far.received), (total, total));
}

#[tokio::test]
async fn bidirectional_bulk_data_arrives_intact() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let up = Arc::new(pattern(1, 9 * MIB + 17));
    let down = Arc::new(pattern(2, 7 * MIB + 3));
    let server = tokio::spawn({
        let (up, down) = (Arc::clone(&up), Arc::clone(&down));
        async move {
            let (socket, _) = listener.accept().await.unwrap();
            exchange(socket, down, up).await;
        }
    });
    let (application, relay) = mesh.connect(address).await;
    soon(exchange(application, up, down)).await;
    soon(server).await.unwrap();
    assert!(matches!(relay_outcome(relay).await.end, RelayEnd::Finished));
}

async fn exchange(socket: TcpStream, out: Arc<Vec<u8>>, expected: Arc<Vec<u8>>) {
    let (mut read, mut write) = socket.into_split();
    let writer = tokio::spawn(async move {
        for part in out.chunks(70_001) {
            write.write_all(part).await.unwrap();
        }
        write.shutdown().await.unwrap();
    });
    let mut received = Vec::new();
    read.read_to_end(&mut received).await.unwrap();
    assert!(
        received == *expected,
        "{} bytes of {}",
        received.len(),
        expected.len()
    );
    writer.await.unwrap();
}

#[tokio::test]
async fn client_half_closes_and_still_receives_the_response() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut client, relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    client.write_all(b"question").await.unwrap();
    client.shutdown().await.unwrap();
    let mut received = Vec::new();
    soon(server.read_to_end(&mut received)).await.unwrap();
    assert_eq!(received, b"question");
    server.write_all(b"answer").await.unwrap();
    drop(server);
    let mut received = Vec::new();
    soon(client.read_to_end(&mut received)).await.unwrap();
    assert_eq!(received, b"answer");
    assert!(matches!(relay_outcome(relay).await.end, RelayEnd::Finished));
}

#[tokio::test]
async fn server_half_closes_and_still_receives_from_the_client() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut client, relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    server.write_all(b"banner").await.unwrap();
    server.shutdown().await.unwrap();
    let mut received = Vec::new();
    soon(client.read_to_end(&mut received)).await.unwrap();
    assert_eq!(received, b"banner");
    client.write_all(b"thanks").await.unwrap();
    drop(client);
    let mut received = Vec::new();
    soon(server.read_to_end(&mut received)).await.unwrap();
    assert_eq!(received, b"thanks");
    assert!(matches!(relay_outcome(relay).await.end, RelayEnd::Finished));
}

#[tokio::test]
async fn unread_data_survives_a_clean_close() {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (stream, _) = soon(mesh.open(address)).await.unwrap();
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    // A small receive buffer at the client, so that most of the response is still in the relay's socket when the relay
    // ends.
    let (near, near_address) = listen().await;
    socket2::SockRef::from(&near)
        .set_recv_buffer_size(4096)
        .unwrap();
    let (captured, client) = tokio::join!(TcpStream::connect(near_address), near.accept());
    let mut client = client.unwrap().0;
    let meter = Arc::clone(&mesh.meter);
    let captured = captured.unwrap();
    socket2::SockRef::from(&captured)
        .set_send_buffer_size(512 * 1024)
        .unwrap();
    let relay =
        tokio::spawn(async move { stream.relay(captured, &meter, &StopToken::new()).await });
    client.shutdown().await.unwrap();
    let response = pattern(9, 100_000);
    server.write_all(&response).await.unwrap();
    drop(server);
    assert!(matches!(relay_outcome(relay).await.end, RelayEnd::Finished));
    assert!(matches!(
        soon(mesh.server.outcomes.recv()).await.unwrap().end,
        RelayEnd::Finished
    ));
    let mut received = Vec::new();
    soon(client.read_to_end(&mut received)).await.unwrap();
    assert!(received == response);
}

#[tokio::test]
async fn reset_by_the_client_reaches_the_server_as_reset() {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (client, relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    reset(client);
    expect_reset(&mut server).await;
    assert!(matches!(
        relay_outcome(relay).await.end,
        RelayEnd::Reset { by: Side::Near }
    ));
    let far = soon(mesh.server.outcomes.recv()).await.unwrap();
    assert!(
        matches!(far.end, RelayEnd::Reset { by: Side::Far }),
        "{far:?}"
    );
}

#[tokio::test]
async fn reset_by_the_server_reaches_the_client_as_reset() {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut client, relay) = mesh.connect(address).await;
    let (server, _) = soon(listener.accept()).await.unwrap();
    reset(server);
    expect_reset(&mut client).await;
    assert!(matches!(
        relay_outcome(relay).await.end,
        RelayEnd::Reset { by: Side::Far }
    ));
    let far = soon(mesh.server.outcomes.recv()).await.unwrap();
    assert!(
        matches!(far.end, RelayEnd::Reset { by: Side::Near }),
        "{far:?}"
    );
}

#[tokio::test]
async fn reset_after_half_close_is_noticed_without_another_byte() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    // By the client, which has sent FIN.
    let (mut client, relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    client.shutdown().await.unwrap();
    assert_eq!(soon(server.read(&mut [0; 8])).await.unwrap(), 0);
    reset(client);
    let was_reset = soon(until_reset(&mut server)).await;
    assert!(was_reset, "the server sees the reset");
    assert!(matches!(
        relay_outcome(relay).await.end,
        RelayEnd::Reset { by: Side::Near }
    ));
    // By the server, which has sent FIN.
    let (mut client, relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    server.shutdown().await.unwrap();
    assert_eq!(soon(client.read(&mut [0; 8])).await.unwrap(), 0);
    reset(server);
    assert!(
        soon(until_reset(&mut client)).await,
        "the client sees the reset"
    );
    assert!(matches!(
        relay_outcome(relay).await.end,
        RelayEnd::Reset { by: Side::Far }
    ));
}

/// Waits for the socket's error state, which is how a reset shows after a FIN has been read.
async fn until_reset(socket: &mut TcpStream) -> bool {
    socket.ready(tokio::io::Interest::ERROR).await.is_ok()
}

#[tokio::test]
async fn reset_is_mirrored_while_the_peer_reads_nothing() {
    let config = Config {
        stream_window: 65_535,
        send_buffer: 65_535,
        ..config()
    };
    let mesh = Mesh::with(config).await;
    let (listener, address) = listen().await;
    let (client, relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    fill(&client, &mesh.meter).await;
    reset(client);
    assert!(matches!(
        relay_outcome(relay).await.end,
        RelayEnd::Reset { by: Side::Near }
    ));
    expect_reset(&mut server).await;
}

/// Writes until the socket blocks and the relay makes no more progress.
async fn fill(socket: &TcpStream, meter: &Meter) -> usize {
    let block = vec![b'x'; 256 * 1024];
    let mut total = 0;
    let mut idle_polls = 0;
    let mut before = meter.sent();
    while idle_polls < 10 {
        match socket.try_write(&block) {
            Ok(written) => {
                total += written;
                idle_polls = 0;
            }
            Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
        if meter.sent() == before {
            idle_polls += 1;
        } else {
            (idle_polls, before) = (0, meter.sent());
        }
    }
    total
}

#[tokio::test]
async fn data_sent_before_a_reset_is_delivered() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut client, _relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    server.write_all(b"you talk too much").await.unwrap();
    reset(server);
    let mut received = [0; 17];
    soon(client.read_exact(&mut received)).await.unwrap();
    assert_eq!(&received, b"you talk too much");
    expect_reset(&mut client).await;
}

#[tokio::test]
async fn a_reset_during_an_upload_follows_the_response() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    for _ in 0..5 {
        let (client, _relay) = mesh.connect(address).await;
        response_precedes_reset(client, soon(listener.accept()).await.unwrap().0).await;
        let (client, _relay) = mesh.connect(address).await;
        response_precedes_reset(soon(listener.accept()).await.unwrap().0, client).await;
        let (near, far, _relay) = tcp_relay().await;
        response_precedes_reset(near, far).await;
        let (near, far, _relay) = tcp_relay().await;
        response_precedes_reset(far, near).await;
    }
}

#[tokio::test]
async fn a_reset_waits_for_a_slow_reader() {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (stream, _) = soon(mesh.open(address)).await.unwrap();
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    let response = pattern(9, 30_000);
    server.write_all(&response).await.unwrap();
    reset(server);
    soon(mesh.server.outcomes.recv()).await.unwrap();
    let (near, near_address) = listen().await;
    socket2::SockRef::from(&near)
        .set_recv_buffer_size(4096)
        .unwrap();
    let captured = TcpStream::connect(near_address).await.unwrap();
    let (mut client, _) = near.accept().await.unwrap();
    tokio::spawn(stream.relay_to(captured, &mesh.meter));
    let mut received = Vec::new();
    let error = soon(client.read_to_end(&mut received)).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
    assert!(received == response, "{} bytes", received.len());
}

#[tokio::test]
async fn stop_resets_both_sides_and_gives_its_reason() {
    let mut mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let stop = StopToken::new();
    let (mut client, relay) = mesh.connect_with(address, stop.clone()).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    stop.stop("pod is gone");
    let outcome = relay_outcome(relay).await;
    assert!(
        matches!(&outcome.end, RelayEnd::Stopped { reason } if &**reason == "pod is gone"),
        "{outcome:?}"
    );
    expect_reset(&mut client).await;
    expect_reset(&mut server).await;
    // Now stop the relay on the server side.
    let _ = soon(mesh.server.outcomes.recv()).await;
    let (mut client, _relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    mesh.server.stop.stop("policy change");
    expect_reset(&mut client).await;
    expect_reset(&mut server).await;
    let far = soon(mesh.server.outcomes.recv()).await.unwrap();
    assert!(matches!(&far.end, RelayEnd::Stopped { reason } if &**reason == "policy change"));
}

#[tokio::test]
async fn an_aborted_relay_resets_both_sides() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut client, relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    client.write_all(b"running").await.unwrap();
    soon(server.read_exact(&mut [0; 7])).await.unwrap();
    relay.abort();
    expect_reset(&mut client).await;
    expect_reset(&mut server).await;
}

#[tokio::test]
async fn a_relay_dropped_before_it_ran_resets_both_sides() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (stream, _) = soon(mesh.open(address)).await.unwrap();
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    let (mut client, captured) = tcp_pair().await;
    drop(stream.relay(captured, &Arc::new(Meter::new()), &StopToken::new()));
    expect_reset(&mut client).await;
    expect_reset(&mut server).await;
}

#[tokio::test]
async fn buffering_for_a_stalled_reader_is_bounded_and_lossless() {
    let config = Config {
        initial_window: 256 * 1024,
        stream_window: 256 * 1024,
        send_buffer: 128 * 1024,
        ..config()
    };
    let mesh = Mesh::with(config).await;
    let (listener, address) = listen().await;
    let (mut client, _relay) = mesh.connect(address).await;
    let (mut server, _) = soon(listener.accept()).await.unwrap();
    let written = soon(fill(&client, &mesh.meter)).await;
    let buffered = mesh.meter.sent() - mesh.server.meter.received();
    // The receiver grants new credit only once half of the window is consumed.
    assert!(buffered > 128 * 1024, "the window was used: {buffered}");
    assert!(
        buffered <= 384 * 1024,
        "window and send buffer bound it: {buffered}"
    );
    client.shutdown().await.unwrap();
    let mut received = Vec::new();
    soon(server.read_to_end(&mut received)).await.unwrap();
    assert_eq!(received.len(), written);
}

#[tokio::test]
async fn pending_small_writes_are_coalesced_into_one_frame() {
    // A raw server counts the frames.
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let certificate = mesh.ca.issue(&super::common::id("server"));
    *mesh.dial.redirect_to.lock().unwrap() = Some(address);
    let frames = tokio::spawn(async move {
        let builder = h2::server::Builder::new();
        let mut tunnel = super::common::raw::accept(&listener, &certificate, &builder).await;
        let (request, mut respond) = tunnel.accept().await.unwrap().unwrap();
        let driver = tokio::spawn(async move { while tunnel.accept().await.is_some() {} });
        let mut send = respond
            .send_response(http::Response::new(()), false)
            .unwrap();
        let mut frames = Vec::new();
        let mut body = request.into_body();
        while let Some(frame) = body.data().await {
            frames.push(frame.unwrap().len());
        }
        send.send_data(bytes::Bytes::new(), true).unwrap();
        drop((send, body));
        let _ = driver.await;
        frames
    });
    let (stream, _) = soon(mesh.open("10.0.0.1:80")).await.unwrap();
    let (mut application, captured) = tcp_pair().await;
    for _ in 0..1000 {
        application.write_all(b"x").await.unwrap();
    }
    application.shutdown().await.unwrap();
    let outcome = soon(stream.relay(captured, &Arc::new(Meter::new()), &StopToken::new())).await;
    assert!(matches!(outcome.end, RelayEnd::Finished), "{outcome:?}");
    drop(mesh);
    let frames = soon(frames).await.unwrap();
    assert_eq!(frames.iter().sum::<usize>(), 1000);
    assert!(frames.len() <= 3, "{frames:?}");
}

#[tokio::test]
async fn a_stream_also_serves_as_reader_and_writer() {
    let mesh = Mesh::new().await;
    let (stream, _) = soon(mesh.open(echo().await)).await.unwrap();
    let (mut read, mut write) = tokio::io::split(stream);
    let sent = pattern(5, 3 * MIB);
    let writer = tokio::spawn({
        let sent = sent.clone();
        async move {
            write.write_all(&sent).await.unwrap();
            write.shutdown().await.unwrap();
            write
        }
    });
    let mut received = Vec::new();
    soon(read.read_to_end(&mut received)).await.unwrap();
    assert!(received == sent);
    soon(writer).await.unwrap();
}

#[tokio::test]
async fn a_reader_of_a_reset_stream_gets_an_error() {
    let mesh = Mesh::new().await;
    let (listener, address) = listen().await;
    let (mut stream, _) = soon(mesh.open(address)).await.unwrap();
    reset(soon(listener.accept()).await.unwrap().0);
    let error = soon(stream.read(&mut [0; 8])).await.unwrap_err();
    assert_eq!(error.kind(), ErrorKind::ConnectionReset);
}

/// Two applications joined by a relay without a tunnel.
async fn tcp_relay() -> (TcpStream, TcpStream, tokio::task::JoinHandle<RelayOutcome>) {
    let (near, captured) = tcp_pair().await;
    let (dialled, far) = tcp_pair().await;
    let relay =
        tokio::spawn(async move { relay_tcp(captured, dialled, &Arc::new(Meter::new())).await });
    (near, far, relay)
}

#[tokio::test]
async fn tcp_relay_forwards_bulk_data_both_ways_and_counts_it() {
    let (near, far, relay) = tcp_relay().await;
    let up = Arc::new(pattern(3, 5 * MIB + 1));
    let down = Arc::new(pattern(4, 6 * MIB + 2));
    let server = tokio::spawn(exchange(far, Arc::clone(&down), Arc::clone(&up)));
    soon(exchange(near, Arc::clone(&up), Arc::clone(&down))).await;
    soon(server).await.unwrap();
    let outcome = relay_outcome(relay).await;
    assert!(matches!(outcome.end, RelayEnd::Finished), "{outcome:?}");
    assert_eq!(outcome.sent as usize, up.len());
    assert_eq!(outcome.received as usize, down.len());
}

#[tokio::test]
async fn tcp_relay_mirrors_fin_and_reset_each_way() {
    for near_first in [true, false] {
        let (near, far, relay) = tcp_relay().await;
        let (mut first, mut second) = if near_first { (near, far) } else { (far, near) };
        first.write_all(b"last words").await.unwrap();
        first.shutdown().await.unwrap();
        let mut received = Vec::new();
        soon(second.read_to_end(&mut received)).await.unwrap();
        assert_eq!(received, b"last words");
        second.write_all(b"more").await.unwrap();
        let mut received = [0; 4];
        soon(first.read_exact(&mut received)).await.unwrap();
        reset(second);
        let was_reset = soon(until_reset(&mut first)).await;
        assert!(was_reset);
        let by = if near_first { Side::Far } else { Side::Near };
        let outcome = relay_outcome(relay).await;
        assert!(
            matches!(outcome.end, RelayEnd::Reset { by: found } if found == by),
            "{outcome:?}"
        );
    }
}

#[tokio::test]
async fn tcp_relay_that_is_dropped_resets_both_sides() {
    let ((mut near, captured), (dialled, mut far)) = (tcp_pair().await, tcp_pair().await);
    drop(relay_tcp(captured, dialled, &Arc::default()));
    expect_reset(&mut near).await;
    expect_reset(&mut far).await;
}

/// A relay between two sockets, and its meter.
async fn metered_relay() -> (
    TcpStream,
    TcpStream,
    Arc<Meter>,
    tokio::task::JoinHandle<RelayOutcome>,
) {
    let (near, captured) = tcp_pair().await;
    let (dialled, far) = tcp_pair().await;
    let meter = Arc::new(Meter::new());
    let relay = tokio::spawn({
        let meter = Arc::clone(&meter);
        async move { relay_tcp(captured, dialled, &meter).await }
    });
    (near, far, meter, relay)
}

/// Writes enough data for the relay to start splicing, and checks that it arrives.
async fn send_bulk(from: &mut TcpStream, to: &mut TcpStream, seed: u8) -> u64 {
    let bytes = pattern(seed, 24 * MIB + 13);
    let mut received = vec![0; bytes.len()];
    let (written, read) =
        soon(async { tokio::join!(from.write_all(&bytes), to.read_exact(&mut received)) }).await;
    written.unwrap();
    read.unwrap();
    assert!(received == bytes, "bulk arrived changed");
    bytes.len() as u64
}

#[tokio::test]
async fn bulk_data_between_sockets_is_spliced_each_way_and_closes_cleanly() {
    for near_first in [true, false] {
        let (mut near, mut far, meter, relay) = metered_relay().await;
        let (first, second) = match near_first {
            true => (&mut near, &mut far),
            false => (&mut far, &mut near),
        };
        let bulk = send_bulk(first, second, 11).await;
        let spliced = meter.spliced();
        assert!(
            spliced >= bulk / 2,
            "{spliced} of {bulk} bytes were spliced"
        );
        // The other direction is unaffected, even after the first has closed.
        first.write_all(b"the end").await.unwrap();
        first.shutdown().await.unwrap();
        let mut rest = Vec::new();
        soon(second.read_to_end(&mut rest)).await.unwrap();
        assert_eq!(rest, b"the end");
        second.write_all(b"answer").await.unwrap();
        second.shutdown().await.unwrap();
        let mut rest = Vec::new();
        soon(first.read_to_end(&mut rest)).await.unwrap();
        assert_eq!(rest, b"answer");
        let outcome = relay_outcome(relay).await;
        assert!(matches!(outcome.end, RelayEnd::Finished), "{outcome:?}");
        let (forward, reverse) = match near_first {
            true => (outcome.sent, outcome.received),
            false => (outcome.received, outcome.sent),
        };
        assert_eq!((forward, reverse), (bulk + 7, 6));
    }
}

#[tokio::test]
async fn a_reset_while_splicing_is_mirrored_from_either_end() {
    for writer_resets in [true, false] {
        let (mut near, mut far, meter, relay) = metered_relay().await;
        send_bulk(&mut near, &mut far, 12).await;
        // Fill all buffers: the far end has stopped reading.
        fill(&near, &meter).await;
        let (first, mut second, by) = match writer_resets {
            true => (near, far, Side::Near),
            false => (far, near, Side::Far),
        };
        reset(first);
        assert!(soon(until_reset(&mut second)).await);
        let outcome = relay_outcome(relay).await;
        assert!(
            matches!(outcome.end, RelayEnd::Reset { by: found } if found == by),
            "{outcome:?}"
        );
    }
}

#[tokio::test]
async fn splicing_stops_when_writes_become_small_again() {
    let (mut near, mut far, meter, relay) = metered_relay().await;
    send_bulk(&mut near, &mut far, 13).await;
    let small_write = async |near: &mut TcpStream, far: &mut TcpStream| {
        let mut received = [0; 10];
        near.write_all(b"small talk").await.unwrap();
        soon(far.read_exact(&mut received)).await.unwrap();
        assert_eq!(&received, b"small talk");
    };
    for _ in 0..40 {
        small_write(&mut near, &mut far).await;
    }
    let spliced = meter.spliced();
    for _ in 0..10 {
        small_write(&mut near, &mut far).await;
    }
    assert_eq!(meter.spliced(), spliced, "still spliced");
    drop((near, far));
    relay_outcome(relay).await;
}

/// Accepted sockets have zero linger, so that a killed process resets them. A clean close must undo that.
#[tokio::test]
async fn data_in_the_kernel_buffer_arrives_after_a_clean_close() {
    let mesh = Mesh::new().await;
    let (listener, target) = listen().await;
    let (stream, _) = soon(mesh.open(target)).await.unwrap();
    let (mut application, captured) = tcp_pair().await;
    captured.set_zero_linger().unwrap();
    let (meter, stop) = (Arc::new(Meter::new()), StopToken::new());
    let relay = tokio::spawn(async move { stream.relay(captured, &meter, &stop).await });
    let (mut server, _) = listener.accept().await.unwrap();
    application.shutdown().await.unwrap();
    // More than the application's buffer, and no more than the relay lets its socket queue.
    let response = pattern(7, MIB / 4);
    server.write_all(&response).await.unwrap();
    drop(server);
    // The relay finishes before the application reads its first byte.
    assert!(matches!(relay_outcome(relay).await.end, RelayEnd::Finished));
    let mut received = Vec::new();
    soon(application.read_to_end(&mut received)).await.unwrap();
    assert!(received == response, "{} bytes", received.len());
}
