// SPDX-License-Identifier: Apache-2.0
//! The limit on the work of regular expressions for one request.
//!
//! A search blocks its worker, and so the traffic of all namespaces. In the worst case it takes one step for each byte of
//! the value and each position of the expression, and that is what it is charged before it starts. Like the memory
//! budgets, the steps that remain are local to the thread.

use std::cell::Cell;

use regex::bytes::Regex;
use regex_syntax::ParserBuilder;
use regex_syntax::hir::{Hir, HirKind, Look};

const MAX_STEPS: usize = 1 << 23;

/// A result is void, because a search that it depends on was not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the regular expressions would take more than {MAX_STEPS} steps for this request")]
pub struct SearchLimit;

#[derive(Clone, Copy)]
enum Steps {
    Unlimited,
    Left(usize),
    Exceeded,
}

thread_local! {
    static STEPS: Cell<Steps> = const { Cell::new(Steps::Unlimited) };
}

/// Runs `search` with one limit for all its regular expressions. Past the limit, none of them matches.
///
/// # Errors
/// If the limit was exceeded.
pub fn limit_searches<T>(search: impl FnOnce() -> T) -> Result<T, SearchLimit> {
    let outer = STEPS.replace(Steps::Left(MAX_STEPS));
    let found = search();
    match STEPS.replace(outer) {
        Steps::Exceeded => Err(SearchLimit),
        Steps::Unlimited | Steps::Left(_) => Ok(found),
    }
}

/// A compiled expression, with what a search costs.
#[derive(Debug)]
pub(super) struct Searcher {
    pub(super) regex: Regex,
    /// What a matching value starts with. It rules out most routes of a large table at no cost.
    prefix: Box<[u8]>,
    /// The size of the rest, with its repetitions written out.
    positions: usize,
}

impl Searcher {
    pub(super) fn new(regex: Regex) -> Self {
        let mut parser = ParserBuilder::new().unicode(false).utf8(false).build();
        let parsed = parser.parse(regex.as_str());
        let parsed = parsed.expect("a compiled expression is valid");
        let prefix = anchored_prefix(&parsed);
        Self {
            positions: positions(&parsed) - prefix.len(),
            prefix: prefix.into(),
            regex,
        }
    }

    pub(super) fn is_match(&self, value: &[u8]) -> Result<bool, SearchLimit> {
        let Some(rest) = value.strip_prefix(&*self.prefix) else {
            return Ok(false);
        };
        self.charge(rest.len())?;
        Ok(self.regex.is_match(value))
    }

    /// Charges a search through this many bytes.
    pub(super) fn charge(&self, bytes: usize) -> Result<(), SearchLimit> {
        let left = match STEPS.get() {
            Steps::Unlimited => return Ok(()),
            Steps::Left(left) => left.checked_sub(self.positions.saturating_mul(bytes + 1)),
            Steps::Exceeded => None,
        };
        STEPS.set(left.map_or(Steps::Exceeded, Steps::Left));
        left.map(drop).ok_or(SearchLimit)
    }
}

fn anchored_prefix(expression: &Hir) -> &[u8] {
    let HirKind::Concat(parts) = expression.kind() else {
        return &[];
    };
    let is_start = |part: &Hir| *part.kind() == HirKind::Look(Look::Start);
    match parts.iter().find(|part| !is_start(part)).map(Hir::kind) {
        Some(HirKind::Literal(literal)) if is_start(&parts[0]) => &literal.0,
        _ => &[],
    }
}

/// The size limit of a compiled expression bounds the result, and the parser's limit on nesting the recursion.
fn positions(expression: &Hir) -> usize {
    match expression.kind() {
        HirKind::Empty | HirKind::Look(_) | HirKind::Class(_) => 1,
        HirKind::Literal(literal) => literal.0.len(),
        HirKind::Capture(group) => 1 + positions(&group.sub),
        HirKind::Concat(parts) | HirKind::Alternation(parts) => parts.iter().map(positions).sum(),
        HirKind::Repetition(repeated) => {
            let copies = repeated.max.unwrap_or(repeated.min).max(1) as usize;
            copies * positions(&repeated.sub)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Pattern, Substitution};
    use super::*;

    fn count_matches(expression: &str, value: &str, searches: usize) -> Result<usize, SearchLimit> {
        let pattern = Pattern::new(expression).unwrap();
        limit_searches(|| {
            (0..searches)
                .filter(|_| pattern.matches(value.as_bytes()))
                .count()
        })
    }

    #[test]
    fn the_largest_header_can_be_searched_for_a_cookie() {
        let cookies = format!("{};user=jason", "a".repeat(60_000));
        assert_eq!(
            count_matches("^(.*?;)?(user=jason)(;.*)?$", &cookies, 5),
            Ok(5)
        );
    }

    #[test]
    fn routes_with_another_prefix_cost_nothing() {
        let path = format!("/b/{}", "a".repeat(8_000));
        assert_eq!(count_matches("^/a/[a-z]{1,64}/.*", &path, 5_000), Ok(0));
    }

    #[test]
    fn searches_add_up() {
        let value = "c".repeat(1_000);
        assert_eq!(count_matches("[ab]*a[ab]{900}", &value, 9), Ok(0));
        assert_eq!(
            count_matches("[ab]*a[ab]{900}", &value, 10),
            Err(SearchLimit)
        );
    }

    #[test]
    fn a_substitution_that_rereads_its_value_is_stopped() {
        let substitution = Substitution::new(".*[^A-Z]|[A-Z]", "").unwrap();
        assert_eq!(substitution.apply(&"A".repeat(100)).as_deref(), Some(""));
        assert_eq!(substitution.apply(&"A".repeat(60_000)), None);
    }
}
