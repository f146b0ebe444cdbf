// SPDX-License-Identifier: Apache-2.0
//! Changes to objects are pushed incrementally over xDS, also with invalid objects or a slow API server.

use std::time::Duration;

use anyhow::Result;
use serde_json::json;

use super::fixture::{Fixture, deny, pod, policy, workload};

#[tokio::test]
async fn applied_objects_are_pushed_and_deleted_objects_are_removed() -> Result<()> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
    });
    let fixture = Fixture::with(&[pod("web", "10.1.0.1"), service]).await?;
    let (mut client, resources) = fixture.addresses().await?;
    assert!(resources.contains_key(&workload("web")), "{resources:?}");
    let host = "shop/web.shop.svc.cluster.local";
    assert!(resources.contains_key(host), "{resources:?}");

    fixture.cluster.put(&pod("api", "10.1.0.2")).await?;
    let api = workload("api");
    while !(client.next_addresses().await?.resources.iter()).any(|pushed| pushed.name == api) {}

    fixture.cluster.delete(&pod("web", "10.1.0.1")).await?;
    let web = workload("web");
    while !(client.next_addresses().await?.removed_resources).contains(&web) {}
    Ok(())
}

#[tokio::test]
async fn a_malformed_object_is_reported_and_blocks_no_other() -> Result<()> {
    let future = policy("future", &json!({"of": "another shape"}));
    let fixture = Fixture::with(&[future, policy("deny", &deny(&["80"]))]).await?;
    let reports = |name: &str, expected: bool| {
        let prefix = format!("AuthorizationPolicy shop/{name}: spec.rules");
        move |page: &serde_json::Value| page["source"].to_string().contains(&prefix) == expected
    };
    fixture.wait_served("shop/deny", true).await?;
    fixture
        .wait_for_page("/debug/problems", reports("future", true))
        .await?;

    // Without an earlier valid version, the policy denies everything in its namespace.
    let denies_namespace = |dump: &serde_json::Value| {
        let dump = dump.to_string();
        dump.contains("DENY") && dump.contains("NAMESPACE")
    };
    fixture
        .wait_for_page("/debug/config_dump?name=shop/future", denies_namespace)
        .await?;

    // The last valid version stays active.
    let deny_all = policy("deny", &deny(&["80"]));
    fixture
        .cluster
        .merge(&deny_all, &json!({"spec": {"rules": 7}}))
        .await?;
    fixture
        .wait_for_page("/debug/problems", reports("deny", true))
        .await?;
    fixture.cluster.put(&pod("web", "10.1.0.1")).await?;
    fixture.wait_served(&workload("web"), true).await?;
    fixture.wait_served("shop/deny", true).await?;
    fixture
        .cluster
        .put(&policy("other", &deny(&["81"])))
        .await?;
    fixture.wait_served("shop/other", true).await?;

    for name in ["deny", "future"] {
        let fixed = json!({"spec": {"rules": deny(&["82"])}});
        fixture
            .cluster
            .merge(&policy(name, &json!([])), &fixed)
            .await?;
        fixture
            .wait_for_page("/debug/problems", reports(name, false))
            .await?;
        fixture.wait_served(&format!("shop/{name}"), true).await?;
    }
    fixture.cluster.delete(&deny_all).await?;
    fixture.wait_served("shop/deny", false).await
}

#[tokio::test]
async fn a_slow_api_server_is_listed_and_watched_completely() -> Result<()> {
    let pods: Vec<_> = (1..=100)
        .map(|number| pod(&format!("web-{number}"), &format!("10.1.0.{number}")))
        .collect();
    let delay = Duration::from_millis(100);
    let fixture = Fixture::with_setup(&pods, |cluster| cluster.fault_proxy.slow(delay)).await?;
    let (_client, resources) = fixture.addresses().await?;
    let known = resources
        .keys()
        .filter(|name| name.contains("//Pod/shop/web-"));
    assert_eq!(known.count(), pods.len());
    fixture.cluster.delete(&pods[99]).await?;
    fixture.wait_served(&workload("web-100"), false).await?;
    fixture.cluster.put(&pod("late", "10.1.1.1")).await?;
    fixture.wait_served(&workload("late"), true).await
}
