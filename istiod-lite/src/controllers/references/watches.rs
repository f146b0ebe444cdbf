// SPDX-License-Identifier: Apache-2.0
//! Watches the referenced Secrets, each by its name. A watch only says when to read its Secret, so there is one way in for content.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use cluster::{Client, Kind, ObjectKey};
use futures_util::StreamExt as _;
use tokio::sync::mpsc;
use tokio::task::{AbortHandle, JoinSet};
use tokio::time::Instant;

/// Each takes a connection. Further Secrets are polled.
const MAX_WATCHES: usize = 1024;
/// Bounds how long a silently dropped connection hides a change. A new watch starts with an event, so this is also how often an unchanged Secret is read.
const WATCH_DURATION: Duration = Duration::from_secs(290);
/// A watch that ends sooner has failed, and is tried again after this time.
const RETRY_DELAY: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Notice {
    /// Changes are reported from now on.
    Opened,
    Changed,
    /// The Secret must be polled.
    Lost,
}

pub(super) struct Watches {
    client: Client,
    running: BTreeMap<ObjectKey, AbortHandle>,
    tasks: JoinSet<()>,
    sender: mpsc::Sender<(ObjectKey, Notice)>,
    notices: mpsc::Receiver<(ObjectKey, Notice)>,
}

impl Watches {
    pub(super) fn new(client: Client) -> Self {
        let (sender, notices) = mpsc::channel(1);
        Self {
            client,
            running: BTreeMap::new(),
            tasks: JoinSet::new(),
            sender,
            notices,
        }
    }

    pub(super) fn set_wanted(&mut self, wanted: &BTreeSet<&ObjectKey>) {
        for (_, task) in self
            .running
            .extract_if(.., |object, _| !wanted.contains(object))
        {
            task.abort();
        }
        while self.tasks.try_join_next().is_some() {}

        let secrets = wanted
            .iter()
            .filter(|object| object.kind == Kind::Secret && super::has_valid_name(object));
        for secret in secrets.copied() {
            if self.running.len() < MAX_WATCHES && !self.running.contains_key(secret) {
                let task = self.tasks.spawn(watch(
                    self.client.clone(),
                    secret.clone(),
                    self.sender.clone(),
                ));
                self.running.insert(secret.clone(), task);
            }
        }
    }

    /// Cancel safe.
    pub(super) async fn next(&mut self) -> Option<(ObjectKey, Notice)> {
        self.notices.recv().await
    }
}

async fn watch(client: Client, secret: ObjectKey, notices: mpsc::Sender<(ObjectKey, Notice)>) {
    let path = format!(
        "/api/v1/namespaces/{}/secrets?watch=true&fieldSelector=metadata.name%3D{}&timeoutSeconds={}",
        secret.namespace.as_deref().unwrap_or_default(),
        secret.name,
        WATCH_DURATION.as_secs()
    );
    let notify = async |notice| drop(notices.send((secret.clone(), notice)).await);

    let mut is_reported = false;
    loop {
        let started = Instant::now();
        match client.notifications(&path).await {
            Ok(events) => {
                is_reported = false;
                notify(Notice::Opened).await;
                let mut events =
                    pin!(events.take_until(tokio::time::sleep(WATCH_DURATION + RETRY_DELAY)));
                while events.next().await.is_some() {
                    notify(Notice::Changed).await;
                }
                if started.elapsed() >= RETRY_DELAY {
                    continue;
                }
            }
            Err(error) if !is_reported => {
                is_reported = true;
                tracing::warn!(%secret, %error, "cannot watch a referenced Secret, polling it instead");
            }
            Err(_) => {}
        }

        notify(Notice::Lost).await;
        tokio::time::sleep(RETRY_DELAY).await;
    }
}
