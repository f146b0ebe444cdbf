// SPDX-License-Identifier: Apache-2.0
//! Locates etcd, the Kubernetes servers, kubectl and helm. In a checkout, `scripts/tools` installs them on first use.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::OnceLock;

use anyhow::{Context as _, Result, bail, ensure};

use crate::host::environment::{Environment, GATEWAY_API};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../scripts/tools");
const SERVERS: [&str; 2] = ["etcd", "kube-apiserver"];

/// The directory with `etcd` and `kube-apiserver`: `KUBEBUILDER_ASSETS` if it is set, else [`installed`].
///
/// # Errors
/// A binary is missing and cannot be installed.
pub fn servers(environment: &Environment) -> Result<PathBuf> {
    let Some(directory) = environment.kubernetes_assets() else {
        return installed();
    };
    match SERVERS.iter().find(|name| !directory.join(name).is_file()) {
        Some(name) => bail!("KUBEBUILDER_ASSETS={}: no {name}", directory.display()),
        None => Ok(directory),
    }
}

/// Returns the environment with `E2E_GATEWAY_API` defaulted to the CRDs that `scripts/tools` installs next to the
/// servers.
///
/// # Errors
/// See [`servers`].
pub(crate) fn with_gateway_api(environment: &Environment) -> Result<Environment> {
    let dir = servers(environment)?.join("gateway-api");
    if environment.gateway_api().is_some() {
        return Ok(environment.clone());
    }
    if !dir.is_dir() {
        eprintln!(
            "  {} is missing and {GATEWAY_API} is not set: the API server will not validate Gateway API objects",
            dir.display()
        );
        return Ok(environment.clone());
    }
    Ok(environment.with(GATEWAY_API, dir.display().to_string()))
}

/// The directory with all binaries, at the pinned versions. Installs them if they are missing.
///
/// # Errors
/// The checkout is gone, or the installation fails. The script prints the cause to standard error.
pub fn installed() -> Result<PathBuf> {
    static DIRECTORY: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let directory = DIRECTORY.get_or_init(|| install().map_err(|error| format!("{error:#}")));
    directory.clone().map_err(anyhow::Error::msg)
}

fn install() -> Result<PathBuf> {
    ensure!(
        Path::new(SCRIPT).is_file(),
        "set KUBEBUILDER_ASSETS to a directory with etcd, kube-apiserver and kube-controller-manager \
         (in a checkout, scripts/tools installs them and prints the directory)"
    );
    let output = Command::new(SCRIPT)
        .stdin(Stdio::null())
        .stderr(Stdio::inherit())
        .output()
        .with_context(|| format!("cannot run {SCRIPT}"))?;
    ensure!(
        output.status.success(),
        "scripts/tools could not install the Kubernetes binaries ({})",
        output.status
    );
    Ok(String::from_utf8(output.stdout)?.trim_end().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubebuilder_assets_takes_precedence_and_must_be_complete() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().display().to_string();
        let environment = Environment::new([("KUBEBUILDER_ASSETS".to_owned(), path)]);
        for binary in SERVERS {
            let error = servers(&environment).unwrap_err().to_string();
            assert!(error.ends_with(&format!("no {binary}")), "{error}");
            std::fs::write(dir.path().join(binary), "").unwrap();
        }
        assert_eq!(servers(&environment).unwrap(), dir.path());
    }
}
