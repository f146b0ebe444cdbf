// SPDX-License-Identifier: Apache-2.0
//! Reads the objects of one kind without parsing the files of the others.
//!
//! `ambient` lists dozens of kinds, each through a `kubectl` process of its own.

use std::path::Path;
use std::{fs, io};

use anyhow::{Context as _, Result};
use cluster::{Kind, Object};

/// Returns what [`super::read_all`] has of this kind.
pub(crate) async fn read_kind(directory: &Path, kind: Kind) -> Result<Vec<Object>> {
    let selection = tempfile::tempdir().context("cannot create a temporary directory")?;
    select(directory, kind, selection.path())
        .with_context(|| format!("cannot read {}", directory.display()))?;

    let (mut objects, _problems) = super::read_all(selection.path()).await?;
    objects.retain(|object| object.kind() == kind);
    Ok(objects)
}

/// Links the manifests that may define the kind, and its status files, into `selection`.
fn select(directory: &Path, kind: Kind, selection: &Path) -> io::Result<()> {
    let directory = fs::canonicalize(directory)?;

    // Only the parser can tell what a file in another encoding defines.
    link_files(&directory, selection, &|file| {
        fs::read_to_string(file).map_or(true, |text| {
            text.contains(kind.name()) || text.contains('\0')
        })
    })?;

    let status = Path::new(".status").join(kind.as_str());
    link_files(&directory.join(&status), &selection.join(status), &|_| true)
}

/// Skips hidden entries. A directory may be absent, because the lab removes one with its object.
fn link_files(from: &Path, to: &Path, is_wanted: &dyn Fn(&Path) -> bool) -> io::Result<()> {
    let entries = match fs::read_dir(from) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    fs::create_dir_all(to)?;

    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        if name.as_encoded_bytes().starts_with(b".") {
            continue;
        }

        let path = entry.path();
        if entry.file_type()?.is_dir() {
            link_files(&path, &to.join(name), is_wanted)?;
        } else if path.is_file() && is_wanted(&path) {
            // A listing can show a file twice if it is replaced meanwhile.
            match std::os::unix::fs::symlink(path, to.join(name)) {
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                result => result?,
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::manifests::{BUILT_IN, read_all};

    fn document(object: &Object) -> serde_json::Value {
        serde_json::from_slice(&object.to_json()).unwrap()
    }

    #[tokio::test]
    async fn each_kind_reads_as_in_the_whole_directory() -> Result<()> {
        let root = tempfile::tempdir()?;
        let root = root.path();
        fs::create_dir(root.join("nested"))?;
        for (index, (_, text)) in BUILT_IN.iter().enumerate() {
            fs::write(root.join(format!("nested/{index}.yaml")), text)?;
        }

        let pod = read_kind(root, Kind::Pod).await?.remove(0);
        let key = pod.key();
        let status = root
            .join(".status/Pod")
            .join(key.namespace.unwrap())
            .join(key.name);
        let patch = serde_json::json!({"uid": pod.uid(), "status": {"podIP": "10.1.2.3"}});
        fs::create_dir_all(&status)?;
        fs::write(status.join("kubelet.json"), patch.to_string())?;

        let (all, _) = read_all(root).await?;
        assert!(
            all.iter()
                .any(|object| document(object)["status"]["podIP"] == "10.1.2.3")
        );
        for kind in Kind::listed() {
            let expected = all.iter().filter(|object| object.kind() == kind);
            let actual = read_kind(root, kind).await?;
            assert_eq!(
                Vec::from_iter(actual.iter().map(document)),
                Vec::from_iter(expected.map(document)),
            );
        }
        Ok(())
    }
}
