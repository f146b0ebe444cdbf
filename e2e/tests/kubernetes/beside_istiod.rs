// SPDX-License-Identifier: Apache-2.0
//! The control plane beside Istio's, which is represented by its leader Lease, and the mesh configuration read at start.

use anyhow::Result;
use cluster::k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use cluster::k8s_openapi::jiff::Timestamp;
use e2e::plane::client::Clients;
use serde_json::{Value, json};

use super::certificates::config;
use super::conditions::condition;
use super::ground::{
    Replica, deny, eventually, lease, namespace, pod, policy, populated, replica_with, seen,
};
use super::waypoints::{gateway, of};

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
async fn the_work_of_istiod_is_taken_over_only_while_it_is_gone() -> Result<()> {
    let live = istiod_lease(std::time::SystemTime::now())?;
    let object = policy("deny", &deny(&["80"]));
    let mut named = gateway("named");
    named["metadata"]["labels"] = json!({"istio.io/rev": "culvert"});
    let mut roots = config("shop");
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
    let cluster = populated(&objects).await?;
    let variables = [("REVISION", "culvert"), ("ISTIOD_TAKEOVER_DELAY", "1h")];
    let mut plane = replica_with(&cluster, Replica::A, "", &variables).await?;
    let is_left = |problems: &Value| {
        problems["objects"]["Gateway shop/plain"]
            .to_string()
            .contains("live istiod")
    };

    let deployment = seen(&cluster, &of("named", "Deployment"), |_| true).await?;
    assert!(environment(&deployment).contains("istiod-culvert.istio-system.svc:15012"));
    eventually(&plane, "/debug/problems", is_left).await?;
    // Namespaces are written in order, so `shop` has had its turn.
    seen(&cluster, &config("zoo"), |_| true).await?;
    assert_eq!(cluster.get(&roots).await?["data"], roots["data"]);
    assert!(cluster.get(&of("plain", "Deployment")).await.is_err());
    assert_eq!(cluster.get(&object).await?["status"], Value::Null);

    // Instead of waiting for an hour: a lock that is old when it is first seen has expired.
    plane.terminate().await?;
    cluster
        .merge(&live, &istiod_lease(std::time::UNIX_EPOCH)?)
        .await?;
    let plane = replica_with(&cluster, Replica::A, "", &variables).await?;
    let deployment = seen(&cluster, &of("plain", "Deployment"), |_| true).await?;
    condition(&cluster, &object, 1).await?;
    seen(&cluster, &roots, |now| now["data"] != roots["data"]).await?;

    // istiod returns: it takes its lock, then writes.
    cluster.merge(&live, &live).await?;
    let theirs = json!({"spec": {"template": {"spec": {"terminationGracePeriodSeconds": 2}}}});
    cluster.merge(&of("plain", "Deployment"), &theirs).await?;
    cluster.merge(&of("named", "Deployment"), &theirs).await?;
    let grace = |deployment: &Value| {
        deployment["spec"]["template"]["spec"]["terminationGracePeriodSeconds"].clone()
    };
    seen(&cluster, &of("named", "Deployment"), |now| {
        grace(now) == grace(&deployment)
    })
    .await?;
    eventually(&plane, "/debug/problems", is_left).await?;
    assert_eq!(grace(&cluster.get(&of("plain", "Deployment")).await?), 2);
    Ok(())
}

#[tokio::test]
async fn a_revision_that_was_installed_under_the_default_names_keeps_them() -> Result<()> {
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": {"namespace": "istio-system", "name": "istiod"},
        "spec": {"ports": [{"name": "https-dns", "port": 15012}]},
    });
    let cluster = populated(&[service, gateway("waypoint")]).await?;
    let _plane = replica_with(&cluster, Replica::A, "", &[("REVISION", "next,default")]).await?;
    let deployment = seen(&cluster, &of("waypoint", "Deployment"), |_| true).await?;
    assert!(environment(&deployment).contains("\"istiod.istio-system.svc:15012"));
    cluster.get(&lease()).await.map(drop)
}

#[tokio::test]
async fn certificates_have_the_trust_domain_and_the_extra_roots_of_the_mesh_configuration()
-> Result<()> {
    let root = include_str!("../../../istiod-lite/tests/fixtures/v1/state/root-cert.pem");
    let mesh = json!({"trustDomain": "corp.example", "caCertificates": [{"pem": root}]});
    let mut config_map = config("istio-system");
    config_map["metadata"]["name"] = json!("istio");
    config_map["data"] = json!({"mesh": mesh.to_string()});
    let cluster = populated(&[config_map, pod("web", "10.1.0.1")]).await?;
    let plane = replica_with(
        &cluster,
        Replica::A,
        "",
        &[("ISTIO_MULTIROOT_MESH", "true")],
    )
    .await?;
    let identity = "spiffe://corp.example/ns/shop/sa/default".parse()?;
    let chain = Clients::new(&plane)?.certify(&identity).await?;
    let roots = chain.last().map_or("", String::as_str);
    assert!(roots.ends_with(root) && roots != root, "{roots}");
    Ok(())
}
