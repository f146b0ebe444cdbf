// SPDX-License-Identifier: Apache-2.0
//! Generates chains of a root, intermediates and a leaf, each certificate with some deviations from an ordinary one.

use identity::PeerRole;
use identity::der::CertificateParts;
use identity::validation::ExternalTrust;
use rcgen::{
    BasicConstraints, CertificateParams, CustomExtension, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints, SigningKey as _,
    date_time_ymd,
};
use rustls::pki_types::{CertificateDer, UnixTime};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Position {
    Root,
    Intermediate,
    Leaf,
}

pub(super) const POSITIONS: [Position; 3] =
    [Position::Root, Position::Intermediate, Position::Leaf];

macro_rules! deviations {
    ($($name:ident),*) => {
        #[derive(Debug, Clone, Copy, PartialEq, Eq)]
        pub(super) enum Deviation { $($name),* }
        pub(super) const DEVIATIONS: &[Deviation] = &[$(Deviation::$name),*];
    };
}

deviations![
    Version1,
    MarkedAsCa,
    CriticalPolicies,
    Expired,
    NotYetValid,
    NoBasicConstraints,
    NotCa,
    PathLengthZero,
    OnlySignsCertificates,
    OnlySignsData,
    OnlyServerAuth,
    OnlyClientAuth,
    UnknownCritical,
    UnknownExtension,
    PermitsName,
    ExcludesName,
    ExcludesDirectory,
    PolicyConstraints,
    OtherSigningKey,
    OtherIssuerName,
    P384
];

pub(super) type Change = (Position, Deviation);

pub(super) const LEGACY_FORMS: [Change; 4] = [
    (Position::Leaf, Deviation::Version1),
    (Position::Leaf, Deviation::MarkedAsCa),
    (Position::Leaf, Deviation::CriticalPolicies),
    (Position::Intermediate, Deviation::CriticalPolicies),
];

impl Deviation {
    fn apply(self, params: &mut CertificateParams) {
        const ANY_POLICY: [u8; 10] = [0x30, 8, 0x30, 6, 6, 4, 0x55, 0x1d, 0x20, 0];
        const INHIBIT_MAPPING: [u8; 5] = [0x30, 3, 0x81, 1, 0];
        // Excludes the directory name O=x.
        const EXCLUDED: [u8; 22] = *b"\x30\x14\xa1\x12\x30\x10\xa4\x0e\x30\x0c\x31\x0a\x30\x08\x06\x03\x55\x04\x0a\x0c\x01x";
        const NULL: [u8; 2] = [5, 0];
        let critical = |oid: &[u64], value: &[u8]| {
            let mut extension = CustomExtension::from_oid_content(oid, value.to_vec());
            extension.set_criticality(true);
            extension
        };
        let permitting = |domain: &str| NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName(domain.into())],
            excluded_subtrees: Vec::new(),
        };

        let extensions = &mut params.custom_extensions;
        match self {
            Self::MarkedAsCa => params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained),
            Self::CriticalPolicies => extensions.push(critical(&[2, 5, 29, 32], &ANY_POLICY)),
            Self::Expired => params.not_after = date_time_ymd(2001, 1, 1),
            Self::NotYetValid => params.not_before = date_time_ymd(3001, 1, 1),
            Self::NoBasicConstraints => params.is_ca = IsCa::NoCa,
            Self::NotCa => params.is_ca = IsCa::ExplicitNoCa,
            Self::PathLengthZero => params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
            Self::OnlySignsCertificates => params.key_usages = vec![KeyUsagePurpose::KeyCertSign],
            Self::OnlySignsData => params.key_usages = vec![KeyUsagePurpose::DigitalSignature],
            Self::OnlyServerAuth => {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]
            }
            Self::OnlyClientAuth => {
                params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth]
            }
            Self::UnknownCritical => extensions.push(critical(&[2, 999, 1], &NULL)),
            Self::UnknownExtension => {
                extensions.push(CustomExtension::from_oid_content(&[2, 999, 2], NULL.into()))
            }
            Self::PermitsName => params.name_constraints = Some(permitting("example.test")),
            Self::ExcludesName => params.name_constraints = Some(permitting("other.test")),
            // A certificate has at most one such extension.
            Self::ExcludesDirectory if params.name_constraints.is_some() => {}
            Self::ExcludesDirectory => extensions.push(critical(&[2, 5, 29, 30], &EXCLUDED)),
            Self::PolicyConstraints => extensions.push(critical(&[2, 5, 29, 36], &INHIBIT_MAPPING)),
            Self::Version1 | Self::OtherSigningKey | Self::OtherIssuerName | Self::P384 => {}
        }
    }
}

struct Issued {
    der: CertificateDer<'static>,
    name: String,
    key: KeyPair,
}

fn named(name: &str) -> CertificateParams {
    let mut params = CertificateParams::new(["peer.example.test".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params
}

fn issue(name: &str, position: Position, changes: &[Change], issuer: Option<&Issued>) -> Issued {
    let has = |deviation| changes.contains(&(position, deviation));
    let mut params = named(name);
    if position != Position::Leaf {
        Deviation::MarkedAsCa.apply(&mut params);
    }
    for deviation in DEVIATIONS.iter().filter(|deviation| has(**deviation)) {
        deviation.apply(&mut params);
    }

    let algorithm = if has(Deviation::P384) {
        &rcgen::PKCS_ECDSA_P384_SHA384
    } else {
        &rcgen::PKCS_ECDSA_P256_SHA256
    };
    let key = KeyPair::generate_for(algorithm).unwrap();
    let other_key = has(Deviation::OtherSigningKey)
        .then(|| KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap());
    let signer = other_key
        .as_ref()
        .unwrap_or(issuer.map_or(&key, |issuer| &issuer.key));
    let issuer_name = if has(Deviation::OtherIssuerName) {
        "other"
    } else {
        issuer.map_or(name, |issuer| &issuer.name)
    };
    let certificate = params
        .signed_by(&key, &Issuer::new(named(issuer_name), signer))
        .unwrap();

    let mut parts = CertificateParts::split(certificate.der()).unwrap();
    if has(Deviation::Version1) {
        parts.fields = parts.fields[1..7].to_vec();
        parts.set_signature(&signer.sign(&parts.signed_bytes()).unwrap());
    }
    Issued {
        der: parts.join(),
        name: name.to_owned(),
        key,
    }
}

pub(super) struct Chain {
    pub(super) root: CertificateDer<'static>,
    pub(super) intermediates: Vec<CertificateDer<'static>>,
    pub(super) leaf: CertificateDer<'static>,
}

impl Chain {
    /// A change of the intermediate applies to the one below the root.
    pub(super) fn new(intermediates: usize, changes: &[Change]) -> Self {
        let mut issued = vec![issue("root", Position::Root, changes, None)];
        for level in 0..intermediates {
            let changes = if level == 0 { changes } else { &[] };
            issued.push(issue(
                &format!("intermediate {level}"),
                Position::Intermediate,
                changes,
                issued.last(),
            ));
        }
        Self {
            leaf: issue("leaf", Position::Leaf, changes, issued.last()).der,
            root: issued.remove(0).der,
            intermediates: issued.into_iter().map(|issued| issued.der).collect(),
        }
    }

    pub(super) fn is_accepted(&self, role: PeerRole) -> bool {
        let trust = ExternalTrust::from_pem(to_pem(&self.root).as_bytes()).unwrap();
        trust
            .verify(role, &self.leaf, &self.intermediates, UnixTime::now())
            .is_ok()
    }
}

pub(super) fn to_pem(der: &CertificateDer<'_>) -> String {
    pem::encode(&pem::Pem::new("CERTIFICATE", der.to_vec()))
}
