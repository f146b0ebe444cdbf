// SPDX-License-Identifier: Apache-2.0
//! Charges AuthorizationPolicies to their namespace: the CIDR groups that each rule copies, and the rules that every
//! ztunnel holds. A policy over the budget fails closed.

use kinds::Kind;
use prost::Message as _;
use proto::security::{Action, Authorization, Rule};

use crate::index::budget::{Charges, Item};
use crate::index::state::State;
use crate::input::istio::authorization_policy::Policy;
use crate::input::istio::authorization_policy::cidr_groups::{self, CidrGroups, UsableGroups};
use crate::object::{NamespacedName, created};

/// What a rule and a match take in a proxy, apart from their values.
const RULE_BYTES: usize = 64;
const MATCH_BYTES: usize = 256;
/// A short value takes several times its encoded size.
const DECODED_FACTOR: usize = 4;

fn item(name: &NamespacedName, created: i64, place: &str) -> Item {
    Item::new(
        name.key(Kind::AuthorizationPolicy),
        created,
        place.to_owned(),
    )
    .for_policies()
}

/// Returns the groups, if the policy's copies of them fit.
pub(super) fn admit_groups<'g>(
    state: &State,
    name: &NamespacedName,
    policy: &kinds::AuthorizationPolicy,
    groups: &'g CidrGroups,
    charges: &mut Charges,
) -> UsableGroups<'g> {
    let item = item(
        name,
        created(&policy.metadata).unwrap_or_default(),
        "with its CIDR groups",
    );
    if charges.admit(state, item, cidr_groups::expanded_bytes(policy, groups)) {
        Ok(groups)
    } else {
        Err("the groups do not fit into the namespace's budget")
    }
}

/// Whether every proxy may hold the whole policy, for guards.
pub(super) fn admit_whole(
    state: &State,
    name: &NamespacedName,
    policy: &Policy,
    encoded: &[u8],
    charges: &mut Charges,
) -> bool {
    let place =
        "to the ztunnels of the pods that it guards, so that their calls all need a waypoint";
    let item = item(name, policy.created, place).after_object();
    charges.admit(state, item, encoded.len() * DECODED_FACTOR)
}

/// Replaces rules that do not fit: an ALLOW then allows nothing, and a DENY denies everything.
pub(super) fn admit_rules(
    state: &State,
    name: &NamespacedName,
    policy: &Policy,
    message: &mut Authorization,
    charges: &mut Charges,
) {
    let clauses = message.rules.iter().flat_map(|rule| &rule.clauses);
    let matches: usize = clauses.map(|clause| clause.matches.len()).sum();
    let bytes = message.encoded_len() * DECODED_FACTOR
        + message.rules.len() * RULE_BYTES
        + matches * MATCH_BYTES;

    // The size depends on whether the groups are admitted.
    let item = item(name, policy.created, "as written, and fails closed").after_object();
    if !charges.admit(state, item, bytes) {
        message.request_rules = None;
        message.rules = match message.action() {
            Action::Allow => Vec::new(),
            Action::Deny => vec![Rule::default()],
        };
    }
}
