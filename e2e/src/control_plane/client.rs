// SPDX-License-Identifier: Apache-2.0
//! A lightweight xDS and CA client. It keeps only resource names and versions, so that many fit into one process.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use identity::{
    CaClient as _, ControlPlane as Plane, ControlPlaneConfig, CsrRequest, IstioCa, RootSource,
    Secret, TokenSource,
};
use proto::ads::aggregated_discovery_service_client::AggregatedDiscoveryServiceClient;
use proto::ads::{DeltaDiscoveryRequest, DeltaDiscoveryResponse, Node};
use proto::{ADDRESS_TYPE_URL, AUTHORIZATION_TYPE_URL};
use spiffe::SpiffeId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use super::ControlPlane;
use crate::workloads::cert_probe::signing_request;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(300);
const MAX_MESSAGE_SIZE: usize = 200 << 20;

/// Resource versions by name.
pub type ResourceVersions = BTreeMap<String, String>;

/// The connection settings of one pod's clients.
#[derive(Clone)]
pub struct ClientFactory {
    plane: Plane,
}

impl ClientFactory {
    pub fn new(plane: &ControlPlane) -> Result<Self> {
        Self::with_token(plane, plane.token())
    }

    pub fn with_token(plane: &ControlPlane, token: &str) -> Result<Self> {
        let config = ControlPlaneConfig {
            address: format!("https://{}", plane.address()),
            root: RootSource::File(plane.roots()),
            token: TokenSource::Literal(Secret::from(token.to_owned())),
            cluster_id: "Kubernetes".to_owned(),
            alt_hostname: plane.server_name.map(str::to_owned),
            headers: Vec::new(),
        };
        Ok(Self {
            plane: Plane::new(config)?,
        })
    }
}

impl ClientFactory {
    /// Requests a certificate for an identity, as a node proxy does. Returns the PEM chain, leaf first.
    pub async fn request_certificate(&self, identity: &SpiffeId) -> Result<Vec<String>> {
        let (csr_pem, _key) = signing_request(identity)?;
        let request = CsrRequest {
            csr_pem,
            identity: identity.clone(),
            ttl: Duration::from_secs(600),
        };
        let signing = IstioCa::new(self.plane.clone()).sign(request).await;
        signing.context("the certificate request failed")
    }
}

pub struct XdsClient {
    requests: mpsc::Sender<DeltaDiscoveryRequest>,
    responses: Streaming<DeltaDiscoveryResponse>,
}

impl XdsClient {
    /// Opens a wildcard subscription, like a ztunnel that already has `versions`.
    pub async fn open(
        factory: &ClientFactory,
        number: usize,
        versions: &ResourceVersions,
    ) -> Result<Self> {
        let subscribe = |type_url: &str| {
            let initial = (type_url == ADDRESS_TYPE_URL).then(|| versions.clone());
            DeltaDiscoveryRequest {
                node: Some(Node {
                    id: format!(
                        "ztunnel~127.0.0.1~ztunnel-{number}.istio-system~istio-system.svc.cluster.local"
                    ),
                    ..Node::default()
                }),
                type_url: type_url.to_owned(),
                initial_resource_versions: initial.unwrap_or_default(),
                ..DeltaDiscoveryRequest::default()
            }
        };
        let first = [ADDRESS_TYPE_URL, AUTHORIZATION_TYPE_URL].map(subscribe);
        Self::open_with(factory, first.into()).await
    }

    /// Opens a stream that starts with these requests, of which there may be 16.
    pub async fn open_with(
        factory: &ClientFactory,
        first: Vec<DeltaDiscoveryRequest>,
    ) -> Result<Self> {
        let channel = factory.plane.channel().await?;
        let (requests, queue) = mpsc::channel(16);
        for request in first {
            requests.send(request).await?;
        }
        let mut client = AggregatedDiscoveryServiceClient::new(channel)
            .max_decoding_message_size(MAX_MESSAGE_SIZE);
        let stream = client
            .delta_aggregated_resources(ReceiverStream::new(queue))
            .await?;
        Ok(Self {
            requests,
            responses: stream.into_inner(),
        })
    }

    /// Waits for the first Address response and returns the names and versions in it.
    pub async fn initial_sync(mut self) -> Result<(Self, ResourceVersions)> {
        let response = self.next_addresses().await?;
        let resources = response.resources.into_iter();
        let sent = resources
            .map(|resource| (resource.name, resource.version))
            .collect();
        Ok((self, sent))
    }

    /// Waits for the next Address push and returns its number of resources.
    pub async fn next_push(mut self) -> Result<(Self, usize)> {
        let response = self.next_addresses().await?;
        Ok((self, response.resources.len()))
    }

    /// Waits for the next Address response. Every response is ACKed.
    pub async fn next_addresses(&mut self) -> Result<DeltaDiscoveryResponse> {
        self.next_of(ADDRESS_TYPE_URL).await
    }

    /// Waits for the next response of a type. Every response is ACKed.
    pub async fn next_of(&mut self, type_url: &str) -> Result<DeltaDiscoveryResponse> {
        loop {
            let message = tokio::time::timeout(RESPONSE_TIMEOUT, self.responses.message()).await;
            let Some(response) = message.context("timed out waiting for an xDS response")?? else {
                bail!("the control plane closed the stream");
            };
            let ack = DeltaDiscoveryRequest {
                type_url: response.type_url.clone(),
                response_nonce: response.nonce.clone(),
                ..DeltaDiscoveryRequest::default()
            };
            self.requests.send(ack).await?;
            if response.type_url == type_url {
                return Ok(response);
            }
        }
    }
}
