// SPDX-License-Identifier: Apache-2.0
//! Warns of selected resources that the mesh does not know. They are still tapped, since they may be created later.

use std::sync::Arc;

use crate::client::proxies::{Proxy, ProxyKind};
use crate::client::response::ConfigDump;
use crate::client::ztunnels::CONFIG_DUMP;

/// Asks one ztunnel. Without its response, nothing is known to be missing.
pub(super) fn warnings(selectors: &[String], proxies: &[Arc<Proxy>]) -> Vec<String> {
    let is_ztunnel = |proxy: &&Arc<Proxy>| proxy.kind == ProxyKind::Ztunnel;
    let ztunnel = proxies.iter().find(is_ztunnel);
    let ztunnel = ztunnel.filter(|_| !selectors.is_empty());
    let dump = ztunnel.and_then(|ztunnel| ztunnel.admin().json(CONFIG_DUMP).ok());
    dump.map_or_else(Vec::new, |dump| missing_from(&dump, selectors))
}

fn missing_from(dump: &ConfigDump, selectors: &[String]) -> Vec<String> {
    // Such a ztunnel knows only part of the mesh.
    if dump.state.is_on_demand() {
        return Vec::new();
    }
    let warning = |selector: &String| {
        let (kind, name) = selector.split_once('/')?;
        let (namespace, object) = name.split_once('/').unwrap_or((name, ""));
        let mut workloads = dump
            .mesh
            .workloads
            .iter()
            .filter(|it| it.namespace == namespace);
        let mut services = dump
            .mesh
            .services
            .iter()
            .filter(|it| it.namespace == namespace);
        let exists = match kind {
            "namespace" => workloads.next().is_some() || services.next().is_some(),
            "workload" => workloads.any(|workload| workload.workload_name == object),
            "pod" => workloads.any(|workload| workload.name == object),
            _ => services.any(|service| service.name == object),
        };
        (!exists).then(|| format!("the mesh has no {kind} {name} now"))
    };
    selectors.iter().filter_map(warning).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::client::response::Response as _;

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
        assert_eq!(
            missing_from(&ConfigDump::from_json(&dump).unwrap(), &selectors),
            expected
        );
        dump["config"] = json!({"xdsOnDemand": true});
        assert!(missing_from(&ConfigDump::from_json(&dump).unwrap(), &selectors).is_empty());
    }
}
