// SPDX-License-Identifier: Apache-2.0
//! The agent refuses to start where another IPAM owns the node, after an unsafe change, and with invalid settings.

use std::fs;
use std::os::unix::net::UnixListener;

use ipam::datapath::netlink;
use serde_json::json;

use crate::fixture::{DUAL_STACK, Node, Pod, with_netlink};
use crate::recovery::set_header;

const RANGE: &str = DUAL_STACK[0];

#[track_caller]
fn assert_refused(node: &Node, flags: &[&str], code: i32, texts: &[&str]) {
    let mut agent = node.spawn_agent(flags);
    assert_eq!(agent.wait_exit().code(), Some(code));
    for text in texts {
        assert!(agent.log().contains(text), "no {text:?}");
    }
}

#[test]
fn another_owner_of_the_node_is_named() {
    let node = Node::new();
    let network = node.path("host-local/cbr0");
    fs::create_dir_all(&network).unwrap();
    for name in ["lock", "last_reserved_ip.0", "10.9.0.5", "10.7.0.5"] {
        fs::write(network.join(name), "").unwrap();
    }
    assert_refused(
        &node,
        &[RANGE],
        1,
        &["host-local has leased 10.7.0.5", "drain the node"],
    );
    // The other lease is outside the pod range.
    fs::remove_file(network.join("10.7.0.5")).unwrap();

    fs::create_dir(node.path("net.d")).unwrap();
    let flannel = json!({"cniVersion": "1.0.0", "name": "cbr0", "plugins": [{"type": "flannel"}]});
    fs::write(node.path("net.d/10-flannel.conflist"), flannel.to_string()).unwrap();
    let install = format!(
        "--write-cni-conf-when-ready={}",
        node.path("net.d/10-culvert.conflist").display()
    );
    assert_refused(
        &node,
        &[RANGE, &install],
        1,
        &["10-flannel.conflist", "remove that file"],
    );

    fs::create_dir_all(node.path("run")).unwrap();
    let cilium = UnixListener::bind(node.socket()).unwrap();
    assert_refused(
        &node,
        &[RANGE],
        1,
        &[
            "another agent, probably Cilium's, listens on",
            "stop it first",
        ],
    );
    assert!(node.socket().exists());
    drop(cilium);
    // A process that another test is starting can hold a copy of the listener.
    fs::remove_file(node.socket()).unwrap();

    let _agent = node.start_agent(&[RANGE]);
    assert_refused(&node, &[RANGE], 1, &["another `ipam agent` holds"]);
    assert_eq!(node.add(&Pod::new("web")).len(), 1);
}

#[test]
fn the_mode_and_the_range_change_only_on_a_drained_node() {
    let (node, pod) = (Node::new(), Pod::new("web"));
    let agent = node.start_agent(&[RANGE]);
    let ip = node.add(&pod)[0];
    drop(agent);
    let (other_mode, other_range) = ("--ipam=kubernetes", "--ipv4-range=10.8.0.0/24");
    assert_refused(
        &node,
        &[RANGE, other_mode],
        1,
        &[
            "from --ipam cluster-pool to kubernetes while default/web",
            "drain",
        ],
    );
    assert_refused(
        &node,
        &[other_range],
        1,
        &[
            "from 10.7.0.0/24 to 10.8.0.0/24",
            &format!("default/web still has {ip}"),
        ],
    );
    assert_refused(
        &node,
        &[RANGE, "--node-name=other"],
        1,
        &["cannot change --node-name"],
    );
    // The refused starts have changed nothing.
    let agent = node.start_agent(&[RANGE]);
    assert_eq!(node.addresses_of(&pod), [ip]);
    drop(agent);

    node.del(&pod);
    let agent = node.start_agent(&[other_range]);
    assert!(
        node.allocations()
            .keys()
            .all(|ip| ip.starts_with("10.8.0."))
    );
    drop(agent);
    drop(node.start_agent(&[RANGE, other_mode]));

    set_header(&node, "version", json!(2));
    assert_refused(
        &node,
        &[RANGE, other_mode],
        1,
        &["format version 2", "delete the file"],
    );
}

#[test]
fn a_range_that_overlaps_a_network_of_the_node_or_is_too_small_is_refused() {
    let node = Node::new();
    with_netlink(&node.netns, async |handle| {
        handle
            .address()
            .add_ip(1, "10.7.3.4".parse().unwrap(), 16)
            .execute()
            .await
            .map_err(netlink::failed("adding an address"))
    });
    assert_refused(
        &node,
        &[RANGE],
        1,
        &["10.7.0.0/24 overlaps the node's network 10.7.0.0/16 on interface lo"],
    );
    assert_refused(
        &node,
        &["--ipv4-range=10.8.0.1/32"],
        1,
        &["use a larger range"],
    );
}

#[test]
fn invalid_settings_are_reported_together() {
    let flags = [
        "--ipv4-range=fd00::/64",
        "--enable-ipv6=true",
        "--ipam-multi-pool-pre-allocation=mars",
        "--ipam-expiration=0",
    ];
    let texts = [
        "is not an IPv4 CIDR",
        "--ipv6-range",
        "not POOL=COUNT",
        "must not be zero",
    ];
    assert_refused(&Node::new(), &flags, 2, &texts);
    assert_refused(
        &Node::new(),
        &["--ipam=multi-pool", RANGE],
        2,
        &["must be true with --ipam multi-pool"],
    );
}
