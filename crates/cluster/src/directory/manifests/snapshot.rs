// SPDX-License-Identifier: Apache-2.0
//! On-disk snapshots of the last valid objects of each manifest file, for use after a restart.
//!
//! Each manifest file has one snapshot, named by a hash of its path. Each line is a kind, a space and an object as
//! JSON. Secrets are never saved. Format versions 2 to 4 have some kinds in further files, which the next save removes.
//! Two more files hold the precedence of duplicate definitions, and the names of the unreadable manifests.
//! Only the owner can read the files.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::ffi::OsString;
use std::fs::{self, DirBuilder, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use xxhash_rust::xxh64::xxh64;

use crate::overlay::STATUS_DIRECTORY;
use kinds::{Kind, PackedObject};

/// For each object that several files define, those files. The first one wins.
pub(super) type Precedence = BTreeMap<String, Vec<String>>;

/// The paths of the snapshots that exist.
pub(super) type Listing = HashSet<OsString>;

/// The other advisory kinds enforce nothing.
fn is_saved(kind: Kind) -> bool {
    Kind::ALL.contains(&kind)
        || kind.is_linkerd()
        || matches!(
            kind,
            Kind::NetworkPolicy | Kind::UDPRoute | Kind::EnvoyFilter | Kind::CiliumNetworkPolicy
        )
}

#[derive(Debug)]
pub(crate) struct SnapshotStore {
    directory: PathBuf,
    /// The manifest directory. It is part of each hash, so another directory's objects are never restored.
    root: PathBuf,
}

impl SnapshotStore {
    pub(crate) fn new(directory: PathBuf, root: PathBuf) -> Self {
        Self { directory, root }
    }

    /// The objects saved for a manifest file. None if there are none, or if any of them is damaged.
    pub(super) fn load(&self, manifest: &Path) -> Option<Vec<PackedObject>> {
        let read = |path| match fs::read_to_string(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Some(String::new()),
            text => text.ok(),
        };
        let text: Option<String> = self.paths(manifest).map(read).into_iter().collect();
        let text = text.filter(|text| !text.is_empty())?;
        parse(&text)
    }

    /// The objects saved for manifest files other than these.
    pub(super) fn load_deleted<'p>(
        &self,
        manifests: impl Iterator<Item = &'p Path>,
    ) -> Vec<Vec<PackedObject>> {
        let Partition { wanted, others } = self.partition(manifests).unwrap_or_default();
        // Without a single known name, the snapshots may be those of another manifest directory.
        if wanted.is_empty() {
            return Vec::new();
        }
        let snapshots = others.iter().filter(|path| !is_temporary(path));
        snapshots
            .filter_map(|path| parse(&fs::read_to_string(path).ok()?))
            .collect()
    }

    /// Replaces the objects saved for a manifest file. A `listing` saves the system calls for files that do not exist.
    pub(super) fn store<'o>(
        &self,
        manifest: &Path,
        listing: Option<&Listing>,
        objects: impl Iterator<Item = (Kind, &'o PackedObject)>,
    ) -> io::Result<()> {
        let mut text = Vec::new();
        for (kind, object) in objects.filter(|(kind, _)| is_saved(*kind)) {
            write!(text, "{kind} ")?;
            text.extend_from_slice(&object.json());
            text.push(b'\n');
        }

        let may_exist = |path: &Path| listing.is_none_or(|all| all.contains(path.as_os_str()));
        let [path, further @ ..] = self.paths(manifest);
        let written = if may_exist(&path) {
            self.write(&path, &text)
        } else if text.is_empty() {
            Ok(())
        } else {
            self.replace(&path, &text)
        };

        let mut further = further.iter().filter(|path| may_exist(path));
        further.try_for_each(|path| remove(path)).and(written)
    }

    /// The saved precedence. It is empty if there is none, or if it is damaged.
    pub(super) fn load_precedence(&self) -> Precedence {
        let text = fs::read(self.precedence_path()).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(super) fn store_precedence(&self, precedence: &Precedence) -> io::Result<()> {
        let text = match precedence.is_empty() {
            true => Vec::new(),
            false => serde_json::to_vec(precedence)?,
        };
        self.write(&self.precedence_path(), &text)
    }

    pub(super) fn load_unreadable(&self) -> BTreeSet<String> {
        let text = fs::read(self.unreadable_path()).unwrap_or_default();
        serde_json::from_slice(&text).unwrap_or_default()
    }

    pub(super) fn store_unreadable(&self, manifests: &BTreeSet<String>) -> io::Result<()> {
        if manifests.is_empty() {
            return remove(&self.unreadable_path());
        }
        self.write(&self.unreadable_path(), &serde_json::to_vec(manifests)?)
    }

    fn unreadable_path(&self) -> PathBuf {
        self.precedence_path().with_extension("unreadable")
    }

    /// No manifest file has the status directory's name.
    fn precedence_path(&self) -> PathBuf {
        self.path(Path::new(STATUS_DIRECTORY))
    }

    fn write(&self, path: &Path, text: &[u8]) -> io::Result<()> {
        if text.is_empty() {
            return remove(path);
        }
        if fs::read(path).is_ok_and(|existing| existing == text) {
            return Ok(());
        }
        // A stale snapshot must not be restored later: without one, an invalid file fails closed.
        self.replace(path, text).or_else(|error| {
            remove(path)?;
            Err(error)
        })
    }

    /// Removes the snapshots of all manifests but these.
    pub(super) fn retain<'p>(
        &self,
        manifests: impl Iterator<Item = &'p Path>,
    ) -> io::Result<Listing> {
        let Partition { wanted, others } = self.partition(manifests)?;
        others.iter().try_for_each(|path| remove(path))?;
        Ok(wanted)
    }

    fn partition<'p>(&self, manifests: impl Iterator<Item = &'p Path>) -> io::Result<Partition> {
        let entries = match fs::read_dir(&self.directory) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {
                return Ok(Partition::default());
            }
            entries => entries?,
        };
        let mut all = entries
            .map(|entry| Ok(entry?.path().into()))
            .collect::<io::Result<Listing>>()?;

        let wanted = manifests
            .flat_map(|manifest| self.paths(manifest))
            .chain([self.precedence_path(), self.unreadable_path()])
            .filter_map(|path| all.take(path.as_os_str()))
            .collect();
        let others = all.into_iter().map(PathBuf::from).collect();
        Ok(Partition { wanted, others })
    }

    fn replace(&self, path: &Path, text: &[u8]) -> io::Result<()> {
        let temporary = self.directory.join(format!(".{}", std::process::id()));
        let mut options = OpenOptions::new();
        options.write(true).create(true).truncate(true).mode(0o600);
        let opened = options.open(&temporary).or_else(|_| {
            DirBuilder::new()
                .recursive(true)
                .mode(0o700)
                .create(&self.directory)?;
            options.open(&temporary)
        });
        opened?.write_all(text)?;
        fs::rename(&temporary, path)
    }

    /// The file of a manifest's snapshot, and the further ones of format versions 2 to 4.
    fn paths(&self, manifest: &Path) -> [PathBuf; 5] {
        let first = self.path(manifest);
        [
            first.clone(),
            first.with_extension("2"),
            first.with_extension("3"),
            first.with_extension("4"),
            first.with_extension("5"),
        ]
    }

    fn path(&self, manifest: &Path) -> PathBuf {
        let manifest = self.root.join(manifest);
        let bytes = manifest.as_os_str().as_encoded_bytes();
        let name = format!("{:016x}{:016x}", xxh64(bytes, 1), xxh64(bytes, 2));
        self.directory.join(name)
    }
}

/// The files of the snapshot directory.
#[derive(Default)]
struct Partition {
    wanted: Listing,
    others: BTreeSet<PathBuf>,
}

fn parse(text: &str) -> Option<Vec<PackedObject>> {
    let objects = text.lines().map(|line| {
        let (kind, json) = line.split_once(' ')?;
        let kind = Kind::listed().find(|listed| listed.as_str() == kind)?;
        PackedObject::from_json(kind, json.as_bytes())
    });
    objects.collect()
}

fn is_temporary(path: &Path) -> bool {
    path.file_name()
        .is_some_and(|name| name.as_encoded_bytes().starts_with(b"."))
}

fn remove(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn secrets_are_not_saved() {
        let directory = tempfile::tempdir().unwrap();
        let store = SnapshotStore::new(directory.path().to_owned(), PathBuf::new());
        let manifest = Path::new("a.yaml");
        let kinds = [
            Kind::Gateway,
            Kind::IstioGateway,
            Kind::ListenerSet,
            Kind::EnvoyFilter,
            Kind::Secret,
        ];
        let objects = kinds.map(|kind| {
            let object = kinds::read_object(kind, r#"{"metadata": {"name": "a"}}"#);
            PackedObject::new(&object.unwrap())
        });
        store
            .store(manifest, None, kinds.into_iter().zip(&objects))
            .unwrap();
        store.retain([manifest].into_iter()).unwrap();
        assert_eq!(store.load(manifest).unwrap(), objects[..4]);

        store.store(manifest, None, std::iter::empty()).unwrap();
        assert_eq!(store.load(manifest), None);
    }
}
