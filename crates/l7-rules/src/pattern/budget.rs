// SPDX-License-Identifier: Apache-2.0
//! The total limit on the memory of regular expressions.
//!
//! One xDS resource, a [`proto::waypoint::Service`], can hold routes from several namespaces. Each namespace has its
//! own budget in each resource, so one namespace's routes cannot use up another's. An expression is charged once,
//! however many ports and rules repeat it. The budgets are local to the thread for the duration of [`with_budgets`],
//! which keeps them out of the signature of everything that may hold an expression.

use std::cell::RefCell;
use std::collections::HashMap;

use regex::bytes::Regex;

use super::{MAX_COMPILED_SIZE, PatternError};

/// Bytes for the expressions of one namespace in one resource: 2,048 of up to 16 KiB compiled, or 128 of 256 KiB.
pub(super) const NAMESPACE_BUDGET: usize = 32 << 20;

/// The `regex` crate does not report sizes. An expression is charged the first of these limits under which it compiles.
const SIZE_TIERS: [usize; 3] = [
    MAX_COMPILED_SIZE / 16,
    MAX_COMPILED_SIZE / 4,
    MAX_COMPILED_SIZE,
];

#[derive(Default)]
struct Budgets {
    /// The namespace currently charged; empty outside [`charge_to`], as for the regexes in telemetry CEL expressions.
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

/// Runs `build_resource`, which compiles one xDS resource, with fresh budgets.
pub(crate) fn with_budgets<T>(build_resource: impl FnOnce() -> T) -> T {
    let outer = BUDGETS.replace(Some(Budgets::default()));
    let resource = build_resource();
    BUDGETS.set(outer);
    resource
}

/// Charges the expressions that `build_route` compiles to a namespace.
pub(crate) fn charge_to(namespace: &str, build_route: impl FnOnce()) {
    let select_namespace = |namespace: &str| {
        BUDGETS.with_borrow_mut(|budgets| {
            if let Some(budgets) = budgets {
                namespace.clone_into(&mut budgets.namespace);
            }
        });
    };
    select_namespace(namespace);
    build_route();
    select_namespace("");
}

/// Calls `build` with growing size limits, and charges the result. Outside [`with_budgets`] there is no total limit.
pub(super) fn compile_within_budget(
    expression: &str,
    build: impl Fn(usize) -> Result<Regex, PatternError>,
) -> Result<Regex, PatternError> {
    BUDGETS.with_borrow_mut(|budgets| match budgets {
        Some(budgets) => {
            let budget = budgets.by_namespace.entry(budgets.namespace.clone());
            budget.or_default().get_or_build(expression, build)
        }
        None => Budget::default().get_or_build(expression, build),
    })
}

impl Budget {
    fn get_or_build(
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
