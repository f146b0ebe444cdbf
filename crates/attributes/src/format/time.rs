// SPDX-License-Identifier: Apache-2.0
//! The argument of `%START_TIME%`: the common specifiers of `strftime`, and Envoy's for fractions of a second.

/// A part of a formatted time, which is always in UTC.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimePart {
    Literal(char),
    Year,
    Month,
    MonthName,
    Day,
    WeekdayName,
    Hour,
    Minute,
    Second,
    UnixSeconds,
    /// This many digits after the decimal point, from 1 to 9.
    Fraction(u8),
}

/// RFC 3339 with milliseconds.
const DEFAULT: &str = "%Y-%m-%dT%H:%M:%S.%3fZ";

pub(super) fn parse(format: &str) -> Result<Vec<TimePart>, String> {
    let mut parts = Vec::new();
    let mut rest = if format.is_empty() { DEFAULT } else { format };
    while let Some((before, after)) = rest.split_once('%') {
        parts.extend(before.chars().map(TimePart::Literal));

        let (expanded, length) = match after.as_bytes() {
            [b'E', digits @ b'1'..=b'9', b'S', ..] => {
                let seconds = [TimePart::Second, TimePart::Literal('.'), fraction(*digits)];
                (seconds.to_vec(), 3)
            }
            [b'E', digits @ b'1'..=b'9', b'f', ..] => (vec![fraction(*digits)], 3),
            [b'E', b'z', ..] => (parse("+00:00")?, 2),
            [digits @ b'1'..=b'9', b'f', ..] => (vec![fraction(*digits)], 2),
            _ => (specifier(after.chars().next().unwrap_or(' '))?, 1),
        };
        parts.extend(expanded);
        rest = &after[length..];
    }
    parts.extend(rest.chars().map(TimePart::Literal));
    Ok(parts)
}

fn fraction(ascii_digit: u8) -> TimePart {
    TimePart::Fraction(ascii_digit - b'0')
}

fn specifier(letter: char) -> Result<Vec<TimePart>, String> {
    Ok(vec![match letter {
        'Y' => TimePart::Year,
        'm' => TimePart::Month,
        'b' => TimePart::MonthName,
        'd' => TimePart::Day,
        'a' => TimePart::WeekdayName,
        'H' => TimePart::Hour,
        'M' => TimePart::Minute,
        'S' => TimePart::Second,
        's' => TimePart::UnixSeconds,
        'f' => TimePart::Fraction(9),
        '%' => TimePart::Literal('%'),
        'F' => return parse("%Y-%m-%d"),
        'T' => return parse("%H:%M:%S"),
        'z' => return parse("+0000"),
        'Z' => return parse("UTC"),
        other => return Err(format!("the time format has %{other}")),
    }])
}
