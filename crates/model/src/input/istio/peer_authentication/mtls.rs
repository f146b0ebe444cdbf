// SPDX-License-Identifier: Apache-2.0
//! Converts PeerAuthentication STRICT mode and its port-level exceptions into DENY policies for unauthenticated peers.
//!
//! One function decides a workload's mTLS requirement, both for the policies that are sent and for the workloads'
//! references to them, so a workload never references a missing policy. A port without a mode inherits its parent's.

use std::collections::BTreeMap;

use proto::security as wire;
use wire::string_match::MatchType;

use super::{Mode, PeerAuthentication};
use crate::input::istio::authorization_policy::Acceptance;
use crate::input::istio::authorization_policy::status::{unless_invalid, ztunnel_accepted};
use crate::object::NamespacedName;
use crate::status::Condition;

/// The mTLS mode that a workload inherits from its namespace or the mesh.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum InheritedMode {
    /// Mutual TLS only.
    Strict,
    /// Mutual TLS or plaintext.
    Permissive,
}

/// The effective mTLS requirement of a workload.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum MtlsRequirement {
    /// Plaintext is accepted on every port.
    None,
    /// Plaintext is accepted on no port.
    Strict,
    /// Depends on the port, and is enforced by a policy with these rules.
    ByPort(Vec<wire::Rule>),
}

/// The effective mTLS requirement, from a workload's own policy and its inherited mode.
pub(crate) fn requirement(
    own: Option<&PeerAuthentication>,
    parent: InheritedMode,
) -> MtlsRequirement {
    let none = BTreeMap::new();
    let (mode, ports) = own.map_or((Mode::Unset, &none), |own| (own.mode, &own.ports));
    let ports_with = |modes: &[Mode]| -> Vec<u16> {
        ports
            .iter()
            .filter(|(_, mode)| modes.contains(mode))
            .map(|(port, _)| *port)
            .collect()
    };
    let strict = ports_with(&[Mode::Strict]);
    let exempt = ports_with(&[Mode::Permissive, Mode::Disable]);
    match (mode, parent) {
        (Mode::Strict, _) if exempt.is_empty() => MtlsRequirement::Strict,
        (Mode::Strict, _) => MtlsRequirement::ByPort(vec![deny_except_ports(&exempt)]),
        // Only PERMISSIVE relaxes an inherited STRICT; DISABLE alone does not.
        (Mode::Unset, InheritedMode::Strict) if ports_with(&[Mode::Permissive]).is_empty() => {
            MtlsRequirement::Strict
        }
        (Mode::Unset, InheritedMode::Strict) => {
            MtlsRequirement::ByPort(vec![deny_except_ports(&exempt)])
        }
        (Mode::Permissive | Mode::Disable, _) | (Mode::Unset, InheritedMode::Permissive) => {
            if strict.is_empty() {
                MtlsRequirement::None
            } else {
                MtlsRequirement::ByPort(strict.into_iter().map(deny_on_port).collect())
            }
        }
    }
}

/// The key of the policy that is derived from a PeerAuthentication.
pub(crate) fn derived_name(peer: &NamespacedName) -> NamespacedName {
    NamespacedName::new(
        peer.namespace.clone(),
        format!("{}{}", proto::PEER_AUTHENTICATION_PREFIX, peer.name),
    )
}

/// A policy that is attached by name.
pub(crate) fn authorization(name: &NamespacedName, rules: Vec<wire::Rule>) -> wire::Authorization {
    wire::Authorization {
        name: name.name.to_string(),
        namespace: name.namespace.to_string(),
        scope: wire::Scope::WorkloadSelector.into(),
        action: wire::Action::Deny.into(),
        rules,
        ..wire::Authorization::default()
    }
}

/// Denies plaintext in a whole namespace, or in the mesh for the root namespace.
pub(crate) fn strict_everywhere(
    name: &NamespacedName,
    root_namespace: &str,
) -> wire::Authorization {
    let scope = match *name.namespace == *root_namespace {
        true => wire::Scope::Global,
        false => wire::Scope::Namespace,
    };
    wire::Authorization {
        scope: scope.into(),
        ..authorization(name, static_strict())
    }
}

/// Denies plaintext on every port.
pub(crate) fn static_strict() -> Vec<wire::Rule> {
    vec![wire::Rule {
        clauses: vec![clause(no_identity())],
    }]
}

/// Denies plaintext on all ports but these.
fn deny_except_ports(ports: &[u16]) -> wire::Rule {
    let other_port = |port: &u16| {
        clause(wire::Match {
            not_destination_ports: vec![(*port).into()],
            ..wire::Match::default()
        })
    };
    let clauses = std::iter::once(clause(no_identity())).chain(ports.iter().map(other_port));
    wire::Rule {
        clauses: clauses.collect(),
    }
}

/// Denies plaintext on this port.
fn deny_on_port(port: u16) -> wire::Rule {
    let on_port = wire::Match {
        destination_ports: vec![port.into()],
        ..no_identity()
    };
    wire::Rule {
        clauses: vec![clause(on_port)],
    }
}

fn no_identity() -> wire::Match {
    let presence = wire::StringMatch {
        match_type: Some(MatchType::Presence(())),
    };
    wire::Match {
        not_principals: vec![presence],
        ..wire::Match::default()
    }
}

fn clause(matcher: wire::Match) -> wire::Clause {
    wire::Clause {
        matches: vec![matcher],
    }
}

/// The condition of a PeerAuthentication. One that is enforced as written has none, as in Istio.
pub(crate) fn peer_accepted(peer: &PeerAuthentication) -> Option<Condition> {
    let message = peer.invalid.as_ref().or(peer.warnings.as_ref())?;
    let condition = ztunnel_accepted(&Acceptance::Stricter(message.clone()))?;
    Some(unless_invalid(condition, peer.invalid.as_deref()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::istio::selector::WorkloadScope;

    fn peer(mode: Mode, ports: &[(u16, Mode)]) -> PeerAuthentication {
        PeerAuthentication {
            overrides: false,
            invalid: None,
            warnings: None,
            created: None,
            scope: WorkloadScope::All,
            mode,
            ports: ports.iter().copied().collect(),
        }
    }

    /// Is plaintext to this port denied?
    fn denied(requirement: &MtlsRequirement, port: u32) -> bool {
        match requirement {
            MtlsRequirement::None => false,
            MtlsRequirement::Strict => true,
            MtlsRequirement::ByPort(rules) => rules.iter().any(|rule| {
                rule.clauses.iter().all(|clause| {
                    clause.matches.iter().any(|m| {
                        (m.destination_ports.is_empty() || m.destination_ports.contains(&port))
                            && !m.not_destination_ports.contains(&port)
                    })
                })
            }),
        }
    }

    #[test]
    fn each_row_of_modes_and_parents_denies_plaintext_on_the_right_ports() {
        use Mode::{Disable, Permissive, Strict, Unset};
        // own mode, port 80's mode, parent → denied on 80, denied elsewhere
        let table = [
            (Strict, None, InheritedMode::Permissive, true, true),
            (Strict, Some(Strict), InheritedMode::Permissive, true, true),
            (Strict, Some(Permissive), InheritedMode::Strict, false, true),
            (
                Strict,
                Some(Disable),
                InheritedMode::Permissive,
                false,
                true,
            ),
            (Permissive, None, InheritedMode::Strict, false, false),
            (Permissive, Some(Strict), InheritedMode::Strict, true, false),
            (
                Disable,
                Some(Strict),
                InheritedMode::Permissive,
                true,
                false,
            ),
            (
                Disable,
                Some(Permissive),
                InheritedMode::Strict,
                false,
                false,
            ),
            (Unset, None, InheritedMode::Strict, true, true),
            (Unset, None, InheritedMode::Permissive, false, false),
            (Unset, Some(Permissive), InheritedMode::Strict, false, true),
            (Unset, Some(Strict), InheritedMode::Strict, true, true),
            (Unset, Some(Disable), InheritedMode::Strict, true, true),
            (Unset, Some(Strict), InheritedMode::Permissive, true, false),
            (
                Unset,
                Some(Permissive),
                InheritedMode::Permissive,
                false,
                false,
            ),
            (Strict, Some(Unset), InheritedMode::Permissive, true, true),
        ];
        for (mode, port, parent, on_80, elsewhere) in table {
            let ports: Vec<_> = port.map(|mode| (80, mode)).into_iter().collect();
            let requirement = requirement(Some(&peer(mode, &ports)), parent);
            let row = format!("{mode:?}, 80: {port:?}, {parent:?}: {requirement:?}");
            assert_eq!(denied(&requirement, 80), on_80, "port 80 of {row}");
            assert_eq!(denied(&requirement, 81), elsewhere, "port 81 of {row}");
        }
    }

    #[test]
    fn exemptions_are_one_rule_with_a_clause_for_each_port() {
        let own = peer(Mode::Strict, &[(80, Mode::Permissive), (90, Mode::Disable)]);
        let MtlsRequirement::ByPort(rules) = requirement(Some(&own), InheritedMode::Strict) else {
            panic!("depends on the port")
        };
        assert_eq!(rules.len(), 1, "two rules would deny everything");
        assert_eq!(rules[0].clauses.len(), 3);
    }
}
