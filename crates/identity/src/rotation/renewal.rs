// SPDX-License-Identifier: Apache-2.0
//! The certificate renewal task of one identity: fetch, publish, sleep.
//!
//! Publishes its state on a watch channel. The tasks share only the limit on concurrent CA requests.
//!
//! Deadlines use both clocks, and the earlier one wins: the wall clock can be stepped, and the monotonic clock stops
//! during suspend.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use rand::RngExt;
use spiffe::SpiffeId;
use time::OffsetDateTime;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::{CertificateState, Clock, Config, Signer};
use crate::certificate::{csr, generate_key};
use crate::directory::RestoreError;
use crate::{CaClient, CertificateError, CsrRequest, PeerRole, WorkloadCertificate};

/// The longest sleep before the wall clock is read again, so that renewal follows soon after a suspend or a clock step.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// State shared by all renewal tasks.
pub(super) struct FetchContext {
    pub(super) signer: Signer,
    pub(super) config: Config,
    pub(super) clock: Clock,
    pub(super) permits: Arc<Semaphore>,
    pub(super) background_permits: Arc<Semaphore>,
}

impl FetchContext {
    pub(super) fn with_revocation(
        &self,
        certificate: WorkloadCertificate,
    ) -> Arc<WorkloadCertificate> {
        Arc::new(match &self.config.revocation {
            Some(revocation) => certificate.with_revocation(revocation.clone()),
            None => certificate,
        })
    }
}

/// The renewal task of one identity.
pub(super) struct Renewer {
    pub(super) identity: SpiffeId,
    pub(super) ca: Arc<dyn CaClient>,
    pub(super) context: Arc<FetchContext>,
    pub(super) waiting: Arc<Notify>,
    pub(super) renewal: watch::Receiver<Duration>,
    pub(super) publish: watch::Sender<CertificateState>,
}

/// Permits of one fetch.
struct FetchPermit {
    _total: OwnedSemaphorePermit,
    _background: Option<OwnedSemaphorePermit>,
}

impl Renewer {
    /// Fetches and renews the certificate until the task is aborted.
    pub(super) async fn run(mut self) {
        let mut current = self.restore();
        let mut failures = 0;
        loop {
            // This fetch satisfies all earlier renewal requests.
            self.renewal.borrow_and_update();
            let permit = self.acquire().await;
            let fetched = self.fetch().await;
            drop(permit);

            let now = (self.context.clock)();
            let jitter = rand::rng().random_range(-1.0..=1.0);
            current = current.filter(|certificate| certificate.not_after() > now);
            let fetched = fetched.and_then(|fresh| check_validity(fresh, current.as_deref(), now));
            let delay = match fetched {
                Ok(fresh) => {
                    let renew_after = fresh.refresh_after(now, jitter);
                    self.publish_available(&fresh, None);
                    let early = fresh.not_before() > now;
                    if early {
                        tracing::warn!(
                            identity = %self.identity,
                            not_before = ?fresh.not_before(),
                            "certificate is not valid yet by this machine's clock, which may be skewed"
                        );
                    }
                    current = Some(fresh);
                    if early || renew_after.is_zero() {
                        // Clock skew between the CA and this node. Retry, but with backoff.
                        failures += 1;
                        backoff(&self.context.config, failures, jitter)
                    } else {
                        failures = 0;
                        renew_after
                    }
                }
                Err(error) => {
                    failures += 1;
                    tracing::warn!(identity = %self.identity, %error, failures, "failed to fetch certificate");
                    let delay = backoff(&self.context.config, failures, jitter);
                    match &current {
                        Some(certificate) => {
                            self.publish_available(certificate, Some(error));
                            let remaining = certificate.not_after().duration_since(now);
                            let remaining = remaining.unwrap_or_default();
                            cap_near_expiry(delay, remaining, &self.context.config)
                        }
                        None => {
                            self.publish
                                .send_replace(CertificateState::Unavailable(error));
                            delay
                        }
                    }
                }
            };
            self.sleep(now, delay).await;
        }
    }

    /// Acquires the permits for one fetch. Background fetches leave some permits for waiting connections, and a waiting
    /// connection promotes its identity's fetch out of the background queue.
    async fn acquire(&self) -> FetchPermit {
        let never_closed = "the fetch semaphores are never closed";
        let total = || Arc::clone(&self.context.permits).acquire_owned();
        let background = async {
            let background = Arc::clone(&self.context.background_permits)
                .acquire_owned()
                .await
                .expect(never_closed);
            (total().await.expect(never_closed), background)
        };
        tokio::select! {
            biased;
            () = self.waiting.notified() => FetchPermit {
                _total: total().await.expect(never_closed),
                _background: None,
            },
            (total, background) = background => FetchPermit {
                _total: total,
                _background: Some(background),
            },
        }
    }

    async fn fetch(&self) -> Result<Arc<WorkloadCertificate>, CertificateError> {
        let request_failed = |error: rcgen::Error| CertificateError::Request {
            identity: self.identity.clone(),
            reason: error.to_string(),
        };
        let key = generate_key().map_err(request_failed)?;
        let request = CsrRequest {
            csr_pem: csr(&self.identity, &key).map_err(request_failed)?,
            identity: self.identity.clone(),
            ttl: self.context.config.ttl,
        };
        let timeout = self.context.config.fetch_timeout;
        let chain = tokio::time::timeout(timeout, self.ca.sign(request))
            .await
            .map_err(|_| CertificateError::TimedOut {
                ca: self.ca.name().to_owned(),
                identity: self.identity.clone(),
                after: timeout,
            })??;
        let certificate =
            WorkloadCertificate::from_parts(Some(&self.identity), &chain, key.serialized_der())?;
        // An invalid certificate must not replace one that can still authenticate the next request.
        if let Some(directory) = self.ca.output()
            && certificate.is_valid()
            && let Err(error) = directory.store(&certificate, &Zeroizing::new(key.serialize_pem()))
        {
            let path = directory.0.display();
            tracing::error!(%path, %error, "failed to store the certificate; renewal stops when the stored one expires");
        }
        Ok(self.context.with_revocation(certificate))
    }

    /// Publishes the certificate that an earlier process stored, if it is still valid.
    fn restore(&self) -> Option<Arc<WorkloadCertificate>> {
        let directory = self.ca.output()?;
        let restored = directory.restore(&self.identity).transpose()?;
        let verified = restored.and_then(|certificate| -> Result<_, RestoreError> {
            let certificate = self.context.with_revocation(certificate);
            certificate.valid_path().map_err(Box::new)?;
            Ok(certificate)
        });

        let path = directory.0.display();
        match verified {
            Ok(certificate) => {
                tracing::info!(%path, "using the stored certificate until it is renewed");
                self.publish_available(&certificate, None);
                Some(certificate)
            }
            Err(error) => {
                tracing::warn!(%path, %error, "not using the stored certificate for traffic");
                None
            }
        }
    }

    fn publish_available(
        &self,
        certificate: &Arc<WorkloadCertificate>,
        renewal_failure: Option<CertificateError>,
    ) {
        self.publish.send_replace(CertificateState::Available {
            certificate: Arc::clone(certificate),
            renewal_failure,
        });
    }

    /// Sleeps until `delay` after `now` by either clock. A renewal request or a waiting connection shortens the sleep.
    async fn sleep(&mut self, now: SystemTime, delay: Duration) {
        let start = Instant::now();
        let mut deadline = FetchDeadline {
            wall: now + delay,
            monotonic: start + delay,
        };
        while let Some(remaining) = deadline.remaining((self.context.clock)(), Instant::now()) {
            tokio::select! {
                () = tokio::time::sleep(remaining.min(CLOCK_CHECK_INTERVAL)) => {}
                Ok(()) = self.renewal.changed() => {
                    let spread = *self.renewal.borrow_and_update();
                    let delay = spread.mul_f64(rand::rng().random_range(0.0..=1.0));
                    deadline.monotonic = deadline.monotonic.min(Instant::now() + delay);
                }
                () = self.waiting.notified() => {
                    deadline.monotonic = deadline.monotonic.min(start + self.context.config.backoff_max_urgent);
                }
            }
        }
    }
}

/// The time of the next fetch, by the wall clock and by the monotonic clock.
struct FetchDeadline {
    wall: SystemTime,
    monotonic: Instant,
}

impl FetchDeadline {
    /// The time until the earlier deadline; `None` once it has passed.
    fn remaining(&self, wall_now: SystemTime, monotonic_now: Instant) -> Option<Duration> {
        let wall = self.wall.duration_since(wall_now).unwrap_or_default();
        let monotonic = self.monotonic.saturating_duration_since(monotonic_now);
        Some(wall.min(monotonic)).filter(|remaining| !remaining.is_zero())
    }
}

/// Rejects a new certificate that has already expired, that is not valid yet while the current one is, or whose chain peers
/// would reject. Only the mesh's own CA checks its chain beforehand.
pub(super) fn check_validity(
    fresh: Arc<WorkloadCertificate>,
    current: Option<&WorkloadCertificate>,
    now: SystemTime,
) -> Result<Arc<WorkloadCertificate>, CertificateError> {
    if fresh.not_after() <= now {
        let end = OffsetDateTime::from(fresh.not_after());
        return Err(CertificateError::Expired {
            identity: fresh.identity().clone(),
            reason: format!(
                "by this machine's clock, the one that the CA just issued expired on {end}; do their clocks \
                 differ?"
            ),
        });
    }
    if fresh.not_before() > now && current.is_some_and(|current| current.not_before() <= now) {
        return Err(CertificateError::NotYetValid {
            identity: fresh.identity().clone(),
            not_before: fresh.not_before().into(),
        });
    }

    for role in [PeerRole::Client, PeerRole::Server] {
        fresh
            .build_path(role)
            .map_err(|cause| CertificateError::Unverifiable {
                identity: fresh.identity().clone(),
                cause,
            })?;
    }
    Ok(fresh)
}

/// Shortens the backoff as the current certificate nears expiry, so that a long delay does not skip the last attempts.
fn cap_near_expiry(delay: Duration, remaining: Duration, config: &Config) -> Duration {
    delay
        .min((remaining / 4).max(config.backoff_min))
        .min(remaining)
}

/// Exponential backoff after `failures` consecutive failures: capped, with ±20 % jitter (`jitter` from -1.0 to 1.0).
fn backoff(config: &Config, failures: u32, jitter: f64) -> Duration {
    const JITTER: f64 = 0.2;
    const MAX_DOUBLINGS: u32 = 16;
    let delay = ExponentialBuilder::new()
        .with_min_delay(config.backoff_min)
        .with_max_delay(config.backoff_max)
        .without_max_times()
        .build()
        .nth(failures.saturating_sub(1).min(MAX_DOUBLINGS) as usize)
        .unwrap_or(config.backoff_max);
    delay.mul_f64(1.0 + JITTER * jitter.clamp(-1.0, 1.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_earlier_of_the_two_deadlines_applies() {
        const MINUTE: Duration = Duration::from_secs(60);
        let (wall, monotonic) = (SystemTime::UNIX_EPOCH + 1000 * MINUTE, Instant::now());
        let deadline = FetchDeadline {
            wall: wall + MINUTE,
            monotonic: monotonic + MINUTE,
        };
        for (wall, monotonic, expected) in [
            (wall, monotonic, Some(MINUTE)),
            // Stepped forward, stepped back, stepped back a minute ago.
            (wall + MINUTE, monotonic, None),
            (wall - 60 * MINUTE, monotonic, Some(MINUTE)),
            (wall - 60 * MINUTE, monotonic + MINUTE, None),
        ] {
            assert_eq!(
                deadline.remaining(wall, monotonic),
                expected,
                "{wall:?}, {monotonic:?}"
            );
        }
    }

    #[test]
    fn backoff_shortens_as_the_certificate_nears_expiry() {
        let config = Config::default();
        let second = Duration::from_secs;
        for (delay, remaining, expected) in [
            (second(30), second(3600), second(30)),
            (second(30), second(40), second(10)),
            (second(30), second(2), second(1)),
            (second(30), second(0), second(0)),
            (second(1), second(3600), second(1)),
        ] {
            assert_eq!(cap_near_expiry(delay, remaining, &config), expected);
        }
    }

    #[test]
    fn backoff_doubles_up_to_its_cap_with_jitter() {
        let config = Config {
            backoff_min: Duration::from_secs(1),
            backoff_max: Duration::from_secs(30),
            ..Config::default()
        };
        for (failures, jitter, expected) in [
            (1, 0.0, 1.0),
            (2, 0.0, 2.0),
            (5, 0.0, 16.0),
            (6, 0.0, 30.0),
            (u32::MAX, 0.0, 30.0),
            (1, 1.0, 1.2),
            (1, -1.0, 0.8),
            (6, 1.0, 36.0),
        ] {
            let delay = backoff(&config, failures, jitter).as_secs_f64();
            assert!(
                (delay - expected).abs() < 1e-6,
                "failure {failures}, jitter {jitter}: {delay}, expected {expected}"
            );
        }
    }
}
