// SPDX-License-Identifier: Apache-2.0
//! Publishes the certificates that an agent sends for one identity. After a failure, the last one stays in use until it expires.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use spiffe::SpiffeId;
use tokio::sync::{Notify, watch};
use tokio::time::sleep;

use super::CertificateState;
use super::renewal::{FetchContext, check_validity};
use crate::{BoxFuture, CertificateError, WorkloadCertificate};

/// How often the current certificate is compared with the clock.
const EXPIRY_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// An agent that holds the keys, and sends each new certificate or set of roots.
pub trait CertificateFeed: Send + Sync {
    /// For messages, such as "the SPIRE agent at /run/agent.sock".
    fn name(&self) -> &str;

    /// Sends the certificates of an identity until the subscription fails, and returns why. It is then called again.
    fn subscribe<'a>(&'a self, sender: &'a FeedSender) -> BoxFuture<'a, CertificateError>;
}

/// Takes the updates of one identity.
pub struct FeedSender {
    identity: SpiffeId,
    context: Arc<FetchContext>,
    waiting: Arc<Notify>,
    publish: watch::Sender<CertificateState>,
}

impl FeedSender {
    pub fn identity(&self) -> &SpiffeId {
        &self.identity
    }

    /// Waits until a connection has asked for the certificate in vain.
    pub async fn wanted(&self) {
        self.waiting.notified().await;
    }

    /// Replaces the current certificate.
    ///
    /// # Errors
    /// It is for another identity, or peers would reject it.
    pub fn send(&self, fresh: WorkloadCertificate) -> Result<(), CertificateError> {
        if *fresh.identity() != self.identity {
            return Err(CertificateError::WrongIdentity {
                expected: self.identity.clone(),
                found: fresh.identity().clone(),
            });
        }
        let fresh = self.context.with_revocation(fresh);
        let certificate = check_validity(fresh, self.current().as_deref(), (self.context.clock)())?;
        self.publish.send_replace(CertificateState::Available {
            certificate,
            renewal_failure: None,
        });
        Ok(())
    }

    /// Records why there is no new certificate.
    pub fn report(&self, error: CertificateError) {
        if error != CertificateError::NoProcess && self.failure().as_ref() != Some(&error) {
            tracing::warn!(identity = %self.identity, %error, "failed to fetch certificate");
        }
        self.publish.send_replace(match self.current() {
            Some(certificate) => CertificateState::Available {
                certificate,
                renewal_failure: Some(error),
            },
            None => CertificateState::Unavailable(error),
        });
    }

    /// The published certificate, unless it has expired.
    fn current(&self) -> Option<Arc<WorkloadCertificate>> {
        let CertificateState::Available { certificate, .. } = &*self.publish.borrow() else {
            return None;
        };
        (certificate.not_after() > (self.context.clock)()).then(|| Arc::clone(certificate))
    }

    fn failure(&self) -> Option<CertificateError> {
        match &*self.publish.borrow() {
            CertificateState::Initializing => None,
            CertificateState::Available {
                renewal_failure, ..
            } => renewal_failure.clone(),
            CertificateState::Unavailable(error) => Some(error.clone()),
        }
    }

    /// An agent that has lost its server reports no error. It only stops renewing.
    async fn report_silence(&self, agent: &str) -> Infallible {
        sleep(self.context.config.fetch_timeout).await;
        loop {
            let now = (self.context.clock)();
            if self
                .current()
                .is_none_or(|current| is_overdue(&current, now))
            {
                let silence = || {
                    CertificateError::Feed(format!(
                        "{agent} has sent no new certificate in time: check its log and its server"
                    ))
                };
                self.report(self.failure().unwrap_or_else(silence));
            }
            sleep(EXPIRY_CHECK_INTERVAL).await;
        }
    }
}

/// Agents renew at about half of the lifetime.
fn is_overdue(certificate: &WorkloadCertificate, now: SystemTime) -> bool {
    let lifetime = certificate
        .not_after()
        .duration_since(certificate.not_before());
    now + lifetime.unwrap_or_default() / 3 > certificate.not_after()
}

/// Runs until the task is aborted.
pub(super) async fn follow(
    feed: Arc<dyn CertificateFeed>,
    identity: SpiffeId,
    context: Arc<FetchContext>,
    waiting: Arc<Notify>,
    publish: watch::Sender<CertificateState>,
) {
    let sender = FeedSender {
        identity,
        context,
        waiting,
        publish,
    };
    // The agent is on this node, so the delay need not grow.
    let subscribing = async {
        loop {
            sender.report(feed.subscribe(&sender).await);
            sleep(sender.context.config.backoff_min).await;
        }
    };
    tokio::select! {
        () = subscribing => {}
        never = sender.report_silence(feed.name()) => match never {},
    }
}
