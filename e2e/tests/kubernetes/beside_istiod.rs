// SPDX-License-Identifier: Apache-2.0
//! Running side by side with istiod, which is represented by its leader Lease, and reading the mesh configuration at
//! startup.

use anyhow::Result;
use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use cluster::k8s_openapi::jiff::Timestamp;
use e2e::control_plane::client::ClientFactory;
use serde_json::{Value, json};

use super::certificates::roots_config_map;
use super::conditions::wait_for_condition;
use super::fixture::{
    Replica, cluster_with, deny, lease, namespace, pod, policy, replica_with, wait_for,
    wait_for_page,
};
use super::waypoints::{gateway, generated};

fn istiod_lease(renewed: std::time::SystemTime) -> Result<Value> {
    let mut lease = lease();
    lease["metadata"]["name"] = json!("istio-gateway-deployment-default");
    let renewed = MicroTime(Timestamp::try_from(renewed)?);
    lease["spec"] = json!({"holderIdentity": "istiod-1", "renewTime": renewed});
    Ok(lease)
}

fn environment(deployment: &Value) -> String {
    deployment["spec"]["template"]["spec"]["containers"][0]["env"].to_string()
}

#[tokio::test]
async fn takes_over_from_istiod_only_while_its_lease_is_expired() -> Result<()> {
    let live = istiod_lease(std::time::SystemTime::now())?;
    let object = policy("deny", &deny(&["80"]));
    let mut named = gateway("named");
    named["metadata"]["labels"] = json!({"istio.io/rev": "culvert"});
    let mut roots = roots_config_map("shop");
    roots["metadata"]["labels"] = json!({"istio.io/config": "true"});
    roots["data"] = json!({"root-cert.pem": "istiod's"});
    let objects = [
        live.clone(),
        object.clone(),
        gateway("plain"),
        named,
        roots.clone(),
        namespace("zoo"),
    ];
    let cluster = cluster_with(&objects).await?;
    let variables = [("REVISION", "culvert"), ("ISTIOD_TAKEOVER_DELAY", "1h")];
    let mut plane = replica_with(&cluster, Replica::A, "", &variables).await?;
    let defers_to_istiod = |problems: &Value| {
        let mut findings = problems["findings"].as_array().into_iter().flatten();
        findings.any(|finding| {
            finding["object"] == "Gateway shop/plain"
                && finding["message"].to_string().contains("live istiod")
        })
    };

    let deployment = wait_for(&cluster, &generated("named", "Deployment"), |_| true).await?;
    assert!(environment(&deployment).contains("istiod-culvert.istio-system.svc:15012"));
    wait_for_page(&plane, "/debug/problems", defers_to_istiod).await?;
    // Namespaces are written in order, so `shop` has been processed by then.
    wait_for(&cluster, &roots_config_map("zoo"), |_| true).await?;
    assert_eq!(cluster.get(&roots).await?["data"], roots["data"]);
    assert!(
        cluster
            .get(&generated("plain", "Deployment"))
            .await
            .is_err()
    );
    assert_eq!(cluster.get(&object).await?["status"], Value::Null);

    // Avoids the 1 h delay: a Lease that is already stale when first seen counts as expired.
    plane.terminate().await?;
    cluster
        .merge(&live, &istiod_lease(std::time::UNIX_EPOCH)?)
        .await?;
    let plane = replica_with(&cluster, Replica::A, "", &variables).await?;
    let deployment = wait_for(&cluster, &generated("plain", "Deployment"), |_| true).await?;
    wait_for_condition(&cluster, &object, 1).await?;
    wait_for(&cluster, &roots, |current| current["data"] != roots["data"]).await?;

    // istiod returns: it acquires its Lease, then writes.
    cluster.merge(&live, &live).await?;
    let istiod_patch =
        json!({"spec": {"template": {"spec": {"terminationGracePeriodSeconds": 2}}}});
    cluster
        .merge(&generated("plain", "Deployment"), &istiod_patch)
        .await?;
    cluster
        .merge(&generated("named", "Deployment"), &istiod_patch)
        .await?;
    let grace = |deployment: &Value| {
        deployment["spec"]["template"]["spec"]["terminationGracePeriodSeconds"].clone()
    };
    wait_for(&cluster, &generated("named", "Deployment"), |current| {
        grace(current) == grace(&deployment)
    })
    .await?;
    wait_for_page(&plane, "/debug/problems", defers_to_istiod).await?;
    assert_eq!(
        grace(&cluster.get(&generated("plain", "Deployment")).await?),
        2
    );
    Ok(())
}

#[tokio::test]
async fn a_revision_that_was_installed_under_the_default_names_keeps_them() -> Result<()> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "istio-system", "name": "istiod"},
        "spec": {"ports": [{"name": "https-dns", "port": 15012}]},
    });
    let cluster = cluster_with(&[service, gateway("waypoint")]).await?;
    let _plane = replica_with(&cluster, Replica::A, "", &[("REVISION", "next,default")]).await?;
    let deployment = wait_for(&cluster, &generated("waypoint", "Deployment"), |_| true).await?;
    assert!(environment(&deployment).contains("\"istiod.istio-system.svc:15012"));
    cluster.get(&lease()).await.map(drop)
}

#[tokio::test]
async fn certificates_have_the_trust_domain_and_the_extra_roots_of_the_mesh_configuration()
-> Result<()> {
    let root = include_str!("../../../crates/ca/tests/fixtures/v1/state/root-cert.pem");
    let mesh = json!({"trustDomain": "corp.example", "caCertificates": [{"pem": root}]});
    let mut config_map = roots_config_map("istio-system");
    config_map["metadata"]["name"] = json!("istio");
    config_map["data"] = json!({"mesh": mesh.to_string()});
    let cluster = cluster_with(&[config_map, pod("web", "10.1.0.1")]).await?;
    let plane = replica_with(
        &cluster,
        Replica::A,
        "",
        &[("ISTIO_MULTIROOT_MESH", "true")],
    )
    .await?;
    let identity = "spiffe://corp.example/ns/shop/sa/default".parse()?;
    let chain = ClientFactory::new(&plane)?
        .request_certificate(&identity)
        .await?;
    let roots = chain.last().map_or("", String::as_str);
    assert!(roots.ends_with(root) && roots != root, "{roots}");
    Ok(())
}
