// SPDX-License-Identifier: Apache-2.0
//! The table of `ambient cluster list`, from the entries of `/debug/clusterz`. Pure.

use admin_api::istiod::clusters::ClusterStatus;

use crate::table;

const HEADINGS: [&str; 8] = [
    "NAME",
    "NETWORK",
    "STATE",
    "GATEWAYS",
    "SERVICES",
    "ENDPOINTS",
    "SECRET",
    "REASON",
];

pub(super) fn table(clusters: &[ClusterStatus]) -> String {
    table::render(&HEADINGS, &clusters.iter().map(row).collect::<Vec<_>>())
}

fn row(cluster: &ClusterStatus) -> Vec<String> {
    let is_local = cluster.secret_name.is_empty();
    let remote = |count: usize| {
        if is_local {
            String::new()
        } else {
            count.to_string()
        }
    };
    let state = if is_local {
        "local".to_owned()
    } else {
        cluster.sync_status.to_string()
    };
    let gateways = cluster
        .gateways
        .iter()
        .map(|gateway| address(&gateway.address, gateway.port));
    let reasons = cluster.refused.iter().chain(&cluster.last_error);

    let cells = [
        cluster.id.clone(),
        cluster.network.clone(),
        state,
        Vec::from_iter(gateways).join(","),
        remote(cluster.services),
        remote(cluster.endpoints),
        cluster.secret_name.clone(),
        Vec::from_iter(reasons.cloned()).join("; "),
    ];
    let or_dash = |cell: String| {
        if cell.is_empty() {
            "-".to_owned()
        } else {
            cell
        }
    };
    cells.map(or_dash).into()
}

/// A gateway's HOST:PORT.
pub(super) fn address(host: &str, port: u16) -> String {
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}
