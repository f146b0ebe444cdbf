// SPDX-License-Identifier: Apache-2.0
//! Computes the changes to the CNI configuration directory that make the runtime call our plugin for every pod. No I/O.
//!
//! Like a container runtime, it treats the first valid file in name order as the primary configuration. There are three
//! modes:
//!
//! ```text
//!  Owned      10-primary.conflist            unchanged
//!             02-istio-cni.conflist          [the primary's plugins …, istio-cni]: sorts first
//!  Chained    10-primary.conflist            [its plugins …, istio-cni]
//!  Standalone istio-cni.conf                 istio-cni alone, which Multus calls for pods that reference it
//! ```
//! An owned file is active from node boot, even if the primary CNI rewrites its own file on startup. Everything that is
//! not ours is preserved, including unknown fields, their order, and the network name, under which IPAM plugins store
//! their allocations.
//!
//! Multus delegates to the first file that is not its own, so a copy of its configuration would make it call itself. If
//! Multus is the primary, the plugin is always chained.

use cni_plugin::VERSIONS;
pub(crate) use cni_plugin::files::{ConfigFiles, is_configuration};
use serde_json::{Map, Value, json};

/// The plugin's `type`, which is also the name of its binary.
pub(crate) const PLUGIN: &str = "istio-cni";
/// Network name for a single-plugin configuration that has none. The same as Istio's.
const DEFAULT_NETWORK_NAME: &str = "k8s-pod-network";

/// The file of [`InstallMode::Standalone`].
const STANDALONE_FILE: &str = "istio-cni.conf";
/// Used when a single-plugin configuration has a version without conflist support.
const DEFAULT_CNI_VERSION: &str = "0.3.1";

#[derive(Debug, Clone, PartialEq)]
pub(crate) struct DesiredConfig {
    pub mode: InstallMode,
    /// The file name for [`InstallMode::Owned`]. In chained mode, a leftover file of this name is removed.
    pub owned_file: String,
    /// The plugin's entry in the configuration, a JSON object.
    pub entry: Value,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InstallMode {
    /// In a file of its own, a copy of the primary configuration.
    Owned,
    /// In the primary's file.
    Chained,
    /// Alone in a file, for a NetworkAttachmentDefinition of Multus.
    Standalone,
}

/// Builds the plugin's conflist entry.
pub(crate) fn entry(run_dir: &std::path::Path, excluded: &[String], own_namespace: &str) -> Value {
    json!({
        "type": PLUGIN,
        "name": PLUGIN,
        "ambient_enabled": true,
        "cni_agent_run_dir": run_dir,
        "exclude_namespaces": excluded,
        "pod_namespace": own_namespace,
    })
}

#[derive(Debug, Clone, PartialEq)]
pub(crate) enum FileChange {
    /// Creates or replaces the whole file.
    Write {
        name: String,
        list: Value,
    },
    Remove {
        name: String,
    },
}

#[derive(Debug, PartialEq)]
pub(crate) struct InstallPlan {
    pub changes: Vec<FileChange>,
    /// The file through which the runtime calls the plugin once the changes are applied.
    pub file: Result<String, NotInstalled>,
}

/// Why the plugin cannot be made active.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum NotInstalled {
    #[error("no primary CNI configuration exists yet{}", format_skipped(.0))]
    NoPrimary(Vec<String>),
    #[error(
        "{owned_file} does not sort first: the runtime uses {first}; set ISTIO_OWNED_CNI_CONFIG_FILENAME to a name that sorts before it"
    )]
    NotFirst { owned_file: String, first: String },
    #[error("{file}: cniVersion {version:?}: the plugin supports only {VERSIONS:?}")]
    UnsupportedVersion { file: String, version: String },
}

fn format_skipped(files: &[String]) -> String {
    match files {
        [] => String::new(),
        files => format!("; skipped: {}", files.join(", ")),
    }
}

/// Computes the changes that install the plugin.
pub(crate) fn plan(files: &ConfigFiles, desired: &DesiredConfig) -> InstallPlan {
    if desired.mode == InstallMode::Standalone {
        return standalone(files, &desired.entry);
    }
    let (first, list) = match primary(files, &desired.owned_file) {
        Ok(found) => found,
        // Keep an existing owned file. Without it, pods would start uncaptured once the primary returns.
        Err(error) => {
            return InstallPlan {
                changes: Vec::new(),
                file: Err(error),
            };
        }
    };
    if let Err(error) = check_version(first, &list) {
        return InstallPlan {
            changes: Vec::new(),
            file: Err(error),
        };
    }
    let mode = if is_multus(&list) {
        InstallMode::Chained
    } else {
        desired.mode
    };
    let mut changes = Vec::new();
    let name = match mode {
        InstallMode::Chained => conflist_name(first),
        _ => desired.owned_file.clone(),
    };
    let current = parse_file(files, &name);
    let updated = with_plugin(list, &desired.entry);
    if current.and_then(with_plugin_last).as_ref() != Some(&updated) {
        changes.push(FileChange::Write {
            name: name.clone(),
            list: updated,
        });
    }
    if mode == InstallMode::Chained {
        let replaced = [first, &desired.owned_file].into_iter();
        let replaced = replaced.filter(|old| **old != name && files.contains_key(*old));
        changes.extend(replaced.map(|name| FileChange::Remove { name: name.clone() }));
    }
    let file = match name <= *first {
        true => Ok(name),
        false if mode == InstallMode::Chained => Ok(name),
        false => Err(NotInstalled::NotFirst {
            owned_file: name,
            first: first.clone(),
        }),
    };
    InstallPlan { changes, file }
}

fn standalone(files: &ConfigFiles, entry: &Value) -> InstallPlan {
    let (name, mut list) = (STANDALONE_FILE.to_owned(), entry.clone());
    list["cniVersion"] = DEFAULT_CNI_VERSION.into();
    let changes = match parse_file(files, &name) {
        Some(current) if current == list => Vec::new(),
        _ => vec![FileChange::Write {
            name: name.clone(),
            list,
        }],
    };
    InstallPlan {
        changes,
        file: Ok(name),
    }
}

fn is_multus(list: &Map<String, Value>) -> bool {
    let plugins = list.get("plugins").and_then(Value::as_array);
    let mut plugins = plugins.into_iter().flatten();
    plugins.any(|plugin| plugin_type(plugin).is_ok_and(|kind| kind.starts_with("multus")))
}

/// The types of the plugins that run before ours, which identify the cluster's CNI.
pub(crate) fn primary_plugins(files: &ConfigFiles, owned_file: &str) -> Vec<String> {
    let Ok((_, list)) = primary(files, owned_file) else {
        return Vec::new();
    };
    let plugins = list.get("plugins").and_then(Value::as_array);
    let others = plugins
        .into_iter()
        .flatten()
        .filter(|plugin| !is_ours(plugin));
    others
        .filter_map(|plugin| plugin["type"].as_str().map(str::to_owned))
        .collect()
}

/// Computes the changes that remove the plugin from all configurations.
pub(crate) fn plan_removal(files: &ConfigFiles, owned_file: &str) -> Vec<FileChange> {
    let change_for = |name: &String| {
        if name == owned_file || name == STANDALONE_FILE {
            return Some(FileChange::Remove { name: name.clone() });
        }
        remove_plugins(name, parse_file(files, name)?, is_ours)
    };
    files.keys().filter_map(change_for).collect()
}

/// Computes the changes that leave only the entries of Istio's agent. Returns `None` until one of those is active.
pub(crate) fn plan_cleanup(files: &ConfigFiles) -> Option<Vec<FileChange>> {
    // Istio's plugin has the same type. Only its entry has this key.
    let is_istios = |plugin: &Value| is_ours(plugin) && plugin.get("plugin_log_level").is_some();
    let is_stale = |plugin: &Value| is_ours(plugin) && !is_istios(plugin);
    let mut parsed = files
        .keys()
        .filter_map(|name| Some((name, parse_file(files, name)?)));
    let has_istio_entry = |file: &Value| {
        is_istios(file)
            || file["plugins"]
                .as_array()
                .is_some_and(|plugins| plugins.iter().any(is_istios))
    };
    let is_active = match parse_file(files, STANDALONE_FILE) {
        Some(_) => parsed.clone().any(|(_, file)| has_istio_entry(&file)),
        None => has_istio_entry(&parsed.next()?.1),
    };
    let change_for = |(name, file): (&String, Value)| match is_stale(&file) {
        true => Some(FileChange::Remove { name: name.clone() }),
        false => remove_plugins(name, file, is_stale),
    };
    is_active.then(|| parsed.filter_map(change_for).collect())
}

/// The change that removes the matching plugins from a conflist, if it has any.
fn remove_plugins(
    name: &str,
    mut list: Value,
    unwanted: impl Fn(&Value) -> bool,
) -> Option<FileChange> {
    let plugins = list.get_mut("plugins")?.as_array_mut()?;
    let (name, before) = (name.to_owned(), plugins.len());
    plugins.retain(|plugin| !unwanted(plugin));
    match plugins.len() {
        remaining if remaining == before => None,
        0 => Some(FileChange::Remove { name }),
        _ => Some(FileChange::Write { name, list }),
    }
}

/// The first valid configuration other than the owned file, as a conflist.
fn primary<'a>(
    files: &'a ConfigFiles,
    owned_file: &str,
) -> Result<(&'a String, Map<String, Value>), NotInstalled> {
    let mut skipped = Vec::new();
    for (name, content) in files.iter().filter(|(name, _)| *name != owned_file) {
        let list = content.as_ref().map_err(String::clone);
        match list.and_then(|bytes| parse_conflist(name, bytes)) {
            Ok(list) => return Ok((name, list)),
            Err(reason) => skipped.push(format!("{name}: {reason}")),
        }
    }
    Err(NotInstalled::NoPrimary(skipped))
}

/// Parses a file as a conflist. A single-plugin configuration is wrapped in one.
fn parse_conflist(name: &str, bytes: &[u8]) -> Result<Map<String, Value>, String> {
    let value: Value = serde_json::from_slice(bytes).map_err(|cause| cause.to_string())?;
    let Value::Object(mut object) = value else {
        return Err("not a JSON object".to_owned());
    };
    if name.ends_with(".conflist") {
        let plugins = object.get("plugins").and_then(Value::as_array);
        let plugins = plugins.ok_or("`plugins` is not a list")?;
        let other = plugins.iter().filter(|plugin| !is_ours(plugin));
        let mut others = 0;
        for plugin in other {
            plugin_type(plugin)?;
            others += 1;
        }
        return match others {
            0 => Err("`plugins` names no other plugin".to_owned()),
            _ => Ok(object),
        };
    }
    let single = Value::Object(object.clone());
    if plugin_type(&single)? == PLUGIN {
        return Err("it contains only our plugin".to_owned());
    }
    let version = object.remove("cniVersion");
    let known = version.filter(|version| {
        let known = |version: &str| VERSIONS.contains(&version);
        version.as_str().is_some_and(known)
    });
    let name = object.get("name").cloned();
    let list = json!({
        "cniVersion": known.unwrap_or_else(|| DEFAULT_CNI_VERSION.into()),
        // Keep the network name: IPAM allocations are stored under it.
        "name": name.unwrap_or_else(|| DEFAULT_NETWORK_NAME.into()),
        "plugins": [object],
    });
    match list {
        Value::Object(list) => Ok(list),
        _ => unreachable!("it was written as an object"),
    }
}

fn plugin_type(plugin: &Value) -> Result<&str, String> {
    let kind = plugin.get("type").and_then(Value::as_str);
    kind.filter(|kind| !kind.is_empty())
        .ok_or_else(|| "a plugin without `type`".to_owned())
}

fn is_ours(plugin: &Value) -> bool {
    plugin.get("type").and_then(Value::as_str) == Some(PLUGIN)
}

/// Rejects CNI versions that the plugin does not support, because every ADD would fail.
fn check_version(file: &str, list: &Map<String, Value>) -> Result<(), NotInstalled> {
    let version = list
        .get("cniVersion")
        .and_then(Value::as_str)
        .unwrap_or_default();
    // With `cniVersions`, the runtime picks the highest version that it supports.
    let offered = list.get("cniVersions").and_then(Value::as_array);
    let offered = offered.into_iter().flatten().filter_map(Value::as_str);
    let unknown = offered
        .chain(
            [version]
                .into_iter()
                .filter(|_| !list.contains_key("cniVersions")),
        )
        .find(|version| !VERSIONS.contains(version));
    match unknown {
        None => Ok(()),
        Some(version) => Err(NotInstalled::UnsupportedVersion {
            file: file.to_owned(),
            version: version.to_owned(),
        }),
    }
}

fn with_plugin(mut list: Map<String, Value>, entry: &Value) -> Value {
    if let Some(plugins) = list.get_mut("plugins").and_then(Value::as_array_mut) {
        plugins.retain(|plugin| !is_ours(plugin));
        plugins.push(entry.clone());
    }
    Value::Object(list)
}

/// Moves our entry to the end, to compare a list with the desired one. Other installers, such as Linkerd's, insist on the last place,
/// so any will do but the first, where the pod has no interface yet.
fn with_plugin_last(mut list: Value) -> Option<Value> {
    let plugins = list.get_mut("plugins")?.as_array_mut()?;
    let position = plugins.iter().position(is_ours).filter(|at| *at > 0)?;
    plugins[position..].rotate_left(1);
    Some(list)
}

/// A file's current content, if it is valid JSON.
fn parse_file(files: &ConfigFiles, name: &str) -> Option<Value> {
    serde_json::from_slice(files.get(name)?.as_ref().ok()?).ok()
}

/// Runtimes read `.conf` and `.json` files as a single plugin, so a list needs the `.conflist` extension.
fn conflist_name(name: &str) -> String {
    match name.rsplit_once('.') {
        Some((stem, "conf" | "json")) => format!("{stem}.conflist"),
        _ => name.to_owned(),
    }
}

#[cfg(test)]
mod tests;
