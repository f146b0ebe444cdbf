// SPDX-License-Identifier: Apache-2.0
//! What the index keeps of a PeerAuthentication, and how policies choose workloads.

pub mod damage;

use std::collections::BTreeMap;

use cluster::kinds;

use self::damage::{Damage, summary, widened};
use super::{Labels, Problem, Read, created};

/// Which workloads a policy is for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reach {
    /// All of its namespace, or of the mesh if it stands in the root namespace.
    All,
    /// Those with these labels, at least one.
    Selected(Labels),
}

/// Reads a selector. One without labels chooses all, as everywhere in Kubernetes;
/// parts that can't be read are left aside, so that the policy reaches more
/// workloads rather than fewer.
pub fn reach(selector: Option<&kinds::Selector>, problems: &mut Vec<Problem>) -> Reach {
    let Some(selector) = selector else {
        return Reach::All;
    };
    if selector.match_labels.is_empty() {
        problems.push(Problem::new(
            "spec.selector",
            "has no labels; the policy applies to all workloads of its scope",
        ));
        return Reach::All;
    }
    Reach::Selected(selector.match_labels.clone())
}

/// Which workloads must be spoken to with mutual TLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerAuthentication {
    /// When it was made: the oldest of a level wins.
    pub created: Option<i64>,
    /// Which workloads it is for.
    pub reach: Reach,
    /// What holds for all ports.
    pub mode: Mode,
    /// What holds for single ports of the workload.
    pub ports: BTreeMap<u16, Mode>,
    /// Whether it denies plaintext in its whole namespace whatever other policies say: its selector may be lost.
    pub overrides: bool,
    /// Why it is not enforced as written.
    pub invalid: Option<String>,
    /// What else is wrong with it.
    pub remarks: Option<String>,
}

/// Whether plaintext is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// The next level decides.
    Unset,
    /// Plaintext is wanted. ztunnel cannot refuse mutual TLS: both are accepted.
    Disable,
    /// Both are accepted.
    Permissive,
    /// Mutual TLS only.
    Strict,
}

/// Reads a PeerAuthentication. With a misspelt or misplaced key or an invalid value it is STRICT on all ports; a mode
/// that can't be read is STRICT.
pub fn read_peer_authentication(peer: &kinds::PeerAuthentication) -> Read<PeerAuthentication> {
    let spec = &peer.spec;
    let damage = damage(peer);
    let mut problems = damage.harmless().to_vec();
    let reach = reach(spec.selector.as_ref().map(widened).as_ref(), &mut problems);
    if damage.is_serious() {
        let overrides = reach == Reach::All && (damage.may_hide_scope() || spec.selector.is_some());
        let effect = match overrides {
            true => "plaintext is denied in the policy's whole scope, whatever other policies say",
            false => "the mode counts as STRICT on all ports",
        };
        let facts = PeerAuthentication {
            created: created(&peer.metadata),
            reach,
            mode: Mode::Strict,
            ports: BTreeMap::new(),
            overrides,
            invalid: Some(damage.report(effect, &mut problems)),
            remarks: None,
        };
        return Read { facts, problems };
    }
    let mtls = spec.mtls.as_ref();
    let mode = mtls.map_or(Mode::Unset, |mtls| mode(mtls, "spec.mtls", &mut problems));
    let ports = spec.port_level_mtls.iter().map(|(port, mtls)| {
        let field = format!("spec.portLevelMtls[{port}]");
        (*port, self::mode(mtls, &field, &mut problems))
    });
    let ports = ports.collect();
    Read {
        facts: PeerAuthentication {
            created: created(&peer.metadata),
            reach,
            mode,
            ports,
            overrides: false,
            invalid: None,
            remarks: (!problems.is_empty()).then(|| summary(&problems)),
        },
        problems,
    }
}

fn damage(peer: &kinds::PeerAuthentication) -> Damage {
    let spec = &peer.spec;
    let mut damage = Damage::new(&peer.metadata, &peer.defects);
    damage.add_unknown("spec", &spec.unknown_fields);
    damage.add_selector(spec.selector.as_ref());
    let labels = spec.selector.as_ref().map(|one| &one.match_labels);
    if !spec.port_level_mtls.is_empty() && labels.is_none_or(BTreeMap::is_empty) {
        let problem = Problem::new("spec.portLevelMtls", "needs a selector");
        damage.add(problem, &serde_json::json!({"selector": {}}));
    }
    if spec.port_level_mtls.contains_key(&0) {
        damage.add_invalid("spec.portLevelMtls[0]", "is no port number");
    }
    if let Some(mtls) = &spec.mtls {
        damage.add_unknown("spec.mtls", &mtls.unknown_fields);
    }
    for (port, mtls) in &spec.port_level_mtls {
        damage.add_unknown(&format!("spec.portLevelMtls[{port}]"), &mtls.unknown_fields);
    }
    damage
}

fn mode(mtls: &kinds::MutualTls, field: &str, problems: &mut Vec<Problem>) -> Mode {
    match &mtls.mode {
        Some(kinds::MtlsMode::Disable) => Mode::Disable,
        Some(kinds::MtlsMode::Permissive) => Mode::Permissive,
        Some(kinds::MtlsMode::Strict) => Mode::Strict,
        Some(kinds::MtlsMode::Unset) | None => Mode::Unset,
        Some(kinds::MtlsMode::Unknown(text)) => {
            problems.push(Problem::new(
                format!("{field}.mode"),
                format!(
                    "{text:?} is none of UNSET, DISABLE, PERMISSIVE, STRICT; it counts as STRICT"
                ),
            ));
            Mode::Strict
        }
    }
}
