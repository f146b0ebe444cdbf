// SPDX-License-Identifier: Apache-2.0
//! Compares the output of a command with the real output that a page shows.
//!
//! Only padding is ignored, unless the block's fence names more, as in `text varies=pods,figures`:
//!
//! | name | what may differ |
//! |---|---|
//! | `addresses` | IP addresses, and ephemeral ports |
//! | `hosts` | the last part of an IP address or block |
//! | `pods` | the generated suffix of a pod's name, and which pod of `web` responded |
//! | `placement` | a pod's node |
//! | `figures` | durations, ages, rates, and sizes other than 0 |
//! | `samples` | a number above 0 at the end of a line |
//! | `counts` | the counts of `uniq -c` for a random split, by three standard deviations |
//! | `rows` | further lines, such as those that earlier traffic leaves in a table |

use anyhow::{Result, bail};
use regex::bytes::Regex;

/// Whether `actual` is the output `shown`, apart from what `varies` names.
pub(crate) fn matches(shown: &str, actual: &str, varies: &[&str]) -> Result<bool> {
    let shown = normalized_lines(shown, varies)?;
    let actual = normalized_lines(actual, varies)?;
    if shown.len() != actual.len() && !varies.contains(&"rows") {
        return Ok(false);
    }

    let has_counts = varies.contains(&"counts");
    let mut remaining = actual.iter();
    Ok(shown.iter().all(|line| {
        remaining.any(|other| line == other || (has_counts && has_similar_count(line, other)))
    }))
}

fn normalized_lines(text: &str, varies: &[&str]) -> Result<Vec<String>> {
    let mut text = text.trim().as_bytes().to_vec();
    for name in varies {
        let pattern = match *name {
            "addresses" => r"(\d+(\.\d+){3}|\[?fd\d\d:[0-9a-f:]+\]?)(:[2-6]\d{4})?",
            "hosts" => r"(\.\d+|::[0-9a-f]*)[ /]",
            "pods" => r"-[0-9a-z]{6,10}-[0-9a-z]{5}\b|\bweb-[ab]\b",
            "placement" => "node-[ab]",
            "figures" => r"\b([\d.]+(µs|us|ms|s|m|rps))+\b|\b[1-9]\d*B\b",
            "samples" => r" [1-9]\d*\r?$",
            "counts" | "rows" => continue,
            _ => bail!("`varies={name}` is not listed in {}", file!()),
        };
        let regex = Regex::new(&format!("(?m-u){pattern}"))?;
        text = regex
            .replace_all(&text, format!("<{name}> ").as_bytes())
            .into_owned();
    }
    let without_padding = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
    Ok(String::from_utf8(text)?
        .lines()
        .map(without_padding)
        .collect())
}

fn has_similar_count(shown: &str, actual: &str) -> bool {
    fn parse(line: &str) -> Option<(u64, &str)> {
        let (count, item) = line.split_once(' ')?;
        Some((count.parse().ok()?, item))
    }
    let (Some((expected, item)), Some((count, other))) = (parse(shown), parse(actual)) else {
        return false;
    };
    // The variance of a binomial count is at most its mean.
    item == other && expected.abs_diff(count).pow(2) <= 9 * expected
}

#[test]
fn only_what_a_block_names_may_differ() -> Result<()> {
    for (name, shown, accepted, refused) in [
        (
            "addresses",
            "10.0.0.1:8080",
            "[fd77::2]:8080",
            "10.0.0.1:80",
        ),
        ("hosts", "10.20.0.2 a", "10.20.0.17 a", "10.244.0.2 a"),
        (
            "pods",
            "a-54b4d67596-krzvc",
            "a-6f7c9d8b5-x2x4z",
            "b-54b4d67596-krzvc",
        ),
        ("placement", "node-a", "node-b", "<none>"),
        ("figures", "200 1.5ms", "200 900µs", "503 1.5ms"),
        ("samples", "total 1", "total 12", "total 0"),
        ("counts", "20 v2", "27 v2", "100 v2"),
        ("rows", "a\nb", "a\nc\nb", "b\na"),
    ] {
        assert!(matches(shown, accepted, &[name])?, "{name}");
        assert!(!matches(shown, accepted, &[])?, "{name}");
        assert!(!matches(shown, refused, &[name])?, "{name}");
    }
    Ok(())
}
