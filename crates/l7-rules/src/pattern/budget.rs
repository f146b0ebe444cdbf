// SPDX-License-Identifier: Apache-2.0
//! The total limit on the memory of regular expressions.
//!
//! Each namespace has a budget of its own in each xDS resource, so one namespace's routes cannot use up another's. An
//! expression is charged once, however many ports and rules repeat it. The budgets are local to the thread for the
//! duration of [`with_budgets`], which keeps them out of the signature of everything that may hold an expression.

use std::cell::RefCell;
use std::collections::HashMap;

use regex::bytes::Regex;

use super::{MAX_COMPILED_SIZE, PatternError};

/// Bytes for the expressions of one namespace in one resource: 2,048 ordinary ones, or 128 of the largest.
pub(super) const NAMESPACE_BUDGET: usize = 32 << 20;

/// The library does not report sizes. An expression is charged the first of these limits under which it compiles.
const SIZE_TIERS: [usize; 3] = [
    MAX_COMPILED_SIZE / 16,
    MAX_COMPILED_SIZE / 4,
    MAX_COMPILED_SIZE,
];

#[derive(Default)]
struct Budgets {
    /// The namespace currently charged; empty for telemetry expressions.
    namespace: String,
    by_namespace: HashMap<String, Budget>,
}

#[derive(Default)]
struct Budget {
    spent: usize,
    compiled: HashMap<String, Result<Regex, PatternError>>,
}

thread_local! {
    static BUDGETS: RefCell<Option<Budgets>> = const { RefCell::new(None) };
}

/// Compiles one resource with fresh budgets.
pub(crate) fn with_budgets<T>(compile: impl FnOnce() -> T) -> T {
    let outer = BUDGETS.replace(Some(Budgets::default()));
    let compiled = compile();
    BUDGETS.set(outer);
    compiled
}

/// Charges the expressions that `compile` builds to a namespace.
pub(crate) fn charge_to(namespace: &str, compile: impl FnOnce()) {
    let charge = |namespace: &str| {
        BUDGETS.with_borrow_mut(|budgets| {
            if let Some(budgets) = budgets {
                namespace.clone_into(&mut budgets.namespace);
            }
        });
    };
    charge(namespace);
    compile();
    charge("");
}

/// Calls `build` with growing size limits, and charges the result. Outside [`with_budgets`] there is no total limit.
pub(super) fn compile(
    expression: &str,
    build: impl Fn(usize) -> Result<Regex, PatternError>,
) -> Result<Regex, PatternError> {
    BUDGETS.with_borrow_mut(|budgets| match budgets {
        Some(budgets) => {
            let budget = budgets.by_namespace.entry(budgets.namespace.clone());
            budget.or_default().compile(expression, build)
        }
        None => Budget::default().compile(expression, build),
    })
}

impl Budget {
    fn compile(
        &mut self,
        expression: &str,
        build: impl Fn(usize) -> Result<Regex, PatternError>,
    ) -> Result<Regex, PatternError> {
        if let Some(compiled) = self.compiled.get(expression) {
            return compiled.clone();
        }
        let (mut compiled, mut cost) = (Err(PatternError::TooLarge), 0);
        for size in SIZE_TIERS {
            if self.spent + size > NAMESPACE_BUDGET {
                compiled = Err(PatternError::Budget);
                break;
            }
            (compiled, cost) = (build(size), size);
            if !matches!(compiled, Err(PatternError::TooLarge)) {
                break;
            }
        }
        // A failed attempt is charged too, which bounds the time that compiling takes.
        self.spent += cost;
        self.compiled
            .insert(expression.to_owned(), compiled.clone());
        compiled
    }
}
