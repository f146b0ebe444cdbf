// SPDX-License-Identifier: Apache-2.0
//! Istio's MeshConfig, as the control plane parses it, for the installer and the connectivity test.

use chart::Values;
use kinds::Problem;
use model::Labels;
use model::input::istio::mesh_config::{MeshConfig, parse_text};

use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, NAMESPACES};
use crate::kubernetes::Object;

const CONFIG_MAP: &str = "istio";

pub(crate) fn of_cluster(
    cluster: &Cluster,
    namespace: &str,
    revision: Option<&str>,
) -> Result<MeshConfig, Error> {
    let names = revision
        .map(|revision| format!("{CONFIG_MAP}-{revision}"))
        .into_iter()
        .chain([CONFIG_MAP.to_owned()]);
    for name in names {
        if let Some(map) =
            cluster.find::<Object>(&format!("{NAMESPACES}/{namespace}/configmaps"), &name)?
        {
            let text = map.data.get("mesh").map_or("", String::as_str);
            return parse_text(&name, text).map_err(|problem| {
                Error::new(
                    format_args!("ConfigMap {namespace}/{name}: {}", problem.field),
                    problem.reason,
                )
            });
        }
    }
    Ok(MeshConfig::default())
}

pub(crate) fn of_values(values: &Values) -> Result<MeshConfig, Problem> {
    match values.get("/meshConfig") {
        Some(config) => parse_text(CONFIG_MAP, &config.to_string()),
        None => Ok(MeshConfig::default()),
    }
}

pub(crate) fn discovers(config: &MeshConfig, labels: &Labels) -> bool {
    let selectors = &config.discovery_selectors;
    selectors.is_empty() || selectors.iter().any(|selector| selector.matches(labels))
}

/// These labels of a new namespace, and those that it needs to be discovered.
pub(crate) fn discoverable(config: &MeshConfig, labels: &Labels) -> Option<Labels> {
    let completed = config.discovery_selectors.iter().map(|selector| {
        let required = selector.required_labels().map(|(key, values)| {
            (
                key.to_owned(),
                values.and_then(<[_]>::first).cloned().unwrap_or_default(),
            )
        });
        required.chain(labels.clone()).collect()
    });
    [labels.clone()]
        .into_iter()
        .chain(completed)
        .find(|labels| discovers(config, labels))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_new_namespace_gets_the_labels_of_a_selector_that_it_can_match() {
        let by_name = json!({"matchLabels": {"name": "shop"}});
        for (selectors, expected) in [
            (json!([]), json!({"name": "test"})),
            (json!([by_name]), json!(null)),
            (
                json!([{"matchLabels": {"mesh": true, "tier": 1}}]),
                json!({"name": "test", "mesh": "true", "tier": "1"}),
            ),
            (
                json!([by_name, {"matchLabels": {"mesh": "a"}}]),
                json!({"name": "test", "mesh": "a"}),
            ),
        ] {
            let config =
                parse_text(CONFIG_MAP, &format!("discoverySelectors: {selectors}")).unwrap();
            let labels = Labels::from([("name".to_owned(), "test".to_owned())]);
            assert_eq!(json!(discoverable(&config, &labels)), expected);
        }
    }
}
