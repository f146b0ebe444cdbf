// SPDX-License-Identifier: Apache-2.0
//! Envoy's CONNECT-UDP as the peer of a tunnel, in both directions. `.ci/full envoy` runs it.

use e2e::host::environment::Environment;
use e2e::topology::Node;

use super::{Background, CLIENT, PORT, lab, send, send_captured};

const POD: &str = "voice/envoy";
const CONFIGURATION: &str = include_str!("envoy.yaml");

/// It terminates tunnels itself.
const MANIFEST: &str = "
{apiVersion: v1, kind: ServiceAccount, metadata: {name: envoy, namespace: voice}}
---
apiVersion: v1
kind: Pod
metadata:
  name: envoy
  namespace: voice
  labels: {networking.istio.io/tunnel: http}
  annotations: {sidecar.istio.io/status: '{}', culvert.io/udp-redirection: enabled}
spec:
  nodeName: node-b
  serviceAccountName: envoy
  terminationGracePeriodSeconds: 1
  volumes: [{name: tokens, projected: {sources: [{serviceAccountToken: {audience: istio-ca, path: istio-token}}]}}]
  containers: [{name: app, image: culvert/app, args: [udp-echo], env: [{name: POD_NAME, value: envoy}]}]
";

#[test]
#[ignore = "needs Envoy's binary in ENVOY"]
fn envoy_carries_flows_from_and_to_captured_pods() {
    let binary = Environment::from_process().envoy().unwrap();
    lab().apply(MANIFEST).unwrap();
    lab().wait_for_udp_member(POD).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let files = dir.path().to_str().unwrap();
    let member = lab().member_args(POD, "voice/envoy").unwrap();
    let mut certify = vec!["native", "certify", "--directory", files];
    certify.extend(member.iter().map(String::as_str));
    assert!(
        lab()
            .exec_command(POD, &certify)
            .status()
            .unwrap()
            .success()
    );
    let peer = lab().v4(CLIENT, PORT).unwrap().ip().to_string();
    let configuration = format!("{files}/envoy.yaml");
    std::fs::write(
        &configuration,
        CONFIGURATION
            .replace("$FILES", files)
            .replace("$PEER", &peer),
    )
    .unwrap();
    let _envoy = Background::start(
        POD,
        &[
            binary.to_str().unwrap(),
            "-c",
            &configuration,
            "--base-id",
            "8",
            "--concurrency",
            "1",
            "-l",
            "warning",
        ],
    );

    let envoy = lab().v4(POD, PORT).unwrap();
    let (report, is_plaintext) = send_captured(CLIENT, envoy, "1,63,64,1200");
    assert!(!is_plaintext);
    assert!(report.response.unwrap().starts_with("envoy "));

    let report = send(
        POD,
        "127.0.0.1:7004".parse().unwrap(),
        &["--sizes=1,63,64,1200"],
    );
    assert!(report.is_done(), "{report:?}");
    assert!(
        report
            .response
            .unwrap()
            .starts_with(&format!("phone {}:", envoy.ip()))
    );
    let labels = [
        ("request_protocol", "udp"),
        (
            "source_principal",
            "spiffe://cluster.local/ns/voice/sa/envoy",
        ),
    ];
    assert!(
        lab()
            .metrics(Node::A)
            .unwrap()
            .sum("istio_tcp_connections_opened_total", &labels)
            >= 1.0
    );
}
