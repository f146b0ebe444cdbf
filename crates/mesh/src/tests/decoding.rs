// SPDX-License-Identifier: Apache-2.0
//! Decoding of xDS resources into batches, and from there into the store.

use std::sync::Arc;

use proptest::prelude::*;
use prost::Message;
use proto::{security as sec, workload as wire};

use crate::batch::{AddressBatch, PolicyBatch, Update};
use crate::from_proto::tests::{any_gateway, cart, pod, policy_with_match};
use crate::policy::PolicyScope;

#[test]
fn invalid_addresses_are_rejected_and_the_rest_are_accepted() {
    let good = wire::Address {
        r#type: Some(wire::address::Type::Workload(pod())),
    };
    let good = good.encode_to_vec();
    let updates = [
        ("empty", &[][..]),
        ("broken", &[0xff, 0xff]),
        ("good", &good),
    ]
    .map(|(name, body)| (Arc::<str>::from(name), body));
    let updates = updates.iter().map(|(name, body)| Update { name, body });
    let (batch, rejections) = AddressBatch::decode(updates, vec![]);
    assert_eq!(batch.workloads.len(), 1);
    assert_eq!(rejections.len(), 2);
    assert_eq!(
        rejections[0].reason,
        "Address empty: type is neither a workload nor a service"
    );
    assert_eq!(rejections[1].name, "broken");
}

#[test]
fn workload_uid_shares_the_resource_name_allocation() {
    let body = wire::Address {
        r#type: Some(wire::address::Type::Workload(pod())),
    };
    let body = body.encode_to_vec();
    let check = |name: &str, shared: bool| {
        let name: Arc<str> = name.into();
        let update = Update {
            name: &name,
            body: &body,
        };
        let (batch, _) = AddressBatch::decode([update], vec![]);
        let uid = &batch.workloads[0].uid;
        assert_eq!(&**uid, "c1//Pod/shop/cart-0");
        assert_eq!(Arc::ptr_eq(uid, &name), shared);
    };
    check("c1//Pod/shop/cart-0", true);
    check("another", false);
}

#[test]
fn policy_key_is_the_resource_name() {
    let body = policy_with_match(sec::Match::default()).encode_to_vec();
    let update = Update {
        name: &"shop/renamed".into(),
        body: &body,
    };
    let (batch, rejections) = PolicyBatch::decode([update], vec![]);
    assert!(rejections.is_empty());
    assert_eq!(batch.policies[0].0, Arc::from("shop/renamed"));
    assert_eq!(batch.policies[0].1.scope, PolicyScope::WorkloadSelector);
}

/// Generates a valid message with a few corrupted bytes, or random bytes.
fn corrupted(message: Vec<u8>) -> impl Strategy<Value = Vec<u8>> {
    let changes = prop::collection::vec((any::<prop::sample::Index>(), any::<u8>()), 0..8);
    let mutated = changes.prop_map(move |changes| {
        let mut bytes = message.clone();
        for (index, byte) in changes {
            let index = index.index(bytes.len());
            bytes[index] = byte;
        }
        bytes
    });
    prop_oneof![mutated, prop::collection::vec(any::<u8>(), 0..200)]
}

fn full_address() -> Vec<u8> {
    let mut workload = wire::Workload {
        waypoint: Some(any_gateway()),
        ..pod()
    };
    let port = wire::Port {
        service_port: 80,
        target_port: 8080,
        ..Default::default()
    };
    let list = wire::PortList { ports: vec![port] };
    workload.services.insert("shop/cart".into(), list);
    wire::Address {
        r#type: Some(wire::address::Type::Workload(workload)),
    }
    .encode_to_vec()
}

fn full_service() -> Vec<u8> {
    let service = wire::Service {
        addresses: vec![wire::NetworkAddress {
            network: "n".into(),
            address: vec![10, 0, 0, 1].into(),
            length: Some(24),
        }],
        waypoint: Some(any_gateway()),
        load_balancing: Some(wire::LoadBalancing {
            mode: 2,
            ..Default::default()
        }),
        ..cart()
    };
    wire::Address {
        r#type: Some(wire::address::Type::Service(service)),
    }
    .encode_to_vec()
}

fn full_policy() -> Vec<u8> {
    policy_with_match(sec::Match {
        namespaces: vec![sec::StringMatch {
            match_type: Some(sec::string_match::MatchType::Exact("a".into())),
        }],
        source_ips: vec![sec::Address {
            address: vec![10, 0, 0, 1].into(),
            length: 24,
        }],
        destination_ports: vec![80],
        ..Default::default()
    })
    .encode_to_vec()
}

/// Decodes the bodies as one batch, all under the name of [`pod`].
fn decode_all(bodies: &[&[u8]]) -> (Vec<crate::Workload>, Vec<crate::Rejection>) {
    let name = &pod().uid.into();
    let updates = bodies.iter().map(|body| Update { name, body });
    let (batch, rejections) = AddressBatch::decode(updates, vec![]);
    (batch.workloads, rejections)
}

/// An address with the concatenation of two encoded workloads, which protobuf merges.
fn merged(first: &wire::Workload, second: &wire::Workload) -> Vec<u8> {
    let (body, mut address) = (
        [first, second].map(Message::encode_to_vec).concat(),
        Vec::new(),
    );
    prost::encoding::bytes::encode(1, &body, &mut address);
    address
}

/// The first body decodes to a workload. Returns whether the second was recognized as its replica.
#[track_caller]
fn assert_decodes_as_alone(first: &[u8], second: &[u8]) -> bool {
    let (workloads, rejections) = decode_all(&[first, second]);
    assert_eq!((workloads[1..].to_vec(), rejections), decode_all(&[second]));
    matches!(&workloads[..], [a, b] if Arc::ptr_eq(&a.template, &b.template))
}

#[test]
fn a_replica_is_recognized_by_its_bytes_and_decodes_as_it_would_alone() {
    fn zone(zone: &str) -> Option<wire::Locality> {
        Some(wire::Locality {
            zone: zone.into(),
            ..Default::default()
        })
    }
    let base = wire::Workload {
        locality: zone("a"),
        ..pod()
    };
    let first = merged(&base, &wire::Workload::default());
    type Change = fn(&mut wire::Workload);
    let changes: [(Change, bool); 11] = [
        (|w| w.name = "other".into(), true),
        (|w| w.node = "other".into(), true),
        (|w| w.pod_uid = "other".into(), true),
        (
            |w| w.addresses = vec![vec![7; 16].into(), vec![7; 4].into()],
            true,
        ),
        (|w| w.addresses = vec![vec![7; 5].into()], false),
        (|w| w.uid = "other".into(), false),
        (|w| w.locality = zone("b"), false),
        (|w| w.locality = Some(wire::Locality::default()), false),
        (|w| w.status = 1, false),
        (|w| w.service_account = "other".into(), false),
        (|w| w.authorization_policies = vec!["a/b".into()], false),
    ];
    for (number, (change, is_replica)) in changes.into_iter().enumerate() {
        let (mut changed, mut appended) = (base.clone(), wire::Workload::default());
        change(&mut changed);
        let second = merged(&changed, &wire::Workload::default());
        assert_eq!(
            assert_decodes_as_alone(&first, &second),
            is_replica,
            "{number}"
        );
        change(&mut appended);
        assert_decodes_as_alone(&first, &merged(&base, &appended));
    }
}

proptest! {
    #[test]
    fn a_corrupted_replica_decodes_as_it_would_alone(second in corrupted(full_address())) {
        assert_decodes_as_alone(&full_address(), &second);
    }

    #[test]
    fn address_decoding_never_panics(
        workload in corrupted(full_address()),
        service in corrupted(full_service()),
    ) {
        let names = ["w", "s"].map(Arc::<str>::from);
        let bodies = [&workload, &service];
        let updates = names.iter().zip(bodies).map(|(name, body)| Update { name, body });
        let (batch, rejections) = AddressBatch::decode(updates, vec![]);
        prop_assert_eq!(batch.workloads.len() + batch.services.len() + rejections.len(), 2);
        let mut store = crate::Store::new(None);
        store.apply_addresses(batch);
    }

    #[test]
    fn policy_decoding_never_panics(body in corrupted(full_policy())) {
        let (batch, rejections) = PolicyBatch::decode([Update { name: &"p".into(), body: &body }], vec![]);
        prop_assert_eq!(batch.policies.len() + rejections.len(), 1);
    }
}
