// SPDX-License-Identifier: Apache-2.0
//! Prevents waypoint bypass with a DENY policy for every source except the waypoint. ztunnel, including Istio's,
//! enforces it like any other policy.
//!
//! Pods reference the policy by name. There is one policy per distinct set of waypoints, so a change of a waypoint's
//! service accounts does not update any pod.

use std::collections::BTreeSet;

use proto::security as wire;
use wire::string_match::MatchType;

use crate::mesh::Mesh;
use crate::object::NamespacedName;

/// The policy's name, in the root namespace. Namespaces contain no dot and names no underscore, so different sets of
/// waypoints never collide.
pub(crate) fn name(root: &str, waypoints: &[NamespacedName]) -> NamespacedName {
    let mut name = proto::REQUIRE_WAYPOINT_PREFIX.to_owned();
    for waypoint in waypoints {
        name.push_str(&format!("_{}.{}", waypoint.namespace, waypoint.name));
    }
    NamespacedName::new(root, name)
}

/// Denies every source except these (namespace, service account) pairs. An empty set denies all sources.
pub(crate) fn authorization(
    mesh: &Mesh,
    name: &NamespacedName,
    accounts: &BTreeSet<(&str, &str)>,
) -> wire::Authorization {
    let principal = |(namespace, account): &(&str, &str)| {
        let text = format!("{}/ns/{namespace}/sa/{account}", mesh.trust_domain);
        wire::StringMatch {
            match_type: Some(MatchType::Exact(text)),
        }
    };
    let other_sources = wire::Match {
        not_principals: accounts.iter().map(principal).collect(),
        ..wire::Match::default()
    };
    let clauses = match accounts.is_empty() {
        // A match without a value matches nothing; a rule without a clause matches all.
        true => Vec::new(),
        false => vec![wire::Clause {
            matches: vec![other_sources],
        }],
    };
    wire::Authorization {
        name: name.name.to_string(),
        namespace: name.namespace.to_string(),
        scope: wire::Scope::WorkloadSelector.into(),
        action: wire::Action::Deny.into(),
        rules: vec![wire::Rule { clauses }],
        ..wire::Authorization::default()
    }
}
