// SPDX-License-Identifier: Apache-2.0
//! Parses the durations of flags and environment variables.
//!
//! The syntax is Go's (`300ms`, `1.5s`, `1h30m`) without a sign, plus the extensions of Istio's ztunnel: bare seconds
//! (`60`), more units (`1d`, `5min`), spaces (`1h 30m`), sums (`1m+30`) and products (`60*60`).

use std::time::Duration;

/// The maximum duration: `u64::MAX` milliseconds.
const MAX_SECONDS: f64 = u64::MAX as f64 / 1_000.0;

/// Parses a duration; `None` if the text is empty, malformed or out of range.
pub fn parse(text: &str) -> Option<Duration> {
    let product = |term: &str| {
        let mut factors = term.split('*').map(parse_seconds);
        factors.try_fold(1.0, |product, factor| Some(product * factor?))
    };
    let total: Option<f64> = text.to_lowercase().split('+').map(product).sum();
    Duration::try_from_secs_f64(total.filter(|seconds| *seconds <= MAX_SECONDS)?).ok()
}

/// The sum of numbers with units; the last number may have none.
fn parse_seconds(text: &str) -> Option<f64> {
    const DAY: f64 = 86_400.0;
    let is_number = |c: char| c.is_ascii_digit() || c == '.';
    let mut rest = Some(text.trim()).filter(|text| !text.is_empty())?;
    let mut total = 0.0;
    while !rest.is_empty() {
        let (number, tail) = rest.split_at(rest.find(|c| !is_number(c)).unwrap_or(rest.len()));
        let (unit, tail) = tail.split_at(tail.find(is_number).unwrap_or(tail.len()));
        let unit = match unit.trim() {
            "y" | "year" | "years" => 365.0 * DAY,
            "mon" | "month" | "months" => 30.0 * DAY,
            "w" | "week" | "weeks" => 7.0 * DAY,
            "d" | "day" | "days" => DAY,
            "h" | "hr" | "hour" | "hours" => 3_600.0,
            "m" | "min" | "minute" | "minutes" => 60.0,
            "s" | "sec" | "second" | "seconds" => 1.0,
            "" if tail.is_empty() => 1.0,
            "ms" | "msec" | "millisecond" | "milliseconds" => 1e-3,
            "us" | "usec" | "usecond" | "µs" | "μs" | "µsec" | "µsecond" | "microsecond"
            | "microseconds" => 1e-6,
            "ns" | "nsec" | "nanosecond" | "nanoseconds" => 1e-9,
            _ => return None,
        };
        total += number.parse::<f64>().ok()? * unit;
        rest = tail;
    }
    Some(total)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn go_syntax_and_the_extensions_of_ztunnel_are_accepted() {
        for (text, milliseconds) in [
            ("0", 0),
            ("300ms", 300),
            ("500ms", 500),
            ("1.5s", 1_500),
            ("1h30m", 5_400_000),
            ("1.5h", 5_400_000),
            ("3000us", 3),
            ("24h0m0s", 86_400_000),
            ("60", 60_000),
            ("5min", 300_000),
            ("1d", 86_400_000),
            ("1w", 604_800_000),
            ("1 Hour 30 minutes", 5_400_000),
            ("1m+30", 90_000),
            ("60 * 60", 3_600_000),
        ] {
            assert_eq!(
                parse(text),
                Some(Duration::from_millis(milliseconds)),
                "{text}"
            );
        }
    }

    #[test]
    fn malformed_negative_and_huge_durations_are_rejected() {
        for invalid in ["", "5 5", "1s+", "s", "5x", "-1s", "99999999999999999999s"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
