// SPDX-License-Identifier: Apache-2.0

use std::time::{Duration, SystemTime};

use proptest::prelude::*;
use rcgen::{KeyPair, PublicKeyData};
use spiffe::SpiffeId;
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer as _;

use crate::certificate::{CertificateError, WorkloadCertificate, csr, generate_key};
use crate::testing::{TestCa, Validity, uri};

fn id(text: &str) -> SpiffeId {
    text.parse().unwrap()
}

fn web() -> SpiffeId {
    id("spiffe://cluster.local/ns/shop/sa/web")
}

/// A CA response for `web`, and the matching key.
fn ca_response() -> (Vec<String>, String) {
    let ca = TestCa::new("root");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let leaf = ca.sign(&key, vec![uri(&web())], hour());
    (vec![leaf, ca.bundle()], key.serialize_pem())
}

fn hour() -> Validity {
    Validity::lasting(Duration::from_secs(3600))
}

#[track_caller]
fn parse_error(chain: &[String], key: &str) -> String {
    WorkloadCertificate::from_pem(Some(&web()), chain, key)
        .expect_err("must be rejected")
        .to_string()
}

#[test]
fn csr_has_one_critical_uri_san_and_nothing_else() {
    let key = generate_key().unwrap();
    let pem = pem::parse(csr(&web(), &key).unwrap()).unwrap();
    assert_eq!(pem.tag(), "CERTIFICATE REQUEST");
    let (rest, request) = X509CertificationRequest::from_der(pem.contents()).unwrap();
    assert!(rest.is_empty());
    request.verify_signature().unwrap();
    let info = &request.certification_request_info;
    assert_eq!(info.subject.iter().count(), 0, "subject is empty");
    assert_eq!(
        request.signature_algorithm.algorithm.to_id_string(),
        "1.2.840.10045.4.3.2",
        "ECDSA with SHA-256"
    );
    assert_eq!(key.der_bytes().len(), 65, "a P-256 point");
    let attributes: Vec<_> = info.iter_attributes().collect();
    assert_eq!(attributes.len(), 1, "one attribute: the extensions");
    let extensions: Vec<_> = request.requested_extensions().unwrap().collect();
    let [ParsedExtension::SubjectAlternativeName(san)] = extensions.as_slice() else {
        panic!("exactly one extension, the SAN: {extensions:?}");
    };
    assert_eq!(san.general_names, [GeneralName::URI(web().as_str())]);
    // OID 2.5.29.17, then BOOLEAN TRUE: the SAN is critical.
    let critical = [0x06, 0x03, 0x55, 0x1d, 0x11, 0x01, 0x01, 0xff];
    assert!(
        pem.contents()
            .windows(critical.len())
            .any(|w| w == critical)
    );
}

#[test]
fn every_csr_has_a_fresh_key() {
    let (first, second) = (generate_key().unwrap(), generate_key().unwrap());
    assert_ne!(first.der_bytes(), second.der_bytes());
}

#[test]
fn chain_is_split_into_leaf_intermediates_and_roots() {
    let (mut chain, key) = ca_response();
    let intermediate = TestCa::new("intermediate").root_pem().to_owned();
    let second_root = TestCa::new("second root").root_pem().to_owned();
    chain.insert(1, intermediate.clone());
    chain[2].push_str(&second_root);
    let certificate = WorkloadCertificate::from_pem(None, &chain, &key).unwrap();
    assert_eq!(certificate.identity(), &web());
    assert_eq!(
        certificate.certified_key().cert.len(),
        2,
        "leaf and intermediate"
    );
    assert_eq!(certificate.roots().len(), 2);
    assert_eq!(certificate.chain()[1].pem, intermediate);
    assert_eq!(certificate.root_chain()[1].pem, second_root);
    assert!(certificate.roots_pem().ends_with(&second_root));
    assert!(
        certificate
            .chain_pem()
            .starts_with("-----BEGIN CERTIFICATE-----\n")
    );
}

#[test]
fn only_the_first_block_of_a_leaf_or_intermediate_counts() {
    let (mut chain, key) = ca_response();
    let extra = TestCa::new("extra").root_pem().to_owned();
    chain[0].push_str(&extra);
    let certificate = WorkloadCertificate::from_pem(Some(&web()), &chain, &key).unwrap();
    assert_eq!(certificate.certified_key().cert.len(), 1);
}

#[test]
fn wrong_identity_is_rejected_and_the_error_names_both() {
    let (chain, key) = ca_response();
    let expected = id("spiffe://cluster.local/ns/shop/sa/cart");
    let error = WorkloadCertificate::from_pem(Some(&expected), &chain, &key).unwrap_err();
    assert_eq!(
        error,
        CertificateError::WrongIdentity {
            expected,
            found: web(),
        }
    );
    assert!(error.to_string().contains("sa/web") && error.to_string().contains("sa/cart"));
}

#[test]
fn a_key_of_another_certificate_is_rejected() {
    let (chain, _) = ca_response();
    let other = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .unwrap()
        .serialize_pem();
    assert!(parse_error(&chain, &other).contains("does not match the certificate of"));
}

#[test]
fn errors_name_the_malformed_element() {
    let (good, key) = ca_response();
    let (leaf, roots) = (good[0].as_str(), good[1].as_str());
    let garbage = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    let mixed = format!("{roots}{key}");
    for (chain, expected) in [
        (vec![], "certificate chain is empty"),
        (vec![leaf], "bundle of roots is missing"),
        (vec!["", roots], "element 0 (leaf): not PEM"),
        (
            vec![garbage, roots],
            "element 0 (leaf): not an X.509 certificate",
        ),
        (
            vec![&key, roots],
            "element 0 (leaf): holds a PRIVATE KEY block",
        ),
        (
            vec![leaf, garbage, roots],
            "element 1 (intermediate): not an X.509",
        ),
        (
            vec![leaf, "nothing"],
            "element 1 (roots): holds no usable root",
        ),
        (
            vec![leaf, garbage],
            "element 1 (roots): not an X.509 certificate",
        ),
        (
            vec![leaf, &mixed],
            "element 1 (roots): holds a PRIVATE KEY block",
        ),
    ] {
        let chain: Vec<_> = chain.into_iter().map(String::from).collect();
        let reason = parse_error(&chain, &key);
        assert!(reason.contains(expected), "{reason:?} lacks {expected:?}");
    }
}

#[test]
fn a_leaf_without_exactly_one_spiffe_id_is_rejected() {
    let ca = TestCa::new("root");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let dns = rcgen::SanType::DnsName("web.shop".try_into().unwrap());
    let other = uri(&id("spiffe://cluster.local/ns/shop/sa/cart"));
    let foreign = rcgen::SanType::URI("spiffe://elsewhere/web".try_into().unwrap());
    for names in [
        vec![dns.clone()],
        vec![uri(&web()), other.clone()],
        vec![other, uri(&web())],
        vec![uri(&web()), foreign],
        vec![uri(&web()), uri(&web())],
    ] {
        let chain = [ca.sign(&key, names.clone(), hour()), ca.bundle()];
        assert_eq!(
            parse_error(&chain, &key.serialize_pem()),
            "certificate does not carry exactly one SPIFFE id",
            "{names:?}"
        );
    }
    let with_dns_san = [ca.sign(&key, vec![dns, uri(&web())], hour()), ca.bundle()];
    WorkloadCertificate::from_pem(Some(&web()), &with_dns_san, &key.serialize_pem()).unwrap();
}

#[test]
fn refresh_is_due_around_half_of_the_validity() {
    let ca = TestCa::new("root");
    let start = SystemTime::UNIX_EPOCH + Duration::from_secs(1_900_000_000);
    let validity = Validity {
        not_before: start,
        not_after: start + Duration::from_secs(2000),
    };
    let certificate = ca.issue_valid(&web(), validity);
    for (received, jitter, expected) in [
        (0, 0.0, 1000),
        (0, 1.0, 1100),
        (0, -1.0, 900),
        (0, 7.0, 1100),
        // Backdated by more than half of its lifetime.
        (1900, 0.0, 50),
        // Received before and after its validity period.
        (-500, 0.0, 1000),
        (2100, 0.0, 0),
    ] {
        let received = match u64::try_from(received) {
            Ok(after) => start + Duration::from_secs(after),
            Err(_) => start - Duration::from_secs(500),
        };
        let after = certificate.refresh_after(received, jitter);
        assert_eq!(
            after.as_secs(),
            expected,
            "received {received:?}, jitter {jitter}"
        );
    }
}

#[test]
fn the_private_key_is_never_printed() {
    let (chain, key) = ca_response();
    let certificate = WorkloadCertificate::from_pem(None, &chain, &key).unwrap();
    let secret = pem::parse(&key).unwrap().into_contents();
    for text in [
        format!("{certificate:?}"),
        certificate.chain_pem(),
        certificate.roots_pem(),
    ] {
        assert!(!text.contains("PRIVATE"), "{text}");
        assert!(!text.contains(&format!("{secret:?}")));
    }
}

proptest! {
    /// A malformed or malicious CA response is an error, not a panic.
    #[test]
    fn arbitrary_responses_never_panic(
        chain in prop::collection::vec("\\PC{0,80}", 0..4),
        der in prop::collection::vec(any::<u8>(), 0..200),
    ) {
        let (_, key) = ca_response();
        prop_assert!(WorkloadCertificate::from_pem(None, &chain, &key).is_err());
        let block = pem::encode(&pem::Pem::new("CERTIFICATE", der));
        prop_assert!(WorkloadCertificate::from_pem(None, &[block.clone(), block], &key).is_err());
    }
}
