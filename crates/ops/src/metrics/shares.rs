// SPDX-License-Identifier: Apache-2.0
//! What a series takes of its family's [quota](crate::quota), and for which namespace.

/// A series counts once for each started multiple of this in its label text. Istio's standard labels fit into one.
const BYTES_PER_SERIES: usize = 1536;
/// The same for the lines of a histogram, each of which repeats the labels. This bounds the size of a scrape.
const BYTES_PER_HISTOGRAM: usize = 4096;

/// How many series a label set counts as. `buckets` is set for a histogram.
pub(super) fn weight(labels: &str, buckets: Option<&[f64]>) -> usize {
    // `+Inf`, the count and the sum have lines too.
    let lines = buckets.map_or(0, |bounds| bounds.len() + 3);
    let as_histogram = (lines * labels.len()).div_ceil(BYTES_PER_HISTOGRAM);
    labels
        .len()
        .div_ceil(BYTES_PER_SERIES)
        .max(as_histogram)
        .max(1)
}

/// The namespace whose objects a label set describes, if it names any.
pub fn namespace_of<'l>(labels: &[(&str, &'l str)]) -> Option<&'l str> {
    labels.iter().find_map(|&(name, value)| match name {
        "destination_service_namespace" | "destination_workload_namespace" => {
            Some(value).filter(|value| *value != "unknown")
        }
        // `namespace/name`, which may follow a kind.
        "route" | "policy" => value.split_once('/')?.0.rsplit(' ').next(),
        // `kind/namespace/name`.
        "plugin" => value.rsplit('/').nth(1),
        _ => None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_label_names_its_objects_namespace() {
        for label in [
            ("route", "HTTPRoute acme/web"),
            ("policy", "acme/closed"),
            ("plugin", "WasmPlugin/acme/count"),
        ] {
            assert_eq!(namespace_of(&[label]), Some("acme"), "{label:?}");
        }
    }
}
