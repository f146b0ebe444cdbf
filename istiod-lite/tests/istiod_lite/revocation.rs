// SPDX-License-Identifier: Apache-2.0
//! A machine whose client certificate the CA's revocation list names.

use std::fs;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use identity::{
    CertificateDirectory, Certificates, ControlPlane, ControlPlaneConfig, IstioCa, RootSource,
    Secret, TokenSource, WORKLOAD_ENTRY_HEADER,
};
use proto::ads::DeltaDiscoveryRequest;
use rcgen::{CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair, RevokedCertParams};
use serde_json::json;
use tokio::runtime::Handle;
use tonic::{Code, Status};

use crate::support::{Caller, HANG_TIMEOUT, TestServer, XdsStream, node};

const ACCOUNT: Caller<'static> = Caller {
    namespace: "shop",
    account: "vm",
    pod: "",
    uid: "",
};

/// A control plane, and a machine that has its first certificate.
struct Fixture {
    server: TestServer,
}

impl Fixture {
    async fn start(arguments: &[&str]) -> Self {
        let entry = json!({
            "apiVersion": "networking.istio.io/v1", "kind": "WorkloadEntry",
            "metadata": {
                "namespace": "shop", "name": "vm", "annotations": {"ambient.istio.io/redirection": "enabled"},
            },
            "spec": {"address": "10.0.0.9", "serviceAccount": "vm"},
        });
        let server = TestServer::start_with(&[("vm.json", entry)], arguments).await;
        let fixture = Self { server };
        fixture.wait_for("/ready", "200 OK").await;

        let token = Secret::from(fixture.server.token(ACCOUNT));
        fixture
            .renew(TokenSource::Literal(token))
            .await
            .expect("a certificate");
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.server.manifests().with_file_name(name)
    }

    fn directory(&self) -> CertificateDirectory {
        CertificateDirectory(self.path("machine"))
    }

    fn plane(&self, token: TokenSource) -> ControlPlane {
        let config = ControlPlaneConfig {
            address: format!("https://{}", self.server.running.address),
            root: RootSource::File(self.path("state").join("root-cert.pem")),
            token,
            cluster_id: "Kubernetes".into(),
            alt_hostname: None,
            headers: vec![(WORKLOAD_ENTRY_HEADER.into(), "vm".into())],
        };
        let plane = ControlPlane::new(config).expect("valid");
        plane.with_client_certificate(self.directory())
    }

    async fn renew(&self, token: TokenSource) -> Result<(), String> {
        // A client starts with the certificate in its output, and would not wait for the CA.
        let has_token = !matches!(token, TokenSource::None);
        if has_token {
            _ = fs::remove_file(self.path("machine").join("key.pem"));
        }
        let output = has_token.then(|| self.directory());
        let ca = IstioCa::for_own_identity(self.plane(token)).with_output(output);
        let certificates = Certificates::new(Arc::new(ca), Default::default(), Handle::current());
        let identity = "spiffe://cluster.local/ns/shop/sa/vm"
            .parse()
            .expect("an identity");
        let renewed = certificates.certificate(&identity).await;
        renewed.map(drop).map_err(|error| error.to_string())
    }

    /// Opens a stream with the certificate alone.
    async fn discover(&self) -> Result<XdsStream, Status> {
        let channel = self.plane(TokenSource::None).channel().await;
        let mut stream = XdsStream::open(channel.expect("connected")).await?;
        let request = DeltaDiscoveryRequest {
            node: Some(node("shop")),
            type_url: proto::AUTHORIZATION_TYPE_URL.into(),
            ..DeltaDiscoveryRequest::default()
        };
        stream.send(request).await;
        stream.receive().await?;
        Ok(stream)
    }

    /// Stores a list that revokes the machine's current certificate.
    fn revoke(&self) {
        let read = |path: PathBuf| fs::read_to_string(path).expect("read");
        let chain = read(self.path("machine").join("cert-chain.pem"));
        let (_, leaf) = x509_parser::pem::parse_x509_pem(chain.as_bytes()).expect("PEM");
        let serial = leaf
            .parse_x509()
            .expect("a certificate")
            .raw_serial()
            .to_vec();

        let ca = self.path("state").join("ca");
        let key = KeyPair::from_pem(&read(ca.join("ca-key.pem"))).expect("a key");
        let issuer = Issuer::from_ca_cert_pem(&read(ca.join("ca-cert.pem")), key).expect("a CA");
        let now = SystemTime::now();
        let params = CertificateRevocationListParams {
            this_update: now.into(),
            next_update: (now + Duration::from_secs(3600)).into(),
            crl_number: 1.into(),
            issuing_distribution_point: None,
            revoked_certs: vec![RevokedCertParams {
                serial_number: serial.into(),
                revocation_time: now.into(),
                reason_code: None,
                invalidity_date: None,
            }],
            key_identifier_method: KeyIdMethod::Sha256,
        };
        self.store_list(
            &params
                .signed_by(&issuer)
                .expect("a list")
                .pem()
                .expect("PEM"),
        );
    }

    fn store_list(&self, text: &str) {
        let partial = self.path("partial");
        fs::write(&partial, text).expect("written");
        fs::rename(partial, self.path("state").join("ca/ca-crl.pem")).expect("renamed");
    }

    async fn wait_for(&self, page: &str, text: &str) {
        let shown = async {
            while !self.server.page(page).await.contains(text) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(HANG_TIMEOUT, shown).await.expect(text);
    }
}

#[tokio::test]
async fn a_revoked_certificate_loses_access_to_the_control_plane() {
    let fixture = Fixture::start(&[]).await;
    assert_eq!(fixture.renew(TokenSource::None).await, Ok(()));
    let mut open = fixture.discover().await.expect("a stream");

    fixture.revoke();
    let end = open.receive().await.expect_err("the end");
    assert_eq!(end.code(), Code::Unauthenticated);
    let refusal = fixture.discover().await.err().expect("a refusal");
    assert_eq!(refusal.code(), Code::Unauthenticated);
    let refusal = fixture
        .renew(TokenSource::None)
        .await
        .expect_err("a refusal");
    assert!(refusal.contains("authentication failure"), "{refusal}");

    // A token gets the machine a new certificate.
    let token = TokenSource::Literal(fixture.server.token(ACCOUNT).into());
    assert_eq!(fixture.renew(token).await, Ok(()));
    assert!(fixture.discover().await.is_ok());
}

#[tokio::test]
async fn the_last_valid_list_stays_in_force_across_a_restart() {
    let mut fixture = Fixture::start(&[]).await;
    let mut open = fixture.discover().await.expect("a stream");
    fixture.revoke();
    open.receive().await.expect_err("the end");
    drop(open);
    fixture.store_list("not a list");
    fixture.wait_for("/debug/ca", "ca-crl.pem: ").await;

    fixture.server.restart().await;
    fixture.wait_for("/ready", "200 OK").await;
    fixture.wait_for("/debug/ca", "ca-crl.pem: ").await;
    assert!(fixture.renew(TokenSource::None).await.is_err());
}

#[tokio::test]
async fn the_list_is_ignored_when_it_is_turned_off() {
    let mut fixture = Fixture::start(&["--ca-crl=false"]).await;
    fixture.revoke();
    fixture.server.restart().await;
    fixture.wait_for("/ready", "200 OK").await;
    assert_eq!(fixture.renew(TokenSource::None).await, Ok(()));
}
