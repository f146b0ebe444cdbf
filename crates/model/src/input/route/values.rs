// SPDX-License-Identifier: Apache-2.0
//! Parses and validates values that several route fields share.

use std::net::Ipv6Addr;
use std::num::NonZeroU16;
use std::time::Duration;

use regex::bytes::{Regex, RegexBuilder};

use crate::input::istio::endpoint::is_hostname;

/// The size limit of a compiled regex, in bytes. It is the same as the waypoint's.
const MAX_REGEX_BYTES: usize = 1 << 18;

/// Parses a Gateway API duration: up to four groups of 1 to 5 digits, each followed by `h`, `m`, `s` or `ms`
/// (GEP-2257).
pub(crate) fn gateway_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("{text:?} is not a duration such as 1m30s or 500ms");
    let mut rest = text;
    let mut total = Duration::ZERO;
    for _ in 0..4 {
        let digits = rest.bytes().take_while(u8::is_ascii_digit).count();
        if !(1..=5).contains(&digits) {
            return Err(invalid());
        }
        let (number, after) = rest.split_at(digits);
        let number: u64 = number.parse().map_err(|_| invalid())?;
        let letters = after.bytes().take_while(u8::is_ascii_lowercase).count();
        let (unit, after) = after.split_at(letters);
        total += match unit {
            "h" => Duration::from_secs(number * 3600),
            "m" => Duration::from_secs(number * 60),
            "s" => Duration::from_secs(number),
            "ms" => Duration::from_millis(number),
            _ => return Err(invalid()),
        };
        rest = after;
        if rest.is_empty() {
            return Ok(total);
        }
    }
    Err(invalid())
}

/// Parses an Istio duration: a sequence of numbers, each with an optional fraction and a unit, in any order.
pub(crate) fn istio_duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("{text:?} is not a duration such as 2.5s or 1m30s");
    let mut rest = text;
    let mut total = 0.0;
    while !rest.is_empty() {
        let digits = rest
            .bytes()
            .take_while(|b| b.is_ascii_digit() || *b == b'.')
            .count();
        let (number, after) = rest.split_at(digits);
        let number: f64 = number.parse().map_err(|_| invalid())?;
        let letters = after.bytes().take_while(u8::is_ascii_lowercase).count();
        let (unit, after) = after.split_at(letters);
        total += number
            * match unit {
                "h" => 3600.0,
                "m" => 60.0,
                "s" => 1.0,
                "ms" => 1e-3,
                "us" => 1e-6,
                "ns" => 1e-9,
                _ => return Err(invalid()),
            };
        rest = after;
    }
    // Longer durations have no practical use.
    if text.is_empty() || !(0.0..=1e9).contains(&total) {
        return Err(invalid());
    }
    Ok(Duration::from_secs_f64(total))
}

/// Converts a duration to protobuf.
pub(crate) fn proto_duration(duration: Duration) -> prost_types::Duration {
    prost_types::Duration {
        seconds: i64::try_from(duration.as_secs()).unwrap_or(i64::MAX),
        nanos: i32::try_from(duration.subsec_nanos()).unwrap_or_default(),
    }
}

/// Whether the text is an HTTP token, such as a header name or method (RFC 9110, 5.6.2).
pub(crate) fn is_token(text: &str) -> bool {
    let special = |byte: u8| b"!#$%&'*+-.^_`|~".contains(&byte);
    let token = |byte: u8| byte.is_ascii_alphanumeric() || special(byte);
    (1..=256).contains(&text.len()) && text.bytes().all(token)
}

/// Why routes may not modify the header with this lower-case name. The waypoint rejects the same headers.
pub(crate) fn protected_header_reason(name: &str) -> Option<&'static str> {
    match name {
        "host" => Some("can only be set, and only on a request"),
        _ if name.replace('_', "-") == "x-forwarded-client-cert" => {
            Some("identifies the client and cannot be modified")
        }
        "connection" | "content-length" | "http2-settings" | "keep-alive" | "proxy-connection"
        | "te" | "trailer" | "transfer-encoding" | "upgrade" => {
            Some("is a hop-by-hop or framing header")
        }
        _ => None,
    }
}

/// Whether the text is a valid header value: no control characters, no surrounding whitespace (RFC 9110, 5.5).
pub(crate) fn is_header_value(text: &str) -> bool {
    let blank = |c: char| c == ' ' || c == '\t';
    let visible = |byte: u8| byte == b'\t' || (byte >= b' ' && byte != 0x7f);
    (1..=4096).contains(&text.len())
        && text.bytes().all(visible)
        && text.trim_matches(blank) == text
}

/// Splits `host` or `host:port`, as a Host header may have it.
pub(crate) fn authority(text: &str) -> Result<(&str, Option<u16>), String> {
    let (host, port) = match text.rsplit_once(':') {
        Some((host, port)) if !text.ends_with(']') => (host, Some(port)),
        _ => (text, None),
    };
    let bracketed = host
        .strip_prefix('[')
        .and_then(|host| host.strip_suffix(']'));
    let is_valid = bracketed.map_or_else(|| is_hostname(host), |ip| ip.parse::<Ipv6Addr>().is_ok())
        && !port.is_some_and(|port| port.starts_with('+'));
    match port.map(str::parse::<NonZeroU16>).transpose() {
        Ok(port) if is_valid => Ok((host, port.map(NonZeroU16::get))),
        _ => Err(format!("{text:?} is not a host with an optional port")),
    }
}

/// Whether a regular expression matches the whole text.
pub(crate) fn matches(pattern: &str, text: &str) -> bool {
    let anchored = RegexBuilder::new(&format!(r"\A(?:{pattern})\z"))
        .unicode(false)
        .size_limit(MAX_REGEX_BYTES)
        .build();
    anchored.is_ok_and(|anchored| anchored.is_match(text.as_bytes()))
}

/// Checks that a regex compiles as in the waypoint: anchored, on bytes, with ASCII classes.
pub(crate) fn check_regex(text: &str) -> Result<(), String> {
    compile(text)
        .map(drop)
        .map_err(|error| regex_error(text, &error))
}

/// Compiles an expression, and checks that it also compiles anchored at both ends.
pub(crate) fn compile(text: &str) -> Result<Regex, regex::Error> {
    let build = |text: &str| {
        RegexBuilder::new(text)
            .unicode(false)
            .size_limit(MAX_REGEX_BYTES)
            .build()
    };
    // Compile it unanchored first: `a)|(b` would be valid inside the enclosing group.
    let compiled = build(text)?;
    build(&format!(r"\A(?:{text})\z"))?;
    Ok(compiled)
}

/// The status message for an expression that does not compile.
pub(crate) fn regex_error(text: &str, error: &regex::Error) -> String {
    if matches!(error, regex::Error::CompiledTooBig(_)) {
        return format!("the expression {text:?} is too large");
    }
    // The last line gives the cause; the lines before it draw the position.
    let report = error.to_string();
    let cause = report
        .lines()
        .last()
        .unwrap_or_default()
        .trim_start_matches("error: ");
    format!("{text:?} is not a valid regular expression: {cause}")
}

/// The number of capture groups of a regex, including group 0 (the whole match).
pub(crate) fn count_groups(text: &str) -> Result<usize, String> {
    let compiled = compile(text).map_err(|error| regex_error(text, &error))?;
    Ok(compiled.captures_len())
}

/// Validates the substitution for a regex with this many groups, by the waypoint's rules.
pub(crate) fn check_substitution(text: &str, groups: usize) -> Result<(), String> {
    const MAX_LEN: usize = 4096;
    if text.len() > MAX_LEN {
        return Err(format!(
            "has {} bytes, at most {MAX_LEN} are allowed",
            text.len()
        ));
    }
    if text.contains('#') {
        return Err(format!("{text:?} must not contain #"));
    }
    let mut rest = text.chars();
    while let Some(letter) = rest.next() {
        if letter != '\\' {
            continue;
        }
        let group = match rest.next() {
            Some('\\') => continue,
            other => other.and_then(|digit| digit.to_digit(10)),
        };
        if group.is_none_or(|group| group as usize >= groups) {
            let message = "has a \\ that does not refer to a group of the expression";
            return Err(format!("{text:?} {message}"));
        }
    }
    Ok(())
}

/// Parses a gRPC status code, by number or by name.
pub(crate) fn grpc_status(text: &str) -> Option<u32> {
    const NAMES: [&str; 17] = [
        "OK",
        "CANCELLED",
        "UNKNOWN",
        "INVALID_ARGUMENT",
        "DEADLINE_EXCEEDED",
        "NOT_FOUND",
        "ALREADY_EXISTS",
        "PERMISSION_DENIED",
        "RESOURCE_EXHAUSTED",
        "FAILED_PRECONDITION",
        "ABORTED",
        "OUT_OF_RANGE",
        "UNIMPLEMENTED",
        "INTERNAL",
        "UNAVAILABLE",
        "DATA_LOSS",
        "UNAUTHENTICATED",
    ];
    let named = NAMES.iter().position(|name| *name == text);
    let number = named.or_else(|| text.parse().ok().filter(|code| *code < NAMES.len()))?;
    u32::try_from(number).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateway_durations_follow_gep_2257() {
        let millis = |text: &str| gateway_duration(text).map(|d| d.as_millis()).ok();
        assert_eq!(millis("0s"), Some(0));
        assert_eq!(millis("1h30m5s10ms"), Some(5_405_010));
        assert_eq!(millis("99999h"), Some(359_996_400_000));
        for invalid in [
            "",
            "1",
            "s",
            "1.5s",
            "-1s",
            "1s2s3s4s5s",
            "100000s",
            "1d",
            "1 s",
            "1µs",
        ] {
            assert_eq!(millis(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn istio_durations_may_have_fractions() {
        let millis = |text: &str| istio_duration(text).map(|d| d.as_millis()).ok();
        assert_eq!(millis("2.5s"), Some(2500));
        assert_eq!(millis("1h30m0.25s"), Some(5_400_250));
        assert_eq!(millis("0s"), Some(0));
        for invalid in ["", "1", "s", "1.2.3s", "-1s", "1d", "1e9s", "999999999h"] {
            assert_eq!(millis(invalid), None, "{invalid}");
        }
    }

    #[test]
    fn a_substitution_may_only_refer_to_existing_groups() {
        assert_eq!(count_groups("^/a/([^/]+)(/.*)$"), Ok(3));
        assert!(count_groups("(").is_err());
        assert_eq!(check_substitution(r"/b\2\\\0", 3), Ok(()));
        for invalid in [r"\3", r"\x", "\\", "/a#b"] {
            assert!(check_substitution(invalid, 3).is_err(), "{invalid}");
        }
    }

    #[test]
    fn grpc_statuses_parse_by_name_and_number() {
        assert_eq!(grpc_status("UNAVAILABLE"), Some(14));
        assert_eq!(grpc_status("16"), Some(16));
        assert_eq!(grpc_status("17"), None);
        assert_eq!(grpc_status("unavailable"), None);
    }

    #[test]
    fn a_regex_must_be_valid_and_within_the_size_limit() {
        assert_eq!(check_regex("v[0-9]+"), Ok(()));
        assert!(check_regex("(").is_err());
        assert!(check_regex(r"(\w{500}){500}").is_err_and(|message| message.contains("too large")));
        assert!(
            check_regex("a)|(b").is_err(),
            "a regex must not escape its anchors"
        );
    }
}
