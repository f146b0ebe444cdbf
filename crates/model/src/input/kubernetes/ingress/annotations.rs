// SPDX-License-Identifier: Apache-2.0
//! The annotations of other Ingress controllers. None is applied, and some are [guards](crate::input::guard).

use kinds::ObjectMeta;

use crate::finding::{Code, Finding};
use crate::input::guard::{self, USE_ADDRESS_LIST, USE_JWT, USE_OAUTH2_PROXY, USE_POLICY};
use crate::object::Problem;

/// The controllers' prefixes end in one of these. The first is that of ingress-nginx, Traefik, and AWS's and Azure's controllers.
const DOMAINS: [&str; 11] = [
    "ingress.kubernetes.io",
    "nginx.org",
    "nginx.com",
    "haproxy.org",
    "haproxy.com",
    "haproxy-ingress.github.io",
    "haproxy.router.openshift.io",
    "k8s.apisix.apache.org",
    "konghq.com",
    "ingress.pomerium.io",
    "zalando.org",
];

/// The annotations that turn a restriction on, with Culvert's equivalent. Those that only tune one are left out.
const GUARDS: [(&[&str], &str); 5] = [
    (
        &[
            "auth-url",
            "auth-uri",
            "auth-type",
            "auth-secret",
            "basic-auth-secret",
        ],
        "a CUSTOM AuthorizationPolicy",
    ),
    (
        &[
            "oauth",
            "policy",
            "allowed_users",
            "allowed_domains",
            "allowed_idp_claims",
            "allow_any_authenticated_user",
        ],
        USE_OAUTH2_PROXY,
    ),
    (&["jwt-key", "jwt-validation"], USE_JWT),
    (
        &["auth-tls-secret", "mutual-authentication"],
        "an Istio Gateway with the TLS mode MUTUAL",
    ),
    (
        &[
            "denylist-source-range",
            "blocklist-source-range",
            "deny-list",
            "blacklist",
        ],
        USE_ADDRESS_LIST,
    ),
];
const ALLOW_LISTS: [&str; 7] = [
    "whitelist-source-range",
    "allowlist-source-range",
    "allow-list",
    "whitelist",
    "inbound-cidrs",
    "ip_whitelist",
    "ip_allowlist",
];

/// These name other objects or hold raw configuration, as do all snippets.
const OPAQUE: [&str; 8] = [
    "router.middlewares",
    "router.tls.options",
    "plugins",
    "plugin-config-name",
    "policies",
    "security-groups",
    "config-backend",
    "skipper-filter",
];

const NO_EFFECT: &str = "is for another Ingress controller, and has no effect";

fn field(key: &str) -> String {
    format!("metadata.annotations[{key:?}]")
}

/// The findings of those that can restrict access.
pub(super) fn guards(metadata: &ObjectMeta) -> Vec<Finding> {
    let annotations = metadata.annotations.iter().flatten();
    let guards = annotations.filter_map(|(key, value)| check(key, value.trim()));
    if guard::is_ignored(metadata) {
        return guards
            .map(|guard| Code::NoEffect.at(guard.field, NO_EFFECT))
            .collect();
    }
    guards.collect()
}

fn check(key: &str, value: &str) -> Option<Finding> {
    let (prefix, name) = key.split_once('/')?;
    if !DOMAINS.iter().any(|domain| prefix.ends_with(domain))
        || matches!(value, "" | "none" | "false")
    {
        return None;
    }

    // cert-manager's solver and many charts allow every address.
    let allows_all =
        value.split([',', ' ']).any(|range| range == "0.0.0.0/0") && !value.contains('!');
    let equivalent = if ALLOW_LISTS.contains(&name) && !allows_all {
        USE_ADDRESS_LIST
    } else if OPAQUE.contains(&name) || name.contains("snippet") {
        USE_POLICY
    } else {
        GUARDS.iter().find(|(names, _)| names.contains(&name))?.1
    };
    let reason = format!(
        "can restrict access at another Ingress controller, and Culvert cannot apply it, so the paths of this Ingress are closed; {}",
        guard::remedy(equivalent)
    );
    Some(Code::UnsupportedGuard.at(field(key), reason))
}

/// The annotations of ingress-nginx that are not among `guards`.
pub(super) fn without_effect(metadata: &ObjectMeta, guards: &[Finding]) -> Vec<Problem> {
    let keys = metadata
        .annotations
        .iter()
        .flat_map(|annotations| annotations.keys());
    keys.filter(|key| key.starts_with("nginx.ingress.kubernetes.io/"))
        .map(|key| {
            Problem::new(
                field(key),
                "is an annotation of ingress-nginx, and has no effect",
            )
        })
        .filter(|problem| guards.iter().all(|guard| guard.field != problem.field))
        .collect()
}
