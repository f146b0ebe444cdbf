// SPDX-License-Identifier: Apache-2.0
//! Storage format version 3: the stored inputs and a proxy's sealed copy. See `tests/fixtures/v3/README.md`.

use std::path::{Path, PathBuf};
use std::time::{Duration, UNIX_EPOCH};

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

async fn load(document: Document) -> Vec<StoredInput> {
    let validity = Validity {
        max_age: Duration::MAX,
        valid_from: UNIX_EPOCH,
    };
    let location = Location::Directory(path("tests/fixtures/v3"));
    Storage::new(location, document, validity).load().await
}

#[tokio::test]
async fn the_stored_keys_are_read() {
    let stored = load(Document::Keys).await;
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

#[tokio::test]
async fn the_stored_exports_are_read() {
    let stored = load(Document::Remotes).await.remove(0);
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

    let summary = index.remote_summary("Kubernetes-2").unwrap();
    assert_eq!(summary.network, "network-2");
    assert_eq!(summary.gateways[0].address, "10.77.4.128");
    assert_eq!((summary.services, summary.endpoints), (2, 2));
}

#[tokio::test]
async fn a_sealed_copy_is_opened() {
    let expected = load(Document::Remotes).await;
    let directory = path("../crates/ca/tests/fixtures/v1/state/ca");
    let ca = Ca::from_directory(&directory, CertLifetimes::default(), expected[0].read_at).unwrap();
    let key = LessSafeKey::new(ca.derive_key("Kubernetes/istio-system/input-copies"));

    let copy = std::fs::read(path("tests/fixtures/v3/sealed-copy")).unwrap();
    assert_eq!(sealed::open(&key, copy), Some(expected));
}
