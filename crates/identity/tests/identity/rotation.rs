// SPDX-License-Identifier: Apache-2.0
//! Certificate rotation, tested with a paused clock.
#![expect(clippy::unwrap_used, reason = "a failed step of a test must stop it")]

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use identity::testing::{TestCa, Validity};
use identity::{
    BoxFuture, CaClient, CertificateError, CertificateSource, CertificateState, Certificates,
    Clock, Config, CsrRequest,
};
use spiffe::SpiffeId;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

const MINUTE: Duration = Duration::from_secs(60);
const HOUR: Duration = Duration::from_secs(3600);

fn id(account: &str) -> SpiffeId {
    format!("spiffe://cluster.local/ns/shop/sa/{account}")
        .parse()
        .unwrap()
}

/// How the fake CA responds.
#[derive(Clone, Copy)]
enum CaBehavior {
    Signs,
    /// Signs after this delay.
    Slow(Duration),
    Rejects,
    Hangs,
    /// Issues a certificate that has already expired.
    Stale,
}

struct FakeCa {
    signer: TestCa,
    clock: Clock,
    behavior: Mutex<CaBehavior>,
    requests: Mutex<Vec<CsrRequest>>,
    in_flight: AtomicUsize,
    max_in_flight: AtomicUsize,
}

impl FakeCa {
    fn set(&self, behavior: CaBehavior) {
        *self.behavior.lock().unwrap() = behavior;
    }

    fn calls(&self) -> usize {
        self.requests.lock().unwrap().len()
    }

    async fn respond(&self, request: CsrRequest) -> Result<Vec<String>, CertificateError> {
        let behavior = *self.behavior.lock().unwrap();
        let identity = request.identity.clone();
        let csr = request.csr_pem.clone();
        let ttl = request.ttl;
        self.requests.lock().unwrap().push(request);
        match behavior {
            CaBehavior::Signs | CaBehavior::Stale => {}
            CaBehavior::Slow(time) => sleep(time).await,
            CaBehavior::Hangs => std::future::pending().await,
            CaBehavior::Rejects => {
                return Err(CertificateError::Ca {
                    identity,
                    reason: "not today".into(),
                });
            }
        }
        let now = (self.clock)();
        let validity = match behavior {
            CaBehavior::Stale => Validity {
                not_before: now - ttl,
                not_after: now - MINUTE,
            },
            _ => Validity {
                not_before: now,
                not_after: now + ttl,
            },
        };
        Ok(self.signer.sign_csr(&csr, &identity, validity))
    }
}

struct InFlightGuard<'a>(&'a AtomicUsize);

impl Drop for InFlightGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::SeqCst);
    }
}

impl CaClient for FakeCa {
    fn sign(&self, request: CsrRequest) -> BoxFuture<'_, Result<Vec<String>, CertificateError>> {
        Box::pin(async move {
            let in_flight = self.in_flight.fetch_add(1, Ordering::SeqCst) + 1;
            self.max_in_flight.fetch_max(in_flight, Ordering::SeqCst);
            let _guard = InFlightGuard(&self.in_flight);
            self.respond(request).await
        })
    }
}

/// A cache of one-hour certificates on tokio's clock.
fn set_up(behavior: CaBehavior) -> (Certificates, Arc<FakeCa>, Clock) {
    let (wall, start) = (SystemTime::now(), Instant::now());
    let clock: Clock = Arc::new(move || wall + start.elapsed());
    let ca = Arc::new(FakeCa {
        signer: TestCa::new("root"),
        clock: Arc::clone(&clock),
        behavior: Mutex::new(behavior),
        requests: Mutex::default(),
        in_flight: AtomicUsize::new(0),
        max_in_flight: AtomicUsize::new(0),
    });
    let config = Config {
        ttl: HOUR,
        ..Config::default()
    };
    let certificates = Certificates::with_clock(
        identity::Signer::Ca(Arc::clone(&ca) as _),
        config,
        Handle::current(),
        Arc::clone(&clock),
    );
    (certificates, ca, clock)
}

fn renewal_failure(certificates: &Certificates) -> Option<CertificateError> {
    match &certificates.states()[0].state {
        CertificateState::Available {
            renewal_failure, ..
        } => renewal_failure.clone(),
        other => panic!("no certificate: {other:?}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_certificate_is_renewed_at_about_half_its_lifetime() {
    let (certificates, ca, clock) = set_up(CaBehavior::Signs);
    let first = certificates.certificate(&id("web")).await.unwrap();
    sleep(26 * MINUTE).await;
    assert_eq!(ca.calls(), 1, "no renewal before half the lifetime - 10 %");
    sleep(8 * MINUTE).await;
    assert_eq!(ca.calls(), 2, "renewed by half the lifetime + 10 %");
    let second = certificates.certificate(&id("web")).await.unwrap();
    assert!(second.not_after() > first.not_after());
    // Renewal continues for days without any caller.
    sleep(48 * HOUR).await;
    assert!((80..=110).contains(&ca.calls()), "{} fetches", ca.calls());
    let last = certificates.certificate(&id("web")).await.unwrap();
    assert!(last.not_after() > clock() + 25 * MINUTE);
}

#[tokio::test(start_paused = true)]
async fn renewals_of_certificates_fetched_together_are_jittered() {
    let (certificates, ca, _) = set_up(CaBehavior::Signs);
    for number in 0..50 {
        certificates
            .certificate(&id(&format!("sa-{number}")))
            .await
            .unwrap();
    }
    sleep(29 * MINUTE).await;
    let renewed = ca.calls() - 50;
    assert!(
        (1..50).contains(&renewed),
        "{renewed} of 50 renewed after 29 minutes"
    );
}

#[tokio::test(start_paused = true)]
async fn a_root_change_renews_all_certificates_without_interruption() {
    const SPREAD: Duration = Duration::from_secs(20);
    let (certificates, ca, _) = set_up(CaBehavior::Signs);
    let first = certificates.certificate(&id("web")).await.unwrap();
    for number in 0..40 {
        let id = id(&format!("sa-{number}"));
        certificates.certificate(&id).await.unwrap();
    }
    certificates.renew_all(SPREAD);
    let current = certificates.certificate(&id("web")).await.unwrap();
    assert!(Arc::ptr_eq(&current, &first));
    sleep(SPREAD / 2).await;
    let halfway = ca.calls() - 41;
    assert!(
        (1..41).contains(&halfway),
        "{halfway} of 41 after half of the time"
    );
    sleep(SPREAD / 2 + Duration::from_secs(1)).await;
    assert_eq!(ca.calls(), 82);
    let renewed = certificates.certificate(&id("web")).await.unwrap();
    assert!(!Arc::ptr_eq(&renewed, &first));
    // A single identity is renewed immediately, even while it is being fetched for another reason.
    certificates.renew(&id("web"));
    certificates.renew(&id("nobody"));
    sleep(Duration::from_millis(10)).await;
    assert_eq!(ca.calls(), 83);
    // A failed renewal is retried, and the current certificate stays in use.
    ca.set(CaBehavior::Rejects);
    certificates.renew(&id("web"));
    sleep(Duration::from_secs(5)).await;
    assert!(ca.calls() > 84);
    assert!(certificates.certificate(&id("web")).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn the_last_good_certificate_is_kept_until_it_expires() {
    let (certificates, ca, clock) = set_up(CaBehavior::Signs);
    let first = certificates.certificate(&id("web")).await.unwrap();
    ca.set(CaBehavior::Rejects);
    sleep(40 * MINUTE).await;
    assert!(ca.calls() > 1, "renewal was tried");
    let kept = certificates.certificate(&id("web")).await.unwrap();
    assert!(Arc::ptr_eq(&kept, &first));
    assert!(
        renewal_failure(&certificates)
            .unwrap()
            .to_string()
            .contains("not today")
    );

    let remaining = first.not_after().duration_since(clock()).unwrap();
    sleep(remaining - Duration::from_secs(1)).await;
    assert!(
        certificates.certificate(&id("web")).await.is_ok(),
        "usable until it expires"
    );
    sleep(Duration::from_secs(2)).await;
    let error = certificates.certificate(&id("web")).await.unwrap_err();
    assert!(error.to_string().contains("not today"), "{error}");

    ca.set(CaBehavior::Signs);
    sleep(MINUTE).await;
    let renewed = certificates.certificate(&id("web")).await.unwrap();
    assert!(renewed.not_after() > clock());
    assert_eq!(renewal_failure(&certificates), None);
}

#[tokio::test(start_paused = true)]
async fn an_expired_certificate_does_not_replace_a_valid_one() {
    let (certificates, ca, _) = set_up(CaBehavior::Signs);
    let first = certificates.certificate(&id("web")).await.unwrap();
    ca.set(CaBehavior::Stale);
    sleep(40 * MINUTE).await;
    let kept = certificates.certificate(&id("web")).await.unwrap();
    assert!(Arc::ptr_eq(&kept, &first));
    let failure = renewal_failure(&certificates).unwrap();
    assert!(
        matches!(failure, CertificateError::Expired { .. }),
        "{failure}"
    );
}

#[tokio::test(start_paused = true)]
async fn concurrent_callers_share_one_fetch() {
    let (certificates, ca, _) = set_up(CaBehavior::Slow(Duration::from_secs(2)));
    let callers: Vec<_> = (0..20)
        .map(|_| {
            let certificates = certificates.clone();
            tokio::spawn(async move { certificates.certificate(&id("web")).await.unwrap() })
        })
        .collect();
    let mut results = Vec::new();
    for caller in callers {
        results.push(caller.await.unwrap());
    }
    assert_eq!(ca.calls(), 1);
    assert!(
        results
            .iter()
            .all(|certificate| Arc::ptr_eq(certificate, &results[0]))
    );
    assert_eq!(ca.requests.lock().unwrap()[0].ttl, HOUR);
}

#[tokio::test(start_paused = true)]
async fn a_failed_fetch_is_reported_immediately_and_retried_in_the_background() {
    let (certificates, ca, _) = set_up(CaBehavior::Rejects);
    for _ in 0..5 {
        let error = certificates.certificate(&id("web")).await.unwrap_err();
        assert!(error.to_string().contains("not today"), "{error}");
    }
    assert_eq!(ca.calls(), 1, "callers do not add attempts");
    sleep(10 * MINUTE).await;
    let attempts = ca.calls();
    // 1, 2, 4, 8, 16 s, then 30 s each, all ±20 %.
    assert!(
        (18..=30).contains(&attempts),
        "{attempts} tries in ten minutes"
    );
    ca.set(CaBehavior::Signs);
    sleep(Duration::from_secs(37)).await;
    assert!(certificates.certificate(&id("web")).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn a_fetch_from_an_unresponsive_ca_times_out() {
    let (certificates, _, _) = set_up(CaBehavior::Hangs);
    let start = Instant::now();
    let error = certificates.certificate(&id("web")).await.unwrap_err();
    assert!(
        matches!(error, CertificateError::TimedOut { .. }),
        "{error}"
    );
    assert_eq!(start.elapsed().as_secs(), 10);
}

#[tokio::test(start_paused = true)]
async fn eviction_fails_waiters_and_cancels_the_fetch() {
    let (certificates, ca, _) = set_up(CaBehavior::Hangs);
    let waiter = {
        let certificates = certificates.clone();
        tokio::spawn(async move { certificates.certificate(&id("web")).await })
    };
    sleep(Duration::from_secs(1)).await;
    assert_eq!(ca.in_flight.load(Ordering::SeqCst), 1);
    certificates.evict(&id("web"));
    let error = waiter.await.unwrap().unwrap_err();
    assert_eq!(error, CertificateError::Evicted(id("web")));
    sleep(Duration::from_secs(1)).await;
    assert_eq!(
        ca.in_flight.load(Ordering::SeqCst),
        0,
        "the fetch is cancelled"
    );
    assert!(certificates.states().is_empty());

    ca.set(CaBehavior::Signs);
    assert!(
        certificates.certificate(&id("web")).await.is_ok(),
        "an evicted identity can be fetched again"
    );
}

#[tokio::test(start_paused = true)]
async fn eviction_drops_the_key_and_stops_renewal() {
    let (certificates, ca, _) = set_up(CaBehavior::Signs);
    let weak = Arc::downgrade(&certificates.certificate(&id("web")).await.unwrap());
    assert!(weak.upgrade().is_some());
    certificates.evict(&id("web"));
    sleep(Duration::from_millis(1)).await;
    assert!(weak.upgrade().is_none(), "the key has been dropped");
    sleep(HOUR).await;
    assert_eq!(ca.calls(), 1);
}

#[tokio::test(start_paused = true)]
async fn dropping_the_cache_ends_its_tasks() {
    let (certificates, ca, _) = set_up(CaBehavior::Signs);
    certificates.certificate(&id("web")).await.unwrap();
    drop(certificates);
    sleep(HOUR).await;
    assert_eq!(ca.calls(), 1);
}

#[tokio::test(start_paused = true)]
async fn prefetches_run_concurrently_and_leave_permits_for_connections() {
    let (certificates, ca, _) = set_up(CaBehavior::Slow(Duration::from_secs(1)));
    for number in 0..30 {
        certificates.prefetch(id(&format!("sa-{number}")));
    }
    sleep(Duration::from_millis(500)).await;
    assert_eq!(ca.max_in_flight.load(Ordering::SeqCst), 6);
    // Neither a new identity nor one that is queued as a prefetch waits behind the queue.
    let start = Instant::now();
    let last = id("sa-29");
    let new = id("new");
    let (fresh, queued) = tokio::join!(
        certificates.certificate(&new),
        certificates.certificate(&last)
    );
    assert!(fresh.is_ok() && queued.is_ok());
    assert!(
        start.elapsed() < Duration::from_millis(1100),
        "{:?}",
        start.elapsed()
    );
    assert_eq!(ca.max_in_flight.load(Ordering::SeqCst), 8);
    sleep(10 * Duration::from_secs(1)).await;
    let states = certificates.states();
    assert_eq!(states.len(), 31);
    assert!(states.is_sorted_by_key(|status| status.identity.clone()));
    assert!(
        states
            .iter()
            .all(|status| matches!(status.state, CertificateState::Available { .. }))
    );
    assert_eq!(ca.calls(), 31);
}

/// Proxy workers have their own runtimes.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn certificates_can_be_requested_from_any_runtime() {
    let ca = Arc::new(TestCa::new("root"));
    let certificates = Certificates::new(ca, Config::default(), Handle::current());
    let worker = std::thread::spawn(move || {
        tokio::runtime::Builder::new_current_thread()
            .build()
            .unwrap()
            .block_on(async {
                let source: &dyn CertificateSource = &certificates;
                source.certificate(&id("web")).await
            })
    });
    let certificate = tokio::task::spawn_blocking(|| worker.join().unwrap())
        .await
        .unwrap()
        .unwrap();
    assert_eq!(certificate.identity(), &id("web"));
}
