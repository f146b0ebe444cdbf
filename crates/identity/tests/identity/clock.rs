// SPDX-License-Identifier: Apache-2.0
//! Certificate renewal under clock steps on the node and on the CA.
#![expect(clippy::unwrap_used, reason = "a failed step of a test must stop it")]

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use identity::testing::{TestCa, Validity};
use identity::{
    BoxFuture, CaClient, CertificateError, CertificateState, Certificates, Clock, Config,
    CsrRequest,
};
use spiffe::SpiffeId;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

const SECOND: Duration = Duration::from_secs(1);
const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);
const SKEW: Duration = Duration::from_secs(120);

fn web() -> SpiffeId {
    "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap()
}

/// An adjustable offset in seconds from tokio's clock.
#[derive(Clone, Default)]
struct ClockOffset(Arc<AtomicI64>);

impl ClockOffset {
    fn set(&self, seconds: i64) {
        self.0.store(seconds, Ordering::SeqCst);
    }

    fn clock(&self) -> Clock {
        let (wall, start, offset) = (SystemTime::now(), Instant::now(), Arc::clone(&self.0));
        Arc::new(move || {
            let now = wall + start.elapsed();
            let seconds = offset.load(Ordering::SeqCst);
            let delta = Duration::from_secs(seconds.unsigned_abs());
            if seconds < 0 {
                now - delta
            } else {
                now + delta
            }
        })
    }
}

/// Signs certificates that are valid for an hour by its own clock.
struct FakeCa {
    signer: TestCa,
    clock: Clock,
    calls: AtomicUsize,
}

impl CaClient for FakeCa {
    fn sign(&self, request: CsrRequest) -> BoxFuture<'_, Result<Vec<String>, CertificateError>> {
        self.calls.fetch_add(1, Ordering::SeqCst);
        let now = (self.clock)();
        let validity = Validity {
            not_before: now - SKEW,
            not_after: now + request.ttl,
        };
        let chain = self
            .signer
            .sign_csr(&request.csr_pem, &request.identity, validity);
        Box::pin(async move { Ok(chain) })
    }
}

struct Fixture {
    certificates: Certificates,
    ca: Arc<FakeCa>,
    node_offset: ClockOffset,
    ca_offset: ClockOffset,
}

impl Fixture {
    fn new() -> Self {
        let (node_offset, ca_offset) = (ClockOffset::default(), ClockOffset::default());
        let ca = Arc::new(FakeCa {
            signer: TestCa::new("root"),
            clock: ca_offset.clock(),
            calls: AtomicUsize::new(0),
        });
        let config = Config {
            ttl: HOUR,
            ..Config::default()
        };
        let certificates = Certificates::with_clock(
            identity::Signer::Ca(Arc::clone(&ca) as _),
            config,
            Handle::current(),
            node_offset.clock(),
        );
        Self {
            certificates,
            ca,
            node_offset,
            ca_offset,
        }
    }

    fn calls(&self) -> usize {
        self.ca.calls.load(Ordering::SeqCst)
    }

    /// The last fetch or renewal error.
    fn failure(&self) -> Option<CertificateError> {
        match &self.certificates.states()[0].state {
            CertificateState::Available {
                renewal_failure, ..
            } => renewal_failure.clone(),
            CertificateState::Unavailable(error) => Some(error.clone()),
            CertificateState::Initializing => None,
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_clock_step_past_expiry_triggers_immediate_renewal() {
    let fixture = Fixture::new();
    let first = fixture.certificates.certificate(&web()).await.unwrap();
    let jump = 30 * MINUTE;
    // Both clocks jump, as when a machine that hosts both resumes from suspend.
    fixture.node_offset.set(2 * 3600);
    fixture.ca_offset.set(2 * 3600);
    let start = Instant::now();
    let second = fixture.certificates.certificate(&web()).await.unwrap();
    assert!(second.not_after() > first.not_after() + jump);
    assert!(
        start.elapsed() <= 3 * SECOND,
        "the caller waited for {:?}",
        start.elapsed()
    );
    assert_eq!(fixture.calls(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_node_far_ahead_of_the_ca_has_no_certificate_until_its_clock_is_corrected() {
    let fixture = Fixture::new();
    fixture.certificates.certificate(&web()).await.unwrap();
    fixture.node_offset.set(2 * 3600);
    sleep(3 * SECOND).await;
    let error = fixture.certificates.certificate(&web()).await.unwrap_err();
    assert!(
        error.to_string().contains("do their clocks differ?"),
        "{error}"
    );
    sleep(10 * MINUTE).await;
    fixture.node_offset.set(0);
    sleep(3 * SECOND).await;
    fixture.certificates.certificate(&web()).await.unwrap();
    assert_eq!(fixture.failure(), None);
}

#[tokio::test(start_paused = true)]
async fn a_node_whose_clock_was_set_back_still_renews_before_expiry() {
    let fixture = Fixture::new();
    let first = fixture.certificates.certificate(&web()).await.unwrap();
    fixture.node_offset.set(-24 * 3600);
    // By the rest of the mesh's clocks, the first certificate expires in an hour.
    let end = first.not_after();
    for _ in 0..6 {
        sleep(10 * MINUTE).await;
        let current = fixture.certificates.certificate(&web()).await.unwrap();
        assert!(current.not_after() > (fixture.ca.clock)() + 20 * MINUTE);
    }
    let current = fixture.certificates.certificate(&web()).await.unwrap();
    assert!(current.not_after() > end);
}

#[tokio::test(start_paused = true)]
async fn a_ca_whose_clock_is_ahead_does_not_replace_a_valid_certificate() {
    let fixture = Fixture::new();
    let first = fixture.certificates.certificate(&web()).await.unwrap();
    fixture.ca_offset.set(2 * 3600);
    sleep(50 * MINUTE).await;
    let kept = fixture.certificates.certificate(&web()).await.unwrap();
    assert!(Arc::ptr_eq(&kept, &first));
    let failure = fixture.failure().unwrap();
    assert!(
        matches!(failure, CertificateError::NotYetValid { .. }),
        "{failure}"
    );
    fixture.ca_offset.set(0);
    sleep(3 * MINUTE).await;
    let renewed = fixture.certificates.certificate(&web()).await.unwrap();
    assert!(renewed.not_after() > first.not_after() + 40 * MINUTE);
    assert_eq!(fixture.failure(), None);
}

#[tokio::test(start_paused = true)]
async fn a_ca_whose_clock_is_behind_does_not_replace_a_valid_certificate() {
    let fixture = Fixture::new();
    let first = fixture.certificates.certificate(&web()).await.unwrap();
    fixture.ca_offset.set(-2 * 3600);
    sleep(50 * MINUTE).await;
    let kept = fixture.certificates.certificate(&web()).await.unwrap();
    assert!(Arc::ptr_eq(&kept, &first));
    assert!(matches!(
        fixture.failure(),
        Some(CertificateError::Expired { .. })
    ));
}

#[tokio::test(start_paused = true)]
async fn a_steady_clock_causes_no_extra_renewal() {
    let fixture = Fixture::new();
    fixture.certificates.certificate(&web()).await.unwrap();
    sleep(20 * MINUTE).await;
    assert_eq!(fixture.calls(), 1);
}
