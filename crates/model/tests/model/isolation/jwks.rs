// SPDX-License-Identifier: Apache-2.0
//! A fetched JWKS is charged for each rule before it is copied.

use model::input::istio::request_authentication::FetchedJwks;
use std::process::Command;
use std::{env, fs};

use kinds::Kind;
use serde_json::json;

use super::{Cluster, manifests};

const PROXIES: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: wp, namespace: acme}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
status: {addresses: [{value: 10.96.0.9}]}
---
{apiVersion: v1, kind: Service, metadata: {name: web, namespace: acme, labels: {istio.io/use-waypoint: wp}}, spec: {ports: [{name: http, port: 80}]}}
";

fn peak_mebibytes() -> usize {
    let status = fs::read_to_string("/proc/self/status").expect("the process's status");
    let value = status
        .lines()
        .find_map(|line| line.strip_prefix("VmHWM:")?.strip_suffix("kB"));
    value
        .expect("a peak")
        .trim()
        .parse::<usize>()
        .expect("a number")
        >> 10
}

#[test]
fn rules_over_the_budget_are_refused_without_copying_their_keys() {
    // Other tests in the same process would count in its peak memory.
    const IS_ALONE: &str = "marks-the-child-process";
    if env::args().all(|argument| argument != IS_ALONE) {
        let output = Command::new(env::current_exe().expect("the test program"))
            .arg("rules_over_the_budget_are_refused_without_copying_their_keys")
            .args(["--skip", IS_ALONE])
            .output()
            .expect("the test program starts");
        let text = String::from_utf8_lossy(&output.stdout);
        assert!(
            output.status.success() && text.contains("1 passed"),
            "{text}"
        );
        return;
    }

    let rules =
        (0..1000).map(|n| json!({"issuer": format!("i{n}"), "jwksUri": "https://issuer.invalid/"}));
    let targets = json!([{"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "wp"}, {"group": "", "kind": "Service", "name": "web"}]);
    let mut objects = manifests(PROXIES);
    objects.push(json!({
        "apiVersion": "security.istio.io/v1", "kind": "RequestAuthentication", "metadata": {"name": "r", "namespace": "acme"},
        "spec": {"targetRefs": targets, "jwtRules": Vec::from_iter(rules)},
    }));
    let mut cluster = Cluster::of("");
    cluster.apply(&objects);

    let before = peak_mebibytes();
    for source in cluster.index.jwks_sources().into_values().flatten() {
        let jwks = FetchedJwks::new("k".repeat(250_000));
        cluster.index.set_jwks(source, Ok(jwks));
    }

    let growth = peak_mebibytes() - before;
    assert!(growth < 32, "{growth} MiB");
    for (kind, name) in [(Kind::Gateway, "acme/wp"), (Kind::Service, "acme/web")] {
        assert!(
            cluster
                .findings(kind, name)
                .contains("NAMESPACE_BUDGET_MIB"),
            "{name}"
        );
    }
}
