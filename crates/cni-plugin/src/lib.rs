// SPDX-License-Identifier: Apache-2.0
//! What the CNI plugins share: the execution protocol of the CNI specification, the [`client`] for a node agent's
//! socket, and the [`files`] that install a plugin.

pub mod client;
pub mod files;

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::process::ExitCode;

use serde::de::DeserializeOwned;
use serde_json::{Value, json};

/// Supported versions of the CNI specification, oldest first.
pub const VERSIONS: [&str; 5] = ["0.3.0", "0.3.1", "0.4.0", "1.0.0", "1.1.0"];
const LATEST_VERSION: &str = VERSIONS[VERSIONS.len() - 1];
/// Larger than any network configuration.
const MAX_STDIN: u64 = 4 * 1024 * 1024;

// The specification's error codes. Codes from 100 are a plugin's own.
pub const INCOMPATIBLE_VERSION: u32 = 1;
pub const UNSUPPORTED_FIELD: u32 = 2;
pub const UNKNOWN_CONTAINER: u32 = 3;
pub const BAD_ENVIRONMENT: u32 = 4;
pub const IO_FAILURE: u32 = 5;
pub const UNDECODABLE: u32 = 6;
pub const BAD_CONFIGURATION: u32 = 7;
pub const TRY_AGAIN: u32 = 11;
pub const NOT_AVAILABLE: u32 = 50;

/// The plugin's environment variables.
pub type Environment = BTreeMap<String, String>;

/// An error result as defined by the CNI specification.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CniError {
    pub code: u32,
    pub message: String,
    pub details: String,
}

impl CniError {
    pub fn new(code: u32, message: String) -> Self {
        Self {
            code,
            message,
            details: String::new(),
        }
    }

    pub fn unknown_command(command: &str) -> Self {
        let message = format!("CNI_COMMAND: unknown command {command:?}");
        Self::new(BAD_ENVIRONMENT, message)
    }
}

/// The plugin's output and exit status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PluginOutput {
    pub stdout: String,
    pub success: bool,
}

impl PluginOutput {
    /// Encodes an error in the version that the configuration in `stdin` requests.
    pub fn new(result: Result<String, CniError>, stdin: &[u8]) -> Self {
        let success = result.is_ok();
        let stdout = result.unwrap_or_else(|error| {
            let version =
                requested_version(stdin).filter(|version| VERSIONS.contains(&version.as_str()));
            let error = json!({
                "cniVersion": version.as_deref().unwrap_or(LATEST_VERSION),
                "code": error.code,
                "msg": error.message,
                "details": error.details,
            });
            error.to_string()
        });
        Self { stdout, success }
    }
}

/// A plugin's `main`: reads one command from the environment and stdin, and writes the result to stdout. `banner` is
/// the output of `--version`.
pub fn main(banner: &str, run: fn(&Environment, &[u8]) -> PluginOutput) -> ExitCode {
    // A container runtime passes no arguments.
    let argument = std::env::args_os().nth(1);
    if argument.is_some_and(|argument| argument == "--version" || argument == "-V") {
        println!("{banner}");
        return ExitCode::SUCCESS;
    }
    let environment = std::env::vars_os()
        .filter_map(|(key, value)| Some((key.into_string().ok()?, value.into_string().ok()?)))
        .collect();
    let mut stdin = Vec::new();
    // A read error surfaces as a decoding error.
    _ = std::io::stdin().take(MAX_STDIN).read_to_end(&mut stdin);
    let outcome = run(&environment, &stdin);
    let written = std::io::stdout().write_all(outcome.stdout.as_bytes());
    if outcome.success && written.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    }
}

/// The result of the VERSION command.
pub fn version_result(stdin: &[u8]) -> String {
    let result = json!({
        "cniVersion": requested_version(stdin).as_deref().unwrap_or(LATEST_VERSION),
        "supportedVersions": VERSIONS,
    });
    result.to_string()
}

/// Decodes the network configuration. `since` is the first CNI version that has the command.
pub fn parse_config<T: DeserializeOwned>(stdin: &[u8], since: &str) -> Result<T, CniError> {
    let error =
        |code, cause: String| CniError::new(code, format!("network configuration: {cause}"));
    let value: Value =
        serde_json::from_slice(stdin).map_err(|cause| error(UNDECODABLE, cause.to_string()))?;
    if !value.is_object() {
        return Err(error(BAD_CONFIGURATION, "not an object".to_owned()));
    }
    let version = value["cniVersion"].as_str().unwrap_or_default().to_owned();
    let config =
        T::deserialize(value).map_err(|cause| error(BAD_CONFIGURATION, cause.to_string()))?;
    let position = |version: &str| VERSIONS.iter().position(|known| *known == version);
    match position(&version) {
        Some(found) if Some(found) >= position(since) => Ok(config),
        _ => Err(error(
            INCOMPATIBLE_VERSION,
            format!("cniVersion {version:?}: need one of {VERSIONS:?}, from {since}"),
        )),
    }
}

/// Converts a result to a CNI version. Before 1.0.0, each address names its IP version.
pub fn convert_result(result: &mut Value, version: &str) {
    if let Some(result) = result.as_object_mut() {
        result.insert("cniVersion".into(), version.into());
        let has_version_field = version.starts_with("0.");
        for ip in result
            .get_mut("ips")
            .and_then(Value::as_array_mut)
            .into_iter()
            .flatten()
        {
            let Some(ip) = ip.as_object_mut() else {
                continue;
            };
            if has_version_field && !ip.contains_key("version") {
                let v6 = ip
                    .get("address")
                    .and_then(Value::as_str)
                    .is_some_and(|address| address.contains(':'));
                ip.insert("version".into(), if v6 { "6" } else { "4" }.into());
            } else if !has_version_field {
                ip.remove("version");
            }
        }
    }
}

/// The pod's identity from `CNI_ARGS`.
pub struct PodArgs<'a> {
    pub namespace: &'a str,
    pub name: &'a str,
    pub uid: Option<&'a str>,
}

/// Returns `None` for a container that is not a Kubernetes pod.
pub fn parse_pod_args(environment: &Environment) -> Result<Option<PodArgs<'_>>, CniError> {
    let arguments = environment
        .get("CNI_ARGS")
        .map(String::as_str)
        .unwrap_or_default();
    let mut pairs = BTreeMap::new();
    for pair in arguments.split(';').filter(|pair| !pair.is_empty()) {
        let (key, value) = pair.split_once('=').ok_or_else(|| {
            CniError::new(
                BAD_ENVIRONMENT,
                format!("CNI_ARGS: {pair:?} is not KEY=VALUE"),
            )
        })?;
        pairs.insert(key, value);
    }
    let arg = |key: &str| pairs.get(key).copied().filter(|value| !value.is_empty());
    Ok(match (arg("K8S_POD_NAMESPACE"), arg("K8S_POD_NAME")) {
        (Some(namespace), Some(name)) => Some(PodArgs {
            namespace,
            name,
            uid: arg("K8S_POD_UID"),
        }),
        _ => None,
    })
}

/// The value of a variable that must be set and not empty.
pub fn required_var<'a>(environment: &'a Environment, name: &str) -> Result<&'a str, CniError> {
    match environment.get(name) {
        Some(value) if !value.is_empty() => Ok(value),
        _ => Err(CniError::new(BAD_ENVIRONMENT, format!("{name} is not set"))),
    }
}

fn requested_version(stdin: &[u8]) -> Option<String> {
    let value: Value = serde_json::from_slice(stdin).ok()?;
    Some(value.get("cniVersion")?.as_str()?.to_owned())
}
