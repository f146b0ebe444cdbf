// SPDX-License-Identifier: Apache-2.0
//! Flows whose server is deleted.

use e2e::topology::Node;

use super::{CLIENT, lab, send, start_member};

#[test]
fn the_address_of_a_deleted_pod_gets_no_plaintext() {
    let target = start_member("leaving", Node::B);
    let held = lab().hold_flow(CLIENT, target).unwrap();
    lab().delete("pod", "voice/leaving").unwrap();
    lab()
        .wait_for_no_workload(Node::A, "voice/leaving")
        .unwrap();

    let client = lab().v4(CLIENT, 0).unwrap().ip();
    let exchange = || Ok(send(CLIENT, target, &["--attempts=2"]));
    let (_, traffic) = lab().capture_during(Node::A, None, exchange).unwrap();

    let mut flows = traffic.between(client, target.ip());
    assert!(flows.all(|flow| flow.is_tunnel()), "{traffic:?}");
    drop(held);
    let is_refusal = |error: String| error.contains("so it gets no plaintext");
    lab()
        .wait_for_access_log(Node::A, "the refusal", |entry| {
            entry.error().is_some_and(is_refusal)
        })
        .unwrap();
}
