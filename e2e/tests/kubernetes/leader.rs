// SPDX-License-Identifier: Apache-2.0
//! All control planes serve, one writes, and another takes over.

use anyhow::Result;
use e2e::kubernetes::Cluster;
use e2e::plane::ControlPlane;
use e2e::plane::client::Clients;
use nix::sys::signal::Signal;
use serde_json::{Value, json};

use super::certificates::{config, identity};
use super::conditions::condition;
use super::ground::{
    Replica, deny, eventually, holder, lease, lease_renewed, namespace, pod, policy, populated,
    replica, replica_with, seen,
};
use super::waypoints::{gateway, of};

/// Two control planes, of which the first leads.
struct Pair {
    first: ControlPlane,
    second: ControlPlane,
    cluster: Cluster,
}

impl Pair {
    async fn start(objects: &[Value]) -> Result<Self> {
        let cluster = populated(objects).await?;
        let first = replica(&cluster, Replica::A, "a").await?;
        holder(&cluster, |holder| !holder.is_empty()).await?;
        let second = replica(&cluster, Replica::B, "b").await?;
        Ok(Self {
            first,
            second,
            cluster,
        })
    }

    /// What a user has written but for its claim to lead, what it tells other replicas of its certificates, and what it asked
    /// the server to judge.
    fn writes(&self, user: &str) -> Result<Vec<String>> {
        const EVERYBODYS: [&str; 3] = ["/leases", "/tokenreviews", "/istiod-lite-authority"];
        let everybodys = |uri: &str| EVERYBODYS.iter().any(|of| uri.contains(of));
        let writes = self.cluster.writes()?.into_iter();
        let of_user = writes.filter(|write| write.user == user && !everybodys(&write.uri));
        Ok(of_user
            .map(|write| format!("{} {}", write.verb, write.uri))
            .collect())
    }

    /// Waits until the roots are in a namespace.
    async fn roots_in(&self, name: &str) -> Result<()> {
        seen(&self.cluster, &config(name), |_| true).await.map(drop)
    }
}

#[tokio::test]
async fn one_writes_and_all_serve_and_another_takes_over_from_a_leader_that_is_killed() -> Result<()>
{
    let object = policy("deny", &deny(&["80"]));
    let objects = [pod("web", "10.1.0.1"), object.clone(), gateway("waypoint")];
    let mut pair = Pair::start(&objects).await?;
    seen(&pair.cluster, &of("waypoint", "Service"), |_| true).await?;
    condition(&pair.cluster, &object, 1).await?;
    pair.roots_in("shop").await?;
    let before = holder(&pair.cluster, |_| true).await?;
    // It serves, and does no more.
    Clients::new(&pair.second)?
        .certify(&identity("default"))
        .await?;
    assert_eq!(pair.writes("replica-b")?, Vec::<String>::new());

    pair.first.signal(Signal::SIGKILL)?;
    // Instead of waiting for an hour: a follower goes by the duration in the Lease.
    let shorter = json!({"spec": {"leaseDurationSeconds": 1}});
    pair.cluster.merge(&lease(), &shorter).await?;
    let audit = json!({"spec": {"action": "AUDIT"}});
    pair.cluster.merge(&object, &audit).await?;
    pair.cluster.put(&namespace("late")).await?;
    pair.cluster.delete(&of("waypoint", "Service")).await?;
    let refused = condition(&pair.cluster, &object, 2).await?;
    assert_eq!(refused["status"], "False");
    pair.roots_in("late").await?;
    // The waypoint is the other's now: what is missing is made, and what is there is left as it is.
    seen(&pair.cluster, &of("waypoint", "Service"), |_| true).await?;
    let applied = |user: &str, kind: &str| {
        let made = format!("/{kind}/waypoint?");
        let writes = pair.writes(user)?.into_iter();
        anyhow::Ok(writes.filter(|write| write.contains(&made)).count())
    };
    assert_eq!(applied("replica-a", "deployments")?, 1);
    assert_eq!(applied("replica-b", "deployments")?, 0);
    assert_eq!(applied("replica-b", "services")?, 1);
    let after = holder(&pair.cluster, |_| true).await?;
    assert_ne!(after, before);
    assert!(!pair.writes("replica-b")?.is_empty());

    // One that ends in good order gives the Lease back, which would otherwise be its own for an hour.
    pair.first = replica(&pair.cluster, Replica::A, "a").await?;
    assert_eq!(
        pair.cluster.get(&lease()).await?["spec"]["leaseDurationSeconds"],
        3600
    );
    pair.second.signal(Signal::SIGTERM)?;
    holder(&pair.cluster, |now| now != after && !now.is_empty()).await?;
    Ok(())
}

#[tokio::test]
async fn a_leader_that_slept_past_its_lease_writes_nothing_more() -> Result<()> {
    let object = policy("deny", &deny(&["80"]));
    let cluster = populated(std::slice::from_ref(&object)).await?;
    let short = [("LEASE_DURATION", "3s"), ("LEASE_RENEW_DEADLINE", "2500ms")];
    let first = replica_with(&cluster, Replica::A, "a", &short).await?;
    condition(&cluster, &object, 1).await?;
    for name in ["default", "istio-system", "kube-system", "shop"] {
        seen(&cluster, &config(name), |_| true).await?;
    }
    let before = holder(&cluster, |_| true).await?;

    first.signal(Signal::SIGSTOP)?;
    // Not earlier, or it would take over whenever the machine stalls the first.
    let second = replica(&cluster, Replica::B, "b").await?;
    let mut pair = Pair {
        first,
        second,
        cluster,
    };
    // It has to wake up to work that it has not done, and that waits in its sockets.
    let audit = json!({"spec": {"action": "AUDIT"}});
    pair.cluster.merge(&object, &audit).await?;
    pair.cluster.put(&namespace("late")).await?;
    holder(&pair.cluster, |holder| holder != before).await?;
    condition(&pair.cluster, &object, 2).await?;
    pair.roots_in("late").await?;
    // And to some that nobody has done yet.
    pair.cluster
        .merge(&object, &json!({"spec": {"action": "DENY"}}))
        .await?;
    let written = pair.writes("replica-a")?;
    pair.first.signal(Signal::SIGCONT)?;
    condition(&pair.cluster, &object, 3).await?;
    for (round, generation) in [(1, 4), (2, 5)] {
        let ports = deny(&[&round.to_string()]);
        pair.cluster
            .merge(&object, &json!({"spec": {"rules": ports}}))
            .await?;
        condition(&pair.cluster, &object, generation).await?;
        pair.cluster
            .put(&namespace(&format!("later-{round}")))
            .await?;
        pair.roots_in(&format!("later-{round}")).await?;
        // It hears of all that as well.
        let name = format!("later-{round}");
        pair.cluster.put(&policy(&name, &ports)).await?;
        let page = format!("/debug/config_dump?name=shop/{name}");
        eventually(&pair.first, &page, |dump| dump.to_string().contains(&name)).await?;
    }
    lease_renewed(&pair.cluster).await?;
    pair.first.terminate().await?;
    assert_eq!(pair.writes("replica-a")?, written);
    Ok(())
}
