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

/// A longer value is first scanned for the expression's literal text, at this many bytes for one step.
const SHORT_VALUE_BYTES: usize = 32;
const BYTES_PER_STEP: usize = 8;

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
    /// The longest text that the rest of a matching value contains.
    infix: Box<[u8]>,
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
            infix: literals(&parsed)
                .skip(usize::from(!prefix.is_empty()))
                .max_by_key(|text| text.len())
                .unwrap_or_default()
                .into(),
            prefix: prefix.into(),
            regex,
        }
    }

    pub(super) fn is_match(&self, value: &[u8]) -> Result<bool, SearchLimit> {
        let Some(rest) = value.strip_prefix(&*self.prefix) else {
            return Ok(false);
        };
        if rest.len() > SHORT_VALUE_BYTES && memchr::memmem::find(rest, &self.infix).is_none() {
            spend(rest.len() / BYTES_PER_STEP)?;
            return Ok(false);
        }

        self.charge(rest.len())?;
        Ok(self.regex.is_match(value))
    }

    /// Charges a search through this many bytes.
    pub(super) fn charge(&self, bytes: usize) -> Result<(), SearchLimit> {
        spend(self.positions.saturating_mul(bytes + 1))
    }
}

fn spend(steps: usize) -> Result<(), SearchLimit> {
    let left = match STEPS.get() {
        Steps::Unlimited => return Ok(()),
        Steps::Left(left) => left.checked_sub(steps),
        Steps::Exceeded => None,
    };
    STEPS.set(left.map_or(Steps::Exceeded, Steps::Left));
    left.map(drop).ok_or(SearchLimit)
}

/// The texts that every match contains, apart from those in groups.
fn literals(expression: &Hir) -> impl Iterator<Item = &[u8]> {
    let parts = match expression.kind() {
        HirKind::Concat(parts) => &parts[..],
        _ => &[],
    };
    parts.iter().filter_map(|part| match part.kind() {
        HirKind::Literal(literal) => Some(&*literal.0),
        _ => None,
    })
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
    fn routes_whose_text_is_missing_cost_little() {
        let path = format!("/{}/v2/{}", "a".repeat(8_000), "f".repeat(32));
        assert_eq!(count_matches(".*/v1/[a-f0-9]{32}", &path, 2_048), Ok(0));
        assert_eq!(count_matches(".*/v2/[a-f0-9]{32}", &path, 1), Ok(1));
    }

    #[test]
    fn searches_add_up() {
        let value = "ac".repeat(500);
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
