// SPDX-License-Identifier: Apache-2.0
//! MeshConfig's `serviceScopeConfigs`: which Services are global.

use kinds::labels::{Requirement, Selector};
use serde::Deserialize;

use crate::object::Labels;
use crate::wellknown;

/// Selects the global Services, in this cluster and in the remote ones. By default those with the label
/// `istio.io/global=true`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct ServiceScope(Vec<Rule>);

/// An entry with the scope `GLOBAL`. As in Istio, a `LOCAL` entry does not override it.
#[derive(Debug, Clone, PartialEq)]
struct Rule {
    namespaces: Selector,
    services: Selector,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct RawRule {
    namespace_selector: Option<serde_json::Value>,
    services_selector: Option<serde_json::Value>,
    scope: Option<String>,
}

impl Default for ServiceScope {
    /// The rule of Istio's ambient profile.
    fn default() -> Self {
        Self(vec![Rule {
            namespaces: Selector::default(),
            services: Selector::from_iter([Requirement::equals(wellknown::GLOBAL, "true")]),
        }])
    }
}

impl ServiceScope {
    /// # Errors
    /// The path of the invalid field below `serviceScopeConfigs`, and the cause.
    pub(super) fn parse(entries: Vec<serde_json::Value>) -> Result<Self, (String, String)> {
        let mut rules = Vec::new();
        for (position, entry) in entries.into_iter().enumerate() {
            let path = |field: &str| format!("[{position}]{field}");
            let at = |field| move |error: serde_json::Error| (path(field), error.to_string());
            let raw: RawRule = serde_json::from_value(entry).map_err(at(""))?;
            let rule = Rule {
                namespaces: selector(raw.namespace_selector).map_err(at(".namespaceSelector"))?,
                services: selector(raw.services_selector).map_err(at(".servicesSelector"))?,
            };
            match raw.scope.as_deref() {
                Some("GLOBAL") => rules.push(rule),
                None | Some("LOCAL") => {}
                Some(other) => {
                    return Err((path(".scope"), format!("{other:?} is not LOCAL or GLOBAL")));
                }
            }
        }
        Ok(Self(rules))
    }

    pub(crate) fn is_global(&self, namespace: &Labels, service: &Labels) -> bool {
        let mut rules = self.0.iter();
        rules.any(|rule| rule.namespaces.matches(namespace) && rule.services.matches(service))
    }

    /// Whether a namespace with the labels `a` may have other global Services than one with the labels `b`.
    pub(crate) fn distinguishes(&self, a: &Labels, b: &Labels) -> bool {
        let mut selectors = self.0.iter().map(|rule| &rule.namespaces);
        selectors.any(|selector| selector.matches(a) != selector.matches(b))
    }
}

/// A missing selector matches everything.
fn selector(value: Option<serde_json::Value>) -> serde_json::Result<Selector> {
    value.map_or(Ok(Selector::default()), serde_json::from_value)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn labels(key: &str, value: &str) -> Labels {
        [(key.to_owned(), value.to_owned())].into()
    }

    #[test]
    fn the_default_is_the_rule_of_the_ambient_profile() {
        let profile = json!({"scope": "GLOBAL", "servicesSelector": {"matchExpressions": [
            {"key": "istio.io/global", "operator": "In", "values": ["true"]}]}});
        let scope = ServiceScope::default();
        assert_eq!(ServiceScope::parse(vec![profile]).as_ref(), Ok(&scope));
        assert!(scope.is_global(&Labels::new(), &labels("istio.io/global", "true")));
        assert!(!scope.is_global(&labels("istio.io/global", "true"), &Labels::new()));
    }

    #[test]
    fn a_local_entry_does_not_override_a_global_one() {
        let shared = json!({"scope": "GLOBAL", "namespaceSelector": {"matchLabels": {"a": "b"}}});
        let scope = ServiceScope::parse(vec![json!({"scope": "LOCAL"}), shared]).unwrap();
        assert!(scope.is_global(&labels("a", "b"), &Labels::new()));
        assert!(!scope.is_global(&labels("a", "c"), &labels("istio.io/global", "true")));
    }

    #[test]
    fn a_misspelled_entry_is_an_error_and_does_not_select_everything() {
        for (entry, field) in [
            (json!({"scope": "GLOBAL", "serviceSelector": {}}), "[0]"),
            (json!({"scope": "Global"}), "[0].scope"),
            (
                json!({"scope": "GLOBAL", "servicesSelector": {"app": "web"}}),
                "[0].servicesSelector",
            ),
        ] {
            assert_eq!(ServiceScope::parse(vec![entry]).unwrap_err().0, field);
        }
    }
}
