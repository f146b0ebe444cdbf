// SPDX-License-Identifier: Apache-2.0
//! A pool of API servers for tests. Starting one takes about five CPU seconds; emptying one takes milliseconds.
//!
//! A server has one user at a time. Before the next one gets it, everything created since its start is deleted.

use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use http::Method;
use parking_lot::Mutex;
use tempfile::TempDir;

use super::admin::Admin;
use super::server::Server;
use crate::handle::HANG_TIMEOUT;

static IDLE: Mutex<Vec<(Pooled, Watchdog)>> = Mutex::new(Vec::new());

/// A server with the state that it is reset to.
pub(super) struct Pooled {
    pub(super) server: Server,
    pub(super) origin: Origin,
}

/// What is known of a server from before its first user.
pub(super) struct Origin {
    /// Holds the server's keys, logs and store.
    folder: TempDir,
    version: u64,
    contents: Contents,
}

impl Origin {
    /// Records the state of a server that has just become ready.
    pub(super) async fn record(folder: TempDir, admin: &Admin) -> Result<Self> {
        // The server may create its own Service after it is ready. That must not be deleted, or reappear during a test.
        let service = "/api/v1/namespaces/default/services/kubernetes";
        let deadline = Instant::now() + HANG_TIMEOUT;
        while let Err(error) = admin.call(Method::GET, service, None).await {
            ensure!(Instant::now() < deadline, "GET {service}: {error}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
        let list = admin.call(Method::GET, "/api/v1/namespaces", None).await?;
        let version = list["metadata"]["resourceVersion"].as_str();
        Ok(Self {
            folder,
            version: version.context("no resource version")?.parse()?,
            contents: Contents::read(admin).await?,
        })
    }

    /// Deletes what earlier users have left, and waits until the server's caches agree.
    pub(super) async fn restore(&self, server: &Server, admin: &Admin) -> Result<()> {
        let deadline = Instant::now() + HANG_TIMEOUT;
        loop {
            // Repeated, because the server may write an object back before it sees that its owner is gone.
            server.delete_created_after(self.version).await?;
            let now = Contents::read(admin).await?;
            if now == self.contents {
                return Ok(());
            }
            ensure!(
                Instant::now() < deadline,
                "the API server has {now:?}, not {:?}",
                self.contents
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// What the API server's caches hold, by count.
#[derive(Debug, PartialEq, Eq)]
struct Contents {
    api_groups: usize,
    namespaces: usize,
}

impl Contents {
    async fn read(admin: &Admin) -> Result<Self> {
        let count = async |path: &str, field: &str| {
            let list = admin.call(Method::GET, path, None).await?;
            anyhow::Ok(list[field].as_array().map_or(0, Vec::len))
        };
        Ok(Self {
            api_groups: count("/apis", "groups").await?,
            namespaces: count("/api/v1/namespaces?resourceVersion=0", "items").await?,
        })
    }
}

/// An idle server that still runs, if there is one.
pub(super) fn take() -> Option<Pooled> {
    loop {
        let (mut pooled, _watchdog) = IDLE.lock().pop()?;
        if pooled.server.alive().is_ok() {
            return Some(pooled);
        }
    }
}

/// Keeps a server for the next user. One that was killed, or that can't be watched, is dropped.
pub(super) fn give_back(mut pooled: Pooled) {
    pooled.server.stop_controllers();
    if pooled.server.alive().is_ok()
        && let Ok(watchdog) = Watchdog::start(&pooled)
    {
        IDLE.lock().push((pooled, watchdog));
    }
}

/// Ends an idle server when this process ends, since statics are never dropped. Dropping it cancels that.
struct Watchdog(Child);

impl Watchdog {
    fn start(pooled: &Pooled) -> std::io::Result<Self> {
        // `read` returns when this process's end of the pipe closes.
        Command::new("sh")
            .args([
                "-c",
                r#"read -r _; kill -KILL "$1" "$2"; rm -rf "$3""#,
                "watchdog",
            ])
            .args(pooled.server.pids().map(|pid| pid.to_string()))
            .arg(pooled.origin.folder.path())
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .map(Self)
    }
}

impl Drop for Watchdog {
    fn drop(&mut self) {
        let _already_gone = self.0.kill();
        let _reaped = self.0.wait();
    }
}
