// SPDX-License-Identifier: Apache-2.0
//! `apply`, `delete` and `label`: changes of the cluster, in the folder of its manifests or at its API server.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use cluster::Documents;

use super::runtime;
use crate::handle::Access;
use crate::kubernetes::Admin;
use crate::manifests::{self, Input, Key, Labels, served};
use crate::namespaces::{self, Joining};
use crate::state::StateDir;
use crate::table::printable;
use crate::topology::{Cluster, Place};

#[derive(Debug, Args)]
pub(super) struct Scope {
    /// The namespace of objects that name none, instead of `default`
    #[arg(short, long)]
    namespace: Option<String>,
    /// Which cluster's, where there are two
    #[arg(long, default_value = "1", value_name = "N")]
    cluster: Cluster,
}

#[derive(Debug, Args)]
pub(super) struct Files {
    /// A file, a folder with its subfolders, or `-` for standard input; may be repeated
    #[arg(short, long, value_name = "PATH")]
    filename: Vec<PathBuf>,
    /// Accepted as by kubectl; subfolders are always read
    #[arg(short = 'R', long = "recursive")]
    _recursive: bool,
}

#[derive(Debug, Args)]
pub(super) struct Apply {
    /// The same as --filename
    #[arg(required_unless_present = "filename")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    files: Files,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, Args)]
pub(super) struct Delete {
    /// KIND, or KIND/NAME
    #[arg(required_unless_present = "filename", conflicts_with = "filename")]
    kind: Option<String>,
    /// NAME or NAMESPACE/NAME
    names: Vec<String>,
    #[command(flatten)]
    files: Files,
    /// Succeed for objects that do not exist
    #[arg(long)]
    ignore_not_found: bool,
    #[command(flatten)]
    scope: Scope,
}

#[derive(Debug, Args)]
pub(super) struct Label {
    /// KIND, or KIND/NAME
    kind: String,
    /// NAME or NAMESPACE/NAME; there may be several
    name: String,
    /// NAME=VALUE to set a label, NAME- to remove it
    labels: Vec<String>,
    /// Accepted as by kubectl; a label's old value is always replaced
    #[arg(long = "overwrite")]
    _overwrite: bool,
    #[command(flatten)]
    scope: Scope,
}

impl Apply {
    pub(super) fn run(self, access: &Access) -> Result<ExitCode> {
        let read = Documents::read(self.files.filename.iter().chain(&self.paths));
        let input = Input::check(read, self.scope.namespace.as_deref())?;
        ensure!(
            !input.objects.is_empty() || !input.notes.is_empty(),
            "there is no object to apply"
        );
        let print = |notes: &[String]| {
            for note in notes {
                eprintln!("note: {}", printable(note));
            }
        };
        print(&input.notes);
        let applied = self.scope.with_store(access, async |store| match store {
            Store::Folder(folder) => {
                print(&manifests::missing_namespaces(&folder, &input));
                manifests::apply_input(&folder, &input)
            }
            Store::Server(admin) => served::apply(&admin, &input).await,
        })?;
        for applied in applied {
            println!("{applied}");
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl Delete {
    pub(super) fn run(self, access: &Access) -> Result<ExitCode> {
        let namespace = self.scope.namespace.as_deref();
        let mut keys = match &self.kind {
            Some(kind) => keys(kind, &self.names, namespace)?,
            None => manifests::keys(&Documents::read(&self.files.filename), namespace)?,
        };
        // Deleting a Namespace deletes its contents, which would then be missing.
        keys.sort_by_key(|key| key.namespace.is_none());
        self.scope.with_store(access, async |store| {
            // For all keys at once: the controllers empty a Namespace as soon as it is deleted.
            let _lock = match &store {
                Store::Folder(folder) => Some(manifests::assigned::lock(folder)?),
                Store::Server(_) => None,
            };
            let mut missing = Vec::new();
            for key in &keys {
                let existed = match &store {
                    Store::Folder(folder) => {
                        let exists = manifests::file_of(folder, key).exists();
                        if exists {
                            manifests::delete(folder, key)?;
                        }
                        exists
                    }
                    // `apply` has skipped it too.
                    Store::Server(_) if self.kind.is_none() && key.kind.is_unsupported() => {
                        continue;
                    }
                    Store::Server(admin) => served::delete(admin, key).await?,
                };
                if existed {
                    println!("{key} deleted");
                } else if !self.ignore_not_found {
                    missing.push(format!("there is no {key} in this lab"));
                }
            }
            ensure!(missing.is_empty(), "{}", missing.join("\n  "));
            Ok(ExitCode::SUCCESS)
        })
    }
}

impl Label {
    pub(super) fn run(self, access: &Access) -> Result<ExitCode> {
        let words = [vec![self.name], self.labels].concat();
        let first_label = words
            .iter()
            .position(|word| word.contains('=') || word.ends_with('-'));
        let (names, labels) =
            words.split_at(first_label.context("expected NAME=VALUE, or NAME- to remove a label")?);
        let keys = keys(&self.kind, names, self.scope.namespace.as_deref())?;
        let labels = Labels::read(labels)?;
        self.scope.with_store(access, async |store| {
            for key in &keys {
                match &store {
                    Store::Folder(folder) => manifests::label(folder, key, &labels)?,
                    Store::Server(admin) => served::label(admin, key, &labels).await?,
                }
                println!("{key} labelled");
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// Reads `KIND NAME...` and `KIND/NAME...`.
fn keys(first: &str, rest: &[String], namespace: Option<&str>) -> Result<Vec<Key>> {
    let rest = rest.iter().map(String::as_str);
    if !first.contains('/') {
        ensure!(rest.len() > 0, "expected a name after `{first}`");
        return rest
            .map(|name| Key::parse(first, name, namespace))
            .collect();
    }
    let key = |word: &str| {
        let (kind, name) = word
            .split_once('/')
            .with_context(|| format!("`{word}`: expected KIND/NAME"))?;
        Key::parse(kind, name, namespace)
    };
    [first].into_iter().chain(rest).map(key).collect()
}

/// Where a cluster's objects are.
enum Store {
    Folder(PathBuf),
    Server(Admin),
}

impl Scope {
    fn with_store<T>(
        &self,
        access: &Access,
        change: impl AsyncFnOnce(Store) -> Result<T>,
    ) -> Result<T> {
        let state = access.state().of_cluster(self.cluster);
        ensure!(
            state.manifests().is_dir(),
            "this lab has no cluster {}",
            self.cluster.number()
        );
        if !access.has_api_server()? {
            return runtime()?.block_on(change(Store::Folder(state.manifests())));
        }
        join_control_plane(&state)?;
        runtime()?.block_on(async {
            change(Store::Server(
                Admin::named("e2e", &state.kubeconfig()).await?,
            ))
            .await
        })
    }
}

/// Takes this process into the control plane's network namespace, from which the API server is reachable.
pub(super) fn join_control_plane(state: &StateDir) -> Result<()> {
    namespaces::join_lab(state, Joining::Files)?;
    namespaces::join_network(&state.netns(&Place::ControlPlane(state.cluster())))
}
