// SPDX-License-Identifier: Apache-2.0
//! Warnings for settings that Istio's ztunnel accepts but that are not applied as written. They are logged at startup.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::RangeInclusive;

/// Warning messages by variable name.
#[derive(Debug, Default)]
pub struct ConfigWarnings(pub(super) BTreeMap<&'static str, String>);

impl ConfigWarnings {
    pub(super) fn add(&mut self, variable: &'static str, reason: impl Into<String>) {
        self.0.insert(variable, reason.into());
    }

    /// Clamps `value` to `range`, with a warning if that changes it.
    pub(super) fn clamp<T: Ord + Copy + Debug>(
        &mut self,
        variable: &'static str,
        value: T,
        range: &RangeInclusive<T>,
    ) -> T {
        let used = value.clamp(*range.start(), *range.end());
        if used != value {
            self.add(
                variable,
                format!("{value:?} is outside {range:?}; using {used:?}"),
            );
        }
        used
    }

    pub fn log(&self) {
        for (variable, reason) in &self.0 {
            tracing::warn!(variable, reason, "setting is not applied as written");
        }
    }
}
