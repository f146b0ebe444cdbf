// SPDX-License-Identifier: Apache-2.0
//! A pod's volumes: tokens, ConfigMaps, Secrets and downward API fields, written before it starts and refreshed
//! afterwards.
//!
//! Each volume is a directory, which [`crate::isolation::container_view`] mounts. A volume of any other type is an empty
//! directory.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cluster::k8s_openapi::ByteString;
use cluster::k8s_openapi::api::core::v1::{DownwardAPIVolumeFile, KeyToPath, Volume as Spec};
use kinds::Pod;

use crate::host::environment::private_directory;
use crate::lab::objects::{ObjectStore, TokenHolder};
use crate::lab::variables::{self, Variables};
use crate::state::write_atomically;

/// How often ConfigMap and Secret volumes are refreshed.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const DEFAULT_MODE: i32 = 0o644;

/// The keys and values of a ConfigMap or Secret.
pub(super) type Data = BTreeMap<String, Vec<u8>>;

/// A pod's reference to a ConfigMap or Secret.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct DataRef {
    kind: &'static str,
    name: String,
    optional: bool,
}

impl DataRef {
    pub(super) fn config_map(name: &str, optional: Option<bool>) -> Self {
        Self {
            kind: "ConfigMap",
            name: name.to_owned(),
            optional: optional == Some(true),
        }
    }

    pub(super) fn secret(name: &str, optional: Option<bool>) -> Self {
        Self {
            kind: "Secret",
            ..Self::config_map(name, optional)
        }
    }

    /// Its data, which is empty if it is optional and missing.
    pub(super) async fn read(&self, objects: &ObjectStore, namespace: &str) -> Result<Data> {
        let Self { kind, name, .. } = self;
        let Some(object) = objects.find_core(kind, namespace, name).await? else {
            ensure!(self.optional, "there is no {kind} {namespace}/{name}");
            return Ok(Data::new());
        };
        let mut data = Data::new();
        for field in ["data", "binaryData"] {
            for (key, value) in object[field].as_object().into_iter().flatten() {
                let bytes = match (*kind, field) {
                    ("ConfigMap", "data") => value.as_str().map(|text| text.as_bytes().to_vec()),
                    _ => serde_json::from_value(value.clone())
                        .ok()
                        .map(|ByteString(bytes)| bytes),
                };
                let bytes = bytes.with_context(|| {
                    format!("{kind} {namespace}/{name}: {field}.{key} cannot be decoded")
                })?;
                data.insert(key.clone(), bytes);
            }
        }
        Ok(data)
    }

    /// One value of its data, which may be missing only if the reference is optional.
    pub(crate) fn select<'d>(&self, data: &'d Data, key: &str) -> Result<Option<&'d Vec<u8>>> {
        let (value, Self { kind, name, .. }) = (data.get(key), self);
        ensure!(
            value.is_some() || self.optional,
            "{kind} {name} has no key {key}"
        );
        Ok(value)
    }
}

/// One source of a pod's volume, such as a token or a ConfigMap.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Volume {
    dir: PathBuf,
    mode: i32,
    content: Content,
}

#[derive(Debug, Clone, PartialEq)]
enum Content {
    Empty,
    Token {
        path: String,
        audience: Option<String>,
        lifetime: Duration,
    },
    /// The listed keys, or all.
    Keys(DataRef, Option<Vec<KeyToPath>>),
    Field {
        path: String,
        text: String,
    },
}

/// Lists the sources of a pod's volumes. Each volume is a directory below `root`.
pub(super) fn volumes(pod: &Pod, root: &Path, lab: &Variables) -> Result<Vec<Volume>> {
    let specs = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    let mut volumes = Vec::new();
    for spec in specs {
        let result = safe_join(root, &spec.name).and_then(|dir| {
            let (mode, contents) = contents(spec, pod, lab)?;
            volumes.extend(contents.into_iter().map(|content| Volume {
                dir: dir.clone(),
                mode: mode.unwrap_or(DEFAULT_MODE),
                content,
            }));
            Ok(())
        });
        result.with_context(|| format!("volume {}", spec.name))?;
    }
    Ok(volumes)
}

/// Whether the lab fills the volume, which makes it read-only.
pub(crate) fn is_projected(spec: &Spec) -> bool {
    spec.config_map.is_some()
        || spec.secret.is_some()
        || spec.projected.is_some()
        || spec.downward_api.is_some()
}

/// The default file mode of a volume, and its parts.
fn contents(spec: &Spec, pod: &Pod, lab: &Variables) -> Result<(Option<i32>, Vec<Content>)> {
    let mut contents = vec![Content::Empty];
    let mut fields: Vec<&DownwardAPIVolumeFile> = Vec::new();
    let mut mode = None;
    if let Some(map) = &spec.config_map {
        let reference = DataRef::config_map(&map.name, map.optional);
        contents.push(Content::Keys(reference, map.items.clone()));
        mode = map.default_mode;
    }
    if let Some(secret) = &spec.secret {
        let name = secret
            .secret_name
            .as_deref()
            .context("secret.secretName is required")?;
        let reference = DataRef::secret(name, secret.optional);
        contents.push(Content::Keys(reference, secret.items.clone()));
        mode = secret.default_mode;
    }
    if let Some(downward) = &spec.downward_api {
        fields.extend(downward.items.iter().flatten());
        mode = downward.default_mode;
    }
    if let Some(projected) = &spec.projected {
        mode = projected.default_mode;
        for source in projected.sources.iter().flatten() {
            contents.extend(source.config_map.iter().map(|map| {
                Content::Keys(
                    DataRef::config_map(&map.name, map.optional),
                    map.items.clone(),
                )
            }));
            contents.extend(source.secret.iter().map(|secret| {
                let reference = DataRef::secret(&secret.name, secret.optional);
                Content::Keys(reference, secret.items.clone())
            }));
            contents.extend(source.service_account_token.iter().map(|token| {
                let seconds = token.expiration_seconds.unwrap_or(3600).max(600);
                Content::Token {
                    path: token.path.trim_start_matches('/').to_owned(),
                    audience: token.audience.clone(),
                    lifetime: Duration::from_secs(seconds.unsigned_abs()),
                }
            }));
            let downward = source.downward_api.iter();
            fields.extend(downward.flat_map(|downward| downward.items.iter().flatten()));
        }
    }
    for file in fields {
        if let Some(field) = &file.field_ref {
            let (path, text) = (
                file.path.clone(),
                variables::field(pod, &field.field_path, lab)?,
            );
            contents.push(Content::Field { path, text });
        }
    }
    Ok((mode, contents))
}

/// The path of `name` below `dir`.
///
/// # Errors
/// The name escapes the directory.
pub(crate) fn safe_join(dir: &Path, name: &str) -> Result<PathBuf> {
    let stays = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    ensure!(
        Path::new(name).components().all(stays),
        "`{name}` must be a relative path without `..`"
    );
    Ok(dir.join(name))
}

impl Volume {
    /// Writes its files, each atomically.
    ///
    /// # Errors
    /// Its source is missing or unavailable.
    pub(super) async fn write(&self, objects: &ObjectStore, subject: &TokenHolder) -> Result<()> {
        private_directory(&self.dir)?;
        match &self.content {
            Content::Empty => Ok(()),
            Content::Field { path, text } => self.write_file(path, text.as_bytes(), None),
            Content::Token {
                path,
                audience,
                lifetime,
            } => {
                let token = objects
                    .token(subject, audience.as_deref(), *lifetime)
                    .await?;
                self.write_file(path, token.as_bytes(), None)
            }
            Content::Keys(reference, items) => {
                let data = reference.read(objects, &subject.namespace).await?;
                let Some(items) = items else {
                    let mut files = data.iter();
                    return files.try_for_each(|(key, bytes)| self.write_file(key, bytes, None));
                };
                for item in items {
                    if let Some(bytes) = reference.select(&data, &item.key)? {
                        self.write_file(&item.path, bytes, item.mode)?;
                    }
                }
                Ok(())
            }
        }
    }

    fn write_file(&self, name: &str, content: &[u8], mode: Option<i32>) -> Result<()> {
        let path = safe_join(&self.dir, name)?;
        if std::fs::read(&path).is_ok_and(|current| current == content) {
            return Ok(());
        }
        private_directory(path.parent().context("the path has no parent directory")?)?;
        write_atomically(&path, content)?;
        let mode = mode.unwrap_or(self.mode).unsigned_abs() & 0o777;
        std::fs::set_permissions(&path, Permissions::from_mode(mode))
            .with_context(|| format!("cannot set the mode of {}", path.display()))
    }

    /// When to renew, if ever. Like a kubelet, renews a token after 80 % of its lifetime.
    pub(crate) fn renew_after(&self) -> Option<Duration> {
        match &self.content {
            Content::Token { lifetime, .. } => Some(*lifetime * 4 / 5),
            Content::Keys(..) => Some(REFRESH_INTERVAL),
            Content::Empty | Content::Field { .. } => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn tokens_and_config_maps_are_renewed_in_their_volume_directories() {
        let pod: Pod = serde_json::from_value(json!({
            "metadata": {"name": "a"},
            "spec": {"containers": [], "volumes": [
                {"name": "roots", "configMap": {"name": "istio-ca-root-cert"}},
                {"name": "token", "projected": {"sources": [
                    {"serviceAccountToken": {"audience": "istio-ca", "expirationSeconds": 43200, "path": "istio-token"}},
                    {"serviceAccountToken": {"expirationSeconds": 1, "path": "api"}},
                ]}},
                {"name": "tmp", "emptyDir": {}},
            ]},
        }))
        .unwrap();
        let volumes = volumes(&pod, Path::new("/v"), &Variables::new()).unwrap();
        let renewed = volumes
            .iter()
            .filter_map(|volume| Some((volume.dir.to_str()?, volume.renew_after()?.as_secs())));
        let expected = [("/v/roots", 10), ("/v/token", 34560), ("/v/token", 480)];
        assert_eq!(renewed.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn paths_cannot_escape_a_volume() {
        let dir = Path::new("/v");
        assert_eq!(safe_join(dir, "a/b").unwrap(), Path::new("/v/a/b"));
        for name in ["../a", "a/../../b", "/etc/passwd"] {
            assert!(safe_join(dir, name).is_err(), "{name}");
        }
    }
}
