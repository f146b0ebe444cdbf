// SPDX-License-Identifier: Apache-2.0
//! Model of MeshConfig: the YAML under the key `mesh` of the ConfigMap `istio` or `istio-<revision>`.

pub(crate) mod defaults;
mod providers;
pub(crate) mod service_scope;
mod settings;
mod spelling;

use k8s_openapi::api::core::v1 as core;
use kinds::labels::{Selector, SelectorError, Validation};
use proto::waypoint as wire;
use proto::waypoint::PathNormalization;
use serde::Deserialize;

pub(crate) use self::providers::{Provider, ProviderKind};
use self::service_scope::ServiceScope;
use self::settings::Keys;
pub use self::settings::Settings;
pub(crate) use self::settings::{
    Encoding, HttpOnlyDeny, InsecureSkipVerify, SourceBehindWaypoint, field,
};
pub use self::spelling::MESH_CONFIG_TYPE;
use crate::object::{Labels, Problem};
use crate::wellknown;

/// The mesh's configuration.
#[derive(Debug, Clone, PartialEq, Default)]
pub struct MeshConfig {
    /// `serviceEntryVisibility`. If unset, all ServiceEntries are public.
    pub(crate) visibility: Option<VisibilityRules>,
    /// How waypoints normalize request paths.
    pub(crate) path_normalization: PathNormalization,
    /// Trust domains that are treated as the mesh's own.
    pub trust_domain_aliases: Vec<String>,
    /// `numTrustedProxies`: how many proxies in front of a waypoint are trusted to report the client address.
    pub(crate) trusted_hops: u32,
    /// `proxyProtocol`: whether connections to gateways start with a PROXY protocol header.
    pub(crate) proxy_protocol: bool,
    /// The extension providers that policies and telemetry refer to.
    pub(crate) providers: Vec<Provider>,
    /// Only namespaces that match one of these are indexed. Empty means all.
    pub discovery_selectors: Vec<Selector>,
    /// Which Services are global.
    pub(crate) service_scope: ServiceScope,
    /// The other keys.
    pub settings: Settings,
    /// `None` for the defaults that apply without a ConfigMap.
    pub(crate) origin: Option<Origin>,
}

/// What a configuration was parsed from.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Origin {
    pub(crate) config_map: String,
    pub(crate) text: String,
}

/// Which clients can see the ServiceEntries of a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Visibility {
    /// All clients.
    Public,
    /// Clients in the same namespace.
    Namespace,
    /// No clients.
    None,
}

/// Rules that derive ServiceEntry visibility from namespace labels.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct VisibilityRules {
    policies: Vec<VisibilityPolicy>,
    /// `None` if it is not specified.
    default: Option<Visibility>,
}

#[derive(Debug, Clone, PartialEq)]
struct VisibilityPolicy {
    /// All must match the namespace. `None` is a rule of an unknown kind, which never matches.
    rules: Vec<Option<Selector>>,
    visibility: Visibility,
}

impl MeshConfig {
    /// The visibility of ServiceEntries in a namespace with these labels.
    pub(crate) fn visibility(&self, namespace_labels: &Labels) -> Visibility {
        let stated = self.stated_visibility(namespace_labels);
        stated.unwrap_or(Visibility::Public)
    }

    /// Whether the operator has stated that the ServiceEntries in a namespace with these labels are for all.
    pub(crate) fn publishes(&self, namespace_labels: &Labels) -> bool {
        self.stated_visibility(namespace_labels) == Some(Visibility::Public)
    }

    fn stated_visibility(&self, namespace_labels: &Labels) -> Option<Visibility> {
        let rules = self.visibility.as_ref()?;
        let matched = rules.policies.iter().find(|policy| {
            let matches = |rule: &Option<Selector>| {
                rule.as_ref()
                    .is_some_and(|selector| selector.matches(namespace_labels))
            };
            policy.rules.iter().all(matches)
        });
        matched.map(|policy| policy.visibility).or(rules.default)
    }

    /// The names of all extension providers, also of unusable ones.
    pub fn provider_names(&self) -> impl Iterator<Item = &str> {
        self.providers.iter().map(|provider| &*provider.name)
    }

    /// All providers as ext_authz servers for CUSTOM policies. Unusable ones have the reason in `invalid`.
    pub(crate) fn authorizers(&self) -> impl Iterator<Item = wire::Authorizer> {
        self.providers.iter().map(|provider| match &provider.kind {
            Ok(ProviderKind::Authorizer(authorizer)) => (**authorizer).clone(),
            Ok(ProviderKind::Other { key, .. }) => invalid(
                &provider.name,
                format!("is of kind {key}, which is not an ext_authz provider"),
            ),
            Ok(ProviderKind::RateLimit(_)) => {
                invalid(&provider.name, "is a rate limit server".to_owned())
            }
            Err(reason) => invalid(&provider.name, reason.clone()),
        })
    }

    /// The usable rate limit servers.
    pub(crate) fn rate_limit_servers(&self) -> impl Iterator<Item = &wire::RateLimitServer> {
        self.providers
            .iter()
            .filter_map(|provider| match &provider.kind {
                Ok(ProviderKind::RateLimit(server)) => Some(&**server),
                _ => None,
            })
    }

    /// Why a rate limit cannot use the provider `name`, or `None` if it can.
    pub(crate) fn rate_limit_server_error(&self, name: &str) -> Option<String> {
        let mut providers = self.providers.iter();
        match providers
            .find(|provider| provider.name == name)
            .map(|provider| &provider.kind)
        {
            Some(Ok(ProviderKind::RateLimit(_))) => None,
            Some(Ok(_)) => Some("is not of kind rateLimit".to_owned()),
            Some(Err(reason)) => Some(format!("cannot be used ({reason})")),
            None => Some("is not among the mesh's extensionProviders".to_owned()),
        }
    }

    /// Whether proxies call this host as an extension provider.
    pub(crate) fn is_provider(&self, host: &str) -> bool {
        let mut services = self.providers.iter().filter_map(Provider::service);
        services.any(|(_, hostname)| hostname == host)
    }

    /// Why a CUSTOM policy cannot use the provider `name`, or `None` if it can.
    pub(crate) fn authorizer_error(&self, name: &str) -> Option<String> {
        match self
            .authorizers()
            .find(|authorizer| authorizer.name == name)
        {
            None => Some("is not among the mesh's extensionProviders".to_owned()),
            Some(authorizer) => Some(authorizer.invalid).filter(|reason| !reason.is_empty()),
        }
    }
}

fn invalid(name: &str, reason: String) -> wire::Authorizer {
    wire::Authorizer {
        name: name.to_owned(),
        invalid: reason,
        ..wire::Authorizer::default()
    }
}

/// Parses the mesh configuration.
///
/// # Errors
/// If a part of it is invalid. The previous configuration then stays active.
pub fn parse(config: &core::ConfigMap) -> Result<MeshConfig, Problem> {
    let data = config.data.as_ref();
    let text = data.and_then(|data| data.get(wellknown::MESH_KEY));
    let name = config.metadata.name.as_deref().unwrap_or_default();
    parse_text(name, text.map_or("", String::as_str))
}

/// Parses `text` as the mesh configuration in the ConfigMap of that name.
///
/// # Errors
/// If a part of it is invalid.
pub fn parse_text(config_map: &str, text: &str) -> Result<MeshConfig, Problem> {
    let problem = |field: &str, reason: String| {
        Problem::new(
            format!("data.{}{field}", wellknown::MESH_KEY),
            format!("{reason}; the previous configuration stays active"),
        )
    };
    let json = kinds::proto_json::from_yaml(text, MESH_CONFIG_TYPE)
        .map_err(|reason| problem("", reason))?;
    let raw: RawMeshConfig = serde_path_to_error::deserialize(&json).map_err(|error| {
        let field = format!(".{}", error.path());
        problem(field.trim_end_matches('.'), error.inner().to_string())
    })?;
    let visibility = raw
        .service_entry_visibility
        .map(parse_visibility_rules)
        .transpose();
    let visibility = visibility
        .map_err(|(field, reason)| problem(&format!(".serviceEntryVisibility{field}"), reason))?;
    let normalization = raw.path_normalization.and_then(|raw| raw.normalization);
    let normalization = path_normalization(normalization.as_deref())
        .map_err(|reason| problem(".pathNormalization.normalization", reason))?;
    let discovery_selectors = parse_selectors(&raw.discovery_selectors.unwrap_or_default())
        .map_err(|error| problem(".discoverySelectors", error.to_string()))?;
    let service_scope = raw
        .service_scope_configs
        .map(ServiceScope::parse)
        .transpose();
    let service_scope = service_scope
        .map_err(|(field, reason)| problem(&format!(".serviceScopeConfigs{field}"), reason))?;
    let mut proxy = raw.default_config.unwrap_or_default();
    let mut topology = proxy.gateway_topology;
    let others = topology
        .iter_mut()
        .flat_map(|topology| std::mem::take(&mut topology.other));
    proxy
        .other
        .extend(others.map(|(key, value)| (format!("gatewayTopology.{key}"), value)));
    let mut settings = settings::parse(raw.other, proxy.other);
    settings.problems.extend(unknown_selector_keys(&json));
    // Ignoring one of these would change every identity, or drop the mesh-wide policies.
    for key in ["trustDomain", "rootNamespace"] {
        let mut problems = settings.problems.iter();
        if let Some(invalid) = problems.find(|problem| problem.field == field(key)) {
            let reason = invalid.reason.trim_end_matches(settings::IGNORED);
            return Err(problem(&format!(".{key}"), reason.to_owned()));
        }
    }
    Ok(MeshConfig {
        visibility,
        path_normalization: normalization,
        trust_domain_aliases: raw.trust_domain_aliases,
        proxy_protocol: topology
            .as_ref()
            .is_some_and(|topology| topology.proxy_protocol.is_some()),
        trusted_hops: topology.map_or(0, |topology| topology.num_trusted_proxies),
        providers: providers::parse(raw.extension_providers, &mut settings.problems),
        discovery_selectors,
        service_scope: service_scope.unwrap_or_default(),
        settings,
        origin: Some(Origin {
            config_map: config_map.to_owned(),
            text: text.to_owned(),
        }),
    })
}

fn path_normalization(text: Option<&str>) -> Result<PathNormalization, String> {
    Ok(match text {
        None | Some("DEFAULT" | "BASE") => PathNormalization::Base,
        Some("NONE") => PathNormalization::None,
        Some("MERGE_SLASHES") => PathNormalization::MergeSlashes,
        Some("DECODE_AND_MERGE_SLASHES") => PathNormalization::DecodeAndMergeSlashes,
        Some(other) => {
            return Err(format!(
                "{other:?} is not one of DEFAULT, NONE, BASE, MERGE_SLASHES, DECODE_AND_MERGE_SLASHES"
            ));
        }
    })
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct RawMeshConfig {
    service_entry_visibility: Option<RawVisibility>,
    path_normalization: Option<RawNormalization>,
    trust_domain_aliases: Vec<String>,
    default_config: Option<RawProxyConfig>,
    extension_providers: Vec<serde_json::Value>,
    discovery_selectors: Option<Vec<kinds::LabelSelector>>,
    service_scope_configs: Option<Vec<serde_json::Value>>,
    #[serde(flatten)]
    other: Keys,
}

#[derive(Deserialize)]
struct RawNormalization {
    normalization: Option<String>,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct RawProxyConfig {
    gateway_topology: Option<RawTopology>,
    #[serde(flatten)]
    other: Keys,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct RawTopology {
    num_trusted_proxies: u32,
    proxy_protocol: Option<serde::de::IgnoredAny>,
    #[serde(flatten)]
    other: Keys,
}

#[derive(Deserialize, Default)]
#[serde(rename_all = "camelCase", default)]
struct RawVisibility {
    default_visibility: Option<String>,
    policies: Vec<RawPolicy>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawPolicy {
    visibility: Option<String>,
    #[serde(default)]
    matching_rules: Vec<RawRule>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct RawRule {
    namespace_selector: Option<kinds::LabelSelector>,
}

fn parse_visibility_rules(raw: RawVisibility) -> Result<VisibilityRules, (String, String)> {
    let default = parse_visibility(raw.default_visibility.as_deref())
        .map_err(|reason| (".defaultVisibility".to_owned(), reason))?;
    let is_stated = raw
        .default_visibility
        .is_some_and(|text| !text.ends_with("UNSPECIFIED"));
    let default = is_stated.then_some(default);
    let mut policies = Vec::with_capacity(raw.policies.len());
    for (position, policy) in raw.policies.into_iter().enumerate() {
        let path = |field: String| format!(".policies[{position}]{field}");
        let visibility = parse_visibility(policy.visibility.as_deref())
            .map_err(|reason| (path(".visibility".to_owned()), reason))?;
        let mut rules = Vec::with_capacity(policy.matching_rules.len());
        for (rule_index, rule) in policy.matching_rules.into_iter().enumerate() {
            let selector = rule.namespace_selector.as_ref().map(parse_selector);
            rules.push(selector.transpose().map_err(|error| {
                let field = format!(".matchingRules[{rule_index}].namespaceSelector");
                (path(field), error.to_string())
            })?);
        }
        policies.push(VisibilityPolicy { rules, visibility });
    }
    Ok(VisibilityRules { policies, default })
}

fn parse_visibility(text: Option<&str>) -> Result<Visibility, String> {
    match text {
        None | Some("VISIBILITY_UNSPECIFIED" | "UNSPECIFIED" | "PUBLIC") => Ok(Visibility::Public),
        Some("NAMESPACE") => Ok(Visibility::Namespace),
        Some("NONE") => Ok(Visibility::None),
        Some(other) => Err(format!("{other:?} is not one of PUBLIC, NAMESPACE, NONE")),
    }
}

fn parse_selectors(selectors: &[kinds::LabelSelector]) -> Result<Vec<Selector>, SelectorError> {
    selectors.iter().map(parse_selector).collect()
}

fn parse_selector(selector: &kinds::LabelSelector) -> Result<Selector, SelectorError> {
    Selector::parse_with(selector, Validation::Structure)
}

/// A selector with a misspelled key matches more namespaces than intended, as in Istio.
fn unknown_selector_keys(config: &serde_json::Value) -> Vec<Problem> {
    fn entries(list: &serde_json::Value) -> impl Iterator<Item = (usize, &serde_json::Value)> {
        list.as_array().into_iter().flatten().enumerate()
    }

    let mut problems = Vec::new();
    let mut check = |path: String, selector: &serde_json::Value| {
        for (key, _) in selector.as_object().into_iter().flatten() {
            if key != "matchLabels" && key != "matchExpressions" {
                let reason = "is ignored: a selector has only matchLabels and matchExpressions";
                problems.push(Problem::new(field(&format!("{path}.{key}")), reason));
            }
        }
    };

    for (index, selector) in entries(&config["discoverySelectors"]) {
        check(format!("discoverySelectors[{index}]"), selector);
    }
    for (position, policy) in entries(&config["serviceEntryVisibility"]["policies"]) {
        for (index, rule) in entries(&policy["matchingRules"]) {
            let path = format!(
                "serviceEntryVisibility.policies[{position}].matchingRules[{index}].namespaceSelector"
            );
            check(path, &rule["namespaceSelector"]);
        }
    }
    problems
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(mesh: &str) -> Result<MeshConfig, Problem> {
        parse(&core::ConfigMap {
            data: Some([("mesh".to_owned(), mesh.to_owned())].into()),
            ..core::ConfigMap::default()
        })
    }

    #[test]
    fn a_mistake_in_insecure_skip_verify_forbids_it() {
        use InsecureSkipVerify::{Allow, Forbid};

        for (mesh, expected, problems) in [
            ("{}", Allow, 0),
            ("insecureSkipVerify: ALLOW", Allow, 0),
            ("insecureSkipVerify: FORBID", Forbid, 0),
            ("insecureSkipVerify: false", Forbid, 1),
            ("insecureSkipVerify:", Forbid, 1),
            ("insecureSkipVerfy: FORBID", Forbid, 1),
        ] {
            let settings = config(mesh).unwrap().settings;
            assert_eq!(settings.insecure_skip_verify, expected, "{mesh}");
            assert_eq!(settings.problems.len(), problems, "{mesh}");
        }
    }

    #[test]
    fn a_discovery_selector_may_list_a_value_that_no_label_can_have() {
        let mesh = "discoverySelectors: [{matchExpressions: [{key: team, operator: In, values: [a, 'team-*']}]}]";
        let selectors = config(mesh).unwrap().discovery_selectors;

        assert!(selectors[0].matches(&labels(&[("team", "a")])));
        assert!(!selectors[0].matches(&labels(&[("team", "b")])));
    }

    fn labels(pairs: &[(&str, &str)]) -> Labels {
        let owned = pairs.iter().map(|(k, v)| ((*k).into(), (*v).into()));
        owned.collect()
    }

    #[test]
    fn first_policy_with_all_rules_matching_decides() {
        let config = config(
            "trustDomain: elsewhere
serviceEntryVisibility:
  defaultVisibility: NAMESPACE
  policies:
  - visibility: NONE
    matchingRules:
    - {namespaceSelector: {matchLabels: {team: a}}}
    - {namespaceSelector: {matchLabels: {banned: 'yes'}}}
  - visibility: PUBLIC
    matchingRules: [{futureRule: {}}]
  - visibility: PUBLIC
    matchingRules: [{namespaceSelector: {matchExpressions: [{key: team, operator: In, values: [a, b]}]}}]
",
        )
        .expect("valid");
        for (pairs, expected) in [
            (&[("team", "a"), ("banned", "yes")][..], Visibility::None),
            (&[("team", "a")], Visibility::Public),
            (&[("banned", "yes")], Visibility::Namespace),
            (&[], Visibility::Namespace),
        ] {
            assert_eq!(config.visibility(&labels(pairs)), expected, "{pairs:?}");
        }
    }

    #[test]
    fn a_policy_without_rules_and_an_empty_selector_match_all() {
        for rules in ["[]", "[{namespaceSelector: {}}]"] {
            let text = format!(
                "serviceEntryVisibility: {{policies: [{{visibility: NONE, matchingRules: {rules}}}]}}"
            );
            let config = config(&text).expect("valid");
            assert_eq!(
                config.visibility(&Labels::new()),
                Visibility::None,
                "{rules}"
            );
        }
    }

    #[test]
    fn waypoint_settings_are_parsed() {
        let config = config(
            "pathNormalization: {normalization: MERGE_SLASHES}
trustDomainAliases: [old, older]
defaultConfig: {gatewayTopology: {numTrustedProxies: 2}, discoveryAddress: x}
",
        )
        .expect("valid");
        assert_eq!(config.path_normalization, PathNormalization::MergeSlashes);
        assert_eq!(config.trust_domain_aliases, ["old", "older"]);
        assert_eq!(config.trusted_hops, 2);
    }

    #[test]
    fn ext_authz_providers_are_looked_up_by_name() {
        let config = config(
            "extensionProviders:
- name: grpc
  envoyExtAuthzGrpc: {service: authz.auth.svc.cluster.local, port: 9000}
- name: logs
  envoyOtelAls: {service: otel.obs.svc.cluster.local, port: 4317}
- name: bad
  envoyExtAuthzHttp: {port: 9000}
",
        )
        .expect("valid");
        for (name, expected) in [
            ("grpc", None),
            ("logs", Some("is of kind envoyOtelAls")),
            ("bad", Some("envoyExtAuthzHttp.service")),
            ("", Some("is not among")),
            ("other", Some("is not among")),
        ] {
            let error = config.authorizer_error(name);
            assert_eq!(error.is_some(), expected.is_some(), "{name}: {error:?}");
            assert!(
                error
                    .unwrap_or_default()
                    .contains(expected.unwrap_or_default())
            );
        }
        let usable: Vec<bool> = config
            .authorizers()
            .map(|authorizer| authorizer.invalid.is_empty())
            .collect();
        assert_eq!(usable, [true, false, false]);
    }

    #[test]
    fn visibility_defaults_to_public() {
        for text in [
            "",
            "{}",
            "serviceEntryVisibility: {}",
            "defaultConfig: {a: [1]}",
        ] {
            let config = config(text).expect("valid");
            assert_eq!(
                config.visibility(&Labels::new()),
                Visibility::Public,
                "{text:?}"
            );
        }
        let empty = parse(&core::ConfigMap::default()).expect("valid");
        assert_eq!(
            MeshConfig {
                origin: None,
                ..empty
            },
            MeshConfig::default()
        );
    }

    #[test]
    fn invalid_config_error_names_the_field() {
        for (text, field) in [
            ("[", "data.mesh"),
            (
                "serviceEntryVisibility: 3",
                "data.mesh.serviceEntryVisibility",
            ),
            (
                "pathNormalization: {normalization: SOME}",
                "data.mesh.pathNormalization.normalization",
            ),
            (
                "serviceEntryVisibility: {defaultVisibility: SOME}",
                "data.mesh.serviceEntryVisibility.defaultVisibility",
            ),
            (
                "serviceEntryVisibility: {policies: [{visibility: x}]}",
                "data.mesh.serviceEntryVisibility.policies[0].visibility",
            ),
            (
                "serviceEntryVisibility: {policies: [{matchingRules: [{namespaceSelector: \
                 {matchExpressions: [{key: a, operator: Near}]}}]}]}",
                "data.mesh.serviceEntryVisibility.policies[0].matchingRules[0].namespaceSelector",
            ),
        ] {
            assert_eq!(config(text).expect_err(text).field, field);
        }
    }

    #[test]
    fn a_misspelled_key_of_a_selector_is_reported() {
        let mesh = "discoverySelectors: [{matchLabels: {a: b}}, {matchLabel: {a: b}}]
serviceEntryVisibility: {policies: [{matchingRules: [{namespaceSelector: {a: b}}]}]}";
        let problems = config(mesh).unwrap().settings.problems;
        assert_eq!(
            Vec::from_iter(problems.iter().map(|problem| &problem.field)),
            [
                "data.mesh.discoverySelectors[1].matchLabel",
                "data.mesh.serviceEntryVisibility.policies[0].matchingRules[0].namespaceSelector.a"
            ]
        );
    }
}
