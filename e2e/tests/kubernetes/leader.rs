// SPDX-License-Identifier: Apache-2.0
//! Leader election: all replicas serve, only the leader writes, and a follower takes over when the leader fails.

use anyhow::Result;
use e2e::control_plane::ControlPlane;
use e2e::control_plane::client::ClientFactory;
use e2e::kubernetes::Cluster;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::certificates::{identity, roots_config_map};
use super::conditions::wait_for_condition;
use super::fixture::{
    Replica, cluster_with, deny, lease, namespace, pod, policy, replica, replica_with, wait_for,
    wait_for_leader, wait_for_page, wait_for_renewal,
};
use super::waypoints::{gateway, generated};

/// Two control plane replicas. The first starts as the leader.
struct Pair {
    first: ControlPlane,
    second: ControlPlane,
    cluster: Cluster,
}

impl Pair {
    async fn start(objects: &[Value]) -> Result<Self> {
        let cluster = cluster_with(objects).await?;
        let first = replica(&cluster, Replica::A, "a").await?;
        wait_for_leader(&cluster, |holder| !holder.is_empty()).await?;
        let second = replica(&cluster, Replica::B, "b").await?;
        Ok(Self {
            first,
            second,
            cluster,
        })
    }

    /// Returns a user's API writes, except those that every replica makes: Leases, TokenReviews and the shared record
    /// of issued certificates.
    fn writes(&self, user: &str) -> Result<Vec<String>> {
        const COMMON_PATHS: [&str; 3] = ["/leases", "/tokenreviews", "/istiod-lite-authority"];
        let is_common = |uri: &str| COMMON_PATHS.iter().any(|path| uri.contains(path));
        let writes = self.cluster.writes()?.into_iter();
        let by_user = writes.filter(|write| write.user == user && !is_common(&write.uri));
        Ok(by_user
            .map(|write| format!("{} {}", write.verb, write.uri))
            .collect())
    }

    /// Waits until a namespace has the root certificate ConfigMap.
    async fn wait_for_roots(&self, name: &str) -> Result<()> {
        wait_for(&self.cluster, &roots_config_map(name), |_| true)
            .await
            .map(drop)
    }
}

#[tokio::test]
async fn only_the_leader_writes_and_a_follower_takes_over_when_it_is_killed() -> Result<()> {
    let object = policy("deny", &deny(&["80"]));
    let objects = [pod("web", "10.1.0.1"), object.clone(), gateway("waypoint")];
    let mut pair = Pair::start(&objects).await?;
    wait_for(&pair.cluster, &generated("waypoint", "Service"), |_| true).await?;
    wait_for_condition(&pair.cluster, &object, 1).await?;
    pair.wait_for_roots("shop").await?;
    let before = wait_for_leader(&pair.cluster, |_| true).await?;
    // The follower serves but does not write.
    ClientFactory::new(&pair.second)?
        .request_certificate(&identity("default"))
        .await?;
    assert_eq!(pair.writes("replica-b")?, Vec::<String>::new());

    pair.first.signal(Signal::SIGKILL)?;
    // Avoids waiting for an hour: a follower uses the duration stored in the Lease.
    let shorter = json!({"spec": {"leaseDurationSeconds": 1}});
    pair.cluster.merge(&lease(), &shorter).await?;
    let audit = json!({"spec": {"action": "AUDIT"}});
    pair.cluster.merge(&object, &audit).await?;
    pair.cluster.put(&namespace("late")).await?;
    pair.cluster
        .delete(&generated("waypoint", "Service"))
        .await?;
    let rejected = wait_for_condition(&pair.cluster, &object, 2).await?;
    assert_eq!(rejected["status"], "False");
    pair.wait_for_roots("late").await?;
    // The new leader reconciles the waypoint: it creates missing resources and does not rewrite existing ones.
    wait_for(&pair.cluster, &generated("waypoint", "Service"), |_| true).await?;
    let applied = |user: &str, kind: &str| {
        let path = format!("/{kind}/waypoint?");
        let writes = pair.writes(user)?.into_iter();
        anyhow::Ok(writes.filter(|write| write.contains(&path)).count())
    };
    assert_eq!(applied("replica-a", "deployments")?, 1);
    assert_eq!(applied("replica-b", "deployments")?, 0);
    assert_eq!(applied("replica-b", "services")?, 1);
    let after = wait_for_leader(&pair.cluster, |_| true).await?;
    assert_ne!(after, before);
    assert!(!pair.writes("replica-b")?.is_empty());

    // A graceful shutdown releases the Lease, which would otherwise stay held for an hour.
    pair.first = replica(&pair.cluster, Replica::A, "a").await?;
    assert_eq!(
        pair.cluster.get(&lease()).await?["spec"]["leaseDurationSeconds"],
        3600
    );
    pair.second.signal(Signal::SIGTERM)?;
    wait_for_leader(&pair.cluster, |holder| {
        holder != after && !holder.is_empty()
    })
    .await?;
    Ok(())
}

#[tokio::test]
async fn a_leader_paused_past_its_lease_stops_writing() -> Result<()> {
    let object = policy("deny", &deny(&["80"]));
    let cluster = cluster_with(std::slice::from_ref(&object)).await?;
    let short = [("LEASE_DURATION", "3s"), ("LEASE_RENEW_DEADLINE", "2500ms")];
    let first = replica_with(&cluster, Replica::A, "a", &short).await?;
    wait_for_condition(&cluster, &object, 1).await?;
    for name in ["default", "istio-system", "kube-system", "shop"] {
        wait_for(&cluster, &roots_config_map(name), |_| true).await?;
    }
    let before = wait_for_leader(&cluster, |_| true).await?;

    first.signal(Signal::SIGSTOP)?;
    // Started only now, or it could take over whenever the machine stalls the first replica.
    let second = replica(&cluster, Replica::B, "b").await?;
    let mut pair = Pair {
        first,
        second,
        cluster,
    };
    // Queue watch events in the stopped leader's sockets, so that it resumes with pending work.
    let audit = json!({"spec": {"action": "AUDIT"}});
    pair.cluster.merge(&object, &audit).await?;
    pair.cluster.put(&namespace("late")).await?;
    wait_for_leader(&pair.cluster, |holder| holder != before).await?;
    wait_for_condition(&pair.cluster, &object, 2).await?;
    pair.wait_for_roots("late").await?;
    // Also leave it a change that the new leader may not have processed yet.
    pair.cluster
        .merge(&object, &json!({"spec": {"action": "DENY"}}))
        .await?;
    let written = pair.writes("replica-a")?;
    pair.first.signal(Signal::SIGCONT)?;
    wait_for_condition(&pair.cluster, &object, 3).await?;
    for (round, generation) in [(1, 4), (2, 5)] {
        let ports = deny(&[&round.to_string()]);
        pair.cluster
            .merge(&object, &json!({"spec": {"rules": ports}}))
            .await?;
        wait_for_condition(&pair.cluster, &object, generation).await?;
        pair.cluster
            .put(&namespace(&format!("later-{round}")))
            .await?;
        pair.wait_for_roots(&format!("later-{round}")).await?;
        // The old leader still watches and serves.
        let name = format!("later-{round}");
        pair.cluster.put(&policy(&name, &ports)).await?;
        let page = format!("/debug/config_dump?name=shop/{name}");
        wait_for_page(&pair.first, &page, |dump| dump.to_string().contains(&name)).await?;
    }
    wait_for_renewal(&pair.cluster).await?;
    pair.first.terminate().await?;
    assert_eq!(pair.writes("replica-a")?, written);
    Ok(())
}
