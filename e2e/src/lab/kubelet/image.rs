// SPDX-License-Identifier: Apache-2.0
//! Container images as directories of the host, below `E2E_IMAGES`.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};

use crate::host::environment::Environment;
use crate::isolation::container_view::{ContainerView, Mount};
use crate::lab::volumes::safe_join;

/// What a container without a `command` runs.
pub(super) const ENTRYPOINT: &str = "/entrypoint";

/// The directory that is named like an image without its tag and digest.
pub(super) struct LocalImage(PathBuf);

impl LocalImage {
    pub(super) fn find(environment: &Environment, image: &str) -> Option<Self> {
        let name = Some(repository(image)).filter(|name| !name.is_empty())?;
        let directory = safe_join(&environment.images()?, name).ok()?;
        directory.is_dir().then_some(Self(directory))
    }

    /// Mounts the image's files in `/`, and puts that first in `PATH`.
    pub(super) fn add_to(&self, view: &mut ContainerView) -> Result<()> {
        let entries = std::fs::read_dir(&self.0);
        for entry in entries.with_context(|| format!("cannot list {}", self.0.display()))? {
            let entry = entry?;
            view.mounts.push(Mount {
                source: entry.path(),
                target: Path::new("/").join(entry.file_name()),
                read_only: true,
            });
        }
        let path = view.environment.entry("PATH".to_owned()).or_default();
        path.insert_str(0, "/:");
        Ok(())
    }
}

fn repository(image: &str) -> &str {
    let name = image.split_once('@').map_or(image, |(name, _digest)| name);
    match name.rsplit_once(':') {
        Some((repository, tag)) if !tag.contains('/') => repository,
        _ => name,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_is_found_with_any_tag_but_not_outside_the_directory() {
        let root = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(root.path().join("host:5000/echo")).unwrap();
        let environment =
            Environment::default().with("E2E_IMAGES", root.path().display().to_string());
        let exists = |image| LocalImage::find(&environment, image).is_some();
        for image in [
            "host:5000/echo",
            "host:5000/echo:v1",
            "host:5000/echo:v1@sha256:00",
        ] {
            assert!(exists(image), "{image}");
        }
        for image in ["host:5000/other", "", "..", "/tmp"] {
            assert!(!exists(image), "{image}");
        }
    }
}
