// SPDX-License-Identifier: Apache-2.0
//! The control plane under an external signer: it follows its own serving certificate, and reports the signer's state.
//!
//! A certificate that proxies would reject changes nothing, and the previous one serves until it expires.

mod certificate;
mod sealing_key;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use admin_api::istiod::ca::CaReport;
use anyhow::Context as _;
use ca::SharedSecret;
use cluster::Client;
use identity::{
    CertificateState, Certificates, ControlPlane, ControlPlaneConfig, RootSource, Signer,
    TokenSource,
};
use model::deployment::ExternalSigner;
use model::installation::{Installation, SERVICE};
use ops::health::ReadyHandle;
use ops::task;
use parking_lot::Mutex;
use spiffe::SpiffeId;
use tokio::runtime::Handle;

use self::certificate::{ExternalCertificate, ROOTS_FILE};
use crate::config::Config;
use crate::serving::ServingCertResolver;

/// How often the certificate is read, and an external CA is probed.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The same while there is no certificate.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct ExternalCa {
    name: String,
    /// Takes the place of the CA's key for the proxies' copies of the inputs.
    pub(super) secret: SharedSecret,
    state: Mutex<Reading>,
}

#[derive(Debug, Default)]
struct Reading {
    certificate: Option<Arc<ExternalCertificate>>,
    problem: Option<String>,
}

enum Source {
    /// The files that cert-manager renews. The CA itself is only probed.
    Files {
        directory: PathBuf,
        ca: ControlPlane,
    },
    /// Has the control plane's identity only.
    Spire(Certificates),
}

impl Source {
    /// Also returns the signer's name.
    fn open(
        signer: &ExternalSigner,
        config: &Config,
        deployed: &Installation,
    ) -> anyhow::Result<(Self, String)> {
        match signer {
            ExternalSigner::Ca { address } => {
                let directory = config.ca.serving_cert_dir.clone();
                let ca = ControlPlane::new(ControlPlaneConfig {
                    address: address.clone(),
                    root: RootSource::File(directory.join(ROOTS_FILE)),
                    token: TokenSource::None,
                    cluster_id: config.mesh.cluster_id.clone(),
                    alt_hostname: None,
                    headers: Vec::new(),
                });
                let ca = ca.context("EXTERNAL_CA_ADDRESS")?;
                Ok((Self::Files { directory, ca }, address.clone()))
            }
            ExternalSigner::Spire { socket, .. } => {
                let feed = Signer::Feed(Arc::new(spire::WorkloadApi::new(socket)));
                let settings = identity::Config {
                    supervise: |name, following| Box::pin(task::supervised(name, following)),
                    ..identity::Config::default()
                };
                let certificates = Certificates::with_signer(feed, settings, Handle::current());
                certificates.prefetch(SpiffeId::new(
                    &config.mesh.trust_domain,
                    &deployed.namespace,
                    &deployed.name(SERVICE),
                )?);
                Ok((Self::Spire(certificates), "SPIRE".to_owned()))
            }
        }
    }

    /// `host` is the name that proxies verify.
    async fn read(&self, host: &str) -> Reading {
        let (certificate, outage) = match self {
            Self::Files { directory, ca } => {
                let outage = ca.channel().await.err().map(|error| match error {
                    identity::ControlPlaneError::Connect { reason, .. } => {
                        format!("it is unreachable: {reason}")
                    }
                    other => other.to_string(),
                });
                (ExternalCertificate::from_files(directory, host), outage)
            }
            Self::Spire(certificates) => {
                match certificates.states().pop().map(|status| status.state) {
                    Some(CertificateState::Available {
                        certificate,
                        renewal_failure,
                    }) => (
                        ExternalCertificate::from_svid(&certificate, host),
                        renewal_failure.map(|error| error.to_string()),
                    ),
                    Some(CertificateState::Unavailable(error)) => {
                        return Reading {
                            certificate: None,
                            problem: Some(error.to_string()),
                        };
                    }
                    Some(CertificateState::Initializing) | None => return Reading::default(),
                }
            }
        };
        let refusal = certificate
            .as_ref()
            .err()
            .map(|error| format!("the control plane's certificate: {error}"));
        Reading {
            problem: refusal.or(outage),
            certificate: certificate.ok().map(Arc::new),
        }
    }
}

impl ExternalCa {
    /// Keeps `resolver` and `ready` current in the background.
    pub(crate) async fn start(
        signer: &ExternalSigner,
        config: &Config,
        client: &Client,
        deployed: &Installation,
        resolver: Arc<ServingCertResolver>,
        ready: ReadyHandle,
    ) -> anyhow::Result<Arc<Self>> {
        let (source, name) = Source::open(signer, config, deployed)?;
        let secret = sealing_key::get_or_create(client, deployed).await?;
        let external = Arc::new(Self {
            name,
            secret,
            state: Mutex::default(),
        });

        let host = deployed.hosts().swap_remove(0);
        let this = Arc::clone(&external);
        task::spawn("external signer", async move {
            loop {
                this.update(source.read(&host).await);
                let certificate = this.certificate();
                resolver.replace(
                    certificate
                        .as_ref()
                        .map(|certificate| Arc::clone(&certificate.key)),
                );
                if certificate.is_some() {
                    ready.ready();
                    tokio::time::sleep(POLL_INTERVAL).await;
                } else {
                    ready.not_ready();
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        });
        Ok(external)
    }

    fn update(&self, reading: Reading) {
        let mut state = self.state.lock();
        if state.problem != reading.problem {
            match &reading.problem {
                Some(problem) => tracing::error!(
                    signer = self.name,
                    problem,
                    "the external signer has a problem"
                ),
                None => tracing::info!(signer = self.name, "the external signer works again"),
            }
        }
        metrics::gauge!("culvert_ca_problem").set(f64::from(reading.problem.is_some()));
        state.problem = reading.problem;

        let latest = reading.certificate.or(state.certificate.take());
        state.certificate = latest.filter(|certificate| certificate.not_after > SystemTime::now());
    }

    /// The control plane's certificate, unless it has expired.
    pub(super) fn certificate(&self) -> Option<Arc<ExternalCertificate>> {
        self.state.lock().certificate.clone()
    }

    pub(super) fn report(&self) -> CaReport {
        let state = self.state.lock();
        CaReport {
            location: self.name.clone(),
            external: true,
            problem: state.problem.clone(),
            ..state
                .certificate
                .as_ref()
                .map(|certificate| certificate.report())
                .unwrap_or_default()
        }
    }
}
