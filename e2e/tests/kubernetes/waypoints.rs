// SPDX-License-Identifier: Apache-2.0
//! The waypoint controller: each waypoint Gateway gets a ServiceAccount, a Deployment, a Service and a status.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use e2e::host::binaries;
use e2e::host::environment::Environment;
use e2e::manifests::deploy;
use serde_json::{Value, json};

use super::fixture::{Fixture, namespace, wait_for};

pub(crate) fn gateway(name: &str) -> Value {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "Gateway",
        "metadata": {"namespace": "shop", "name": name},
        "spec": {
            "gatewayClassName": "istio-waypoint",
            "listeners": [{"name": "mesh", "port": 15008, "protocol": "HBONE"}],
        },
    })
}

pub(crate) fn class() -> Value {
    json!({
        "apiVersion": "gateway.networking.k8s.io/v1", "kind": "GatewayClass",
        "metadata": {"name": "istio-waypoint"},
        "spec": {"controllerName": "istio.io/mesh-controller"},
    })
}

/// A reference to a Gateway's generated resource of the given kind.
pub(crate) fn generated(gateway: &str, kind: &str) -> Value {
    let version = if kind == "Deployment" {
        "apps/v1"
    } else {
        "v1"
    };
    json!({
        "apiVersion": version, "kind": kind, "metadata": {"namespace": "shop", "name": gateway},
    })
}

pub(crate) fn has_condition(object: &Value, kind: &str, status: &str, reason: &str) -> bool {
    let conditions = object["status"]["conditions"].as_array();
    conditions.into_iter().flatten().any(|condition| {
        condition["type"] == kind && condition["status"] == status && condition["reason"] == reason
    })
}

#[tokio::test]
async fn a_gateway_gets_a_reconciled_waypoint_and_a_status() -> Result<()> {
    let mut strict = namespace("shop");
    strict["metadata"]["labels"] = json!({"pod-security.kubernetes.io/enforce": "restricted"});
    let foreign = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "shop", "name": "taken"},
        "spec": {"ports": [{"port": 80}]},
    });
    let objects = [
        strict,
        class(),
        foreign.clone(),
        gateway("waypoint"),
        gateway("taken"),
    ];
    let fixture = Fixture::with(&objects).await?;
    let cluster = &fixture.cluster;
    wait_for(cluster, &class(), |class| {
        has_condition(class, "Accepted", "True", "Accepted")
    })
    .await?;

    let accepted = wait_for(cluster, &gateway("waypoint"), |gateway| {
        has_condition(gateway, "Accepted", "True", "Accepted")
            && has_condition(gateway, "Programmed", "False", "AddressNotAssigned")
    })
    .await?;
    for kind in ["ServiceAccount", "Deployment", "Service"] {
        let created = wait_for(cluster, &generated("waypoint", kind), |_| true).await?;
        let owner = &created["metadata"]["ownerReferences"][0];
        assert_eq!(
            (&owner["kind"], &owner["uid"]),
            (&json!("Gateway"), &accepted["metadata"]["uid"])
        );
        let managed = &created["metadata"]["labels"]["gateway.istio.io/managed"];
        assert_eq!(managed, "istio.io-mesh-controller", "{kind}");
    }

    // The pod passes the `restricted` Pod Security level, and the binary knows all its environment variables.
    let deployment = cluster.get(&generated("waypoint", "Deployment")).await?;
    let mut pod = deploy::template_pod(&deployment).context("no template")?;
    pod["metadata"]["name"] = json!("one");
    pod["metadata"]
        .as_object_mut()
        .context("no metadata")?
        .remove("creationTimestamp");
    cluster.dry_run(&pod).await?;
    let environment = Environment::from_process();
    let e2e = Path::new(env!("CARGO_BIN_EXE_e2e"));
    let programs = binaries::build_only(&["waypoint"], &environment, e2e)?;
    let help = Command::new(programs.join("waypoint"))
        .arg("help")
        .env_clear()
        .output()?;
    let help = String::from_utf8(help.stdout)?;
    let env = pod["spec"]["containers"][0]["env"]
        .as_array()
        .context("no environment")?;
    for name in env.iter().filter_map(|variable| variable["name"].as_str()) {
        let known = name == "RUST_BACKTRACE" || name.starts_with("ISTIO_META_");
        assert!(
            known || help.contains(name),
            "the waypoint does not know {name}"
        );
    }

    // Addresses are published once the first replica is ready.
    let mut ready = generated("waypoint", "Deployment");
    ready["status"] = json!({"replicas": 1, "readyReplicas": 1, "availableReplicas": 1});
    cluster.put_status(&ready).await?;
    let programmed = wait_for(cluster, &gateway("waypoint"), |gateway| {
        has_condition(gateway, "Programmed", "True", "Programmed")
    })
    .await?;
    let service = cluster.get(&generated("waypoint", "Service")).await?;
    assert_eq!(
        programmed["status"]["addresses"],
        json!([
            {"type": "IPAddress", "value": service["spec"]["clusterIP"]},
            {"type": "Hostname", "value": "waypoint.shop.svc.cluster.local"},
        ])
    );
    assert_eq!(
        programmed["status"]["listeners"][0]["conditions"][1]["status"],
        "True"
    );

    // Changes to managed fields are reverted, other fields are kept, and deleted resources are recreated.
    let deployment = generated("waypoint", "Deployment");
    let patch = json!({"spec": {"replicas": 3, "template": {"spec": {"terminationGracePeriodSeconds": 1}}}});
    cluster.merge(&deployment, &patch).await?;
    let restored = wait_for(cluster, &deployment, |deployment| {
        deployment["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] == 30
    })
    .await?;
    assert_eq!(restored["spec"]["replicas"], 3);
    let uid = service["metadata"]["uid"].clone();
    cluster.delete(&service).await?;
    wait_for(cluster, &generated("waypoint", "Service"), |recreated| {
        recreated["metadata"]["uid"] != uid
    })
    .await?;

    // An existing resource that the controller does not own is not modified, and the conflict is reported.
    wait_for(cluster, &gateway("taken"), |gateway| {
        has_condition(gateway, "Programmed", "False", "Invalid")
    })
    .await?;
    let untouched = cluster.get(&foreign).await?;
    assert!(
        untouched["metadata"].get("ownerReferences").is_none(),
        "{untouched}"
    );
    assert!(
        !fixture.log().contains("failed to read or write"),
        "{}",
        fixture.log()
    );
    Ok(())
}
