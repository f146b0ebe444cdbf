// SPDX-License-Identifier: Apache-2.0
//! Collects the node and cluster settings that the preflight checks evaluate.

use std::collections::BTreeMap;
use std::path::Path;

use capture::Netns;
use cluster::{Connection, RequestError};
use http::Request;

use super::checks::{self, CniFiles, ConntrackUsage};
use super::{Finding, Level};
use crate::rules::probes::ProbeMode;

fn host_path(root: &Path, path: &Path) -> std::path::PathBuf {
    root.join(path.strip_prefix("/").unwrap_or(path))
}

/// The runtime's network configurations, by name.
pub(super) fn configurations(root: &Path, dir: &Path) -> CniFiles {
    let path = host_path(root, dir);
    let with_path = |error: std::io::Error| format!("{}: {error}", path.display());
    let entries = std::fs::read_dir(&path).map_err(with_path)?;
    let mut files = BTreeMap::new();
    for entry in entries {
        let entry = entry.map_err(with_path)?;
        if let Some(name) = entry.file_name().to_str() {
            let content = std::fs::read(entry.path()).map_err(|error| error.to_string());
            files.insert(name.to_owned(), content);
        }
    }
    Ok(files)
}

/// Checks the node's network sysctls. The kernel shows those of the reader's network namespace.
pub(super) fn sysctls(root: &Path, host_netns: Option<&Path>, files: &CniFiles) -> Vec<Finding> {
    let read = || {
        let demux = std::fs::read_to_string(host_path(
            root,
            "/proc/sys/net/ipv4/tcp_early_demux".as_ref(),
        ));
        let findings = [
            checks::conntrack(&conntrack_usage(root)),
            checks::security_groups(files, &demux.unwrap_or_default()),
        ];
        findings.into_iter().flatten().collect()
    };
    let Some(path) = host_netns else {
        return read();
    };
    let entered = Netns::open(path).and_then(|netns| netns.enter(read));
    entered.unwrap_or_else(|error| {
        let message = format!("{}: {error}", path.display());
        vec![Finding::problem(
            "network namespace of the node",
            Level::Failure,
            message,
            "HOST_NETNS of the agent",
        )]
    })
}

/// Reads the conntrack table's usage, if available.
pub(super) fn conntrack_usage(root: &Path) -> Option<ConntrackUsage> {
    let number = |name: &str| -> Option<u64> {
        let path = host_path(root, Path::new("/proc/sys/net/netfilter")).join(name);
        std::fs::read_to_string(path).ok()?.trim().parse().ok()
    };
    Some(ConntrackUsage {
        count: number("nf_conntrack_count")?,
        limit: number("nf_conntrack_max")?,
    })
}

/// Reads the node's `resolv.conf`. Falls back to our own, which is the same in a `hostNetwork` pod without the host
/// mount.
pub(super) fn resolv_conf(root: &Path) -> Result<String, String> {
    const RESOLV_CONF: &str = "/etc/resolv.conf";
    let path = host_path(root, Path::new(RESOLV_CONF));
    let text = std::fs::read_to_string(&path).or_else(|_| std::fs::read_to_string(RESOLV_CONF));
    text.map_err(|error| format!("{}: {error}", path.display()))
}

/// Checks the settings of Cilium and Calico. Without a kubeconfig, uses the pod's service account.
pub(super) fn cluster(
    kubeconfig: Option<&Path>,
    files: &CniFiles,
    probes: ProbeMode,
) -> Vec<Finding> {
    checks::cni_settings(files, probes, |path| get_object(kubeconfig, path))
}

/// Gets an object from the API server. Returns `None` if it does not exist.
fn get_object(kubeconfig: Option<&Path>, path: &str) -> Result<Option<serde_json::Value>, String> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .map_err(|error| error.to_string())?;
    runtime.block_on(async {
        let connection = Connection::open(kubeconfig).await;
        let client = connection
            .and_then(|connection| connection.client())
            .map_err(|error| error.to_string())?;
        let request = Request::get(path).body(Vec::new());
        let request = request.map_err(|error| error.to_string())?;
        match client.call(request).await {
            Ok(object) => Ok(Some(object)),
            Err(RequestError::Status { code: 404, .. }) => Ok(None),
            Err(error) => Err(error.to_string()),
        }
    })
}
