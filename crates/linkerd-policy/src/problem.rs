// SPDX-License-Identifier: Apache-2.0
//! Collects the invalid fields of an object.

use kinds::{Defect, Loss, Problem};

/// Collects the problems of one object.
#[derive(Debug, Default)]
pub(crate) struct Problems(pub Vec<Problem>);

impl Problems {
    /// Starts with the parts of the spec that could not be decoded.
    pub(crate) fn from_defects(defects: &[Defect]) -> Self {
        let mut problems = Self::default();
        for defect in defects.iter().filter(|defect| defect.loss != Loss::Nothing) {
            problems.add(&defect.field, &defect.reason);
        }
        problems
    }

    pub(crate) fn add(&mut self, field: impl Into<String>, reason: impl Into<String>) {
        self.0.push(Problem::new(field, reason));
    }

    /// Appends `effect` to each problem. Returns whether there is any.
    pub(crate) fn set_effect(&mut self, effect: &str) -> bool {
        for problem in &mut self.0 {
            problem.reason = format!("{}; {effect}", problem.reason);
        }
        !self.0.is_empty()
    }
}
