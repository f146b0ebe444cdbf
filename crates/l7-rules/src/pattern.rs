// SPDX-License-Identifier: Apache-2.0
//! Regular expressions for routes: full-value matching and substitution, in linear time and bounded memory.
//!
//! Expressions use RE2 syntax. As in RE2, classes such as `\d` and `\w` are ASCII. Values are bytes, since headers need
//! not be UTF-8.

mod budget;
mod lease;
mod pool;
mod search;

use std::sync::Arc;

use regex::bytes::{Captures, Regex, RegexBuilder};

pub(crate) use self::budget::{Budget, Usage, charge_to, measure, with_budgets, with_pool};
pub(crate) use self::lease::Lease;
pub use self::pool::RegexPool;
use self::search::Searcher;
pub use self::search::{SearchLimit, limit_searches};

/// Maximum length of an expression, in bytes. Gateway API allows 4096 for a header match.
const MAX_REGEX_LEN: usize = 4096;

/// Size limit of a compiled expression, and of its lazy DFA cache, in bytes.
const MAX_COMPILED_SIZE: usize = 1 << 18;

/// A regex that must match the entire value. Clones share the search caches, which those of a [`Regex`] do not.
#[derive(Debug, Clone)]
pub struct Pattern(Arc<Searcher>);

/// Replaces every match of a regex.
#[derive(Debug, Clone)]
pub(crate) struct Substitution {
    expression: Arc<Searcher>,
    parts: Box<[Part]>,
}

/// A part of the replacement string.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Part {
    Text(Box<str>),
    /// A capture group; 0 is the whole match.
    Group(usize),
}

/// Maximum length of a substitution's result, in bytes.
const MAX_RESULT_LEN: usize = 16 * 1024;

/// Why a regex is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PatternError {
    #[error("it has {0} bytes, more than {MAX_REGEX_LEN}")]
    TooLong(usize),
    #[error("it takes more than {MAX_COMPILED_SIZE} bytes when compiled")]
    TooLarge,
    #[error("the regular expressions of one namespace for one service or gateway may take {} MiB in total, and these take more", budget::NAMESPACE_BUDGET >> 20)]
    Budget,
    #[error("the regular expressions of one namespace at one waypoint may take {} MiB for its own services and {} MiB for others, and these take more", pool::OWN_BYTES >> 20, pool::FOREIGN_BYTES >> 20)]
    WaypointBudget,
    #[error("{0}")]
    Syntax(String),
    /// The replacement refers to a missing group or has an unknown escape.
    #[error("the substitution has {0:?}, which is not a capture group of the expression")]
    Group(String),
}

impl Pattern {
    /// Compiles an expression.
    ///
    /// # Errors
    /// If it is too long, too large or malformed.
    pub fn new(expression: &str) -> Result<Self, PatternError> {
        if expression.len() > MAX_REGEX_LEN {
            return Err(PatternError::TooLong(expression.len()));
        }
        // Compile it unanchored first, to reject input such as `a)|(b` that is valid only inside these parentheses.
        let anchored = format!(r"\A(?:{expression})\z");
        let compiled = budget::compile_within_budget(&anchored, |size| {
            build(expression, size)?;
            build(&anchored, size)
        });
        compiled.map(Self)
    }

    /// Whether the whole value matches.
    pub fn matches(&self, value: &[u8]) -> bool {
        self.try_match(value) == Ok(true)
    }

    /// Like [`Self::matches`], for a caller that goes on past the limit of [`limit_searches`].
    pub(crate) fn try_match(&self, value: &[u8]) -> Result<bool, SearchLimit> {
        self.0.is_match(value)
    }
}

impl Substitution {
    /// Compiles a regex and its replacement in RE2 syntax: `\1` to `\9` for capture groups, `\0` for the whole match,
    /// `\\` for a backslash.
    ///
    /// # Errors
    /// If either is invalid.
    pub(crate) fn new(expression: &str, text: &str) -> Result<Self, PatternError> {
        for length in [expression.len(), text.len()] {
            if length > MAX_REGEX_LEN {
                return Err(PatternError::TooLong(length));
            }
        }
        let expression = budget::compile_within_budget(expression, |size| build(expression, size))?;
        let groups = expression.regex.captures_len();
        let mut parts = Vec::new();
        let mut literal = String::new();
        let mut rest = text.chars();
        while let Some(ch) = rest.next() {
            if ch != '\\' {
                literal.push(ch);
                continue;
            }
            let escaped = rest.next();
            match escaped.map(|escaped| (escaped, escaped.to_digit(10))) {
                Some(('\\', _)) => literal.push('\\'),
                Some((_, Some(group))) if (group as usize) < groups => {
                    parts.push(Part::Text(std::mem::take(&mut literal).into()));
                    parts.push(Part::Group(group as usize));
                }
                _ => {
                    let escape = escaped.map_or_else(|| "\\".to_owned(), |c| format!("\\{c}"));
                    return Err(PatternError::Group(escape));
                }
            }
        }
        parts.push(Part::Text(literal.into()));
        Ok(Self {
            expression,
            parts: parts.into(),
        })
    }

    /// Replaces all matches, from left to right. `None` if the result is not UTF-8 or is too long, or past the search limit.
    pub(crate) fn apply(&self, value: &str) -> Option<String> {
        limit_searches(|| self.replace_all(value)).ok()?
    }

    fn replace_all(&self, value: &str) -> Option<String> {
        // Each search may read to the end of the value, and copies the groups' offsets at each step.
        let weight = self.expression.regex.captures_len().div_ceil(16);
        let charge = |from: usize| self.expression.charge((value.len() - from) * weight).ok();
        charge(0)?;

        let mut output = Vec::with_capacity(value.len());
        let mut from = 0;
        for captures in self.expression.regex.captures_iter(value.as_bytes()) {
            let whole = captures.get(0)?;
            output.extend_from_slice(value.as_bytes().get(from..whole.start())?);
            self.expand(&captures, &mut output);
            from = whole.end();
            charge(from)?;
            if output.len() > MAX_RESULT_LEN {
                return None;
            }
        }
        output.extend_from_slice(value.as_bytes().get(from..)?);
        let output = String::from_utf8(output).ok()?;
        (output.len() <= MAX_RESULT_LEN.max(value.len())).then_some(output)
    }

    fn expand(&self, captures: &Captures<'_>, output: &mut Vec<u8>) {
        for part in &self.parts {
            match part {
                Part::Text(text) => output.extend_from_slice(text.as_bytes()),
                Part::Group(group) => {
                    if let Some(matched) = captures.get(*group) {
                        output.extend_from_slice(matched.as_bytes());
                    }
                }
            }
        }
    }
}

/// Parses an expression without the cost of compiling it.
pub(crate) fn check_syntax(expression: &str) -> Result<(), String> {
    match build(expression, 0) {
        Err(error @ PatternError::Syntax(_)) => Err(error.to_string()),
        _ => Ok(()),
    }
}

fn build(expression: &str, size: usize) -> Result<Regex, PatternError> {
    let built = RegexBuilder::new(expression)
        .unicode(false)
        .size_limit(size)
        .dfa_size_limit(size)
        .build();
    built.map_err(|error| match error {
        regex::Error::CompiledTooBig(_) => PatternError::TooLarge,
        // The last line has the cause; the lines before it only mark the position.
        other => {
            let text = other.to_string();
            let last = text.lines().last().unwrap_or_default();
            PatternError::Syntax(last.trim_start_matches("error: ").to_owned())
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(expression: &str, value: &str, matches: bool) {
        let pattern = Pattern::new(expression).unwrap();
        assert_eq!(pattern.matches(value.as_bytes()), matches);
    }

    #[test]
    fn whole_values_match() {
        check("a|b", "a", true);
        check("a|b", "ab", false);
        check("a+", "aab", false);
        check("(?i)abc", "ABC", true);
        check(".*", "", true);
        check(r"\d+", "٣", false);
        check("a$", "a\n", false);
        check("caf.+", "café", true);
        check("a # no comment", "a # no comment", true);
    }

    #[test]
    fn invalid_regex_reports_the_cause() {
        let error = |expression: &str| Pattern::new(expression).unwrap_err().to_string();
        assert_eq!(error("("), "unclosed group");
        assert_eq!(error("a)|(b"), "unopened group");
        assert_eq!(error("(?x)a)#"), "unopened group");
        assert_eq!(
            error(&"a".repeat(4097)),
            "it has 4097 bytes, more than 4096"
        );
        assert_eq!(
            error("(((a{50}){50}){50}){50}"),
            "it takes more than 262144 bytes when compiled"
        );
    }

    #[test]
    fn matches_are_replaced() {
        let check = |expression: &str, text: &str, value: &str, expected: Option<&str>| {
            let substitution = Substitution::new(expression, text).unwrap();
            assert_eq!(
                substitution.apply(value).as_deref(),
                expected,
                "{expression} {text}"
            );
        };
        check(
            "^/service/([^/]+)(/.*)$",
            r"\2/instance/\1",
            "/service/foo/v1/api",
            Some("/v1/api/instance/foo"),
        );
        check(
            "one",
            "two",
            "/xxx/one/yyy/one/zzz",
            Some("/xxx/two/yyy/two/zzz"),
        );
        check(
            "^(.*?)one(.*)$",
            r"\1two\2",
            "/xxx/one/yyy/one/zzz",
            Some("/xxx/two/yyy/one/zzz"),
        );
        check("(?i)/xxx/", "/yyy/", "/aaa/XxX/bbb", Some("/aaa/yyy/bbb"));
        check("nothing", "x", "/a", Some("/a"));
        check("(b)?c", r"[\1]", "/bc/c", Some("/[b]/[]"));
        check("a", r"\\\0", "/a", Some(r"/\a"));
        // Splitting a multi-byte character yields invalid UTF-8.
        check(r"(?-u)\xc3", "", "/é", None);
        // The size of the result is bounded.
        let wide = "x".repeat(4096);
        check("a", &wide, &"a".repeat(4096), None);
        let long = "b".repeat(MAX_RESULT_LEN + 1);
        check("a", "x", &long, Some(&long));
    }

    #[test]
    fn invalid_group_reference_is_reported() {
        let error = |expression: &str, text: &str| {
            Substitution::new(expression, text).unwrap_err().to_string()
        };
        let expected =
            r#"the substitution has "\\2", which is not a capture group of the expression"#;
        assert_eq!(error("(a)", r"\2"), expected);
        assert!(error("(a)", r"\x").contains("not a capture group"));
        assert!(error("(a)", r"a\").contains("not a capture group"));
        assert_eq!(error("(a", ""), "unclosed group");
        assert!(error("a", &"x".repeat(4097)).contains("4097 bytes"));
    }

    #[test]
    fn verbose_mode_does_not_swallow_the_end() {
        // In verbose mode, a comment would swallow the closing anchor.
        assert!(
            Pattern::new("(?x)a#").is_err_and(|error| matches!(error, PatternError::Syntax(_)))
        );
    }
}
