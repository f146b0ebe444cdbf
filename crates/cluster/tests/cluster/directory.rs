// SPDX-License-Identifier: Apache-2.0
//! Tests of the directory source with real files and inotify events.
#![expect(clippy::unwrap_used, reason = "tests may panic")]

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use cluster::status::WriteOutcome;
use cluster::{
    Batch, Directory, Event, Kind, Object, ObjectKey, OpenError, Source, StatusPatch, StatusWriter,
};
use tempfile::TempDir;

fn pod(name: &str, label: &str) -> String {
    format!("apiVersion: v1\nkind: Pod\nmetadata:\n  name: {name}\n  labels:\n    v: \"{label}\"\n")
}

/// A directory, its source, and the state accumulated from the events.
struct Cluster {
    directory: TempDir,
    source: Source,
    state: BTreeMap<String, Object>,
    batch: Batch,
    batches: usize,
}

impl Cluster {
    async fn with(files: &[(&str, &str)]) -> Self {
        let directory = TempDir::new().unwrap();
        for (name, text) in files {
            write(&directory.path().join(name), text);
        }
        let source = Directory::open(directory.path()).unwrap();
        let mut cluster = Self {
            directory,
            source,
            state: BTreeMap::new(),
            batch: Batch::default(),
            batches: 0,
        };
        cluster.next().await;
        cluster
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        write(&self.path(name), text);
    }

    async fn next(&mut self) {
        let batch = tokio::time::timeout(Duration::from_secs(60), self.source.next())
            .await
            .expect("timed out waiting for a batch");
        for event in batch.events.iter() {
            match event {
                Event::Applied(object) => {
                    self.state.insert(object.name().to_owned(), object);
                }
                Event::Deleted(key) => {
                    self.state
                        .remove(&key.name)
                        .expect("a deleted object was applied before");
                }
            }
        }
        self.batch = batch;
        self.batches += 1;
    }

    /// Waits until the state is as expected: `name=label`, by name.
    async fn wait_for_state(&mut self, expected: &[&str]) {
        while self.labels() != expected {
            self.next().await;
        }
    }

    async fn wait_until(&mut self, mut condition: impl FnMut(&Self) -> bool) {
        while !condition(self) {
            self.next().await;
        }
    }

    fn labels(&self) -> Vec<String> {
        let label = |object: &Object| object.labels().get("v").cloned().unwrap_or_default();
        self.state
            .iter()
            .map(|(name, object)| format!("{name}={}", label(object)))
            .collect()
    }

    fn problems(&self) -> Vec<String> {
        self.batch
            .problems
            .iter()
            .map(ToString::to_string)
            .collect()
    }

    async fn assert_no_batch(&mut self) {
        let quiet = tokio::time::timeout(Duration::from_millis(200), self.source.next()).await;
        assert!(quiet.is_err(), "{quiet:?}");
    }
}

fn write(path: &Path, text: &str) {
    fs::create_dir_all(path.parent().unwrap()).unwrap();
    fs::write(path, text).unwrap();
}

#[tokio::test]
async fn the_first_batch_is_the_full_state() {
    let cluster = Cluster::with(&[
        ("a.yaml", &pod("a", "1")),
        ("b.yml", &pod("b", "1")),
        (
            "sub/dir/c.json",
            "{\"apiVersion\": \"v1\", \"kind\": \"Pod\", \"metadata\": {\"name\": \"c\"}}",
        ),
        ("README.md", "not a manifest"),
        (".hidden.yaml", &pod("hidden", "1")),
        (".git/d.yaml", &pod("hidden", "1")),
        ("a.yaml~", &pod("hidden", "1")),
        (
            "namespace.yaml",
            "apiVersion: v1\nkind: Namespace\nmetadata: {name: n}\n",
        ),
    ])
    .await;
    assert_eq!(cluster.labels(), ["a=1", "b=1", "c=", "n="]);
    assert_eq!(cluster.batches, 1);
    assert!(
        matches!(
            cluster.batch.events.iter().next(),
            Some(Event::Applied(Object::Namespace(_)))
        ),
        "referenced kinds come first"
    );
}

#[tokio::test]
async fn an_empty_directory_gives_an_empty_first_batch() {
    let cluster = Cluster::with(&[]).await;
    assert_eq!(cluster.batch, Batch::default());
}

#[test]
fn a_directory_that_is_missing_or_a_file_cannot_be_opened() {
    let directory = TempDir::new().unwrap();
    let file = directory.path().join("file");
    fs::write(&file, "").unwrap();
    for path in [directory.path().join("missing"), file] {
        let error = Directory::open(&path).unwrap_err();
        assert!(
            matches!(&error, OpenError::Directory { path: named, .. } if *named == path),
            "{error}"
        );
    }
}

#[tokio::test]
async fn a_written_file_is_read_when_it_is_closed_and_not_before() {
    let mut cluster = Cluster::with(&[]).await;
    let mut file = File::create(cluster.path("a.yaml")).unwrap();
    file.write_all(pod("a", "1").as_bytes()).unwrap();
    file.sync_all().unwrap();
    cluster.assert_no_batch().await;
    file.write_all(b"---\n").unwrap();
    file.write_all(pod("b", "1").as_bytes()).unwrap();
    drop(file);
    cluster.wait_for_state(&["a=1", "b=1"]).await;
    assert_eq!(cluster.batches, 2);
}

#[tokio::test]
async fn renaming_or_deleting_a_file_updates_its_objects() {
    let mut cluster = Cluster::with(&[("a.yaml", &pod("a", "1"))]).await;
    cluster.write(".a.yaml.swp", &pod("a", "2"));
    fs::rename(cluster.path(".a.yaml.swp"), cluster.path("a.yaml")).unwrap();
    cluster.wait_for_state(&["a=2"]).await;
    fs::rename(cluster.path("a.yaml"), cluster.path("other.yaml")).unwrap();
    cluster.assert_no_batch().await;
    fs::rename(cluster.path("other.yaml"), cluster.path("other.txt")).unwrap();
    cluster.wait_for_state(&[]).await;
    fs::rename(cluster.path("other.txt"), cluster.path("a.yml")).unwrap();
    cluster.wait_for_state(&["a=2"]).await;
    fs::remove_file(cluster.path("a.yml")).unwrap();
    cluster.wait_for_state(&[]).await;
}

#[tokio::test]
async fn one_save_is_one_batch() {
    const DEBOUNCE_DELAY: Duration = Duration::from_millis(5);
    let deadline = Instant::now() + Duration::from_secs(60);
    // A save that a busy machine interrupts for longer than the delay is two changes, so it is repeated.
    let mut cluster = loop {
        let cluster = Cluster::with(&[("a.yaml", &pod("a", "1"))]).await;
        let started = Instant::now();
        // As editors do: a backup, a new file, a rename, a second file.
        fs::rename(cluster.path("a.yaml"), cluster.path("a.yaml~")).unwrap();
        cluster.write("a.yaml", &pod("a", "2"));
        cluster.write("b.yaml", &pod("b", "2"));
        if started.elapsed() < DEBOUNCE_DELAY {
            break cluster;
        }
        assert!(Instant::now() < deadline, "no save was uninterrupted");
    };
    cluster.wait_for_state(&["a=2", "b=2"]).await;
    assert_eq!(cluster.batches, 2);
}

#[tokio::test]
async fn links_are_followed_to_files() {
    let mut cluster = Cluster::with(&[(".store/a", &pod("a", "1"))]).await;
    symlink(cluster.path(".store/a"), cluster.path("a.yaml")).unwrap();
    cluster.wait_for_state(&["a=1"]).await;
    cluster.write(".store/b", &pod("b", "1"));
    fs::hard_link(cluster.path(".store/b"), cluster.path("b.yaml")).unwrap();
    cluster.wait_for_state(&["a=1", "b=1"]).await;
    fs::remove_file(cluster.path("a.yaml")).unwrap();
    cluster.wait_for_state(&["b=1"]).await;
}

#[tokio::test]
async fn a_link_without_its_target_keeps_its_objects() {
    let mut cluster = Cluster::with(&[("a.yaml", &pod("a", "1"))]).await;
    symlink(cluster.path(".volume/a"), cluster.path(".link")).unwrap();
    fs::rename(cluster.path(".link"), cluster.path("a.yaml")).unwrap();
    cluster.next().await;
    assert!(cluster.batch.events.is_empty());
    assert_eq!(cluster.batch.problems.len(), 1);

    cluster.write(".volume/a", &pod("a", "2"));
    cluster.wait_for_state(&["a=2"]).await;
}

#[tokio::test]
async fn a_change_of_a_links_target_is_applied() {
    let mut cluster = Cluster::with(&[(".store/a", &pod("a", "1"))]).await;
    symlink(cluster.path(".store/a"), cluster.path("a.yaml")).unwrap();
    cluster.wait_for_state(&["a=1"]).await;
    cluster.write(".store/a", &pod("a", "22"));
    cluster.wait_for_state(&["a=22"]).await;
}

#[tokio::test]
async fn a_volumes_keys_change_at_its_swap_before_their_links_do() {
    let mut cluster = Cluster::with(&[("..1/a.yaml", &pod("a", "1"))]).await;
    symlink("..1", cluster.path("..data")).unwrap();
    cluster.wait_for_state(&["a=1"]).await;
    symlink("..data/a.yaml", cluster.path("a.yaml")).unwrap();

    cluster.write("..2/b.yaml", &pod("b", "1"));
    symlink("..2", cluster.path("..data_tmp")).unwrap();
    fs::rename(cluster.path("..data_tmp"), cluster.path("..data")).unwrap();
    cluster.wait_for_state(&["b=1"]).await;
    assert_eq!(cluster.batch.problems, []);
}

#[tokio::test]
async fn a_volume_symlink_swap_is_detected() {
    let directory = TempDir::new().unwrap();
    let path = |name: &str| directory.path().join(name);
    write(&path("..1/a.yaml"), &pod("a", "1"));
    symlink("..1", path("..data")).unwrap();
    symlink("..data/a.yaml", path("a.yaml")).unwrap();
    let source = Directory::open(directory.path()).unwrap();
    let mut cluster = Cluster {
        directory,
        source,
        state: BTreeMap::new(),
        batch: Batch::default(),
        batches: 0,
    };
    cluster.wait_for_state(&["a=1"]).await;
    cluster.write("..2/a.yaml", &pod("a", "2"));
    symlink("..2", cluster.path("..data_tmp")).unwrap();
    fs::rename(cluster.path("..data_tmp"), cluster.path("..data")).unwrap();
    fs::remove_dir_all(cluster.path("..1")).unwrap();
    cluster.wait_for_state(&["a=2"]).await;
}

#[tokio::test]
async fn created_moved_and_deleted_subdirectories_are_tracked() {
    let mut cluster = Cluster::with(&[]).await;
    cluster.write("new/deep/a.yaml", &pod("a", "1"));
    cluster.wait_for_state(&["a=1"]).await;
    cluster.write("new/deep/b.yaml", &pod("b", "1"));
    cluster.wait_for_state(&["a=1", "b=1"]).await;
    fs::rename(cluster.path("new"), cluster.path("moved")).unwrap();
    cluster.write("moved/deep/c.yaml", &pod("c", "1"));
    cluster.wait_for_state(&["a=1", "b=1", "c=1"]).await;
    let outside = TempDir::new().unwrap();
    fs::rename(cluster.path("moved/deep"), outside.path().join("deep")).unwrap();
    cluster.wait_for_state(&[]).await;
    write(&outside.path().join("deep/d.yaml"), &pod("d", "1"));
    cluster.assert_no_batch().await;
    fs::rename(outside.path().join("deep"), cluster.path("back")).unwrap();
    cluster.wait_for_state(&["a=1", "b=1", "c=1", "d=1"]).await;
    fs::remove_dir_all(cluster.path("back")).unwrap();
    cluster.wait_for_state(&[]).await;
}

#[tokio::test]
async fn problems_are_listed_until_resolved() {
    let mut cluster = Cluster::with(&[("a.yaml", &pod("a", "1"))]).await;
    cluster.write("a.yaml", "a: [\n");
    cluster.next().await;
    assert_eq!(cluster.labels(), ["a=1"], "the last valid state is kept");
    assert!(cluster.batch.events.is_empty());
    assert!(
        cluster.problems()[0].starts_with("a.yaml:"),
        "{:?}",
        cluster.problems()
    );
    cluster.write("b.yaml", &pod("b", "1"));
    cluster.wait_for_state(&["a=1", "b=1"]).await;
    assert_eq!(cluster.problems().len(), 1, "it is still listed");
    cluster.write("a.yaml", &pod("a", "2"));
    cluster.wait_for_state(&["a=2", "b=1"]).await;
    assert_eq!(cluster.problems(), Vec::<String>::new());
}

#[tokio::test]
async fn two_files_that_define_one_object_are_both_named() {
    let mut cluster = Cluster::with(&[("b.yaml", &pod("a", "1"))]).await;
    cluster.write("a.yaml", &pod("a", "2"));
    cluster.next().await;
    assert_eq!(cluster.labels(), ["a=1"]);
    assert_eq!(
        cluster.problems(),
        ["a.yaml:1: Pod default/a: is already defined in b.yaml:1, which takes precedence"]
    );
    fs::remove_file(cluster.path("b.yaml")).unwrap();
    cluster.wait_for_state(&["a=2"]).await;
    assert_eq!(cluster.problems(), Vec::<String>::new());
}

#[tokio::test]
async fn oversized_and_special_files_are_rejected() {
    let mut cluster = Cluster::with(&[]).await;
    File::create(cluster.path("large.yaml"))
        .unwrap()
        .set_len((64 << 20) + 1)
        .unwrap();
    cluster
        .wait_until(|cluster| {
            cluster.problems()
                == ["large.yaml: larger than 64 MiB; the file has no previous valid version"]
        })
        .await;
    fs::remove_file(cluster.path("large.yaml")).unwrap();
    cluster
        .wait_until(|cluster| cluster.problems().is_empty())
        .await;
    let socket = std::os::unix::net::UnixListener::bind(cluster.path("socket")).unwrap();
    // A new file is read when it is closed or moved into place, and binding does neither.
    fs::rename(cluster.path("socket"), cluster.path("socket.yaml")).unwrap();
    cluster.write("a.yaml", &pod("a", "1"));
    cluster.wait_for_state(&["a=1"]).await;
    assert_eq!(
        cluster.problems(),
        ["socket.yaml: not a regular file; the file has no previous valid version"]
    );
    drop(socket);
}

#[tokio::test]
async fn all_objects_stay_while_the_directory_itself_is_gone() {
    let outer = TempDir::new().unwrap();
    let root = outer.path().join("manifests");
    write(&root.join("a.yaml"), &pod("a", "1"));
    let source = Directory::open(&root).unwrap();
    let mut cluster = Cluster {
        directory: outer,
        source,
        state: BTreeMap::new(),
        batch: Batch::default(),
        batches: 0,
    };
    cluster.wait_for_state(&["a=1"]).await;
    fs::rename(&root, cluster.path("away")).unwrap();
    cluster
        .wait_until(|cluster| {
            cluster
                .problems()
                .iter()
                .any(|problem| problem.contains("reading the directory"))
        })
        .await;
    assert_eq!(cluster.labels(), ["a=1"]);
    cluster.write("manifests/a.yaml", &pod("a", "2"));
    cluster.wait_for_state(&["a=2"]).await;
    cluster
        .wait_until(|cluster| cluster.problems().is_empty())
        .await;
    cluster.write("manifests/b.yaml", &pod("b", "1"));
    cluster.wait_for_state(&["a=2", "b=1"]).await;
}

#[tokio::test]
async fn inotify_queue_overflow_loses_no_change() {
    let mut cluster = Cluster::with(&[]).await;
    let limit: usize = fs::read_to_string("/proc/sys/fs/inotify/max_queued_events")
        .unwrap()
        .trim()
        .parse()
        .unwrap();
    // The scanner thread blocks on sending its second batch, so the kernel's queue fills up.
    cluster.write("a.yaml", &pod("a", "1"));
    tokio::time::sleep(Duration::from_millis(100)).await;
    cluster.write("a.yaml", &pod("a", "2"));
    tokio::time::sleep(Duration::from_millis(100)).await;
    for round in 0..limit + 100 {
        let path = cluster.path(if round % 2 == 0 { "x.yaml" } else { "y.yaml" });
        drop(File::create(path).unwrap());
    }
    cluster.write("late.yaml", &pod("late", "1"));
    cluster.wait_for_state(&["a=2", "late=1"]).await;
}

#[tokio::test]
async fn changes_are_coalesced_for_a_slow_consumer() {
    let mut cluster = Cluster::with(&[]).await;
    for round in 0..20 {
        cluster.write("a.yaml", &pod("a", &round.to_string()));
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    cluster.wait_for_state(&["a=19"]).await;
    assert!(cluster.batches <= 5, "{} batches", cluster.batches);
}

#[tokio::test]
async fn a_status_is_merged_into_its_object_and_removed() {
    let mut cluster = Cluster::with(&[("a.yaml", &pod("a", "1"))]).await;
    let key = ObjectKey::namespaced(Kind::Pod, "default", "a");
    let uid = cluster.state["a"].uid().to_owned();
    let kubelet = StatusWriter::new(cluster.directory.path(), "kubelet").unwrap();
    let redirect = StatusWriter::new(cluster.directory.path(), "redirect").unwrap();
    let status = serde_json::json!({"podIP": "10.0.0.1", "phase": "Running"});
    let patch = StatusPatch {
        status: status.as_object().unwrap().clone(),
        ..StatusPatch::default()
    };
    assert_eq!(
        kubelet.write(&key, &uid, &patch).unwrap(),
        WriteOutcome::Changed
    );
    assert_eq!(
        kubelet.write(&key, &uid, &patch).unwrap(),
        WriteOutcome::Unchanged
    );
    let ip = |cluster: &Cluster| match &cluster.state["a"] {
        Object::Pod(pod) => pod.status.as_ref().and_then(|status| status.pod_ip.clone()),
        _ => None,
    };
    cluster
        .wait_until(|cluster| ip(cluster).as_deref() == Some("10.0.0.1"))
        .await;
    let enabled = BTreeMap::from([(
        "ambient.istio.io/redirection".to_owned(),
        "enabled".to_owned(),
    )]);
    redirect
        .write(
            &key,
            &uid,
            &StatusPatch {
                annotations: enabled,
                ..StatusPatch::default()
            },
        )
        .unwrap();
    cluster
        .wait_until(|cluster| {
            cluster.state["a"]
                .annotations()
                .contains_key("ambient.istio.io/redirection")
        })
        .await;
    assert_eq!(ip(&cluster).as_deref(), Some("10.0.0.1"));

    assert_eq!(kubelet.remove(&key).unwrap(), WriteOutcome::Changed);
    assert_eq!(kubelet.remove(&key).unwrap(), WriteOutcome::Unchanged);
    cluster.wait_until(|cluster| ip(cluster).is_none()).await;
    redirect.retain(|_| true).unwrap();
    assert!(cluster.path(".status/Pod/default/a/redirect.json").exists());
    redirect.retain(|gone| *gone != key).unwrap();
    cluster
        .wait_until(|cluster| cluster.state["a"].annotations().is_empty())
        .await;
    assert!(
        !cluster.path(".status/Pod/default/a").exists(),
        "the last writer leaves nothing behind"
    );
    assert_eq!(cluster.problems(), Vec::<String>::new());
    // The next write recreates the directory.
    kubelet.write(&key, &uid, &patch).unwrap();
    cluster.wait_until(|cluster| ip(cluster).is_some()).await;
}

#[tokio::test]
async fn a_status_does_not_apply_to_a_recreated_object() {
    let manifest =
        |uid: &str| pod("a", uid).replace("  name: a", &format!("  name: a\n  uid: {uid}"));
    let mut cluster = Cluster::with(&[("a.yaml", &manifest("first"))]).await;
    let key = ObjectKey::namespaced(Kind::Pod, "default", "a");
    let writer = StatusWriter::new(cluster.directory.path(), "redirect").unwrap();
    let annotations = BTreeMap::from([("k".to_owned(), "v".to_owned())]);
    writer
        .write(
            &key,
            "first",
            &StatusPatch {
                annotations,
                ..StatusPatch::default()
            },
        )
        .unwrap();
    cluster
        .wait_until(|cluster| cluster.state["a"].annotations().contains_key("k"))
        .await;
    cluster.write("a.yaml", &manifest("second"));
    cluster.wait_for_state(&["a=second"]).await;
    assert!(cluster.state["a"].annotations().is_empty());
}

#[test]
fn a_writer_rejects_path_traversal_in_names() {
    let directory = TempDir::new().unwrap();
    for manager in ["", "a/b", "A", "..", "a.b"] {
        assert!(
            StatusWriter::new(directory.path(), manager).is_err(),
            "{manager}"
        );
    }
    let writer = StatusWriter::new(directory.path(), "kubelet").unwrap();
    for (namespace, name) in [
        ("default", ".."),
        ("default", "a/b"),
        ("../..", "a"),
        ("default", ""),
    ] {
        let key = ObjectKey::namespaced(Kind::Pod, namespace, name);
        assert!(
            writer.write(&key, "u", &StatusPatch::default()).is_err(),
            "{key}"
        );
        assert!(writer.remove(&key).is_err(), "{key}");
    }
}

#[test]
fn concurrent_writers_in_one_directory_do_not_interfere() {
    let directory = TempDir::new().unwrap();
    let key = ObjectKey::namespaced(Kind::Pod, "default", "a");
    std::thread::scope(|scope| {
        for manager in ["one", "two", "three"] {
            let writer = StatusWriter::new(directory.path(), manager).unwrap();
            let key = &key;
            scope.spawn(move || {
                for _ in 0..300 {
                    writer.write(key, "u", &StatusPatch::default()).unwrap();
                    writer.remove(key).unwrap();
                }
            });
        }
    });
    let left: Vec<_> = fs::read_dir(directory.path().join(".status/Pod/default"))
        .unwrap()
        .collect();
    assert!(left.is_empty(), "{left:?}");
}

#[tokio::test]
async fn a_file_that_becomes_readable_is_read() {
    // Root can read any file, so as root the file is readable from the start.
    let mut cluster = Cluster::with(&[]).await;
    cluster.write(".a", &pod("a", "1"));
    fs::set_permissions(cluster.path(".a"), fs::Permissions::from_mode(0o000)).unwrap();
    fs::rename(cluster.path(".a"), cluster.path("a.yaml")).unwrap();
    cluster.next().await;
    fs::set_permissions(cluster.path("a.yaml"), fs::Permissions::from_mode(0o644)).unwrap();
    cluster.wait_for_state(&["a=1"]).await;
}

#[tokio::test]
async fn an_unreadable_file_is_retried_without_an_inotify_event() {
    // The cause, a symlink loop, is outside the watched tree. Like running out of descriptors, it clears without an
    // inotify event.
    let elsewhere = TempDir::new().unwrap();
    let target = elsewhere.path().join("target");
    symlink(&target, &target).unwrap();
    let mut cluster = Cluster::with(&[("b.yaml", &pod("b", "1"))]).await;
    symlink(&target, cluster.path("a.yaml")).unwrap();
    cluster.next().await;
    assert_eq!(
        cluster.batch.problems.len(),
        1,
        "{:?}",
        cluster.batch.problems
    );
    // Replace it atomically, so that it is never missing.
    write(&elsewhere.path().join("whole"), &pod("a", "1"));
    fs::rename(elsewhere.path().join("whole"), &target).unwrap();
    cluster.wait_for_state(&["a=1", "b=1"]).await;
    assert!(cluster.batch.problems.is_empty());
}

#[tokio::test]
async fn a_swap_of_the_link_to_the_directory_is_detected() {
    let mut cluster =
        Cluster::with(&[(".1/a.yaml", &pod("a", "1")), (".2/a.yaml", &pod("a", "2"))]).await;
    symlink(".1", cluster.path("current")).unwrap();
    cluster.source = Directory::open(cluster.path("current/")).unwrap();
    cluster.wait_for_state(&["a=1"]).await;

    symlink(".2", cluster.path("next")).unwrap();
    fs::rename(cluster.path("next"), cluster.path("current")).unwrap();
    cluster.wait_for_state(&["a=2"]).await;
}

#[test]
fn a_writer_does_not_recreate_the_manifest_directory() {
    let directory = TempDir::new().unwrap();
    let writer = StatusWriter::new(directory.path(), "kubelet").unwrap();
    fs::remove_dir(directory.path()).unwrap();

    let key = ObjectKey::namespaced(Kind::Pod, "default", "a");
    writer
        .write(&key, "u", &StatusPatch::default())
        .unwrap_err();
    assert!(!directory.path().exists());
}
