// SPDX-License-Identifier: Apache-2.0
//! Storage format version 3: the stored inputs and a proxy's sealed copy. See `tests/fixtures/v3/README.md`.

use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use aws_lc_rs::aead::LessSafeKey;
use ca::signing::{Ca, CertLifetimes};
use model::Mesh;
use model::index::Index;
use model::index::remote::Update;

use super::storage::{Document, Location, Storage, Validity};
use super::{StoredInput, sealed};

fn path(relative: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(relative)
}

async fn load(directory: &str, document: Document) -> Vec<StoredInput> {
    let validity = Validity {
        max_age: Duration::MAX,
    };
    let location = Location::Directory(path("tests/fixtures/v3").join(directory));
    Storage::new(location, document, validity).load().await
}

#[tokio::test]
async fn the_stored_keys_are_read() {
    let stored = load(".", Document::Keys).await;
    for (input, content) in [
        ("MeshConfig istio", "trustDomainAliases"),
        ("JWKS http://", r#""kty":"EC""#),
        ("Secret edge/site-cacert", "BEGIN CERTIFICATE"),
        ("module ", ""),
    ] {
        let mut named = stored
            .iter()
            .filter(|entry| entry.input.to_string().starts_with(input));
        let value = &named.next().expect(input).value;
        assert!(String::from_utf8_lossy(value).contains(content), "{input}");
    }
}

pub(super) fn restore(stored: &StoredInput) -> Index {
    let index = Index::new(Mesh {
        cluster_id: "Kubernetes".into(),
        cluster_domain: "cluster.local".into(),
        trust_domain: spiffe::TrustDomain::default(),
        root_namespace: "istio-system".into(),
        auto_allocate: None,
        dry_run_at_ztunnels: true,
    });
    let mut index = index.with_multi_cluster(true);
    index.apply_remote(
        &stored.input.name,
        Update::from_stored(&stored.input.name, &stored.value).unwrap(),
    );
    index
}

#[tokio::test]
async fn the_stored_exports_are_read() {
    let index = restore(&load(".", Document::Remotes).await[0]);

    let summary = index.remote_summary("Kubernetes-2").unwrap();
    assert_eq!(summary.network, "network-2");
    assert_eq!(summary.gateways[0].address, "10.77.4.128");
    assert_eq!((summary.services, summary.endpoints), (2, 2));
}

#[tokio::test]
async fn no_field_of_the_stored_exports_is_dropped() {
    for layout in ["flat-network", "two-networks"] {
        let stored = load(layout, Document::Remotes).await.remove(0);
        let index = restore(&stored);

        let exports = Vec::from_iter(index.stored_exports());
        assert_eq!(exports, [("Kubernetes-2", stored.value)], "{layout}");
    }
}

fn open(copy: &str, ca: &str, now: SystemTime) -> Vec<StoredInput> {
    let ca = Ca::from_directory(&path(ca), CertLifetimes::default(), now).unwrap();
    let key = LessSafeKey::new(
        ca.shared_secret()
            .derive_key("Kubernetes/istio-system/input-copies"),
    );

    let copy = std::fs::read(path("tests/fixtures/v3").join(copy)).unwrap();
    sealed::open(&key, copy).unwrap()
}

#[tokio::test]
async fn a_sealed_copy_is_opened() {
    let expected = load(".", Document::Remotes).await;
    let ca = "../crates/ca/tests/fixtures/v1/state/ca";

    assert_eq!(open("sealed-copy", ca, expected[0].read_at), expected);
}

#[tokio::test]
async fn a_copy_that_the_release_sealed_is_opened() {
    let expected = load("two-networks", Document::Remotes).await.remove(0);
    let ca = "tests/fixtures/v3/two-networks/ca";

    let opened = open("two-networks/sealed-copy", ca, expected.read_at).remove(0);

    assert_eq!(opened.input, expected.input);
    assert_eq!(opened.value, expected.value);
}
