// SPDX-License-Identifier: Apache-2.0

mod moved_policies;
mod refused_files;

use proptest::prelude::*;

use super::file::MAX_PROBLEMS_PER_FILE;
use super::*;
use kinds::{Event, Object};

fn pod(name: &str, label: &str) -> String {
    format!("apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\n  labels:\n    v: \"{label}\"\n")
}

struct Fixture {
    manifests: ManifestStore,
}

impl Fixture {
    fn new() -> Self {
        Self {
            manifests: ManifestStore::default(),
        }
    }

    fn read(&mut self, path: &str, text: &str) -> &mut Self {
        self.manifests
            .read(Path::new(path), Ok(text.as_bytes().to_vec()));
        self
    }

    fn remove(&mut self, path: &str) -> &mut Self {
        self.manifests.remove(Path::new(path));
        self
    }

    /// Commits and prints: events as `+name=label` and `-name`, then problems as `!problem`.
    fn batch(&mut self) -> Vec<String> {
        let Some(batch) = self.manifests.commit() else {
            return vec!["nothing".to_owned()];
        };
        let events = batch.events.iter().map(|event| match event {
            Event::Applied(object) => {
                format!(
                    "+{}={}",
                    object.name(),
                    object.labels().get("v").map_or("", String::as_str)
                )
            }
            Event::Deleted(key) => format!("-{}", key.name),
        });
        events
            .chain(batch.problems.iter().map(|problem| format!("!{problem}")))
            .collect()
    }
}

#[test]
fn only_the_first_batch_may_be_empty() {
    let mut fixture = Fixture::new();
    assert_eq!(fixture.batch(), Vec::<String>::new());
    assert_eq!(fixture.batch(), ["nothing"]);
    fixture.read("a.yaml", "# nothing\n");
    assert_eq!(fixture.batch(), ["nothing"]);
}

#[test]
fn a_missing_object_is_a_deletion() {
    let mut fixture = Fixture::new();
    fixture.read(
        "a.yaml",
        &format!("{}---\n{}", pod("a", "1"), pod("b", "1")),
    );
    assert_eq!(fixture.batch(), ["+a=1", "+b=1"]);
    fixture.read("a.yaml", &pod("a", "2"));
    assert_eq!(fixture.batch(), ["-b", "+a=2"]);
    fixture.read("a.yaml", &pod("a", "2"));
    assert_eq!(fixture.batch(), ["nothing"]);
    fixture.remove("a.yaml");
    assert_eq!(fixture.batch(), ["-a"]);
}

#[test]
fn moving_an_object_to_another_file_emits_no_event() {
    let mut fixture = Fixture::new();
    fixture.read("a.yaml", &pod("a", "1")).batch();
    fixture.remove("a.yaml").read("b.yaml", &pod("a", "1"));
    assert_eq!(fixture.batch(), ["nothing"]);
}

#[test]
fn a_duplicate_definition_is_reported_and_the_first_seen_wins() {
    let mut fixture = Fixture::new();
    fixture.read("b.yaml", &pod("a", "1")).batch();
    fixture.read("a.yaml", &format!("---\n{}", pod("a", "2")));
    assert_eq!(
        fixture.batch(),
        ["!a.yaml:2: Pod default/a: is already defined in b.yaml:1, which takes precedence"]
    );
    fixture.read("b.yaml", &pod("a", "3"));
    assert_eq!(fixture.batch()[0], "+a=3");
    fixture.remove("b.yaml");
    assert_eq!(fixture.batch(), ["+a=2"]);

    let mut fixture = Fixture::new();
    fixture.read(
        "a.yaml",
        &format!("{}---\n{}", pod("a", "1"), pod("a", "2")),
    );
    assert_eq!(
        fixture.batch(),
        [
            "+a=1",
            "!a.yaml:8: Pod default/a: is already defined in a.yaml:1, which takes precedence"
        ]
    );
    fixture.read("a.yaml", &pod("a", "2"));
    assert_eq!(fixture.batch(), ["+a=2"]);
}

#[test]
fn an_invalid_document_keeps_its_previous_object_while_others_update() {
    let mut fixture = Fixture::new();
    fixture
        .read(
            "x.yaml",
            &format!(
                "{}---\n{}---\n{}",
                pod("a", "1"),
                pod("b", "1"),
                pod("c", "1")
            ),
        )
        .batch();
    // An invalid field: the object can still be identified.
    let broken = pod("b", "2").replace("  labels:\n    v: \"2\"", "spec:\n  nodeName: 2");
    fixture.read("x.yaml", &format!("{}---\n{broken}---\n", pod("a", "2")));
    assert_eq!(
        fixture.batch(),
        [
            "-c",
            "+a=2",
            "!x.yaml:13: Pod default/b: spec.nodeName: expected a string, found integer `2`"
        ]
    );
    // Invalid YAML: the object cannot be identified, so nothing is deleted.
    fixture.read("x.yaml", &format!("a: [\n---\n{}", pod("d", "1")));
    let batch = fixture.batch();
    assert_eq!(batch[0], "+d=1");
    assert_eq!(batch.len(), 2, "{batch:?}");
    // Once the file is fixed, the missing objects are deleted.
    fixture.read("x.yaml", &pod("d", "1"));
    assert_eq!(fixture.batch(), ["-a", "-b"]);
}

#[test]
fn a_file_that_cannot_be_read_keeps_everything() {
    let mut fixture = Fixture::new();
    fixture.read("x.yaml", &pod("a", "1")).batch();
    fixture
        .manifests
        .read(Path::new("x.yaml"), Err("permission denied".to_owned()));
    assert_eq!(
        fixture.batch(),
        ["!x.yaml: permission denied; keeping the file's previous objects"]
    );
    fixture
        .manifests
        .read(Path::new("x.yaml"), Ok(b"a: 1\nb: \xff".to_vec()));
    assert_eq!(
        fixture.batch(),
        ["!x.yaml: not valid UTF-8 in line 2; keeping the file's previous objects"]
    );
    fixture.read("x.yaml", &pod("a", "1"));
    assert_eq!(fixture.batch(), Vec::<String>::new());
    fixture
        .manifests
        .read(Path::new("x.yaml"), Err("permission denied".to_owned()));
    fixture.batch();
    fixture.remove("x.yaml");
    assert_eq!(fixture.batch(), ["-a"]);
}

const POLICY: &str =
    "{apiVersion: security.istio.io/v1, kind: AuthorizationPolicy, metadata: {name: policy}}\n";

/// A store whose file `a.yaml` has a pod and a policy.
fn with_policy() -> Fixture {
    let mut fixture = Fixture::new();
    fixture
        .read("a.yaml", &format!("{POLICY}---\n{}", pod("a", "1")))
        .batch();
    fixture
}

fn events(fixture: &mut Fixture) -> Vec<String> {
    let mut lines = fixture.batch();
    lines.retain(|line| !line.starts_with('!'));
    lines
}

#[test]
fn a_moved_invalid_file_keeps_its_objects_until_it_is_fixed() {
    let mut fixture = with_policy();
    fixture.read("a.yaml", "{{{").batch();
    let batch = fixture.remove("a.yaml").read("b.yaml", "{{{").batch();
    let [problem] = &batch[..] else {
        panic!("{batch:?}")
    };
    assert!(
        problem.starts_with("!b.yaml") && problem.ends_with("keeping the file's previous objects")
    );
    assert_eq!(fixture.read("b.yaml", POLICY).batch(), ["-a"]);
}

#[test]
fn a_file_that_breaks_while_it_is_moved_keeps_its_policies() {
    let mut fixture = with_policy();
    assert_eq!(
        events(fixture.read("b.yaml", "{{{").remove("a.yaml")),
        ["-a"]
    );
    assert_eq!(events(fixture.remove("b.yaml")), ["-policy"]);
}

#[test]
fn an_unrelated_invalid_file_does_not_keep_a_deleted_policy() {
    let mut fixture = with_policy();
    fixture.read("b.yaml", "{{{").batch();
    assert!(events(fixture.remove("a.yaml")).contains(&"-policy".to_owned()));
}

#[test]
fn line_numbers_stay_correct_when_other_documents_change() {
    let mut fixture = Fixture::new();
    let broken = pod("b", "1").replace("  labels:\n    v: \"1\"", "spec:\n  nodeName: 1");
    fixture
        .read("x.yaml", &format!("{}---\n{broken}", pod("a", "1")))
        .batch();
    fixture.read(
        "x.yaml",
        &format!("# one line more\n{}---\n{broken}", pod("a", "1")),
    );
    assert_eq!(
        fixture.batch(),
        ["!x.yaml:14: Pod default/b: spec.nodeName: expected a string, found integer `1`"]
    );
}

#[test]
fn a_status_is_applied_and_removed_with_its_file() {
    let mut fixture = Fixture::new();
    let status_path = ".status/Pod/default/a/kubelet.json";
    fixture
        .read("x.yaml", &format!("{}  uid: u1\n", pod("a", "1")))
        .batch();
    fixture.read(
        status_path,
        "{\"uid\": \"u1\", \"status\": {\"podIP\": \"10.0.0.1\"}}",
    );
    let batch = fixture.manifests.commit().unwrap();
    let [Event::Applied(Object::Pod(pod))] = &batch.events.iter().collect::<Vec<_>>()[..] else {
        panic!("{batch:?}")
    };
    assert_eq!(
        pod.status.as_ref().unwrap().pod_ip.as_deref(),
        Some("10.0.0.1")
    );
    // An invalid status file keeps its previous contents.
    fixture.read(status_path, "{\n");
    let batch = fixture.batch();
    assert_eq!(batch.len(), 1, "{batch:?}");
    assert!(
        batch[0].starts_with("!.status/Pod/default/a/kubelet.json:"),
        "{batch:?}"
    );
    fixture.remove(status_path);
    let batch = fixture.manifests.commit().unwrap();
    let [Event::Applied(Object::Pod(pod))] = &batch.events.iter().collect::<Vec<_>>()[..] else {
        panic!("{batch:?}")
    };
    assert_eq!(pod.status, None);
    assert_eq!(batch.problems, []);
}

#[test]
fn an_early_status_applies_only_to_the_object_with_its_uid() {
    let mut fixture = Fixture::new();
    fixture.read(
        ".status/Pod/default/a/kubelet.json",
        "{\"uid\": \"u1\", \"status\": {\"podIP\": \"10.0.0.1\"}}",
    );
    assert_eq!(fixture.batch(), Vec::<String>::new());
    let mut ip = |uid: &str| {
        fixture.read(
            "x.yaml",
            &pod("a", "1").replace("  name", &format!("  uid: {uid}\n  name")),
        );
        let batch = fixture.manifests.commit().unwrap();
        let [Event::Applied(Object::Pod(pod))] = &batch.events.iter().collect::<Vec<_>>()[..]
        else {
            panic!("{batch:?}")
        };
        pod.status.as_ref().and_then(|status| status.pod_ip.clone())
    };
    assert_eq!(ip("u1").as_deref(), Some("10.0.0.1"));
    assert_eq!(ip("u2"), None);
}

#[test]
fn a_field_conflict_is_reported_with_the_status_file_path() {
    let mut fixture = Fixture::new();
    fixture
        .read("x.yaml", &format!("{}  uid: u\n", pod("a", "1")))
        .batch();
    for manager in ["one", "two"] {
        fixture.read(
            &format!(".status/Pod/default/a/{manager}.json"),
            "{\"uid\": \"u\", \"status\": {\"phase\": \"Running\"}}",
        );
    }
    assert_eq!(
        fixture.batch(),
        [
            "+a=1",
            "!.status/Pod/default/a/two.json: Pod default/a: status.phase: is already written by one, which takes precedence"
        ]
    );
    fixture.remove(".status/Pod/default/a/two.json");
    assert_eq!(fixture.batch(), Vec::<String>::new());
}

#[test]
fn problems_are_bounded() {
    let mut fixture = Fixture::new();
    let broken = "kind: Pod\n---\n".repeat(MAX_PROBLEMS_PER_FILE + 5);
    fixture.read("x.yaml", &broken);
    let batch = fixture.batch();
    assert_eq!(batch.len(), MAX_PROBLEMS_PER_FILE + 1);
    assert!(
        batch
            .iter()
            .any(|problem| problem == "!x.yaml: 5 more problems are not listed")
    );
    for file in 0..20 {
        fixture.read(&format!("{file}.yaml"), &broken);
    }
    let batch = fixture.batch();
    assert_eq!(batch.len(), diagnostic::MAX_LISTED + 1);
}

#[test]
fn known_files_are_found_below_a_directory() {
    let mut fixture = Fixture::new();
    for path in [
        "a.yaml",
        "a/x.yaml",
        "a/b/y.yaml",
        "ab/z.yaml",
        ".status/Pod/n/p/one.json",
        ".status/Pod/n/q/two.json",
    ] {
        fixture.read(path, "{\"uid\": \"u\"}");
    }
    for (directory, expected) in [
        ("a", &["a/b/y.yaml", "a/x.yaml"][..]),
        ("a/b", &["a/b/y.yaml"]),
        (".status/Pod/n/p", &[".status/Pod/n/p/one.json"]),
        (
            ".status/Pod/n",
            &[".status/Pod/n/p/one.json", ".status/Pod/n/q/two.json"],
        ),
        ("nowhere", &[]),
    ] {
        let mut known = fixture.manifests.files_under(Path::new(directory));
        known.sort();
        assert_eq!(
            known
                .iter()
                .map(|path| path.to_str().unwrap())
                .collect::<Vec<_>>(),
            expected,
            "{directory}"
        );
    }
    assert_eq!(fixture.manifests.files_under(Path::new("")).len(), 6);
}

proptest! {
    #[test]
    fn arbitrary_bytes_never_panic_or_delete_an_object(bytes in any::<Vec<u8>>(), json in any::<bool>()) {
        let path = if json { "x.json" } else { "x.yaml" };
        let mut fixture = Fixture::new();
        let known = "{\"apiVersion\": \"v1\", \"kind\": \"Pod\", \"metadata\": {\"name\": \"a\"}}";
        fixture.read(path, known).batch();
        fixture.manifests.read(Path::new(path), Ok(bytes.clone()));
        let _batch = fixture.manifests.commit();
        let is_not_error = |problem: &Diagnostic| problem.severity != Severity::Error;
        if !fixture.manifests.problems().iter().all(is_not_error) {
            let key = ObjectKey::namespaced(Kind::Pod, "default", "a");
            prop_assert!(fixture.manifests.objects[&key].published.is_some());
        }
        fixture.manifests.read(Path::new(".status/Pod/default/a/kubelet.json"), Ok(bytes));
        let _batch = fixture.manifests.commit();
    }

    #[test]
    fn an_invalid_document_in_the_middle_keeps_all_last_valid_objects(
        junk in prop_oneof!["[a-z\\[\\]{}:\"'|>&*!%@ -]{1,60}", Just("a: [".to_owned()), Just("\t:".to_owned())],
        position in 0_usize..4,
    ) {
        let names = ["a", "b", "c"];
        let mut fixture = Fixture::new();
        let mut documents: Vec<String> = names.iter().map(|name| pod(name, "1")).collect();
        fixture.read("x.yaml", &documents.join("---\n")).batch();
        documents.insert(position, format!("{junk}\n"));
        fixture.read("x.yaml", &documents.join("---\n"));
        let batch = fixture.batch();
        prop_assert!(!batch.iter().any(|line| line.starts_with(['-', '+'])), "{:?}", batch);
        documents.remove(position);
        fixture.read("x.yaml", &documents.join("---\n"));
        let batch = fixture.batch();
        prop_assert!(!batch.iter().any(|line| line.starts_with(['-', '+', '!'])), "{:?}", batch);
    }
}
