// SPDX-License-Identifier: Apache-2.0
//! `apply`, `delete` and `label`: change objects in the manifest directory or on the API server.

use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use cluster::Documents;

use super::runtime;
use crate::handle::LabHandle;
use crate::isolation::namespaces;
use crate::isolation::namespaces::JoinScope;
use crate::kubernetes::Admin;
use crate::manifests::{self, Input, Key, Labels, api_server};
use crate::output::printable;
use crate::state::StateDir;
use crate::topology::{Cluster, Location};

#[derive(Debug, Args)]
pub(super) struct ScopeArgs {
    /// Namespace for objects that specify none, instead of `default`
    #[arg(short, long)]
    namespace: Option<String>,
    /// Target cluster, if the lab has two
    #[arg(long, default_value = "1", value_name = "N")]
    cluster: Cluster,
}

#[derive(Debug, Args)]
pub(super) struct FileArgs {
    /// A file, a directory (read recursively), or `-` for standard input; may be repeated
    #[arg(short, long, value_name = "PATH")]
    filename: Vec<PathBuf>,
    /// Accepted for kubectl compatibility; subdirectories are always read
    #[arg(short = 'R', long = "recursive")]
    _recursive: bool,
}

#[derive(Debug, Args)]
pub(super) struct ApplyArgs {
    /// The same as --filename
    #[arg(required_unless_present = "filename")]
    paths: Vec<PathBuf>,
    #[command(flatten)]
    files: FileArgs,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, Args)]
pub(super) struct DeleteArgs {
    /// KIND, or KIND/NAME
    #[arg(required_unless_present = "filename", conflicts_with = "filename")]
    kind: Option<String>,
    /// NAME or NAMESPACE/NAME
    names: Vec<String>,
    #[command(flatten)]
    files: FileArgs,
    /// Succeed for objects that do not exist
    #[arg(long)]
    ignore_not_found: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

#[derive(Debug, Args)]
pub(super) struct LabelArgs {
    /// KIND, or KIND/NAME
    kind: String,
    /// NAME or NAMESPACE/NAME; there may be several
    name: String,
    /// NAME=VALUE to set a label, NAME- to remove it
    labels: Vec<String>,
    /// Accepted for kubectl compatibility; existing values are always replaced
    #[arg(long = "overwrite")]
    _overwrite: bool,
    #[command(flatten)]
    scope: ScopeArgs,
}

impl ApplyArgs {
    pub(super) fn run(self, lab: &LabHandle) -> Result<ExitCode> {
        let documents = Documents::read(self.files.filename.iter().chain(&self.paths));
        let input = Input::check(documents, self.scope.namespace.as_deref())?;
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
        let applied = self.scope.with_store(lab, async |store| match store {
            Store::Directory(dir) => {
                print(&manifests::missing_namespaces(&dir, &input));
                manifests::apply_input(&dir, &input)
            }
            Store::Server(admin) => api_server::apply(&admin, &input).await,
        })?;
        for applied in applied {
            println!("{applied}");
        }
        Ok(ExitCode::SUCCESS)
    }
}

impl DeleteArgs {
    pub(super) fn run(self, lab: &LabHandle) -> Result<ExitCode> {
        let namespace = self.scope.namespace.as_deref();
        let mut keys = match &self.kind {
            Some(kind) => parse_keys(kind, &self.names, namespace)?,
            None => manifests::keys(&Documents::read(&self.files.filename), namespace)?,
        };
        // Deleting a Namespace deletes its contents, which would then be missing.
        keys.sort_by_key(|key| key.namespace.is_none());
        self.scope.with_store(lab, async |store| {
            // Lock once for all keys: the controllers empty a Namespace as soon as it is deleted.
            let _lock = match &store {
                Store::Directory(dir) => Some(manifests::assigned::lock(dir)?),
                Store::Server(_) => None,
            };
            let mut missing = Vec::new();
            for key in &keys {
                let existed = match &store {
                    Store::Directory(dir) => {
                        let exists = manifests::object_path(dir, key).exists();
                        if exists {
                            manifests::delete(dir, key)?;
                        }
                        exists
                    }
                    // `apply` has skipped it too.
                    Store::Server(_) if self.kind.is_none() && key.kind.is_unsupported() => {
                        continue;
                    }
                    Store::Server(admin) => api_server::delete(admin, key).await?,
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

impl LabelArgs {
    pub(super) fn run(self, lab: &LabHandle) -> Result<ExitCode> {
        let args = [vec![self.name], self.labels].concat();
        let first_label = args
            .iter()
            .position(|arg| arg.contains('=') || arg.ends_with('-'));
        let (names, labels) =
            args.split_at(first_label.context("expected NAME=VALUE, or NAME- to remove a label")?);
        let keys = parse_keys(&self.kind, names, self.scope.namespace.as_deref())?;
        let labels = Labels::parse(labels)?;
        self.scope.with_store(lab, async |store| {
            for key in &keys {
                match &store {
                    Store::Directory(dir) => manifests::label(dir, key, &labels)?,
                    Store::Server(admin) => api_server::label(admin, key, &labels).await?,
                }
                println!("{key} labelled");
            }
            Ok(ExitCode::SUCCESS)
        })
    }
}

/// Parses `KIND NAME...` and `KIND/NAME...`.
fn parse_keys(first: &str, rest: &[String], namespace: Option<&str>) -> Result<Vec<Key>> {
    let rest = rest.iter().map(String::as_str);
    if !first.contains('/') {
        ensure!(rest.len() > 0, "expected a name after `{first}`");
        return rest
            .map(|name| Key::parse(first, name, namespace))
            .collect();
    }
    let key = |arg: &str| {
        let (kind, name) = arg
            .split_once('/')
            .with_context(|| format!("`{arg}`: expected KIND/NAME"))?;
        Key::parse(kind, name, namespace)
    };
    [first].into_iter().chain(rest).map(key).collect()
}

/// Where a cluster's objects are stored.
enum Store {
    Directory(PathBuf),
    Server(Admin),
}

impl ScopeArgs {
    fn with_store<T>(
        &self,
        lab: &LabHandle,
        change: impl AsyncFnOnce(Store) -> Result<T>,
    ) -> Result<T> {
        let state = lab.state().for_cluster(self.cluster);
        ensure!(
            state.manifests().is_dir(),
            "this lab has no cluster {}",
            self.cluster.number()
        );
        if !lab.has_api_server()? {
            return runtime()?.block_on(change(Store::Directory(state.manifests())));
        }
        join_control_plane(&state)?;
        runtime()?.block_on(async {
            change(Store::Server(
                Admin::with_field_manager("e2e", &state.kubeconfig()).await?,
            ))
            .await
        })
    }
}

/// Moves this process into the control plane's network namespace, from which the API server is reachable.
pub(super) fn join_control_plane(state: &StateDir) -> Result<()> {
    namespaces::join_lab(state, JoinScope::Mounts)?;
    namespaces::join_network(&state.netns(&Location::ControlPlane(state.cluster())))
}
