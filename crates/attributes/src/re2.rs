// SPDX-License-Identifier: Apache-2.0
//! Rewrites RE2 syntax that the `regex` crate rejects.
//!
//! A rewritten expression matches the same strings as in RE2 and has the same capture groups. Anything invalid in RE2
//! is copied, so that the parser reports it.

pub fn rewrite(mut rest: &str) -> String {
    let mut out = String::new();
    while !rest.is_empty() {
        if let Some(quoted) = rest.strip_prefix(r"\Q") {
            let (literal, after) = quoted.split_once(r"\E").unwrap_or((quoted, ""));
            out.push_str(&regex::escape(literal));
            rest = after;
            continue;
        }
        let (token, after) = split_token(rest);
        rest = after;
        match token {
            "[" => rest = class(rest, &mut out),
            "{" if !is_repetition(rest) => out.push_str(r"\{"),
            r"\C" => out.push_str("(?s:.)"),
            _ => push_token(token, &mut out),
        }
    }
    out
}

/// Rewrites a character class from after its `[`, and returns the text after its `]`.
fn class<'a>(mut rest: &'a str, out: &mut String) -> &'a str {
    out.push('[');
    if let Some(after) = rest.strip_prefix('^') {
        out.push('^');
        rest = after;
    }
    // Each pass reads a member before it checks for the closing `]`, because a `]` in first position is a literal.
    while !rest.is_empty() {
        let named = rest.strip_prefix("[:").and_then(|name| name.find(":]"));
        if let Some(length) = named {
            let (name, after) = rest.split_at(length + "[::]".len());
            out.push_str(name);
            rest = after;
        } else {
            let (low, after) = split_token(rest);
            push_member(low, out);
            rest = after;
            // A `-` after a set such as `\w`, or before the closing `]`, is a literal.
            if !matches!(low, r"\d" | r"\D" | r"\s" | r"\S" | r"\w" | r"\W")
                && let Some(range) = rest.strip_prefix('-')
                && !range.starts_with(']')
            {
                let (high, after) = split_token(range);
                out.push('-');
                push_member(high, out);
                rest = after;
            }
        }
        if let Some(after) = rest.strip_prefix(']') {
            out.push(']');
            return after;
        }
    }
    rest
}

/// RE2 has no nested classes and no set operators, so their characters are literals.
fn push_member(token: &str, out: &mut String) {
    if matches!(token, "[" | "]" | "-" | "&" | "~" | "^") {
        out.push('\\');
    }
    push_token(token, out);
}

fn push_token(token: &str, out: &mut String) {
    // The `regex` crate has no octal escapes, so they become hexadecimal. Two kinds are copied, and so rejected:
    // `\1` to `\7`, which are backreferences, and values above 0x7F, which RE2 reads as a code point, not a byte.
    let octal = token
        .strip_prefix('\\')
        .filter(|digits| digits.len() > 1 || *digits == "0")
        .and_then(|digits| u8::from_str_radix(digits, 8).ok())
        .filter(u8::is_ascii);
    match (token, octal) {
        (_, Some(byte)) => out.push_str(&format!(r"\x{byte:02X}")),
        // Literals in RE2, but word boundaries in the `regex` crate.
        (r"\<", _) => out.push_str(r"\x3C"),
        (r"\>", _) => out.push_str(r"\x3E"),
        _ => out.push_str(token),
    }
}

/// Splits off one character or one escape sequence.
fn split_token(text: &str) -> (&str, &str) {
    let is_octal = |byte: &&u8| matches!(byte, b'0'..=b'7');
    let characters = |count| text.chars().take(count).map(char::len_utf8).sum::<usize>();
    let length = match text.as_bytes() {
        [b'\\', b'x' | b'p' | b'P', b'{', ..] => text.find('}').map_or(text.len(), |end| end + 1),
        [b'\\', b'x', ..] => characters(4),
        [b'\\', b'0'..=b'7', more @ ..] => 2 + more.iter().take(2).take_while(is_octal).count(),
        [b'\\', ..] => characters(2),
        _ => characters(1),
    };
    text.split_at(length)
}

/// Whether the text after a `{` starts with `n}`, `n,}` or `n,m}`. Any other `{` is a literal in RE2.
fn is_repetition(text: &str) -> bool {
    let is_count = |count: &str| {
        count == "0"
            || (count.starts_with(|first| first != '0')
                && count.bytes().all(|byte| byte.is_ascii_digit()))
    };
    text.split_once('}').is_some_and(|(counts, _)| {
        let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
        is_count(min) && (max.is_empty() || is_count(max))
    })
}
