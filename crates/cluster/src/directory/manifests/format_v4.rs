// SPDX-License-Identifier: Apache-2.0
//! Storage format version 4: the last valid manifests. See `tests/fixtures/v4/README.md`.

use std::fs;
use std::path::{Path, PathBuf};

use kinds::Kind;
use serde_json::Value;

use super::snapshot::SnapshotStore;

/// The files of the snapshot of `a.yaml`.
const FILES: [&str; 2] = [
    "e6350cf1c1a6078fc13008ed6880bd4d",
    "e6350cf1c1a6078fc13008ed6880bd4d.5",
];
const KINDS: [Kind; 3] = [
    Kind::ServiceAccount,
    Kind::EnvoyFilter,
    Kind::CiliumNetworkPolicy,
];

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fixtures/v4/last-valid-manifests")
}

fn snapshots(directory: PathBuf) -> SnapshotStore {
    SnapshotStore::new(directory, "/tmp/culvert-v4/manifests".into())
}

#[test]
fn every_value_of_a_manifest_is_restored() {
    let text = FILES
        .map(|file| fs::read_to_string(directory().join(file)).unwrap())
        .concat();

    let objects = snapshots(directory()).load(Path::new("a.yaml")).unwrap();

    assert_eq!(objects.len(), KINDS.len());
    for (line, object) in text.lines().zip(objects) {
        let (kind, stored) = line.split_once(' ').unwrap();
        let read: Value = serde_json::from_slice(&object.json()).unwrap();
        assert_eq!(
            read,
            serde_json::from_str::<Value>(stored).unwrap(),
            "{kind}"
        );
    }
}

#[test]
fn the_next_save_joins_the_files_of_a_snapshot() {
    let copy = tempfile::tempdir().unwrap();
    for file in FILES {
        fs::copy(directory().join(file), copy.path().join(file)).unwrap();
    }
    let (store, manifest) = (snapshots(copy.path().to_owned()), Path::new("a.yaml"));
    let objects = store.load(manifest).unwrap();

    let listing = store.retain([manifest].into_iter()).unwrap();
    store
        .store(manifest, Some(&listing), KINDS.into_iter().zip(&objects))
        .unwrap();

    assert_eq!(store.load(manifest).unwrap(), objects);
    assert_eq!(fs::read_dir(&copy).unwrap().count(), 1);
}
