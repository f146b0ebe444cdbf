// SPDX-License-Identifier: Apache-2.0
//! The memory budgets of xDS clients, through the server.

use proto::ads::DeltaDiscoveryRequest;
use tonic::{Code, Status};

use crate::support::{Caller, TestServer, XdsStream, ZTUNNEL, node};

/// A stream of [`subscribe`] holds about 0.6 MB, and twice that until its response is written.
const LIMITS: [&str; 2] = [
    "--xds-max-client-bytes=3000000",
    "--xds-max-namespace-bytes=5000000",
];

fn tenant<'a>(namespace: &'a str, name: &'a str) -> Caller<'a> {
    Caller {
        namespace,
        account: name,
        pod: name,
        uid: name,
    }
}

/// Opens a stream that subscribes to 500 long names, and waits for its response.
async fn subscribe(server: &TestServer, caller: Caller<'_>) -> Result<XdsStream, Status> {
    let mut stream = XdsStream::open(server.channel(Some(caller)).await).await?;
    let request = DeltaDiscoveryRequest {
        node: Some(node(caller.namespace)),
        type_url: proto::AUTHORIZATION_TYPE_URL.into(),
        resource_names_subscribe: (0..500).map(|n| format!("{n:01000}")).collect(),
        ..DeltaDiscoveryRequest::default()
    };
    stream.send(request).await;
    stream.receive().await?;
    Ok(stream)
}

/// Opens a stream for each caller until one is refused. Returns those that are open, and the refusal.
async fn fill(server: &TestServer, callers: Vec<Caller<'_>>) -> (Vec<XdsStream>, Option<Status>) {
    let mut open = Vec::new();
    for caller in callers {
        match subscribe(server, caller).await {
            Ok(stream) => open.push(stream),
            Err(status) => return (open, Some(status)),
        }
    }
    (open, None)
}

#[tokio::test]
async fn a_pod_is_refused_once_its_streams_fill_its_budget() {
    let server = TestServer::start_with(&[], &LIMITS).await;
    let (open, refusal) = fill(&server, vec![tenant("shop", "a"); 6]).await;
    let refusal = refusal.expect("a refusal");
    assert!(open.len() >= 2);
    assert_eq!(refusal.code(), Code::ResourceExhausted);

    let problems = server.page("/debug/problems").await;
    assert!(
        problems.contains("shop/a (pod a)") && problems.contains("XDS_MAX_CLIENT_BYTES"),
        "{problems}"
    );
    assert!(subscribe(&server, tenant("shop", "b")).await.is_ok());
}

#[tokio::test]
async fn many_service_accounts_fill_only_their_own_namespace() {
    let server = TestServer::start_with(&[], &LIMITS).await;
    let names: Vec<_> = (0..10).map(|number| format!("p{number}")).collect();
    let callers = names.iter().map(|name| tenant("shop", name)).collect();
    let (_open, refusal) = fill(&server, callers).await;
    let refusal = refusal.expect("a refusal");
    assert!(
        refusal.message().contains("XDS_MAX_NAMESPACE_BYTES"),
        "{refusal}"
    );

    assert!(subscribe(&server, tenant("bank", "b")).await.is_ok());
}

#[tokio::test]
async fn the_ztunnels_of_nodes_share_no_budget() {
    let server = TestServer::start_with(&[], &LIMITS).await;
    let names: Vec<_> = (0..10).map(|number| format!("z{number}")).collect();
    let callers = names.iter().map(|name| Caller {
        pod: name,
        uid: name,
        ..ZTUNNEL
    });
    let (_open, refusal) = fill(&server, callers.collect()).await;
    assert!(refusal.is_none(), "{refusal:?}");
}
