// SPDX-License-Identifier: Apache-2.0
//! Durations as Linkerd's annotations and values have them.

/// Splits off a leading unsigned decimal number.
fn leading_number(text: &str) -> Option<(f64, &str)> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, rest) = text.split_at(end.unwrap_or(text.len()));
    Some((number.parse().ok()?, rest))
}

/// Parses Go's durations, as in `1m30s`.
pub(crate) fn seconds(mut text: &str) -> Option<f64> {
    const UNITS: [(&str, f64); 7] = [
        ("ns", 1e-9),
        ("us", 1e-6),
        ("µs", 1e-6),
        ("ms", 1e-3),
        ("s", 1.0),
        ("m", 60.0),
        ("h", 3600.0),
    ];
    if text == "0" {
        return Some(0.0);
    }
    let mut total = 0.0;
    loop {
        let (number, rest) = leading_number(text)?;
        let (unit, factor) = UNITS.iter().find(|(unit, _)| rest.starts_with(unit))?;
        total += number * factor;
        text = &rest[unit.len()..];
        if text.is_empty() {
            return Some(total);
        }
    }
}
