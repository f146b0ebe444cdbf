// SPDX-License-Identifier: Apache-2.0
//! A client of the listener that asks for certificates.

use std::net::IpAddr;

use anyhow::Result;
use e2e::handle::Lab;
use e2e::harness::ingress::ServerCertificate;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::json;

pub(super) struct Client {
    /// The certificate of its CA.
    pub(super) authority: String,
    /// Has its certificate and key.
    file: String,
}

impl Client {
    /// Creates a client with a CA of its own, which replaces the one that the listener trusts.
    pub(super) fn trust_new(lab: &Lab, name: &str) -> Result<Self> {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let issuer = CertifiedIssuer::self_signed(
            params,
            KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?,
        )?;
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)?;
        let certificate = CertificateParams::new([name.to_owned()])?.signed_by(&key, &issuer)?;
        let file = lab.state().root().join(format!("client-{name}.pem"));
        std::fs::write(&file, certificate.pem() + &key.serialize_pem())?;

        let authority = issuer.pem();
        let secret = json!({
            "apiVersion": "v1", "kind": "Secret", "stringData": {"ca.crt": authority},
            "metadata": {"namespace": "edge", "name": "site-cacert"},
        });
        lab.apply(&secret.to_string())?;
        let file = file.display().to_string();
        Ok(Self { authority, file })
    }

    /// Requires that a request succeeds.
    pub(super) fn get(
        &self,
        lab: &Lab,
        host: &str,
        address: IpAddr,
        server: &ServerCertificate,
    ) -> Result<()> {
        let resolve = format!("{host}:8443:{address}");
        let url = format!("https://{host}:8443/");
        let curl = ["exec", "external", "--", "curl", "-sSf", "-m", "30"];
        let tls = ["--cert", &self.file, "--cacert", &server.file];
        let target = ["--noproxy", "*", "--resolve", &resolve, &url];
        lab.run_ok(&[&curl[..], &tls, &target].concat()).map(drop)
    }
}
