// SPDX-License-Identifier: Apache-2.0
//! Warns of selected resources that the mesh does not know. They are still tapped, since they may be created later.

use std::sync::Arc;

use serde_json::Value;

use crate::client::proxies::{Proxy, ProxyKind};
use crate::client::ztunnels::CONFIG_DUMP;
use crate::json::{items, text};

/// Asks one ztunnel. Without its response, nothing is known to be missing.
pub(super) fn warnings(selectors: &[String], proxies: &[Arc<Proxy>]) -> Vec<String> {
    let is_ztunnel = |proxy: &&Arc<Proxy>| proxy.kind == ProxyKind::Ztunnel;
    let ztunnel = proxies.iter().find(is_ztunnel);
    let ztunnel = ztunnel.filter(|_| !selectors.is_empty());
    let dump = ztunnel.and_then(|ztunnel| ztunnel.admin().json(CONFIG_DUMP).ok());
    dump.map_or_else(Vec::new, |dump| missing_from(&dump, selectors))
}

fn missing_from(dump: &Value, selectors: &[String]) -> Vec<String> {
    // Such a ztunnel knows only part of the mesh.
    if text(&dump["config"]["xdsOnDemand"]) == "true" {
        return Vec::new();
    }
    let warning = |selector: &String| {
        let (kind, name) = selector.split_once('/')?;
        let (lists, fields): (&[&str], &[&str]) = match kind {
            "namespace" => (&["workloads", "services"], &["namespace"]),
            "workload" => (&["workloads"], &["namespace", "workloadName"]),
            "pod" => (&["workloads"], &["namespace", "name"]),
            _ => (&["services"], &["namespace", "name"]),
        };
        let has_name = |item: &Value| {
            let mut parts = fields.iter().zip(name.split('/'));
            parts.all(|(field, part)| item[*field] == part)
        };
        let exists = lists.iter().flat_map(|key| items(dump, key)).any(has_name);
        (!exists).then(|| format!("the mesh has no {kind} {name} now"))
    };
    selectors.iter().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_unknown_names_get_a_warning() {
        let mut dump = json!({
            "workloads": [{"namespace": "shop", "workloadName": "web", "name": "web-0"}],
            "services": [{"namespace": "db", "name": "sql"}],
        });
        let known = "namespace/shop namespace/db workload/shop/web pod/shop/web-0 service/db/sql";
        let unknown = "namespace/shp workload/db/web pod/shop/web service/shop/web";
        let selectors = known.split(' ').chain(unknown.split(' '));
        let selectors = Vec::from_iter(selectors.map(str::to_owned));
        let expected = [
            "the mesh has no namespace shp now",
            "the mesh has no workload db/web now",
            "the mesh has no pod shop/web now",
            "the mesh has no service shop/web now",
        ];
        assert_eq!(missing_from(&dump, &selectors), expected);
        dump["config"] = json!({"xdsOnDemand": true});
        assert!(missing_from(&dump, &selectors).is_empty());
    }
}
