// SPDX-License-Identifier: Apache-2.0
//! `deploy/chart` against a real API server: the install matches `deploy/base`, upgrades apply values, and uninstalling
//! keeps the CRDs, the policies and the CA's namespace.

use anyhow::{Context as _, Result, ensure};
use e2e::harness::clients::Client::Helm;
use e2e::kubernetes::{Cluster, DeleteMode};
use e2e::manifests::deploy;
use serde_json::{Value, json};

use super::fixture::{namespace, policy};

const CHART: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../deploy/chart");

/// Runs Helm against the cluster and returns its output.
fn helm(cluster: &Cluster, arguments: &[&str]) -> Result<String> {
    let kubeconfig = cluster.kubeconfig();
    let kubeconfig = kubeconfig.to_str().context("the path is not UTF-8")?;
    let target = ["--namespace", "istio-system", "--kubeconfig", kubeconfig];
    // Helm blocks this thread, which may also be running the cluster's fault proxy.
    tokio::task::block_in_place(|| Helm.run(cluster.dir(), &[arguments, &target].concat()))
}

async fn replicas(cluster: &Cluster) -> Result<Value> {
    let istiod = json!({
        "apiVersion": "apps/v1", "kind": "Deployment",
        "metadata": {"namespace": "istio-system", "name": "istiod"},
    });
    Ok(cluster.get(&istiod).await?["spec"]["replicas"].take())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_chart_is_installed_upgraded_and_removed_and_policies_outlive_it() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    let objects = deploy::objects()?;
    let (kept, others): (Vec<&Value>, Vec<&Value>) = objects.iter().partition(|object| {
        ["Namespace", "CustomResourceDefinition"]
            .iter()
            .any(|kind| object["kind"] == *kind)
    });
    cluster.put(&objects[0]).await?;

    helm(&cluster, &["install", "culvert", CHART])?;
    for object in &objects {
        cluster.get(object).await?;
    }
    ensure!(replicas(&cluster).await? == 2);
    // The install equals the base: switching to kustomize changes only the field managers.
    for object in &others {
        cluster.dry_run(object).await?;
    }

    let upgrade = [
        "upgrade",
        "culvert",
        CHART,
        "--set=istiod.replicas=3,revision=next,trustDomain=corp.example,clusterId=east,logLevel=debug",
        "--set=image.registry=r.example,cni.binDir=/bin,ztunnel.gracePeriodSeconds=300",
        "--set=meshConfig.trustDomainAliases[0]=old",
    ];
    helm(&cluster, &upgrade)?;
    ensure!(replicas(&cluster).await? == 3);
    let mesh = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "istio-system", "name": "istio"},
    });
    let settings = cluster.get(&mesh).await?["data"]["mesh"].take();
    assert_eq!(settings, "trustDomainAliases:\n- old\n");
    // The documented upgrade command keeps the earlier values.
    let reuse = ["upgrade", "culvert", CHART, "--reset-then-reuse-values"];
    helm(&cluster, &reuse)?;
    ensure!(replicas(&cluster).await? == 3);
    helm(&cluster, &["rollback", "culvert", "1"])?;
    ensure!(replicas(&cluster).await? == 2);
    ensure!(
        cluster.get(&mesh).await.is_err(),
        "the rollback kept the ConfigMap"
    );

    cluster.put(&namespace("shop")).await?;
    let policy = policy("nobody", &json!([{}]));
    cluster.put(&policy).await?;
    helm(&cluster, &["uninstall", "culvert"])?;
    for object in &others {
        let result = cluster.get(object).await;
        let error = format!("{:#}", result.err().context("the object still exists")?);
        ensure!(error.contains("not found"), "{error}");
    }
    for object in kept.iter().chain([&&policy]) {
        cluster.get(object).await?;
    }
    // A reinstall adopts the chart's own CRDs.
    helm(&cluster, &["install", "culvert", CHART])?;
    ensure!(replicas(&cluster).await? == 2);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn crds_of_another_owner_are_not_adopted() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    let objects = deploy::objects()?;
    cluster.put(&objects[0]).await?;
    let foreign = objects
        .iter()
        .find(|object| object["kind"] == "CustomResourceDefinition");
    let mut foreign = foreign.context("no CRD")?.clone();
    foreign["metadata"]["labels"] = json!({"whose": "istio"});
    cluster.put(&foreign).await?;

    let error = helm(&cluster, &["install", "culvert", CHART]);
    let error = format!("{:#}", error.err().context("Helm adopted the CRD")?);
    let name = foreign["metadata"]["name"].as_str().context("no name")?;
    ensure!(
        error.contains(name) && error.contains("invalid ownership metadata"),
        "{error}"
    );
    helm(&cluster, &["install", "culvert", CHART, "--set=crds=false"])?;
    ensure!(replicas(&cluster).await? == 2);
    let current = cluster.get(&foreign).await?;
    assert_eq!(current["metadata"]["labels"], json!({"whose": "istio"}));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_plain_install_over_istio_is_rejected_and_keeps_its_names_on_upgrade() -> Result<()> {
    let cluster = Cluster::pooled().await?;
    let objects = deploy::objects()?;
    cluster.put(&objects[0]).await?;
    let istiod = objects.iter().find(|object| object["kind"] == "Deployment");
    let mut istiod = istiod.context("no Deployment")?.clone();
    istiod["spec"]["selector"] = json!({"matchLabels": {"istio": "pilot"}});
    cluster.put(&istiod).await?;
    let install = ["install", "culvert", CHART, "--set=crds=false"];
    let error = format!(
        "{:#}",
        helm(&cluster, &install)
            .err()
            .context("the install succeeded")?
    );
    ensure!(error.contains("Istio is installed"), "{error}");

    cluster
        .request_delete(&istiod, DeleteMode::Graceful)
        .await?;
    helm(&cluster, &install)?;
    helm(
        &cluster,
        &[
            "upgrade",
            "culvert",
            CHART,
            "--reuse-values",
            "--set=revision=culvert,istiod.replicas=3",
        ],
    )?;
    ensure!(replicas(&cluster).await? == 3);
    Ok(())
}
