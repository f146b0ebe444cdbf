// SPDX-License-Identifier: Apache-2.0
//! Runs the IPAM plugin that `ipam.type` names, with this plugin's environment and configuration.

use std::io::Write;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use cni_plugin::{BAD_CONFIGURATION, CniError, IO_FAILURE, required_var};
use serde::Deserialize;

use super::config::Call;

#[derive(Deserialize)]
struct ErrorResult {
    code: u32,
    msg: String,
    #[serde(default)]
    details: String,
}

/// Returns the other plugin's output. Its error keeps its code.
pub(super) fn run(call: &Call<'_>, command: &str) -> Result<Vec<u8>, CniError> {
    let name = call.config.ipam_plugin();
    let failed = |cause: String| CniError::new(IO_FAILURE, format!("IPAM plugin {name}: {cause}"));
    let mut child = Command::new(find(call, name)?)
        .envs(call.environment)
        .env("CNI_COMMAND", command)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .map_err(|cause| failed(cause.to_string()))?;
    if let Some(mut stdin) = child.stdin.take() {
        // A plugin that exits without reading explains itself in its output.
        _ = stdin.write_all(call.stdin);
    }
    let output = child
        .wait_with_output()
        .map_err(|cause| failed(cause.to_string()))?;
    if output.status.success() {
        return Ok(output.stdout);
    }
    Err(
        match serde_json::from_slice::<ErrorResult>(&output.stdout) {
            Ok(error) => CniError {
                code: error.code,
                details: error.details,
                ..failed(error.msg)
            },
            Err(_) => failed(output.status.to_string()),
        },
    )
}

fn find(call: &Call<'_>, name: &str) -> Result<PathBuf, CniError> {
    let path = required_var(call.environment, "CNI_PATH")?;
    let directories = std::env::split_paths(path).filter(|dir| !dir.as_os_str().is_empty());
    let mut candidates = directories.map(|directory| directory.join(name));
    let found = candidates.find(|file| !name.contains('/') && file.is_file());
    found.ok_or_else(|| {
        let message = format!("ipam.type: no plugin {name:?} in CNI_PATH {path:?}");
        CniError::new(BAD_CONFIGURATION, message)
    })
}
