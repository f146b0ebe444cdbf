// SPDX-License-Identifier: Apache-2.0
//! Storage format version 1: the CA state directory, the CA Secrets and the replicas' ConfigMap as the first release
//! stored them. See `tests/fixtures/v1/README.md`.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use cluster::k8s_openapi::api::core::v1::Secret;
use identity::WorkloadCertificate;
use rcgen::{CertificateParams, KeyPair};
use serde_json::{Value, json};
use spiffe::{SpiffeId, TrustDomain};

use crate::ReplicaRecord;
use crate::signing::{Ca, CaMaterial, CertLifetimes};

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/v1")
        .join(name)
}

fn text(name: &str) -> String {
    fs::read_to_string(fixture(name)).unwrap()
}

/// 2027-01-15, when every certificate of the fixtures is valid.
pub(super) fn now() -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000)
}

/// The stored Secret of this name, and its values as text.
fn secret(name: &str) -> (CaMaterial, BTreeMap<String, String>) {
    let secret: Secret = serde_json::from_str(&text(&format!("secrets/{name}.json"))).unwrap();
    let values = secret.data.iter().flatten();
    let values = values
        .map(|(key, value)| (key.clone(), String::from_utf8(value.0.clone()).unwrap()))
        .collect();
    (
        CaMaterial::from_secret("istio-system", name, secret),
        values,
    )
}

pub(super) fn open(material: &CaMaterial) -> Ca {
    Ca::load(material, CertLifetimes::default()).unwrap()
}

/// The CA issues a certificate that a proxy accepts, followed by `chain`: the intermediates, then the root bundle.
pub(super) fn assert_signs(ca: &Ca, chain: &[&str]) {
    let identity: SpiffeId = "spiffe://cluster.local/ns/shop/sa/web".parse().unwrap();
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let request = CertificateParams::default().serialize_request(&key);
    let request = request.unwrap().pem().unwrap();
    let issued = ca.sign(&request, &identity, 0, now()).unwrap();
    assert_eq!(issued[1..], *chain);
    WorkloadCertificate::from_pem(Some(&identity), &issued, &key.serialize_pem()).unwrap();
}

#[test]
fn the_state_directory_signs_with_its_stored_keys_and_stays_unchanged() {
    let state = tempfile::tempdir().unwrap();
    let copy = state.path().join("ca");
    fs::create_dir(&copy).unwrap();
    let files = [
        "ca-cert.pem",
        "ca-key.pem",
        "cert-chain.pem",
        "root-cert.pem",
        "root-key.pem",
    ];
    for file in files {
        fs::copy(fixture("state/ca").join(file), copy.join(file)).unwrap();
    }
    let domain = TrustDomain::default();
    let ca = Ca::self_managed(state.path(), &domain, CertLifetimes::default(), now()).unwrap();
    let published_roots = text("state/root-cert.pem");
    assert_signs(&ca, &[&text("state/ca/ca-cert.pem"), &published_roots]);
    for file in files {
        let after = fs::read_to_string(copy.join(file)).unwrap();
        assert_eq!(after, text(&format!("state/ca/{file}")), "{file}");
    }
}

#[test]
fn the_self_signed_secret_signs_with_its_stored_root() {
    let (material, values) = secret("istio-ca-secret");
    let ca = open(&material.or_self_signed());
    assert_signs(&ca, &[&values["root-cert.pem"]]);
}

#[test]
fn the_plugged_in_secret_signs_with_its_intermediate_and_publishes_both_roots() {
    let (material, values) = secret("cacerts");
    let roots = &values["root-cert.pem"];
    assert_eq!(roots.matches("BEGIN CERTIFICATE").count(), 2);
    assert_signs(&open(&material), &[&values["ca-cert.pem"], roots]);
}

#[test]
fn the_replicas_config_map_keeps_every_field_and_names_roots_as_before() {
    let stored: Value =
        serde_json::from_str(&text("configmaps/istiod-lite-authority.json")).unwrap();
    let entries = stored["data"].as_object().unwrap();

    // Replicas of two releases compare roots by these ids.
    let id = |material: CaMaterial| json!(open(&material).trust_config().signing_root.id());
    let self_signed = id(secret("istio-ca-secret").0.or_self_signed());
    let plugged_in = id(secret("cacerts").0);
    let mut signers = Vec::new();
    for (replica, entry) in entries {
        let entry = entry.as_str().unwrap();
        let written: Value = serde_json::from_str(entry).unwrap();
        let read = json!(serde_json::from_str::<ReplicaRecord>(entry).unwrap());
        for field in ["signs", "roots", "beat"] {
            assert_eq!(read[field], written[field], "{replica}: {field}");
        }
        for (index, group) in written["certificates"]
            .as_array()
            .unwrap()
            .iter()
            .enumerate()
        {
            for field in ["under", "roots", "count", "until"] {
                let actual = &read["certificates"][index][field];
                assert_eq!(*actual, group[field], "{replica}: {field}");
            }
        }
        signers.push(read["signs"].clone());
    }
    assert!(
        signers.contains(&self_signed) && signers.contains(&plugged_in),
        "{signers:?} are not {self_signed} and {plugged_in}"
    );
}
