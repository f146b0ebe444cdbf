// SPDX-License-Identifier: Apache-2.0
//! Reads a tar file in the OCI image layout.

use std::collections::HashMap;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use bytes::Bytes;
use serde::Deserialize;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Descriptor {
    pub(crate) media_type: String,
    pub(crate) digest: String,
    #[serde(default)]
    pub(crate) annotations: HashMap<String, String>,
}

/// An index, or an image's manifest.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Manifest {
    manifests: Vec<Descriptor>,
    config: Option<Descriptor>,
    layers: Vec<Descriptor>,
}

pub(crate) struct Archive {
    files: HashMap<PathBuf, Bytes>,
}

impl Archive {
    pub(crate) fn read(path: &Path) -> Result<Self> {
        let mut files = HashMap::new();
        for entry in tar::Archive::new(File::open(path)?).entries()? {
            let mut entry = entry?;
            let mut content = Vec::new();
            entry.read_to_end(&mut content)?;
            files.insert(Path::new(".").join(entry.path()?), content.into());
        }
        Ok(Self { files })
    }

    /// The index of each image.
    pub(crate) fn images(&self) -> Result<Vec<Descriptor>> {
        references(&self.file("./index.json")?)
    }

    /// What an index or a manifest refers to.
    pub(crate) fn children(&self, parent: &Descriptor) -> Result<Vec<Descriptor>> {
        references(&self.content(parent)?)
    }

    pub(crate) fn content(&self, blob: &Descriptor) -> Result<Bytes> {
        self.file(&format!("./blobs/{}", blob.digest.replace(':', "/")))
    }

    fn file(&self, name: &str) -> Result<Bytes> {
        let content = self.files.get(Path::new(name)).cloned();
        content.with_context(|| format!("the archive has no {name}"))
    }
}

fn references(json: &[u8]) -> Result<Vec<Descriptor>> {
    let Manifest {
        manifests,
        config,
        layers,
    } = serde_json::from_slice(json).context("a manifest is not valid")?;
    Ok(manifests.into_iter().chain(config).chain(layers).collect())
}
