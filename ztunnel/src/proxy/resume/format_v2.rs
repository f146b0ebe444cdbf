// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: suspended connections as the second release passed them on. See
//! `tests/fixtures/v2/README.md`.

use std::time::Duration;

use prost::Message as _;

use super::ParsedBatch;
use crate::proxy::connections::{HBONE, RequestedDestination, SAME_NODE, TCP};
use crate::proxy::suspended::BatchState;

const OUTBOUND_TUNNEL: &[u8] =
    include_bytes!("../../../tests/fixtures/v2/handover/outbound-tunnel.state");
const INBOUND_TUNNEL: &[u8] =
    include_bytes!("../../../tests/fixtures/v2/handover/inbound-tunnel.state");
const OUTBOUND_RELAYS: &[u8] =
    include_bytes!("../../../tests/fixtures/v2/handover/outbound-relays.state");
const INBOUND_RELAY: &[u8] =
    include_bytes!("../../../tests/fixtures/v2/handover/inbound-relay.state");

const CLIENT_UID: &str = "0b96f9a1-ad3f-410a-b569-006a8c6b4035";
const WEB_UID: &str = "7c631654-0d9d-4305-b2b6-040355b3fcb5";

pub(super) fn parse(state: &[u8], sockets: usize) -> ParsedBatch {
    ParsedBatch::parse(BatchState::decode(state).unwrap(), sockets).unwrap()
}

#[test]
fn no_stored_field_is_dropped() {
    for state in [
        OUTBOUND_TUNNEL,
        INBOUND_TUNNEL,
        OUTBOUND_RELAYS,
        INBOUND_RELAY,
    ] {
        assert_eq!(BatchState::decode(state).unwrap().encode_to_vec(), state);
    }
}

#[test]
fn an_outbound_stream_keeps_its_addresses() {
    let batch = parse(OUTBOUND_TUNNEL, 2);
    assert_eq!(batch.pod.uid, CLIENT_UID);
    assert_eq!(batch.connections, 1);

    let stream = batch.streams[0].as_ref().unwrap();
    let service = "10.96.0.20:9000".parse().unwrap();
    assert!(stream.attrs.is_none());
    assert_eq!(stream.view.protocol, HBONE);
    assert_eq!(stream.view.src.to_string(), "10.77.1.11:20002");
    assert_eq!(stream.view.actual_dst.to_string(), "10.77.2.10:15008");
    assert_eq!(
        stream.view.original_dst,
        Some(RequestedDestination::Address(service))
    );
    assert_eq!(stream.original, service);

    let endpoint = stream.endpoint.as_ref().unwrap();
    assert_eq!(&*endpoint.workload, "Kubernetes//Pod/shop/vault");
    assert_eq!(endpoint.port, 9000);
}

#[test]
fn a_stream_keeps_its_access_log_record() {
    let batch = parse(OUTBOUND_TUNNEL, 2);
    let record = &batch.streams[0].as_ref().unwrap().record;

    assert_eq!(record.sent, 752);
    assert_eq!(record.received, 752);
    assert_eq!(record.attempts, 1);
    assert_eq!(record.age, Duration::from_micros(5_347_004));
    assert_eq!(
        record.info.authority.as_ref().unwrap().to_string(),
        "10.77.2.10:9000"
    );

    let labels = &record.info.labels;
    assert_eq!(
        &*labels.service.as_ref().unwrap().hostname,
        "vault.shop.svc.cluster.local"
    );
    assert_eq!(&*labels.source.standard.workload, "client");
    assert_eq!(&*labels.source.standard.namespace, "shop");
    assert_eq!(&*labels.source.standard.canonical_revision, "latest");
    assert_eq!(&*labels.source.region, "lab");
    assert_eq!(&*labels.source.zone, "zone-a");
    assert_eq!(&*labels.destination.standard.workload, "vault");
    assert_eq!(&*labels.destination.standard.cluster, "Kubernetes");
}

#[test]
fn an_inbound_stream_keeps_what_policies_match_on() {
    let batch = parse(INBOUND_TUNNEL, 2);
    assert_eq!(batch.pod.uid, WEB_UID);

    let attributes = batch.streams[0].as_ref().unwrap().attrs.as_ref().unwrap();
    let identity = attributes.identity.as_ref().unwrap();
    assert_eq!(
        identity.to_string(),
        "spiffe://cluster.local/ns/shop/sa/vault"
    );
    assert_eq!(attributes.claims.caller, None);
    assert_eq!(attributes.source_ip.to_string(), "10.77.2.10");
    assert_eq!(attributes.destination.to_string(), "10.77.1.13:9000");
}

#[test]
fn a_same_node_connection_keeps_its_destination_side() {
    let batch = parse(OUTBOUND_RELAYS, 4);
    assert_eq!(batch.connections, 3);
    assert_eq!(batch.relays[0].connection.view.protocol, SAME_NODE);

    let destination = batch.relays[0].same_node.as_ref().unwrap();
    let attributes = destination.connection.attrs.as_ref().unwrap();
    let identity = attributes.identity.as_ref().unwrap();
    assert_eq!(destination.pod.uid, WEB_UID);
    assert_eq!(
        identity.to_string(),
        "spiffe://cluster.local/ns/shop/sa/client"
    );
}

#[test]
fn an_outbound_plaintext_connection_keeps_its_destination() {
    let connection = &parse(OUTBOUND_RELAYS, 4).relays[1].connection;

    assert_eq!(connection.view.protocol, TCP);
    assert_eq!(connection.view.actual_dst.to_string(), "10.77.1.10:9000");
    assert!(connection.attrs.is_none());
}

#[test]
fn an_inbound_plaintext_connection_has_no_identity() {
    let batch = parse(INBOUND_RELAY, 2);
    let attributes = batch.relays[0].connection.attrs.as_ref().unwrap();

    assert_eq!(attributes.identity, None);
    assert_eq!(attributes.source_ip.to_string(), "10.77.1.10");
}
