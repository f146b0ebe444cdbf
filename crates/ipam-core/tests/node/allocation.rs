// SPDX-License-Identifier: Apache-2.0
//! Ranges, timers, reserved addresses and restore.

use std::collections::BTreeSet;

use ipam_core::Family;
use ipam_core::resource::PoolAllocation;

use super::*;

#[test]
fn every_usable_address_is_assigned_once() {
    for (cidr, first_and_last, expected) in [
        (
            "10.0.0.16/28",
            (false, false),
            ("10.0.0.17", "10.0.0.30", 14),
        ),
        (
            "10.0.0.21/28",
            (true, false),
            ("10.0.0.16", "10.0.0.30", 15),
        ),
        (
            "255.255.255.252/30",
            (true, true),
            ("255.255.255.252", "255.255.255.255", 4),
        ),
        ("10.0.0.0/31", (false, false), ("10.0.0.0", "10.0.0.1", 2)),
        ("10.0.0.9/32", (false, false), ("10.0.0.9", "10.0.0.9", 1)),
    ] {
        let mut node = Node::new(Config::new(Mode::ClusterPool));
        let (allow_first_ip, allow_last_ip) = first_and_last;
        let pool = PoolAllocation {
            pool: "default".into(),
            cidrs: cidrs(&[cidr]),
            allow_first_ip,
            allow_last_ip,
        };
        node.allocator
            .set_capacity(Capacity::from_pools(&[pool]), &mut node.disk)
            .unwrap();
        let ips: BTreeSet<_> = (0..expected.2).map(|pod| node.add(pod).unwrap()).collect();
        assert_eq!(
            (*ips.first().unwrap(), *ips.last().unwrap(), ips.len()),
            (ip(expected.0), ip(expected.1), expected.2)
        );
        assert_refused(node.add(99), "range is full");
    }
}

#[test]
fn a_released_address_is_reused_last() {
    let mut node = Node::with(Config::new(Mode::ClusterPool), &["10.0.0.0/28"]);
    let first = node.add(0).unwrap();
    node.delete(0);
    assert!((1..14).all(|pod| node.add(pod).unwrap() != first));
    assert_eq!(node.add(14).unwrap(), first);
}

#[test]
fn an_ipv6_range_may_have_any_size() {
    for cidr in ["fd00::/64", "::/0"] {
        let mut node = Node::with(dual_stack(Mode::Kubernetes), &["10.0.0.0/24", cidr]);
        let ips: BTreeSet<_> = (0..100)
            .map(|pod| node.allocate(node.request(pod, "")).unwrap()[1].ip)
            .collect();
        assert_eq!(ips.len(), 100);
        assert!(ips.iter().all(|ip| cidrs(&[cidr])[0].contains(ip)));
        assert_eq!(node.allocator.usage()[1].available, i64::MAX as u64);
    }
}

#[test]
fn a_dual_stack_request_gets_both_families_or_none() {
    for blocks in [["10.0.0.0/30", "fd00::/120"], ["10.0.0.0/24", "fd00::/126"]] {
        let mut node = Node::with(dual_stack(Mode::ClusterPool), &blocks);
        (0..2).for_each(|pod| assert_eq!(node.allocate(node.request(pod, "")).unwrap().len(), 2));
        assert_refused(node.add(2), "range is full");
        assert_eq!(node.allocator.allocations().len(), 4);
    }
    let mut node = Node::with(Config::new(Mode::ClusterPool), &["10.0.0.0/24"]);
    let both = PerFamily {
        ipv4: Some(PoolChoice::default()),
        ipv6: Some(PoolChoice::default()),
    };
    assert_refused(
        node.allocate(Request {
            pools: both,
            ..Request::default()
        }),
        "IPv6 allocation disabled",
    );
}

#[test]
fn only_its_own_uuid_stops_a_timer() {
    let mut node = Node::with(Config::new(Mode::ClusterPool), &["10.0.0.9/32"]);
    let request = Request {
        attachment: None,
        expires: true,
        ..node.request(0, "")
    };
    let uuid = |allocations: Vec<Allocation>| allocations[0].expiry.clone().unwrap().uuid;
    let (first, address) = (
        uuid(node.allocate(request.clone()).unwrap()),
        ip("10.0.0.9"),
    );
    assert_eq!((first.len(), &first[14..15]), (36, "4"));
    assert_eq!(node.advance(599), []);
    node.restart();
    assert_eq!(
        node.allocator.next_deadline(),
        Some(Duration::from_secs(600))
    );
    assert_eq!(node.advance(1).len(), 1);

    let second = uuid(node.allocate(request).unwrap());
    assert_refused(
        node.allocator.confirm_ip(address, &first, &mut node.disk),
        "UUID mismatch",
    );
    node.allocator
        .confirm_ip(address, &second, &mut node.disk)
        .unwrap();
    assert_refused(
        node.allocator.confirm_ip(address, &second, &mut node.disk),
        "no expiration timer registered",
    );
    assert_eq!(node.advance(6000), []);
}

#[test]
fn the_nodes_own_addresses_are_never_assigned_or_released() {
    let mut node = Node::with(Config::new(Mode::ClusterPool), &["10.0.0.0/29"]);
    node.allocator.exclude(ip("10.0.0.2"), "node-ip");
    let router = node
        .allocator
        .reserve("router", Family::Ipv4, Some(ip("10.0.0.1")), &mut node.disk)
        .unwrap();
    let health = node
        .allocator
        .reserve("health", Family::Ipv4, Some(router), &mut node.disk)
        .unwrap();
    let pods: Vec<_> = (0..3).map(|pod| node.add(pod).unwrap()).collect();
    assert!(router == ip("10.0.0.1") && health != router && !pods.contains(&ip("10.0.0.2")));
    assert_refused(node.add(3), "range is full");
    assert_refused(
        node.allocator.release(router, &mut node.disk),
        "IP 10.0.0.1 is excluded, owned by router",
    );
    assert_refused(
        node.allocator.release(ip("10.0.0.2"), &mut node.disk),
        "IP 10.0.0.2 is excluded, owned by node-ip",
    );
    assert_refused(
        node.allocator.release(pods[0], &mut node.disk),
        "IP is in use by endpoint c0",
    );
    assert_eq!(
        node.allocator.status_text(),
        "IPv4: 5/6 allocated from 10.0.0.0/29, "
    );

    node.restart();
    assert_eq!(
        node.allocator
            .collect("pods", &[], &mut node.disk)
            .unwrap()
            .len(),
        3
    );
    assert_eq!(
        node.allocator
            .reserve("health", Family::Ipv4, None, &mut node.disk)
            .unwrap(),
        health
    );
    node.allocator.unreserve("health", &mut node.disk).unwrap();
    assert_eq!(
        node.allocator
            .allocations()
            .map(Allocation::owner_text)
            .collect::<Vec<_>>(),
        ["router"]
    );
}

#[test]
fn a_specific_address_must_be_free_and_in_range() {
    let mut node = Node::with(Config::new(Mode::MultiPool), &["10.0.0.0/24"]);
    let mut take = |address, pool| {
        node.allocator
            .allocate_ip(ip(address), "a", pool, &mut node.disk)
    };
    take("10.0.0.5", "").unwrap();
    assert_refused(take("10.0.0.5", "default"), "IP already in use");
    assert_refused(take("10.0.0.255", ""), "IP 10.0.0.255 not in range");
    assert_refused(take("10.0.1.1", ""), "IP 10.0.1.1 not in range");
    assert_refused(take("10.0.0.6", "mars"), "IP 10.0.0.6 not in range");
    assert_refused(take("10.0.0.6", "a b"), "pool name \"a b\" is not a valid");
    assert!(
        node.allocator
            .release(ip("10.0.0.5"), &mut node.disk)
            .unwrap()
            .is_some()
    );
    assert!(
        node.allocator
            .release(ip("10.0.0.5"), &mut node.disk)
            .unwrap()
            .is_none()
    );
}

#[test]
fn an_adopted_address_is_not_assigned_once_its_block_arrives() {
    let mut node = Node::new(Config::new(Mode::ClusterPool));
    node.allocator
        .adopt(ip("10.0.0.1"), "shop/old", "", &mut node.disk)
        .unwrap();
    node.list(&["10.0.0.0/30"]);
    assert_eq!(node.add(0).unwrap(), ip("10.0.0.2"));
    assert_refused(node.add(1), "range is full");
}

#[test]
fn in_crd_mode_a_removed_address_stays_with_its_owner() {
    let mut node = Node::new(Config::new(Mode::Crd));
    let list = |node: &mut Node, ips: &[&str]| {
        let capacity = Capacity::from_addresses("default", ips.iter().map(|text| ip(text)));
        node.allocator
            .set_capacity(capacity, &mut node.disk)
            .unwrap();
    };
    assert_eq!(
        node.allocator.waiting_for().unwrap(),
        "IPv4 addresses of pool \"default\""
    );
    list(&mut node, &["10.0.0.1", "10.0.0.7"]);
    assert_eq!(
        (node.allocator.waiting_for(), node.add(0).unwrap()),
        (None, ip("10.0.0.1"))
    );
    assert_eq!(node.allocator.status_text(), "IPv4: 1/2 allocated, ");
    list(&mut node, &[]);
    assert_eq!(
        node.allocator.used(Family::Ipv4)[&ip("10.0.0.1")].owner,
        "shop/pod-0"
    );
    node.delete(0);
    assert_refused(node.add(1), "no IPs currently available on the node");
    assert_refused(
        node.allocator.release(ip("10.0.0.1"), &mut node.disk),
        "IP 10.0.0.1 is not allocated",
    );
    list(&mut node, &["10.0.0.1"]);
    assert_eq!(node.add(1).unwrap(), ip("10.0.0.1"));
}

#[test]
fn the_stored_format_stays_readable() {
    let mut node = Node::new(Config::new(Mode::MultiPool));
    node.disk.lines = [
        r#"{"blocks":[{"pool":"mars","cidr":"10.0.0.0/30","allow_first_ip":false,"allow_last_ip":false,"state":"open"}]}"#,
        r#"{"allocated":[{"ip":"10.0.0.1","pool":"mars","block":"10.0.0.0/30","owner":"shop/web","pod_uid":"u",
            "attachment":{"network":"pods","container_id":"c0","interface":"eth0"},"skip_masquerade":true,
            "expiry":{"uuid":"x","deadline":{"secs":5,"nanos":0}}}]}"#,
        r#"{"allocated":[{"ip":"10.0.0.2","pool":"mars","block":"10.0.0.0/30","owner":"router","reserved":true}]}"#,
        r#"{"released":["10.0.0.2"]}"#,
    ]
    .map(String::from)
    .into();
    node.restart();
    let web = node.allocator.attachment(&attachment(0))[0];
    assert_eq!(
        [web.label(), web.owner_text(), web.pod_uid.clone()],
        ["mars/10.0.0.1", "shop/web [restored]", "u"]
    );
    assert!(web.skip_masquerade);
    assert_eq!(node.allocator.next_deadline(), Some(Duration::from_secs(5)));
    assert_eq!(
        node.allocate(node.request(1, "mars")).unwrap()[0].ip,
        ip("10.0.0.2")
    );
}
