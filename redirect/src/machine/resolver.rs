// SPDX-License-Identifier: Apache-2.0
//! Checks that ztunnel can resolve the control plane's name. A resolver on the loopback address cannot do that for it: its own
//! queries are captured, and get no answer until ztunnel has reached the control plane.

use std::fs;
use std::net::IpAddr;
use std::path::{Path, PathBuf};

const DEFAULT_FILE: &str = "/etc/resolv.conf";

#[derive(Debug, thiserror::Error)]
#[error(
    "{} lists only loopback servers, so ztunnel cannot resolve the control plane's name {host}; set RESOLV_CONF to a file with the servers that they forward to, or use the control plane's address",
    file.display()
)]
pub(super) struct LoopbackResolver {
    file: PathBuf,
    host: String,
}

pub(super) fn check(control_plane: &str, file: Option<&Path>) -> Option<LoopbackResolver> {
    let authority = control_plane.rsplit("://").next()?;
    let host = authority.split(':').next()?;
    if host.is_empty() || host.starts_with('[') || host.parse::<IpAddr>().is_ok() {
        return None;
    }

    // With systemd-resolved's stub, ztunnel reads that program's own list.
    let is_stub =
        fs::read_link(DEFAULT_FILE).is_ok_and(|target| target.ends_with("stub-resolv.conf"));
    let file = file.or((!is_stub).then_some(Path::new(DEFAULT_FILE)))?;
    let text = fs::read_to_string(file).ok()?;
    let servers = Vec::from_iter(text.lines().filter_map(|line| {
        let address = line
            .trim_start()
            .strip_prefix("nameserver")?
            .split_whitespace()
            .next()?;
        address.parse::<IpAddr>().ok()
    }));

    // Early in a boot, the file may have no servers yet.
    (!servers.is_empty() && servers.iter().all(IpAddr::is_loopback)).then(|| LoopbackResolver {
        file: file.to_owned(),
        host: host.to_owned(),
    })
}
