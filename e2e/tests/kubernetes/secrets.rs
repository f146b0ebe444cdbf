// SPDX-License-Identifier: Apache-2.0
//! The CA is stored in Secrets, so that it is shared between replicas and survives restarts.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use e2e::control_plane::client::ClientFactory;
use e2e::harness::ca::Ca;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::certificates::identity;
use super::fixture::{
    Fixture, Replica, cluster_with, lease, pod, replica, wait_for, wait_for_page,
};

fn secret(name: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "Secret",
        "metadata": {"namespace": "istio-system", "name": name},
    })
}

/// The `cacerts` Secret of a plugged-in CA that signs as `ca`. `overrides` replaces individual keys.
fn cacerts(ca: &Ca, roots: &[&str], overrides: &[(&str, &str)]) -> Value {
    let mut parts = BTreeMap::from(ca.files(roots));
    parts.extend(
        overrides
            .iter()
            .map(|(name, text)| (*name, (*text).to_owned())),
    );
    let mut secret = secret("cacerts");
    secret["stringData"] = json!(parts);
    secret
}

#[tokio::test]
async fn concurrent_replicas_and_restarts_share_one_root() -> Result<()> {
    let cluster = cluster_with(&[pod("web", "10.1.0.1")]).await?;
    let (first, second) = tokio::try_join!(
        replica(&cluster, Replica::A, "a"),
        replica(&cluster, Replica::B, "b")
    )?;
    let roots = std::fs::read_to_string(first.roots())?;
    assert_eq!(std::fs::read_to_string(second.roots())?, roots);
    let stored = cluster.get(&secret("istio-ca-secret")).await?;
    assert_eq!(stored["type"], "istio.io/ca-root");
    assert!(
        stored["data"]["ca-key.pem"].is_string(),
        "the key that Istio reads is missing"
    );

    first.stop().await?;
    second.stop().await?;
    // A fresh state directory, so that the root can only come from the cluster.
    let third = replica(&cluster, Replica::A, "c").await?;
    assert_eq!(std::fs::read_to_string(third.roots())?, roots);
    let chain = ClientFactory::new(&third)?
        .request_certificate(&identity("default"))
        .await?;
    assert_eq!(chain.last(), Some(&roots), "it signs under that root");
    Ok(())
}

#[tokio::test]
async fn a_plugged_in_ca_is_reloaded_and_an_invalid_one_is_reported_and_ignored() -> Result<()> {
    let ca = Ca::new("plugged in")?;
    let cluster = cluster_with(&[pod("web", "10.1.0.1")]).await?;
    cluster.put(&cacerts(&ca, &[&ca.root], &[])).await?;
    let plane = replica(&cluster, Replica::A, "").await?;
    let fixture = Fixture { plane, cluster };
    let node = ClientFactory::new(&fixture.plane)?;
    let intermediate = async || -> Result<String> {
        let mut chain = node.request_certificate(&identity("default")).await?;
        ensure!(chain.len() == 3, "{chain:?}");
        Ok(chain.swap_remove(1))
    };
    let before = intermediate().await?;
    assert_eq!(
        fixture.ca_status().await?["place"],
        "Secret istio-system/cacerts"
    );
    assert!(
        fixture
            .cluster
            .get(&secret("istio-ca-secret"))
            .await
            .is_err()
    );

    for (invalid, message) in [
        (
            ("ca-key.pem", "no key"),
            "the CA's Secret istio-system/cacerts, key ca-key.pem: not a private key in PEM",
        ),
        (
            ("cert-chain.pem", ""),
            "the CA in Secret istio-system/cacerts is incomplete: cert-chain.pem is missing",
        ),
    ] {
        let bad = cacerts(&ca, &[&ca.root], &[invalid]);
        fixture.cluster.put(&bad).await?;
        fixture
            .wait_for_page("/debug/ca", |ca| {
                ca["problem"]
                    .as_str()
                    .is_some_and(|problem| problem.contains(message))
            })
            .await?;
        assert_eq!(intermediate().await?, before);
    }
    fixture
        .wait_for_log("key ca-key.pem: not a private key")
        .await?;

    // A new intermediate under the same root takes effect without a restart.
    let next = ca.with_lifetime(Duration::from_secs(24 * 60 * 60))?;
    fixture
        .cluster
        .put(&cacerts(&next, &[&next.root], &[]))
        .await?;
    fixture
        .wait_for_page("/debug/ca", |ca| ca["problem"].is_null())
        .await?;
    let after = intermediate().await?;
    assert_ne!(after, before);

    // If the Secret is deleted, the active CA keeps signing.
    fixture.cluster.delete(&secret("cacerts")).await?;
    fixture
        .wait_for_page("/debug/ca", |ca| {
            ca["problem"]
                .as_str()
                .is_some_and(|problem| problem.contains("are gone"))
        })
        .await?;
    assert_eq!(intermediate().await.context("the CA still signs")?, after);
    Ok(())
}

#[tokio::test]
async fn root_rotation_waits_for_clients_of_other_replicas() -> Result<()> {
    let (old, new) = (Ca::new("old")?, Ca::new("new")?);
    let cluster = cluster_with(&[pod("web", "10.1.0.1")]).await?;
    cluster.put(&cacerts(&old, &[&old.root], &[])).await?;
    let (first, second) = tokio::try_join!(
        replica(&cluster, Replica::A, "a"),
        replica(&cluster, Replica::B, "b")
    )?;
    // The second replica issues no certificates itself.
    let clients = ClientFactory::new(&first)?;
    clients.request_certificate(&identity("default")).await?;
    let issued_elsewhere = |page: &Value| {
        let replicas = page["replicas"].as_object().into_iter().flatten();
        replicas
            .filter_map(|(_, count)| count.as_u64())
            .sum::<u64>()
    };
    wait_for_page(&second, "/debug/ca", |page| issued_elsewhere(page) == 1).await?;

    // A new root is distributed at once, but no replica signs under it until the first replica's client has it.
    let both = [&*old.root, &*new.root];
    cluster.put(&cacerts(&old, &both, &[])).await?;
    let roots = |page: &Value| page["roots"].as_array().map_or(0, Vec::len);
    for plane in [&first, &second] {
        wait_for_page(plane, "/debug/ca", |page| roots(page) == 2).await?;
    }
    cluster.put(&cacerts(&new, &both, &[])).await?;
    let waits_for = |page: &Value, step: &str| {
        let pending = page["waits"].to_string();
        pending.contains(step) && pending.contains("1 certified by replica istiod-lite.")
    };
    wait_for_page(&second, "/debug/ca", |page| {
        waits_for(page, "signing under")
    })
    .await?;
    clients.request_certificate(&identity("default")).await?;
    for plane in [&first, &second] {
        wait_for_page(plane, "/debug/ca", |page| {
            let signer = page["signer"]["subject"].to_string();
            page["waits"] == json!([]) && signer.contains("new")
        })
        .await?;
    }

    // The client's earlier certificate still chains to the old root, even after the replica that issued it is gone.
    first.signal(Signal::SIGKILL)?;
    cluster.put(&cacerts(&new, &[&new.root], &[])).await?;
    wait_for_page(&second, "/debug/ca", |page| waits_for(page, "dropping")).await?;
    assert_eq!(roots(&second.admin_page("/debug/ca").await?), 2);
    // An administrator unblocks the rotation by deleting the dead replica's entry.
    let config_map = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "istio-system", "name": "istiod-lite-authority"},
    });
    let entries = cluster.get(&config_map).await?["data"].take();
    let entries = entries.as_object().context("no entries")?.iter();
    let issuers = entries.filter(|(_, text)| !text.to_string().contains("certificates\\\":[]"));
    let removals: serde_json::Map<_, _> = issuers
        .map(|(name, _)| (name.clone(), Value::Null))
        .collect();
    assert_eq!(
        removals.len(),
        1,
        "only the first replica has issued certificates"
    );
    cluster
        .merge(&config_map, &json!({ "data": removals }))
        .await?;
    wait_for_page(&second, "/debug/ca", |page| roots(page) == 1).await
}

#[tokio::test]
async fn a_delayed_step_of_a_root_rotation_waits_across_a_restart() -> Result<()> {
    let (old, new) = (Ca::new("old")?, Ca::new("new")?);
    let cluster = cluster_with(&[pod("web", "10.1.0.1")]).await?;
    cluster.put(&cacerts(&old, &[&old.root], &[])).await?;
    let first = replica(&cluster, Replica::A, "a").await?;
    let clients = ClientFactory::new(&first)?;
    clients.request_certificate(&identity("default")).await?;

    // The client does not have the new root yet.
    cluster
        .put(&cacerts(&new, &[&old.root, &new.root], &[]))
        .await?;
    let delayed = secret("istiod-lite-delayed-ca");
    wait_for(&cluster, &delayed, |stored| stored["data"].is_object()).await?;
    first.stop().await?;

    let second = replica(&cluster, Replica::A, "b").await?;
    let signs_as = |page: &Value, name: &str| page["signer"]["subject"].to_string().contains(name);
    wait_for_page(&second, "/debug/ca", |page| {
        assert!(signs_as(page, "old"), "{page}");
        page["waits"].to_string().contains("1 certified by replica")
    })
    .await?;

    // An administrator declares the first replica's certificates unused.
    let records = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "istio-system", "name": "istiod-lite-authority"},
    });
    cluster.delete(&records).await?;
    wait_for_page(&second, "/debug/ca", |page| signs_as(page, "new")).await?;
    let removed = async {
        while cluster.get(&delayed).await.is_ok() {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    let removed = tokio::time::timeout(e2e::handle::HANG_TIMEOUT, removed).await;
    removed.context("the earlier CA's key is still stored")
}

fn revocation_lists(namespace: &str) -> Value {
    json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": namespace, "name": "istio-ca-crl"},
    })
}

#[tokio::test]
async fn the_last_valid_revocation_list_is_distributed() -> Result<()> {
    let cluster = cluster_with(&[pod("web", "10.1.0.1")]).await?;
    let plane = replica(&cluster, Replica::A, "a").await?;
    let store = async |list: &str| {
        let patch = json!({"stringData": {"ca-crl.pem": list}});
        cluster.merge(&secret("istio-ca-secret"), &patch).await
    };
    let wait_for_list = async |namespace: &str, list: &str| {
        let has_list = |map: &Value| map["data"]["ca-crl.pem"] == list;
        wait_for(&cluster, &revocation_lists(namespace), has_list).await
    };

    let list = ::identity::testing::TestCa::new("root").crl(&[vec![7]]);
    store(&list).await?;
    wait_for_list("shop", &list).await?;
    wait_for_list("istio-system", &list).await?;

    // A fresh state directory, so that the list can only come from the cluster.
    store("not a list").await?;
    plane.stop().await?;
    cluster.delete(&lease()).await?;
    let plane = replica(&cluster, Replica::A, "b").await?;
    let report = plane.admin_page("/debug/ca").await?;
    assert_eq!(report["revocation"]["certificates"], 1);
    assert!(report["revocation"]["problem"].is_string(), "{report}");
    cluster.delete(&revocation_lists("shop")).await?;
    wait_for_list("shop", &list).await?;

    store("").await?;
    wait_for_list("shop", "").await?;
    Ok(())
}
