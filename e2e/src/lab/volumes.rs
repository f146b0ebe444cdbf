// SPDX-License-Identifier: Apache-2.0
//! A pod's volumes: tokens, ConfigMaps, Secrets and downward API fields, written before it starts and renewed after that.
//!
//! Each volume is a folder, which [`crate::view`] mounts. A volume of any other type is an empty folder.

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Component, Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use cluster::k8s_openapi::ByteString;
use cluster::k8s_openapi::api::core::v1::{DownwardAPIVolumeFile, KeyToPath, Volume as Spec};
use cluster::kinds::Pod;

use crate::environment::private_directory;
use crate::lab::objects::{Holder, Objects};
use crate::lab::variables::{self, Variables};
use crate::state::write_atomically;

/// How soon a pod sees what a ConfigMap or Secret has become.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
const DEFAULT_MODE: i32 = 0o644;

/// The keys and values of a ConfigMap or Secret.
pub type Data = BTreeMap<String, Vec<u8>>;

/// A ConfigMap or Secret that a pod names.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reference {
    kind: &'static str,
    name: String,
    optional: bool,
}

impl Reference {
    pub fn config_map(name: &str, optional: Option<bool>) -> Self {
        Self {
            kind: "ConfigMap",
            name: name.to_owned(),
            optional: optional == Some(true),
        }
    }

    pub fn secret(name: &str, optional: Option<bool>) -> Self {
        Self {
            kind: "Secret",
            ..Self::config_map(name, optional)
        }
    }

    /// Its data, which is empty if it is optional and missing.
    pub async fn read(&self, objects: &Objects, namespace: &str) -> Result<Data> {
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
    pub fn select<'d>(&self, data: &'d Data, key: &str) -> Result<Option<&'d Vec<u8>>> {
        let (value, Self { kind, name, .. }) = (data.get(key), self);
        ensure!(
            value.is_some() || self.optional,
            "{kind} {name} has no key {key}"
        );
        Ok(value)
    }
}

/// A part of a pod's volumes that is made of one thing.
#[derive(Debug, Clone, PartialEq)]
pub struct Volume {
    folder: PathBuf,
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
    Keys(Reference, Option<Vec<KeyToPath>>),
    Field {
        path: String,
        text: String,
    },
}

/// What a pod asks for; each volume is a folder below `root`.
pub fn volumes(pod: &Pod, root: &Path, lab: &Variables) -> Result<Vec<Volume>> {
    let specs = pod
        .spec
        .iter()
        .flat_map(|spec| spec.volumes.iter().flatten());
    let mut volumes = Vec::new();
    for spec in specs {
        let described = inside(root, &spec.name).and_then(|folder| {
            let (mode, contents) = contents(spec, pod, lab)?;
            volumes.extend(contents.into_iter().map(|content| Volume {
                folder: folder.clone(),
                mode: mode.unwrap_or(DEFAULT_MODE),
                content,
            }));
            Ok(())
        });
        described.with_context(|| format!("volume {}", spec.name))?;
    }
    Ok(volumes)
}

/// Whether the lab fills the volume, which makes it read-only.
pub fn is_projected(spec: &Spec) -> bool {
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
        let reference = Reference::config_map(&map.name, map.optional);
        contents.push(Content::Keys(reference, map.items.clone()));
        mode = map.default_mode;
    }
    if let Some(secret) = &spec.secret {
        let name = secret
            .secret_name
            .as_deref()
            .context("secret.secretName is required")?;
        let reference = Reference::secret(name, secret.optional);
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
                    Reference::config_map(&map.name, map.optional),
                    map.items.clone(),
                )
            }));
            contents.extend(source.secret.iter().map(|secret| {
                let reference = Reference::secret(&secret.name, secret.optional);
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

/// The path of `name` below `folder`.
///
/// # Errors
/// The name leads out of the folder.
pub fn inside(folder: &Path, name: &str) -> Result<PathBuf> {
    let stays = |part| matches!(part, Component::Normal(_) | Component::CurDir);
    ensure!(
        Path::new(name).components().all(stays),
        "`{name}` must be a relative path without `..`"
    );
    Ok(folder.join(name))
}

impl Volume {
    /// Writes its files. A reader sees a file's old content or its new one.
    ///
    /// # Errors
    /// Its source is missing or unavailable.
    pub async fn write(&self, objects: &Objects, holder: &Holder) -> Result<()> {
        private_directory(&self.folder)?;
        match &self.content {
            Content::Empty => Ok(()),
            Content::Field { path, text } => self.write_file(path, text.as_bytes(), None),
            Content::Token {
                path,
                audience,
                lifetime,
            } => {
                let token = objects
                    .token(holder, audience.as_deref(), *lifetime)
                    .await?;
                self.write_file(path, token.as_bytes(), None)
            }
            Content::Keys(reference, items) => {
                let data = reference.read(objects, &holder.namespace).await?;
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
        let path = inside(&self.folder, name)?;
        if std::fs::read(&path).is_ok_and(|present| present == content) {
            return Ok(());
        }
        private_directory(path.parent().context("a file has a folder")?)?;
        write_atomically(&path, content)?;
        let mode = mode.unwrap_or(self.mode).unsigned_abs() & 0o777;
        std::fs::set_permissions(&path, Permissions::from_mode(mode))
            .with_context(|| format!("cannot set the mode of {}", path.display()))
    }

    /// When to renew, if ever: kubelets do it with a token once four fifths of its lifetime are over.
    pub fn renew_after(&self) -> Option<Duration> {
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
    fn tokens_and_config_maps_are_renewed_each_in_its_volumes_folder() {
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
            .filter_map(|volume| Some((volume.folder.to_str()?, volume.renew_after()?.as_secs())));
        let expected = [("/v/roots", 10), ("/v/token", 34560), ("/v/token", 480)];
        assert_eq!(renewed.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn no_name_leads_out_of_a_volume() {
        let folder = Path::new("/v");
        assert_eq!(inside(folder, "a/b").unwrap(), Path::new("/v/a/b"));
        for name in ["../a", "a/../../b", "/etc/passwd"] {
            assert!(inside(folder, name).is_err(), "{name}");
        }
    }
}
