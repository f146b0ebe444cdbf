// SPDX-License-Identifier: Apache-2.0
//! Picks across clusters, and the ejection of a cluster as a whole.

use super::*;
use crate::failover::{DomainHealth, Outage};

fn cluster(name: &str) -> FailureDomain {
    FailureDomain::Cluster(name.into())
}

fn outage() -> Outage {
    Outage {
        reason: "timeout",
        error: "no response".into(),
    }
}

/// A pod named `CLUSTER-N`.
fn pod(uid: &str) -> Workload {
    let cluster = uid.split_once('-').unwrap().0;
    workload(uid, "10.0.0.1").with_template(|t| t.cluster_id = cluster.into())
}

/// The clusters that a client in `home` may be sent to.
fn clusters(health: &EndpointHealth, tried: &[&str], now: Instant) -> String {
    let pods =
        ["east", "home", "west"].map(|name| (0..3).map(move |n| pod(&format!("{name}-{n}"))));
    let (store, service) = store(service(), pods.into_iter().flatten().collect());
    let tried = tried.iter().map(|uid| Endpoint {
        workload: (*uid).into(),
        port: 8080,
    });
    let (source, tried) = (pod("home-client"), &tried.collect::<Vec<_>>());
    let eligible = eligible_endpoints(&store, &service, &source, 80, PortRule::Defined, tried);
    let ctx = PickContext { health, tried, now };
    let left = fail_over(&store, eligible.unwrap(), &source, ctx);
    let left: std::collections::BTreeSet<_> =
        left.iter().map(|(pod, _)| &*pod.cluster_id).collect();
    Vec::from_iter(left).join(" ")
}

#[test]
fn retries_change_the_cluster_and_ejected_clusters_come_last() {
    let now = Instant::now();
    let home = ["home-0", "home-1", "home-2"];
    let cases: [(&[&str], &[&str], &str); 8] = [
        (&[], &[], "east home west"),
        (&["east"], &[], "home west"),
        (&[], &["east-0"], "home"),
        (&[], &["home-0"], "east home west"),
        (&[], &["home-0", "home-1"], "east west"),
        (&[], &["east-0", "home-0", "home-1"], "west"),
        (&["east"], &home, "west"),
        (&["east", "west"], &home, "east west"),
    ];
    for (ejected, tried, expected) in cases {
        let mut health = EndpointHealth::default();
        for name in ejected {
            health.domains.record_failure(&cluster(name), outage(), now);
        }
        assert_eq!(
            clusters(&health, tried, now),
            expected,
            "{ejected:?} {tried:?}"
        );
    }
}

#[test]
fn an_ejected_cluster_is_probed_one_at_a_time_until_it_recovers() {
    let (start, east) = (Instant::now(), cluster("east"));
    let at = |seconds| start + Duration::from_secs(seconds);
    let mut health = EndpointHealth::default();
    assert!(health.domains.record_failure(&east, outage(), at(0)));
    assert!(!health.domains.record_failure(&east, outage(), at(0)));
    assert!(health.probe_view(at(0)).is_none());
    assert_eq!(
        clusters(&health.probe_view(at(1)).unwrap(), &[], at(1)),
        "east"
    );
    assert!(health.domains.start_probe(&east, at(1)));
    assert!(!health.domains.start_probe(&east, at(3)));
    health.domains.record_probe_failure(&east, at(3));
    assert!(health.domains.ejection(&east, at(3)).unwrap().is_confirmed);
    assert_eq!(clusters(&health, &[], at(60)), "home west");
    assert_eq!(
        clusters(&health, &[], at(120)),
        "east home west",
        "without traffic"
    );
    assert!(health.domains.start_probe(&east, at(4)));
    assert!(health.domains.record_success(&east, at(4)));
    assert_eq!(clusters(&health, &[], at(4)), "east home west");
    health.expire(at(5));
    assert!(health.domains.is_empty());
}

#[test]
fn the_number_of_ejected_clusters_is_bounded() {
    let (mut health, now) = (DomainHealth::default(), Instant::now());
    for index in 0..300 {
        health.record_failure(&cluster(&index.to_string()), outage(), now);
    }
    assert_eq!(health.ejected(now).count(), 256);
}

#[test]
fn capacity_and_cluster_preference_apply_to_split_horizon_workloads() {
    let gateway = GatewayAddress {
        destination: "far/10.9.0.1".to_owned().try_into().unwrap(),
        hbone_mtls_port: 15008,
    };
    let mut remote = pod("east-0").with_template(|t| {
        t.network = "far".into();
        t.network_gateway = Some(gateway.into());
    });
    remote.capacity = 4;
    let (source, endpoints) = (pod("home-client"), vec![pod("home-0"), remote]);
    let share = picks(service(), &source, endpoints.clone())["east-0"];
    assert!((750..850).contains(&share), "{share}");
    for scope in [Scope::Network, Scope::Cluster, Scope::Node] {
        let mut service = service();
        service.load_balancer.mode = Mode::Failover;
        service.load_balancer.routing_preferences = [scope].into();
        assert_eq!(
            picked(service, &source, endpoints.clone()),
            ["home-0"],
            "{scope:?}"
        );
    }
}
