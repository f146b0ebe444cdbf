// SPDX-License-Identifier: Apache-2.0
//! Kubernetes quantities, such as `100m` and `64Mi`.

const DECIMAL: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
const BINARY: [&str; 6] = ["Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];

/// The value of a quantity that is not negative.
pub fn parse(text: &str) -> Option<f64> {
    let end = text.find(|c: char| !c.is_ascii_digit() && c != '.');
    let (number, suffix) = text.split_at(end.unwrap_or(text.len()));
    let number: f64 = number.parse().ok()?;

    let power =
        |suffixes: &[&str]| Some((1..).zip(suffixes).find(|(_, known)| **known == suffix)?.0);
    if let Some(power) = power(&DECIMAL) {
        Some(number / 1000f64.powi(4 - power))
    } else if let Some(power) = power(&BINARY) {
        Some(number * 1024f64.powi(power))
    } else {
        text.parse().ok()
    }
}
