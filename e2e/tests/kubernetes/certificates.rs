// SPDX-License-Identifier: Apache-2.0
//! Certificate issuance with service account tokens that the API server issues and reviews, and root certificate
//! distribution.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::control_plane::client::ClientFactory;
use e2e::control_plane::conformance;
use e2e::control_plane::conformance::CaUnderTest;
use e2e::handle::HANG_TIMEOUT;
use e2e::kubernetes::tokens::AUDIENCE;
use e2e::output::OutputFormat;
use serde_json::{Value, json};
use spiffe::SpiffeId;

use super::fixture::{Fixture, account, namespace, pod, running_pod, workload, ztunnel};

pub(crate) fn identity(account: &str) -> SpiffeId {
    let text = format!("spiffe://cluster.local/ns/shop/sa/{account}");
    text.parse().expect("an identity")
}

#[tokio::test]
async fn a_node_proxy_gets_certificates_only_for_accounts_on_its_node() -> Result<()> {
    let local = running_pod("shop", "here", "here", "node-a", "10.1.0.1");
    let remote = running_pod("shop", "there", "there", "node-b", "10.1.0.2");
    let fixture = Fixture::with(&[local.clone(), remote]).await?;
    let node = ClientFactory::new(&fixture.plane)?;
    let chain = node.request_certificate(&identity("here")).await?;
    assert!(chain[0].contains("BEGIN CERTIFICATE"), "{chain:?}");
    for other in ["there", "nobody"] {
        let error = node
            .request_certificate(&identity(other))
            .await
            .expect_err(other);
        assert!(
            format!("{error:#}").contains("authentication failure"),
            "{error:#}"
        );
    }

    fixture.cluster.delete(&local).await?;
    fixture.wait_served(&workload("here"), false).await?;
    assert!(node.request_certificate(&identity("here")).await.is_err());
    Ok(())
}

#[tokio::test]
async fn only_tokens_of_live_pods_with_the_mesh_audience_are_accepted() -> Result<()> {
    let objects = [account("shop", "default"), pod("web", "10.1.0.1")];
    let fixture = Fixture::with(&objects).await?;
    let other = fixture.cluster.token(&ztunnel(), "somebody-else").await?;
    let wrong_audience = ClientFactory::with_token(&fixture.plane, &other)?;
    assert!(
        wrong_audience
            .request_certificate(&identity("default"))
            .await
            .is_err()
    );
    fixture
        .wait_for_log("the API server does not accept it")
        .await?;

    // Only a node proxy's account may request certificates on behalf of other identities.
    let pod_token = fixture.cluster.token(&objects[1], AUDIENCE).await?;
    let pod = ClientFactory::with_token(&fixture.plane, &pod_token)?;
    assert!(pod.request_certificate(&identity("default")).await.is_err());

    let node = ClientFactory::new(&fixture.plane)?;
    node.request_certificate(&identity("default")).await?;
    fixture.cluster.delete(&ztunnel()).await?;
    fixture
        .wait_served("Kubernetes//Pod/istio-system/ztunnel-a", false)
        .await?;
    assert!(
        node.request_certificate(&identity("default"))
            .await
            .is_err()
    );
    Ok(())
}

#[tokio::test]
async fn clients_get_a_retryable_error_while_token_review_is_unavailable() -> Result<()> {
    let mut fixture = Fixture::with(&[pod("web", "10.1.0.1")]).await?;
    fixture.cluster.kill()?;
    let node = ClientFactory::new(&fixture.plane)?;
    let error = node
        .request_certificate(&identity("default"))
        .await
        .expect_err("no server");
    assert!(
        format!("{error:#}").contains("tokens can't be reviewed now"),
        "{error:#}"
    );
    fixture.cluster.restart().await?;
    node.request_certificate(&identity("default")).await?;
    Ok(())
}

#[tokio::test]
async fn roots_are_published_to_every_namespace_and_restored() -> Result<()> {
    let fixture = Fixture::with(&[namespace("kube-public")]).await?;
    let roots = std::fs::read_to_string(fixture.plane.roots())?;
    for namespace in ["shop", "istio-system", "kube-system"] {
        wait_for_roots(&fixture, namespace, &roots).await?;
    }
    let edited = roots_config_map("shop");
    fixture
        .cluster
        .merge(&edited, &json!({"data": {"root-cert.pem": "another"}}))
        .await?;
    wait_for_roots(&fixture, "shop", &roots).await?;
    fixture.cluster.delete(&edited).await?;
    wait_for_roots(&fixture, "shop", &roots).await?;
    fixture.cluster.put(&namespace("late")).await?;
    wait_for_roots(&fixture, "late", &roots).await?;
    assert!(
        fixture
            .cluster
            .get(&roots_config_map("kube-public"))
            .await
            .is_err()
    );
    Ok(())
}

#[tokio::test]
async fn the_ca_passes_the_conformance_suite() -> Result<()> {
    let fixture = Fixture::with(&[]).await?;
    let args = CaUnderTest {
        kubeconfig: fixture.cluster.dir().join("admin.json"),
        address: fixture.plane.address().to_string(),
        roots: fixture.plane.roots(),
        cluster_id: "Kubernetes".to_owned(),
        trust_domain: "cluster.local".parse()?,
        audience: AUDIENCE.to_owned(),
        proxy: ("istio-system".to_owned(), "ztunnel".to_owned()),
        patience: HANG_TIMEOUT,
        case: Vec::new(),
        output: OutputFormat::Table,
    };
    let report = conformance::check(&args).await?;
    assert!(
        report.conforms(),
        "{}\nlog: {}",
        report.table(),
        fixture.log()
    );
    // An account that is not a node proxy fails the proxy's cases. `own-node` runs until its timeout, so that is short.
    let non_proxy = |case: &str, timeout| CaUnderTest {
        proxy: ("shop".to_owned(), "default".to_owned()),
        patience: timeout,
        case: vec![case.to_owned()],
        ..args.clone()
    };
    fixture.cluster.put(&account("shop", "default")).await?;
    let failed = conformance::check(&non_proxy("own-node", Duration::from_secs(2))).await?;
    assert!(
        matches!(&failed.cases[..], [case] if case.failure.is_some()),
        "{}",
        failed.table()
    );
    let passed = conformance::check(&non_proxy("no-token", HANG_TIMEOUT)).await?;
    assert!(
        matches!(&passed.cases[..], [case] if case.failure.is_none()),
        "{}",
        passed.table()
    );
    Ok(())
}

pub(crate) fn roots_config_map(namespace: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": namespace, "name": "istio-ca-root-cert"},
    })
}

/// Waits until a namespace's root certificate ConfigMap contains `roots`.
async fn wait_for_roots(fixture: &Fixture, namespace: &str, roots: &str) -> Result<()> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let found = fixture.cluster.get(&roots_config_map(namespace)).await;
        if found
            .as_ref()
            .is_ok_and(|found| found["data"]["root-cert.pem"] == roots)
        {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "{namespace} has {found:?}; log: {}",
            fixture.log()
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}
