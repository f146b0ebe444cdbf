// SPDX-License-Identifier: Apache-2.0
//! Validates the RE2 expressions of routes, and translates them for the `regex` crate.
//!
//! An expression that the crate accepts as written is not rewritten, and keeps the crate's meaning even where RE2's
//! differs: `[a-z&&[^x]]` is an intersection, and `\<` is a word boundary.

use attributes::re2::rewrite;

use super::values::{compile as compile_regex, regex_error};

/// The longest expression that a waypoint accepts, in bytes.
const MAX_LENGTH: usize = 4096;

/// The expression to send to a waypoint. One that compiles as written is not changed.
pub(crate) fn translate(text: &str) -> Result<String, String> {
    if compile_regex(text).is_ok() {
        return Ok(text.to_owned());
    }
    let rewritten = rewrite(text);
    compile_regex(&rewritten).map_err(|error| regex_error(text, &error))?;
    if rewritten.len() > MAX_LENGTH {
        return Err(format!(
            "the expression {text:?} is longer than {MAX_LENGTH} bytes once its literals are escaped"
        ));
    }
    Ok(rewritten)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::input::route::values;

    #[test]
    fn re2_forms_match_what_they_match_in_re2() {
        for (expression, matching, other) in [
            (r"/a/[\w-.]+", "/a/b-c.d", "/a/b,c"),
            (r"[^\d-x]", "a", "-"),
            (r"[\w-.]{2,3}", "a-.", "a-.b"),
            (r"[]\d-a-c-]+", "]1-b", "d"),
            (r"[[:alpha:]\d-.]+", "a-1", ":"),
            (r"[\d-.&&~~]+", "1&~", "a"),
            (r"[[a]", "[", "]"),
            (r"[\x41-\x43\d-.]+", "B-", "D"),
            (r"/c/\Qa.b\E", "/c/a.b", "/c/axb"),
            (r"\Qab\E+\Q[{\", r"abb[{\", r"abab[{\"),
            (r"\\Q{", r"\Q{", "{"),
            ("/u/{id}", "/u/{id}", "/u/7"),
            ("{é}a{,2}b{2}c{1,}", "{é}a{,2}bbc", "{é}aabbc"),
            (r"\x{41}{x}\<\>", "A{x}<>", "A{x}"),
            (r"\101\0\C", "A\0\n", "A0\n"),
        ] {
            let rewritten = translate(expression).unwrap();
            assert!(values::matches(&rewritten, matching), "{rewritten}");
            assert!(!values::matches(&rewritten, other), "{rewritten}");
        }
    }

    #[test]
    fn an_expression_that_compiles_is_not_changed() {
        for expression in ["", "/v[0-9]{1,2}/.*", "[a-z&&[^x]]"] {
            assert_eq!(translate(expression).as_deref(), Ok(expression));
        }
    }

    #[test]
    fn an_invalid_expression_is_reported_as_written_with_the_cause() {
        for (expression, cause) in [
            ("/{id}/(", "unclosed group"),
            ("a)|(b", "unopened group"),
            ("[a-", "unclosed character class"),
            ("[z-a]", "invalid character class range"),
            ("(?=a)", "look-around"),
            (r"(a)\1", "backreferences"),
            ("a\\", "incomplete escape"),
            (r"\xé", "hexadecimal"),
            (r"(\w{500}){500}", "too large"),
            (&"{".repeat(2049), "longer than 4096 bytes"),
        ] {
            let message = translate(expression).unwrap_err();
            assert!(message.contains(&format!("{expression:?}")), "{message}");
            assert!(message.contains(cause), "{message}");
        }
    }
}
