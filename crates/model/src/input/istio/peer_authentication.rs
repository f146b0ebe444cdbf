// SPDX-License-Identifier: Apache-2.0
//! Parses a PeerAuthentication.

pub(crate) mod mtls;

use std::collections::BTreeMap;

use crate::input::istio::defects::{DefectReport, summary, widened};
use crate::input::istio::selector::{WorkloadScope, parse_scope};
use crate::object::{Parsed, Problem, created};

/// A PeerAuthentication: which workloads require mTLS.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerAuthentication {
    /// The creation time. The oldest policy at each level wins.
    pub(crate) created: Option<i64>,
    /// The workloads that it applies to.
    pub scope: WorkloadScope,
    /// The mode for all ports.
    pub mode: Mode,
    /// The modes for individual workload ports.
    pub ports: BTreeMap<u16, Mode>,
    /// Whether it denies plaintext in its whole namespace regardless of other policies, because its selector may have
    /// been lost.
    pub(crate) overrides: bool,
    /// Why it is not enforced as written.
    pub invalid: Option<String>,
    /// A summary of its other problems.
    pub(crate) warnings: Option<String>,
}

/// Whether plaintext is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// Inherited from the namespace or mesh level.
    Unset,
    /// Requests plaintext. ztunnel cannot reject mTLS, so both are accepted.
    Disable,
    /// Both are accepted.
    Permissive,
    /// Mutual TLS only.
    Strict,
}

/// Parses a PeerAuthentication. A misspelt or misplaced key or an invalid value makes it STRICT on all ports. An
/// unknown mode is treated as STRICT.
pub fn parse(peer: &kinds::PeerAuthentication) -> Parsed<PeerAuthentication> {
    let spec = &peer.spec;
    let defects = collect_defects(peer);
    let mut problems = defects.harmless().to_vec();
    let scope = parse_scope(spec.selector.as_ref().map(widened).as_ref(), &mut problems);
    if defects.is_serious() {
        let overrides =
            scope == WorkloadScope::All && (defects.may_hide_scope() || spec.selector.is_some());
        let effect = match overrides {
            true => "plaintext is denied in the policy's whole scope, regardless of other policies",
            false => "the mode counts as STRICT on all ports",
        };
        let value = PeerAuthentication {
            created: created(&peer.metadata),
            scope,
            mode: Mode::Strict,
            ports: BTreeMap::new(),
            overrides,
            invalid: Some(defects.report(effect, &mut problems)),
            warnings: None,
        };
        return Parsed { value, problems };
    }
    let mtls = spec.mtls.as_ref();
    let mode = mtls.map_or(Mode::Unset, |mtls| {
        parse_mode(mtls, "spec.mtls", &mut problems)
    });
    let ports = spec.port_level_mtls.iter().map(|(port, mtls)| {
        let field = format!("spec.portLevelMtls[{port}]");
        (*port, parse_mode(mtls, &field, &mut problems))
    });
    let ports = ports.collect();
    Parsed {
        value: PeerAuthentication {
            created: created(&peer.metadata),
            scope,
            mode,
            ports,
            overrides: false,
            invalid: None,
            warnings: (!problems.is_empty()).then(|| summary(&problems)),
        },
        problems,
    }
}

fn collect_defects(peer: &kinds::PeerAuthentication) -> DefectReport {
    let spec = &peer.spec;
    let mut defects = DefectReport::new(&peer.metadata, &peer.defects);
    defects.add_unknown("spec", &spec.unknown_fields);
    defects.add_selector(spec.selector.as_ref());
    let labels = spec
        .selector
        .as_ref()
        .map(|selector| &selector.match_labels);
    if !spec.port_level_mtls.is_empty() && labels.is_none_or(BTreeMap::is_empty) {
        let problem = Problem::new("spec.portLevelMtls", "needs a selector");
        defects.add(problem, &serde_json::json!({"selector": {}}));
    }
    if spec.port_level_mtls.contains_key(&0) {
        defects.add_invalid("spec.portLevelMtls[0]", "is not a port number");
    }
    if let Some(mtls) = &spec.mtls {
        defects.add_unknown("spec.mtls", &mtls.unknown_fields);
    }
    for (port, mtls) in &spec.port_level_mtls {
        defects.add_unknown(&format!("spec.portLevelMtls[{port}]"), &mtls.unknown_fields);
    }
    defects
}

fn parse_mode(mtls: &kinds::MutualTls, field: &str, problems: &mut Vec<Problem>) -> Mode {
    match &mtls.mode {
        Some(kinds::MtlsMode::Disable) => Mode::Disable,
        Some(kinds::MtlsMode::Permissive) => Mode::Permissive,
        Some(kinds::MtlsMode::Strict) => Mode::Strict,
        Some(kinds::MtlsMode::Unset) | None => Mode::Unset,
        Some(kinds::MtlsMode::Unknown(text)) => {
            problems.push(Problem::new(
                format!("{field}.mode"),
                format!(
                    "{text:?} is not one of UNSET, DISABLE, PERMISSIVE, STRICT; it counts as STRICT"
                ),
            ));
            Mode::Strict
        }
    }
}
