// SPDX-License-Identifier: Apache-2.0
//! Reports the ztunnels that ignore the egress modes that are set. No I/O.

use admin_api::ztunnel::State;
use model::installation::{EgressMode, egress_mode};
use model::wellknown::EGRESS;

use super::{Finding, Level};
use crate::kubernetes::Object;

/// The strictest mode that is set anywhere. A pod that has it may start on any node.
#[derive(Default)]
pub(super) struct StrictestMode {
    mode: EgressMode,
    set_by: String,
}

impl StrictestMode {
    /// `mesh` is the control plane's setting. `namespaces` need only include those with the label.
    pub(super) fn new(mesh: Option<&str>, namespaces: &[Object]) -> Self {
        let labelled = namespaces.iter().filter_map(|namespace| {
            let set_by = format!("the namespace {}", namespace.metadata.name);
            Some((namespace.metadata.label(EGRESS)?, set_by))
        });
        let all = labelled.chain(mesh.map(|mode| (mode, "the mesh".to_owned())));
        let modes = all.map(|(mode, set_by)| Self {
            mode: egress_mode(mode).unwrap_or(EgressMode::Deny),
            set_by,
        });
        modes.max_by_key(|it| it.mode).unwrap_or_default()
    }

    pub(super) fn check(&self, ztunnel: &str, state: &State) -> Option<Finding> {
        let (level, mode) = match self.mode {
            EgressMode::Allow => return None,
            EgressMode::Audit => (Level::Warning, "audit"),
            EgressMode::Deny => (Level::Failure, "deny"),
        };
        let message = format!(
            "is Istio's, so it ignores the egress mode {mode} of {}",
            self.set_by
        );
        (!state.supports_egress_modes)
            .then(|| Finding::new(&format!("ztunnel {ztunnel}"), level, message))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::json::typed;

    #[test]
    fn only_a_ztunnel_that_ignores_a_mode_is_reported() {
        for (mesh, label, supports_egress_modes, expected) in [
            (None, "allow", false, None),
            (None, "audit", false, Some(Level::Warning)),
            (Some("audit"), "deny", false, Some(Level::Failure)),
            (Some("deny"), "allow", false, Some(Level::Failure)),
            (None, "Deny", false, Some(Level::Failure)),
            (Some("deny"), "deny", true, None),
        ] {
            let namespace = typed(json!({"metadata": {"name": "shop", "labels": {EGRESS: label}}}));
            let state = State {
                supports_egress_modes,
                ..State::default()
            };
            let finding = StrictestMode::new(mesh, &[namespace]).check("a", &state);
            assert_eq!(finding.map(|it| it.level), expected, "{mesh:?}, {label}");
        }
    }
}
