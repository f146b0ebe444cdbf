// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: the CA state directory, the CA Secrets and the replicas' ConfigMap as the second release
//! stored them. See `tests/fixtures/v2/README.md`.

use std::fs;
use std::path::{Path, PathBuf};

use cluster::k8s_openapi::api::core::v1::{ConfigMap, Secret};
use serde_json::json;
use spiffe::TrustDomain;

use crate::ReplicaRecord;
use crate::format_v1::{assert_signs, now, open};
use crate::signing::{Ca, CaMaterial, CertLifetimes};

/// The IDs of the two roots, as the stored ConfigMap has them.
const SELF_SIGNED_ROOT: &str = "60886200f6a1f9ee";
const PLUGGED_IN_ROOT: &str = "4873991ad4710400";

fn fixture(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("tests/fixtures/v2")
        .join(name)
}

fn text(name: &str) -> String {
    fs::read_to_string(fixture(name)).unwrap()
}

fn secret(name: &str) -> Secret {
    serde_json::from_str(&text(&format!("secrets/{name}.json"))).unwrap()
}

fn secret_value(name: &str, key: &str) -> String {
    let value = secret(name).data.unwrap().remove(key).unwrap();
    String::from_utf8(value.0).unwrap()
}

fn self_signed_ca() -> Ca {
    let name = "istio-ca-secret";
    open(&CaMaterial::from_secret("istio-system", name, secret(name)).or_self_signed())
}

fn plugged_in_ca() -> Ca {
    open(&CaMaterial::from_secret(
        "istio-system",
        "cacerts",
        secret("cacerts"),
    ))
}

#[test]
fn the_state_directory_signs_with_its_stored_keys() {
    // A copy, because a CA that does not recognise its files creates new ones.
    let state = tempfile::tempdir().unwrap();
    let copy = state.path().join("ca");
    fs::create_dir(&copy).unwrap();
    for entry in fs::read_dir(fixture("state/ca")).unwrap() {
        let entry = entry.unwrap();
        fs::copy(entry.path(), copy.join(entry.file_name())).unwrap();
    }

    let domain = TrustDomain::default();
    let ca = Ca::self_managed(state.path(), &domain, CertLifetimes::default(), now()).unwrap();

    assert_signs(
        &ca,
        &[&text("state/ca/ca-cert.pem"), &text("state/root-cert.pem")],
    );
}

#[test]
fn the_self_signed_secret_signs_with_its_stored_root() {
    let root = secret_value("istio-ca-secret", "root-cert.pem");
    assert_signs(&self_signed_ca(), &[&root]);
}

#[test]
fn the_plugged_in_secret_signs_with_its_intermediate() {
    let intermediate = secret_value("cacerts", "ca-cert.pem");
    let roots = secret_value("cacerts", "root-cert.pem");
    assert_signs(&plugged_in_ca(), &[&intermediate, &roots]);
}

/// Replicas of two releases compare roots by these IDs.
#[test]
fn roots_keep_their_ids() {
    assert_eq!(
        self_signed_ca().trust_config().signing_root.id(),
        SELF_SIGNED_ROOT
    );
    assert_eq!(
        plugged_in_ca().trust_config().signing_root.id(),
        PLUGGED_IN_ROOT
    );
}

#[test]
fn the_records_of_replicas_keep_every_value() {
    let stored = text("configmaps/istiod-lite-authority.json");
    let entries = serde_json::from_str::<ConfigMap>(&stored)
        .unwrap()
        .data
        .unwrap();
    let record = |key: &str| json!(serde_json::from_str::<ReplicaRecord>(&entries[key]).unwrap());

    let first = record("istiod-lite.35dad060e61c9bb6");
    assert_eq!(first["signs"], SELF_SIGNED_ROOT);
    assert_eq!(first["beat"], 15_255_375_360_868_252_463_u64);
    let certificates = &first["certificates"][0];
    assert_eq!(certificates["under"], SELF_SIGNED_ROOT);
    assert_eq!(certificates["roots"], json!([SELF_SIGNED_ROOT]));
    assert_eq!(certificates["count"], 6);
    assert_eq!(certificates["until"], 1_798_460_039);

    let successor = record("istiod-lite.c4c31bb563c16a0b");
    assert_eq!(successor["signs"], PLUGGED_IN_ROOT);
    assert_eq!(
        successor["roots"],
        json!([PLUGGED_IN_ROOT, SELF_SIGNED_ROOT])
    );
}
