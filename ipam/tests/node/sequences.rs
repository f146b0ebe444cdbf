// SPDX-License-Identifier: Apache-2.0
//! Random sequences of ADD, DEL and SIGKILL against the real agent and journal: no address has two owners, none leaks.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::net::IpAddr;
use std::os::unix::net::UnixStream;

use ipam::rest::{self, Attachment, AttachmentKey};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use serde_json::{Value, json};

use crate::fixture::{NETWORK, Node, wait};

const FLAGS: [&str; 3] = [
    "--ipv4-range=10.7.0.0/28",
    "--enable-ipv6=true",
    "--ipv6-range=fd07::/124",
];
/// Of each family, without the node's own two.
const CAPACITY: usize = 12;
/// More than fit, so that addresses are reused at once.
const CONTAINERS: usize = 20;

fn key(container: usize) -> AttachmentKey {
    AttachmentKey {
        network: NETWORK.into(),
        container_id: format!("c{container}"),
        interface: "eth0".into(),
    }
}

fn add_body(container: usize) -> Value {
    json!({"key": key(container), "owner": container.to_string()})
}

/// The addresses of each container for which the runtime has had a successful ADD and no DEL.
#[derive(Default)]
struct Runtime(BTreeMap<usize, Vec<IpAddr>>);

impl Runtime {
    fn add(&mut self, node: &Node, container: usize) {
        let (status, body) = node.rest("POST", rest::ADD, &[], &add_body(container));
        if status != 200 {
            assert!(
                self.0.len() == CAPACITY && !self.0.contains_key(&container),
                "{body}"
            );
            return;
        }
        let attachment: Attachment = serde_json::from_value(body).unwrap();
        let ips: Vec<_> = attachment
            .addresses
            .iter()
            .map(|address| address.details.ip)
            .collect();
        assert_eq!(*self.0.entry(container).or_insert_with(|| ips.clone()), ips);
        assert_eq!(
            self.0.values().flatten().collect::<BTreeSet<_>>().len(),
            2 * self.0.len(),
            "{:?}",
            self.0
        );
    }

    fn defer_deletion(&mut self, node: &Node, container: usize) {
        rest::defer_deletion(&node.socket(), &key(container)).unwrap();
        self.0.remove(&container);
    }

    fn assert_agrees(&self, node: &Node) {
        let owned = node
            .allocations()
            .into_iter()
            .filter(|(_, owner)| owner != "router" && owner != "health");
        let actual: BTreeMap<IpAddr, usize> = owned
            .map(|(ip, owner)| {
                (
                    ip.parse().unwrap(),
                    owner.trim_end_matches(" [restored]").parse().unwrap(),
                )
            })
            .collect();
        let expected = self
            .0
            .iter()
            .flat_map(|(container, ips)| ips.iter().map(|ip| (*ip, *container)));
        assert_eq!(actual, expected.collect());
    }
}

#[test]
fn no_address_is_shared_or_leaked_by_any_sequence_of_add_del_and_kill() {
    let mut random = StdRng::seed_from_u64(1);
    let (node, mut runtime) = (Node::new(), Runtime::default());
    let mut agent = node.start_agent(&FLAGS);
    for _ in 0..25 {
        for _ in 0..random.random_range(0..30) {
            let container = random.random_range(0..CONTAINERS);
            if random.random_bool(0.65) {
                runtime.add(&node, container);
            } else {
                assert_eq!(
                    node.rest("POST", rest::DELETE, &[], &json!(key(container)))
                        .0,
                    200
                );
                runtime.0.remove(&container);
            }
        }
        runtime.assert_agrees(&node);

        // The agent dies with requests in flight. The runtime follows each failed call with a DEL.
        let in_flight: BTreeSet<_> = (0..4).map(|_| random.random_range(0..CONTAINERS)).collect();
        let send = |container: &usize| {
            let (path, body) = if random.random() {
                (rest::ADD, add_body(*container))
            } else {
                (rest::DELETE, json!(key(*container)))
            };
            let (body, mut stream) = (
                body.to_string(),
                UnixStream::connect(node.socket()).unwrap(),
            );
            write!(
                stream,
                "POST {path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n{body}",
                body.len()
            )
            .unwrap();
            stream
        };
        let streams: Vec<_> = in_flight.iter().map(send).collect();
        if random.random() {
            node.allocations();
        }
        drop((agent, streams));
        in_flight
            .iter()
            .for_each(|container| runtime.defer_deletion(&node, *container));
        if random.random_bool(0.3) {
            // It dies again during start-up.
            drop(node.spawn_agent(&FLAGS));
        }
        agent = node.start_agent(&FLAGS);
        runtime.assert_agrees(&node);

        // A deferred DEL that the running agent has not seen yet must not undo the next ADD of that container.
        let first = runtime.0.keys().next().copied();
        if let Some(container) = first {
            runtime.defer_deletion(&node, container);
            runtime.add(&node, container);
        }
    }
    let last = *runtime.0.keys().next().unwrap();
    runtime.defer_deletion(&node, last);
    let directory = rest::deferred_deletions(&node.socket());
    wait("all deferred deletions are applied", || {
        directory.read_dir().unwrap().next().is_none().then_some(())
    });
    runtime.assert_agrees(&node);
}
