// SPDX-License-Identifier: Apache-2.0
//! The table of `ambient cluster list`, from the entries of `/debug/clusterz`. Pure.

use serde_json::Value;

use crate::json::{items, text};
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

pub(super) fn table(clusters: &[Value]) -> String {
    table::render(&HEADINGS, &clusters.iter().map(row).collect::<Vec<_>>())
}

fn row(cluster: &Value) -> Vec<String> {
    let field = |key: &str| text(&cluster[key]);
    let is_local = field("secretName").is_empty();
    let remote = |key: &str| if is_local { String::new() } else { field(key) };
    let gateways: Vec<String> = items(cluster, "gateways")
        .into_iter()
        .map(address)
        .collect();
    let reasons = ["refused", "lastError"].map(|key| cluster[key].as_str());
    let cells = [
        field("id"),
        field("network"),
        if is_local {
            "local".to_owned()
        } else {
            field("syncStatus")
        },
        gateways.join(","),
        remote("services"),
        remote("endpoints"),
        field("secretName"),
        reasons.into_iter().flatten().collect::<Vec<_>>().join("; "),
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
pub(super) fn address(gateway: &Value) -> String {
    let (host, port) = (text(&gateway["address"]), &gateway["port"]);
    match host.contains(':') {
        true => format!("[{host}]:{port}"),
        false => format!("{host}:{port}"),
    }
}
