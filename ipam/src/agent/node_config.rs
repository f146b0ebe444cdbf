// SPDX-License-Identifier: Apache-2.0

//! Per-node settings from CiliumNodeConfigs, which are read at start-up.

use std::collections::BTreeMap;

use cluster::RequestError;
use ipam_core::resource::{Metadata, Node, unknown_fields};
use kinds::LabelSelector;
use kinds::labels::Selector;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tracing::{info, warn};

use super::config::{Settings, parse_pool_name, parse_pre_allocation};
use crate::api::{Api, Resource};

const NODE_CONFIGS: Resource = Resource {
    group: "cilium.io",
    versions: &["v2", "v2alpha1"],
    kind: "CiliumNodeConfig",
    plural: "ciliumnodeconfigs",
};

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct NodeConfig {
    metadata: Metadata,
    spec: Spec,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    /// If absent, no node is selected.
    node_selector: Option<LabelSelector>,
    defaults: BTreeMap<String, String>,
}

/// The CiliumNodeConfigs of a namespace, or none if their CRD is not installed.
pub(super) async fn list(api: &Api, namespace: &str) -> Result<Vec<Value>, RequestError> {
    match api.list(&NODE_CONFIGS, namespace).await {
        Err(error) if error.code() == Some(404) => Ok(Vec::new()),
        result => result,
    }
}

/// Merges the settings of the objects that select `node`. Of two that set the same key, the later name wins.
pub(super) fn merge(mut objects: Vec<Value>, node: &Node) -> BTreeMap<String, String> {
    let name = |object: &Value| {
        object["metadata"]["name"]
            .as_str()
            .unwrap_or_default()
            .to_owned()
    };
    objects.sort_by_cached_key(name);
    let valid = objects.iter().filter_map(|object| {
        let report = |error: &String| {
            warn!(
                name = name(object),
                error, "ignoring invalid CiliumNodeConfig"
            )
        };
        defaults_for(object, node).inspect_err(report).ok()
    });
    valid.flatten().collect()
}

/// Overrides the flags with the result of [`merge`].
pub(super) fn apply(defaults: &BTreeMap<String, String>, settings: &mut Settings) {
    for (key, value) in defaults {
        let result = match key.as_str() {
            "ipam-default-ip-pool" => {
                parse_pool_name(value).map(|pool| settings.default_pool = pool)
            }
            "ipam-multi-pool-pre-allocation" => {
                parse_pre_allocation(value).map(|map| settings.pre_allocation = map)
            }
            _ => Err("is not supported per node".into()),
        };
        match result {
            Ok(()) => info!(key, value, "applied a setting of a CiliumNodeConfig"),
            Err(reason) => warn!(key, "ignoring a setting of a CiliumNodeConfig: it {reason}"),
        }
    }
}

fn defaults_for(object: &Value, node: &Node) -> Result<BTreeMap<String, String>, String> {
    let config = NodeConfig::deserialize(object).map_err(|error| error.to_string())?;
    if let Some(field) = unknown_fields(object, &config).first() {
        return Err(format!("unknown field {field}"));
    }
    let Some(selector) = config.spec.node_selector else {
        return Ok(BTreeMap::new());
    };
    let selector =
        Selector::parse(&selector).map_err(|error| format!("spec.nodeSelector: {error}"))?;
    Ok(if selector.matches(&node.metadata.labels) {
        config.spec.defaults
    } else {
        BTreeMap::new()
    })
}
