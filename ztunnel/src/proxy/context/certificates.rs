// SPDX-License-Identifier: Apache-2.0
//! The certificate source of a pod. For a newly started pod it retries errors instead of failing at once: the CA may
//! learn of a pod slightly later than its node does, and rejects it until then.

use std::sync::Arc;
use std::time::Duration;

use identity::{BoxFuture, CertificateError, CertificateSource, Certificates, WorkloadCertificate};
use spiffe::SpiffeId;
use tokio::time::{Instant, sleep_until};

/// How often to check again after an error. Requests to the CA follow the certificate manager's own backoff.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(super) struct RetryingCertificates {
    pub(super) certificates: Certificates,
    /// After this deadline an error is final.
    pub(super) deadline: Instant,
}

impl CertificateSource for RetryingCertificates {
    fn certificate(
        &self,
        id: &SpiffeId,
    ) -> BoxFuture<'_, Result<Arc<WorkloadCertificate>, CertificateError>> {
        let id = id.clone();
        Box::pin(
            async move { retry_until(self.deadline, || self.certificates.certificate(&id)).await },
        )
    }
}

async fn retry_until<T, E, A: Future<Output = Result<T, E>>>(
    deadline: Instant,
    fetch: impl Fn() -> A,
) -> Result<T, E> {
    loop {
        match fetch().await {
            Err(_) if Instant::now() < deadline => {
                sleep_until(deadline.min(Instant::now() + POLL_INTERVAL)).await;
            }
            result => return result,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    /// Runs against a source that fails `failures` times. Returns the result and the elapsed time.
    async fn run(failures: u32, deadline: Duration) -> (Result<u32, &'static str>, Duration) {
        let (start, calls) = (Instant::now(), Cell::new(0));
        let result = retry_until(start + deadline, || {
            calls.set(calls.get() + 1);
            let fails = calls.get() <= failures;
            std::future::ready(if fails { Err("no") } else { Ok(calls.get()) })
        });
        (result.await, start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn errors_are_retried_during_the_grace_period() {
        let grace = Duration::from_secs(15);
        assert_eq!(run(0, grace).await, (Ok(1), Duration::ZERO));
        assert_eq!(run(3, grace).await, (Ok(4), POLL_INTERVAL * 3));
    }

    #[tokio::test(start_paused = true)]
    async fn last_error_is_returned_after_the_grace_period() {
        let grace = Duration::from_millis(250);
        assert_eq!(run(u32::MAX, grace).await, (Err("no"), grace));
        assert_eq!(
            run(u32::MAX, Duration::ZERO).await,
            (Err("no"), Duration::ZERO)
        );
    }
}
