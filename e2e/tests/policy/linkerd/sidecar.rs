// SPDX-License-Identifier: Apache-2.0
//! A pod that the mesh treats as having a Linkerd sidecar, and the calls that its proxy would make to the control plane.

use std::future::{Ready, ready};
use std::net::SocketAddr;
use std::sync::Arc;
use std::task::{Context, Poll};

use anyhow::{Context as _, Result, anyhow, bail};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use capture::Netns;
use e2e::handle::Lab;
use e2e::lab::linkerd::{DESTINATION_PORT, IDENTITY_PORT};
use e2e::topology::{Cluster, Node};
use hyper_util::rt::TokioIo;
use linkerd_bridge::testing::Sidecar;
use linkerd2_proxy_api::destination::destination_client::DestinationClient;
use linkerd2_proxy_api::destination::{GetDestination, update::Update};
use linkerd2_proxy_api::identity::CertifyRequest;
use linkerd2_proxy_api::identity::identity_client::IdentityClient;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::net::{TcpSocket, TcpStream};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::Channel;

use super::SUFFIX;

pub(crate) const POD: &str = "linked/sidecar";

/// The namespace is ambient, which must not capture a pod with a sidecar.
const MANIFEST: &str = "apiVersion: v1
kind: Namespace
metadata: {name: linked, labels: {istio.io/dataplane-mode: ambient}}
---
apiVersion: v1
kind: ServiceAccount
metadata: {name: sidecar, namespace: linked}
---
apiVersion: v1
kind: Pod
metadata: {name: sidecar, namespace: linked, labels: {linkerd.io/control-plane-ns: linkerd}}
spec:
  nodeName: node-b
  serviceAccountName: sidecar
  containers: [{name: linkerd-proxy, image: culvert/app}]
  volumes:
  - {name: tokens, projected: {sources: [{serviceAccountToken: {audience: identity.l5d.io, path: token}}]}}
";

pub(crate) struct SidecarPod {
    netns: Netns,
    pub(crate) tls: Sidecar,
}

/// An endpoint from the Destination API.
#[derive(Debug)]
pub(crate) struct Endpoint {
    pub(crate) address: SocketAddr,
    pub(crate) server_name: String,
    pub(crate) inbound_port: u16,
}

impl SidecarPod {
    /// Starts the pod and gets its certificate from the Identity API.
    pub(crate) async fn start(lab: &Lab) -> Result<Self> {
        lab.apply(MANIFEST)?;
        let record = lab.wait_ready(POD)?;
        for node in Node::ALL {
            lab.wait_for_workload(node, POD, |workload| workload["status"] == "Healthy")?;
        }
        let state = lab.state();
        let pid = state.read_record()?.pid;
        let netns = Netns::open(format!("/proc/{pid}/root{}", record.netns.display()))?;
        let roots = std::fs::read_to_string(state.root_certificates())?;
        let mut store = RootCertStore::empty();
        store.add(CertificateDer::from_pem_slice(roots.as_bytes())?)?;
        let anonymous = ClientConfig::builder_with_provider(identity::tls::provider())
            .with_safe_default_protocol_versions()?
            .with_root_certificates(store)
            .with_no_client_auth();

        let identity = format!("sidecar.linked.{SUFFIX}");
        let (key, certificate_signing_request) = e2e::workloads::linkerd::key_and_csr(&identity)?;
        let token = state
            .node(record.node)
            .join("volumes/linked_sidecar/tokens/token");
        let request = CertifyRequest {
            identity,
            token: std::fs::read(token)?,
            certificate_signing_request,
        };
        let channel = connect(&netns, anonymous, "linkerd-identity", IDENTITY_PORT).await?;
        let response = IdentityClient::new(channel)
            .certify(request)
            .await?
            .into_inner();
        let chain = [
            vec![response.leaf_certificate],
            response.intermediate_certificates,
        ]
        .concat();
        let chain = chain.iter().map(|der| {
            let text = BASE64.encode(der);
            format!("-----BEGIN CERTIFICATE-----\n{text}\n-----END CERTIFICATE-----\n")
        });
        let tls = Sidecar::from_pem(&chain.collect::<String>(), &key.serialize_pem(), &roots);
        let tls = tls.map_err(|error| anyhow!(error))?;
        Ok(Self { netns, tls })
    }

    pub(crate) fn socket(&self) -> Result<TcpSocket> {
        Ok(self.netns.enter(TcpSocket::new_v4)??)
    }

    /// The first endpoint of a Service's port.
    pub(crate) async fn resolve(&self, authority: &str) -> Result<Endpoint> {
        let config = ClientConfig::clone(&self.tls.client);
        let channel = connect(&self.netns, config, "linkerd-destination", DESTINATION_PORT).await?;
        let request = GetDestination {
            path: authority.to_owned(),
            context_token: r#"{"ns": "linked", "pod": "sidecar"}"#.to_owned(),
            ..GetDestination::default()
        };
        let mut updates = DestinationClient::new(channel)
            .get(request)
            .await?
            .into_inner();
        while let Some(update) = updates.message().await? {
            let Some(Update::Add(mut added)) = update.update else {
                continue;
            };
            let endpoint = added.addrs.pop().context("no address")?;
            let name = endpoint
                .tls_identity
                .and_then(|identity| identity.server_name);
            let transport = endpoint
                .protocol_hint
                .and_then(|hint| hint.opaque_transport);
            return Ok(Endpoint {
                address: endpoint.addr.context("no address")?.try_into()?,
                server_name: name.context("no server name")?.name,
                inbound_port: transport
                    .context("no inbound port")?
                    .inbound_port
                    .try_into()?,
            });
        }
        bail!("the stream of {authority} ended")
    }
}

/// A channel to the control plane, which must prove that it is this service account of Linkerd.
async fn connect(
    netns: &Netns,
    mut config: ClientConfig,
    account: &str,
    port: u16,
) -> Result<Channel> {
    // A proxy offers no protocol to the control plane.
    config.alpn_protocols.clear();
    let address = (Cluster::First.control_plane().v4, port).into();
    let socket = netns.enter(TcpSocket::new_v4)??.connect(address).await?;
    let name = ServerName::try_from(format!("{account}.linkerd.{SUFFIX}"))?;
    let stream = TlsConnector::from(Arc::new(config))
        .connect(name, socket)
        .await?;
    let endpoint = Channel::from_static("http://control-plane");
    Ok(endpoint
        .connect_with_connector(Connected(Some(stream)))
        .await?)
}

/// A connector that returns one existing connection.
struct Connected(Option<TlsStream<TcpStream>>);

impl tonic::codegen::Service<http::Uri> for Connected {
    type Response = TokioIo<TlsStream<TcpStream>>;
    type Error = anyhow::Error;
    type Future = Ready<Result<Self::Response>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Uri) -> Self::Future {
        ready(
            self.0
                .take()
                .map(TokioIo::new)
                .context("the connection was lost"),
        )
    }
}
