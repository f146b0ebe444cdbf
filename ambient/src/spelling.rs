// SPDX-License-Identifier: Apache-2.0
//! Suggests a known name for a misspelt one.

/// The end of an error message, with the most similar name. Empty if none is similar.
pub(crate) fn suggestion<'n>(name: &str, known: impl IntoIterator<Item = &'n str>) -> String {
    const MAX_EDITS: usize = 2;
    let closest = known
        .into_iter()
        .map(|other| (strsim::osa_distance(name, other), other))
        .min();
    let similar = closest.filter(|(edits, _)| *edits <= MAX_EDITS);
    similar.map_or_else(String::new, |(_, other)| format!("; did you mean {other}?"))
}
