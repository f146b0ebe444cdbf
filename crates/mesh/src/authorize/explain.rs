// SPDX-License-Identifier: Apache-2.0
//! Names the fields by which rules do not match a connection.

use super::{
    Connection, Decision, DenyReason, PolicySet, as_seen_by, authorize, clause_matches,
    match_matches,
};
use crate::policy::{Action, Match};

/// One line for each rule that would reverse the decision if it matched.
pub fn explain(policies: &PolicySet, connection: &Connection<'_>) -> Vec<String> {
    let (action, policies) = match authorize(policies, connection) {
        Decision::Allow { .. } => ("DENY", &policies.deny),
        Decision::Deny {
            reason: DenyReason::NotAllowed { .. },
        } => ("ALLOW", &policies.allow),
        Decision::Deny { .. } => return Vec::new(),
    };

    let mut lines = Vec::new();
    // No object has an underscore in its name, so those are generated.
    for policy in policies.iter().filter(|policy| !policy.name.contains('_')) {
        let connection = &as_seen_by(policy, connection);
        for (index, rule) in policy.rules.iter().enumerate() {
            let failed = rule
                .clauses
                .iter()
                .filter(|clause| !clause_matches(clause, policy.action, connection));
            let mut fields = Vec::from_iter(
                failed
                    .flat_map(|clause| &clause.matches)
                    .flat_map(|one| unmet(one, policy.action, connection)),
            );
            fields.dedup();
            if !fields.is_empty() {
                lines.push(format!(
                    "{action} policy {} rule {index} does not match: {}",
                    policy.key(),
                    fields.join("; ")
                ));
            }
        }
    }
    lines
}

/// Evaluates each field by itself.
fn unmet(all: &Match, action: Action, connection: &Connection<'_>) -> Vec<String> {
    macro_rules! only {
        ($field:ident) => {
            Match {
                $field: all.$field.clone(),
                ..Match::default()
            }
        };
    }

    let client = connection
        .caller
        .map_or(connection.identity, |caller| caller.identity)
        .map_or("a client without an identity", |id| id.principal());
    let source = match connection.caller.and_then(|caller| caller.ip) {
        Some(ip) => format!("the caller's address {ip}"),
        None => format!("the peer's address {}", connection.source_ip),
    };
    let source = &*source;
    let address = &*format!("the pod's address {}", connection.destination.ip());
    let port = &*format!("the pod's port {}", connection.destination.port());
    let fields = [
        (only!(principals), client, "is not in principals"),
        (
            only!(not_principals),
            client,
            "or its waypoint is in notPrincipals",
        ),
        (only!(namespaces), client, "is not in namespaces"),
        (
            only!(not_namespaces),
            client,
            "or its waypoint is in notNamespaces",
        ),
        (only!(service_accounts), client, "is not in serviceAccounts"),
        (
            only!(not_service_accounts),
            client,
            "or its waypoint is in notServiceAccounts",
        ),
        (only!(source_ips), source, "is not in ipBlocks"),
        (only!(not_source_ips), source, "is in notIpBlocks"),
        (
            only!(destination_ips),
            address,
            "is not in the values of destination.ip",
        ),
        (
            only!(not_destination_ips),
            address,
            "is in the notValues of destination.ip",
        ),
        (only!(destination_ports), port, "is not in ports"),
        (only!(not_destination_ports), port, "is in notPorts"),
    ];
    let unmet = fields
        .iter()
        .filter(|(field, ..)| !field.is_empty() && !match_matches(field, action, connection));
    unmet
        .map(|(_, value, cause)| format!("{value} {cause}"))
        .collect()
}
