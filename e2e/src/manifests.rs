// SPDX-License-Identifier: Apache-2.0
//! The lab's file-based object store: the built-in manifests, and `apply` and `delete` with API server semantics.
//!
//! Each object has its own file, named by kind, namespace and name, so applying it again replaces it and deleting it
//! removes a file. Input is validated with the control plane's own parser before anything is stored. An error names the
//! file, line, object and field.

pub(crate) mod api_server;
pub(crate) mod assigned;
pub mod deploy;
mod input;
mod key;
mod labels;
mod one_kind;

use std::collections::BTreeSet;
use std::io::Write as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use cluster::{Directory, Documents, Event, Kind, Object, ObjectKey};
use serde_json::{Map, Value, json};

pub use self::input::{Input, keys};
pub use self::key::{Key, StoredKind};
pub use self::labels::Labels;
pub(crate) use self::one_kind::read_kind;
use crate::kubernetes::random_uid;
use crate::topology::{Cluster, Layout, Node};

/// The manifests that every lab starts with, in apply order.
pub const BUILT_IN: [(&str, &str); 4] = [
    ("cluster.yaml", include_str!("../manifests/cluster.yaml")),
    ("mesh.yaml", include_str!("../manifests/mesh.yaml")),
    ("apps.yaml", include_str!("../manifests/apps.yaml")),
    ("policies.yaml", include_str!("../manifests/policies.yaml")),
];

/// What an API server would create itself.
pub(crate) fn service_ranges() -> (&'static str, String) {
    let text = include_str!("../manifests/service-ranges.yaml");
    ("service-ranges.yaml", text.to_owned())
}

/// A cluster's additional manifests in a lab with two clusters.
pub(crate) fn multi_cluster(layout: Layout, cluster: Cluster) -> Vec<(&'static str, String)> {
    let services = (
        "multi-cluster.yaml",
        include_str!("../manifests/multi-cluster.yaml"),
    );
    let gateway = (
        "east-west-gateway.yaml",
        include_str!("../manifests/east-west-gateway.yaml"),
    );
    let files = match layout {
        Layout::OneCluster => vec![],
        Layout::FlatNetwork => vec![services],
        Layout::TwoNetworks => vec![services, gateway],
    };
    let fill = |(name, text): (_, &str)| {
        (
            name,
            text.replace("$(LAB_NETWORK)", layout.network(cluster)),
        )
    };
    files.into_iter().map(fill).collect()
}

/// Filters a manifest: drops the Nodes that are not in `nodes`, and the pods on them.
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

/// The result of applying one object.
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
    /// Nothing in this lab supports the kind, so the object was not stored.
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

/// Stores validated objects in `directory`.
pub(crate) fn apply_input(directory: &Path, input: &Input) -> Result<Vec<Applied>> {
    let _lock = assigned::lock(directory)?;
    let mut stored = Vec::new();
    for (key, mut document) in input.objects.iter().cloned() {
        let path = object_path(directory, &key);
        // A terminating object counts as absent, so it is replaced by a new one.
        let old = read_stored(&path).filter(|old| !is_terminating(old));
        fill_metadata(&mut document, old.as_ref());
        if let Some(old) = &old {
            assigned::preserve(&mut document, old);
            Labels::preserve(old, &mut document).with_context(|| key.to_string())?;
        }
        let outcome = match &old {
            _ if key.kind.is_for_ipam() => Outcome::Skipped,
            None => Outcome::Created,
            Some(old) if *old == document => Outcome::Unchanged,
            Some(_) => Outcome::Configured,
        };
        stored.push((path, document, Applied { key, outcome }));
    }
    for (path, document, applied) in &stored {
        if matches!(applied.outcome, Outcome::Created | Outcome::Configured) {
            store(path, document)?;
        }
    }
    Ok(stored.into_iter().map(|(_, _, applied)| applied).collect())
}

/// Returns a note for each referenced namespace that is neither in the cluster nor in the input.
pub(crate) fn missing_namespaces(directory: &Path, input: &Input) -> Vec<String> {
    let keys = || input.objects.iter().map(|(key, _)| key);
    let namespaces: BTreeSet<_> = keys().filter_map(|key| key.namespace.as_ref()).collect();
    let missing = namespaces.into_iter().filter(|name| {
        let namespace = Key::from(&ObjectKey::cluster_scoped(Kind::Namespace, *name));
        !keys().any(|key| *key == namespace) && !object_path(directory, namespace).exists()
    });
    missing.map(|name| format!("there is no Namespace {name}: the lab creates it without labels, so outside of the mesh")).collect()
}

/// Changes the labels of an object, which must exist.
pub fn label(directory: &Path, key: &Key, labels: &Labels) -> Result<()> {
    let _lock = assigned::lock(directory)?;
    let path = object_path(directory, key);
    let mut object =
        read_stored(&path).with_context(|| format!("there is no {key} in this lab"))?;
    labels
        .apply_to(&mut object)
        .with_context(|| key.to_string())?;
    store(&path, &object)
}

/// Deletes an object, or fails if it does not exist. A scheduled pod is only marked as terminating, as by an API
/// server: its kubelet stops it and then [`finalize`]s it.
pub fn delete(directory: &Path, key: impl Into<Key>) -> Result<()> {
    let key = key.into();
    let path = object_path(directory, &key);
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

/// Removes a terminating pod after it has stopped. A pod with the same name but another UID is kept.
pub(crate) fn finalize(directory: &Path, key: &ObjectKey, uid: &str) -> Result<()> {
    let path = object_path(directory, key);
    let matches_uid =
        read_stored(&path).is_some_and(|pod| is_terminating(&pod) && pod["metadata"]["uid"] == uid);
    if matches_uid {
        std::fs::remove_file(&path).with_context(|| format!("cannot remove {}", path.display()))?;
    }
    Ok(())
}

/// Sets the deletion timestamp. Returns whether it is new, or `None` if there is no kubelet to wait for.
fn mark_deleted(pod: &mut Value) -> Option<bool> {
    pod["spec"]["nodeName"].as_str()?;
    let grace = pod["spec"]["terminationGracePeriodSeconds"]
        .as_i64()
        .unwrap_or(30);
    if is_terminating(pod) {
        return Some(false);
    }
    let metadata = pod["metadata"].as_object_mut()?;
    metadata.insert("deletionTimestamp".into(), json!(now()));
    metadata.insert("deletionGracePeriodSeconds".into(), json!(grace));
    Some(true)
}

fn is_terminating(pod: &Value) -> bool {
    pod["metadata"]["deletionTimestamp"].is_string()
}

/// The object with this key, if there is one.
pub fn stored(directory: &Path, key: impl Into<Key>) -> Option<Value> {
    read_stored(&object_path(directory, key))
}

/// The object in a file, if there is one.
fn read_stored(path: &Path) -> Option<Value> {
    Some(Documents::read([path]).objects.pop()?.value)
}

/// Replaces an object's file atomically. Only its owner may read it, as it may hold a Secret.
pub fn store(path: &Path, document: &Value) -> Result<()> {
    let text = serde_saphyr::to_string(document).context("cannot print an object as YAML")?;
    let dir = path.parent().context("the path has no parent directory")?;
    let write = || -> std::io::Result<()> {
        // A hidden file with mode 0600.
        let mut file = tempfile::NamedTempFile::with_prefix_in(".", dir)?;
        file.write_all(text.as_bytes())?;
        file.persist(path)?;
        Ok(())
    };
    write().with_context(|| format!("cannot write {}", path.display()))
}

/// Reads all objects of a directory once, with the problems found.
pub(crate) async fn read_all(directory: &Path) -> Result<(Vec<Object>, Vec<cluster::Diagnostic>)> {
    let mut source = Directory::open(directory).context("cannot read the manifests")?;
    let batch = source.next().await;
    let objects = batch.events.into_iter().filter_map(|event| match event {
        Event::Applied(object) => Some(object),
        Event::Deleted(_) => None,
    });
    Ok((objects.collect(), batch.problems))
}

/// Parses the YAML documents of a project file or a tool's output, flattening lists. User files are read by
/// [`Documents`].
pub fn documents(text: &str) -> Result<Vec<Value>> {
    // A label whose value is `y` or `on` is text; only true and false are booleans.
    let options = serde_saphyr::options! { strict_booleans: true };
    let parsed: Vec<Value> = serde_saphyr::from_multiple_with_options(text, options)?;
    let mut documents = Vec::new();
    for document in parsed {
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

/// Fills in the metadata that an API server sets: a stable random UID and the creation timestamp.
fn fill_metadata(document: &mut Value, old: Option<&Value>) {
    let old = old.map_or(Value::Null, |old| old["metadata"].clone());
    let Some(Value::Object(metadata)) = document.get_mut("metadata") else {
        return;
    };
    fill_field(metadata, "uid", &old, || json!(random_uid()));
    fill_field(metadata, "creationTimestamp", &old, || json!(now()));
}

/// Fills an unset metadata field from the stored object, or else with a new value.
fn fill_field(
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

/// The current time in Kubernetes' timestamp format.
pub fn now() -> String {
    let now = time::OffsetDateTime::now_utc()
        .replace_nanosecond(0)
        .unwrap_or(time::OffsetDateTime::UNIX_EPOCH);
    now.format(&time::format_description::well_known::Rfc3339)
        .unwrap_or_default()
}

/// The path of an object's file.
pub(crate) fn object_path(directory: &Path, key: impl Into<Key>) -> PathBuf {
    directory.join(key.into().file_name())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn apply(directory: &Path, name: &str, text: &str) -> Result<Vec<Applied>> {
        apply_input(directory, &Input::parse(name, text)?)
    }

    #[test]
    fn stored_object_has_mode_0600_and_round_trips() {
        use std::os::unix::fs::PermissionsExt as _;
        let dir = tempfile::tempdir().unwrap();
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
        let path = dir.path().join("a.yaml");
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
    fn lists_are_flattened() {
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
        let dir = tempfile::tempdir().unwrap();
        let text = "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: a, namespace: shop}\n";
        assert_eq!(
            apply(dir.path(), "a.yaml", text).unwrap()[0].outcome,
            Outcome::Created
        );
        assert_eq!(
            apply(dir.path(), "a.yaml", text).unwrap()[0].outcome,
            Outcome::Unchanged
        );
        let (objects, _) = read_all(dir.path()).await.unwrap();
        let labelled = "apiVersion: v1\nkind: ServiceAccount\nmetadata: {name: a, namespace: shop, labels: {x: y}}\n";
        assert_eq!(
            apply(dir.path(), "a.yaml", labelled).unwrap()[0].outcome,
            Outcome::Configured
        );
        let (again, _) = read_all(dir.path()).await.unwrap();
        assert_eq!(objects[0].uid(), again[0].uid());
    }

    #[tokio::test]
    async fn label_sets_and_removes_only_the_named_labels() {
        let dir = tempfile::tempdir().unwrap();
        let text =
            "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop, labels: {a: one, b: two}}\n";
        let key = apply(dir.path(), "a.yaml", text).unwrap().remove(0).key;
        let arguments = ["a-", "c=", "istio.io/dataplane-mode=ambient"].map(str::to_owned);
        label(dir.path(), &key, &Labels::parse(&arguments).unwrap()).unwrap();
        let (objects, _) = read_all(dir.path()).await.unwrap();
        let actual: Vec<_> = objects[0]
            .labels()
            .iter()
            .map(|(k, v)| (&**k, &**v))
            .collect();
        assert_eq!(
            actual,
            [
                ("b", "two"),
                ("c", ""),
                ("istio.io/dataplane-mode", "ambient")
            ]
        );
        // The file's own labels come back, and those that it does not mention stay.
        apply(dir.path(), "a.yaml", text).unwrap();
        let labels = json!({"a": "one", "b": "two", "c": "", "istio.io/dataplane-mode": "ambient"});
        assert_eq!(
            stored(dir.path(), &key).unwrap()["metadata"]["labels"],
            labels
        );
        let none = Key::new("ns", "", "none").unwrap();
        assert!(label(dir.path(), &none, &Labels::parse(&arguments).unwrap()).is_err());
    }

    #[tokio::test]
    async fn deleted_pod_stays_until_it_is_finalized() {
        let dir = tempfile::tempdir().unwrap();
        let text = "apiVersion: v1\nkind: Pod\nmetadata: {name: p, namespace: shop}\nspec: {nodeName: node-a, containers: [{name: app, image: culvert/app}]}\n";
        apply(dir.path(), "p.yaml", text).unwrap();
        let key = ObjectKey::namespaced(Kind::Pod, "shop", "p");
        let pods = async || read_all(dir.path()).await.unwrap().0;
        let uid = pods().await[0].uid().to_owned();
        delete(dir.path(), &key).unwrap();
        delete(dir.path(), &key).unwrap();
        let Object::Pod(pod) = pods().await.remove(0) else {
            panic!("expected a pod")
        };
        assert!(pod.metadata.deletion_timestamp.is_some());
        finalize(dir.path(), &key, "another").unwrap();
        assert_eq!(pods().await.len(), 1);
        // Reapplying creates a new pod, which finalizing the first one must not remove.
        apply(dir.path(), "p.yaml", text).unwrap();
        let again = pods().await[0].uid().to_owned();
        assert_ne!(again, uid);
        finalize(dir.path(), &key, &uid).unwrap();
        assert_eq!(pods().await.len(), 1);
        delete(dir.path(), &key).unwrap();
        finalize(dir.path(), &key, &again).unwrap();
        assert!(pods().await.is_empty());
        assert!(delete(dir.path(), &key).is_err());
    }

    #[test]
    fn other_nodes_and_their_pods_are_filtered_out() {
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
        let networks = multi_cluster(Layout::TwoNetworks, Cluster::First);
        let networks = networks.iter().map(|(name, text)| (*name, text.as_str()));
        for (name, text) in BUILT_IN.into_iter().chain(networks) {
            let dir = tempfile::tempdir().unwrap();
            let applied =
                apply(dir.path(), name, text).unwrap_or_else(|error| panic!("{name}: {error:#}"));
            assert!(!applied.is_empty(), "{name}");
        }
    }
}
