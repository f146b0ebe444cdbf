// SPDX-License-Identifier: Apache-2.0
//! Certificates that an agent sends, on a paused clock.
#![expect(clippy::unwrap_used, reason = "a failed step of a test must stop it")]

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use identity::testing::{TestCa, Validity};
use identity::{
    BoxFuture, CertificateError, CertificateFeed, CertificateState, Certificates, Clock, Config,
    FeedSender, Signer, WorkloadCertificate,
};
use rcgen::{CertificateParams, KeyPair};
use spiffe::SpiffeId;
use tokio::runtime::Handle;
use tokio::sync::{Mutex, mpsc};
use tokio::time::{Instant, sleep};

const MINUTE: Duration = Duration::from_secs(60);

type Update = Result<WorkloadCertificate, CertificateError>;

struct Agent(Mutex<mpsc::Receiver<Update>>);

impl CertificateFeed for Agent {
    fn name(&self) -> &str {
        "the agent"
    }

    fn subscribe<'a>(&'a self, sender: &'a FeedSender) -> BoxFuture<'a, CertificateError> {
        Box::pin(async move {
            let mut updates = self.0.lock().await;
            loop {
                if let Err(error) = updates
                    .recv()
                    .await
                    .unwrap()
                    .and_then(|certificate| sender.send(certificate))
                {
                    return error;
                }
            }
        })
    }
}

struct Fixture {
    ca: TestCa,
    clock: Clock,
    updates: mpsc::Sender<Update>,
    certificates: Certificates,
}

fn web() -> SpiffeId {
    "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap()
}

impl Fixture {
    fn new() -> Self {
        let wall = SystemTime::now();
        let start = Instant::now();
        let clock: Clock = Arc::new(move || wall + start.elapsed());
        let (updates, receiver) = mpsc::channel(1);
        let signer = Signer::Feed(Arc::new(Agent(Mutex::new(receiver))));
        let certificates = Certificates::with_clock(
            signer,
            Config::default(),
            Handle::current(),
            Arc::clone(&clock),
        );
        certificates.prefetch(web());
        Self {
            ca: TestCa::new("root"),
            clock,
            updates,
            certificates,
        }
    }

    /// Sends a certificate for one hour, with the roots of `trusted`.
    async fn issue(&self, trusted: &TestCa) {
        let now = (self.clock)();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let csr = CertificateParams::default()
            .serialize_request(&key)
            .unwrap()
            .pem()
            .unwrap();
        let mut chain = self.ca.sign_csr(
            &csr,
            &web(),
            Validity {
                not_before: now,
                not_after: now + 60 * MINUTE,
            },
        );
        chain[1] = trusted.root_pem().to_owned();
        self.send(WorkloadCertificate::from_pem(
            None,
            &chain,
            &key.serialize_pem(),
        ))
        .await;
    }

    async fn send(&self, update: Update) {
        self.updates.send(update).await.unwrap();
        sleep(MINUTE).await;
    }

    fn renewal_failure(&self) -> Option<String> {
        match self.certificates.states().remove(0).state {
            CertificateState::Available {
                renewal_failure, ..
            } => renewal_failure.map(|error| error.to_string()),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_outage_has_no_effect_until_the_certificate_expires() {
    let fixture = Fixture::new();
    fixture.issue(&fixture.ca).await;
    let outage = CertificateError::Feed("down".into());
    fixture.send(Err(outage.clone())).await;

    sleep(57 * MINUTE).await;
    assert_eq!(fixture.renewal_failure().unwrap(), "down");
    fixture.certificates.certificate(&web()).await.unwrap();

    sleep(2 * MINUTE).await;
    assert_eq!(
        fixture.certificates.certificate(&web()).await.unwrap_err(),
        outage
    );
    fixture.issue(&fixture.ca).await;
    assert_eq!(fixture.renewal_failure(), None);
}

#[tokio::test(start_paused = true)]
async fn an_agent_that_stops_renewing_is_reported_before_the_expiry() {
    let fixture = Fixture::new();
    fixture.issue(&fixture.ca).await;
    sleep(35 * MINUTE).await;
    assert_eq!(fixture.renewal_failure(), None);

    sleep(5 * MINUTE).await;
    assert!(
        fixture
            .renewal_failure()
            .unwrap()
            .starts_with("the agent has sent no new certificate")
    );
}

#[tokio::test(start_paused = true)]
async fn a_caller_does_not_wait_for_a_silent_agent() {
    let fixture = Fixture::new();
    let error = fixture.certificates.certificate(&web()).await.unwrap_err();
    assert!(matches!(error, CertificateError::Feed(_)), "{error}");
}

#[tokio::test(start_paused = true)]
async fn a_chain_that_peers_would_reject_replaces_nothing() {
    let fixture = Fixture::new();
    fixture.issue(&fixture.ca).await;
    let first = fixture.certificates.cached(&web()).unwrap();

    fixture.issue(&TestCa::new("other")).await;
    assert!(Arc::ptr_eq(
        &first,
        &fixture.certificates.cached(&web()).unwrap()
    ));
    assert!(
        fixture
            .renewal_failure()
            .unwrap()
            .ends_with("does not lead to a trusted root")
    );
}
