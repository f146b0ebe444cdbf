// SPDX-License-Identifier: Apache-2.0
//! The total limit on the memory of regular expressions.
//!
//! One xDS resource, a [`proto::waypoint::Service`], can hold routes from several namespaces. Each namespace has its
//! own budget in each resource, so one namespace's routes cannot use up another's. An expression is charged once,
//! however many ports and rules repeat it. The budgets are local to the thread for the duration of [`with_budgets`],
//! which keeps them out of the signature of everything that may hold an expression.
//!
//! A waypoint also limits the sum over its services, with a [`RegexPool`].
//!
//! A gateway has a resource for each route, so it keeps a [`Budget`] for each namespace, and charges all the namespace's
//! routes to it again whenever one changes. That compiles no expression twice.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use regex::bytes::Regex;

use super::pool::{Compilation, RegexPool};
use super::search::Searcher;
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

/// The expressions of one namespace. After the first that does not fit, all new ones are refused.
#[derive(Debug, Default)]
pub(crate) struct Budget {
    spent: usize,
    charged: HashMap<Box<str>, Compiled>,
    /// What was charged before [`Self::recharge`], or is in the pool.
    reusable: HashMap<Box<str>, Compiled>,
    usage: Usage,
}

#[derive(Debug, Clone)]
pub(super) struct Compiled {
    result: Result<Arc<Searcher>, PatternError>,
    /// A failed attempt is charged too, which bounds the time that compiling takes.
    pub(super) cost: usize,
}

/// The expressions that one route asked for, in order.
#[derive(Debug, Default)]
pub(crate) struct Usage(Vec<Request>);

#[derive(Debug)]
struct Request {
    expression: Box<str>,
    is_granted: bool,
}

thread_local! {
    static BUDGETS: RefCell<Option<Budgets>> = const { RefCell::new(None) };
    static POOL: RefCell<Option<Compilation>> = const { RefCell::new(None) };
}

/// Runs `build_resource`, which compiles one xDS resource, with fresh budgets.
pub(crate) fn with_budgets<T>(build_resource: impl FnOnce() -> T) -> T {
    let outer = BUDGETS.replace(Some(Budgets::default()));
    let resource = build_resource();
    BUDGETS.set(outer);
    resource
}

/// Runs `build` with a fresh budget, and returns how much of that it has spent.
pub(crate) fn measure<T>(build: impl FnOnce() -> T) -> (T, usize) {
    let mut budget = Budget::default();
    let (built, _) = budget.record("", build);
    (built, budget.spent)
}

/// Runs `build_service`, and charges its expressions to the pool in place of those of the resource's last version.
pub(crate) fn with_pool<T>(
    pool: &mut RegexPool,
    resource: &str,
    service_namespace: &str,
    build_service: impl FnOnce() -> T,
) -> T {
    POOL.set(Some(Compilation::begin(
        std::mem::take(pool),
        resource,
        service_namespace,
    )));
    let service = build_service();
    if let Some(compilation) = POOL.take() {
        *pool = compilation.finish(resource);
    }
    service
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
) -> Result<Arc<Searcher>, PatternError> {
    BUDGETS.with_borrow_mut(|budgets| match budgets {
        Some(budgets) => {
            let namespace = &budgets.namespace;
            let budget = budgets.by_namespace.entry(namespace.clone()).or_default();
            POOL.with_borrow_mut(|pool| {
                let Some(pool) = pool else {
                    return budget.get_or_build(expression, build);
                };
                if let Some(compiled) = pool.find(namespace, expression)? {
                    budget.reusable.insert(expression.into(), compiled);
                }
                let result = budget.get_or_build(expression, build);
                if let Some(compiled) = budget.charged.get(expression) {
                    pool.hold(namespace, expression, compiled);
                }
                result
            })
        }
        None => Budget::default().get_or_build(expression, build),
    })
}

impl Budget {
    /// Empties the budget, and lets `charge_routes` charge it again. Expressions that it does not charge are freed.
    pub(crate) fn recharge(&mut self, charge_routes: impl FnOnce(&mut Self)) {
        self.spent = 0;
        self.reusable = std::mem::take(&mut self.charged);
        charge_routes(self);
        self.reusable = HashMap::new();
    }

    /// Runs `build_route`, which compiles one route of `namespace`, with this budget.
    pub(crate) fn record<T>(
        &mut self,
        namespace: &str,
        build_route: impl FnOnce() -> T,
    ) -> (T, Usage) {
        let outer = BUDGETS.replace(Some(Budgets {
            namespace: String::new(),
            by_namespace: HashMap::from([(namespace.to_owned(), std::mem::take(self))]),
        }));
        let route = build_route();

        let budgets = BUDGETS.replace(outer);
        let budget = budgets.and_then(|mut budgets| budgets.by_namespace.remove(namespace));
        *self = budget.unwrap_or_default();
        (route, std::mem::take(&mut self.usage))
    }

    /// Charges the expressions of a compiled route. If one of them has another outcome now, it stops there and returns
    /// false: the route must be compiled again.
    pub(crate) fn replay(&mut self, usage: &Usage) -> bool {
        usage.0.iter().all(|request| {
            let known = self.charge_known(&request.expression);
            known.is_some_and(|result| is_granted(&result) == request.is_granted)
        })
    }

    fn get_or_build(
        &mut self,
        expression: &str,
        build: impl Fn(usize) -> Result<Regex, PatternError>,
    ) -> Result<Arc<Searcher>, PatternError> {
        let known = self.charge_known(expression);
        let result = known.unwrap_or_else(|| self.charge_new(expression, build));
        self.usage.0.push(Request {
            expression: expression.into(),
            is_granted: is_granted(&result),
        });
        result
    }

    /// The outcome for an expression, unless only compiling it can determine that.
    fn charge_known(&mut self, expression: &str) -> Option<Result<Arc<Searcher>, PatternError>> {
        if let Some(compiled) = self.charged.get(expression) {
            return Some(compiled.result.clone());
        }
        if self.spent == NAMESPACE_BUDGET {
            return Some(Err(PatternError::Budget));
        }
        let (expression, compiled) = self.reusable.remove_entry(expression)?;
        Some(self.charge(expression, compiled))
    }

    fn charge_new(
        &mut self,
        expression: &str,
        build: impl Fn(usize) -> Result<Regex, PatternError>,
    ) -> Result<Arc<Searcher>, PatternError> {
        let mut compiled = Compiled {
            result: Err(PatternError::TooLarge),
            cost: 0,
        };
        for size in SIZE_TIERS {
            compiled.cost = size;
            if self.spent + size > NAMESPACE_BUDGET {
                break;
            }
            compiled.result = build(size).map(Searcher::new).map(Arc::new);
            if !matches!(compiled.result, Err(PatternError::TooLarge)) {
                break;
            }
        }
        self.charge(expression.into(), compiled)
    }

    fn charge(
        &mut self,
        expression: Box<str>,
        compiled: Compiled,
    ) -> Result<Arc<Searcher>, PatternError> {
        if self.spent + compiled.cost > NAMESPACE_BUDGET {
            self.spent = NAMESPACE_BUDGET;
            return Err(PatternError::Budget);
        }

        self.spent += compiled.cost;
        let result = compiled.result.clone();
        self.charged.insert(expression, compiled);
        result
    }
}

impl Usage {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn is_over_budget(&self) -> bool {
        self.0.iter().any(|request| !request.is_granted)
    }
}

fn is_granted(result: &Result<Arc<Searcher>, PatternError>) -> bool {
    !matches!(result, Err(PatternError::Budget))
}
