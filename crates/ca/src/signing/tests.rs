// SPDX-License-Identifier: Apache-2.0

use std::fs;
use std::io::{Read, Write};
use std::os::unix::fs::PermissionsExt;
use std::sync::Arc;

use identity::WorkloadCertificate;
use proptest::prelude::*;
use rcgen::{
    BasicConstraints, CustomExtension, DnType, PKCS_ECDSA_P256_SHA256, PKCS_ECDSA_P384_SHA384,
    PKCS_ECDSA_P521_SHA512, PKCS_ED25519, PKCS_RSA_SHA256,
};
use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig, ServerConnection};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, ServerName};
use tempfile::TempDir;
use x509_parser::certificate::X509Certificate;
use x509_parser::extensions::{GeneralName, ParsedExtension};
use x509_parser::prelude::FromDer;

use super::*;

fn now() -> SystemTime {
    // Whole seconds, as in certificates.
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

fn identity() -> SpiffeId {
    "spiffe://cluster.local/ns/default/sa/web".parse().unwrap()
}

fn self_managed(state: &TempDir) -> Ca {
    Ca::self_managed(
        state.path(),
        &TrustDomain::default(),
        CertLifetimes::default(),
        now(),
    )
    .unwrap()
}

fn request(key: &KeyPair) -> String {
    CertificateParams::default()
        .serialize_request(key)
        .unwrap()
        .pem()
        .unwrap()
}

fn first_cert(pem: &str) -> CertificateDer<'static> {
    CertificateDer::from_pem_slice(pem.as_bytes()).unwrap()
}

#[test]
fn the_response_is_leaf_then_intermediates_then_root_bundle() {
    let state = TempDir::new().unwrap();
    let ca = self_managed(&state);
    for algorithm in [
        &PKCS_ECDSA_P256_SHA256,
        &PKCS_ECDSA_P384_SHA384,
        &PKCS_RSA_SHA256,
    ] {
        let key = KeyPair::generate_for(algorithm).unwrap();
        let chain = ca.sign(&request(&key), &identity(), 0, now()).unwrap();
        assert_eq!(chain.len(), 3);
        assert_eq!(chain[2], ca.root_bundle_pem());
        assert_eq!(
            chain[1],
            fs::read_to_string(state.path().join("ca/ca-cert.pem"))
                .unwrap()
                .replace("\r\n", "\n")
        );
        // Parse it as clients do: key, chain, roots and identity must match.
        WorkloadCertificate::from_pem(Some(&identity()), &chain, &key.serialize_pem()).unwrap();
    }
}

#[test]
fn only_the_public_key_is_taken_from_a_csr() {
    let state = TempDir::new().unwrap();
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = CertificateParams::new(vec!["evil.example".to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, "evil");
    params.subject_alt_names.push(SanType::URI(
        "spiffe://cluster.local/ns/kube-system/sa/admin"
            .try_into()
            .unwrap(),
    ));
    params.key_usages = vec![
        KeyUsagePurpose::DigitalSignature,
        KeyUsagePurpose::DataEncipherment,
    ];
    params
        .custom_extensions
        .push(CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]));
    let csr = params.serialize_request(&key).unwrap().pem().unwrap();

    let chain = self_managed(&state)
        .sign(&csr, &identity(), 3600, now())
        .unwrap();
    let der = first_cert(&chain[0]);
    let (_, leaf) = X509Certificate::from_der(&der).unwrap();

    assert_eq!(leaf.public_key().raw, key.subject_public_key_info());
    assert_eq!(leaf.subject().iter().count(), 0);
    assert_eq!(leaf.validity().not_before.timestamp(), 1_800_000_000 - 120);
    assert_eq!(leaf.validity().not_after.timestamp(), 1_800_000_000 + 3600);
    assert!(
        leaf.raw_serial().len() >= 14,
        "128 random bits: {:x?}",
        leaf.raw_serial()
    );
    let (mut sans, mut constraints, mut usages, mut extended) = (0, 0, 0, 0);
    for extension in leaf.extensions() {
        match extension.parsed_extension() {
            ParsedExtension::SubjectAlternativeName(san) => {
                assert!(
                    extension.critical,
                    "the SAN must be critical when the subject is empty"
                );
                assert_eq!(san.general_names, [GeneralName::URI(identity().as_str())]);
                sans += 1;
            }
            ParsedExtension::BasicConstraints(basic) => {
                assert!(!basic.ca);
                constraints += 1;
            }
            ParsedExtension::KeyUsage(usage) => {
                assert_eq!(
                    usage.flags, 0b101,
                    "digital signature and key encipherment: {usage}"
                );
                usages += 1;
            }
            ParsedExtension::ExtendedKeyUsage(usage) => {
                assert!(
                    usage.server_auth && usage.client_auth && !usage.any && usage.other.is_empty()
                );
                extended += 1;
            }
            ParsedExtension::AuthorityKeyIdentifier(_)
            | ParsedExtension::SubjectKeyIdentifier(_) => {}
            other => panic!("unexpected extension {} {other:?}", extension.oid),
        }
    }
    assert_eq!((sans, constraints, usages, extended), (1, 1, 1, 1));
}

#[test]
fn serials_differ() {
    let state = TempDir::new().unwrap();
    let ca = self_managed(&state);
    let csr = request(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap());
    let serial = || {
        let der = first_cert(&ca.sign(&csr, &identity(), 0, now()).unwrap()[0]);
        X509Certificate::from_der(&der)
            .unwrap()
            .1
            .raw_serial()
            .to_vec()
    };
    assert_ne!(serial(), serial());
}

#[test]
fn the_ttl_has_a_default_and_is_capped_by_the_maximum_and_the_ca_expiry() {
    let state = TempDir::new().unwrap();
    let ca = self_managed(&state);
    let csr = request(&KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap());
    let lifetime = |requested: i64, now: SystemTime| {
        let der = first_cert(&ca.sign(&csr, &identity(), requested, now).unwrap()[0]);
        let end = X509Certificate::from_der(&der)
            .unwrap()
            .1
            .validity()
            .not_after
            .timestamp();
        end - i64::try_from(
            now.duration_since(SystemTime::UNIX_EPOCH)
                .unwrap()
                .as_secs(),
        )
        .unwrap()
    };
    let day = 24 * 60 * 60;
    assert_eq!(lifetime(0, now()), day);
    assert_eq!(lifetime(-5, now()), day);
    assert_eq!(lifetime(1, now()), 1);
    assert_eq!(lifetime(90 * day, now()), 90 * day);
    let error = ca.sign(&csr, &identity(), 90 * day + 1, now()).unwrap_err();
    assert_eq!(
        error,
        SignError::TooLong {
            requested: 90 * day + 1,
            max: 90 * 24 * 60 * 60
        }
    );
    assert_eq!(error.code(), Code::InvalidArgument);

    let end = ca.not_after();
    assert_eq!(
        lifetime(0, end - Duration::from_secs(60)),
        60,
        "no certificate outlives its signer"
    );
    let error = ca.sign(&csr, &identity(), 0, end).unwrap_err();
    assert!(matches!(error, SignError::SignerExpired(_)), "{error}");
    assert_eq!(error.code(), Code::Internal);
}

#[test]
fn invalid_csrs_are_rejected_with_a_reason() {
    let state = TempDir::new().unwrap();
    let ca = self_managed(&state);
    let check = |csr: &str, expected: &str| {
        let error = ca.sign(csr, &identity(), 0, now()).unwrap_err();
        assert!(error.to_string().contains(expected), "{error}");
        assert_eq!(error.code(), Code::InvalidArgument);
    };
    check("", "not a PEM");
    check(
        "-----BEGIN CERTIFICATE REQUEST-----\nAAAA\n-----END CERTIFICATE REQUEST-----\n",
        "not a PKCS #10",
    );
    check(ca.root_bundle_pem(), "not a PEM");
    check(&"x".repeat(100_000), "larger than");
    for algorithm in [&PKCS_ED25519, &PKCS_ECDSA_P521_SHA512] {
        check(
            &request(&KeyPair::generate_for(algorithm).unwrap()),
            "accepted are ECDSA P-256",
        );
    }
    // A signature that does not match the key.
    let der = pem::parse(request(
        &KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap(),
    ))
    .unwrap()
    .into_contents();
    let mut forged = der.clone();
    let last = forged.len() - 1;
    forged[last] ^= 1;
    check(
        &pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", forged)),
        "signature does not match",
    );
    let mut longer = der;
    longer.push(0);
    check(
        &pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", longer)),
        "trailing bytes",
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn a_corrupted_csr_never_yields_another_key_and_never_panics(offset in any::<prop::sample::Index>(), flip in 1_u8..) {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let mut der = pem::parse(request(&key)).unwrap().into_contents();
        let offset = offset.index(der.len());
        der[offset] ^= flip;
        // A few bits, such as the count of unused ones, are not signed and have no meaning.
        if let Ok(parsed) = csr::public_key(&pem::encode(&pem::Pem::new("CERTIFICATE REQUEST", der))) {
            prop_assert_eq!(parsed.der_bytes(), key.der_bytes());
        }
    }

    #[test]
    fn arbitrary_text_is_not_a_csr(text in any::<String>()) {
        prop_assert!(csr::public_key(&text).is_err());
    }
}

#[test]
fn the_self_managed_root_is_created_once_with_owner_only_keys() {
    let state = TempDir::new().unwrap();
    let roots = self_managed(&state).root_bundle_pem().to_owned();
    assert_eq!(self_managed(&state).root_bundle_pem(), roots);
    let mode = |name: &str| {
        fs::metadata(state.path().join(name))
            .unwrap()
            .permissions()
            .mode()
            & 0o777
    };
    assert_eq!(mode("ca"), 0o700);
    assert_eq!(mode("ca/root-key.pem"), 0o600);
    assert_eq!(mode("ca/ca-key.pem"), 0o600);
    let names: Vec<_> = fs::read_dir(state.path())
        .unwrap()
        .map(|entry| entry.unwrap().file_name())
        .collect();
    assert_eq!(names, ["ca"], "nothing is left over");
    // A damaged CA is never regenerated.
    fs::remove_file(state.path().join("ca/ca-key.pem")).unwrap();
    let error = Ca::self_managed(
        state.path(),
        &TrustDomain::default(),
        CertLifetimes::default(),
        now(),
    )
    .unwrap_err();
    assert!(
        error
            .to_string()
            .ends_with("is incomplete: ca-key.pem is missing"),
        "{error}"
    );
}

#[test]
fn a_ca_outside_its_validity_period_fails_to_open() {
    let state = TempDir::new().unwrap();
    let end = self_managed(&state).not_after();
    let start = |now| {
        Ca::self_managed(
            state.path(),
            &TrustDomain::default(),
            CertLifetimes::default(),
            now,
        )
    };
    let error = start(end).unwrap_err();
    assert!(matches!(error, CaError::Expired { .. }), "{error}");
    assert!(
        error.to_string().contains("ca-cert.pem expired on "),
        "{error}"
    );
    let error = start(now() - Duration::from_secs(3600)).unwrap_err();
    assert!(matches!(error, CaError::NotYetValid { .. }), "{error}");
}

/// A root, two chained intermediates, and the signing key.
struct Hierarchy {
    root: rcgen::Certificate,
    upper: rcgen::Certificate,
    lower: rcgen::Certificate,
    lower_key: KeyPair,
}

fn ca_params(name: &str) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = (now() - DAY).into();
    params.not_after = (now() + 365 * DAY).into();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn hierarchy() -> Hierarchy {
    let (root_key, upper_key, lower_key) = (
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap(),
        KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap(),
        KeyPair::generate_for(&PKCS_RSA_SHA256).unwrap(),
    );
    let (root, upper) = (ca_params("root"), ca_params("upper"));
    let root_issuer = rcgen::Issuer::from_params(&root, &root_key);
    let upper_issuer = rcgen::Issuer::from_params(&upper, &upper_key);
    Hierarchy {
        root: root.self_signed(&root_key).unwrap(),
        upper: upper.signed_by(&upper_key, &root_issuer).unwrap(),
        lower: ca_params("lower")
            .signed_by(&lower_key, &upper_issuer)
            .unwrap(),
        lower_key,
    }
}

fn plugged_in(files: &[(&str, String)]) -> Result<Ca, CaError> {
    let directory = TempDir::new().unwrap();
    for (name, text) in files {
        fs::write(directory.path().join(name), text).unwrap();
    }
    Ca::from_directory(directory.path(), CertLifetimes::default(), now())
}

#[test]
fn a_plugged_in_ca_may_use_istio_or_cert_manager_file_names() {
    let Hierarchy {
        root,
        upper,
        lower,
        lower_key,
    } = hierarchy();
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let istio = [
        ("ca-cert.pem", lower.pem()),
        ("ca-key.pem", lower_key.serialize_pem()),
        ("root-cert.pem", root.pem()),
        // In any order, and including the root.
        ("cert-chain.pem", root.pem() + &upper.pem() + &lower.pem()),
    ];
    let cert_manager = [
        ("tls.crt", lower.pem() + &upper.pem()),
        ("tls.key", lower_key.serialize_pem()),
        ("ca.crt", root.pem()),
    ];
    for files in [&istio[..], &cert_manager[..]] {
        let chain = plugged_in(files)
            .unwrap()
            .sign(&request(&key), &identity(), 0, now())
            .unwrap();
        let pem = |pem: String| pem.replace("\r\n", "\n");
        assert_eq!(
            chain[1..],
            [pem(lower.pem()), pem(upper.pem()), pem(root.pem())]
        );
        WorkloadCertificate::from_pem(Some(&identity()), &chain, &key.serialize_pem()).unwrap();
    }
}

#[test]
fn a_root_may_sign_directly_and_all_roots_are_distributed() {
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let root = ca_params("root").self_signed(&key).unwrap();
    let other = hierarchy().root;
    let ca = plugged_in(&[
        ("ca-cert.pem", root.pem()),
        ("ca-key.pem", key.serialize_pem()),
        ("root-cert.pem", other.pem() + &root.pem()),
        ("cert-chain.pem", root.pem()),
    ])
    .unwrap();
    let workload = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
    let chain = ca.sign(&request(&workload), &identity(), 0, now()).unwrap();
    assert_eq!(chain.len(), 2);
    assert_eq!(chain[1].matches("BEGIN CERTIFICATE").count(), 2);
    WorkloadCertificate::from_pem(Some(&identity()), &chain, &workload.serialize_pem()).unwrap();
}

#[test]
fn an_invalid_plugged_in_ca_is_rejected_with_the_cause() {
    let Hierarchy {
        root,
        upper,
        lower,
        lower_key,
    } = hierarchy();
    let valid_files = || {
        vec![
            ("ca-cert.pem", lower.pem()),
            ("ca-key.pem", lower_key.serialize_pem()),
            ("root-cert.pem", root.pem()),
            ("cert-chain.pem", lower.pem() + &upper.pem()),
        ]
    };
    plugged_in(&valid_files()).unwrap();
    for missing in [
        "ca-cert.pem",
        "ca-key.pem",
        "root-cert.pem",
        "cert-chain.pem",
    ] {
        let files: Vec<_> = valid_files()
            .into_iter()
            .filter(|(name, _)| *name != missing)
            .collect();
        let error = plugged_in(&files).unwrap_err();
        assert!(
            error
                .to_string()
                .ends_with(&format!("is incomplete: {missing} is missing")),
            "{error}"
        );
    }
    let error = plugged_in(&[]).unwrap_err();
    assert!(matches!(error, CaError::Incomplete { .. }), "{error}");
    let error = plugged_in(&[("tls.crt", lower.pem()), ("ca.crt", root.pem())]).unwrap_err();
    assert!(error.to_string().ends_with("tls.key is missing"), "{error}");

    let self_signed = |change: &dyn Fn(&mut CertificateParams)| {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).unwrap();
        let mut params = ca_params("other");
        change(&mut params);
        (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
    };
    let with = |name: &'static str, text: String| {
        let mut files = valid_files();
        files.retain(|(present, _)| *present != name);
        files.push((name, text));
        plugged_in(&files).unwrap_err().to_string()
    };
    let foreign_key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)
        .unwrap()
        .serialize_pem();
    for (error, expected) in [
        (
            with("ca-key.pem", foreign_key),
            "does not belong to the certificate",
        ),
        (
            with("ca-key.pem", "nonsense".to_owned()),
            "not a private key in PEM",
        ),
        (
            with("ca-cert.pem", "nonsense".to_owned()),
            "contains no certificate",
        ),
        (
            with("cert-chain.pem", lower.pem()),
            "is signed by \"CN=upper\", which is neither a root in",
        ),
        (
            with("root-cert.pem", self_signed(&|_| {}).0),
            "which is neither a root in",
        ),
    ] {
        assert!(error.contains(expected), "{error}\n{expected}");
    }
    type Change = fn(&mut CertificateParams);
    let changes: [(Change, &str); 4] = [
        (
            |params| params.is_ca = IsCa::ExplicitNoCa,
            "is not a CA certificate",
        ),
        (
            |params| params.key_usages = vec![KeyUsagePurpose::DigitalSignature],
            "may not sign certificates",
        ),
        (
            |params| params.not_after = (now() - Duration::from_secs(1)).into(),
            "expired on",
        ),
        (
            |params| params.not_before = (now() + DAY).into(),
            "is not valid before",
        ),
    ];
    for (change, expected) in changes {
        let (certificate, key) = self_signed(&change);
        let error = plugged_in(&[
            ("ca-cert.pem", certificate.clone()),
            ("ca-key.pem", key),
            ("root-cert.pem", certificate.clone()),
            ("cert-chain.pem", certificate),
        ])
        .unwrap_err();
        assert!(error.to_string().contains(expected), "{error}\n{expected}");
    }
}

#[test]
fn serving_names_are_host_names_or_addresses() {
    for (text, expected) in [
        (
            "istiod.istio-system.svc",
            Some(ServingName::Dns("istiod.istio-system.svc".to_owned())),
        ),
        (
            "10.0.0.1",
            Some(ServingName::Ip("10.0.0.1".parse().unwrap())),
        ),
        ("fd77::1", Some(ServingName::Ip("fd77::1".parse().unwrap()))),
        ("", None),
        ("a..b", None),
        ("-a", None),
        ("a b", None),
        ("*.example", None),
    ] {
        assert_eq!(text.parse::<ServingName>().ok(), expected, "{text}");
    }
}

#[test]
fn the_serving_certificate_is_valid_for_each_of_its_names() {
    let state = TempDir::new().unwrap();
    // Handshakes use the real clock.
    let now = SystemTime::now();
    let ca = Ca::self_managed(
        state.path(),
        &TrustDomain::default(),
        CertLifetimes::default(),
        now,
    )
    .unwrap();
    let names: Vec<ServingName> = ["istiod.istio-system.svc", "10.0.0.1"]
        .iter()
        .map(|name| name.parse().unwrap())
        .collect();
    let serving = ca.issue_serving(&names, now).unwrap();
    assert!(serving.renew_at > now && serving.renew_at < now + SERVING_TTL);
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let server = Arc::new(
        ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_single_cert(serving.chain, serving.key)
            .unwrap(),
    );
    let mut roots = RootCertStore::empty();
    for root in CertificateDer::pem_slice_iter(ca.root_bundle_pem().as_bytes()) {
        roots.add(root.unwrap()).unwrap();
    }
    let client = Arc::new(
        ClientConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_no_client_auth(),
    );
    for (name, trusted) in [
        ("istiod.istio-system.svc", true),
        ("10.0.0.1", true),
        ("other.svc", false),
    ] {
        let name = ServerName::try_from(name).unwrap();
        let mut client = ClientConnection::new(Arc::clone(&client), name.clone()).unwrap();
        let mut server = ServerConnection::new(Arc::clone(&server)).unwrap();
        let result = handshake(&mut client, &mut server);
        assert_eq!(result.is_ok(), trusted, "{name:?}: {result:?}");
    }
    assert!(ca.issue_serving(&[], now).is_err());
}

fn handshake(
    client: &mut ClientConnection,
    server: &mut ServerConnection,
) -> Result<(), rustls::Error> {
    fn transfer(from: &mut dyn FnMut(&mut dyn Write), to: &mut dyn FnMut(&mut dyn Read)) {
        let mut wire = Vec::new();
        from(&mut wire);
        to(&mut wire.as_slice());
    }
    for _ in 0..10 {
        transfer(
            &mut |wire| {
                while client.wants_write() {
                    client.write_tls(&mut &mut *wire).map(drop).unwrap()
                }
            },
            &mut |wire| while server.read_tls(&mut &mut *wire).unwrap() > 0 {},
        );
        server.process_new_packets()?;
        transfer(
            &mut |wire| {
                while server.wants_write() {
                    server.write_tls(&mut &mut *wire).map(drop).unwrap()
                }
            },
            &mut |wire| while client.read_tls(&mut &mut *wire).unwrap() > 0 {},
        );
        client.process_new_packets()?;
        if !client.is_handshaking() && !server.is_handshaking() {
            return Ok(());
        }
    }
    panic!("the handshake did not complete");
}
