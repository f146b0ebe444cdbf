// SPDX-License-Identifier: Apache-2.0
//! Golden tests: compares plans as text with the files in `plan/`. A missing file is written for review, and the test
//! fails.

use std::path::Path;

use redirect::rules::plan::{
    CaptureScope, Dns, Families, HostOptions, Inbound, PodOptions, Skipped, Syns, Udp, host_plan,
    pod_plan, reduced_plan,
};
use redirect::rules::probes::ProbeOptions;

fn check(name: &str, text: &str) {
    let path = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/plan")
        .join(format!("{name}.golden"));
    match std::fs::read_to_string(&path) {
        Ok(golden) => assert_eq!(golden, text, "{}", path.display()),
        Err(_) => {
            std::fs::write(&path, text).unwrap();
            panic!(
                "{} was missing: review what has been written",
                path.display()
            );
        }
    }
}

fn options() -> PodOptions {
    PodOptions {
        udp: Udp::Untouched,
        families: Families::Dual,
        inbound: Inbound::Captured,
        dns: Dns::Untouched,
        outbound_interfaces: Vec::new(),
        probes: ProbeOptions::default(),
        skipped: Skipped::default(),
        syns: Syns::Passed,
    }
}

fn annotated(pairs: &[(&str, &str)]) -> PodOptions {
    let annotations = pairs
        .iter()
        .map(|&(key, value)| (key.to_owned(), value.to_owned()))
        .collect();
    PodOptions::for_pod(&annotations, Families::Dual, Dns::Untouched)
}

#[test]
fn a_dual_stack_pod() {
    check("dual", &pod_plan(&options()).to_string());
}

#[test]
fn a_pod_without_ipv6() {
    check(
        "ipv4",
        &pod_plan(&PodOptions {
            families: Families::V4,
            ..options()
        })
        .to_string(),
    );
}

#[test]
fn a_pod_with_dns_capture() {
    check(
        "dns",
        &pod_plan(&PodOptions {
            dns: Dns::Captured,
            ..options()
        })
        .to_string(),
    );
}

#[test]
fn an_ingress_gateway() {
    check(
        "ingress",
        &pod_plan(&PodOptions {
            inbound: Inbound::Bypassed,
            ..options()
        })
        .to_string(),
    );
}

#[test]
fn a_pod_with_virtual_interfaces() {
    let options = PodOptions {
        outbound_interfaces: vec!["virbr0".into()],
        families: Families::V4,
        ..options()
    };
    check("interfaces", &pod_plan(&options).to_string());
}

#[test]
fn a_pod_that_leaves_the_mesh() {
    let options = PodOptions {
        outbound_interfaces: vec!["virbr0".into()],
        dns: Dns::Captured,
        ..options()
    };
    for (name, scope) in [
        ("leaving", CaptureScope::Inbound),
        ("drained", CaptureScope::Nothing),
    ] {
        check(name, &reduced_plan(&options, scope).to_string());
    }
    assert_eq!(
        reduced_plan(&options, CaptureScope::Everything),
        pod_plan(&options)
    );
}

#[test]
fn the_node() {
    let pod = redirect::rules::plan::ProbedPod {
        uid: "u1".to_owned(),
        ports: [8080, 15021].into(),
    };
    let pods = ["10.0.0.1", "fd00::1"].map(|ip| (ip.parse().unwrap(), pod.clone()));
    let tables = host_plan(&HostOptions::default(), &pods.into());
    check("host", &tables[0].to_string());
}

#[test]
fn annotations_override_the_nodes_defaults() {
    assert_eq!(annotated(&[]), options());
    assert_eq!(
        annotated(&[("ambient.istio.io/bypass-inbound-capture", "true")]).inbound,
        Inbound::Bypassed
    );
    assert_eq!(
        annotated(&[("ambient.istio.io/dns-capture", "1")]).dns,
        Dns::Captured
    );
    let captured = |value: &str| {
        let annotations = [("ambient.istio.io/dns-capture".to_owned(), value.to_owned())].into();
        PodOptions::for_pod(&annotations, Families::Dual, Dns::Captured).dns
    };
    assert_eq!(captured("false"), Dns::Untouched);
    assert_eq!(captured("perhaps"), Dns::Captured);
}

#[test]
fn invalid_interface_names_are_skipped() {
    let options = annotated(&[(
        "istio.io/reroute-virtual-interfaces",
        "eth1, vm0 ,,a-name-that-is-too-long,has space,sla/sh",
    )]);
    assert_eq!(options.outbound_interfaces, ["eth1", "vm0"]);
}
