// SPDX-License-Identifier: Apache-2.0
//! The port lists of Linkerd's annotations.

use std::ops::RangeInclusive;

use super::annotations::entries;

/// A set of ports, as sorted ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct PortSet(Vec<RangeInclusive<u16>>);

impl PortSet {
    /// Parses a comma-separated list of ports, ranges such as `80-90`, and names that `named` resolves. Also returns the
    /// entries that are none of these.
    pub fn parse<'t>(text: &'t str, named: &dyn Fn(&str) -> Option<u16>) -> (Self, Vec<&'t str>) {
        let port = |text: &str| text.trim().parse().ok().filter(|port: &u16| *port > 0);
        let range = |entry: &str| {
            if let Some(port) = named(entry) {
                return Some(port..=port);
            }
            let (first, last) = entry.split_once('-').unwrap_or((entry, entry));
            Some(port(first)?..=port(last)?).filter(|range| !range.is_empty())
        };
        let (mut ranges, mut invalid) = (Vec::new(), Vec::new());
        for entry in entries(text) {
            match range(entry) {
                Some(range) => ranges.push(range),
                None => invalid.push(entry),
            }
        }
        (ranges.into_iter().collect(), invalid)
    }

    pub fn contains(&self, port: u16) -> bool {
        self.0.iter().any(|range| range.contains(&port))
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn ranges(&self) -> &[RangeInclusive<u16>] {
        &self.0
    }
}

impl From<RangeInclusive<u16>> for PortSet {
    fn from(range: RangeInclusive<u16>) -> Self {
        Self(Vec::from_iter(std::iter::once(range)))
    }
}

impl FromIterator<RangeInclusive<u16>> for PortSet {
    fn from_iter<I: IntoIterator<Item = RangeInclusive<u16>>>(ranges: I) -> Self {
        let mut ranges: Vec<_> = ranges.into_iter().collect();
        ranges.sort_by_key(|range| *range.start());
        ranges.dedup_by(|next, kept| {
            let joins = *next.start() <= kept.end().saturating_add(1);
            if joins {
                *kept = *kept.start()..=*kept.end().max(next.end());
            }
            joins
        });
        Self(ranges)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_are_merged_and_invalid_entries_are_returned() {
        let named = |name: &str| (name == "admin-http").then_some(9990);
        let text = "85-90, 80-86,91,admin-http,65535,0,70000,9-8,web,1-,";
        let (ports, invalid) = PortSet::parse(text, &named);
        assert_eq!(ports.ranges(), [80..=91, 9990..=9990, 65535..=65535]);
        assert_eq!(invalid, ["0", "70000", "9-8", "web", "1-"]);
    }
}
