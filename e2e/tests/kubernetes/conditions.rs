// SPDX-License-Identifier: Apache-2.0
//! Status conditions that the control plane writes, and their coexistence with those of other controllers.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use cluster::status::WriteOutcome;
use cluster::{Connection, Kind, ObjectKey, StatusPatch, StatusWriter};
use e2e::handle::HANG_TIMEOUT;
use e2e::kubernetes::Cluster;
use serde_json::{Value, json};

use super::fixture::{Fixture, deny, policy, wait_for};

#[tokio::test]
async fn conditions_are_written_once_and_track_the_generation() -> Result<()> {
    let object = policy("deny", &deny(&["80"]));
    let fixture = Fixture::with(std::slice::from_ref(&object)).await?;
    let accepted = wait_for_condition(&fixture.cluster, &object, 1).await?;
    assert_eq!(accepted["status"], "True");
    assert_eq!(accepted["reason"], "Accepted");
    let version = |object: &Value| object["metadata"]["resourceVersion"].clone();
    let written = fixture.cluster.get(&object).await?;
    let managed = written["metadata"]["managedFields"].as_array();
    let mut writers = managed.into_iter().flatten();
    assert!(
        writers.any(|entry| entry["manager"] == "istiod-lite" && entry["subresource"] == "status"),
        "{written}"
    );
    // The control plane sees its own write before these later policies, and writes conditions in one loop: once the
    // second has its condition, a repeated write would have happened.
    for name in ["later-1", "later-2"] {
        let later = policy(name, &deny(&["81"]));
        fixture.cluster.put(&later).await?;
        wait_for_condition(&fixture.cluster, &later, 1).await?;
    }
    assert_eq!(
        version(&fixture.cluster.get(&object).await?),
        version(&written)
    );

    let audit = serde_json::json!({"spec": {"action": "AUDIT"}});
    fixture.cluster.merge(&object, &audit).await?;
    let rejected = wait_for_condition(&fixture.cluster, &object, 2).await?;
    assert_eq!(rejected["status"], "False");
    assert_eq!(rejected["reason"], "UnsupportedValue");
    Ok(())
}

#[tokio::test]
async fn conditions_are_removed_when_an_object_moves_to_another_revision() -> Result<()> {
    let logs = json!({
        "apiVersion": "telemetry.istio.io/v1", "kind": "Telemetry",
        "metadata": {"namespace": "shop", "name": "logs"},
        "spec": {"accessLogging": [{"providers": [{"name": "envoy"}]}]},
    });
    let jwt = json!({
        "apiVersion": "security.istio.io/v1", "kind": "RequestAuthentication",
        "metadata": {"namespace": "shop", "name": "tokens"},
        "spec": {"selector": {"matchLabels": {"app": "web"}}},
    });
    let fixture = Fixture::with(&[logs.clone(), jwt.clone()]).await?;
    for (object, status, reason) in [
        (&logs, "True", "Accepted"),
        (&jwt, "False", "UnsupportedValue"),
    ] {
        let conditions = wait_for_conditions(&fixture.cluster, object, 1).await?;
        assert_eq!(
            (&conditions[0]["status"], &conditions[0]["reason"]),
            (&json!(status), &json!(reason))
        );
        let mut updated = object.clone();
        updated["status"] = json!({"conditions": [foreign_condition()]});
        fixture.cluster.put_status(&updated).await?;
        wait_for_conditions(&fixture.cluster, object, 2).await?;
        let other_revision = json!({"metadata": {"labels": {"istio.io/rev": "next"}}});
        fixture.cluster.merge(object, &other_revision).await?;
        let conditions = wait_for_conditions(&fixture.cluster, object, 1).await?;
        assert_eq!(conditions[0]["type"], "example.com/Other");
        let no_revision = json!({"metadata": {"labels": {"istio.io/rev": null}}});
        fixture.cluster.merge(object, &no_revision).await?;
        wait_for_conditions(&fixture.cluster, object, 2).await?;
    }
    Ok(())
}

/// The policy's status tracks the ConfigMap that it references, although ConfigMaps are neither listed nor watched.
#[tokio::test]
async fn backend_tls_policy_status_tracks_its_ca_config_map() -> Result<()> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"ports": [{"name": "http", "port": 80}]},
    });
    let mut policy = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "BackendTLSPolicy",
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {
            "targetRefs": [{"group": "", "kind": "Service", "name": "web"}],
            "validation": {
                "hostname": "web.example.com",
                "caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "authority"}],
            },
        },
    });
    let fixture = Fixture::with(&[service, policy.clone()]).await?;
    let ca_bundle = |pem: &str| {
        json!({
            "apiVersion": "v1", "kind": "ConfigMap", "metadata": {"namespace": "shop", "name": "authority"},
            "data": {"ca.crt": pem},
        })
    };
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
    let mut params = rcgen::CertificateParams::default();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let pem = params.self_signed(&key)?.pem();
    let invalid = ["NoValidCACertificate", "InvalidCACertificateRef"];
    let cluster = &fixture.cluster;
    wait_for_reasons(cluster, &policy, (1, invalid)).await?;
    cluster.put(&ca_bundle(&pem)).await?;
    wait_for_reasons(cluster, &policy, (1, ["Accepted", "ResolvedRefs"])).await?;
    let foreign = json!({
        "controllerName": "example/other",
        "ancestorRef": {"group": "gateway.networking.k8s.io", "kind": "Gateway", "name": "edge"},
        "conditions": [{
            "type": "Accepted", "status": "True", "reason": "Accepted", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }],
    });
    let mut status = cluster.get(&policy).await?["status"].clone();
    status["ancestors"]
        .as_array_mut()
        .context("not a list")?
        .push(foreign.clone());
    cluster
        .merge_status(&policy, &json!({"status": status}))
        .await?;
    policy["spec"]["validation"]["hostname"] = "other.example.com".into();
    cluster.put(&policy).await?;
    wait_for_reasons(cluster, &policy, (2, ["Accepted", "ResolvedRefs"])).await?;
    cluster.put(&ca_bundle("")).await?;
    wait_for_reasons(cluster, &policy, (2, invalid)).await?;
    cluster.put(&ca_bundle(&pem)).await?;
    wait_for_reasons(cluster, &policy, (2, ["Accepted", "ResolvedRefs"])).await?;
    cluster.delete(&ca_bundle("")).await?;
    wait_for_reasons(cluster, &policy, (2, invalid)).await?;
    let current = cluster.get(&policy).await?;
    let all = current["status"]["ancestors"]
        .as_array()
        .context("not a list")?;
    ensure!(
        all.contains(&foreign),
        "the other controller's entry was lost: {current}"
    );
    Ok(())
}

/// Waits until our `Accepted` and `ResolvedRefs` conditions have the expected generation and reasons.
async fn wait_for_reasons(
    cluster: &Cluster,
    policy: &Value,
    expected: (i64, [&str; 2]),
) -> Result<()> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let current = cluster.get(policy).await?;
        let all = current["status"]["ancestors"].as_array().cloned();
        let mut all = all.into_iter().flatten();
        let own = all.find(|entry| entry["controllerName"] == "istio.io/mesh-controller");
        let reason = |kind: &str| {
            let conditions = own.as_ref()?["conditions"].as_array()?;
            let condition = conditions.iter().find(|entry| entry["type"] == kind)?;
            let reason = condition["reason"].as_str()?.to_owned();
            (condition["observedGeneration"] == expected.0).then_some(reason)
        };
        let reasons = [reason("Accepted"), reason("ResolvedRefs")];
        if reasons.each_ref().map(Option::as_deref) == expected.1.map(Some) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "expected {expected:?}: {current}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// A condition written by another controller.
fn foreign_condition() -> Value {
    json!({
        "type": "example.com/Other", "status": "True", "reason": "Seen", "message": "",
        "lastTransitionTime": "2026-01-01T00:00:00Z",
    })
}

#[tokio::test]
async fn server_side_apply_takes_ownership_of_our_conditions_only() -> Result<()> {
    let mut service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"ports": [{"port": 80}]},
    });
    let fixture = Fixture::with(std::slice::from_ref(&service)).await?;
    service["status"] = json!({"conditions": [foreign_condition()]});
    fixture.cluster.put_status(&service).await?;
    let use_waypoint = json!({"metadata": {"labels": {"istio.io/use-waypoint": "nobody"}}});
    fixture.cluster.merge(&service, &use_waypoint).await?;
    wait_for_conditions(&fixture.cluster, &service, 2).await?;
    let owned = |current: &Value| {
        let managed = current["metadata"]["managedFields"].as_array().cloned();
        let mut managed = managed.into_iter().flatten();
        let own = managed.find(|entry| entry["manager"] == "istiod-lite")?;
        let owned = own["fieldsV1"]["f:status"]["f:conditions"].as_object()?;
        Some(owned.keys().cloned().collect::<Vec<_>>())
    };
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let current = fixture.cluster.get(&service).await?;
        let own = [r#"k:{"type":"istio.io/WaypointBound"}"#.to_owned()];
        if owned(&current).as_deref() == Some(&own) {
            return Ok(());
        }
        ensure!(
            Instant::now() < deadline,
            "unexpected field ownership: {current}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits until an object has exactly `count` conditions, and returns them.
async fn wait_for_conditions(
    cluster: &Cluster,
    object: &Value,
    count: usize,
) -> Result<Vec<Value>> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let current = cluster.get(object).await?;
        let conditions = current["status"]["conditions"]
            .as_array()
            .cloned()
            .unwrap_or_default();
        if conditions.len() == count {
            return Ok(conditions);
        }
        ensure!(
            Instant::now() < deadline,
            "expected {count} conditions: {current}"
        );
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Waits for the `ZtunnelAccepted` condition of this generation of the object.
pub(crate) async fn wait_for_condition(
    cluster: &Cluster,
    object: &Value,
    generation: i64,
) -> Result<Value> {
    let deadline = Instant::now() + HANG_TIMEOUT;
    loop {
        let current = cluster.get(object).await?;
        let conditions = current["status"]["conditions"].as_array().cloned();
        let found = conditions.into_iter().flatten().find(|condition| {
            condition["type"] == "ZtunnelAccepted" && condition["observedGeneration"] == generation
        });
        if let Some(found) = found {
            return Ok(found);
        }
        ensure!(Instant::now() < deadline, "no condition: {current}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Another controller's parent status for the route in the given round.
fn foreign_parent(round: u64) -> Value {
    json!({
        "controllerName": "example/other", "parentRef": {"group": "", "kind": "Service", "name": "web"},
        "conditions": [{
            "type": "Accepted", "status": "True", "reason": "Accepted", "message": round.to_string(),
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }],
    })
}

fn parent_status<'a>(route: &'a Value, controller: &str) -> Option<&'a Value> {
    let parents = route["status"]["parents"].as_array()?;
    parents
        .iter()
        .find(|entry| entry["controllerName"] == controller)
}

#[tokio::test]
async fn concurrent_route_status_writes_of_other_controllers_are_preserved() -> Result<()> {
    const CONTROLLER: &str = "istio.io/mesh-controller";
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "shop", "name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]},
    });
    let route = json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "HTTPRoute",
        "metadata": {"namespace": "shop", "name": "web"},
        "spec": {
            "parentRefs": [{"group": "", "kind": "Service", "name": "web"}],
            "rules": [{"backendRefs": [{"name": "web", "port": 80}]}],
        },
    });
    let fixture = Fixture::with(&[service, route.clone()]).await?;
    let cluster = &fixture.cluster;
    let stale = wait_for(cluster, &route, |route| {
        parent_status(route, CONTROLLER).is_some()
    })
    .await?;

    // Both controllers write concurrently. Neither may overwrite the other's latest entry with a stale list.
    for round in 0..20 {
        let hosts = json!({"spec": {"hostnames": [format!("{round}.example")]}});
        cluster.merge(&route, &hosts).await?;
        loop {
            let current = cluster.get(&route).await?;
            let others = current["status"]["parents"]
                .as_array()
                .into_iter()
                .flatten();
            let others = others.filter(|entry| entry["controllerName"] != "example/other");
            let parents: Vec<Value> = others.cloned().chain([foreign_parent(round)]).collect();
            let version = &current["metadata"]["resourceVersion"];
            let patch =
                json!({"metadata": {"resourceVersion": version}, "status": {"parents": parents}});
            if cluster.merge_status(&route, &patch).await? {
                break;
            }
        }
        let generation = cluster.get(&route).await?["metadata"]["generation"].clone();
        let both = wait_for(cluster, &route, |route| {
            let observed = parent_status(route, CONTROLLER)
                .map(|own| &own["conditions"][0]["observedGeneration"]);
            observed == Some(&generation)
        })
        .await?;
        assert_eq!(
            parent_status(&both, "example/other"),
            Some(&foreign_parent(round))
        );
    }

    // A write based on a stale resource version is reported as outdated.
    let connection = Connection::open(Some(&cluster.kubeconfig())).await?;
    let writer = StatusWriter::to_server(connection.client()?, "istiod-lite")?;
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let mut stale_patch = StatusPatch {
        resource_version: text(&stale["metadata"]["resourceVersion"]),
        ..StatusPatch::default()
    };
    stale_patch.status.insert("parents".to_owned(), json!([]));
    let key = ObjectKey::namespaced(Kind::HTTPRoute, "shop", "web");
    let uid = text(&stale["metadata"]["uid"]);
    let written = tokio::task::spawn_blocking(move || writer.write(&key, &uid, &stale_patch));
    assert_eq!(written.await??, WriteOutcome::Outdated);
    let unchanged = cluster.get(&route).await?;
    assert_eq!(
        parent_status(&unchanged, "example/other"),
        Some(&foreign_parent(19))
    );
    Ok(())
}
