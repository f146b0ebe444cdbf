// SPDX-License-Identifier: Apache-2.0
//! Linkerd's policies and mutual TLS at ztunnel. The test itself acts as the proxy of the pod `linked/sidecar`, with
//! sockets in that pod's network namespace; `e2e/tests/linkerd` has the tests with real proxies.

mod sidecar;

use anyhow::{Context as _, Result, anyhow, ensure};
use e2e::handle::{HANG_TIMEOUT, Lab, SharedLab, eventually};
use e2e::topology::Node;
use e2e::workloads::traffic::Outcome;
use linkerd_bridge::header::Header;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use self::sidecar::SidecarPod;

const SUFFIX: &str = "serviceaccount.identity.linkerd.cluster.local";
const SIDECAR_ID: &str = "spiffe://cluster.local/ns/linked/sa/sidecar";
const ECHO: u16 = 9000;

fn lab() -> &'static Lab {
    static LAB: SharedLab =
        SharedLab::new("policy-linkerd", env!("CARGO_BIN_EXE_e2e")).with_linkerd();
    LAB.lab()
}

/// Starts an ambient pod with the default policy `deny`, and a Service for its echo port.
fn start_server(name: &str) -> Result<String> {
    lab().apply(&format!(
        "apiVersion: v1
kind: ServiceAccount
metadata: {{name: {name}, namespace: shop}}
---
apiVersion: v1
kind: Service
metadata: {{name: {name}, namespace: shop}}
spec: {{selector: {{app: {name}}}, ports: [{{port: 7, targetPort: echo}}]}}
---
apiVersion: v1
kind: Pod
metadata:
  name: {name}
  namespace: shop
  labels: {{app: {name}}}
  annotations: {{linkerd.io/inject: enabled, config.linkerd.io/default-inbound-policy: deny}}
spec:
  nodeName: node-b
  serviceAccountName: {name}
  containers:
  - name: app
    image: culvert/app
    ports: [{{name: echo, containerPort: {ECHO}}}]
    readinessProbe: {{httpGet: {{path: /healthz, port: 8080}}}}
"
    ))?;
    let pod = format!("shop/{name}");
    lab().wait_ready(&pod)?;
    lab().wait_for_mesh_member(&pod)?;
    Ok(pod)
}

/// A Server for the pod's echo port, which authorizes one `ACCOUNT.NAMESPACE`.
fn apply_policy(name: &str, access_policy: &str, client: &str) -> Result<()> {
    let manifest = format!(
        "apiVersion: policy.linkerd.io/v1beta3
kind: Server
metadata: {{name: {name}, namespace: shop}}
spec: {{podSelector: {{matchLabels: {{app: {name}}}}}, port: echo, accessPolicy: {access_policy}}}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: MeshTLSAuthentication
metadata: {{name: {name}, namespace: shop}}
spec: {{identities: [{client}.{SUFFIX}]}}
---
apiVersion: policy.linkerd.io/v1alpha1
kind: AuthorizationPolicy
metadata: {{name: {name}, namespace: shop}}
spec:
  targetRef: {{group: policy.linkerd.io, kind: Server, name: {name}}}
  requiredAuthenticationRefs: [{{group: policy.linkerd.io, kind: MeshTLSAuthentication, name: {name}}}]
"
    );
    lab().apply(&manifest).map(drop)
}

fn wait_until_allowed(client: &str, target: &str) -> Result<()> {
    eventually(&format!("{client} is allowed"), HANG_TIMEOUT, || {
        let report = lab().traffic(client, &["echo", target])?;
        ensure!(report.is_done(), "{report:?}");
        Ok(())
    })
}

#[test]
fn ztunnel_enforces_the_default_policy_and_servers() -> Result<()> {
    let pod = start_server("guarded")?;
    let address = lab().v4(&pod, ECHO)?;
    let echo = address.to_string();
    // The workload and its default policy arrive together.
    lab().require_denied("shop/client", &["echo", &echo])?;

    apply_policy("guarded", "deny", "client.shop")?;
    wait_until_allowed("shop/client", &echo)?;
    lab().require_denied("shop/stranger", &["echo", &echo])?;
    lab().require_denied("outside/legacy", &["echo", &echo])?;
    let other_port = lab().v4(&pod, 9001)?.to_string();
    lab().require_denied("shop/client", &["greet", &other_port])?;

    let held = lab().hold("shop/client", address)?;
    apply_policy("guarded", "deny", "stranger.shop")?;
    let ended = held.wait_closed(HANG_TIMEOUT)?;
    ensure!(
        matches!(ended.outcome, Outcome::Reset | Outcome::Closed),
        "{ended:?}"
    );
    lab().require_denied("shop/client", &["echo", &echo])?;

    apply_policy("guarded", "audit", "stranger.shop")?;
    wait_until_allowed("shop/client", &echo)?;
    lab().wait_for_log("ztunnel-b", &["linkerd:server:guarded:9000", "would deny"])
}

#[test]
fn sidecars_and_ambient_pods_call_each_other() -> Result<()> {
    apply_policy("bridged", "deny", "sidecar.linked")?;
    let server = start_server("bridged")?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    let exchanges = async {
        let sidecar = SidecarPod::start(lab()).await?;
        call_ambient_pod(&sidecar, &server).await?;
        answer_ambient_pod(&sidecar).await
    };
    runtime.block_on(async { tokio::time::timeout(HANG_TIMEOUT * 3, exchanges).await })?
}

async fn call_ambient_pod(sidecar: &SidecarPod, server: &str) -> Result<()> {
    let endpoint = sidecar.resolve("bridged.shop.svc.cluster.local:7").await?;
    ensure!(endpoint.address == lab().v4(server, ECHO)?, "{endpoint:?}");
    ensure!(
        endpoint.server_name == format!("bridged.shop.{SUFFIX}"),
        "{endpoint:?}"
    );
    let inbound = lab().v4(server, endpoint.inbound_port)?;
    let call = async |port: u16| {
        let socket = sidecar.socket()?.connect(inbound).await?;
        let header = Header {
            port,
            name: None,
            protocol: None,
            plaintext_client: None,
        };
        let stream = sidecar
            .tls
            .connect(socket, &endpoint.server_name, &header)
            .await;
        let mut stream = stream.map_err(|error| anyhow!(error))?;
        stream.write_u8(7).await?;
        anyhow::Ok(stream.read_u8().await?)
    };
    ensure!(call(ECHO).await? == 7);
    // This port sends a greeting, but no Server selects it.
    ensure!(
        call(9001).await.is_err(),
        "the default policy admits a sidecar"
    );

    for (port, is_denied) in [(ECHO, false), (9001, true)] {
        let target = lab().v4(server, port)?.to_string();
        lab().wait_for_access_log(
            Node::B,
            &format!("the sidecar's call to {target}"),
            |entry| {
                entry.is("src.identity", SIDECAR_ID)
                    && entry.fields.values().any(|value| *value == *target)
                    && entry.error().is_some_and(|text| text.contains("policy")) == is_denied
            },
        )?;
    }
    let labels = [
        ("reporter", "destination"),
        ("source_principal", SIDECAR_ID),
        ("connection_security_policy", "mutual_tls"),
    ];
    let opened = lab()
        .metrics(Node::B)?
        .sum("istio_tcp_connections_opened_total", &labels);
    ensure!(opened >= 1.0, "no metric has the sidecar's identity");
    Ok(())
}

async fn answer_ambient_pod(sidecar: &SidecarPod) -> Result<()> {
    let listener = sidecar.socket()?;
    listener.bind(lab().v4(sidecar::POD, 4143)?)?;
    let listener = listener.listen(8)?;
    let target = lab().v4(sidecar::POD, ECHO)?.to_string();
    let client = tokio::task::spawn_blocking(move || {
        lab().traffic(
            "shop/client",
            &["echo", &target, "--bytes", "16", "--marker", "{}"],
        )
    });
    let incoming = sidecar.tls.accept(listener.accept().await?.0).await;
    let mut incoming = incoming.map_err(|error| anyhow!(error))?;
    ensure!(
        incoming.client == format!("client.shop.{SUFFIX}"),
        incoming.client
    );
    ensure!(
        incoming.server_name == format!("sidecar.linked.{SUFFIX}"),
        incoming.server_name
    );
    ensure!(incoming.header.port == ECHO, "{:?}", incoming.header);
    let mut payload = [0; 16];
    incoming.stream.read_exact(&mut payload).await?;
    incoming.stream.write_all(&payload).await?;
    incoming.stream.shutdown().await?;
    let report = client.await.context("the client's task")??;
    ensure!(report.is_done(), "{report:?}");
    lab().wait_for_access_log(Node::A, "the sidecar's identity", |entry| {
        entry.is("dst.identity", SIDECAR_ID)
    })?;
    Ok(())
}

#[test]
fn a_caller_outside_the_mesh_gets_only_the_open_route_of_a_server() -> Result<()> {
    let waypoint = e2e::handle::waypoints::Waypoint {
        namespace: "shop",
        name: "routes",
        node: Node::A,
        waypoint_for: "workload",
        vip_suffix: 211,
    };
    waypoint.deploy(lab())?;
    let pod = start_server("public")?;
    lab().label("pod", &pod, &["istio.io/use-waypoint=routes"])?;
    lab().apply(include_str!("linkerd/open-route.yaml"))?;

    let address = lab().v4(&pod, 8080)?.to_string();
    let outcome = |path| {
        anyhow::Ok(
            lab()
                .traffic("outside/legacy", &["get", &address, path])?
                .outcome,
        )
    };
    eventually("the open route answers", HANG_TIMEOUT, || {
        ensure!(outcome("/healthz")? == Outcome::Done);
        Ok(())
    })?;
    assert_eq!(outcome("/admin")?, Outcome::Failed("status 403".to_owned()));
    assert_eq!(outcome("/other")?, Outcome::Failed("status 404".to_owned()));
    Ok(())
}
