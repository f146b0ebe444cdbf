// SPDX-License-Identifier: Apache-2.0
//! Stores the active CA while a step of a root rotation is delayed. The CA's own files no longer have it, so a replica that
//! starts meanwhile would have to take that step at once.
//!
//! It has the CA's key. So it is a Secret only if the CA comes from one, and otherwise a private file in the state directory.

use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use ca::signing::CaMaterial;
use cluster::Client;
use cluster::k8s_openapi::api::core::v1::Secret;
use http::Request;
use model::wellknown::{DELAYED_CA_SECRET, FIELD_MANAGER};

use crate::api_reads::get_when_available;
use crate::config::Config;

const WRITE_TIMEOUT: Duration = Duration::from_secs(4);

enum Location {
    /// Holds the Secret as JSON.
    File(PathBuf),
    Secret {
        client: Client,
        path: String,
    },
}

pub(crate) struct DelayedCa {
    location: Location,
    /// What this replica has last read or written.
    stored: Option<Secret>,
    is_failing: bool,
}

impl DelayedCa {
    /// Waits for the API server. Also returns the stored CA, if there is one.
    pub(crate) async fn open(
        config: &Config,
        client: Option<Client>,
    ) -> (Self, Option<CaMaterial>) {
        let namespace = &config.installation.namespace;
        let location = match client.filter(|_| config.ca.cacerts.is_none()) {
            Some(client) => Location::Secret {
                client,
                path: format!("/api/v1/namespaces/{namespace}/secrets/{DELAYED_CA_SECRET}"),
            },
            None => Location::File(config.ca.state_dir.join(DELAYED_CA_SECRET)),
        };
        let stored = location.read().await.unwrap_or_else(|error| {
            tracing::warn!(%error, "{DELAYED_CA_SECRET} cannot be read: a delayed step of a root rotation is taken at once");
            None
        });

        let as_material = |secret| CaMaterial::from_secret(namespace, DELAYED_CA_SECRET, secret);
        let material = stored.clone().map(as_material);
        let delayed = Self {
            location,
            stored,
            is_failing: false,
        };
        (delayed, material)
    }

    /// Stores the CA, or removes it once no step is delayed. After a failure, the next call tries again.
    pub(crate) async fn set(&mut self, active: Option<CaMaterial>) {
        let secret = active.map(|material| material.to_secret(DELAYED_CA_SECRET));
        if secret.as_ref().map(|it| &it.data) == self.stored.as_ref().map(|it| &it.data) {
            return;
        }

        let written =
            tokio::time::timeout(WRITE_TIMEOUT, self.location.write(secret.as_ref())).await;
        let result = written.unwrap_or_else(|elapsed| Err(elapsed.into()));
        let was_failing = std::mem::replace(&mut self.is_failing, result.is_err());
        match result {
            Ok(()) => self.stored = secret,
            Err(_) if was_failing => {}
            Err(error) => {
                tracing::error!(%error, "{DELAYED_CA_SECRET} cannot be updated: a restart may take a delayed step of a root rotation")
            }
        }
    }
}

impl Location {
    async fn read(&self) -> anyhow::Result<Option<Secret>> {
        match self {
            Self::File(path) => match std::fs::read(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
                bytes => Ok(serde_json::from_slice(&bytes?)?),
            },
            Self::Secret { client, path } => {
                let json = get_when_available(client, path).await?;
                Ok(json.map(serde_json::from_value).transpose()?)
            }
        }
    }

    async fn write(&self, secret: Option<&Secret>) -> anyhow::Result<()> {
        match (self, secret) {
            (Self::File(path), Some(secret)) => write_private(path, &serde_json::to_vec(secret)?)?,
            (Self::File(path), None) => match std::fs::remove_file(path) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result?,
            },
            (Self::Secret { client, path }, Some(secret)) => {
                client
                    .apply(path, FIELD_MANAGER, &serde_json::to_value(secret)?)
                    .await?;
            }
            (Self::Secret { client, path }, None) => {
                match client.call(Request::delete(path).body(Vec::new())?).await {
                    // Another replica has removed it.
                    Err(error) if error.code() == Some(404) => {}
                    result => _ = result?,
                }
            }
        }
        Ok(())
    }
}

fn write_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let partial = path.with_extension("new");
    let mut options = std::fs::File::options();
    let options = options.write(true).create(true).truncate(true).mode(0o600);
    let mut file = options.open(&partial)?;
    file.write_all(bytes)?;
    file.sync_all()?;
    std::fs::rename(partial, path)
}
