// SPDX-License-Identifier: Apache-2.0
//! VirtualService delegation. A root rule with `delegate` is replaced by the rules of the delegate, a VirtualService
//! without hosts that has no effect by itself. Each resulting rule matches the intersection of both rules' matches, and
//! inherits unset fields from the root rule.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::virtual_service as vs;

use super::{HostContext, MAX_RULES, MESH_GATEWAY, gateway_names};
use crate::input::route::RouteErrors;
use crate::input::route::hosts::is_exported;
use crate::object::{NamespacedName, namespace_of};

/// A delegate's rule, merged with its root rule.
pub(super) struct DelegatedRule {
    pub(super) rule: vs::HttpRoute,
    /// Its field path.
    pub(super) at: String,
    /// The namespace in which its short hostnames are expanded.
    pub(super) namespace: Arc<str>,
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

/// Returns the rules that replace the root rule at `at`, or why the delegation is invalid.
pub(super) fn expand<'a>(
    root: &vs::HttpRoute,
    target: &vs::Delegate,
    at: &str,
    context: HostContext<'_>,
    lookup: &impl Fn(&NamespacedName) -> Option<&'a kinds::VirtualService>,
    warnings: &mut RouteErrors,
) -> Result<Vec<DelegatedRule>, String> {
    if !root.route.is_empty() || root.redirect.is_some() || root.direct_response.is_some() {
        return Err("cannot be combined with route, redirect or directResponse".to_owned());
    }
    let name = delegate_name(target, context.namespace);
    let delegate = lookup(&name).ok_or_else(|| format!("there is no VirtualService {name}"))?;
    let spec = &delegate.spec;
    if !is_exported(&spec.export_to, &name.namespace, context.namespace) {
        return Err(format!(
            "VirtualService {name} is not exported to this namespace"
        ));
    }
    if !spec.hosts.is_empty() {
        return Err(format!(
            "VirtualService {name} has hosts, which a delegate must not have"
        ));
    }
    if !spec.tls.is_empty() || !spec.tcp.is_empty() || !spec.unknown_fields.is_empty() {
        return Err(format!(
            "VirtualService {name} may only have HTTP rules to be a delegate"
        ));
    }
    if spec.http.iter().any(|rule| rule.delegate.is_some()) {
        return Err(format!(
            "VirtualService {name} has a delegate itself, which is not supported"
        ));
    }
    if spec.http.is_empty() {
        return Err(format!("VirtualService {name} has no rules"));
    }
    if spec.http.len() > MAX_RULES {
        return Err(format!(
            "VirtualService {name} has more than {MAX_RULES} rules"
        ));
    }
    let mut rules = Vec::new();
    for (position, leaf) in spec.http.iter().enumerate() {
        let at = format!("{at}.delegate({name}).http[{position}]");
        let matches = intersect_all(
            &qualify_gateways(&root.r#match, context.namespace),
            &qualify_gateways(&leaf.r#match, &name.namespace),
        );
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
            namespace: name.namespace.clone(),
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

/// Intersects each root match with each delegate match, and drops the pairs that conflict.
fn intersect_all(root: &[vs::HttpMatch], leaf: &[vs::HttpMatch]) -> Vec<vs::HttpMatch> {
    match (root, leaf) {
        ([], all) | (all, []) => all.to_vec(),
        _ => {
            let pairs = root
                .iter()
                .flat_map(|root| leaf.iter().map(move |leaf| (root, leaf)));
            pairs
                .filter_map(|(root, leaf)| intersect(root, leaf))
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
