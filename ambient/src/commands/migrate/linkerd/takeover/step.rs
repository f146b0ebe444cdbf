// SPDX-License-Identifier: Apache-2.0
//! One step of a takeover or a rollback, and how it is carried out.

use std::time::{Duration, Instant};

use kinds::linkerd::webhooks::PROBE_ANSWER;
use serde_json::Value;

use super::Controller;
use crate::client::admin::Error;
use crate::client::kubectl::Cluster;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The API server needs about a second to use a new webhook configuration.
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) struct Step {
    pub(super) description: String,
    pub(super) action: Action,
}

/// Namespaced objects are in Linkerd's namespace.
pub(super) enum Action {
    Apply(Value),
    Patch {
        resource: &'static str,
        name: String,
        patch: Value,
    },
    Delete {
        path: String,
    },
    /// Applies a webhook configuration, waits until it rejects `object`, and deletes it from `path`.
    Probe {
        configuration: Value,
        object: Value,
        path: String,
    },
    WaitUntilGone {
        selector: String,
    },
    WaitUntilAvailable {
        deployment: String,
    },
}

impl Step {
    pub(super) fn patch(
        description: String,
        resource: &'static str,
        name: &str,
        patch: Value,
    ) -> Self {
        Self {
            description,
            action: Action::Patch {
                resource,
                name: name.to_owned(),
                patch,
            },
        }
    }

    pub(super) fn patches(&self, object: &str) -> bool {
        matches!(&self.action, Action::Patch { name, .. } if name == object)
    }

    pub(super) fn run(
        &self,
        cluster: &Cluster,
        namespace: &str,
        timeout: Duration,
    ) -> Result<(), Error> {
        match &self.action {
            Action::Apply(object) => cluster.apply_forced(object),
            Action::Patch {
                resource,
                name,
                patch,
            } => cluster.patch(namespace, &format!("{resource}/{name}"), patch),
            Action::Delete { path } => cluster.delete(path),
            Action::Probe {
                configuration,
                object,
                path,
            } => {
                cluster.apply_forced(configuration)?;
                let result = self.wait(PROBE_TIMEOUT.min(timeout), || {
                    match cluster.try_create(object) {
                        Ok(()) => Ok(Some(
                            "the control plane did not answer the probe; it may need an upgrade"
                                .to_owned(),
                        )),
                        Err(error) => {
                            Ok((!error.cause.contains(PROBE_ANSWER)).then_some(error.cause))
                        }
                    }
                });
                result.and(cluster.delete(path))
            }
            Action::WaitUntilGone { selector } => self.wait(timeout, || {
                let running = "--field-selector=status.phase=Running";
                let pods = cluster.names(&[
                    "pods",
                    "--namespace",
                    namespace,
                    "--selector",
                    selector,
                    running,
                ])?;
                Ok((!pods.is_empty()).then(|| format!("still running: {}", pods.join(", "))))
            }),
            Action::WaitUntilAvailable { deployment } => self.wait(timeout, || {
                let is_available = Controller::find(cluster, namespace, deployment)?
                    .is_some_and(|controller| controller.is_available);
                Ok((!is_available).then(|| "it has none".to_owned()))
            }),
        }
    }

    /// Polls until `pending` returns no reason.
    fn wait(
        &self,
        timeout: Duration,
        pending: impl Fn() -> Result<Option<String>, Error>,
    ) -> Result<(), Error> {
        let deadline = Instant::now() + timeout;
        while let Some(reason) = pending()? {
            if Instant::now() >= deadline {
                let cause =
                    format!("timed out after {timeout:?}: {reason}. The command can be repeated");
                return Err(Error {
                    target: self.description.clone(),
                    cause,
                });
            }
            #[expect(clippy::disallowed_methods, reason = "no runtime runs on this thread")]
            std::thread::sleep(POLL_INTERVAL);
        }
        Ok(())
    }
}
