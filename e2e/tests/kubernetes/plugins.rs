// SPDX-License-Identifier: Apache-2.0
//! Wasm plugins with an API server: pull Secrets, and a status that covers the proxies of all replicas.

use anyhow::Result;
use e2e::control_plane::client::{ClientFactory, XdsClient};
use e2e::kubernetes::tokens::AUDIENCE;
use proto::ads::resource_state::State;
use proto::ads::{DeltaDiscoveryRequest, Node, ResourceState};
use serde_json::json;

use super::fixture::{
    Replica, account, cluster_with, pod, replica, wait_for, wait_for_leader, wait_for_page,
};

const NAME: &str = "TrafficExtension/shop/auth";

#[tokio::test]
async fn the_leader_reports_a_missing_pull_secret_and_a_failure_at_a_followers_proxy() -> Result<()>
{
    let plugin = json!({
        "apiVersion": "extensions.istio.io/v1alpha1", "kind": "TrafficExtension",
        "metadata": {"namespace": "shop", "name": "auth"},
        "spec": {"wasm": {"url": "registry.example/auth", "imagePullSecret": "pull"}},
    });
    let mut gateway = pod("edge", "10.1.0.1");
    gateway["spec"]["containers"][0]["env"] = json!([{"name": "PROXY_MODE", "value": "gateway"}]);
    let cluster =
        cluster_with(&[account("shop", "default"), gateway.clone(), plugin.clone()]).await?;
    let leader = replica(&cluster, Replica::A, "a").await?;
    wait_for_leader(&cluster, |holder| !holder.is_empty()).await?;
    let follower = replica(&cluster, Replica::B, "b").await?;
    let status_with = async |text: &str| {
        let has_text = |object: &serde_json::Value| object["status"].to_string().contains(text);
        wait_for(&cluster, &plugin, has_text).await.map(drop)
    };
    status_with("there is no Secret shop/pull").await?;

    let config = json!({"auths": {"registry.example": {"username": "me", "password": "hush"}}});
    let secret = json!({
        "apiVersion": "v1", "kind": "Secret", "metadata": {"namespace": "shop", "name": "pull"},
        "type": "kubernetes.io/dockerconfigjson", "stringData": {".dockerconfigjson": config.to_string()},
    });
    cluster.put(&secret).await?;
    status_with("NoProxies").await?;

    let page = format!("/debug/config_dump?name={NAME}");
    wait_for_page(&follower, &page, |dump| {
        dump.to_string().contains("redacted")
    })
    .await?;
    let mut request = DeltaDiscoveryRequest {
        node: Some(Node {
            id: "router~10.1.0.1~edge.shop~shop.svc.cluster.local".to_owned(),
            ..Node::default()
        }),
        type_url: proto::PLUGIN_TYPE_URL.to_owned(),
        ..DeltaDiscoveryRequest::default()
    };
    let clients = ClientFactory::with_token(&follower, &cluster.token(&gateway, AUDIENCE).await?)?;
    let mut first = XdsClient::open_with(&clients, vec![request.clone()]).await?;
    let sent = first.next_of(proto::PLUGIN_TYPE_URL).await?;
    let version = &sent.resources[0].version;
    request.resource_states = vec![ResourceState {
        name: NAME.to_owned(),
        version: version.clone(),
        state: State::Failed.into(),
        reason: "no such image".to_owned(),
    }];
    let stream = XdsClient::open_with(&clients, vec![request]).await?;
    status_with("pod shop/edge: no such image").await?;
    let is_listed =
        |page: &serde_json::Value| page["findings"].to_string().contains("no such image");
    wait_for_page(&leader, "/debug/problems", is_listed).await?;

    // A password could be guessed from the xDS version, so replicas must not share it.
    let shared = json!({
        "apiVersion": "v1", "kind": "ConfigMap",
        "metadata": {"namespace": "istio-system", "name": "istiod-lite-plugins"},
    });
    wait_for(&cluster, &shared, |object| {
        let data = object["data"].to_string();
        data.contains("no such image") && !data.contains(version)
    })
    .await?;

    drop((first, stream));
    status_with("NoProxies").await
}
