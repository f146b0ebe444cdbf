// SPDX-License-Identifier: Apache-2.0
//! Set operations on ports.

use kinds::linkerd::PortSet;

/// All ports that are not in the set.
pub fn complement(ports: &PortSet) -> PortSet {
    let (mut gaps, mut next) = (Vec::new(), Some(1));
    for range in ports.ranges() {
        gaps.extend(
            next.filter(|next| next < range.start())
                .map(|next| next..=range.start() - 1),
        );
        next = range.end().checked_add(1);
    }
    gaps.into_iter()
        .chain(next.map(|next| next..=u16::MAX))
        .collect()
}

pub(crate) fn union(first: &PortSet, second: &PortSet) -> PortSet {
    first
        .ranges()
        .iter()
        .chain(second.ranges())
        .cloned()
        .collect()
}

/// The `ports` that are not in `without`.
pub fn difference(ports: &PortSet, without: &PortSet) -> PortSet {
    complement(&union(&complement(ports), without))
}

/// The lowest port of both sets.
pub(crate) fn first_common(first: &PortSet, second: &PortSet) -> Option<u16> {
    let starts = first
        .ranges()
        .iter()
        .chain(second.ranges())
        .map(|range| *range.start());
    starts
        .filter(|port| first.contains(*port) && second.contains(*port))
        .min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_and_the_last_port_are_handled() {
        let set = |text| PortSet::parse(text, &|_| None).0;
        for (ports, others) in [
            ("", "1-65535"),
            ("1,65535", "2-65534"),
            ("2,80-90", "1,3-79,91-65535"),
        ] {
            assert_eq!(complement(&set(ports)), set(others));
            assert_eq!(complement(&set(others)), set(ports));
        }
        assert_eq!(difference(&set("1-10,20"), &set("5,9-30")), set("1-4,6-8"));
    }
}
