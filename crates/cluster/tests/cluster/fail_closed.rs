// SPDX-License-Identifier: Apache-2.0
//! Fail-closed tests: a directory source never silently loses a security resource because of its status or metadata, an
//! invalid file, a restart or the alias limit.

#![expect(clippy::unwrap_used, reason = "test helpers may panic")]

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use cluster::kinds::Loss;
use cluster::{Batch, Directory, Event, Kind, Object, Severity};
use tempfile::TempDir;

const POLICY: &str = "apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: p, namespace: shop}
spec: {action: DENY, rules: [{}]}
";

struct Fixture(TempDir);

impl Fixture {
    fn new() -> Self {
        let fixture = Self(tempfile::tempdir().unwrap());
        fs::create_dir(fixture.path("manifests")).unwrap();
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Writes the only manifest file, starts a new source and returns its first batch.
    async fn start_with(&self, text: &str) -> Batch {
        fs::write(self.path("manifests/a.yaml"), text).unwrap();
        self.start().await
    }

    async fn start(&self) -> Batch {
        let source = Directory::open_persistent(self.path("manifests"), self.path("saved"));
        source.unwrap().next().await
    }
}

fn objects(batch: &Batch) -> Vec<Object> {
    let objects = batch.events.iter().map(|event| match event {
        Event::Applied(object) => object,
        Event::Deleted(key) => panic!("{key} is deleted in the first batch"),
    });
    objects.collect()
}

fn is_placeholder(object: &Object) -> bool {
    object
        .defects()
        .iter()
        .any(|defect| defect.loss == Loss::Spec)
}

#[tokio::test]
async fn no_status_or_metadata_invalidates_an_object_of_any_kind() {
    let statuses = [
        "7",
        "{conditions: {a: b}, addresses: 3, parents: x, ancestors: x}",
        "{conditions: [3, {type: A, lastTransitionTime: never, observedGeneration: '1'}]}",
    ];
    for status in statuses {
        let documents = Kind::ALL.iter().map(|kind| {
            let version = format!("{}/{}", kind.group(), kind.versions()[0]);
            let version = version.trim_start_matches('/');
            let kind = kind.name();
            format!(
                "---\napiVersion: {version}\nkind: {kind}\nstatus: {status}\n\
                 metadata: {{name: a, generation: x, creationTimestamp: 1, labels: {{v: 1}}}}\n"
            )
        });
        let batch = Fixture::new()
            .start_with(&documents.collect::<String>())
            .await;
        let objects = objects(&batch);
        assert_eq!(objects.len(), Kind::ALL.len(), "{:?}", batch.problems);
        assert!(
            objects
                .iter()
                .all(|object| object.labels()["v"] == "1" && !is_placeholder(object))
        );
        assert!(
            batch
                .problems
                .iter()
                .all(|problem| problem.severity != Severity::Error)
        );
    }
}

#[tokio::test]
async fn a_condition_in_istio_format_is_read_without_defects() {
    let status = "status: {conditions: [{type: A, status: 'True', observedGeneration: '4'}]}";
    let batch = Fixture::new()
        .start_with(&format!("{POLICY}{status}"))
        .await;
    let [Object::AuthorizationPolicy(policy)] = &objects(&batch)[..] else {
        panic!("{batch:?}");
    };
    let conditions = &policy.status.as_ref().unwrap().conditions;
    assert_eq!(conditions[0].observed_generation, Some(4));
    assert_eq!((policy.defects.len(), batch.problems.len()), (0, 0));
}

#[tokio::test]
async fn unknown_keys_are_reported_for_every_kind() {
    let text = "{apiVersion: v1, kind: Service, metadata: {name: a, lables: {a: b}}, sepc: {}}
---
{apiVersion: networking.istio.io/v1, kind: ServiceEntry, metadata: {name: a}, spec: {ports: [{nubmer: 1}]}}";
    let batch = Fixture::new().start_with(text).await;
    let fields: Vec<_> = batch
        .problems
        .iter()
        .flat_map(|problem| &problem.field)
        .collect();
    assert_eq!(fields, ["metadata.lables", "sepc"]);
    assert_eq!(
        objects(&batch)[1].defects()[0].field,
        "spec.ports[0].nubmer"
    );
}

#[tokio::test]
async fn an_invalid_file_keeps_its_last_valid_version_across_restarts() {
    let fixture = Fixture::new();
    let valid = objects(&fixture.start_with(POLICY).await);
    for entry in fs::read_dir(fixture.path("saved")).unwrap() {
        let mode = entry.unwrap().metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
    }
    for broken in ["{{{".to_owned(), POLICY.replace("[{}]", "3")] {
        let batch = fixture.start_with(&broken).await;
        assert_eq!(objects(&batch), valid);
        assert!(!batch.incomplete);
        assert_eq!(batch.problems.len(), 1);
    }
}

#[tokio::test]
async fn the_same_duplicate_definition_wins_after_a_restart() {
    for second_arrives_while_running in [true, false] {
        let fixture = Fixture::new();
        fs::write(fixture.path("manifests/z.yaml"), POLICY).unwrap();
        let mut source =
            Directory::open_persistent(fixture.path("manifests"), fixture.path("saved")).unwrap();
        let first = objects(&source.next().await);
        let running = second_arrives_while_running.then_some(source);
        let audit = POLICY.replace("DENY", "AUDIT");
        fs::write(fixture.path("new"), &audit).unwrap();
        fs::rename(fixture.path("new"), fixture.path("manifests/a.yaml")).unwrap();
        if let Some(mut source) = running {
            assert!(source.next().await.events.is_empty());
        }
        for _restart in 0..2 {
            let batch = fixture.start().await;
            assert_eq!(objects(&batch), first);
            assert!(batch.problems[0].reason.contains("defined in z.yaml"));
        }
        fs::remove_file(fixture.path("manifests/z.yaml")).unwrap();
        let second = objects(&fixture.start().await);
        assert_ne!(second, first);
        fs::write(fixture.path("manifests/z.yaml"), POLICY).unwrap();
        assert_eq!(objects(&fixture.start().await), second);
    }
}

#[tokio::test]
async fn the_error_for_an_invalid_file_states_whether_previous_objects_are_kept() {
    let fixture = Fixture::new();
    let reason = &fixture.start_with("{{{").await.problems[0].reason;
    assert!(
        reason.ends_with("has no previous valid version"),
        "{reason}"
    );
    fixture.start_with(POLICY).await;
    let reason = &fixture.start_with("{{{").await.problems[0].reason;
    assert!(
        reason.ends_with("keeping the file's previous objects"),
        "{reason}"
    );
}

#[tokio::test]
async fn a_deleted_file_stays_deleted() {
    let fixture = Fixture::new();
    fixture.start_with(POLICY).await;
    fs::remove_file(fixture.path("manifests/a.yaml")).unwrap();
    assert_eq!(fixture.start().await, Batch::default());
    let batch = fixture.start_with("{{{").await;
    assert!(batch.events.is_empty() && batch.incomplete);
}

#[tokio::test]
async fn a_policy_without_a_valid_version_is_a_placeholder_if_its_namespace_is_known() {
    for (right, wrong) in [("[{}]", "3"), ("/v1", "/v9"), ("security.", "networking.")] {
        let fixture = Fixture::new();
        for _restart in 0..2 {
            let batch = fixture.start_with(&POLICY.replace(right, wrong)).await;
            let objects = objects(&batch);
            assert_eq!(objects[0].key().to_string(), "AuthorizationPolicy shop/p");
            assert!(is_placeholder(&objects[0]) && !batch.incomplete);
        }
    }
}

#[tokio::test]
async fn a_file_of_unknown_scope_makes_the_batch_incomplete_until_it_is_fixed() {
    let service = "{apiVersion: v1, kind: Service, metadata: {name: a}}\n---\n";
    let typos = [
        ("spec", "{{{"),
        ("kind", "knid"),
        ("metadata", "meta"),
        ("rization", "risation"),
    ];
    for (right, wrong) in typos {
        let fixture = Fixture::new();
        let text = format!("{service}{}", POLICY.replace(right, wrong));
        for _restart in 0..2 {
            assert!(fixture.start_with(&text).await.incomplete, "{text}");
        }
        assert!(!fixture.start_with(POLICY).await.incomplete);
    }
    let other_kind = service.replace("name: a", "name: A");
    assert!(!Fixture::new().start_with(&other_kind).await.incomplete);
}

#[tokio::test]
async fn the_alias_limit_counts_the_bytes_of_a_whole_file() {
    // Each document expands to about 12 MiB.
    let data = format!("a: &a {}, b: [{}]", "x".repeat(1 << 16), "*a,".repeat(190));
    let document =
        |kind| format!("---\n{{apiVersion: v1, kind: {kind}, metadata: {{name: a}}, {data}}}\n");
    let others = ["LimitRange", "LimitRange", "ConfigMap"]
        .map(document)
        .concat();
    let policy = POLICY.replace("[{}]", "[&r {}, *r]");
    let text = format!("{others}---\n{policy}");
    let batch = Fixture::new().start_with(&text).await;
    let objects = objects(&batch);
    let read: Vec<_> = objects
        .iter()
        .map(|object| (object.name(), is_placeholder(object)))
        .collect();
    assert_eq!(read, [("p", true)]);
    assert!(!batch.incomplete);
    assert_eq!(
        batch.problems[0].to_string(),
        "a.yaml:6: ConfigMap default/a: the file's anchors and aliases expand to more than 32 MiB"
    );
}

#[tokio::test]
async fn an_invalid_file_keeps_its_last_valid_version_when_it_is_moved_and_then_restarted() {
    let fixture = Fixture::new();
    let valid = objects(&fixture.start_with(POLICY).await);
    fs::write(fixture.path("manifests/a.yaml"), "{{{").unwrap();
    let mut source =
        Directory::open_persistent(fixture.path("manifests"), fixture.path("saved")).unwrap();
    source.next().await;

    // As a copy and a deletion, so that the result does not depend on how events are batched.
    fs::hard_link(
        fixture.path("manifests/a.yaml"),
        fixture.path("manifests/b.yaml"),
    )
    .unwrap();
    assert_eq!(source.next().await.problems.len(), 2);
    fs::remove_file(fixture.path("manifests/a.yaml")).unwrap();
    let batch = source.next().await;
    assert!(batch.events.is_empty() && !batch.incomplete, "{batch:?}");

    drop(source);
    assert_eq!(objects(&fixture.start().await), valid);
}

#[tokio::test]
async fn an_invalid_file_that_is_moved_between_two_runs_makes_the_batch_incomplete() {
    let fixture = Fixture::new();
    fixture.start_with(POLICY).await;
    fixture.start_with("{{{").await;
    fs::rename(
        fixture.path("manifests/a.yaml"),
        fixture.path("manifests/b.yaml"),
    )
    .unwrap();
    for _restart in 0..2 {
        assert!(fixture.start().await.incomplete);
    }
}

#[tokio::test]
async fn a_policy_with_a_syntax_error_is_a_placeholder_if_its_header_can_be_read() {
    let valid = "{apiVersion: v1, kind: Service, metadata: {name: a}}\n";
    for broken in [format!("{POLICY}{{{{{{"), POLICY.replace("[{}]", "[{}")] {
        let fixture = Fixture::new();
        fixture.start_with(valid).await;
        let objects = objects(&fixture.start_with(&format!("{valid}---\n{broken}")).await);
        let placeholders: Vec<_> = objects
            .iter()
            .filter(|object| is_placeholder(object))
            .collect();
        assert_eq!(
            placeholders[0].key().to_string(),
            "AuthorizationPolicy shop/p"
        );
    }
}
