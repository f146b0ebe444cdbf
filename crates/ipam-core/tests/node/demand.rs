// SPDX-License-Identifier: Apache-2.0
//! Demand, and the release of blocks.

use ipam_core::Family;

use super::*;

fn requested(node: &Node) -> Vec<String> {
    let requests = node.allocator.requested().into_iter();
    requests
        .map(|request| {
            format!(
                "{} {} {}",
                request.pool, request.needed.ipv4_addrs, request.needed.ipv6_addrs
            )
        })
        .collect()
}

fn release(node: &mut Node) -> Vec<IpNet> {
    node.allocator.release_free_blocks(&mut node.disk).unwrap()
}

#[test]
fn demand_grows_in_steps_or_linearly() {
    for (mode, expected) in [
        (Mode::MultiPool, [8, 16, 16, 16, 24]),
        (Mode::Eni, [8, 9, 15, 16, 17]),
    ] {
        let mut node = Node::with(Config::new(mode), &["10.0.0.0/24"]);
        for (pods, needed) in [0, 1, 7, 8, 9].into_iter().zip(expected) {
            (0..pods).for_each(|pod| _ = node.add(pod).unwrap());
            assert_eq!(
                requested(&node),
                [format!("default {needed} 0")],
                "{mode} with {pods} pods"
            );
        }
    }
    let mut node = Node::with(Config::new(Mode::ClusterPool), &["10.0.0.0/24"]);
    assert!(requested(&node).is_empty() && release(&mut node).is_empty());
}

#[test]
fn a_failed_allocation_counts_once_for_five_minutes() {
    let mut node = Node::new(dual_stack(Mode::MultiPool));
    let refusal = "unable to allocate from pool \"mars\" (family ipv4): pool not (yet) available";
    for pod in [0, 0, 1] {
        assert_refused(node.allocate(node.request(pod, "mars")), refusal);
        node.advance(100);
    }
    assert_eq!(requested(&node), ["default 8 8", "mars 2 2"]);
    assert_eq!(
        node.allocator.next_deadline(),
        Some(Duration::from_secs(400))
    );
    node.advance(100);
    assert_eq!(requested(&node), ["default 8 8", "mars 1 1"]);

    let blocks = cidrs(&["10.20.0.0/32", "fd20::/120"]);
    node.allocator
        .set_capacity(Capacity::from_cidrs("mars", &blocks), &mut node.disk)
        .unwrap();
    assert_eq!(release(&mut node), []);
    node.allocate(node.request(1, "mars")).unwrap();
    assert_eq!(requested(&node), ["default 8 8", "mars 1 1"]);
    assert_eq!(
        node.allocator.status_text(),
        "IPv4: 1 IPAM pool(s) available, IPv6: 1 IPAM pool(s) available, "
    );
    assert_refused(
        node.allocate(node.request(2, "mars")),
        "all pod CIDR ranges are exhausted",
    );
}

#[test]
fn the_router_address_is_requested_without_a_pre_allocation() {
    let mut node = Node::new(Config {
        default_pool: "mars".into(),
        ..Config::new(Mode::MultiPool)
    });
    assert_refused(
        node.allocator
            .reserve("router", Family::Ipv4, None, &mut node.disk),
        "unable to allocate from pool \"mars\"",
    );
    node.advance(6000);
    assert_eq!(requested(&node), ["default 8 0", "mars 1 0"]);
}

#[test]
fn free_blocks_are_released_last_first_and_stay_closed_while_listed() {
    let blocks = ["10.0.2.0/28", "10.0.1.0/28", "10.0.3.0/28", "10.0.0.0/28"];
    let mut node = Node::with(Config::new(Mode::MultiPool), &blocks);
    assert!(cidrs(&blocks)[0].contains(&node.add(0).unwrap()));
    assert_eq!(release(&mut node), cidrs(&[blocks[3], blocks[2]]));
    assert_eq!(release(&mut node), []);

    node.restart();
    node.list(&blocks);
    assert_eq!(node.allocator.allocated()[0].cidrs, cidrs(&blocks[..2]));
    (1..28).for_each(|pod| _ = node.add(pod).unwrap());
    assert_refused(node.add(28), "all pod CIDR ranges are exhausted");

    node.list(&blocks[..2]);
    node.list(&blocks[..3]);
    assert!(cidrs(&blocks)[2].contains(&node.add(28).unwrap()));
}

#[test]
fn a_block_removed_while_in_use_is_kept_but_not_used_again() {
    let mut node = Node::with(Config::new(Mode::MultiPool), &["10.0.0.0/27"]);
    let address = node.add(0).unwrap();
    assert_eq!(
        node.list(&[]),
        ["in-use pod CIDR was removed from spec: 10.0.0.0/27 of pool \"default\""]
    );
    assert_eq!(node.allocator.allocated()[0].cidrs, cidrs(&["10.0.0.0/27"]));
    node.restart();
    node.list(&["10.0.0.0/27"]);
    // The operator counts the block's 29 free addresses, so they are added to the demand of 16.
    assert_eq!(requested(&node), ["default 45 0"]);
    assert_eq!(node.add(0).unwrap(), address);
    assert_refused(node.add(1), "unable to allocate from pool \"default\"");
    node.delete(0);
    assert_eq!(node.allocator.allocated(), []);
}

#[test]
fn overlapping_blocks_are_reported_and_ignored() {
    let mut node = Node::new(Config::new(Mode::MultiPool));
    let warnings = node.list(&["10.0.0.8/30", "10.0.0.0/24", "10.0.0.9/32"]);
    assert_eq!(
        warnings[0],
        "ignoring pod CIDR 10.0.0.0/24 of pool \"default\": it overlaps 10.0.0.8/30"
    );
    assert_eq!((warnings.len(), node.allocator.usage()[0].capacity), (2, 2));
}

#[test]
fn a_draining_block_gives_no_new_address_and_is_replaced_and_released() {
    let [old, new] = ["10.0.0.0/27", "10.1.0.0/27"];
    let list = |node: &mut Node, blocks: &[&str]| {
        let draining = cidrs(&[old]).into_iter().collect();
        let capacity = Capacity::from_cidrs("default", &cidrs(blocks)).draining(&draining);
        node.allocator
            .set_capacity(capacity, &mut node.disk)
            .unwrap();
    };
    let mut node = Node::with(Config::new(Mode::MultiPool), &[old]);
    let address = node.add(0).unwrap();
    list(&mut node, &[old]);
    node.restart();
    assert_eq!(node.allocator.waiting_for(), None);
    assert_eq!(requested(&node), ["default 45 0"]);
    assert_eq!(node.add(0).unwrap(), address);
    assert_refused(node.add(1), "unable to allocate from pool \"default\"");

    // The CIDR is restored, and removed again.
    node.list(&[old]);
    node.add(1).unwrap();
    node.delete(1);
    list(&mut node, &[old, new]);
    assert!(cidrs(&[new])[0].contains(&node.add(2).unwrap()));
    assert_eq!(release(&mut node), []);
    node.delete(0);
    // It is listed until it is closed in the journal, and then stays closed even if its CIDR is restored.
    assert_eq!(node.allocator.allocated()[0].cidrs, cidrs(&[old, new]));
    assert_eq!(release(&mut node), cidrs(&[old]));
    node.restart();
    node.list(&[old, new]);
    assert_eq!(node.allocator.allocated()[0].cidrs, cidrs(&[new]));
}

#[test]
fn the_demand_of_a_waiting_pod_ends_with_the_pod_and_not_with_a_del() {
    let mut node = Node::new(dual_stack(Mode::MultiPool));
    for pod in [0, 1] {
        assert_refused(node.allocate(node.request(pod, "mars")), "unable");
        node.delete(pod);
    }
    assert_eq!(requested(&node), ["default 8 8", "mars 2 2"]);
    assert!(node.allocator.forget_waiting("shop/pod-0"));
    assert!(!node.allocator.forget_waiting("shop/pod-0"));
    assert_eq!(requested(&node), ["default 8 8", "mars 1 1"]);
}
