// SPDX-License-Identifier: Apache-2.0
//! Fixture: a service with one working endpoint and others that fail. The tests and the timing benchmarks share it.

use crate::harness::{Agent, Node, echoes};

/// The client, the server that works, and endpoints of the same service as given, one a line.
pub(crate) fn mesh(others: &[&str], policies: &str) -> String {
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

/// An endpoint without a proxy, on a port that nobody serves.
pub(crate) const CLOSED: &str = "- {uid: closed, name: closed, namespace: default, workloadIps: [\"10.77.0.2\"], node: n2, \
                      services: {\"default/echo.default.svc.cluster.local\": {15001: 9999}}}";
/// An endpoint whose proxy answers and whose application doesn't.
pub(crate) const CRASHED: &str = "- {uid: crashed, name: crashed, namespace: default, serviceAccount: server, node: n2, \
                       workloadIps: [\"10.77.0.2\"], protocol: HBONE, \
                       services: {\"default/echo.default.svc.cluster.local\": {15001: 9998}}}";
/// An endpoint where nobody is.
pub(crate) const GONE: &str = "- {uid: gone, name: gone, namespace: default, serviceAccount: server, node: n2, \
                    workloadIps: [\"10.77.0.3\"], protocol: HBONE, \
                    services: {\"default/echo.default.svc.cluster.local\": {15001: 8080}}}";

pub(crate) async fn node(others: &[&str], policies: &str) -> (Node, Agent) {
    serving(&mesh(others, policies)).await
}

pub(crate) async fn serving(mesh: &str) -> (Node, Agent) {
    let node = Node::start_from_file(mesh).await;
    let agent = node.accept_agent().await;
    node.hand_over(&agent).await;
    node.until_ready().await;
    (node, agent)
}

/// Connections that each prove that they work, one after the other.
pub(crate) fn all_work(node: &Node, count: usize) {
    for number in 0..count {
        let mut socket = node.connect().unwrap();
        echoes(&mut socket, b"hello").unwrap_or_else(|error| panic!("{number}: {error}"));
    }
}
