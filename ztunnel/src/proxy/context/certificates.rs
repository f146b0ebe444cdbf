// SPDX-License-Identifier: Apache-2.0
//! The certificate source of a pod. For a newly started pod it retries errors instead of failing at once: the CA may
//! learn of a pod slightly later than its node does, and rejects it until then. A pod that had no process to attest counts as
//! newly started too, however long it waited for its image.

use std::sync::Arc;
use std::time::Duration;

use identity::{BoxFuture, CertificateError, CertificateSource, Certificates, WorkloadCertificate};
use spiffe::SpiffeId;
use tokio::time::{Instant, sleep_until};

/// How often to check again after an error. Requests to the CA follow the certificate manager's own backoff.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct RetryingCertificates {
    pub(super) certificates: Certificates,
    pub(super) started: Instant,
    /// For how long after a start an error is not final.
    pub(super) grace: Duration,
}

impl CertificateSource for RetryingCertificates {
    fn certificate(
        &self,
        id: &SpiffeId,
    ) -> BoxFuture<'_, Result<Arc<WorkloadCertificate>, CertificateError>> {
        let id = id.clone();
        Box::pin(async move {
            retry(self.started, self.grace, || {
                self.certificates.certificate(&id)
            })
            .await
        })
    }
}

async fn retry<T, A: Future<Output = Result<T, CertificateError>>>(
    started: Instant,
    grace: Duration,
    fetch: impl Fn() -> A,
) -> Result<T, CertificateError> {
    let mut result = fetch().await;
    let deadline = match result {
        Err(CertificateError::NoProcess) => Instant::now() + grace,
        _ => started + grace,
    };
    while result.is_err() && Instant::now() < deadline {
        sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
        result = fetch().await;
    }
    result
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    const GRACE: Duration = Duration::from_secs(15);

    fn refusal() -> CertificateError {
        CertificateError::Feed("no".into())
    }

    /// Runs against a source that fails `failures` times, for a pod of this age. Returns the result and the elapsed time.
    async fn run(
        error: CertificateError,
        failures: u32,
        age: Duration,
    ) -> (Result<u32, CertificateError>, Duration) {
        let started = Instant::now();
        tokio::time::advance(age).await;
        let calls = Cell::new(0);
        let result = retry(started, GRACE, || {
            calls.set(calls.get() + 1);
            let fails = calls.get() <= failures;
            std::future::ready(if fails {
                Err(error.clone())
            } else {
                Ok(calls.get())
            })
        });
        (result.await, started.elapsed() - age)
    }

    #[tokio::test(start_paused = true)]
    async fn errors_are_retried_during_the_grace_period() {
        assert_eq!(
            run(refusal(), 0, Duration::ZERO).await,
            (Ok(1), Duration::ZERO)
        );
        assert_eq!(
            run(refusal(), 3, Duration::ZERO).await,
            (Ok(4), POLL_INTERVAL * 3)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn last_error_is_returned_after_the_grace_period() {
        let left = Duration::from_millis(250);
        assert_eq!(
            run(refusal(), u32::MAX, GRACE - left).await,
            (Err(refusal()), left)
        );
        assert_eq!(
            run(refusal(), u32::MAX, GRACE).await,
            (Err(refusal()), Duration::ZERO)
        );
    }

    #[tokio::test(start_paused = true)]
    async fn an_old_pod_without_a_process_gets_a_grace_period_of_its_own() {
        use CertificateError::NoProcess;
        assert_eq!(
            run(NoProcess, 3, GRACE * 10).await,
            (Ok(4), POLL_INTERVAL * 3)
        );
        assert_eq!(
            run(NoProcess, u32::MAX, GRACE * 10).await,
            (Err(NoProcess), GRACE)
        );
    }
}
