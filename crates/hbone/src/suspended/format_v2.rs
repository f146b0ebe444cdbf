// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: a suspended tunnel as the second release passed it on. See
//! `ztunnel/tests/fixtures/v2/README.md`.

use prost::Message;

use super::{TunnelKeys, TunnelState};

/// The part of ztunnel's batch that this crate defines.
#[derive(Message)]
#[prost(skip_debug)]
struct Batch {
    #[prost(message, required, tag = 3)]
    tunnel: TunnelState,
}

fn fixture(name: &str) -> Vec<u8> {
    let package = env!("CARGO_MANIFEST_DIR");
    std::fs::read(format!(
        "{package}/../../ztunnel/tests/fixtures/v2/handover/{name}"
    ))
    .unwrap()
}

fn tunnel(name: &str) -> TunnelState {
    Batch::decode(&fixture(name)[..]).unwrap().tunnel
}

#[test]
fn a_client_tunnel_keeps_its_identities() {
    let tunnel = tunnel("outbound-tunnel.state");
    assert_eq!(tunnel.peer, "spiffe://cluster.local/ns/shop/sa/vault");
    assert_eq!(tunnel.peer_address, "10.77.2.10:15008");
    assert_eq!(tunnel.validity.valid_until, Some(1_798_459_765));

    let pool = tunnel.pool.unwrap();
    assert_eq!(pool.source, "spiffe://cluster.local/ns/shop/sa/client");
    assert_eq!(
        pool.destination,
        ["spiffe://cluster.local/ns/shop/sa/vault"]
    );
    assert_eq!(pool.source_ip, "10.77.1.11");
}

#[test]
fn a_server_tunnel_keeps_its_session() {
    let tunnel = tunnel("inbound-tunnel.state");
    assert!(tunnel.pool.is_none());
    // The KeyUpdate that suspending has sealed.
    assert_eq!(tunnel.unsent.len(), 27);

    let session = tunnel.session;
    assert_eq!(session.local.initial_window, 65_535);
    assert_eq!(session.local.max_frame, 1 << 20);
    assert_eq!(session.local.max_streams, 200);
    assert_eq!(session.peer.max_streams, u32::MAX);
    assert_eq!(session.max_header_list, 65_536);
    assert_eq!(session.send_window, 16_776_456);
    assert_eq!(session.receive_window, 16_776_456);
    assert_eq!(session.rtt_micros, 8_348);
    assert_eq!(session.last_peer_id, 1);
    assert!(session.block_sent);
}

#[test]
fn a_stream_keeps_its_windows() {
    let stream = &tunnel("outbound-tunnel.state").streams[0];

    assert_eq!(stream.id, 1);
    assert_eq!(stream.send_window, 64_783);
    assert_eq!(stream.receive_window.granted, 64_783);
    assert_eq!(stream.receive_window.size, 65_535);
    assert_eq!(stream.receive_window.consumed, 752);
}

#[test]
fn the_keys_keep_their_directions() {
    // The tags and lengths of ztunnel's envelope and commit come first.
    let keys = TunnelKeys::decode(&fixture("commit.packet")[4..]).unwrap();

    // TLS_AES_256_GCM_SHA384.
    assert_eq!(keys.suite, 0x1302);
    assert_eq!(keys.send_secret[..4], [0x41, 0xe4, 0x45, 0xbb]);
    assert_eq!(keys.receive_secret[..4], [0x13, 0x17, 0x99, 0x70]);
    assert_eq!(keys.receive_sequence, 97);
}
