// SPDX-License-Identifier: Apache-2.0
//! Ingress gateways in the lab on a real API server, where the control plane has the rights of `deploy/base`: which
//! Secrets it reads, which pods get their keys, and what `ambient` reports.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, eventually};
use e2e::harness::ingress::{Ingress, ServerCertificate};
use serde_json::{Value, json};

use super::ambient_cli::CliRunner;
use super::lab::lab;

const NAMESPACES: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: edge}
---
apiVersion: v1
kind: Namespace
metadata: {name: edge-other}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: stranger, namespace: edge}
";

/// No ReferenceGrant permits the reference to `foreign`. The second Gateway needs no pod, so it is deployed manually.
const GATEWAYS: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: first, namespace: edge}
spec:
  gatewayClassName: istio
  listeners:
  - {name: own, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: first}]}}
  - {name: foreign, port: 444, protocol: HTTPS, tls: {certificateRefs: [{name: foreign, namespace: edge-other}]}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: second, namespace: edge}
spec:
  gatewayClassName: istio
  addresses: [{type: Hostname, value: second.edge.svc.cluster.local}]
  listeners: [{name: own, port: 443, protocol: HTTPS, tls: {certificateRefs: [{name: second}]}}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: first, namespace: edge}
spec:
  parentRefs: [{name: first}]
  rules: [{filters: [{type: RequestRedirect, requestRedirect: {hostname: elsewhere.example}}]}]
";

#[test]
fn a_key_reaches_only_the_gateway_that_references_it() -> Result<()> {
    let (lab, _up) = lab();
    let cli = CliRunner::new(lab)?;
    let certificate = ServerCertificate::generate(lab, "edge.example.com", "edge.crt")?;
    let secrets = [
        ("edge", "first"),
        ("edge", "second"),
        ("edge", "unused"),
        ("edge-other", "foreign"),
    ];
    let secrets = secrets.map(|(namespace, name)| certificate.secret(namespace, name));
    lab.apply(&[NAMESPACES, &secrets.join("\n---\n"), GATEWAYS].join("\n---\n"))?;
    let ingress = Ingress::wait(lab, "edge", "first")?;
    eventually("the gateway has its key", HANG_TIMEOUT, || {
        let report = ingress.get_tls(&certificate, 443, "/", &[])?;
        ensure!(report.header("location").is_some(), "{report:?}");
        Ok(())
    })?;

    // The control plane has both keys before the gateway's are checked.
    let read = eventually("the Secrets are read", HANG_TIMEOUT, || {
        let read = secret_requests(lab)?;
        ensure!(read.contains("get edge/second"), "{read:?}");
        Ok(read)
    })?;
    let is_ca = |request: &&str| {
        matches!(
            request.split_once(" istio-system/"),
            Some((_, "cacerts" | "istio-ca-secret" | "istiod-lite-delayed-ca"))
        )
    };
    let others: Vec<_> = read
        .iter()
        .map(String::as_str)
        .filter(|request| !is_ca(request))
        .collect();
    assert_eq!(others, ["get edge/first", "get edge/second"]);
    assert_eq!(certificates(lab, &ingress.pod)?, ["edge/first"]);

    // A copy of the gateway's pod, with its label but another service account.
    let template = "-n edge get deployment first-istio -o jsonpath={.spec.template}";
    let mut pod: Value = serde_json::from_str(&cli.kubectl(template)?)?;
    (pod["apiVersion"], pod["kind"]) = (json!("v1"), json!("Pod"));
    pod["metadata"] =
        json!({"name": "copy", "namespace": "edge", "labels": pod["metadata"]["labels"]});
    for key in ["serviceAccount", "serviceAccountName"] {
        pod["spec"][key] = json!("stranger");
    }
    lab.apply(&pod.to_string())?;
    eventually("the copy runs", HANG_TIMEOUT, || lab.log("edge/copy"))?;
    lab.wait_for_log(
        "edge/copy",
        &["does not run as its Gateway's service account"],
    )?;
    let keys = eventually("the copy's config dump", HANG_TIMEOUT, || {
        certificates(lab, "edge/copy")
    })?;
    ensure!(keys.is_empty(), "{keys:?}");
    lab.delete("pod", "edge/copy")?;

    check_cli(&cli, &ingress)?;
    ["edge", "edge-other"]
        .into_iter()
        .try_for_each(|namespace| {
            cli.kubectl(&format!("delete namespace {namespace} --wait=false"))
                .map(drop)
        })
}

/// `ambient` takes a gateway neither for a waypoint nor for a client outside the mesh.
fn check_cli(cli: &CliRunner<'_>, ingress: &Ingress) -> Result<()> {
    let waypoints = cli.json("waypoint list -n edge", 0)?;
    ensure!(!waypoints.to_string().contains("first"), "{waypoints}");
    let error = cli.stderr(&format!("explain {} web.shop:80", ingress.pod))?;
    ensure!(error.contains("is an ingress gateway"), "{error}");
    Ok(())
}

/// The Secrets whose keys a gateway's pod has.
fn certificates(lab: &Lab, pod: &str) -> Result<Vec<String>> {
    let report = lab.traffic(pod, &["get", "127.0.0.1:15000", "/config_dump"])?;
    let dump = report
        .response
        .with_context(|| report.outcome.to_string())?;
    ensure!(!dump.contains("PRIVATE KEY"), "the config dump shows a key");
    let dump: Value = serde_json::from_str(&dump)?;
    let certificates = dump["gateway"]["certificates"].as_object();
    Ok(certificates
        .context("no certificates")?
        .keys()
        .cloned()
        .collect())
}

/// The control plane's requests for Secrets in the API server's audit log, as `VERB NAMESPACE/NAME`.
fn secret_requests(lab: &Lab) -> Result<BTreeSet<String>> {
    let log = std::fs::read_to_string(lab.state().kubernetes().join("audit.log"))?;
    // The last line may be half written.
    let events = log
        .lines()
        .filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let requests = events.filter_map(|event| {
        let object = &event["objectRef"];
        let is_control_plane =
            event["user"]["username"] == "system:serviceaccount:istio-system:istiod";
        let [verb, namespace, name] = [&event["verb"], &object["namespace"], &object["name"]]
            .map(|value| value.as_str().unwrap_or_default());
        (is_control_plane && object["resource"] == "secrets")
            .then(|| format!("{verb} {namespace}/{name}"))
    });
    Ok(requests.collect())
}
