// SPDX-License-Identifier: Apache-2.0

use std::fs;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};
use serde_json::{Value, json};
use tempfile::TempDir;

use super::*;
use crate::authenticate::{BoundPod, CallerWorkload};
use crate::signing::DAY;
use crate::signing::material::CaLocation;

fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

/// A root and a signing intermediate.
struct TestCa {
    root: String,
    intermediate: String,
    key: String,
}

fn params(name: &str, not_after: SystemTime) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.not_before = (now() - DAY).into();
    params.not_after = not_after.into();
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

impl TestCa {
    fn new(name: &str, not_after: SystemTime) -> Self {
        Self::with_key(
            name,
            not_after,
            &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
        )
    }

    fn with_key(name: &str, not_after: SystemTime, root_key: &KeyPair) -> Self {
        let intermediate = params(&format!("{name} intermediate"), not_after);
        Self::from_params(&params(name, not_after), &intermediate, root_key)
    }

    fn from_params(
        root: &CertificateParams,
        intermediate: &CertificateParams,
        root_key: &KeyPair,
    ) -> Self {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let issuer = Issuer::from_params(root, root_key);
        Self {
            root: root.self_signed(root_key).unwrap().pem(),
            intermediate: intermediate.signed_by(&key, &issuer).unwrap().pem(),
            key: key.serialize_pem(),
        }
    }

    fn write(&self, directory: &TempDir, roots: &[&Self]) {
        let roots: String = roots.iter().map(|ca| ca.root.as_str()).collect();
        for (name, text) in [
            ("ca-cert.pem", &self.intermediate),
            ("ca-key.pem", &self.key),
            ("cert-chain.pem", &self.intermediate),
            ("root-cert.pem", &roots),
        ] {
            fs::write(directory.path().join(name), text).unwrap();
        }
    }
}

fn open(directory: &TempDir) -> ReloadableCa {
    try_open(directory).unwrap()
}

fn try_open(directory: &TempDir) -> Result<ReloadableCa, CaError> {
    let names = IssuedNames {
        trust_domain: "cluster.local".parse().unwrap(),
        linkerd: None,
        serving: vec!["istiod.istio-system.svc".parse().unwrap()],
    };
    let material = CaMaterial::from_directory(directory.path()).unwrap();
    // Tests skip it with `IssuedCertificates::settle`.
    let settle_time = Duration::from_secs(3600);
    ReloadableCa::open(
        &material,
        names,
        CertLifetimes::default(),
        settle_time,
        now(),
    )
}

fn proxy(node: &str) -> Caller {
    Caller {
        namespace: "istio-system".into(),
        service_account: "ztunnel".into(),
        workload: CallerWorkload::Pod(BoundPod {
            name: format!("ztunnel-{node}"),
            uid: node.into(),
        }),
        node: None,
    }
}

fn identity() -> SpiffeId {
    "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap()
}

fn renew(reloadable: &ReloadableCa, caller: &Caller) -> Result<Vec<String>, SignError> {
    let csr = CertificateParams::default()
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
        .unwrap();
    reloadable.sign(&csr, &identity(), caller, 0, now())
}

/// Reloads the files without advancing the rotation.
fn load(reloadable: &ReloadableCa) {
    let CaLocation::Directory(directory) = reloadable.active().signing.chain.location.clone()
    else {
        panic!("expected a CA from a directory");
    };
    reloadable.set_desired(CaMaterial::from_directory(&directory));
}

fn reload(reloadable: &ReloadableCa) -> CaChanges {
    load(reloadable);
    reloadable.advance(now(), |_, _| true)
}

fn report(reloadable: &ReloadableCa) -> Value {
    serde_json::to_value(reloadable.report(now(), |_, _| true)).unwrap()
}

/// For each active root: its subject, how many certificates chain to it, and how many were delivered with it.
fn roots(reloadable: &ReloadableCa) -> Vec<(String, u64, u64)> {
    let report = report(reloadable);
    let roots = report["roots"].as_array().unwrap().iter();
    let mut roots: Vec<_> = roots
        .map(|root| {
            (
                root["subject"].as_str().unwrap().to_owned(),
                root["signedUnder"].as_u64().unwrap(),
                root["trustedBy"].as_u64().unwrap(),
            )
        })
        .collect();
    roots.sort();
    roots
}

/// Acts as if every client had received its latest response.
fn settle(reloadable: &ReloadableCa) {
    reloadable.issued.settle();
}

#[test]
fn each_root_rotation_step_waits_for_all_clients() {
    let directory = TempDir::new().unwrap();
    let (old, new) = (
        TestCa::new("old", now() + 365 * DAY),
        TestCa::new("new", now() + 365 * DAY),
    );
    old.write(&directory, &[&old]);
    let reloadable = open(&directory);
    let proxies = ["a", "b"].map(proxy);
    for caller in &proxies {
        renew(&reloadable, caller).unwrap();
    }
    assert_eq!(roots(&reloadable), [("CN=old".into(), 2, 2)]);

    // (a) Both roots are distributed at once.
    old.write(&directory, &[&old, &new]);
    let changes = reload(&reloadable);
    assert_eq!((changes.roots, changes.signer), (true, false));
    let chain = renew(&reloadable, &proxies[0]).unwrap();
    assert_eq!(chain[2].matches("BEGIN CERTIFICATE").count(), 2);
    // (b) comes too early: proxy b has not received the new root.
    new.write(&directory, &[&old, &new]);
    assert_eq!(reload(&reloadable), CaChanges::default());
    settle(&reloadable);
    assert_eq!(reloadable.advance(now(), |_, _| true), CaChanges::default());
    assert_eq!(
        roots(&reloadable),
        [("CN=new".into(), 0, 1), ("CN=old".into(), 2, 2)]
    );
    assert_eq!(
        report(&reloadable)["waits"][0]
            .as_str()
            .unwrap()
            .split(" waits for ")
            .last(),
        Some(
            "1 client(s) that do not trust it yet, such as spiffe://cluster.local/ns/shop/sa/web by \
             istio-system/ztunnel (pod ztunnel-b)"
        )
    );
    renew(&reloadable, &proxies[1]).unwrap();
    assert_eq!(
        reloadable.advance(now(), |_, _| true),
        CaChanges::default(),
        "the latest response may still be in flight"
    );
    settle(&reloadable);
    let changes = reloadable.advance(now(), |_, _| true);
    assert_eq!((changes.roots, changes.signer), (false, true));
    assert_eq!(report(&reloadable)["waits"], json!([]));
    // (c) waits until nothing is signed under the old root.
    new.write(&directory, &[&new]);
    renew(&reloadable, &proxies[0]).unwrap();
    assert_eq!(reload(&reloadable), CaChanges::default());
    assert_eq!(
        roots(&reloadable),
        [("CN=new".into(), 1, 2), ("CN=old".into(), 1, 2)]
    );
    assert!(
        report(&reloadable)["waits"][0]
            .as_str()
            .unwrap()
            .starts_with("dropping \"CN=old\"")
    );
    // The pod that proxy b held the certificate for is gone.
    let changes = reloadable.advance(now(), |caller, _| caller.key() == "a");
    assert_eq!((changes.roots, changes.signer), (true, false));
    assert_eq!(roots(&reloadable), [("CN=new".into(), 1, 1)]);
}

#[test]
fn an_expired_ca_signs_nothing_and_any_valid_ca_replaces_it() {
    let directory = TempDir::new().unwrap();
    let old = TestCa::new("old", now() - Duration::from_secs(1));
    old.write(&directory, &[&old]);
    let reloadable = open(&directory);
    assert_eq!(reloadable.advance(now(), |_, _| true), CaChanges::default());
    let error = renew(&reloadable, &proxy("a")).unwrap_err();
    assert!(matches!(error, SignError::SignerExpired(_)), "{error}");
    let json = report(&reloadable);
    assert_eq!(json["signs"], false);
    let problem = json["problem"].as_str().unwrap();
    assert!(
        problem.contains("ca-cert.pem expired on 2027-01-15"),
        "{problem}"
    );
    // A CA that is not yet valid is activated once it becomes valid.
    let new = TestCa::new("new", now() + 365 * DAY);
    new.write(&directory, &[&new]);
    load(&reloadable);
    let early = now() - 2 * DAY;
    assert_eq!(reloadable.advance(early, |_, _| true), CaChanges::default());
    let changes = reloadable.advance(now(), |_, _| true);
    assert_eq!((changes.roots, changes.signer), (true, true));
    renew(&reloadable, &proxy("a")).unwrap();
    assert_eq!(report(&reloadable)["problem"], Value::Null);
}

#[test]
fn a_root_reissued_with_the_same_key_is_the_same_root() {
    let directory = TempDir::new().unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let old = TestCa::with_key("root", now() + DAY, &key);
    old.write(&directory, &[&old]);
    let reloadable = open(&directory);
    renew(&reloadable, &proxy("a")).unwrap();
    let longer = TestCa::with_key("root", now() + 365 * DAY, &key);
    longer.write(&directory, &[&longer]);
    let changes = reload(&reloadable);
    assert_eq!((changes.roots, changes.signer), (true, true));
    assert_eq!(roots(&reloadable), [("CN=root".into(), 1, 1)]);
}

#[test]
fn invalid_ca_files_change_nothing() {
    let directory = TempDir::new().unwrap();
    let not_after = now() + 365 * DAY;
    let (old, new) = (TestCa::new("old", not_after), TestCa::new("new", not_after));
    old.write(&directory, &[&old]);
    let reloadable = open(&directory);
    renew(&reloadable, &proxy("a")).unwrap();
    let check = |expected: &str| {
        assert_eq!(reload(&reloadable), CaChanges::default());
        let json = report(&reloadable);
        let problem = json["problem"].as_str().unwrap_or_default();
        assert!(problem.contains(expected), "{problem}\n{expected}");
        assert_eq!(json["signs"], true);
        renew(&reloadable, &proxy("a")).unwrap();
    };
    new.write(&directory, &[&new]);
    check("the root bundle lacks \"CN=old\"");
    fs::write(directory.path().join("ca-key.pem"), &old.key).unwrap();
    check("does not belong to the certificate");
    fs::remove_file(directory.path().join("ca-key.pem")).unwrap();
    check("ca-key.pem is missing");
    let expired = TestCa::new("old", now());
    expired.write(&directory, &[&old, &expired]);
    check("expired on");
    old.write(&directory, &[&old]);
    assert_eq!(reload(&reloadable), CaChanges::default());
    assert_eq!(report(&reloadable)["problem"], Value::Null);
}

#[test]
fn issued_certificates_count_only_until_they_expire() {
    let directory = TempDir::new().unwrap();
    let ca = TestCa::new("root", now() + 365 * DAY);
    ca.write(&directory, &[&ca]);
    let reloadable = open(&directory);
    renew(&reloadable, &proxy("a")).unwrap();
    let count = |at| {
        let report = serde_json::to_value(reloadable.report(at, |_, _| true)).unwrap();
        report["certificates"].as_u64().unwrap()
    };
    assert_eq!(count(now() + DAY - Duration::from_secs(1)), 1);
    assert_eq!(count(now() + DAY), 0);
}

#[test]
fn a_restart_during_root_rotation_uses_and_trusts_only_the_files() {
    let directory = TempDir::new().unwrap();
    let not_after = now() + 365 * DAY;
    let (old, new) = (TestCa::new("old", not_after), TestCa::new("new", not_after));
    let caller = proxy("a");
    type Roots<'a> = &'a [(&'a str, u64, u64)];
    let named = |expected: Roots<'_>| -> Vec<_> {
        let row =
            |(name, signed, trusted): &(&str, u64, u64)| (format!("CN={name}"), *signed, *trusted);
        expected.iter().map(row).collect()
    };
    // Compares a step's effect on the running process and after a restart, which forgets the issued certificates.
    let check =
        |reloadable: ReloadableCa, blocked: usize, running: Roots<'_>, restarted: Roots<'_>| {
            settle(&reloadable);
            load(&reloadable);
            reloadable.advance(now(), |_, _| true);
            assert_eq!(roots(&reloadable), named(running));
            assert_eq!(
                report(&reloadable)["waits"].as_array().unwrap().len(),
                blocked
            );
            drop(reloadable);
            let reloadable = open(&directory);
            assert_eq!(reloadable.advance(now(), |_, _| true), CaChanges::default());
            assert_eq!(report(&reloadable)["waits"], json!([]));
            assert_eq!(roots(&reloadable), named(restarted));
            reloadable
        };
    old.write(&directory, &[&old]);
    let reloadable = open(&directory);
    renew(&reloadable, &caller).unwrap();
    // (a) Both roots are distributed in either case.
    old.write(&directory, &[&old, &new]);
    let both = [("new", 0, 0), ("old", 1, 1)];
    let reloadable = check(reloadable, 0, &both, &[("new", 0, 0), ("old", 0, 0)]);
    let chain = renew(&reloadable, &caller).unwrap();
    assert_eq!(chain[2].matches("BEGIN CERTIFICATE").count(), 2);
    // (b) waits for clients that trust only the old root; a restart signs at once, and distributes both.
    old.write(&directory, &[&old]);
    reload(&reloadable);
    renew(&reloadable, &caller).unwrap();
    old.write(&directory, &[&old, &new]);
    reload(&reloadable);
    new.write(&directory, &[&old, &new]);
    let reloadable = check(reloadable, 1, &both, &[("new", 0, 0), ("old", 0, 0)]);
    let chain = renew(&reloadable, &caller).unwrap();
    assert_eq!(chain[2].matches("BEGIN CERTIFICATE").count(), 2);
    assert_eq!(roots(&reloadable), named(&[("new", 1, 1), ("old", 0, 1)]));
    // (c) waits for certificates under the old root; a restart knows of none, and trusts only the new root.
    old.write(&directory, &[&old, &new]);
    reload(&reloadable);
    renew(&reloadable, &proxy("b")).unwrap();
    new.write(&directory, &[&new]);
    let remaining = [("new", 1, 2), ("old", 1, 2)];
    let reloadable = check(reloadable, 1, &remaining, &[("new", 0, 0)]);
    renew(&reloadable, &caller).unwrap();
    assert_eq!(roots(&reloadable), named(&[("new", 1, 1)]));
}

/// CA parameters whose name constraints permit one subtree. `tag` is that of its `GeneralName` (RFC 5280 §4.2.1.6).
fn constrained(name: &str, tag: u8, subtree: &str) -> CertificateParams {
    let wrap = |content: Vec<u8>, tag: u8| [vec![tag, content.len() as u8], content].concat();
    let der = [tag, 0x30, 0xa0, 0x30]
        .into_iter()
        .fold(subtree.into(), wrap);
    let mut params = params(name, now() + DAY);
    params.custom_extensions = vec![rcgen::CustomExtension::from_oid_content(
        &[2, 5, 29, 30],
        der,
    )];
    params
}

const DNS_NAME: u8 = 0x82;
const URI: u8 = 0x86;

#[test]
fn a_chain_that_proxies_would_reject_is_never_used() {
    use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};

    let plain = |name| params(name, now() + DAY);
    let only_for = |usage| {
        let mut params = plain("new");
        params.extended_key_usages = vec![usage];
        params
    };
    for (root, intermediate, rejected, cause) in [
        (
            plain("root"),
            constrained("new", URI, "cluster.local"),
            "a client's",
            "name constraint",
        ),
        (
            constrained("root", URI, "cluster.local"),
            plain("new"),
            "a client's",
            "name constraint",
        ),
        (
            plain("root"),
            constrained("new", DNS_NAME, "example.com"),
            "the control plane's",
            "name constraint",
        ),
        (
            plain("root"),
            only_for(ServerAuth),
            "a client's",
            "extended key usage",
        ),
        (
            plain("root"),
            only_for(ClientAuth),
            "a server's",
            "extended key usage",
        ),
    ] {
        let directory = TempDir::new().unwrap();
        let root_key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let old = TestCa::with_key("root", now() + DAY, &root_key);
        old.write(&directory, &[&old]);
        let reloadable = open(&directory);

        let new = TestCa::from_params(&root, &intermediate, &root_key);
        new.write(&directory, &[&new]);

        assert_eq!(reload(&reloadable), CaChanges::default());
        assert_eq!(
            renew(&reloadable, &proxy("a")).unwrap()[1],
            old.intermediate
        );
        let at_start = try_open(&directory).unwrap_err().to_string();
        assert!(
            at_start.contains(&format!("reject {rejected}")) && at_start.contains(cause),
            "{at_start}"
        );
        assert_eq!(report(&reloadable)["problem"], at_start);
    }
}

#[test]
fn a_name_constraint_that_permits_the_control_plane_is_accepted() {
    let directory = TempDir::new().unwrap();
    let intermediate = constrained("new", DNS_NAME, "svc");
    let ca = TestCa::from_params(
        &params("root", now() + DAY),
        &intermediate,
        &KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(),
    );
    ca.write(&directory, &[&ca]);

    assert_eq!(
        renew(&open(&directory), &proxy("a")).unwrap()[1],
        ca.intermediate
    );
}

#[test]
fn a_delayed_step_still_waits_after_a_restart() {
    let directory = TempDir::new().unwrap();
    let [old, new] = ["old", "new"].map(|name| TestCa::new(name, now() + 365 * DAY));
    old.write(&directory, &[&old]);
    let first = open(&directory);
    renew(&first, &proxy("a")).unwrap();
    assert!(first.delayed().is_none());
    new.write(&directory, &[&old, &new]);
    reload(&first);
    let delayed = first.delayed().unwrap();

    let second = open(&directory);
    second.resume(&delayed, now()).unwrap();
    assert_eq!(second.advance(now(), |_, _| true), CaChanges::default());
    assert!(second.active().same_signer(&first.active()));
    assert_eq!(second.delayed(), Some(delayed));

    // By then, the certificates of the first process have expired.
    assert!(second.advance(now() + DAY, |_, _| true).signer);
    assert!(second.delayed().is_none());
}

#[test]
fn a_restart_takes_an_unrelated_ca_as_it_is() {
    let directory = TempDir::new().unwrap();
    let [old, other] = ["old", "other"].map(|name| TestCa::new(name, now() + 365 * DAY));
    old.write(&directory, &[&old]);
    let delayed = CaMaterial::from_directory(directory.path()).unwrap();
    other.write(&directory, &[&other]);

    let restarted = open(&directory);
    restarted.resume(&delayed, now()).unwrap();
    assert!(restarted.active().same_signer(&restarted.desired()));
}
