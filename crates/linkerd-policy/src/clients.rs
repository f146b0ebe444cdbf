// SPDX-License-Identifier: Apache-2.0
//! Validates the identities and networks that policies name.

use std::net::IpAddr;

use ipnet::IpNet;
use kinds::linkerd as api;

use crate::inbound::{Authentication, IdentityMatch, Network, Reference};
use crate::problem::Problems;
use crate::settings::Settings;

/// Whether a reference has this group and kind, ignoring case. The core group is `core`, empty or absent.
pub(crate) fn is_kind(reference: &api::Reference, group: &str, kind: &str) -> bool {
    let given = reference.group.as_deref().filter(|group| !group.is_empty());
    given.unwrap_or(CORE).eq_ignore_ascii_case(group) && reference.kind.eq_ignore_ascii_case(kind)
}

pub(crate) const CORE: &str = "core";

/// Reports a reference of another kind than `expected`.
pub(crate) fn wrong_kind(
    reference: &api::Reference,
    at: &str,
    expected: &str,
    problems: &mut Problems,
) {
    let (kind, group) = (
        &reference.kind,
        reference.group.as_deref().unwrap_or_default(),
    );
    let policy_group = Reference::POLICY_GROUP;
    let reason = format!(
        "kind {kind:?} of group {group:?} is not {expected} (Linkerd's kinds need group {policy_group})"
    );
    problems.add(at, reason);
}

/// The identity of a referenced service account.
pub(crate) fn account(
    reference: &api::Reference,
    namespace: &str,
    settings: &Settings,
) -> IdentityMatch {
    let namespace = reference.namespace.as_deref().unwrap_or(namespace);
    IdentityMatch::Exact(settings.identity(namespace, &reference.name))
}

fn identity(text: &str) -> IdentityMatch {
    match text.strip_prefix("*.") {
        Some(suffix) => IdentityMatch::Suffix(suffix.split('.').map(str::to_owned).collect()),
        None if text == "*" => IdentityMatch::Suffix(Vec::new()),
        None => IdentityMatch::Exact(text.to_owned()),
    }
}

fn identities(texts: &[String], at: &str, problems: &mut Problems) -> Vec<IdentityMatch> {
    for (index, text) in texts
        .iter()
        .enumerate()
        .filter(|(_, text)| !is_identity(text))
    {
        let reason =
            format!("{text:?} is not a SPIFFE ID, or a DNS name whose first label may be *");
        problems.add(format!("{at}[{index}]"), reason);
    }
    texts.iter().map(|text| identity(text)).collect()
}

fn is_identity(text: &str) -> bool {
    let consists = |text: &str, others: &str| {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || others.contains(c);
        !text.is_empty() && text.chars().all(is_allowed)
    };
    let is_lower = |text: &str| !text.chars().any(|c| c.is_ascii_uppercase());
    if let Some(id) = text.strip_prefix("spiffe://") {
        let mut parts = id.split('/');
        return parts
            .next()
            .is_some_and(|domain| consists(domain, "-._") && is_lower(domain))
            && parts.all(|part| consists(part, "-._") && !matches!(part, "." | ".."));
    }
    let is_label =
        |label: &str| consists(label, "-") && !label.starts_with('-') && !label.ends_with('-');
    text == "*"
        || is_lower(text)
            && text
                .strip_prefix("*.")
                .unwrap_or(text)
                .split('.')
                .all(is_label)
}

/// The identities of a MeshTLSAuthentication.
pub(crate) fn mesh_tls(
    spec: &api::MeshTLSAuthenticationSpec,
    namespace: &str,
    settings: &Settings,
    problems: &mut Problems,
) -> Vec<IdentityMatch> {
    let listed = spec.identities.as_deref().unwrap_or_default();
    let references = spec.identity_refs.as_deref().unwrap_or_default();
    if listed.is_empty() == references.is_empty() {
        problems.add(
            "spec",
            "must have entries in exactly one of identities and identityRefs",
        );
    }
    let mut matches = identities(listed, "spec.identities", problems);
    for (index, reference) in references.iter().enumerate() {
        let at = format!("spec.identityRefs[{index}]");
        if reference.name.is_empty() {
            problems.add(format!("{at}.name"), "is required");
        } else if is_kind(reference, CORE, "ServiceAccount") {
            matches.push(account(reference, namespace, settings));
        } else if !is_kind(reference, CORE, "Namespace") {
            wrong_kind(reference, &at, "a ServiceAccount or a Namespace", problems);
        } else if reference.namespace.is_some() {
            problems.add(format!("{at}.namespace"), "must not be set for a Namespace");
        } else {
            matches.push(identity(&settings.identity(&reference.name, "*")));
        }
    }
    matches
}

/// The authentication that a ServerAuthorization requires.
pub(crate) fn client(
    client: &api::Client,
    namespace: &str,
    settings: &Settings,
    problems: &mut Problems,
) -> Authentication {
    if client.unauthenticated == client.mesh_tls.is_some() {
        problems.add(
            "spec.client",
            "must have exactly one of unauthenticated: true and meshTLS",
        );
    }
    let Some(tls) = &client.mesh_tls else {
        return Authentication::Unauthenticated;
    };
    let mut matches = identities(&tls.identities, "spec.client.meshTLS.identities", problems);
    let accounts = tls.service_accounts.iter();
    matches.extend(accounts.map(|reference| account(reference, namespace, settings)));
    if tls.unauthenticated_tls != matches.is_empty() {
        let reason = "must have either unauthenticatedTLS: true, or identities or serviceAccounts";
        problems.add("spec.client.meshTLS", reason);
    }
    match tls.unauthenticated_tls {
        true => Authentication::Tls,
        false => Authentication::Identities(matches),
    }
}

pub(crate) fn networks(
    networks: &[api::Network],
    at: &str,
    problems: &mut Problems,
) -> Vec<Network> {
    let mut parsed = Vec::new();
    for (index, network) in networks.iter().enumerate() {
        let Some(net) = cidr(&network.cidr, &format!("{at}[{index}].cidr"), problems) else {
            continue;
        };
        let mut except = Vec::new();
        for (position, text) in network.except.iter().enumerate() {
            let at = format!("{at}[{index}].except[{position}]");
            match cidr(text, &at, problems) {
                Some(range) if range.contains(&net) => {
                    problems.add(at, format!("{range} excludes all of {net}"))
                }
                Some(range) if !net.contains(&range) => {
                    problems.add(at, format!("{range} is not within {net}"))
                }
                range => except.extend(range),
            }
        }
        parsed.push(Network { net, except });
    }
    parsed
}

fn cidr(text: &str, at: &str, problems: &mut Problems) -> Option<IpNet> {
    let address = || text.parse::<IpAddr>().ok().map(IpNet::from);
    let parsed = text.parse::<IpNet>().ok().or_else(address);
    if parsed.is_none() {
        problems.add(at, format!("{text:?} is not a CIDR or an IP address"));
    }
    parsed.map(|net| net.trunc())
}
