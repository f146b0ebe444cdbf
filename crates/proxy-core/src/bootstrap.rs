// SPDX-License-Identifier: Apache-2.0
//! The startup steps of both proxies. Each spawns its tasks on the current runtime.

use anyhow::{Context as _, anyhow};
use identity::{
    AuthenticatedChannel, Certificates, ControlPlane, ControlPlaneError, RootSource, Signer,
};
use ops::health::Readiness;
use ops::metrics::Metrics;
use ops::task;
use proto::ads;
use tokio::runtime::Handle;
use tokio::sync::watch;

use crate::config::CertificateConfig;
use crate::crl::CrlWatcher;
pub use crate::crl::PushedLists;
use crate::{certificate_metrics, roots};

/// Installs the process-wide metrics recorder and reports the build.
pub fn install_metrics(component: &str, version: &str) -> anyhow::Result<Metrics> {
    let metrics = Metrics::default();
    metrics
        .install()
        .map_err(|error| anyhow!("cannot install the metrics recorder: {error}"))?;
    metrics.describe("istio_build", "Istio component build info");
    let build = [("component", component), ("tag", version)];
    metrics.gauge("istio_build", &build).set(1.0);
    Ok(metrics)
}

/// Starts the certificate manager, and the watchers of the CRL and root certificate files. `signer` gets the configured CA,
/// and decides whose certificates the proxy requests, and where. `pushed` is set for a machine.
pub fn start_certificates(
    config: &CertificateConfig,
    signer: impl FnOnce(ControlPlane) -> Signer,
    pushed: Option<&PushedLists>,
    metrics: &Metrics,
    readiness: &Readiness,
) -> anyhow::Result<Certificates> {
    let has_lists = config.crl.is_some() || pushed.is_some();
    let crl = has_lists.then(|| CrlWatcher::open(config.crl.clone(), pushed, metrics, readiness));
    let ca = ControlPlane::new(config.ca.clone()).context("CA_ADDRESS")?;
    let settings = identity::Config {
        ttl: config.ttl,
        revocation: crl.as_ref().map(CrlWatcher::revocation),
        ..supervised_renewals()
    };
    let certificates = Certificates::with_signer(signer(ca), settings, Handle::current());
    certificate_metrics::register(metrics, certificates.clone());
    if let Some(crl) = crl {
        task::spawn("revocation list", crl.run(certificates.clone()));
    }
    if let RootSource::File(path) = &config.ca.root {
        let watcher = roots::watch(path.clone(), certificates.clone());
        task::spawn("root certificates", watcher);
    }
    Ok(certificates)
}

/// The default settings, with which a panic in a renewal ends the program.
fn supervised_renewals() -> identity::Config {
    identity::Config {
        supervise: |name, renewing| Box::pin(task::supervised(name, renewing)),
        ..identity::Config::default()
    }
}

/// The xDS client of a proxy.
pub type XdsClient = xds::Client<Box<dyn Fn() -> XdsChannel + Send + Sync>, xds::ClientMetrics>;
type XdsChannel = xds::BoxFuture<'static, Result<AuthenticatedChannel, ControlPlaneError>>;

/// Creates the client for a control plane that the caller has set up.
pub fn xds_client(
    plane: ControlPlane,
    node: ads::Node,
    handlers: Vec<Box<dyn xds::Handler>>,
) -> XdsClient {
    let connect = move || -> XdsChannel {
        let plane = plane.clone();
        Box::pin(async move { plane.channel().await })
    };
    xds::Client::new(Box::new(connect), node, handlers, xds::ClientMetrics::new())
}

/// Starts the xDS client. The returned channel becomes true after the initial sync.
pub fn spawn_xds_client(client: XdsClient) -> watch::Receiver<bool> {
    let synced = client.synced();
    task::spawn("xDS client", client.run());
    synced
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use identity::{BoxFuture, CaClient, CertificateError, CsrRequest};

    use super::*;

    struct PanickingCa;

    impl CaClient for PanickingCa {
        fn sign(&self, _: CsrRequest) -> BoxFuture<'_, Result<Vec<String>, CertificateError>> {
            panic!("on purpose")
        }
    }

    #[tokio::test]
    async fn a_panic_in_a_renewal_is_reported_to_the_program() {
        let certificates = Certificates::new(
            Arc::new(PanickingCa),
            supervised_renewals(),
            Handle::current(),
        );
        certificates.prefetch("spiffe://cluster.local/ns/shop/sa/web".parse().unwrap());

        let panicked = tokio::time::timeout(Duration::from_secs(60), task::panicked()).await;
        assert!(
            panicked
                .unwrap()
                .to_string()
                .contains("certificate renewal")
        );
    }
}
