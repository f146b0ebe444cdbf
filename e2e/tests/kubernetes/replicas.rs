// SPDX-License-Identifier: Apache-2.0
//! What replicas of the control plane learn from each other during an outage.

use std::io::{Read as _, Write as _};
use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, Result};
use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use e2e::control_plane::ControlPlane;
use e2e::control_plane::client::{ClientFactory, XdsClient};
use e2e::kubernetes::Cluster;
use e2e::kubernetes::tokens::AUDIENCE;
use prost::{Message as _, encoding};
use proto::ads::{DeltaDiscoveryRequest, Node};
use proto::{GATEWAY_SECRET_TYPE_URL, GATEWAY_TYPE_URL};
use serde_json::{Value, json};

use super::fixture::{
    Replica, account, cluster_with, lease, pod, replica, wait_for, wait_for_page,
};

/// The control plane refuses a loopback address, so this issuer is always down.
const ISSUER: &str = "http://127.0.0.1:1/keys";
const DATA_KEY: &str = "inputs.pb.gz";

fn rule() -> Value {
    json!({
        "apiVersion": "security.istio.io/v1", "kind": "RequestAuthentication",
        "metadata": {"name": "tokens", "namespace": "shop"},
        "spec": {"jwtRules": [{"issuer": "issuer", "jwksUri": ISSUER}]},
    })
}

/// The ConfigMap with one JWKS that was read this many seconds ago.
fn stored_jwks(keys: &str, age: u64) -> Result<Value> {
    let read_at = SystemTime::now().duration_since(UNIX_EPOCH)?.as_secs() - age;
    let mut entry = Vec::new();
    encoding::int32::encode(1, &2, &mut entry);
    encoding::string::encode(2, &ISSUER.to_owned(), &mut entry);
    encoding::uint64::encode(3, &read_at, &mut entry);
    encoding::string::encode(4, &keys.to_owned(), &mut entry);
    let mut document = Vec::new();
    encoding::bytes::encode(1, &entry, &mut document);

    let mut file = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    file.write_all(&document)?;
    Ok(json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "istio-system", "name": "istiod-lite-public-keys"},
        "binaryData": {DATA_KEY: BASE64_STANDARD.encode(file.finish()?)},
    }))
}

fn stored_text(map: &Value) -> Result<String> {
    let file = BASE64_STANDARD.decode(map["binaryData"][DATA_KEY].as_str().unwrap_or_default())?;
    let mut plain = Vec::new();
    flate2::read::MultiGzDecoder::new(&*file).read_to_end(&mut plain)?;
    Ok(String::from_utf8_lossy(&plain).into_owned())
}

async fn wait_for_problem(plane: &ControlPlane, text: &str) -> Result<()> {
    wait_for_page(plane, "/debug/problems", |page| {
        page.to_string().contains(text)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_follower_stores_keys_that_are_newer_than_the_leaders() -> Result<()> {
    let mut held = lease();
    held["spec"] = json!({"holderIdentity": "other", "leaseDurationSeconds": 3600});
    let cluster = cluster_with(&[rule(), held, stored_jwks("current-key", 0)?]).await?;
    let follower = replica(&cluster, Replica::A, "").await?;
    wait_for_problem(&follower, "fetched last stay in use").await?;

    let stale = stored_jwks("revoked-key", 3600)?;
    cluster.put(&stale).await?;
    let is_current = |map: &Value| stored_text(map).is_ok_and(|text| text.contains("current-key"));
    wait_for(&cluster, &stale, is_current).await.map(drop)
}

/// Subscribes as the gateway pod, which has the key pair `shop/served`.
async fn subscribe(
    cluster: &Cluster,
    plane: &ControlPlane,
    pod: &Value,
    type_url: &str,
) -> Result<XdsClient> {
    let request = DeltaDiscoveryRequest {
        node: Some(Node {
            id: "router~10.1.0.1~edge.shop~shop.svc.cluster.local".to_owned(),
            ..Node::default()
        }),
        type_url: type_url.to_owned(),
        initial_resource_versions: [("shop/served".to_owned(), "1".to_owned())].into(),
        ..DeltaDiscoveryRequest::default()
    };
    let clients = ClientFactory::with_token(plane, &cluster.token(pod, AUDIENCE).await?)?;
    XdsClient::open_with(&clients, vec![request]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_waits_only_for_the_keys_that_a_ready_pod_of_another_replica_has() -> Result<()> {
    let mut ready = pod("edge", "10.1.0.1");
    ready["spec"]["containers"][0]["env"] = json!([{"name": "PROXY_MODE", "value": "gateway"}]);
    let names = ["placeholder", "served"];
    let secrets = names.map(|name| {
        json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "shop", "name": name}})
    });
    let servers = names.map(|name| {
        json!({
            "port": {"name": name, "number": 8443, "protocol": "HTTPS"}, "hosts": [format!("{name}.example")],
            "tls": {"mode": "SIMPLE", "credentialName": name},
        })
    });
    let gateway = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "Gateway",
        "metadata": {"namespace": "shop", "name": "sites"},
        "spec": {"selector": {"app": "edge"}, "servers": servers},
    });
    let objects = [account("shop", "default"), ready.clone(), gateway];
    let cluster = cluster_with(&[&objects[..], &secrets].concat()).await?;
    let first = replica(&cluster, Replica::A, "a").await?;
    let second = replica(&cluster, Replica::B, "b").await?;

    let mut listeners = subscribe(&cluster, &second, &ready, GATEWAY_TYPE_URL).await?;
    let mut next_awaited = async || {
        let resource = listeners.next_of(GATEWAY_TYPE_URL).await?.resources.pop();
        let body = resource
            .and_then(|resource| resource.resource)
            .context("no Gateway")?;
        anyhow::Ok(proto::waypoint::Gateway::decode(body.value)?.unread_certificates)
    };
    assert_eq!(next_awaited().await?, ["shop/placeholder", "shop/served"]);

    let _keys = subscribe(&cluster, &first, &ready, GATEWAY_SECRET_TYPE_URL).await?;
    assert_eq!(next_awaited().await?, ["shop/served"]);
    Ok(())
}
