// SPDX-License-Identifier: Apache-2.0
//! Cache of the last good version of each object, which running readers keep using while its manifest is invalid.
//!
//! While any manifest is invalid, all active objects are written to a file, so that later commands such as `e2e status`
//! can read them. With an API server the file is always written, for commands that cannot reach the server.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use cluster::{Batch, Event, Object, ObjectKey, Severity};
use serde_json::{Value, json};

use crate::manifests;
use crate::state::write_atomically;

pub(crate) struct LastGoodCache {
    dir: PathBuf,
    policy: WritePolicy,
    /// Each object with its manifest, which is serialized once.
    objects: BTreeMap<ObjectKey, (Object, OnceCell<String>)>,
}

/// When the cache file is written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WritePolicy {
    WhileBroken,
    Always,
}

impl LastGoodCache {
    pub(crate) fn new(dir: PathBuf, policy: WritePolicy) -> Self {
        Self {
            dir,
            policy,
            objects: BTreeMap::new(),
        }
    }

    pub(crate) fn update(&mut self, batch: &Batch) -> Result<()> {
        for event in batch.events.iter() {
            match event {
                Event::Applied(object) => {
                    self.objects.insert(object.key(), (object, OnceCell::new()));
                }
                Event::Deleted(key) => {
                    self.objects.remove(&key);
                }
            }
        }
        let file = self.dir.join("objects.json");
        if self.policy == WritePolicy::Always || batch.problems.iter().any(is_broken) {
            let items = self
                .objects
                .values()
                .map(|(object, text)| text.get_or_init(|| document(object).to_string()).as_str());
            let items = items.collect::<Vec<_>>().join(",\n");
            let list = format!(r#"{{"apiVersion": "v1", "kind": "List", "items": [{items}]}}"#);
            return write_atomically(&file, list.as_bytes());
        }
        match std::fs::remove_file(&file) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot remove {}", file.display()))
            }
            _ => Ok(()),
        }
    }
}

/// The objects that are still active although their manifests are now invalid, each with its error.
pub(crate) async fn stale_objects(
    dir: &Path,
    valid: &[Object],
    problems: &[cluster::Diagnostic],
) -> Result<Vec<(Object, String)>> {
    let broken: Vec<&cluster::Diagnostic> = problems
        .iter()
        .filter(|problem| is_broken(problem))
        .collect();
    if broken.is_empty() {
        return Ok(Vec::new());
    }
    let (cached, _) = manifests::read_all(dir).await?;
    let valid = valid.iter().filter(|object| !is_placeholder(object));
    let valid: BTreeSet<_> = valid.map(Object::key).collect();
    let missing = cached
        .into_iter()
        .filter(|object| !valid.contains(&object.key()));
    Ok(missing
        .map(|object| {
            let error = error_for(&object.key(), &broken);
            (object, error)
        })
        .collect())
}

/// The errors of the object, or else those of its file, or else those that belong to no known object.
fn error_for(key: &ObjectKey, broken: &[&cluster::Diagnostic]) -> String {
    let own_file = manifests::object_path(Path::new(""), key);
    let join = |problems: Vec<&&cluster::Diagnostic>| -> Option<String> {
        let texts: Vec<String> = problems.iter().map(ToString::to_string).collect();
        (!texts.is_empty()).then(|| texts.join("; "))
    };
    let matching = |predicate: &dyn Fn(&cluster::Diagnostic) -> bool| {
        join(broken.iter().filter(|problem| predicate(problem)).collect())
    };
    matching(&|problem| problem.object.as_ref() == Some(key))
        .or_else(|| matching(&|problem| problem.file == own_file))
        .or_else(|| matching(&|problem| problem.object.is_none()))
        .unwrap_or_else(|| "its file can't be read".to_owned())
}

/// Whether a new reader has only a substitute for this security resource, which denies in its scope.
fn is_placeholder(object: &Object) -> bool {
    let mut defects = object.defects().iter();
    defects.any(|defect| defect.loss == kinds::Loss::Spec)
}

fn is_broken(problem: &cluster::Diagnostic) -> bool {
    problem.severity == Severity::Error
}

/// The object as a manifest, with `apiVersion` and `kind`.
pub(crate) fn document(object: &Object) -> Value {
    let kind = object.kind();
    let version = kind.versions().first().copied().unwrap_or("v1");
    let version = match kind.group() {
        "" => version.to_owned(),
        group => format!("{group}/{version}"),
    };
    let mut document: Value = serde_json::from_slice(&object.to_json()).unwrap_or_default();
    document["apiVersion"] = json!(version);
    document["kind"] = json!(kind.name());
    document
}

#[cfg(test)]
mod tests {
    use cluster::Directory;

    use super::*;

    const POLICY: &str = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\n\
                          metadata: {name: nobody, namespace: shop}\nspec: {action: DENY, rules: [{}]}\n";

    #[tokio::test]
    async fn the_last_good_version_is_kept_until_the_file_is_fixed_or_removed() {
        let (manifest_dir, dir) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let key = ObjectKey::namespaced(cluster::Kind::AuthorizationPolicy, "shop", "nobody");
        let file = manifests::object_path(manifest_dir.path(), &key);
        std::fs::write(&file, POLICY).unwrap();
        let mut source = Directory::open(manifest_dir.path()).unwrap();
        let mut cache = LastGoodCache::new(dir.path().to_owned(), WritePolicy::WhileBroken);
        let current_stale = async || {
            let (objects, problems) = manifests::read_all(manifest_dir.path()).await.unwrap();
            stale_objects(dir.path(), &objects, &problems)
                .await
                .unwrap()
        };
        cache.update(&source.next().await).unwrap();
        assert!(current_stale().await.is_empty());

        std::fs::write(&file, POLICY.replace("DENY", "[")).unwrap();
        cache.update(&source.next().await).unwrap();
        let stale = current_stale().await;
        assert_eq!(stale.len(), 1);
        assert_eq!(stale[0].0.key(), key);
        assert!(
            stale[0].1.contains("authorizationpolicy.shop.nobody.yaml"),
            "{}",
            stale[0].1
        );

        std::fs::remove_file(&file).unwrap();
        cache.update(&source.next().await).unwrap();
        assert!(current_stale().await.is_empty());
        assert!(!dir.path().join("objects.json").exists());
    }
}
