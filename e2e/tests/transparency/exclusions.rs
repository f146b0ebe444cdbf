// SPDX-License-Identifier: Apache-2.0
//! Exclusion annotations exempt connections from capture in the listed namespace, and nowhere else.

use std::net::SocketAddr;

use e2e::topology::{Node, external};

use super::fixture::{EXCLUDING, Host, lab, namespace, pod, wait_until_known};

/// Whether the server sees the client's own socket as its peer. A proxy has another source port.
fn is_direct(client: &str, server: &str, to: SocketAddr) -> bool {
    let listener = Host::of(lab(), server).listen(to.port());
    let client = Host::of(lab(), client).connect(to).unwrap();
    listener.accept().unwrap().1.port() == client.local_addr().unwrap().port()
}

#[test]
fn exclusions_count_only_in_a_listed_namespace() {
    let near = lab().v4("plain/near", 7402).unwrap();
    let annotations = format!(
        "traffic.sidecar.istio.io/excludeInboundPorts: '7400', culvert.io/exclude-inbound-ip-ranges: {0},
         traffic.sidecar.istio.io/excludeOutboundPorts: '7401', traffic.sidecar.istio.io/excludeOutboundIPRanges: {0}/32",
        near.ip()
    );
    lab()
        .apply(&namespace(EXCLUDING, "istio.io/dataplane-mode: ambient"))
        .unwrap();

    for (app, is_listed) in [("excluding/annotated", true), ("meshed/annotated", false)] {
        lab().apply(&pod(app, Node::A, &annotations)).unwrap();
        wait_until_known(lab(), app, "HBONE");
        let own = |port| lab().v4(app, port).unwrap();
        let outside = |port| SocketAddr::from((external().v4, port));

        assert_eq!(
            is_direct("plain/client", app, own(7400)),
            is_listed,
            "{app}: inbound port"
        );
        assert_eq!(
            is_direct("plain/near", app, own(7403)),
            is_listed,
            "{app}: inbound range"
        );
        assert_eq!(
            is_direct(app, "external", outside(7401)),
            is_listed,
            "{app}: outbound port"
        );
        assert_eq!(
            is_direct(app, "plain/near", near),
            is_listed,
            "{app}: outbound range"
        );
        assert!(
            !is_direct("plain/client", app, own(7403))
                && !is_direct(app, "external", outside(7404)),
            "{app}"
        );

        for (from, to) in [
            (app.to_owned(), outside(7401)),
            ("meshed/client".to_owned(), own(7400)),
        ] {
            let explained = lab()
                .ambient(&["explain", &from, &format!("{to}/tcp")])
                .unwrap()
                .stdout;
            assert_eq!(
                explained.contains("annotations exclude"),
                is_listed,
                "{explained}"
            );
        }
    }

    let problems = lab().run_ok(&["status"]).unwrap();
    let findings = |pod| problems.matches(&format!("Pod {pod}: metadata")).count();
    assert_eq!(
        ["meshed/annotated", "excluding/annotated"].map(findings),
        [4, 0],
        "{problems}"
    );
}

#[test]
fn an_excluded_interface_is_not_captured() {
    let app = "excluding/interface";
    let annotated = pod(
        app,
        Node::A,
        "traffic.sidecar.istio.io/excludeInterfaces: eth0",
    );
    lab()
        .apply(&(namespace(EXCLUDING, "istio.io/dataplane-mode: ambient") + &annotated))
        .unwrap();
    wait_until_known(lab(), app, "HBONE");

    assert!(is_direct("plain/client", app, lab().v4(app, 7405).unwrap()));
    assert!(is_direct(app, "external", (external().v4, 7405).into()));
}
