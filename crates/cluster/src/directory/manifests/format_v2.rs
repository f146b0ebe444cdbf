// SPDX-License-Identifier: Apache-2.0
//! Storage format version 2: the last valid manifests as the second release saved them. See
//! `tests/fixtures/v2/README.md`.

use std::path::Path;

use serde_json::{Value, json};

use super::snapshot::SnapshotStore;

fn snapshots() -> SnapshotStore {
    let package = Path::new(env!("CARGO_MANIFEST_DIR"));
    let directory = package.join("tests/fixtures/v2/last-valid-manifests");
    SnapshotStore::new(directory, "/tmp/culvert-v2/manifests".into())
}

/// The specs of a manifest file's saved objects.
fn specs(manifest: &str) -> Vec<Value> {
    let objects = snapshots().load(Path::new(manifest)).unwrap();
    let spec = |json: &[u8]| serde_json::from_slice::<Value>(json).unwrap()["spec"].take();
    objects.iter().map(|object| spec(&object.json())).collect()
}

#[test]
fn a_manifest_is_restored_from_its_three_files() {
    let [policy, listener_set, server] = &specs("a.yaml")[..] else {
        panic!("{:?}", specs("a.yaml"));
    };

    assert_eq!(policy["action"], "DENY");
    assert_eq!(
        policy["rules"][0]["to"][0]["operation"]["ports"],
        json!(["9000"])
    );
    assert_eq!(listener_set["listeners"][0]["port"], 8080);
    assert_eq!(server["port"], "http");
}

#[test]
fn each_manifest_has_its_own_snapshot() {
    let policy = &specs("b.yaml")[0];
    assert_eq!(
        policy["rules"][0]["to"][0]["operation"]["ports"],
        json!(["9001"])
    );
}

#[test]
fn the_definition_that_was_seen_first_still_wins() {
    let precedence = snapshots().load_precedence();
    assert_eq!(
        precedence["AuthorizationPolicy shop/no-admin"],
        ["b.yaml", "a.yaml"]
    );
}
