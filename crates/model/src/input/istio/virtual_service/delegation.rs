// SPDX-License-Identifier: Apache-2.0
//! VirtualService delegation. A root rule with `delegate` is replaced by the rules of the delegate, a VirtualService
//! without hosts that has no effect by itself. Each resulting rule matches the intersection of both rules' matches, and
//! inherits unset fields from the root rule.
//!
//! Each rule of a delegate gets a copy of the root rule, so the size of the result is checked before it is built. If a
//! delegate cannot be merged, the requests that the root rule matches get an error, and the root's other rules stay.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::virtual_service as vs;
use proto::waypoint as wire;

use super::{
    HostContext, MAX_MATCHES, MAX_RULES, MESH_GATEWAY, MergedFrom, VirtualHttpRule, gateway_names,
    http_rule, matching,
};
use crate::input::route::hosts::is_exported;
use crate::input::route::{HttpRule, RouteErrors};
use crate::object::{NamespacedName, namespace_of};

/// A VirtualService as written, for merging.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Source {
    pub(crate) object: Arc<kinds::VirtualService>,
    /// The size of its HTTP rules.
    bytes: usize,
}

impl Source {
    pub(crate) fn new(object: Arc<kinds::VirtualService>) -> Self {
        Self {
            bytes: json_bytes(&object.spec.http),
            object,
        }
    }
}

fn json_bytes(value: &impl serde::Serialize) -> usize {
    serde_json::to_vec(value).map_or(usize::MAX, |text| text.len())
}

/// Finds the delegates of one root, and limits the memory that merging them takes.
pub(crate) trait Delegates {
    fn find(&self, name: &NamespacedName) -> Option<Source>;

    /// Reserves memory for the root rule at `at`.
    ///
    /// # Errors
    /// Why there is none.
    fn reserve(&mut self, at: &str, delegate: &NamespacedName, bytes: usize) -> Result<(), String>;
}

/// A root rule whose delegate is in another namespace.
#[derive(Debug, PartialEq)]
pub(crate) struct Delegation {
    /// The delegate's.
    pub(crate) namespace: Arc<str>,
    /// The position of the root rule.
    pub(super) position: usize,
    /// Replaces the delegate's rules where they are over the budget. `None` if the root rule matches nothing.
    pub(super) stand_in: Option<VirtualHttpRule>,
}

/// A delegate that is too large for a root.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct RefusedDelegate {
    pub(crate) name: NamespacedName,
    pub(crate) reason: String,
}

/// A delegate's rule, merged with its root rule.
struct DelegatedRule {
    rule: vs::HttpRoute,
    /// Its field path.
    at: String,
    /// In the delegate.
    name: String,
}

/// The delegates of a VirtualService.
pub(crate) fn delegates(service: &kinds::VirtualService) -> impl Iterator<Item = NamespacedName> {
    let root_namespace = namespace_of(&service.metadata);
    let all = service
        .spec
        .http
        .iter()
        .filter_map(|rule| rule.delegate.as_ref());
    all.map(|target| delegate_name(target, root_namespace))
}

fn delegate_name(target: &vs::Delegate, root_namespace: &str) -> NamespacedName {
    let namespace = target.namespace.as_deref().filter(|name| !name.is_empty());
    NamespacedName::new(namespace.unwrap_or(root_namespace), target.name.as_str())
}

/// Merges the delegates of one root.
pub(super) struct Merger<'a, 'd> {
    delegates: Option<&'d mut dyn Delegates>,
    context: HostContext<'a>,
    /// How many rules the delegates of one namespace may add. They take no room from those of another.
    room: usize,
    added: BTreeMap<Arc<str>, usize>,
    pub(super) refused: Vec<RefusedDelegate>,
}

impl<'a, 'd> Merger<'a, 'd> {
    pub(super) fn new(
        delegates: Option<&'d mut dyn Delegates>,
        context: HostContext<'a>,
        root_rules: usize,
    ) -> Self {
        Self {
            delegates,
            context,
            room: MAX_RULES.saturating_sub(root_rules),
            added: BTreeMap::new(),
            refused: Vec::new(),
        }
    }

    /// Returns the rules that replace a root rule.
    pub(super) fn merge(
        &mut self,
        position: usize,
        root: &vs::HttpRoute,
        target: &vs::Delegate,
        errors: &mut RouteErrors,
    ) -> Vec<VirtualHttpRule> {
        let at = format!("spec.http[{position}]");
        let name = delegate_name(target, self.context.namespace);
        let merged = self.find(root, &name).and_then(|source| {
            let merged = self.try_merge(root, &at, &name, &source, errors);
            merged.map_err(|reason| {
                let message = format!("VirtualService {name} {reason}");
                self.refused.push(RefusedDelegate {
                    name: name.clone(),
                    reason,
                });
                message
            })
        });
        let mut rules = match merged {
            Ok(rules) => rules,
            Err(reason) => {
                let mut rule_errors = RouteErrors::default();
                rule_errors.add(format!("{at}.delegate"), reason);
                return Vec::from_iter(http_rule(root, &at, self.context, rule_errors, errors));
            }
        };

        if name.namespace != *self.context.namespace {
            let reason = format!("VirtualService {name} is over the budget");
            let delegation = Arc::new(Delegation {
                stand_in: error_rule(root, &at, self.context, reason),
                namespace: name.namespace,
                position,
            });
            for rule in &mut rules {
                rule.delegation = Some(delegation.clone());
            }
        }
        rules
    }

    /// The delegate of a root rule, or why the delegation is invalid.
    fn find(&self, root: &vs::HttpRoute, name: &NamespacedName) -> Result<Source, String> {
        if !root.route.is_empty() || root.redirect.is_some() || root.direct_response.is_some() {
            return Err("cannot be combined with route, redirect or directResponse".to_owned());
        }
        if root.r#match.len() > MAX_MATCHES {
            return Err("is not merged with so many matches".to_owned());
        }
        let source = self.delegates.as_ref().and_then(|all| all.find(name));
        let source = source.ok_or_else(|| format!("there is no VirtualService {name}"))?;

        let spec = &source.object.spec;
        let defect = if !is_exported(&spec.export_to, &name.namespace, self.context.namespace) {
            "is not exported to this namespace"
        } else if !spec.hosts.is_empty() {
            "has hosts, which a delegate must not have"
        } else if !spec.tls.is_empty() || !spec.tcp.is_empty() || !spec.unknown_fields.is_empty() {
            "may only have HTTP rules to be a delegate"
        } else if spec.http.is_empty() {
            "has no rules"
        } else if spec.http.len() > MAX_RULES {
            &format!("has more than {MAX_RULES} rules")
        } else if spec.http.iter().any(|rule| rule.delegate.is_some()) {
            "has a delegate itself, which is not supported"
        } else {
            return Ok(source);
        };
        Err(format!("VirtualService {name} {defect}"))
    }

    /// The merged rules, or the limit that they exceed.
    fn try_merge(
        &mut self,
        root: &vs::HttpRoute,
        at: &str,
        name: &NamespacedName,
        source: &Source,
        errors: &mut RouteErrors,
    ) -> Result<Vec<VirtualHttpRule>, String> {
        let leaves = &source.object.spec.http;
        if leaves.iter().any(|leaf| leaf.r#match.len() > MAX_MATCHES) {
            return Err(format!("has a rule with more than {MAX_MATCHES} matches"));
        }
        if let Some(delegates) = &mut self.delegates {
            delegates.reserve(at, name, merged_bytes(root, source))?;
        }

        let mut leaf_errors = RouteErrors::default();
        let leaves = expand(root, at, name, leaves, self.context, &mut leaf_errors)?;
        let context = HostContext {
            namespace: &name.namespace,
            ..self.context
        };
        let mut rules = Vec::new();
        let mut has_invalid_match = false;
        for leaf in &leaves {
            let none = RouteErrors::default();
            let rule = http_rule(&leaf.rule, &leaf.at, context, none, &mut leaf_errors);
            let matches = rule.as_ref().map_or(0, |rule| rule.matches.len());
            has_invalid_match |=
                matches < leaf.rule.r#match.len() && leaf.has_invalid_match(context);
            let merged_from = Some(Arc::new(MergedFrom {
                root_rule: root.name.clone().unwrap_or_default(),
                delegate: name.clone(),
                delegate_rule: leaf.name.clone(),
            }));
            rules.extend(rule.map(|rule| VirtualHttpRule {
                merged_from,
                ..rule
            }));
        }

        // The requests that an invalid match is meant for must not reach the root's later rules.
        if has_invalid_match {
            let reason = format!("VirtualService {name} has an invalid match");
            rules.extend(error_rule(root, at, self.context, reason));
        }

        let added = self.added.entry(name.namespace.clone()).or_default();
        let with_these = *added + rules.len().saturating_sub(1);
        if with_these > self.room {
            return Err(format!(
                "makes more than {MAX_RULES} rules, with those of the root and of its other delegates in that namespace"
            ));
        }
        *added = with_these;
        errors.0.extend(leaf_errors.0);
        Ok(rules)
    }
}

impl DelegatedRule {
    fn has_invalid_match(&self, context: HostContext<'_>) -> bool {
        let mut errors = RouteErrors::default();
        let mut warnings = RouteErrors::default();
        matching::parse(
            &self.rule.r#match,
            &self.at,
            context,
            &mut errors,
            &mut warnings,
        );
        !errors.0.is_empty()
    }
}

/// An upper bound for a root rule merged with a delegate: each match of one gets a copy of the other.
fn merged_bytes(root: &vs::HttpRoute, delegate: &Source) -> usize {
    let leaves = delegate.object.spec.http.iter();
    let leaf_matches: usize = leaves.map(|leaf| leaf.r#match.len().max(1)).sum();
    let of_root = json_bytes(root).saturating_mul(leaf_matches);
    of_root.saturating_add(delegate.bytes.saturating_mul(root.r#match.len().max(1)))
}

/// A rule that returns an error for the requests of a root rule. `None` if that matches nothing.
fn error_rule(
    root: &vs::HttpRoute,
    at: &str,
    context: HostContext<'_>,
    reason: String,
) -> Option<VirtualHttpRule> {
    // The merged rules report what is wrong with these matches.
    let mut reported = RouteErrors::default();
    let mut warnings = RouteErrors::default();
    let matches = matching::parse(&root.r#match, at, context, &mut reported, &mut warnings);

    let mut errors = RouteErrors::default();
    errors.add(format!("{at}.delegate"), reason);
    let mut rule = HttpRule::reject_all(&errors.0);
    rule.message.set_dialect(wire::Dialect::Istio);
    (root.r#match.is_empty() || !matches.is_empty()).then_some(VirtualHttpRule {
        rule,
        matches,
        delegation: None,
        merged_from: None,
    })
}

/// Merges each rule of the delegate `name` with the root rule at `at`.
fn expand(
    root: &vs::HttpRoute,
    at: &str,
    name: &NamespacedName,
    leaves: &[vs::HttpRoute],
    context: HostContext<'_>,
    warnings: &mut RouteErrors,
) -> Result<Vec<DelegatedRule>, String> {
    let root_matches = qualify_gateways(&root.r#match, context.namespace);
    let mut rules = Vec::new();
    for (position, leaf) in leaves.iter().enumerate() {
        let at = format!("{at}.delegate({name}).http[{position}]");
        let leaf_matches = qualify_gateways(&leaf.r#match, &name.namespace);
        let matches = intersect_all(&root_matches, &leaf_matches);
        if matches.len() > MAX_MATCHES {
            return Err(format!(
                "has more than {MAX_MATCHES} matches in spec.http[{position}] when they are combined with the root's"
            ));
        }
        if matches.is_empty() && !(root.r#match.is_empty() && leaf.r#match.is_empty()) {
            let reason = "conflicts with the match of the root rule: the rule is ignored";
            warnings.add(format!("{at}.match"), reason);
            continue;
        }
        rules.push(DelegatedRule {
            rule: vs::HttpRoute {
                r#match: matches,
                ..with_defaults(leaf, root, context)
            },
            at,
            name: leaf.name.clone().unwrap_or_default(),
        });
    }
    Ok(rules)
}

/// Fills the unset fields of a delegate's rule from the root rule.
fn with_defaults(
    leaf: &vs::HttpRoute,
    root: &vs::HttpRoute,
    context: HostContext<'_>,
) -> vs::HttpRoute {
    let mut rule = leaf.clone();
    rule.name = match (&root.name, &leaf.name) {
        (Some(root), Some(leaf)) => Some(format!("{root}-{leaf}")),
        (root, leaf) => leaf.clone().or_else(|| root.clone()),
    };
    // The root rule's short hostnames are relative to the root's namespace.
    let qualify = |target: &vs::Destination| vs::Destination {
        host: context
            .host(&target.host)
            .map_or_else(|_| target.host.clone(), |host| host.to_string()),
        ..target.clone()
    };
    if rule.mirror.is_none() {
        rule.mirror = root.mirror.as_ref().map(qualify);
        rule.mirror_percentage = root.mirror_percentage.clone();
        rule.mirror_percent = root.mirror_percent;
    }
    if rule.mirrors.is_empty() {
        let mirrors = root.mirrors.iter().map(|mirror| vs::Mirror {
            destination: qualify(&mirror.destination),
            ..mirror.clone()
        });
        rule.mirrors = mirrors.collect();
    }
    let vs::HttpRoute {
        rewrite,
        timeout,
        retries,
        fault,
        cors_policy,
        headers,
        ..
    } = root.clone();
    rule.rewrite = rule.rewrite.or(rewrite);
    rule.timeout = rule.timeout.or(timeout);
    rule.retries = rule.retries.or(retries);
    rule.fault = rule.fault.or(fault);
    rule.cors_policy = rule.cors_policy.or(cors_policy);
    rule.headers = rule.headers.or(headers);
    rule.unknown_fields.extend(root.unknown_fields.clone());
    rule
}

/// Writes the gateways of each match as `namespace/name`, because a root and its delegate may be in different namespaces.
fn qualify_gateways(matches: &[vs::HttpMatch], namespace: &str) -> Vec<vs::HttpMatch> {
    let mut matches = matches.to_vec();
    for vs::HttpMatch { gateways, .. } in &mut matches {
        let names = gateway_names(gateways, namespace);
        gateways.retain(|name| name == MESH_GATEWAY);
        gateways.extend(names.iter().map(ToString::to_string));
    }
    matches
}

/// Intersects each root match with each delegate match, and drops the pairs that conflict. Stops at the first pair
/// over the limit.
fn intersect_all(root: &[vs::HttpMatch], leaf: &[vs::HttpMatch]) -> Vec<vs::HttpMatch> {
    match (root, leaf) {
        ([], all) | (all, []) => all.to_vec(),
        _ => {
            let pairs = root
                .iter()
                .flat_map(|root| leaf.iter().map(move |leaf| (root, leaf)));
            pairs
                .filter_map(|(root, leaf)| intersect(root, leaf))
                .take(MAX_MATCHES + 1)
                .collect()
        }
    }
}

/// Intersects two matches. Returns None if no request is known to match both.
fn intersect(root: &vs::HttpMatch, leaf: &vs::HttpMatch) -> Option<vs::HttpMatch> {
    let ignore_case = match (&root.uri, &leaf.uri) {
        (Some(_), Some(_)) if root.ignore_uri_case != leaf.ignore_uri_case => return None,
        (Some(_), _) => root.ignore_uri_case,
        (None, _) => leaf.ignore_uri_case,
    };
    let same = |root: &Option<String>, leaf: &Option<String>| match (root, leaf) {
        (Some(root), Some(leaf)) if root != leaf => None,
        (root, leaf) => Some(leaf.clone().or_else(|| root.clone())),
    };
    if root.port.is_some() && leaf.port.is_some() && root.port != leaf.port {
        return None;
    }
    let mut source_labels = root.source_labels.clone();
    source_labels.extend(leaf.source_labels.clone());
    let mut unknown_fields = root.unknown_fields.clone();
    unknown_fields.extend(leaf.unknown_fields.clone());
    Some(vs::HttpMatch {
        name: leaf.name.clone().or_else(|| root.name.clone()),
        uri: narrower(root.uri.as_ref(), leaf.uri.as_ref())?,
        ignore_uri_case: ignore_case,
        scheme: narrower(root.scheme.as_ref(), leaf.scheme.as_ref())?,
        method: narrower(root.method.as_ref(), leaf.method.as_ref())?,
        authority: narrower(root.authority.as_ref(), leaf.authority.as_ref())?,
        headers: merge_maps(&root.headers, &leaf.headers, narrower)?,
        // Exclusions of the same header cannot be narrowed, so they must be equal.
        without_headers: merge_maps(&root.without_headers, &leaf.without_headers, equal)?,
        query_params: merge_maps(&root.query_params, &leaf.query_params, narrower)?,
        port: leaf.port.or(root.port),
        source_labels,
        source_namespace: same(&root.source_namespace, &leaf.source_namespace)?,
        gateways: match (root.gateways.as_slice(), leaf.gateways.as_slice()) {
            ([], all) | (all, []) => all.to_vec(),
            (root, leaf) => {
                let common = leaf.iter().filter(|name| root.contains(name)).cloned();
                Some(common.collect::<Vec<_>>()).filter(|common| !common.is_empty())?
            }
        },
        stat_prefix: None,
        unknown_fields,
    })
}

type MergeFn =
    fn(Option<&vs::StringMatch>, Option<&vs::StringMatch>) -> Option<Option<vs::StringMatch>>;

fn merge_maps(
    root: &BTreeMap<String, vs::StringMatch>,
    leaf: &BTreeMap<String, vs::StringMatch>,
    merge: MergeFn,
) -> Option<BTreeMap<String, vs::StringMatch>> {
    let names = root.keys().chain(leaf.keys());
    let merged = names.map(|name| {
        let value = merge(root.get(name), leaf.get(name))?;
        Some((name.clone(), value.unwrap_or_default()))
    });
    merged.collect()
}

/// The delegate's match, if it is contained in the root's. Containment of regexes cannot be checked, so they must be
/// equal.
fn narrower(
    root: Option<&vs::StringMatch>,
    leaf: Option<&vs::StringMatch>,
) -> Option<Option<vs::StringMatch>> {
    let (Some(root), Some(leaf)) = (root, leaf) else {
        return equal(root, leaf);
    };
    let wide = root
        .prefix
        .as_deref()
        .filter(|_| root.regex.is_none() && root.exact.is_none());
    let narrow = leaf.exact.as_deref().or(leaf.prefix.as_deref());
    match (wide, narrow.filter(|_| leaf.regex.is_none())) {
        (Some(wide), Some(narrow)) if narrow.starts_with(wide) => Some(Some(leaf.clone())),
        _ => equal(Some(root), Some(leaf)),
    }
}

fn equal(
    root: Option<&vs::StringMatch>,
    leaf: Option<&vs::StringMatch>,
) -> Option<Option<vs::StringMatch>> {
    match (root, leaf) {
        (Some(root), Some(leaf)) if root != leaf => None,
        (root, leaf) => Some(leaf.or(root).cloned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn matches(value: Value) -> Vec<vs::HttpMatch> {
        serde_json::from_value(value).expect("conditions")
    }

    #[track_caller]
    fn check(root: Value, leaf: Value, expected: Value) {
        assert_eq!(
            intersect_all(&matches(root), &matches(leaf)),
            matches(expected)
        );
    }

    #[test]
    fn a_delegated_rule_matches_the_intersection() {
        let prefix = |text: &str| json!({"uri": {"prefix": text}});
        let exact = |text: &str| json!({"uri": {"exact": text}});
        let regex = |text: &str| json!({"uri": {"regex": text}});
        check(json!([prefix("/a")]), json!([]), json!([prefix("/a")]));
        check(json!([]), json!([prefix("/a")]), json!([prefix("/a")]));
        check(
            json!([prefix("/a")]),
            json!([prefix("/a/b")]),
            json!([prefix("/a/b")]),
        );
        check(
            json!([prefix("/a")]),
            json!([exact("/a/b")]),
            json!([exact("/a/b")]),
        );
        check(json!([prefix("/a/b")]), json!([prefix("/a")]), json!([]));
        check(json!([exact("/a")]), json!([prefix("/")]), json!([]));
        check(json!([regex(".*")]), json!([prefix("/a")]), json!([]));
        check(
            json!([regex(".*")]),
            json!([regex(".*")]),
            json!([regex(".*")]),
        );
        check(
            json!([prefix("/a"), {"method": {"exact": "GET"}}]),
            json!([prefix("/a/b"), prefix("/c")]),
            json!([
                prefix("/a/b"),
                {"uri": {"prefix": "/a/b"}, "method": {"exact": "GET"}},
                {"uri": {"prefix": "/c"}, "method": {"exact": "GET"}},
            ]),
        );
    }

    #[test]
    fn conflicting_matches_match_nothing() {
        check(json!([{"port": 80}]), json!([{"port": 81}]), json!([]));
        check(
            json!([{"port": 80}]),
            json!([{"sourceNamespace": "a"}]),
            json!([{"port": 80, "sourceNamespace": "a"}]),
        );
        check(
            json!([{"headers": {"x": {"exact": "1"}}}]),
            json!([{"headers": {"x": {"exact": "2"}}}]),
            json!([]),
        );
        check(
            json!([{"headers": {"x": {"exact": "1"}}, "withoutHeaders": {"z": {"prefix": "a"}}}]),
            json!([{"headers": {"y": {}}, "withoutHeaders": {"z": {"prefix": "a"}}}]),
            json!([{"headers": {"x": {"exact": "1"}, "y": {}}, "withoutHeaders": {"z": {"prefix": "a"}}}]),
        );
        check(
            json!([{"withoutHeaders": {"z": {"prefix": "a"}}}]),
            json!([{"withoutHeaders": {"z": {"prefix": "ab"}}}]),
            json!([]),
        );
        check(
            json!([{"uri": {"prefix": "/a"}, "ignoreUriCase": true}]),
            json!([{"uri": {"prefix": "/a"}}]),
            json!([]),
        );
    }
}
