// SPDX-License-Identifier: Apache-2.0
//! UDPRoute at an ingress gateway.

use std::net::SocketAddr;

use e2e::harness::ingress::Ingress;
use e2e::topology::Node;

use super::{PORT, lab, pod, send};

const OBJECTS: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: edge, namespace: voice}
spec:
  gatewayClassName: istio
  listeners: [{name: sip, port: 5060, protocol: UDP}, {name: plain, port: 5061, protocol: UDP}]
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: UDPRoute
metadata: {name: sip, namespace: voice}
spec: {parentRefs: [{name: edge, sectionName: sip}], rules: [{backendRefs: [{name: server, port: 5060}]}]}
---
apiVersion: gateway.networking.k8s.io/v1alpha2
kind: UDPRoute
metadata: {name: plain, namespace: voice}
spec: {parentRefs: [{name: edge, sectionName: plain}], rules: [{backendRefs: [{name: outsider, port: 5060}]}]}
---
apiVersion: v1
kind: Service
metadata: {name: outsider, namespace: voice}
spec: {selector: {app: outsider}, ports: [{name: sip, protocol: UDP, port: 5060, targetPort: 9004}]}
";

#[test]
fn a_gateway_tunnels_a_flow_if_its_backend_has_opted_in() {
    let outsider = pod(
        "voice",
        "outsider",
        Node::B,
        "istio.io/dataplane-mode: none",
    );
    lab().apply(&format!("{OBJECTS}{outsider}")).unwrap();
    lab().wait_ready("voice/outsider").unwrap();
    let ingress = Ingress::wait(lab(), "voice", "edge").unwrap();
    let gateway = lab().v4(&ingress.pod, 0).unwrap().ip();

    for (port, backend, is_tunnelled) in [(5060, "server", true), (5061, "outsider", false)] {
        let target = SocketAddr::new(ingress.address, port);
        let exchange = || Ok(send("external", target, &["--sizes=1,1200"]));
        let (report, traffic) = lab().capture_during(Node::B, None, exchange).unwrap();

        assert!(report.is_done(), "{report:?}");
        let response = report.response.unwrap();
        assert!(
            response.starts_with(&format!("{backend} {gateway}:")),
            "{response}"
        );
        let server = lab().v4(&format!("voice/{backend}"), PORT).unwrap();
        let mut flows = traffic.between(gateway, server.ip());
        assert_eq!(flows.any(|flow| flow.destination == server), !is_tunnelled);
    }
}
