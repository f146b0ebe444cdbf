// SPDX-License-Identifier: Apache-2.0
//! Admin, health and monitoring routes of the daemons: port, method, path, query parameters, status and JSON keys.

use anyhow::Result;
use serde_json::Value;

use crate::compatibility::golden::Names;
use crate::compatibility::lab::{self, WAYPOINT};

/// Each daemon, and where an instance of it runs.
pub(crate) const DAEMONS: [(&str, &str); 4] = [
    ("istiod-lite", "istiod-lite"),
    ("redirect", "node-a"),
    ("waypoint", WAYPOINT),
    ("ztunnel", "node-a"),
];

/// Each subject in `routes.txt` is a request to send: `DAEMON PORT METHOD PATH`.
#[test]
fn routes_keep_their_status() {
    lab::check("routes", |names| {
        for (route, _) in Names::read("routes").lines() {
            names.add(route, &send(route)?.status);
        }
        Ok(())
    });
}

#[test]
fn pages_keep_their_json_keys() {
    lab::check("admin-json", |names| {
        lab::send_traffic()?;
        let lab = lab::lab();
        let connection = lab.hold("shop/client", lab.v4("shop/web-a", 9000)?)?;
        for route in [
            "istiod-lite 8080 GET /debug/ca",
            "istiod-lite 8080 GET /debug/cluster_probe",
            "istiod-lite 8080 GET /debug/clusterz",
            "istiod-lite 8080 GET /debug/config_dump",
            "istiod-lite 8080 GET /debug/connections",
            "istiod-lite 8080 GET /debug/problems",
            "waypoint 15000 GET /config_dump",
            "waypoint 15000 GET /debug/drain",
            "waypoint 15000 GET /debug/dry-run",
            "waypoint 15000 GET /debug/rules",
            "ztunnel 15000 GET /config_dump",
            "ztunnel 15000 GET /debug/drain",
            "ztunnel 15000 GET /debug/dry-run",
            "ztunnel 15000 GET /debug/explain?source=shop/client&destination=behind-json.shop&port=80",
            "ztunnel 15000 GET /debug/explain?source=shop/client&destination=vault.shop&port=80",
            "ztunnel 15000 GET /debug/explain?source=shop/client&destination=outside/legacy&port=80",
        ] {
            let parts: Vec<&str> = route.split([' ', '?']).collect();
            let page: Value = serde_json::from_str(&send(route)?.body).unwrap_or_default();
            names.add_json(&format!("{} {}", parts[0], parts[3]), &page);
        }
        connection.close().map(drop)
    });
}

fn send(route: &str) -> Result<lab::Response> {
    let parts: Vec<&str> = route.splitn(3, ' ').collect();
    let (_, location) = DAEMONS.iter().find(|(name, _)| *name == parts[0]).unwrap();
    lab::request(location, parts[1].parse()?, parts[2])
}
