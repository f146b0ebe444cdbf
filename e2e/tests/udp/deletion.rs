// SPDX-License-Identifier: Apache-2.0
//! Flows whose server is deleted.

use std::net::SocketAddr;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, eventually};
use e2e::harness::ingress::Ingress;
use e2e::topology::Node;

use super::{CLIENT, PORT, lab, pod, send, start_member};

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

const STALE: &str = "
apiVersion: v1
kind: Service
metadata: {name: stale, namespace: voice}
spec: {clusterIP: 10.96.0.79, ports: [{name: sip, protocol: UDP, port: 5060, targetPort: 9004}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata: {name: stale, namespace: voice, labels: {kubernetes.io/service-name: stale}}
addressType: IPv4
ports: [{name: sip, protocol: UDP, port: 9004}]
endpoints: [{addresses: [DELETED]}, {addresses: [LIVE]}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: stale, namespace: voice}
spec: {gatewayClassName: istio, listeners: [{name: sip, port: 5060, protocol: UDP}]}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: UDPRoute
metadata: {name: stale, namespace: voice}
spec: {parentRefs: [{name: stale}], rules: [{backendRefs: [{name: stale, port: 5060}]}]}
";

#[test]
fn a_slice_that_lists_a_deleted_pod_leads_only_to_its_live_endpoint() {
    let deleted = start_member("listed", Node::B).ip();
    lab()
        .apply(&pod(
            "voice",
            "remaining",
            Node::B,
            "istio.io/dataplane-mode: none",
        ))
        .unwrap();
    lab().wait_ready("voice/remaining").unwrap();
    let live = lab().v4("voice/remaining", PORT).unwrap().ip();
    lab()
        .apply(
            &STALE
                .replace("DELETED", &deleted.to_string())
                .replace("LIVE", &live.to_string()),
        )
        .unwrap();
    let ingress = Ingress::wait(lab(), "voice", "stale").unwrap();

    lab().delete("pod", "voice/listed").unwrap();
    lab().wait_for_no_workload(Node::A, "voice/listed").unwrap();

    // Each flow has a new source port, so half of them would pick the deleted pod.
    for (client, address) in [
        (CLIENT, [10, 96, 0, 79].into()),
        ("external", ingress.address),
    ] {
        eventually(
            "20 flows in a row reach the live endpoint",
            HANG_TIMEOUT,
            || {
                for _ in 0..20 {
                    let report = send(client, SocketAddr::new(address, 5060), &["--attempts=2"]);
                    ensure!(
                        report
                            .response
                            .as_ref()
                            .is_some_and(|text| text.starts_with("remaining ")),
                        "{report:?}"
                    );
                }
                Ok(())
            },
        )
        .unwrap();
    }
}
