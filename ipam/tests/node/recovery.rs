// SPDX-License-Identifier: Apache-2.0
//! Restarts of the agent with a complete, cut, damaged, outdated or missing journal.

use std::collections::BTreeSet;
use std::fs;
use std::net::IpAddr;

use ipam::datapath::netlink;
use ipam::rest;
use serde_json::{Value, json};
use xxhash_rust::xxh64::xxh64;

use crate::fixture::{Node, Pod, addresses, connect, wait, with_netlink};

/// 14 addresses, of which the node takes 2.
const SMALL: [&str; 1] = ["--ipv4-range=10.7.0.0/28"];

fn edit_journal(node: &Node, edit: impl FnOnce(String) -> String) {
    let path = node.path("state/journal");
    fs::write(&path, edit(fs::read_to_string(&path).unwrap())).unwrap();
}

/// Replaces a field of the header, with a valid checksum.
pub(crate) fn set_header(node: &Node, field: &str, value: Value) {
    edit_journal(node, |text| {
        let (first, rest) = text.split_once('\n').unwrap();
        let mut header: Value = serde_json::from_str(first.split_once(' ').unwrap().1).unwrap();
        header[field] = value;
        format!(
            "{:016x} {header}\n{rest}",
            xxh64(header.to_string().as_bytes(), 0)
        )
    });
}

/// Allocates all free addresses.
fn exhaust(node: &Node) -> BTreeSet<IpAddr> {
    let next = || {
        node.rest("POST", "/v1/ipam", &[], &Value::Null).1["address"]["ipv4"]
            .as_str()?
            .parse()
            .ok()
    };
    std::iter::from_fn(next).collect()
}

#[test]
fn running_pods_keep_their_addresses_and_gateway_whatever_happens_to_the_journal() {
    type Fault = fn(&Node);
    let faults: [(&str, Fault); 5] = [
        ("a changed byte", |node| {
            edit_journal(node, |text| {
                text.replace("\"ip\":\"10.7.0.", "\"ip\":\"10.7.1.")
            })
        }),
        ("deleted", |node| {
            fs::remove_dir_all(node.path("state")).unwrap()
        }),
        ("empty", |node| edit_journal(node, |_| String::new())),
        ("only the header", |node| {
            edit_journal(node, |text| text.split_inclusive('\n').take(1).collect())
        }),
        ("not text", |node| {
            fs::write(node.path("state/journal"), [0xff, b'\n', 0, b'\n']).unwrap()
        }),
    ];
    let node = Node::new();
    let mut agent = node.start_agent(&SMALL);
    let (routed, bridged) = (Pod::new("routed"), Pod::new("bridged"));
    let routed_ip = node.add(&routed)[0];
    // The node has no route to this pod, as behind a bridge.
    let bridged_ip = addresses(&node.cni("ADD", &node.ipam_config(), &bridged).unwrap())[0];
    with_netlink(&bridged.netns, async |handle| {
        handle
            .address()
            .add_ip(1, bridged_ip, 32)
            .execute()
            .await
            .map_err(netlink::failed("adding an address"))
    });
    fs::create_dir(node.path("netns")).unwrap();
    std::os::unix::fs::symlink(bridged.netns_path(), node.path("netns/bridged")).unwrap();
    let router = || {
        node.allocations()
            .into_iter()
            .find(|(_, owner)| owner == "router")
            .unwrap()
            .0
    };
    let gateway = router();

    for (name, fault) in faults {
        drop(agent);
        fault(&node);
        agent = node.start_agent(&SMALL);
        let free = exhaust(&node);
        assert!(
            free.len() == 10 && !free.contains(&routed_ip) && !free.contains(&bridged_ip),
            "{name}: {free:?}"
        );
        assert_eq!(router(), gateway, "{name}");
    }
    assert_eq!(
        connect(&routed.netns, &node.netns, gateway.parse().unwrap()).unwrap(),
        routed_ip
    );
    assert_eq!(
        node.rest(
            "DELETE",
            &format!("/v1/ipam/{routed_ip}"),
            &[],
            &Value::Null
        )
        .0,
        500
    );

    node.del(&routed);
    wait("the deleted pod's address is free", || {
        (!node.allocations().contains_key(&routed_ip.to_string())).then_some(())
    });
    assert_eq!(exhaust(&node), [routed_ip].into());
}

#[test]
fn a_cut_last_record_is_ignored_and_a_reboot_frees_everything() {
    let node = Node::new();
    let agent = node.start_agent(&SMALL);
    let (first, second) = (Pod::new("first"), Pod::new("second"));
    let ip = addresses(&node.cni("ADD", &node.ipam_config(), &first).unwrap())[0];
    node.cni("ADD", &node.ipam_config(), &second).unwrap();
    drop(agent);
    edit_journal(&node, |text| text[..text.len() - 9].to_owned());

    let agent = node.start_agent(&SMALL);
    assert_eq!(
        node.allocations()[&ip.to_string()],
        "default/first [restored]"
    );
    assert_eq!(node.allocations().len(), 3);
    drop(agent);

    set_header(&node, "boot-id", json!("an earlier boot"));
    let _agent = node.start_agent(&SMALL);
    assert_eq!(exhaust(&node).len(), 12);
}

#[test]
fn the_journal_is_compacted_without_loss() {
    let node = Node::new();
    let agent = node.start_agent(&SMALL);
    let (stays, churns) = (Pod::new("stays"), Pod::new("churns"));
    let add = |pod: &Pod| {
        node.rest(
            "POST",
            rest::ADD,
            &[],
            &json!({"key": pod.key(), "owner": format!("default/{}", pod.name)}),
        )
    };
    add(&stays);
    for _ in 0..520 {
        assert_eq!(add(&churns).0, 200);
        assert_eq!(
            node.rest("POST", rest::DELETE, &[], &json!(churns.key())).0,
            200
        );
    }
    add(&churns);
    let before = [&stays, &churns].map(|pod| node.addresses_of(pod));
    drop(agent);
    assert!(
        fs::read_to_string(node.path("state/journal"))
            .unwrap()
            .lines()
            .count()
            < 30
    );
    let _agent = node.start_agent(&SMALL);
    assert_eq!([&stays, &churns].map(|pod| node.addresses_of(pod)), before);
    assert_eq!(node.allocations().len(), 4);
}

#[test]
fn a_journal_of_format_1_is_read() {
    let node = Node::new();
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id").unwrap();
    let allocation = |ip: &str, container: &str| {
        let attachment = json!({"network": "test", "container_id": container, "interface": "eth0"});
        json!({"allocated": [{"ip": ip, "pool": "default", "block": "10.7.0.0/28", "owner": "shop/web", "attachment": attachment}]})
    };
    let lines = [
        json!({"version": 1, "boot-id": boot_id.trim(), "state-id": "1", "node-name": "node", "mode": "cluster-pool", "node-config": {}}),
        allocation("10.7.0.5", "first"),
        allocation("10.7.0.6", "second"),
        json!({"released": ["10.7.0.5"]}),
    ];
    let text = lines
        .map(|line| format!("{:016x} {line}\n", xxh64(line.to_string().as_bytes(), 0)))
        .concat();
    fs::create_dir(node.path("state")).unwrap();
    fs::write(node.path("state/journal"), text).unwrap();
    let _agent = node.start_agent(&SMALL);
    let lookup =
        |container| node.rest("POST", rest::LOOKUP, &[], &json!(Pod::new(container).key()));
    assert_eq!(
        (lookup("first").0, &lookup("second").1["addresses"][0]["ip"]),
        (404, &json!("10.7.0.6"))
    );
}
