// SPDX-License-Identifier: Apache-2.0
//! Path validation (RFC 5280 §6) for the certificates that Envoy accepts and webpki does not read: X.509 version 1,
//! a leaf that is marked as a CA, and a critical certificatePolicies extension.
//!
//! It evaluates no name or policy constraints, and so refuses a chain that has any.

use rustls::CertificateError;
use rustls::pki_types::{
    CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer, UnixTime,
};
use webpki::RawPublicKeyEntity;
use x509_parser::prelude::{ParsedExtension, X509Certificate, X509Version};

/// Bounds the signatures that one handshake has checked.
const MAX_INTERMEDIATES: usize = 6;

pub type Algorithms = &'static [&'static dyn SignatureVerificationAlgorithm];

/// Who has presented a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    Client,
    Server,
}

/// The certificates that a peer has presented.
pub struct Chain<'a> {
    pub peer: Peer,
    pub leaf: X509Certificate<'a>,
    pub intermediates: Vec<X509Certificate<'a>>,
}

impl Chain<'_> {
    /// Whether webpki would refuse it for its form alone.
    pub fn is_legacy(&self) -> bool {
        let all = self.intermediates.iter().chain([&self.leaf]);
        let mut critical = all
            .flat_map(|one| one.extensions())
            .filter(|extension| extension.critical);
        self.leaf.version() == X509Version::V1
            || self.leaf.is_ca()
            || critical.any(|extension| {
                matches!(
                    extension.parsed_extension(),
                    ParsedExtension::CertificatePolicies(_)
                )
            })
    }

    /// # Errors
    /// If the leaf is not one of `authorities`, and does not lead to one.
    pub fn verify(
        &self,
        authorities: &[X509Certificate<'_>],
        algorithms: Algorithms,
        now: UnixTime,
    ) -> Result<(), CertificateError> {
        check(&self.leaf, self.peer, Position::Leaf, now)?;
        if authorities.contains(&self.leaf) {
            return Ok(());
        }

        let intermediates = self.intermediates.iter().take(MAX_INTERMEDIATES);
        let mut current = &self.leaf;
        for intermediates_below in 0..=intermediates.len() {
            let is_issuer = |issuer: &X509Certificate<'_>| {
                issuer.subject().as_raw() == current.issuer().as_raw()
                    && check(
                        issuer,
                        self.peer,
                        Position::Issuer {
                            intermediates_below,
                        },
                        now,
                    )
                    .is_ok()
                    && has_signed(
                        issuer,
                        current.tbs_certificate.as_ref(),
                        &current.signature_value.data,
                        algorithms,
                    )
            };
            if authorities.iter().any(is_issuer) {
                return Ok(());
            }

            // Only a configured authority may lack the extension that marks a CA.
            let next = intermediates
                .clone()
                .find(|issuer| issuer.is_ca() && is_issuer(issuer));
            current = next.ok_or(CertificateError::UnknownIssuer)?;
        }
        Err(CertificateError::UnknownIssuer)
    }
}

#[derive(Clone, Copy)]
enum Position {
    Leaf,
    Issuer { intermediates_below: usize },
}

/// Checks the validity period and the extensions of one certificate.
fn check(
    certificate: &X509Certificate<'_>,
    peer: Peer,
    position: Position,
    now: UnixTime,
) -> Result<(), CertificateError> {
    let now = i64::try_from(now.as_secs()).unwrap_or(i64::MAX);
    if now < certificate.validity().not_before.timestamp() {
        return Err(CertificateError::NotValidYet);
    }
    if now > certificate.validity().not_after.timestamp() {
        return Err(CertificateError::Expired);
    }

    for extension in certificate.extensions() {
        let permits = match (extension.parsed_extension(), position) {
            (ParsedExtension::ExtendedKeyUsage(usage), _) => match peer {
                Peer::Client => usage.client_auth,
                Peer::Server => usage.server_auth,
            },
            (ParsedExtension::KeyUsage(usage), Position::Leaf) => usage.digital_signature(),
            (ParsedExtension::KeyUsage(usage), Position::Issuer { .. }) => usage.key_cert_sign(),
            (
                ParsedExtension::BasicConstraints(limits),
                Position::Issuer {
                    intermediates_below,
                },
            ) => {
                limits.ca
                    && limits
                        .path_len_constraint
                        .is_none_or(|max| intermediates_below <= max as usize)
            }
            (
                ParsedExtension::BasicConstraints(_)
                | ParsedExtension::SubjectAlternativeName(_)
                | ParsedExtension::CertificatePolicies(_),
                _,
            ) => true,
            (ParsedExtension::ParseError { .. }, _) => return Err(CertificateError::BadEncoding),
            (ParsedExtension::NameConstraints(_) | ParsedExtension::PolicyConstraints(_), _) => {
                false
            }
            _ if extension.critical => return Err(CertificateError::UnhandledCriticalExtension),
            _ => true,
        };
        if !permits {
            return Err(CertificateError::InvalidPurpose);
        }
    }
    Ok(())
}

/// # Errors
/// If it is not exactly one certificate.
pub fn parse<'a>(der: &'a CertificateDer<'_>) -> Result<X509Certificate<'a>, CertificateError> {
    match x509_parser::parse_x509_certificate(der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) | Err(_) => Err(CertificateError::BadEncoding),
    }
}

/// Whether the certificate's key has signed `message` with one of these algorithms.
pub fn has_signed(
    signer: &X509Certificate<'_>,
    message: &[u8],
    signature: &[u8],
    algorithms: Algorithms,
) -> bool {
    let key = SubjectPublicKeyInfoDer::from(signer.public_key().raw);
    RawPublicKeyEntity::try_from(&key).is_ok_and(|key| {
        algorithms
            .iter()
            .any(|algorithm| key.verify_signature(*algorithm, message, signature).is_ok())
    })
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType,
        ExtendedKeyUsagePurpose, GeneralSubtree, IsCa, KeyPair, KeyUsagePurpose, NameConstraints,
    };

    use super::*;

    type Issued = CertifiedIssuer<'static, KeyPair>;
    type Change = fn(&mut CertificateParams);

    fn issue(name: &str, issuer: Option<&Issued>, change: Change) -> Issued {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        change(&mut params);
        let key = KeyPair::generate().unwrap();
        match issuer {
            Some(issuer) => Issued::signed_by(params, key, issuer).unwrap(),
            None => Issued::self_signed(params, key).unwrap(),
        }
    }

    fn is_valid(leaf: &Issued, intermediate: &Issued, root: &Issued) -> bool {
        let [leaf, intermediate, root] = [leaf, intermediate, root]
            .map(|one| x509_parser::parse_x509_certificate(one.der()).unwrap().1);
        let chain = Chain {
            peer: Peer::Client,
            leaf,
            intermediates: vec![intermediate],
        };
        let algorithms = identity::tls::provider().signature_verification_algorithms;
        chain
            .verify(&[root], algorithms.all, UnixTime::now())
            .is_ok()
    }

    #[test]
    fn each_restriction_applies_at_its_position() {
        // Whether the chain is valid with the change in its root, its intermediate or its leaf.
        let rows: [(Change, [bool; 3]); 11] = [
            (|_| {}, [true; 3]),
            (
                |params| params.not_after = rcgen::date_time_ymd(2001, 1, 1),
                [false; 3],
            ),
            (
                |params| params.not_before = rcgen::date_time_ymd(3001, 1, 1),
                [false; 3],
            ),
            (|params| params.is_ca = IsCa::NoCa, [true, false, true]),
            (
                |params| params.is_ca = IsCa::ExplicitNoCa,
                [false, false, true],
            ),
            (
                |params| params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0)),
                [false, true, true],
            ),
            (
                |params| params.key_usages = vec![KeyUsagePurpose::KeyCertSign],
                [true, true, false],
            ),
            (
                |params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature],
                [false, false, true],
            ),
            (
                |params| params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth],
                [false; 3],
            ),
            (
                |params| {
                    params.custom_extensions = vec![CustomExtension::new_acme_identifier(&[0; 32])]
                },
                [false; 3],
            ),
            (
                |params| {
                    params.name_constraints = Some(NameConstraints {
                        permitted_subtrees: vec![GeneralSubtree::DnsName("a.test".into())],
                        excluded_subtrees: Vec::new(),
                    });
                },
                [false; 3],
            ),
        ];
        for (row, (change, expected)) in rows.into_iter().enumerate() {
            let actual = [0, 1, 2].map(|position| {
                let mut changes: [Change; 3] = [|_| {}; 3];
                changes[position] = change;
                let root = issue("root", None, changes[0]);
                let intermediate = issue("intermediate", Some(&root), changes[1]);
                is_valid(
                    &issue("leaf", Some(&intermediate), changes[2]),
                    &intermediate,
                    &root,
                )
            });
            assert_eq!(actual, expected, "row {row}");
        }
    }

    #[test]
    fn the_name_of_an_authority_is_not_enough() {
        let [root, other] = [(); 2].map(|()| issue("root", None, |_| {}));
        assert!(is_valid(&root, &other, &root));
        assert!(!is_valid(&other, &other, &root));
        assert!(!is_valid(
            &issue("leaf", Some(&other), |_| {}),
            &other,
            &root
        ));
    }
}
