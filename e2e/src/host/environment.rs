// SPDX-License-Identifier: Apache-2.0
//! The environment variables that the lab reads, and the directories derived from them.

use std::collections::BTreeMap;
use std::os::unix::fs::{DirBuilderExt as _, MetadataExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};

/// See [`Environment::gateway_api`].
pub(crate) const GATEWAY_API: &str = "E2E_GATEWAY_API";

/// See [`Environment::port_counter`].
pub(crate) const PORT_COUNTER: &str = "E2E_PORT_COUNTER";

/// The variables of the process, read once.
#[derive(Debug, Clone, Default)]
pub struct Environment {
    variables: BTreeMap<String, String>,
}

impl Environment {
    /// Creates an environment from name-value pairs.
    pub fn new(variables: impl IntoIterator<Item = (String, String)>) -> Self {
        Self {
            variables: variables.into_iter().collect(),
        }
    }

    /// The environment of this process, without variables that are not UTF-8.
    pub fn from_process() -> Self {
        Self::new(
            std::env::vars_os().filter_map(|(key, value)| {
                Some((key.into_string().ok()?, value.into_string().ok()?))
            }),
        )
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.variables
            .get(name)
            .map(String::as_str)
            .filter(|value| !value.is_empty())
    }

    /// `PATH`, which is passed on to the lab's child processes.
    pub fn path(&self) -> &str {
        self.value("PATH").unwrap_or("/usr/local/bin:/usr/bin:/bin")
    }

    /// Cargo: `$CARGO` (set by `cargo run` and `cargo test`), else the first one on the path.
    pub fn cargo(&self) -> Result<PathBuf> {
        if let Some(cargo) = self.value("CARGO") {
            return Ok(cargo.into());
        }
        let found = self
            .path()
            .split(':')
            .map(|dir| Path::new(dir).join("cargo"))
            .find(|cargo| cargo.is_file());
        found.or_else(|| Some(Path::new(self.value("HOME")?).join(".cargo/bin/cargo")).filter(|cargo| cargo.is_file())).context(
            "no cargo in $CARGO, $PATH or ~/.cargo/bin: the lab needs it to build the binaries it runs, \
             or --bin-dir DIR with prebuilt binaries",
        )
    }

    /// Whether `cargo run` or `cargo test` started this process.
    pub(crate) fn is_run_by_cargo(&self) -> bool {
        self.value("CARGO").is_some()
    }

    /// `E2E_BIN_DIR`: a directory with prebuilt mesh binaries. It is the default of `--bin-dir`.
    pub fn bin_dir(&self) -> Option<PathBuf> {
        self.value("E2E_BIN_DIR").map(PathBuf::from)
    }

    /// `ENVOY`: the Envoy binary for interoperability tests.
    pub fn envoy(&self) -> Option<PathBuf> {
        self.value("ENVOY").map(PathBuf::from)
    }

    /// `LINKERD_PROXY`: the linkerd2-proxy binary that runs in pods with a Linkerd sidecar.
    pub fn linkerd_proxy(&self) -> Result<PathBuf> {
        let path = self.value("LINKERD_PROXY").context(
            "a Linkerd sidecar needs a real proxy: start the lab with LINKERD_PROXY set to a linkerd2-proxy binary",
        )?;
        std::fs::canonicalize(path).with_context(|| format!("LINKERD_PROXY={path}"))
    }

    /// `HBONE_ENGINE`: the HBONE engine of the node proxies, `native` (the default) or `h2`.
    pub fn hbone_engine(&self) -> &str {
        self.value("HBONE_ENGINE").unwrap_or("native")
    }

    /// `KUBEBUILDER_ASSETS`: a directory with kube-apiserver and etcd to use instead of those from `scripts/tools`.
    pub(crate) fn kubernetes_assets(&self) -> Option<PathBuf> {
        self.value("KUBEBUILDER_ASSETS").map(PathBuf::from)
    }

    /// `E2E_GATEWAY_API`: a directory with the Gateway API CRDs, for a lab with an API server.
    pub fn gateway_api(&self) -> Option<PathBuf> {
        self.value(GATEWAY_API).map(PathBuf::from)
    }

    /// `E2E_PORT_COUNTER`, which `e2e exec` sets: the file from which the traffic clients number their source ports.
    pub(crate) fn port_counter(&self) -> Option<PathBuf> {
        self.value(PORT_COUNTER).map(PathBuf::from)
    }

    /// `E2E_IMAGES`: a directory with one subdirectory for each container image that the lab can run.
    pub(crate) fn images(&self) -> Option<PathBuf> {
        std::path::absolute(self.value("E2E_IMAGES")?).ok()
    }

    /// The same environment with one more variable.
    pub fn with(&self, name: &str, value: String) -> Self {
        let mut changed = self.clone();
        changed.variables.insert(name.to_owned(), value);
        changed
    }

    /// `POD_STARTS`: how many pods the pod startup test starts, 60 by default.
    pub fn pod_starts(&self) -> usize {
        let number = self.value("POD_STARTS").and_then(|text| text.parse().ok());
        number.unwrap_or(60)
    }

    /// The root of all labs' state: `$XDG_RUNTIME_DIR/culvert`, else a per-user directory in the temporary directory.
    /// The path is short because it contains Unix sockets.
    pub(crate) fn state_root(&self) -> Result<PathBuf> {
        // `sudo --preserve-env` passes on another user's directory, which the lab's daemons could not enter.
        let is_ours = |path: &&Path| {
            path.metadata().is_ok_and(|directory| {
                directory.is_dir() && directory.uid() == nix::unistd::getuid().as_raw()
            })
        };
        let root = match self.value("XDG_RUNTIME_DIR").map(Path::new).filter(is_ours) {
            Some(runtime) => runtime.join("culvert"),
            None => std::env::temp_dir().join(format!("culvert-{}", nix::unistd::getuid())),
        };
        private_directory(&root)?;
        Ok(root)
    }
}

/// Creates a directory with mode 0700. Fails if it belongs to another user.
pub(crate) fn private_directory(path: &Path) -> Result<()> {
    let created = std::fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path);
    created.with_context(|| format!("cannot create the directory {}", path.display()))?;
    let owner = std::fs::symlink_metadata(path)?.uid();
    if owner != nix::unistd::getuid().as_raw() {
        bail!(
            "{} belongs to user {owner}; remove it or set XDG_RUNTIME_DIR",
            path.display()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cargo_variable_takes_precedence_over_path() {
        let environment = Environment::new([
            ("CARGO".into(), "/opt/cargo".into()),
            ("PATH".into(), "/bin".into()),
        ]);
        assert_eq!(environment.cargo().unwrap(), PathBuf::from("/opt/cargo"));
    }

    #[test]
    fn missing_cargo_error_suggests_bin_dir() {
        let error = Environment::new([("PATH".into(), "/nonexistent".into())])
            .cargo()
            .unwrap_err();
        assert!(error.to_string().contains("--bin-dir"), "{error}");
    }
}
