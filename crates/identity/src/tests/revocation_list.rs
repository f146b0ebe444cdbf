// SPDX-License-Identifier: Apache-2.0

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use proptest::prelude::*;
use rustls::pki_types::UnixTime;
use spiffe::SpiffeId;

use crate::testing::{TestCa, serial};
use crate::validation::path::{self, PeerChain, VerifyOptions};
use crate::{PeerRole, RevocationList, WorkloadCertificate, tls};

fn web() -> SpiffeId {
    "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap()
}

fn list(texts: &[&str]) -> RevocationList {
    RevocationList::parse(texts.concat().as_bytes()).unwrap()
}

fn revoked(certificate: &WorkloadCertificate, list: &RevocationList) -> Option<bool> {
    certificate.revoked_by(list).map(|revoked| revoked.is_ca)
}

#[test]
fn a_file_contains_pem_crls_or_one_der_crl_or_nothing() {
    let (one, other) = (TestCa::new("one"), TestCa::new("other"));
    let (first, second) = (one.crl(&[vec![1], vec![2]]), other.crl(&[vec![3]]));
    let check = |bytes: &[u8], issuers: &[&str], certificates: usize| {
        let list = RevocationList::parse(bytes).unwrap();
        assert_eq!(list.issuers().collect::<Vec<_>>(), issuers);
        assert_eq!(list.certificates(), certificates);
    };
    check(b"", &[], 0);
    check(b" \n", &[], 0);
    check(one.root_pem().as_bytes(), &[], 0);
    check(first.as_bytes(), &["CN=one"], 2);
    let with_text = format!("Certificate Revocation List (CRL):\n{first}");
    check(with_text.as_bytes(), &["CN=one"], 2);
    let mixed = [&*first, one.root_pem(), &*second].concat();
    check(mixed.as_bytes(), &["CN=one", "CN=other"], 3);
    check(
        &pem::parse(&second).unwrap().into_contents(),
        &["CN=other"],
        1,
    );
}

#[test]
fn a_truncated_or_malformed_file_is_rejected_entirely() {
    let ca = TestCa::new("one");
    let good = ca.crl(&[vec![1]]);
    let check = |bytes: &[u8], expected: &str| {
        let error = RevocationList::parse(bytes).unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    };
    let truncated = [&*good, &good[..good.len() / 2]].concat();
    check(
        truncated.as_bytes(),
        "truncated before the end of its X509 CRL",
    );
    let der = pem::parse(&good).unwrap().into_contents();
    check(&der[..der.len() - 1], "list 1 cannot be read");
    check(b"no list", "list 1 cannot be read");
    let certificate = ca.root_pem().replace("CERTIFICATE", "X509 CRL");
    check(
        [good, certificate].concat().as_bytes(),
        "list 2 cannot be read",
    );
}

#[test]
fn a_listed_leaf_and_everything_below_a_listed_ca_are_revoked() {
    let root = TestCa::new("root");
    let intermediate = root.intermediate("intermediate");
    let (one, two) = (intermediate.issue(&web()), intermediate.issue(&web()));
    let leaf = list(&[&intermediate.crl(&[serial(&one, 0)])]);
    assert_eq!(
        (revoked(&one, &leaf), revoked(&two, &leaf)),
        (Some(false), None)
    );
    let by_root = list(&[&root.crl(&[serial(&one, 1)])]);
    assert_eq!(
        (revoked(&one, &by_root), revoked(&two, &by_root)),
        (Some(true), Some(true))
    );
    // A CRL past its `nextUpdate` applies. An empty CRL, or one from an unrelated CA, revokes nothing.
    let unrelated = list(&[&root.crl(&[]), &TestCa::new("x").crl(&[serial(&one, 0)])]);
    assert_eq!(revoked(&one, &unrelated), None);
    let reason = one.revoked_by(&leaf).unwrap().to_string();
    assert!(
        reason.starts_with("certificate with serial ")
            && reason.ends_with(" was revoked by \"CN=intermediate\""),
        "{reason}"
    );
}

#[test]
fn a_crl_does_not_apply_to_another_ca_with_the_same_name() {
    let (old, new) = (TestCa::new("root"), TestCa::new("root"));
    let (by_old, by_new) = (old.issue(&web()), new.issue(&web()));
    let both = [serial(&by_old, 0), serial(&by_new, 0)];
    let list = list(&[&old.crl(&both)]);
    assert_eq!(revoked(&by_old, &list), Some(false));
    assert_eq!(
        revoked(&by_new, &list),
        None,
        "the old CA's CRL does not apply to the new CA"
    );
    assert_eq!(
        revoked(&by_old, &list),
        Some(false),
        "signature checks are cached per CA key"
    );
}

#[test]
fn a_certificate_with_an_unrevoked_alternative_path_is_accepted() {
    let root = TestCa::new("root");
    let issuer = root.intermediate("issuer");
    let leaf = issuer.issue(&web());
    let chain = &leaf.certified_key().cert;
    let list = list(&[&root.crl(&[serial(&leaf, 1)])]);
    let verify = |roots: &Arc<rustls::RootCertStore>| {
        let provider = tls::provider();
        let options = VerifyOptions {
            roots,
            role: PeerRole::Client,
            algorithms: provider.signature_verification_algorithms.all,
            crls: Some(&list),
        };
        path::verify(PeerChain::new(chain).unwrap(), &options, UnixTime::now())
    };
    assert_eq!(
        verify(leaf.roots()),
        Err(rustls::Error::InvalidCertificate(
            rustls::CertificateError::Revoked
        ))
    );
    // If the issuer itself is a trust anchor, the root's CRL does not apply.
    let mut roots = rustls::RootCertStore::clone(leaf.roots());
    roots.add(chain[1].clone()).unwrap();
    assert_eq!(verify(&Arc::new(roots)), Ok(()));
}

#[test]
fn expiry_is_checked_against_the_given_time() {
    let ca = TestCa::new("root");
    let leaf = ca.issue(&web());
    let provider = tls::provider();
    let options = VerifyOptions {
        roots: leaf.roots(),
        role: PeerRole::Server,
        algorithms: provider.signature_verification_algorithms.all,
        crls: None,
    };
    let at = |time: SystemTime| {
        let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap();
        path::verify(
            PeerChain::new(&leaf.certified_key().cert).unwrap(),
            &options,
            UnixTime::since_unix_epoch(since),
        )
    };
    assert_eq!(at(SystemTime::now()), Ok(()));
    let late = at(leaf.not_after() + Duration::from_secs(1))
        .unwrap_err()
        .to_string();
    assert!(late.contains("expired"), "{late}");
    let early = at(leaf.not_before() - Duration::from_secs(1))
        .unwrap_err()
        .to_string();
    assert!(early.contains("not valid yet"), "{early}");
}

proptest! {
    #[test]
    fn arbitrary_files_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
        let _ = RevocationList::parse(&bytes);
    }

    #[test]
    fn a_corrupted_crl_is_rejected_or_revokes_nothing_new(at in 0usize..200, bit in 0u8..8) {
        let ca = TestCa::new("root");
        let certificate = ca.issue(&web());
        let mut der = pem::parse(ca.crl(&[vec![7; 16]])).unwrap().into_contents();
        let at = at % der.len();
        der[at] ^= 1 << bit;
        if let Ok(list) = RevocationList::parse(&der) {
            prop_assert_eq!(revoked(&certificate, &list), None);
        }
    }
}
