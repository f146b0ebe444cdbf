// SPDX-License-Identifier: Apache-2.0
//! A policy that leaves its file while another file becomes unreadable.

use std::path::Path;

use super::super::{ManifestStore, SnapshotStore};
use super::{Fixture, pod};

const DENY: &str = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: deny}\nspec: {action: DENY, rules: [{}]}\n";

fn unreadable_policy() -> String {
    DENY.replace("deny}", "deny")
}

/// Starts with these files, and returns whether the policy is active as in [`DENY`].
fn start(state: &Path, root: &str, files: &[(&str, &str)]) -> bool {
    let snapshots = SnapshotStore::new(state.to_owned(), root.into());
    let mut fixture = Fixture {
        manifests: ManifestStore::new(Some(snapshots)),
    };
    for (path, text) in files {
        fixture.read(path, text);
    }
    fixture.batch().contains(&"+deny=".to_owned())
}

#[test]
fn it_stays_until_that_file_is_fixed() {
    let mut fixture = Fixture::new();
    fixture
        .read("a.yaml", DENY)
        .read("b.yaml", &pod("b", "1"))
        .batch();

    let batch = fixture
        .read("a.yaml", "")
        .read("b.yaml", &unreadable_policy())
        .batch();
    assert!(batch.iter().all(|line| line.starts_with('!')), "{batch:?}");
    assert_eq!(fixture.read("b.yaml", &pod("b", "1")).batch(), ["-deny"]);
}

#[test]
fn it_stays_if_no_process_saw_the_change() {
    let pod = pod("b", "1");
    let unreadable = unreadable_policy();
    let emptied = [("b.yaml", &*unreadable), ("a.yaml", "")];
    let deleted = &emptied[..1];

    for files in [deleted, &emptied] {
        let state = tempfile::tempdir().unwrap();
        assert!(start(
            state.path(),
            "/m",
            &[("a.yaml", DENY), ("b.yaml", &pod)]
        ));
        assert!(start(state.path(), "/m", files));
        assert!(start(state.path(), "/m", files), "after another restart");
        assert!(!start(state.path(), "/m", &[("b.yaml", &pod)]));
    }
}

#[test]
fn an_unrelated_file_that_was_unreadable_before_does_not_keep_it() {
    let state = tempfile::tempdir().unwrap();
    let unreadable = unreadable_policy().replace("deny", "other");
    start(
        state.path(),
        "/m",
        &[("a.yaml", DENY), ("b.yaml", &pod("b", "1"))],
    );
    assert!(start(
        state.path(),
        "/m",
        &[("a.yaml", DENY), ("b.yaml", &unreadable)]
    ));
    assert!(!start(state.path(), "/m", &[("b.yaml", &unreadable)]));
}

#[test]
fn it_is_not_restored_from_another_manifest_directory() {
    let state = tempfile::tempdir().unwrap();
    assert!(start(state.path(), "/other", &[("a.yaml", DENY)]));
    assert!(!start(
        state.path(),
        "/m",
        &[("b.yaml", &unreadable_policy())]
    ));
}

fn events(mut batch: Vec<String>) -> Vec<String> {
    batch.retain(|line| line.starts_with(['+', '-']));
    batch
}

#[test]
fn it_keeps_its_valid_version_if_it_was_copied_with_a_mistake_earlier() {
    let without_separator = format!("{}{DENY}", pod("b", "1"));
    for copy in [
        without_separator,
        unreadable_policy(),
        DENY.replace("[{}]", "5"),
        DENY.replace("kind", "Kind"),
        DENY.replace("Policy", "Polcy"),
    ] {
        let mut fixture = Fixture::new();
        fixture.read("a.yaml", DENY).batch();
        fixture.read("b.yaml", &copy).batch();
        assert_eq!(events(fixture.remove("a.yaml").batch()), [""; 0], "{copy}");
        assert_eq!(events(fixture.remove("b.yaml").batch()), ["-deny"]);
    }
}

#[test]
fn a_valid_definition_replaces_the_kept_one() {
    let changed = DENY.replace("deny}", "deny, labels: {v: new}}");
    for unreadable in [
        unreadable_policy(),
        unreadable_policy().replace("deny", "other"),
    ] {
        let mut fixture = Fixture::new();
        fixture.read("a.yaml", DENY).batch();
        fixture.remove("a.yaml").read("b.yaml", &unreadable).batch();

        assert_eq!(
            events(fixture.read("a.yaml", &changed).batch()),
            ["+deny=new"]
        );
        assert!(
            !fixture
                .remove("a.yaml")
                .batch()
                .contains(&"+deny=".to_owned()),
            "the old version is back"
        );
    }
}

#[test]
fn a_valid_definition_replaces_the_saved_one() {
    let state = tempfile::tempdir().unwrap();
    let changed = DENY.replace("deny}", "deny, labels: {v: new}}");
    assert!(start(state.path(), "/m", &[("a.yaml", DENY)]));
    assert!(!start(
        state.path(),
        "/m",
        &[("a.yaml", &unreadable_policy()), ("b.yaml", &changed)]
    ));
}

#[test]
fn a_namespace_without_indentation_does_not_move_it_to_default() {
    let policy = DENY.replace(
        "{name: deny}",
        "\n  name: deny\n  namespace: shop\n  labels: {}",
    );
    let mut fixture = Fixture::new();
    fixture.read("a.yaml", &policy).batch();

    fixture.read("a.yaml", &policy.replace("  namespace", "namespace"));
    assert_eq!(events(fixture.batch()), [""; 0]);
}

#[test]
fn a_mistake_in_another_kind_does_not_keep_it() {
    let mut fixture = Fixture::new();
    fixture.read("a.yaml", DENY).batch();
    fixture
        .remove("a.yaml")
        .read("b.yaml", &format!("{} [", pod("b", "1")));
    assert_eq!(events(fixture.batch()), ["-deny"]);
}

#[test]
fn a_mistaken_namespace_key_in_valid_yaml_does_not_move_it_to_default() {
    let policy = DENY.replace("{name: deny}", "\n  name: deny\n  namespace: shop");
    for key in ["namespace", "  namepsace", "  Namespace"] {
        let mut fixture = Fixture::new();
        fixture.read("a.yaml", &policy).batch();
        let batch = fixture
            .read("a.yaml", &policy.replace("  namespace", key))
            .batch();
        // The object changes, because it records the unknown key.
        assert_eq!(events(batch), ["+deny="], "{key}");
    }
}

#[test]
fn an_invalid_copy_does_not_take_over_when_its_file_is_renamed() {
    let mut fixture = Fixture::new();
    fixture
        .read("a.yaml", DENY)
        .read("b.yaml", &DENY.replace("[{}]", "5"))
        .batch();
    assert_eq!(
        events(fixture.remove("a.yaml").read("z.yaml", DENY).batch()),
        [""; 0]
    );
}
