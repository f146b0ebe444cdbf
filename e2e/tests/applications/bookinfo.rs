// SPDX-License-Identifier: Apache-2.0
//! Istio's bookinfo sample, unchanged, through the steps of Istio's ambient getting-started guide.
//!
//! The containers are stand-ins, so the test makes the calls that the application would.

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, eventually, every_attempt};
use e2e::harness::ingress::Ingress;

use crate::applications::{get_until, lab, pod, pods, responses_from, wait_for_proxies};

const WAYPOINT: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: waypoint, labels: {istio.io/waypoint-for: service}}
spec: {gatewayClassName: istio-waypoint, listeners: [{name: mesh, port: 15008, protocol: HBONE}]}
";

const HTTP_POLICY: &str = "
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: productpage-waypoint}
spec:
  targetRefs: [{group: '', kind: Service, name: productpage}]
  rules: [{from: [{source: {principals: [cluster.local/ns/default/sa/curl]}}], to: [{operation: {methods: [GET]}}]}]
";

/// Allows only these service accounts to connect to productpage's pod.
fn allow_only(productpage: &str, accounts: &[&str]) -> Result<()> {
    let principals: Vec<String> = accounts
        .iter()
        .map(|name| format!("cluster.local/ns/default/sa/{name}"))
        .collect();
    lab().apply(&format!(
        "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {{name: productpage-ztunnel}}
spec: {{selector: {{matchLabels: {{app: productpage}}}}, rules: [{{from: [{{source: {{principals: {principals:?}}}}}]}}]}}"
    ))?;
    lab().wait_for_policy_matching(productpage, "default/productpage-ztunnel", |policy| {
        principals
            .iter()
            .all(|principal| policy.to_string().contains(principal))
    })
}

/// curl's exit status and output for a request to productpage.
fn curl(from: &str, method: &str) -> Result<(Option<i32>, String)> {
    let url = "http://productpage:9080/productpage";
    let finished = lab().run(&[
        "exec",
        from,
        "--",
        "curl",
        "-s",
        "--noproxy",
        "*",
        "-X",
        method,
        url,
    ])?;
    Ok((finished.code, finished.stdout))
}

#[test]
#[ignore = "needs Istio's source in ISTIO_SRC, and curl: .ci/full istio"]
#[expect(clippy::disallowed_methods, reason = "this test's only setting")]
fn bookinfo_behaves_as_in_the_ambient_guide() -> Result<()> {
    let lab = lab();
    let source = std::env::var("ISTIO_SRC").context("set ISTIO_SRC to a checkout of Istio")?;
    let apply = |file: &str| lab.run_ok(&["apply", "-f", &format!("{source}/samples/{file}.yaml")]);
    apply("bookinfo/platform/kube/bookinfo")?;
    apply("bookinfo/platform/kube/bookinfo-versions")?;
    apply("curl/curl")?;
    let all = pods("default/", 7)?;
    apply("bookinfo/gateway-api/bookinfo-gateway")?;
    let ingress = Ingress::wait(lab, "default", "bookinfo-gateway")?;
    let (productpage, reviews) = (pod("default/productpage-v1-")?, pod("default/reviews-v1-")?);
    let client = pod("default/curl-")?;
    let calls = [
        (&productpage, "details"),
        (&productpage, "reviews"),
        (&reviews, "ratings"),
    ];
    let all_calls_work = || {
        eventually("an outside client gets the page", HANG_TIMEOUT, || {
            let report = ingress.get(80, "/productpage", &[])?;
            ensure!(responses_from(&report, "productpage") == 1, "{report:?}");
            Ok(())
        })?;
        calls.iter().try_for_each(|(from, service)| {
            get_until(from, &[&format!("{service}:9080")], |report| {
                responses_from(report, service) == 1
            })
            .map(drop)
        })
    };
    all_calls_work()?;

    lab.label("namespace", "default", &["istio.io/dataplane-mode=ambient"])?;
    all.iter()
        .try_for_each(|pod| lab.wait_for_mesh_member(pod))?;
    all_calls_work()?;
    let node = lab.pod(&productpage)?.node;
    lab.wait_for_access_log(node, "a call with both identities", |entry| {
        entry.is(
            "src.identity",
            "spiffe://cluster.local/ns/default/sa/bookinfo-productpage",
        ) && entry.is(
            "dst.identity",
            "spiffe://cluster.local/ns/default/sa/bookinfo-details",
        ) && entry.is("src.workload", &productpage["default/".len()..])
    })?;
    get_until(&productpage, &["reviews:9080", "--times", "30"], |report| {
        ["v1", "v2", "v3"]
            .iter()
            .all(|version| responses_from(report, &format!("reviews-{version}")) > 0)
    })?;

    allow_only(&productpage, &["bookinfo-gateway-istio"])?;
    all_calls_work()?;
    lab.require_denied(&client, &["get", "productpage:9080"])?;

    lab.apply(WAYPOINT)?;
    lab.label("namespace", "default", &["istio.io/use-waypoint=waypoint"])?;
    pod("default/waypoint-")?;
    lab.apply(HTTP_POLICY)?;
    allow_only(&productpage, &["bookinfo-gateway-istio", "waypoint"])?;
    wait_for_proxies("default")?;
    eventually("curl gets the page", HANG_TIMEOUT, || {
        let response = curl(&client, "GET")?;
        ensure!(response.1.contains("productpage-v1"), "{response:?}");
        Ok(())
    })?;
    for (from, method) in [(&client, "DELETE"), (&reviews, "GET")] {
        every_attempt(|| {
            let response = curl(from, method)?;
            ensure!(
                response.0 == Some(0) && response.1.starts_with("RBAC: access denied"),
                "{method} from {from}: {response:?}"
            );
            Ok(())
        })?;
    }

    apply("bookinfo/gateway-api/route-reviews-90-10")?;
    // Without the route, 200 requests all miss v3 once in 10^35 runs.
    let split = get_until(
        &productpage,
        &["reviews:9080", "--times", "200"],
        |report| responses_from(report, "reviews-v3") == 0,
    )?;
    let (v1, v2) = (
        responses_from(&split, "reviews-v1"),
        responses_from(&split, "reviews-v2"),
    );
    ensure!(
        v1 + v2 == 200 && (2..=50).contains(&v2),
        "v1: {v1}, v2: {v2}"
    );
    Ok(())
}
