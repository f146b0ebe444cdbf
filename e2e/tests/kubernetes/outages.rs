// SPDX-License-Identifier: Apache-2.0
//! API server outages, expired watches after compaction, and jumps of the control plane's clock.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use e2e::handle::HANG_TIMEOUT;

use super::conditions::wait_for_condition;
use super::fixture::{
    Fixture, Replica, cluster_with, deny, pod, policy, replica_with, wait_for_leader,
    wait_for_renewal, workload,
};
use crate::lifetimes::clock;

#[tokio::test]
async fn an_api_server_outage_removes_no_resources() -> Result<()> {
    let objects = [pod("web", "10.1.0.1"), policy("deny", &deny(&["80"]))];
    let mut fixture = Fixture::with(&objects).await?;
    fixture.wait_served("shop/deny", true).await?;
    let (mut client, resources) = fixture.addresses().await?;
    assert!(resources.contains_key(&workload("web")), "{resources:?}");
    fixture.cluster.kill()?;
    let watch_failed =
        |page: &serde_json::Value| page["source"].to_string().contains("Pod: watch failed");
    fixture
        .wait_for_page("/debug/problems", watch_failed)
        .await?;
    fixture.wait_served("shop/deny", true).await?;
    fixture.wait_served(&workload("web"), true).await?;

    fixture.cluster.restart().await?;
    fixture.cluster.put(&pod("api", "10.1.0.2")).await?;
    // The xDS stream stayed open, and this is its first push since the outage.
    let pushed = client.next_addresses().await?;
    let names: Vec<_> = pushed
        .resources
        .iter()
        .map(|resource| &resource.name)
        .collect();
    assert_eq!(
        (names, pushed.removed_resources.len()),
        (vec![&workload("api")], 0)
    );
    fixture.cluster.delete(&objects[0]).await?;
    fixture.wait_served(&workload("web"), false).await?;
    fixture.wait_served("shop/deny", true).await?;
    fixture
        .wait_for_page("/debug/problems", |page| !watch_failed(page))
        .await
}

#[tokio::test]
async fn changes_missed_by_an_expired_watch_are_found_by_relisting() -> Result<()> {
    let objects = [
        pod("web", "10.1.0.1"),
        pod("old", "10.1.0.2"),
        policy("deny", &deny(&["80"])),
        policy("gone", &deny(&["81"])),
    ];
    let mut fixture = Fixture::with(&objects).await?;
    fixture.wait_served("shop/gone", true).await?;

    fixture.cluster.fault_proxy.block();
    fixture.cluster.delete(&objects[1]).await?;
    fixture.cluster.delete(&objects[3]).await?;
    fixture.cluster.put(&pod("new", "10.1.0.3")).await?;
    fixture.cluster.compact().await?;
    // The API server's watch cache outlives the compaction until the server restarts.
    fixture.cluster.kill()?;
    fixture.cluster.restart().await?;
    fixture.cluster.fault_proxy.open();

    fixture.wait_served(&workload("new"), true).await?;
    fixture.wait_served(&workload("old"), false).await?;
    fixture.wait_served("shop/gone", false).await?;
    fixture.wait_served(&workload("web"), true).await?;
    fixture.wait_served("shop/deny", true).await?;
    // Confirms that the watch really expired.
    fixture.wait_for_log("relisting").await
}

/// Seconds per day.
const DAY: i64 = 86_400;

#[tokio::test]
async fn a_clock_jump_removes_no_resources_and_keeps_the_leader() -> Result<()> {
    let object = policy("deny", &deny(&["80"]));
    let cluster = cluster_with(&[pod("web", "10.1.0.1"), object.clone()]).await?;
    let (library, file) = (clock::build()?, cluster.dir().join("clock"));
    let variables = [
        ("LD_PRELOAD", &*library.to_string_lossy()),
        ("CLOCK_OFFSET", &*file.to_string_lossy()),
    ];
    let plane = replica_with(&cluster, Replica::A, "", &variables).await?;
    let fixture = Fixture { plane, cluster };
    let cluster = &fixture.cluster;
    wait_for_condition(cluster, &object, 1).await?;
    let leader = wait_for_leader(cluster, |holder| !holder.is_empty()).await?;
    let (mut client, resources) = fixture.addresses().await?;
    assert!(resources.contains_key(&workload("web")), "{resources:?}");

    for (round, offset) in [(1, DAY), (2, -DAY)] {
        clock::set(&file, offset)?;
        let name = format!("api-{round}");
        cluster
            .put(&pod(&name, &format!("10.1.0.1{round}")))
            .await?;
        // The xDS stream stayed open, and the push contains only the new pod.
        let pushed = client.next_addresses().await?;
        let names: Vec<_> = pushed
            .resources
            .iter()
            .map(|resource| &resource.name)
            .collect();
        assert_eq!(
            (names, pushed.removed_resources.len()),
            (vec![&workload(&name)], 0)
        );
        let ports = deny(&[&round.to_string()]);
        cluster
            .merge(&object, &serde_json::json!({"spec": {"rules": ports}}))
            .await?;
        wait_for_condition(cluster, &object, round + 1).await?;
        wait_for_renewal(cluster).await?;
        assert_eq!(wait_for_leader(cluster, |_| true).await?, leader);
    }

    // Certificates issued under the wrong time are replaced, so new clients can connect.
    clock::set(&file, 0)?;
    let deadline = Instant::now() + HANG_TIMEOUT;
    let resources = loop {
        match fixture.addresses().await {
            Ok((_, resources)) => break resources,
            Err(error) => ensure!(Instant::now() < deadline, "{error:#}; {}", fixture.log()),
        }
        tokio::time::sleep(Duration::from_millis(200)).await;
    };
    for name in ["web", "api-1", "api-2"] {
        assert!(
            resources.contains_key(&workload(name)),
            "{name}: {resources:?}"
        );
    }
    Ok(())
}
