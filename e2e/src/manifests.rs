// SPDX-License-Identifier: Apache-2.0
//! The lab's cluster as files: the built-in manifests, and `apply` and `delete` as an API server would do them.
//!
//! Each object lies in a file of its own, named by kind, namespace and name, so that applying it again replaces it and
//! deleting it removes a file. What is applied is read by the same code that the control plane reads it with, before
//! anything is stored: a mistake is answered with file, line, object and field.

pub mod assigned;
mod input;
mod key;
mod labels;
pub mod served;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use cluster::{Directory, Documents, Event, Kind, Object, ObjectKey};
use serde_json::{Map, Value, json};

pub use self::input::{Input, keys};
pub use self::key::{Key, StoredKind};
pub use self::labels::Labels;
use crate::topology::{Cluster, Node};

/// The cluster every lab starts with, in the order to read it.
pub const BUILT_IN: [(&str, &str); 4] = [
    ("cluster.yaml", include_str!("../manifests/cluster.yaml")),
    ("mesh.yaml", include_str!("../manifests/mesh.yaml")),
    ("apps.yaml", include_str!("../manifests/apps.yaml")),
    ("policies.yaml", include_str!("../manifests/policies.yaml")),
];

/// What a cluster has besides, where each stands on a network of its own.
pub fn of_network(cluster: Cluster) -> (&'static str, &'static str) {
    match cluster {
        Cluster::First => (
            "network-1.yaml",
            include_str!("../manifests/network-1.yaml"),
        ),
        Cluster::Second => (
            "network-2.yaml",
            include_str!("../manifests/network-2.yaml"),
        ),
    }
}

/// A manifest without what runs on other nodes than these, and without those nodes.
pub fn on_nodes(text: &str, nodes: &[Node]) -> Result<String> {
    let known = |name: &str| nodes.iter().any(|node| node.name() == name);
    let mut kept = documents(text)?;
    kept.retain(|document| match document["kind"].as_str() {
        Some("Node") => document["metadata"]["name"].as_str().is_some_and(known),
        _ => document["spec"]["nodeName"].as_str().is_none_or(known),
    });
    let printed: Vec<String> = kept
        .iter()
        .map(|document| serde_saphyr::to_string(document).context("cannot print an object as YAML"))
        .collect::<Result<_>>()?;
    Ok(printed.join("---\n"))
}

/// What became of one applied object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    pub key: Key,
    pub outcome: Outcome,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    Created,
    Configured,
    Unchanged,
    /// Of a kind that the mesh does not support, and so kept from the API server.
    Skipped,
}

impl std::fmt::Display for Applied {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let outcome = match self.outcome {
            Outcome::Created => "created",
            Outcome::Configured => "configured",
            Outcome::Unchanged => "unchanged",
            Outcome::Skipped => "skipped",
        };
        write!(f, "{} {outcome}", self.key)
    }
}

/// Stores checked objects in `directory`.
pub fn apply_input(directory: &Path, input: &Input) -> Result<Vec<Applied>> {
    let _lock = assigned::lock(directory)?;
    let mut stored = Vec::new();
    for (key, mut document) in input.objects.iter().cloned() {
        let path = file_of(directory, &key);
        // What is on its way out is another object already.
        let old = read_stored(&path).filter(|old| !is_leaving(old));
        complete(&mut document, old.as_ref());
        if let Some(old) = &old {
            assigned::keep(&mut document, old);
            Labels::carry_over(old, &mut document).with_context(|| key.to_string())?;
        }
        let outcome = match &old {
            None => Outcome::Created,
            Some(old) if *old == document => Outcome::Unchanged,
            Some(_) => Outcome::Configured,
        };
        stored.push((path, document, Applied { key, outcome }));
    }
    for (path, document, applied) in &stored {
        if applied.outcome != Outcome::Unchanged {
            store(path, document)?;
        }
    }
    Ok(stored.into_iter().map(|(_, _, applied)| applied).collect())
}

/// A note for each namespace that objects are in and that neither the cluster nor the input has.
pub fn missing_namespaces(directory: &Path, input: &Input) -> Vec<String> {
    let keys = || input.objects.iter().map(|(key, _)| key);
    let namespaces: BTreeSet<_> = keys().filter_map(|key| key.namespace.as_ref()).collect();
    let missing = namespaces.into_iter().filter(|name| {
        let namespace = Key::from(&ObjectKey::cluster_wide(Kind::Namespace, *name));
        !keys().any(|key| *key == namespace) && !file_of(directory, namespace).exists()
    });
    missing.map(|name| format!("there is no Namespace {name}: the lab creates it without labels, so outside of the mesh")).collect()
}

/// Changes the labels of an object, which must exist.
pub fn label(directory: &Path, key: &Key, labels: &Labels) -> Result<()> {
    let _lock = assigned::lock(directory)?;
    let path = file_of(directory, key);
    let mut object =
        read_stored(&path).with_context(|| format!("there is no {key} in this lab"))?;
    labels
        .change(&mut object)
        .with_context(|| key.to_string())?;
    store(&path, &object)
}

/// Removes an object. Says so if there is none. A pod that runs on a node is only marked, as an API server does it: its
/// kubelet ends it first, and then [`finalize`]s it.
pub fn delete(directory: &Path, key: impl Into<Key>) -> Result<()> {
    let key = key.into();
    let path = file_of(directory, &key);
    if key.kind == Kind::Pod.into()
        && let Some(mut pod) = read_stored(&path)
        && let Some(marked) = mark_deleted(&mut pod)
    {
        return if marked { store(&path, &pod) } else { Ok(()) };
    }
    match std::fs::remove_file(&path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => {
            bail!("there is no {key} in this lab")
        }
        other => other.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Removes a pod that was marked as deleted, once nothing of it runs. Another pod of that name stays.
pub fn finalize(directory: &Path, key: &ObjectKey, uid: &str) -> Result<()> {
    let path = file_of(directory, key);
    let ours =
        read_stored(&path).is_some_and(|pod| is_leaving(&pod) && pod["metadata"]["uid"] == uid);
    if ours {
        std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// Whether the mark is new; `None` where no kubelet has to be waited for.
fn mark_deleted(pod: &mut Value) -> Option<bool> {
    pod["spec"]["nodeName"].as_str()?;
    let grace = pod["spec"]["terminationGracePeriodSeconds"]
        .as_i64()
        .unwrap_or(30);
    if is_leaving(pod) {
        return Some(false);
    }
    let metadata = pod["metadata"].as_object_mut()?;
    metadata.insert("deletionTimestamp".into(), json!(now()));
    metadata.insert("deletionGracePeriodSeconds".into(), json!(grace));
    Some(true)
}

fn is_leaving(pod: &Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_string()
}

/// The object with this key, if there is one.
pub fn stored(directory: &Path, key: impl Into<Key>) -> Option<Value> {
    read_stored(&file_of(directory, key))
}

/// The object in a file, if there is one.
fn read_stored(path: &Path) -> Option<Value> {
    Some(Documents::read([path]).objects.pop()?.value)
}

/// Replaces an object's file atomically. Only its owner may read it, as it may hold a Secret.
pub fn store(path: &Path, document: &Value) -> Result<()> {
    let text = serde_saphyr::to_string(document).context("cannot print an object as YAML")?;
    let folder = path.parent().context("a file in no folder")?;
    let write = || -> std::io::Result<()> {
        // A hidden file with mode 0600.
        let mut file = tempfile::NamedTempFile::with_prefix_in(".", folder)?;
        file.write_all(text.as_bytes())?;
        file.persist(path)?;
        Ok(())
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Reads every object of a directory once, with the problems found in it.
pub async fn read_all(directory: &Path) -> Result<(Vec<Object>, Vec<cluster::Problem>)> {
    let mut source = Directory::open(directory).context("cannot read the manifests")?;
    let batch = source.next().await;
    let objects = batch.events.into_iter().filter_map(|event| match event {
        Event::Applied(object) => Some(object),
        Event::Deleted(_) => None,
    });
    Ok((objects.collect(), batch.problems))
}

/// A random version 4 UUID.
pub fn random_uid() -> String {
    let mut bytes: [u8; 16] = rand::random();
    bytes[6] = bytes[6] & 0x0f | 0x40;
    bytes[8] = bytes[8] & 0x3f | 0x80;
    let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
    format!(
        "{}-{}-{}-{}-{}",
        &hex[..8],
        &hex[8..12],
        &hex[12..16],
        &hex[16..20],
        &hex[20..]
    )
}

/// Every YAML document of one of the project's own files or of a tool's output, lists taken apart. Users' files are
/// read by [`Documents`].
pub fn documents(text: &str) -> Result<Vec<Value>> {
    // A label whose value is `y` or `on` is text; only true and false are booleans.
    let options = serde_saphyr::options! { strict_booleans: true };
    let read: Vec<Value> = serde_saphyr::from_multiple_with_options(text, options)?;
    let mut documents = Vec::new();
    for document in read {
        let is_list = document["kind"]
            .as_str()
            .is_some_and(|kind| kind.ends_with("List"));
        match document {
            Value::Object(mut list) if is_list => {
                let Some(Value::Array(items)) = list.remove("items") else {
                    continue;
                };
                documents.extend(items);
            }
            Value::Null => {}
            other => documents.push(other),
        }
    }
    Ok(documents)
}

/// Fills in what an API server does: a random uid that stays, the time of creation.
fn complete(document: &mut Value, old: Option<&Value>) {
    let old = old.map_or(Value::Null, |old| old["metadata"].clone());
    let Some(Value::Object(metadata)) = document.get_mut("metadata") else {
        return;
    };
    keep_or(metadata, "uid", &old, || json!(random_uid()));
    keep_or(metadata, "creationTimestamp", &old, || json!(now()));
}

/// What the writer gave stays; else what was stored; else something new.
fn keep_or(
    metadata: &mut Map<String, Value>,
    field: &str,
    old: &Value,
    new: impl FnOnce() -> Value,
) {
    if metadata.get(field).is_none_or(Value::is_null) {
        let value = if old[field].is_null() {
            new()
        } else {
            old[field].clone()
        };
        metadata.insert(field.into(), value);
    }
}

/// This moment, as Kubernetes writes times.
pub fn now() -> String {
    let now = time::OffsetDateTime::now_utc()
        .replace_nanosecond(0)
        .unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    now.format(&time::format_description::well_known::Rfc3339)
        .unwrap_or_default()
}

/// Where an object is stored.
pub fn file_of(directory: &Path, key: impl Into<Key>) -> PathBuf {
    directory.join(key.into().file_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(directory: &Path, name: &str, text: &str) -> Result<Vec<Applied>> {
        apply_input(directory, &Input::parse(name, text)?)
    }

    #[test]
    fn a_stored_object_is_private_and_reads_back_the_same() {
        use std::os::unix::fs::PermissionsExt as _;
        let folder = tempfile::tempdir().unwrap();
        let texts = [
            "0644",
            "-010",
            "089",
            "1e3",
            "0x1F",
            "0o7",
            "1_0",
            "no",
            "~",
            "",
            " a\n---\nb \n",
            "a\r\n",
            "\x1b",
            "\u{feff}a",
            "a\n\u{feff}b",
            "<<",
        ];
        let object = json!({"apiVersion": "v1", "kind": "Secret", "texts": texts, "<<": 1});
        let path = folder.path().join("a.yaml");
        store(&path, &object).unwrap();
        assert_eq!(read_stored(&path), Some(object));
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn uids_look_like_uuids_and_differ() {
        let (a, b) = (random_uid(), random_uid());
        assert!(
            a != b && a.len() == 36 && a.as_bytes()[14] == b'4',
            "{a} {b}"
        );
    }

    #[test]
    fn lists_are_taken_apart() {
        let text = "kind: List\napiVersion: v1\nitems:\n- {kind: Pod, metadata: {name: a}}\n- {kind: Pod, metadata: {name: b}}\n---\nkind: Node\n";
        let names: Vec<_> = documents(text)
            .unwrap()
            .iter()
            .map(|document| document["kind"].clone())
            .collect();
        assert_eq!(names, ["Pod", "Pod", "Node"]);
    }

    #[tokio::test]
    async fn applying_again_keeps_the_uid_and_changes_nothing() {
        let folder = tempfile::tempdir().unwrap();
        let text = "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: a, namespace: shop}\n";
        assert_eq!(
            apply(folder.path(), "a.yaml", text).unwrap()[0].outcome,
            Outcome::Created
        );
        assert_eq!(
            apply(folder.path(), "a.yaml", text).unwrap()[0].outcome,
            Outcome::Unchanged
        );
        let (objects, _) = read_all(folder.path()).await.unwrap();
        let labelled = "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: a, namespace: shop, labels: {x: y}}\n";
        assert_eq!(
            apply(folder.path(), "a.yaml", labelled).unwrap()[0].outcome,
            Outcome::Configured
        );
        let (again, _) = read_all(folder.path()).await.unwrap();
        assert_eq!(objects[0].uid(), again[0].uid());
    }

    #[tokio::test]
    async fn labels_are_given_and_taken_away_and_the_rest_stays() {
        let folder = tempfile::tempdir().unwrap();
        let text =
            "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop, labels: {a: one, b: two}}\n";
        let key = apply(folder.path(), "a.yaml", text).unwrap().remove(0).key;
        let words = ["a-", "c=", "istio.io/dataplane-mode=ambient"].map(str::to_owned);
        label(folder.path(), &key, &Labels::read(&words).unwrap()).unwrap();
        let (objects, _) = read_all(folder.path()).await.unwrap();
        let held: Vec<_> = objects[0]
            .labels()
            .iter()
            .map(|(k, v)| (&**k, &**v))
            .collect();
        assert_eq!(
            held,
            [
                ("b", "two"),
                ("c", ""),
                ("istio.io/dataplane-mode", "ambient")
            ]
        );
        // The file's own labels come back, and those that it does not mention stay.
        apply(folder.path(), "a.yaml", text).unwrap();
        let labels = json!({"a": "one", "b": "two", "c": "", "istio.io/dataplane-mode": "ambient"});
        assert_eq!(
            stored(folder.path(), &key).unwrap()["metadata"]["labels"],
            labels
        );
        let none = Key::new("ns", "", "none").unwrap();
        assert!(label(folder.path(), &none, &Labels::read(&words).unwrap()).is_err());
    }

    #[tokio::test]
    async fn a_deleted_pod_stays_until_its_kubelet_is_done_with_it() {
        let folder = tempfile::tempdir().unwrap();
        let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: p, namespace: shop}\nspec: {nodeName: node-a, containers: [{name: app, image: culvert/app}]}\n";
        apply(folder.path(), "p.yaml", text).unwrap();
        let key = ObjectKey::namespaced(Kind::Pod, "shop", "p");
        let pods = async || read_all(folder.path()).await.unwrap().0;
        let uid = pods().await[0].uid().to_owned();
        delete(folder.path(), &key).unwrap();
        delete(folder.path(), &key).unwrap();
        let Object::Pod(pod) = pods().await.remove(0) else {
            panic!("a pod")
        };
        assert!(pod.metadata.deletion_timestamp.is_some());
        finalize(folder.path(), &key, "another").unwrap();
        assert_eq!(pods().await.len(), 1);
        // Applied anew meanwhile, it is another pod, which the end of the first one leaves alone.
        apply(folder.path(), "p.yaml", text).unwrap();
        let again = pods().await[0].uid().to_owned();
        assert_ne!(again, uid);
        finalize(folder.path(), &key, &uid).unwrap();
        assert_eq!(pods().await.len(), 1);
        delete(folder.path(), &key).unwrap();
        finalize(folder.path(), &key, &again).unwrap();
        assert!(pods().await.is_empty());
        assert!(delete(folder.path(), &key).is_err());
    }

    #[test]
    fn what_runs_on_other_nodes_is_left_out() {
        let text = "kind: Node\nmetadata: {name: node-a}\n---\nkind: Node\nmetadata: {name: node-b}\n---\n\
                    kind: Pod\nmetadata: {name: p}\nspec: {nodeName: node-b}\n---\n\
                    kind: Pod\nmetadata: {name: q}\nspec: {nodeName: node-a}\n---\nkind: Service\nspec: {}\n";
        let kept = documents(&on_nodes(text, &[Node::A]).unwrap()).unwrap();
        let named: Vec<_> = kept
            .iter()
            .map(|d| (d["kind"].as_str(), d["metadata"]["name"].as_str()))
            .collect();
        let expected = [
            (Some("Node"), Some("node-a")),
            (Some("Pod"), Some("q")),
            (Some("Service"), None),
        ];
        assert_eq!(named, expected);
    }

    #[test]
    fn every_built_in_manifest_is_valid() {
        let networks = [Cluster::First, Cluster::Second].map(of_network);
        for (name, text) in BUILT_IN.into_iter().chain(networks) {
            let folder = tempfile::tempdir().unwrap();
            let applied = apply(folder.path(), name, text)
                .unwrap_or_else(|error| panic!("{name}: {error:#}"));
            assert!(!applied.is_empty(), "{name}");
        }
    }
}
