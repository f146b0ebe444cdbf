// SPDX-License-Identifier: Apache-2.0
//! A CA outside the mesh, and TLS clients that trust it.

use std::sync::Arc;

use proto::waypoint::GatewaySecret;
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, SanType};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore, SupportedProtocolVersion};

pub(super) struct Ca {
    issuer: Issuer<'static, KeyPair>,
    pub(super) pem: String,
}

impl Ca {
    pub(super) fn new(name: &str) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.distinguished_name.push(DnType::CommonName, name);
        let pem = params.self_signed(&key).unwrap().pem();
        let issuer = Issuer::new(params, key);
        Self { issuer, pem }
    }

    /// An ECDSA certificate for these DNS names, URIs and e-mail addresses.
    pub(super) fn issue(&self, names: &[&str]) -> GatewaySecret {
        self.issue_for(
            &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
            names,
        )
    }

    pub(super) fn issue_for(&self, key: &KeyPair, names: &[&str]) -> GatewaySecret {
        let mut params = CertificateParams::default();
        let names = names.iter().map(|&name| match name.contains("://") {
            true => SanType::URI(name.try_into().unwrap()),
            false if name.contains('@') => SanType::Rfc822Name(name.try_into().unwrap()),
            false => SanType::DnsName(name.try_into().unwrap()),
        });
        params.subject_alt_names = names.collect();
        GatewaySecret {
            chain: params.signed_by(key, &self.issuer).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }

    /// A revocation list with this certificate, as PEM.
    pub(super) fn revoke(&self, revoked: &GatewaySecret) -> String {
        let certificate = der(&revoked.chain);
        let (_, certificate) = x509_parser::parse_x509_certificate(&certificate).unwrap();
        revocation_list(&self.issuer, certificate.raw_serial().to_vec().into())
    }

    pub(super) fn roots(&self) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(der(&self.pem)).unwrap();
        roots
    }

    /// A client that offers TLS 1.2 and 1.3, and presents `own` if it is asked.
    pub(super) fn client(&self, own: Option<&GatewaySecret>) -> ClientConfig {
        self.client_with(default_provider(), rustls::ALL_VERSIONS, own)
    }

    pub(super) fn client_with(
        &self,
        provider: CryptoProvider,
        versions: &[&'static SupportedProtocolVersion],
        own: Option<&GatewaySecret>,
    ) -> ClientConfig {
        let builder = ClientConfig::builder_with_provider(Arc::new(provider))
            .with_protocol_versions(versions)
            .unwrap()
            .with_root_certificates(self.roots());
        match own {
            None => builder.with_no_client_auth(),
            Some(own) => builder
                .with_client_auth_cert(vec![der(&own.chain)], key(own))
                .unwrap(),
        }
    }
}

pub(super) fn der(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

pub(super) fn key(secret: &GatewaySecret) -> PrivateKeyDer<'static> {
    PrivateKeyDer::from_pem_slice(secret.key.as_bytes()).unwrap()
}

/// An outdated list with one serial number, as PEM.
pub(crate) fn revocation_list(
    issuer: &Issuer<'_, KeyPair>,
    serial_number: rcgen::SerialNumber,
) -> String {
    let day = rcgen::date_time_ymd(2020, 1, 1);
    let list = rcgen::CertificateRevocationListParams {
        this_update: day,
        next_update: rcgen::date_time_ymd(2020, 1, 2),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![rcgen::RevokedCertParams {
            serial_number,
            revocation_time: day,
            reason_code: None,
            invalidity_date: None,
        }],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    list.signed_by(issuer).unwrap().pem().unwrap()
}
