// SPDX-License-Identifier: Apache-2.0
//! The agent's REST API: Cilium's routes, and the expiry of unconfirmed addresses.

use std::io::Write;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::UnixStream;

use ipam::rest;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::{WaitPidFlag, waitpid};
use nix::unistd::Pid;
use serde_json::{Value, json};

use crate::fixture::{DUAL_STACK, Node, Pod, wait};

fn call(node: &Node, method: &str, path: &str) -> (u16, Value) {
    node.rest(method, path, &[], &Value::Null)
}

#[track_caller]
fn assert_fails(response: (u16, Value), status: u16, text: &str) {
    assert!(
        response.0 == status && response.1.as_str().unwrap().contains(text),
        "{response:?}"
    );
}

#[test]
fn ciliums_routes_have_its_status_codes_and_bodies() {
    let node = Node::new();
    let _agent = node.start_agent(&[&DUAL_STACK[..], &["--enable-envoy-config=true"]].concat());
    assert_eq!(
        node.socket().metadata().unwrap().permissions().mode() & 0o777,
        0o600
    );

    let (status, both) = node.rest(
        "POST",
        "/v1/ipam?owner=shop%2Fweb",
        &[("Expiration", "true")],
        &Value::Null,
    );
    assert_eq!(status, 201);
    let owners = node.allocations();
    for (family, range) in [("ipv4", "10.7.0.0/24"), ("ipv6", "fd07::/120")] {
        assert_eq!(
            owners[both["address"][family].as_str().unwrap()],
            "shop/web"
        );
        assert_eq!(both["address"][format!("{family}-pool-name")], "default");
        assert_eq!(both[family]["ip"], both["address"][family]);
        assert_eq!(both[family]["expiration-uuid"].as_str().unwrap().len(), 36);
        let host = &both["host-addressing"][family];
        assert_eq!(
            (&host["enabled"], &host["alloc-range"]),
            (&json!(true), &json!(range))
        );
        assert_eq!(owners[host["ip"].as_str().unwrap()], "router");
    }
    let status = call(&node, "GET", rest::HEALTH).1["ipam"]["status"].take();
    assert_eq!(
        status,
        "IPv4: 4/254 allocated from 10.7.0.0/24, IPv6: 4/254 allocated from fd07::/120, "
    );
    let (_, only) = call(&node, "POST", "/v1/ipam?family=ipv6");
    assert_eq!(
        (only.get("ipv4"), only["ipv6"].get("expiration-uuid")),
        (None, None)
    );

    let v6 = only["ipv6"]["ip"].as_str().unwrap();
    let path = format!("/v1/ipam/{}", v6.replace(':', "%3A"));
    assert_fails(call(&node, "POST", &path), 500, "IP already in use");
    assert_fails(
        call(&node, "DELETE", &format!("{path}?pool=mars")),
        500,
        "is from pool \"default\"",
    );
    for _ in 0..2 {
        assert_eq!(
            call(&node, "DELETE", &format!("{path}?pool=default")),
            (200, Value::Null)
        );
    }
    assert_eq!(
        call(&node, "POST", &format!("{path}?owner=static")),
        (200, Value::Null)
    );
    assert_eq!(node.allocations()[v6], "static");

    let pod = Pod::new("web");
    let attached = node.add(&pod)[0];
    let router = both["host-addressing"]["ipv4"]["ip"].as_str().unwrap();
    assert_fails(
        call(&node, "DELETE", &format!("/v1/ipam/{attached}")),
        500,
        "IP is in use by endpoint web",
    );
    assert_fails(
        call(&node, "DELETE", &format!("/v1/ipam/{router}")),
        500,
        "is excluded, owned by router",
    );
    assert_fails(
        call(&node, "DELETE", "/v1/ipam/10.7.0"),
        400,
        "Invalid IP address: 10.7.0",
    );
    assert_fails(
        call(&node, "POST", "/v1/ipam/10.7.0.0"),
        500,
        "not in range",
    );
    assert_fails(
        call(&node, "POST", "/v1/ipam?pool=mars"),
        502,
        "pool not (yet) available",
    );
    assert_fails(call(&node, "POST", "/v1/ipam?family=ipv5"), 422, "family");
    assert_fails(call(&node, "GET", "/v1/endpoint"), 404, "/v1/endpoint");
    assert_fails(
        node.rest("POST", rest::ADD, &[], &json!({"owner": "a"})),
        400,
        "missing field `key`",
    );
    let key = json!({"network": "..", "container-id": "../a", "interface": "eth0"});
    assert_fails(
        node.rest("POST", rest::ADD, &[], &json!({"key": key, "owner": "a"})),
        400,
        "container-id",
    );
}

#[test]
fn a_request_gets_both_families_or_neither() {
    let node = Node::new();
    // Six IPv6 addresses, of which the node takes two.
    let _agent = node.start_agent(&[DUAL_STACK[0], DUAL_STACK[1], "--ipv6-range=fd07::/125"]);
    for _ in 0..4 {
        assert_eq!(call(&node, "POST", "/v1/ipam").0, 201);
    }
    let before = node.allocations();
    assert_fails(call(&node, "POST", "/v1/ipam"), 502, "range is full");
    assert_eq!(node.allocations(), before);
    assert_eq!(call(&node, "POST", "/v1/ipam?family=ipv4").0, 201);
}

#[test]
fn an_unconfirmed_attachment_expires_with_its_interface_even_across_a_restart() {
    let node = Node::new();
    let agent = node.start_agent(&DUAL_STACK);
    let (confirmed, interrupted) = (Pod::new("confirmed"), Pod::new("interrupted"));
    let kept = node.add(&confirmed);
    // As if the plugin had been killed before it confirmed: an interface, and addresses with a timer.
    node.add(&interrupted);
    assert_eq!(
        node.rest("POST", rest::DELETE, &[], &json!(interrupted.key()))
            .0,
        200
    );
    drop(agent);
    let agent = node.start_agent(&[&DUAL_STACK[..], &["--ipam-expiration=200ms"]].concat());
    let add = json!({"key": interrupted.key(), "owner": "default/interrupted", "expiration": true});
    assert_eq!(node.rest("POST", rest::ADD, &[], &add).0, 200);
    drop(agent);

    let _agent = node.start_agent(&DUAL_STACK);
    wait("the addresses expire", || {
        node.addresses_of(&interrupted).is_empty().then_some(())
    });
    assert!(!node.has_veth(&interrupted));
    assert_eq!(
        node.rest("POST", rest::CONFIRM, &[], &json!(interrupted.key()))
            .0,
        404
    );
    assert_eq!(
        (node.addresses_of(&confirmed), node.has_veth(&confirmed)),
        (kept, true)
    );
}

#[test]
fn a_request_whose_plugin_has_given_up_has_no_effect() {
    let node = Node::new();
    let agent = node.start_agent(&DUAL_STACK);
    let (running, gone) = (Pod::new("running"), Pod::new("gone"));
    let addresses = node.add(&running);

    let pid = Pid::from_raw(agent.process.id().try_into().unwrap());
    kill(pid, Signal::SIGSTOP).unwrap();
    waitpid(pid, Some(WaitPidFlag::WUNTRACED)).unwrap();
    for (path, body) in [
        (
            rest::ADD,
            json!({"key": gone.key(), "owner": "default/gone"}),
        ),
        (rest::DELETE, json!(running.key())),
    ] {
        let body = body.to_string();
        let mut stream = UnixStream::connect(node.socket()).unwrap();
        write!(
            stream,
            "POST {path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}",
            body.len()
        )
        .unwrap();
        // A process that another test is starting can hold a copy of the descriptor.
        stream.shutdown(std::net::Shutdown::Both).unwrap();
    }
    kill(pid, Signal::SIGCONT).unwrap();
    wait("both are dropped", || {
        (agent.log().matches("the client has disconnected").count() == 2).then_some(())
    });
    assert_eq!(
        (node.addresses_of(&running), node.addresses_of(&gone)),
        (addresses, Vec::new())
    );
}
