// SPDX-License-Identifier: Apache-2.0
//! A machine's last configuration on disk, with which it serves if it starts without the control plane.
//!
//! ```text
//!  control plane ─► xDS client ─► handlers
//!                     ▲     └───► mirror ─► one file, beside the certificate
//!                     └──────── at start ◄──┘
//! ```
//! The age of a configuration counts from when the control plane last confirmed it, not from its last change. Only a
//! start checks it: a running process keeps what it has.

mod file;
#[cfg(test)]
mod format_v3;
#[cfg(test)]
mod format_v4;

use std::fs::{self, DirBuilder, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use identity::RootSource;
use metrics::Counter;
use ops::metrics::Metrics;
use parking_lot::Mutex;
use proxy_core::bootstrap::XdsClient;
use serde::Serialize;
use tokio::sync::watch;
use tracing::{debug, error, info, warn};
use xds::{Freshness, Mirror, MirrorStatus};

use self::file::{Contents, Origin, Unusable};
use crate::config::Config;

const FILE_NAME: &str = "mesh-config.bin";
/// A larger file is not read.
const MAX_FILE_BYTES: u64 = 1 << 30;
/// How long a start waits for the control plane before it serves with the stored configuration.
const CONTROL_PLANE_WAIT: Duration = Duration::from_secs(3);
const MIN_WRITE_INTERVAL: Duration = Duration::from_secs(5);
/// The average rate that writes of a large file stay below.
const MAX_BYTES_PER_SECOND: u64 = 256 << 10;
/// How often an unchanged configuration is written, for its age, and an outdated one is logged.
const MAX_REFRESH_INTERVAL: Duration = Duration::from_secs(600);
/// How long an exit waits for the last write.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);

const AGE: &str = "culvert_config_age_seconds";
const RESTORED: &str = "culvert_config_restored";
const FAILURES: &str = "culvert_stored_config_failures_total";

/// The file, and the mirror that it follows.
pub(crate) struct StoredConfig {
    path: PathBuf,
    max_age: Duration,
    /// Without the roots, which are read each time.
    origin: Origin,
    roots: RootSource,
    mirror: Mirror,
    /// What the file holds. Locked during a write.
    written: Mutex<MirrorStatus>,
    /// Why the file was not used or written, until the next write succeeds.
    error: Mutex<Option<String>>,
    read_failures: Counter,
    write_failures: Counter,
}

/// The key `storedConfig` of the config dump.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct StoredConfigView {
    path: String,
    /// Of the configuration in use.
    state: &'static str,
    age_seconds: Option<u64>,
    max_age_seconds: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

#[derive(Debug, thiserror::Error)]
enum RestoreError {
    #[error("it cannot be read: {0}")]
    Read(#[from] io::Error),
    #[error(transparent)]
    Unusable(#[from] Unusable),
    #[error("{}: {}", .0.name, .0.reason)]
    Rejected(xds::Rejection),
}

impl StoredConfig {
    /// `None` unless this is a machine that stores its configuration.
    pub(crate) fn new(config: &Config, metrics: &Metrics) -> Option<Arc<Self>> {
        let workload = config.dedicated.as_ref()?;
        let directory = workload.output.as_ref()?;
        let max_age = workload.stored_config_max_age?;
        let control_plane = config.xds.as_ref()?;

        let mirror = Mirror::default();
        register_metrics(metrics, mirror.clone());
        let (namespace, name) = (&workload.namespace, &workload.name);
        Some(Arc::new(Self {
            path: directory.0.join(FILE_NAME),
            max_age,
            origin: Origin {
                workload: format!("{namespace}/{name}/{}", workload.service_account),
                cluster: control_plane.cluster_id.to_string(),
                network: config.node.network.to_string(),
                roots: Vec::new(),
            },
            roots: control_plane.root.clone(),
            mirror,
            written: Mutex::default(),
            error: Mutex::default(),
            read_failures: metrics.counter(FAILURES, &[("operation", "read")]),
            write_failures: metrics.counter(FAILURES, &[("operation", "write")]),
        }))
    }

    /// Restores the file into a client that has not started, and keeps it current from then on.
    pub(crate) fn attach(self: &Arc<Self>, client: &mut XdsClient) {
        client.mirror_to(self.mirror.clone());

        let path = self.path.display();
        match self.restore(client) {
            Ok(()) => *self.written.lock() = self.mirror.status(),
            Err(RestoreError::Read(error)) if error.kind() == io::ErrorKind::NotFound => {
                info!(%path, "no configuration is stored, waiting for the control plane");
            }
            Err(error) => {
                warn!(%path, %error, "not using the stored configuration, waiting for the control plane");
                self.read_failures.increment(1);
                *self.error.lock() = Some(error.to_string());
            }
        }

        ops::task::spawn("stored configuration", Arc::clone(self).keep_current());
    }

    fn restore(&self, client: &mut XdsClient) -> Result<(), RestoreError> {
        if fs::metadata(&self.path)?.len() > MAX_FILE_BYTES {
            return Err(io::Error::from(io::ErrorKind::FileTooLarge).into());
        }
        let contents = Contents::from_file(fs::read(&self.path)?.into())?;
        contents.check(&self.origin()?, SystemTime::now(), self.max_age)?;

        let confirmed = contents.confirmed();
        client
            .restore(contents.responses, confirmed)
            .map_err(RestoreError::Rejected)
    }

    /// Waits for the initial sync. With a restored configuration, it waits only so long that a control plane that is
    /// up can correct it first.
    pub(crate) async fn wait_until_usable(&self, mut synced: watch::Receiver<bool>) {
        let mut is_synced = async || synced.wait_for(|synced| *synced).await.is_ok();
        if tokio::time::timeout(CONTROL_PLANE_WAIT, is_synced())
            .await
            .is_ok()
        {
            return;
        }
        match self.mirror.status().freshness {
            Freshness::Empty => _ = is_synced().await,
            freshness @ Freshness::Restored(_) => {
                let age_seconds = age_seconds(freshness);
                warn!(path = %self.path.display(), age_seconds, "no control plane, serving with the stored configuration");
            }
            Freshness::Current | Freshness::Disconnected(_) => {}
        }
    }

    /// Writes what the rate limit has held back.
    pub(crate) async fn flush(self: &Arc<Self>) {
        if tokio::time::timeout(FLUSH_TIMEOUT, self.save())
            .await
            .is_err()
        {
            warn!(path = %self.path.display(), "timed out while storing the configuration");
        }
    }

    pub(crate) fn view(&self) -> StoredConfigView {
        let freshness = self.mirror.status().freshness;
        StoredConfigView {
            path: self.path.display().to_string(),
            state: match freshness {
                Freshness::Empty => "Waiting",
                Freshness::Restored(_) => "Restored",
                Freshness::Current => "Current",
                Freshness::Disconnected(_) => "Disconnected",
            },
            age_seconds: age_seconds(freshness),
            max_age_seconds: self.max_age.as_secs(),
            error: self.error.lock().clone(),
        }
    }

    async fn keep_current(self: Arc<Self>) {
        let refresh_interval = MAX_REFRESH_INTERVAL
            .min(self.max_age / 4)
            .max(MIN_WRITE_INTERVAL);
        let mut changes = self.mirror.subscribe();
        let mut previous = changes.borrow().freshness;
        loop {
            let freshness = changes.borrow_and_update().freshness;
            if freshness == Freshness::Current
                && !matches!(previous, Freshness::Empty | Freshness::Current)
            {
                info!("the configuration is current again");
            }
            previous = freshness;

            let result = self.save().await;
            let bytes = result.as_ref().map_or(0, |bytes| *bytes);
            if bytes > 0 || result.is_err() {
                tokio::time::sleep(pause_after_write(bytes)).await;
            }
            if result.is_err() {
                continue;
            }

            let is_unchanged = tokio::time::timeout(refresh_interval, changes.changed())
                .await
                .is_err();
            if is_unchanged && let Some(age_seconds @ 1..) = age_seconds(freshness) {
                warn!(
                    age_seconds,
                    "no control plane, the configuration may be outdated"
                );
            }
        }
    }

    /// Writes the file, unless nothing in it would change. Returns the number of bytes, and reports a failure.
    async fn save(self: &Arc<Self>) -> io::Result<u64> {
        let this = Arc::clone(self);
        let saved = tokio::task::spawn_blocking(move || this.save_blocking()).await;
        let saved = saved.unwrap_or_else(|error| Err(error.into()));

        let path = self.path.display();
        match &saved {
            Ok(0) => {}
            Ok(bytes) => {
                debug!(%path, bytes, "configuration stored");
                *self.error.lock() = None;
            }
            Err(error) => {
                self.write_failures.increment(1);
                let text = Some(format!("it cannot be written: {error}"));
                if std::mem::replace(&mut *self.error.lock(), text.clone()) != text {
                    error!(%path, %error, "failed to store the configuration; a restart may need the control plane");
                }
            }
        }
        saved
    }

    fn save_blocking(&self) -> io::Result<u64> {
        let mut written = self.written.lock();
        let (responses, status) = self.mirror.snapshot();
        let confirmed = match status.freshness {
            Freshness::Current => SystemTime::now(),
            Freshness::Disconnected(since) if status != *written => since,
            _ => return Ok(0),
        };

        let result = self.origin().and_then(|origin| {
            let file = Contents::new(origin, confirmed, responses).to_file();
            replace(&self.path, &file).map(|()| file.len() as u64)
        });
        match result {
            Ok(_) => *written = status,
            // The file may allow what a newer policy denies. If it cannot be removed, its maximum age is the limit.
            Err(_) if status.revision != written.revision => _ = fs::remove_file(&self.path),
            Err(_) => {}
        }
        result
    }

    fn origin(&self) -> io::Result<Origin> {
        let roots = match &self.roots {
            RootSource::File(path) => {
                let named = |error| io::Error::other(format!("{}: {error}", path.display()));
                file::root_hashes(&fs::read_to_string(path).map_err(named)?)
            }
            RootSource::Inline(bundle) => file::root_hashes(bundle),
            RootSource::System => Vec::new(),
        };
        Ok(Origin {
            roots,
            ..self.origin.clone()
        })
    }
}

/// The time since the control plane last confirmed the configuration; `None` if there is none.
fn age_seconds(freshness: Freshness) -> Option<u64> {
    match freshness {
        Freshness::Empty => None,
        Freshness::Current => Some(0),
        Freshness::Restored(since) | Freshness::Disconnected(since) => {
            Some(since.elapsed().unwrap_or_default().as_secs())
        }
    }
}

fn pause_after_write(bytes: u64) -> Duration {
    MIN_WRITE_INTERVAL.max(Duration::from_secs(bytes.div_ceil(MAX_BYTES_PER_SECOND)))
}

/// Replaces a private file atomically, also across a loss of power.
fn replace(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let directory = path.parent().ok_or(io::ErrorKind::InvalidInput)?;
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(directory)?;

    let partial = directory.join(format!(".{FILE_NAME}.new"));
    // A leftover could have another mode. If it cannot be removed, the next step reports that.
    let _ = fs::remove_file(&partial);
    let mut file = File::options()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(&partial)?;
    let written = file.write_all(bytes).and_then(|()| file.sync_all());
    if let Err(error) = written.and_then(|()| fs::rename(&partial, path)) {
        // The certificate needs the space.
        let _ = fs::remove_file(&partial);
        return Err(error);
    }
    File::open(directory)?.sync_all()
}

fn register_metrics(metrics: &Metrics, mirror: Mirror) {
    metrics.describe(
        AGE,
        "Time since the control plane last confirmed this machine's configuration (unstable)",
    );
    metrics.describe(
        RESTORED,
        "1 while this machine's configuration is the one that it read from disk (unstable)",
    );
    metrics.describe(
        FAILURES,
        "Times that the stored configuration was refused or could not be written (unstable)",
    );

    let age = metrics.gauge(AGE, &[]);
    let restored = metrics.gauge(RESTORED, &[]);
    metrics.before_scrape(move || {
        let freshness = mirror.status().freshness;
        age.set(age_seconds(freshness).unwrap_or_default() as f64);
        restored.set(u8::from(matches!(freshness, Freshness::Restored(_))));
    });
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn a_larger_file_is_written_less_often() {
        let seconds = [0, 1 << 20, 32 << 20].map(|bytes| pause_after_write(bytes).as_secs());
        assert_eq!(seconds, [5, 5, 128]);
    }

    #[test]
    fn the_file_is_private_despite_a_public_leftover() {
        let directory = tempfile::tempdir().unwrap();
        let leftover = directory.path().join(format!(".{FILE_NAME}.new"));
        fs::write(&leftover, "partial").unwrap();
        fs::set_permissions(&leftover, fs::Permissions::from_mode(0o644)).unwrap();
        let path = directory.path().join(FILE_NAME);

        replace(&path, b"whole").unwrap();

        assert_eq!(fs::read(&path).unwrap(), b"whole");
        assert_eq!(
            fs::metadata(&path).unwrap().permissions().mode() & 0o777,
            0o600
        );
    }
}
