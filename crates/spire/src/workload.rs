// SPDX-License-Identifier: Apache-2.0
//! A client of the SPIFFE Workload API. The agent attests the process that connects.

use std::convert::Infallible;
use std::path::Path;

use identity::{BoxFuture, CertificateError, CertificateFeed, FeedSender};
use proto::workload_api::SvidRequest;
use proto::workload_api::spiffe_workload_api_client::SpiffeWorkloadApiClient;
use tonic::metadata::MetadataValue;

use crate::agent::{Agent, AgentError, Svid, select};

/// Required in every request (SPIFFE Workload Endpoint §3).
const SECURITY_HEADER: &str = "workload.spiffe.io";

/// The certificate of this process.
#[derive(Debug)]
pub struct WorkloadApi(Agent);

impl WorkloadApi {
    /// Connects at the first subscription.
    pub fn new(socket: &Path) -> Self {
        Self(Agent::new(socket))
    }

    async fn follow(&self, sender: &FeedSender) -> Result<Infallible, AgentError> {
        let mut request = tonic::Request::new(SvidRequest {});
        request
            .metadata_mut()
            .insert(SECURITY_HEADER, MetadataValue::from_static("true"));
        let mut client = SpiffeWorkloadApiClient::new(self.0.connect().await?);
        let mut responses = client.fetch_x509svid(request).await?.into_inner();

        loop {
            let svids = responses.message().await?.ok_or(AgentError::Closed)?.svids;
            // An agent serves one trust domain.
            let roots = svids
                .first()
                .map(|svid| svid.bundle.clone())
                .unwrap_or_default();
            let svids = svids.into_iter().map(|svid| Svid {
                chain: svid.chain,
                key: svid.key.into(),
            });
            sender.send(select(&Vec::from_iter(svids), sender.identity(), &roots)?)?;
        }
    }
}

impl CertificateFeed for WorkloadApi {
    fn name(&self) -> &str {
        &self.0.name
    }

    fn subscribe<'a>(&'a self, sender: &'a FeedSender) -> BoxFuture<'a, CertificateError> {
        Box::pin(async move {
            let Err(error) = self.follow(sender).await;
            self.0.failure(&error)
        })
    }
}
