// SPDX-License-Identifier: Apache-2.0
//! A process that starts with a stored certificate while the CA is down.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use rcgen::KeyPair;
use spiffe::SpiffeId;
use tempfile::TempDir;
use tokio::runtime::Handle;

use crate::testing::{TestCa, Validity, serial, uri};
use crate::{
    BoxFuture, CaClient, CertificateDirectory, CertificateError, Certificates, Config, CsrRequest,
    PeerRole, RevocationChecker, RevocationList, RevocationObserver, WorkloadCertificate,
};

struct UnreachableCa(CertificateDirectory);

impl CaClient for UnreachableCa {
    fn sign(&self, request: CsrRequest) -> BoxFuture<'_, Result<Vec<String>, CertificateError>> {
        Box::pin(std::future::ready(Err(CertificateError::Ca {
            identity: request.identity,
            reason: "connection refused".into(),
        })))
    }

    fn output(&self) -> Option<&CertificateDirectory> {
        Some(&self.0)
    }
}

struct Unobserved;

impl RevocationObserver for Unobserved {
    fn rejected(&self, _: PeerRole) {}
    fn untracked(&self, _: PeerRole) {}
}

fn id(account: &str) -> SpiffeId {
    format!("spiffe://cluster.local/ns/shop/sa/{account}")
        .parse()
        .unwrap()
}

fn hour() -> Validity {
    Validity::lasting(Duration::from_secs(3600))
}

/// A directory with a certificate of `db`.
fn store(ca: &TestCa, validity: Validity) -> TempDir {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let chain = [ca.sign(&key, vec![uri(&id("db"))], validity), ca.bundle()];
    let certificate = WorkloadCertificate::from_pem(None, &chain, &key.serialize_pem()).unwrap();

    let directory = tempfile::tempdir().unwrap();
    let output = CertificateDirectory(directory.path().into());
    output.store(&certificate, &key.serialize_pem()).unwrap();
    directory
}

async fn start(
    directory: &TempDir,
    account: &str,
    config: Config,
) -> Option<Arc<WorkloadCertificate>> {
    let ca = UnreachableCa(CertificateDirectory(directory.path().into()));
    let certificates = Certificates::new(Arc::new(ca), config, Handle::current());
    certificates.certificate(&id(account)).await.ok()
}

#[tokio::test]
async fn it_is_used_for_its_own_identity_only() {
    let directory = store(&TestCa::new("root"), hour());

    assert!(start(&directory, "db", Config::default()).await.is_some());
    assert!(start(&directory, "web", Config::default()).await.is_none());
}

#[tokio::test]
async fn an_expired_one_is_not_used() {
    let directory = store(&TestCa::new("root"), Validity::expired());

    assert!(start(&directory, "db", Config::default()).await.is_none());
}

#[tokio::test]
async fn one_from_another_root_is_not_used() {
    let directory = store(&TestCa::new("root"), hour());
    fs::write(
        directory.path().join("root-cert.pem"),
        TestCa::new("other").bundle(),
    )
    .unwrap();

    assert!(start(&directory, "db", Config::default()).await.is_none());
}

#[tokio::test]
async fn a_revoked_one_is_not_used() {
    let ca = TestCa::new("root");
    let directory = store(&ca, hour());
    let revocation = RevocationChecker::new(Unobserved);
    let config = Config {
        revocation: Some(revocation.clone()),
        ..Config::default()
    };
    let certificate = start(&directory, "db", config.clone()).await.unwrap();

    let list = ca.crl(&[serial(&certificate, 0)]);
    revocation.replace(RevocationList::parse(list.as_bytes()).unwrap());

    assert!(!certificate.is_valid());
    assert!(start(&directory, "db", config).await.is_none());
}
