// SPDX-License-Identifier: Apache-2.0
//! What a third party's chart needs from the lab with an API server: Kubernetes' controllers, the in-cluster client
//! configuration, and admission webhooks.

use anyhow::{Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use e2e::handle::{HANG_TIMEOUT, Lab, eventually};

use super::lab::lab;

const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

fn kubectl(lab: &Lab, arguments: &[&str]) -> Result<String> {
    lab.run_ok(&[&["kubectl"], arguments].concat())
}

/// Applies a manifest with kubectl, which takes every kind.
fn apply(lab: &Lab, manifest: &str) -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    std::fs::write(&file, manifest)?;
    let argument = format!("--filename={}", file.path().display());
    kubectl(lab, &["apply", &argument]).map(drop)
}

#[test]
fn a_service_has_an_endpoints_object_with_its_ready_pods() -> Result<()> {
    let (lab, _up) = lab();
    let expected = lab.v4("shop/vault", 0)?.ip().to_string();

    let addresses = "--output=jsonpath={.subsets[*].addresses[*].ip}";
    eventually("the Endpoints list the pod", HANG_TIMEOUT, || {
        let listed = kubectl(
            lab,
            &["get", "--namespace=shop", "endpoints/vault", addresses],
        )?;
        ensure!(listed == expected, "they list {listed:?}");
        Ok(())
    })
}

#[test]
fn the_api_server_calls_a_webhook_behind_a_service() -> Result<()> {
    let (lab, _up) = lab();
    let issued = rcgen::generate_simple_self_signed(["webhook.admission.svc".to_owned()])?;
    let certificate = issued.cert.pem();
    let key_pair = certificate.clone() + &issued.signing_key.serialize_pem();
    let manifest = include_str!("in_cluster/webhook.yaml")
        .replace("CERTIFICATE", &BASE64.encode(certificate))
        .replace("KEY_PAIR", &BASE64.encode(key_pair));
    apply(lab, &manifest)?;

    let create = [
        "create",
        "configmap",
        "--namespace=admission",
        "--dry-run=server",
    ];
    for pod in ["meshed", "plain"] {
        lab.wait_ready(&format!("admission/{pod}"))?;
        let selector = format!("app={pod}");
        kubectl(
            lab,
            &[
                "set",
                "selector",
                "--namespace=admission",
                "service/webhook",
                &selector,
            ],
        )?;
        eventually(&format!("the pod {pod} denies"), HANG_TIMEOUT, || {
            let output = lab.run(&[&["kubectl"][..], &create, &["reviewed"]].concat())?;
            let denial = format!("denied the request: denied by {pod}");
            ensure!(output.stderr.contains(&denial), "{output:?}");
            Ok(())
        })?;
    }

    kubectl(
        lab,
        &["delete", "validatingwebhookconfiguration/in-cluster"],
    )?;
    lab.delete("namespace", "admission")
}

#[test]
fn kubectl_in_a_job_uses_the_rights_of_its_account() -> Result<()> {
    let (lab, _up) = lab();
    let program = lab.state().kubernetes().join("kubectl").canonicalize()?;
    let manifest = include_str!("in_cluster/clients.yaml");
    apply(
        lab,
        &manifest.replace("KUBECTL", &program.to_string_lossy()),
    )?;

    for job in ["meshed", "plain", "host-network"] {
        let job = format!("job/{job}");
        eventually(&format!("{job} succeeds"), HANG_TIMEOUT, || {
            let succeeded = "--output=jsonpath={.status.succeeded}";
            let count = kubectl(lab, &["get", "--namespace=clients", &job, succeeded])?;
            ensure!(count == "1", "{count:?} pods have succeeded");
            Ok(())
        })?;
        let log = kubectl(lab, &["logs", "--namespace=clients", &job])?;
        ensure!(log.trim() == "serviceaccount/reader", "{job}: {log}");
    }

    lab.delete("namespace", "clients")
}

#[test]
fn a_meshed_pod_authenticates_with_a_token_for_the_short_audience() -> Result<()> {
    let (lab, _up) = lab();
    let audience = "--audience=kubernetes.default.svc";
    let token = kubectl(
        lab,
        &["create", "token", "--namespace=shop", "vault", audience],
    )?;

    let program = lab.state().kubernetes().join("kubectl");
    let user = lab.run_ok(&[
        "exec",
        "shop/client",
        "--",
        &program.to_string_lossy(),
        "--kubeconfig=/dev/null",
        "--cache-dir=",
        "--server=https://kubernetes.default.svc",
        &format!("--certificate-authority={ACCOUNT_DIR}/ca.crt"),
        &format!("--token={}", token.trim()),
        "auth",
        "whoami",
        "--output=jsonpath={.status.userInfo.username}",
    ])?;
    ensure!(user == "system:serviceaccount:shop:vault", "{user}");
    Ok(())
}

#[test]
fn a_command_beside_a_built_in_program_can_copy_its_namespace_file_to_the_host() -> Result<()> {
    let (lab, _up) = lab();
    let dir = tempfile::tempdir()?;
    let source = format!("{ACCOUNT_DIR}/namespace");
    let target = dir.path().to_string_lossy();

    lab.run_ok(&["exec", "shop/client", "--", "cp", &source, &target])?;

    let copied = std::fs::read_to_string(dir.path().join("namespace"))?;
    ensure!(copied == "shop", "{copied}");
    Ok(())
}
