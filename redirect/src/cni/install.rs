// SPDX-License-Identifier: Apache-2.0
//! CNI plugin installer. Copies the binary to the node, appends the plugin to the runtime's conflist, and keeps both in
//! place.
//!
//! [`conflist`] computes the changes; this module reads, watches and writes the directories. It is level-triggered and
//! leaves correct files untouched. Files are replaced atomically by a rename.

mod conflict_backoff;
pub(crate) mod conflist;

use std::io;
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use cni_plugin::files::{FileError, install_binary, read_config_dir, remove_file, write_config};
use inotify::{Inotify, WatchMask};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use ops::health::ReadyHandle;
use ops::shutdown::DrainSignal;
use tracing::{info, warn};

use conflict_backoff::ConflictBackoff;
use conflist::{DesiredConfig, FileChange, InstallMode, NotInstalled};

/// Timeout of one inotify poll. Bounds how long the blocking thread outlives the installer.
const POLL_TIMEOUT_MS: u8 = 200;
/// The agent's value of [`Settings::check_interval`].
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Lets writers that rename several files finish.
const DEBOUNCE_DELAY: Duration = Duration::from_millis(20);

/// Installer settings. Paths are as mounted in the agent's container.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Settings {
    /// The runtime's network configurations, `/etc/cni/net.d` of the node.
    pub net_dir: PathBuf,
    /// The runtime's plugins, `/opt/cni/bin` of the node.
    pub bin_dir: PathBuf,
    /// The plugin binary in the agent's image.
    pub plugin: PathBuf,
    pub desired: DesiredConfig,
    /// How often the directories are checked when inotify reports nothing.
    pub check_interval: Duration,
}

/// Why the plugin is not installed, or may not be.
#[derive(Debug, thiserror::Error)]
pub(crate) enum InstallError {
    #[error(transparent)]
    File(#[from] FileError),
    #[error("{}: Istio's agent has not installed its plugin in the first configuration", .0.display())]
    NotSuperseded(PathBuf),
    #[error(transparent)]
    NotInstalled(#[from] NotInstalled),
}

/// The result of a successful reconcile.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct InstallStatus {
    /// The configuration file through which the runtime calls the plugin.
    pub file: String,
    pub repaired: bool,
}

impl Settings {
    /// Installs or repairs the plugin. The binary comes first: a configuration that references a missing binary blocks
    /// all pods.
    ///
    /// # Errors
    /// An I/O error on a directory or file, or [`NotInstalled`].
    pub(crate) fn reconcile(&self) -> Result<InstallStatus, InstallError> {
        let binary_changed = install_binary(&self.plugin, &self.bin_dir.join(conflist::PLUGIN))?;
        let plan = conflist::plan(&read_config_dir(&self.net_dir)?, &self.desired);
        let repaired = binary_changed || !plan.changes.is_empty();
        for change in &plan.changes {
            apply_change(&self.net_dir, change)?;
        }
        let file = plan.file?;
        Ok(InstallStatus { file, repaired })
    }

    /// Removes the plugin from all configurations, and returns whether it was in any. The binary stays: a runtime that
    /// caches a pod's conflist calls the plugin again on DEL, and could never delete the pod without it.
    ///
    /// # Errors
    /// An I/O error on a directory or file.
    pub(crate) fn remove(&self) -> Result<bool, InstallError> {
        remove(&self.net_dir, &self.desired.owned_file)
    }

    /// Moves the plugin from the owned file into the primary plugin's file. Istio's agent would mistake the owned file
    /// for the primary configuration.
    ///
    /// # Errors
    /// As [`Self::reconcile`].
    pub(crate) fn hand_over(mut self) -> Result<InstallStatus, InstallError> {
        if self.desired.mode == InstallMode::Owned {
            self.desired.mode = InstallMode::Chained;
        }
        self.reconcile()
    }
}

/// See [`Settings::remove`].
pub(crate) fn remove(net_dir: &Path, owned_file: &str) -> Result<bool, InstallError> {
    let changes = conflist::plan_removal(&read_config_dir(net_dir)?, owned_file);
    for change in &changes {
        apply_change(net_dir, change)?;
    }
    Ok(!changes.is_empty())
}

/// Removes our entries from the configurations once the entry of Istio's agent is active.
///
/// # Errors
/// Istio's entry is not active, or an I/O error on a directory or file.
pub(crate) fn remove_superseded(net_dir: &Path) -> Result<(), InstallError> {
    let changes = conflist::plan_cleanup(&read_config_dir(net_dir)?)
        .ok_or_else(|| InstallError::NotSuperseded(net_dir.to_owned()))?;
    changes
        .iter()
        .try_for_each(|change| apply_change(net_dir, change))
}

fn apply_change(net_dir: &Path, change: &FileChange) -> Result<(), InstallError> {
    Ok(match change {
        FileChange::Write { name, list } => write_config(&net_dir.join(name), list),
        FileChange::Remove { name } => remove_file(&net_dir.join(name)),
    }?)
}

/// Keeps the plugin installed until shutdown is requested, and reports the status through `ready`.
pub(crate) async fn run(settings: Settings, ready: ReadyHandle, drain: DrainSignal) {
    let mut backoff = ConflictBackoff::default();
    let mut last: Option<String> = None;
    loop {
        // Create the watch before reconciling, so that no change is missed. The reconcile reports a missing directory.
        let watch = watcher(&settings).ok();
        let task_settings = settings.clone();
        let result = tokio::task::spawn_blocking(move || task_settings.reconcile())
            .await
            .expect("broken invariant: a reconcile neither panics nor is cancelled");
        let status = match &result {
            Ok(InstallStatus { file, .. }) => {
                ready.ready();
                format!("installed in {file}")
            }
            Err(error) => {
                ready.not_ready();
                error.to_string()
            }
        };
        if last.as_ref() != Some(&status) {
            match &result {
                Ok(_) => info!(plugin = conflist::PLUGIN, "{status}"),
                Err(error) => warn!(%error, "the CNI plugin is not installed"),
            }
        }
        let first = last.replace(status).is_none();
        let repaired = matches!(result, Ok(InstallStatus { repaired: true, .. })) && !first;
        if repaired {
            metrics::counter!("redirect_cni_repaired_total").increment(1);
            info!("CNI plugin installation repaired");
        }
        if let Some(delay) = backoff.record(repaired, Instant::now()) {
            warn!(
                ?delay,
                "another process keeps changing the CNI configuration; if that is Cilium, set `cni.exclusive=false`"
            );
            tokio::select! {
                () = tokio::time::sleep(delay) => {}
                () = drain.requested() => return,
            }
        }
        tokio::select! {
            () = changed(watch) => {}
            () = tokio::time::sleep(settings.check_interval) => {}
            () = drain.requested() => return,
        }
        tokio::time::sleep(DEBOUNCE_DELAY).await;
    }
}

fn watcher(settings: &Settings) -> io::Result<Inotify> {
    let inotify = Inotify::init()?;
    let mask = WatchMask::CLOSE_WRITE
        | WatchMask::MOVED_TO
        | WatchMask::MOVED_FROM
        | WatchMask::DELETE
        | WatchMask::ATTRIB
        | WatchMask::DELETE_SELF
        | WatchMask::MOVE_SELF
        | WatchMask::ONLYDIR;
    for dir in [&settings.net_dir, &settings.bin_dir] {
        inotify.watches().add(dir, mask)?;
    }
    Ok(inotify)
}

/// Waits for a change in a watched directory. Never returns if there is no watch.
async fn changed(watch: Option<Inotify>) {
    let Some(inotify) = watch.map(Arc::new) else {
        return std::future::pending().await;
    };
    loop {
        let polled = Arc::clone(&inotify);
        let has_event = move || {
            let mut ready = [PollFd::new(polled.as_fd(), PollFlags::POLLIN)];
            poll(&mut ready, PollTimeout::from(POLL_TIMEOUT_MS)) != Ok(0)
        };
        if tokio::task::spawn_blocking(has_event).await.unwrap_or(true) {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
