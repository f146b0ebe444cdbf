// SPDX-License-Identifier: Apache-2.0
//! Consistent hashing by weighted rendezvous hashing. The same key always maps to the same endpoint, and adding or
//! removing an endpoint moves only that endpoint's keys.
//!
//! There is no ring to build or store, each endpoint's share is exactly proportional to its weight, and a pick costs
//! one hash per endpoint.

use xxhash_rust::xxh64::{Xxh64, xxh64};

use crate::Endpoint;

/// The hash key of a request or connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Key(u64);

impl Key {
    /// Hashes a header, cookie or query parameter value, or an address.
    pub fn new(value: &[u8]) -> Self {
        Self(xxh64(value, 0))
    }

    /// A uniformly distributed number derived from the key.
    pub fn uniform_u64(self) -> u64 {
        xxh64(&self.0.to_be_bytes(), 1)
    }
}

/// Returns the index of the endpoint for `key`; `None` if all weights are zero.
pub fn choose<'e>(
    key: Key,
    endpoints: impl IntoIterator<Item = (&'e Endpoint, u64)>,
) -> Option<usize> {
    let mut best: Option<(usize, f64)> = None;
    for (index, (endpoint, weight)) in endpoints.into_iter().enumerate() {
        if weight == 0 {
            continue;
        }
        let score = exponential_sample(key, endpoint) / weight as f64;
        if best.is_none_or(|(_, lowest)| score < lowest) {
            best = Some((index, score));
        }
    }
    best.map(|(index, _)| index)
}

/// An exponentially distributed sample for this key and endpoint. After division by the weights, each endpoint has the
/// lowest sample with a probability proportional to its weight.
fn exponential_sample(key: Key, endpoint: &Endpoint) -> f64 {
    let mut hasher = Xxh64::new(key.0);
    hasher.update(endpoint.workload.as_bytes());
    hasher.update(&endpoint.port.to_be_bytes());
    // Uses 53 bits, the precision of an `f64`, and is never zero.
    let uniform = ((hasher.digest() >> 11) as f64 + 0.5) / (1_u64 << 53) as f64;
    -uniform.ln()
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashMap;

    fn endpoints(count: usize) -> Vec<(Endpoint, u64)> {
        let endpoint = |index: usize| Endpoint {
            workload: format!("pod-{index}").into(),
            port: 8080,
        };
        (0..count).map(|index| (endpoint(index), 1)).collect()
    }

    fn chosen(endpoints: &[(Endpoint, u64)], key: u32) -> Option<&Endpoint> {
        let key = Key::new(&key.to_be_bytes());
        let weighted = endpoints
            .iter()
            .map(|(endpoint, weight)| (endpoint, *weight));
        choose(key, weighted).map(|index| &endpoints[index].0)
    }

    #[test]
    fn keys_are_distributed_by_weight() {
        let mut endpoints = endpoints(3);
        endpoints[0].1 = 2;
        endpoints[2].1 = 0;
        let mut counts = HashMap::<_, u32>::new();
        for key in 0..9000 {
            *counts.entry(chosen(&endpoints, key)).or_default() += 1;
        }
        let count = |index: usize| {
            counts
                .get(&Some(&endpoints[index].0))
                .copied()
                .unwrap_or_default()
        };
        assert!((5800..6200).contains(&count(0)), "{counts:?}");
        assert_eq!(count(0) + count(1), 9000);
    }

    #[test]
    fn removing_an_endpoint_moves_only_its_keys() {
        let all = endpoints(10);
        let fewer = &all[1..];
        for key in 0..2000 {
            let before = chosen(&all, key);
            if before != Some(&all[0].0) {
                assert_eq!(chosen(fewer, key), before);
            }
        }
    }

    #[test]
    fn no_endpoints_or_zero_weights_choose_nothing() {
        assert_eq!(chosen(&[], 1), None);
        let mut zero_weight = endpoints(1);
        zero_weight[0].1 = 0;
        assert_eq!(chosen(&zero_weight, 1), None);
    }
}
