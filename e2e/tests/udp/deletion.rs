// SPDX-License-Identifier: Apache-2.0
//! Flows whose server is deleted.

use std::net::SocketAddr;

use anyhow::ensure;
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::harness::ingress::Ingress;
use e2e::topology::Node;

use super::{
    CLIENT, PORT, SERVER, keep_sending, lab, manifest, pod, ready, send, socket_of, start_member,
};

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

static RESTARTED: SharedLab =
    SharedLab::with_manifest("udp-restart", env!("CARGO_BIN_EXE_e2e"), manifest);

#[test]
fn deleted_pods_get_no_plaintext_before_or_after_a_restart() {
    let lab = ready(&RESTARTED);
    lab.apply(&pod("voice", "listed", Node::B, "")).unwrap();
    lab.apply(&pod(
        "voice",
        "remaining",
        Node::B,
        "istio.io/dataplane-mode: none",
    ))
    .unwrap();
    lab.wait_for_udp_member("voice/listed").unwrap();
    lab.wait_ready("voice/remaining").unwrap();
    let address = |pod| lab.v4(pod, PORT).unwrap().ip().to_string();
    lab.apply(
        &STALE
            .replace("DELETED", &address("voice/listed"))
            .replace("LIVE", &address("voice/remaining")),
    )
    .unwrap();
    let ingress = Ingress::wait(lab, "voice", "stale").unwrap();

    // No slice lists this server, and it never replies.
    let silent = socket_of(lab, SERVER, "0.0.0.0:514");
    let unlisted = lab.v4(SERVER, 514).unwrap();
    let sender = socket_of(lab, CLIENT, "0.0.0.0:0");
    sender.send_to(b"log", unlisted).unwrap();
    silent.recv(&mut [0; 8]).unwrap();
    drop(silent);

    // The client's sending also keeps its flow tracked.
    let _sending = keep_sending(sender, b"secret-log", unlisted);

    for pod in ["voice/listed", SERVER] {
        lab.delete("pod", pod).unwrap();
        lab.wait_for_no_workload(Node::A, pod).unwrap();
    }
    reach_only_the_live_endpoint(lab, &ingress).unwrap();

    let restart = || {
        for process in ["istiod-lite", "ztunnel-a", &ingress.pod] {
            lab.kill(process)?;
        }
        reach_only_the_live_endpoint(lab, &ingress)
    };
    let ((), traffic) = lab
        .capture_during(Node::A, Some("secret-log"), restart)
        .unwrap();
    assert!(traffic.with_marker().next().is_none(), "{traffic:?}");
}

/// Each flow has a new source port, so half of them would pick the deleted pod.
fn reach_only_the_live_endpoint(lab: &Lab, ingress: &Ingress) -> anyhow::Result<()> {
    for (client, address) in [
        (CLIENT, [10, 96, 0, 79].into()),
        ("external", ingress.address),
    ] {
        let target = SocketAddr::new(address, 5060).to_string();
        eventually(
            "20 flows in a row reach the live endpoint",
            HANG_TIMEOUT,
            || {
                for _ in 0..20 {
                    let report = lab.traffic(client, &["datagrams", &target, "--attempts=2"])?;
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
        )?;
    }
    Ok(())
}
