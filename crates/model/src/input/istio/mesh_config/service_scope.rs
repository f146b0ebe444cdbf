// SPDX-License-Identifier: Apache-2.0
//! MeshConfig's `serviceScopeConfigs`: which Services are global.

use kinds::LabelSelector;
use serde::Deserialize;

use super::selector_error;
use crate::input::gateway_api::gateway::selector_matches;
use crate::object::Labels;
use crate::wellknown;

/// Selects the global Services, in this cluster and in the remote ones. By default those with the label
/// `istio.io/global=true`.
#[derive(Debug, Clone, PartialEq)]
pub struct ServiceScope(Vec<Rule>);

/// An entry with the scope `GLOBAL`. As in Istio, a `LOCAL` entry does not override it.
#[derive(Debug, Clone, PartialEq, Default)]
struct Rule {
    namespaces: LabelSelector,
    services: LabelSelector,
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
        let mut rule = Rule::default();
        let requirement = serde_json::json!([
            {"key": wellknown::GLOBAL, "operator": "In", "values": ["true"]},
        ]);
        rule.services.match_expressions = serde_json::from_value(requirement).ok();
        Self(vec![rule])
    }
}

impl ServiceScope {
    /// # Errors
    /// The path of the invalid field below `serviceScopeConfigs`, and the cause.
    pub(super) fn parse(entries: Vec<serde_json::Value>) -> Result<Self, (String, String)> {
        let mut rules = Vec::new();
        for (position, entry) in entries.into_iter().enumerate() {
            let at = |field: &'static str| move |reason| (format!("[{position}]{field}"), reason);
            let raw: RawRule =
                serde_json::from_value(entry).map_err(|error| at("")(error.to_string()))?;
            let rule = Rule {
                namespaces: selector(raw.namespace_selector).map_err(at(".namespaceSelector"))?,
                services: selector(raw.services_selector).map_err(at(".servicesSelector"))?,
            };
            match raw.scope.as_deref() {
                Some("GLOBAL") => rules.push(rule),
                None | Some("LOCAL") => {}
                Some(other) => {
                    return Err(at(".scope")(format!("{other:?} is not LOCAL or GLOBAL")));
                }
            }
        }
        Ok(Self(rules))
    }

    pub(crate) fn is_global(&self, namespace: &Labels, service: &Labels) -> bool {
        self.0.iter().any(|rule| {
            selector_matches(&rule.namespaces, namespace)
                && selector_matches(&rule.services, service)
        })
    }

    /// Whether a namespace with the labels `a` may have other global Services than one with the labels `b`.
    pub(crate) fn distinguishes(&self, a: &Labels, b: &Labels) -> bool {
        let mut selectors = self.0.iter().map(|rule| &rule.namespaces);
        selectors.any(|selector| selector_matches(selector, a) != selector_matches(selector, b))
    }
}

/// A missing selector matches everything. So would a misspelled one, which is therefore an error.
fn selector(value: Option<serde_json::Value>) -> Result<LabelSelector, String> {
    let Some(value) = value else {
        return Ok(LabelSelector::default());
    };
    let mut keys = value.as_object().into_iter().flat_map(|map| map.keys());
    if let Some(key) = keys.find(|key| !matches!(key.as_str(), "matchLabels" | "matchExpressions"))
    {
        return Err(format!("{key:?} is not matchLabels or matchExpressions"));
    }
    let selector = serde_json::from_value(value).map_err(|error| error.to_string())?;
    selector_error(&selector).map_or(Ok(selector), Err)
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
