// SPDX-License-Identifier: Apache-2.0
//! Fixture: a service with one working endpoint and others that fail. The tests and the timing benchmarks share it.

use crate::harness::{FakeAgent, Node, echoes};

/// A local config with the client, the working server, and the given further endpoints of the same service.
pub(crate) fn mesh_config(others: &[&str], policies: &str) -> String {
    let service = "services: {\"default/echo.default.svc.cluster.local\": {15001: 8080}}";
    let others = others.join("\n");
    format!(
        r#"
workloads:
- {{uid: c, name: client, namespace: default, serviceAccount: client, workloadIps: ["10.77.0.1"], protocol: HBONE,
   node: n1, services: {{}}}}
- {{uid: s, name: server, namespace: default, serviceAccount: server, workloadIps: ["10.77.0.2"], protocol: HBONE,
   node: n1, {service}}}
{others}
policies: {policies}
services:
- {{name: echo, namespace: default, hostname: echo.default.svc.cluster.local, vips: ["/10.99.0.9"], ports: {{15001: 8080}}}}
"#
    )
}

/// An endpoint without a proxy, on a closed port.
pub(crate) const CLOSED: &str = "- {uid: closed, name: closed, namespace: default, workloadIps: [\"10.77.0.2\"], node: n2, \
                      services: {\"default/echo.default.svc.cluster.local\": {15001: 9999}}}";
/// An endpoint whose ztunnel responds but whose application is down.
pub(crate) const CRASHED: &str = "- {uid: crashed, name: crashed, namespace: default, serviceAccount: server, node: n2, \
                       workloadIps: [\"10.77.0.2\"], protocol: HBONE, \
                       services: {\"default/echo.default.svc.cluster.local\": {15001: 9998}}}";
/// An endpoint whose IP is unreachable.
pub(crate) const UNREACHABLE: &str = "- {uid: gone, name: gone, namespace: default, serviceAccount: server, node: n2, \
                    workloadIps: [\"10.77.0.3\"], protocol: HBONE, \
                    services: {\"default/echo.default.svc.cluster.local\": {15001: 8080}}}";

pub(crate) async fn start_node(others: &[&str], policies: &str) -> (Node, FakeAgent) {
    start_from_config(&mesh_config(others, policies)).await
}

pub(crate) async fn start_from_config(config: &str) -> (Node, FakeAgent) {
    let node = Node::start_from_file(config).await;
    let agent = node.accept_agent().await;
    node.send_snapshot(&agent).await;
    node.wait_ready().await;
    (node, agent)
}

/// Opens `count` connections in sequence and requires each to echo.
pub(crate) fn assert_connections_work(node: &Node, count: usize) {
    for index in 0..count {
        let mut socket = node.connect().unwrap();
        echoes(&mut socket, b"hello").unwrap_or_else(|error| panic!("{index}: {error}"));
    }
}
