// SPDX-License-Identifier: Apache-2.0
//! A client of SPIRE's Delegated Identity API. ztunnel names a process of a pod, and the agent attests it.
//!
//! The pods of one service account share a certificate, so one attested process serves them all. When its entry is removed,
//! usually together with its pod, the next subscription finds another.

use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use capture::processes::PodProcess;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt as _, TryFutureExt as _, TryStreamExt as _};
use identity::{BoxFuture, CertificateError, CertificateFeed, FeedSender};
use proto::delegated_identity::delegated_identity_client::DelegatedIdentityClient;
use proto::delegated_identity::{BundlesRequest, BundlesResponse, SvidWithKey, SvidsRequest};
use spiffe::SpiffeId;
use tokio::time::MissedTickBehavior;
use tokio_stream::StreamMap;
use tonic::transport::Channel;
use tonic::{Response, Status, Streaming};

use crate::agent::{Agent, AgentError, Svid, select};
use crate::containers::Containers;

/// How often new containers are looked for, while none has the identity.
const RESCAN_INTERVAL: Duration = Duration::from_secs(1);

/// Returns the UIDs of this node's pods that have an identity.
pub type PodsOfIdentity = Box<dyn Fn(&SpiffeId) -> Vec<String> + Send + Sync>;

type Client = DelegatedIdentityClient<Channel>;
type SvidStream = BoxStream<'static, Result<Vec<Svid>, Status>>;

/// The certificates of this node's pods.
pub struct DelegatedIdentity {
    agent: Agent,
    containers: Containers,
    pods: PodsOfIdentity,
}

impl DelegatedIdentity {
    /// `proc` shows the processes of the agent's PID namespace. Connects at the first subscription.
    pub fn new(admin_socket: &Path, proc: PathBuf, pods: PodsOfIdentity) -> Self {
        Self {
            agent: Agent::new(admin_socket),
            containers: Containers::new(proc),
            pods,
        }
    }

    async fn follow(&self, sender: &FeedSender) -> Result<Infallible, AgentError> {
        let identity = sender.identity();
        let mut client = Client::new(self.agent.connect().await?);
        let mut bundles = client
            .subscribe_to_x509_bundles(BundlesRequest {})
            .await?
            .into_inner();
        let mut roots = next_roots(&mut bundles, identity).await?;

        let (mut svids, mut updates) = loop {
            tokio::select! {
                attested = self.attest(&client, sender, &roots) => break attested?,
                next = next_roots(&mut bundles, identity) => roots = next?,
            }
        };
        loop {
            sender.send(select(&svids, identity, &roots)?)?;
            // A new SVID may need the new roots.
            tokio::select! {
                biased;
                next = next_roots(&mut bundles, identity) => roots = next?,
                next = updates.next() => svids = next.ok_or(AgentError::Closed)??,
            }
        }
    }

    /// Waits until a container of the identity's pods has its SVID, and returns that response and the following ones.
    ///
    /// All containers are attested at once. Entries may select any of them, and by default the agent takes 30 s to refuse a
    /// pod's sandbox, which the kubelet does not list.
    async fn attest(
        &self,
        client: &Client,
        sender: &FeedSender,
        roots: &[u8],
    ) -> Result<(Vec<Svid>, SvidStream), AgentError> {
        let mut attempts = StreamMap::<PodProcess, SvidStream>::new();
        let mut rescan = tokio::time::interval(RESCAN_INTERVAL);
        rescan.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut has_no_process = false;
        loop {
            let (process, response) = tokio::select! {
                Some(next) = attempts.next() => next,
                // A connection shows that a container has started.
                () = sender.wanted(), if has_no_process => {
                    rescan.reset_immediately();
                    continue;
                }
                _ = rescan.tick() => {
                    let mut earlier = std::mem::take(&mut attempts);
                    for process in self.containers.of_pods(&(self.pods)(sender.identity())).await? {
                        let stream = earlier.remove(&process).unwrap_or_else(|| subscribe(client.clone(), process.pid));
                        attempts.insert(process, stream);
                    }
                    has_no_process = attempts.is_empty();
                    if has_no_process {
                        sender.report(CertificateError::NoProcess);
                    }
                    continue;
                }
            };

            // The delegate must make sure that the agent has not attested a reused PID.
            if !self.containers.is_current(&process) {
                continue;
            }
            let svids = response.map_err(AgentError::from);
            match svids.and_then(|svids| select(&svids, sender.identity(), roots).map(|_| svids)) {
                Ok(svids) => {
                    return Ok((svids, attempts.remove(&process).ok_or(AgentError::Closed)?));
                }
                Err(error) => sender.report(self.agent.failure(&error)),
            }
        }
    }
}

fn subscribe(mut client: Client, pid: i32) -> SvidStream {
    let convert = |svid: SvidWithKey| Svid {
        chain: svid.chain.unwrap_or_default().certificates.concat(),
        key: svid.key.into(),
    };
    let opening = async move { client.subscribe_to_x509svi_ds(SvidsRequest { pid }).await };
    let responses = opening.map_ok(Response::into_inner).try_flatten_stream();
    responses
        .map_ok(move |response| response.svids.into_iter().map(convert).collect())
        .boxed()
}

/// The roots of the identity's trust domain. Cancel safe.
async fn next_roots(
    bundles: &mut Streaming<BundlesResponse>,
    identity: &SpiffeId,
) -> Result<Vec<u8>, AgentError> {
    let mut bundles = bundles.message().await?.ok_or(AgentError::Closed)?.bundles;
    let expected = identity.trust_domain().to_owned();
    bundles
        .remove(&format!("spiffe://{expected}"))
        .ok_or_else(|| AgentError::OtherTrustDomain {
            found: Vec::from_iter(bundles.into_keys()).join(", "),
            expected,
        })
}

impl CertificateFeed for DelegatedIdentity {
    fn name(&self) -> &str {
        &self.agent.name
    }

    fn subscribe<'a>(&'a self, sender: &'a FeedSender) -> BoxFuture<'a, CertificateError> {
        Box::pin(async move {
            let Err(error) = self.follow(sender).await;
            self.agent.failure(&error)
        })
    }
}
