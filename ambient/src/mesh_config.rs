// SPDX-License-Identifier: Apache-2.0
//! The fields of Istio's MeshConfig that the installer and the connectivity test depend on.

use std::collections::BTreeMap;

use kinds::labels::Selector;
use serde::Deserialize;

use crate::client::admin::Error;
use crate::client::kubectl::{Cluster, NAMESPACES};
use crate::json::parse_leniently;
use crate::kubernetes::{Object, Reference};

pub(crate) type Labels = BTreeMap<String, String>;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct MeshConfig {
    pub(crate) root_namespace: String,
    pub(crate) discovery_selectors: Vec<Selector>,
    pub(crate) extension_providers: Vec<Reference>,
    pub(crate) trust_domain_aliases: Vec<String>,
}

impl MeshConfig {
    /// Leaves out what is invalid, which `ambient check` reports.
    pub(crate) fn read(
        cluster: &Cluster,
        namespace: &str,
        revision: Option<&str>,
    ) -> Result<Self, Error> {
        let names = revision
            .map(|revision| format!("istio-{revision}"))
            .into_iter()
            .chain(["istio".to_owned()]);
        for name in names {
            if let Some(map) =
                cluster.find::<Object>(&format!("{NAMESPACES}/{namespace}/configmaps"), &name)?
            {
                let document = map
                    .data
                    .get("mesh")
                    .and_then(|yaml| chart::documents(yaml).ok()?.pop());
                return Ok(parse_leniently(&document.unwrap_or_default()));
            }
        }
        Ok(Self::default())
    }

    pub(crate) fn discovers(&self, labels: &Labels) -> bool {
        self.discovery_selectors.is_empty()
            || self
                .discovery_selectors
                .iter()
                .any(|selector| selector.matches(labels))
    }

    /// These labels of a new namespace, and those that it needs to be discovered.
    pub(crate) fn discoverable(&self, labels: &Labels) -> Option<Labels> {
        let completed = self.discovery_selectors.iter().map(|selector| {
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
            .find(|labels| self.discovers(labels))
    }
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
                json!([by_name, {"matchLabels": {"mesh": "a"}}]),
                json!({"name": "test", "mesh": "a"}),
            ),
        ] {
            let config: MeshConfig = parse_leniently(&json!({"discoverySelectors": selectors}));
            let labels = Labels::from([("name".to_owned(), "test".to_owned())]);
            assert_eq!(json!(config.discoverable(&labels)), expected);
        }
    }
}
