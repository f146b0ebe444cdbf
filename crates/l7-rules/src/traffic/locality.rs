// SPDX-License-Identifier: Apache-2.0
//! Locality load balancing as configured by a traffic policy ([`proto::waypoint::LocalityPreference`]).
//!
//! Filters the healthy endpoints in one of two modes. `distribute` picks a locality by weight, among those that have
//! endpoints. Failover keeps the endpoints closest to the waypoint, so others are used only when none of these is
//! healthy.

use std::sync::Arc;

use mesh::balance::{self, Candidate};
use mesh::service::Scope;
use mesh::workload::Locality as WorkloadLocality;
use mesh::{NoEndpoint, Workload};
use proto::waypoint as wire;
use proto::waypoint::locality_preference;

/// Compiled locality load balancing settings.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct LocalityPolicy {
    distribute: Vec<(LocalityPattern, Vec<(LocalityPattern, u32)>)>,
    scopes: Vec<Scope>,
    /// Pairs of source region and failover region.
    failover: Vec<(Arc<str>, Arc<str>)>,
}

/// A "region/zone/subzone" pattern. `None` is a wildcard.
#[derive(Debug, Clone, PartialEq, Eq)]
struct LocalityPattern([Option<Arc<str>>; 3]);

impl LocalityPattern {
    fn compile(text: &str) -> Self {
        let mut parts = text.splitn(3, '/');
        Self(std::array::from_fn(|_| {
            let part = parts.next().filter(|part| !matches!(*part, "" | "*"));
            part.map(Arc::from)
        }))
    }

    fn matches(&self, locality: &WorkloadLocality) -> bool {
        let actual = [&locality.region, &locality.zone, &locality.subzone];
        let mut parts = self.0.iter().zip(actual);
        parts.all(|(expected, actual)| expected.as_ref().is_none_or(|part| part == actual))
    }

    /// The number of parts that are not wildcards.
    fn specificity(&self) -> usize {
        self.0.iter().flatten().count()
    }
}

impl LocalityPolicy {
    /// # Errors
    /// Names the unsupported field.
    pub fn compile(wire: &wire::LocalityPreference) -> Result<Self, String> {
        let distribution = |entry: &locality_preference::Distribution| {
            let to = entry.to.iter();
            let mut to: Vec<_> = to
                .map(|share| (LocalityPattern::compile(&share.to), share.weight))
                .collect();
            // An endpoint that matches two patterns belongs to the more specific one.
            to.sort_by_key(|(pattern, _)| std::cmp::Reverse(pattern.specificity()));
            (LocalityPattern::compile(&entry.from), to)
        };
        let scope = |scope: &i32| {
            Ok(match locality_preference::Scope::try_from(*scope) {
                Ok(locality_preference::Scope::Network) => Scope::Network,
                Ok(locality_preference::Scope::Cluster) => Scope::Cluster,
                Ok(locality_preference::Scope::Region) => Scope::Region,
                Ok(locality_preference::Scope::Zone) => Scope::Zone,
                Ok(locality_preference::Scope::Subzone) => Scope::Subzone,
                Ok(locality_preference::Scope::Node) => Scope::Node,
                Ok(locality_preference::Scope::UnspecifiedScope) | Err(_) => {
                    return Err(format!(
                        "load_balancer.locality.scopes: unknown value {scope}"
                    ));
                }
            })
        };
        let failover = |entry: &locality_preference::Failover| {
            (entry.from.as_str().into(), entry.to.as_str().into())
        };
        Ok(Self {
            distribute: wire.distribute.iter().map(distribution).collect(),
            scopes: wire.scopes.iter().map(scope).collect::<Result<_, _>>()?,
            failover: wire.failover.iter().map(failover).collect(),
        })
    }

    /// Returns the candidates to balance over, given the waypoint's locality. `sample` is a uniform random number or a
    /// hash; equal samples select the same locality.
    ///
    /// # Errors
    /// `distribute` applies, and no candidate is in one of its localities.
    pub(crate) fn prefer<'s>(
        &self,
        candidates: Vec<Candidate<'s>>,
        waypoint: &Workload,
        sample: u64,
    ) -> Result<Vec<Candidate<'s>>, NoEndpoint> {
        let mut distributions = self.distribute.iter();
        match distributions.find(|(from, _)| from.matches(&waypoint.locality)) {
            Some((_, to)) => pick_weighted(to, candidates, sample).ok_or(NoEndpoint::Locality),
            None => Ok(self.nearest(candidates, waypoint)),
        }
    }

    fn nearest<'s>(
        &self,
        mut candidates: Vec<Candidate<'s>>,
        waypoint: &Workload,
    ) -> Vec<Candidate<'s>> {
        let region = &waypoint.locality.region;
        let failover = self.failover.iter().find(|(from, _)| from == region);
        let rank = |(endpoint, _): &Candidate<'_>| {
            let is_failover = failover.is_some_and(|(_, to)| *to == endpoint.locality.region);
            (
                balance::locality_rank(&self.scopes, waypoint, endpoint),
                is_failover,
            )
        };
        let highest = candidates.iter().map(rank).max();
        candidates.retain(|candidate| Some(rank(candidate)) == highest);
        candidates
    }
}

/// Picks a locality by weight, using `sample`, and returns its candidates.
fn pick_weighted<'s>(
    to: &[(LocalityPattern, u32)],
    candidates: Vec<Candidate<'s>>,
    sample: u64,
) -> Option<Vec<Candidate<'s>>> {
    let mut groups: Vec<(u64, Vec<Candidate<'s>>)> = to
        .iter()
        .map(|(_, weight)| ((*weight).into(), Vec::new()))
        .collect();
    for candidate in candidates {
        let (workload, _) = candidate;
        // Endpoints with zero capacity are skipped.
        let group = to
            .iter()
            .position(|(pattern, _)| pattern.matches(&workload.locality));
        if let Some(group) = group.filter(|_| workload.capacity > 0) {
            groups[group].1.push(candidate);
        }
    }
    groups.retain(|(_, members)| !members.is_empty());
    let total: u64 = groups.iter().map(|(weight, _)| weight).sum();
    // Scale the sample from the range of u64 to the total weight.
    let mut sample = ((u128::from(sample) * u128::from(total)) >> 64) as u64;
    groups.into_iter().find_map(|(weight, members)| {
        let is_selected = sample < weight;
        sample = sample.saturating_sub(weight);
        is_selected.then_some(members)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn workload(locality: &str) -> Arc<Workload> {
        let identity = "spiffe://cluster.local/ns/a/sa/b".parse().unwrap();
        let mut workload = Workload::new(locality, "a", identity);
        let mut parts = locality.split('/').map(Arc::from);
        let mut next = || parts.next().unwrap_or_default();
        workload.locality = Arc::new(WorkloadLocality {
            region: next(),
            zone: next(),
            subzone: next(),
        });
        Arc::new(workload)
    }

    fn distribute(to: &[(&str, u32)]) -> wire::LocalityPreference {
        let share = |(to, weight): &(&str, u32)| locality_preference::Share {
            to: (*to).into(),
            weight: *weight,
        };
        wire::LocalityPreference {
            distribute: vec![
                locality_preference::Distribution {
                    from: "other/*".into(),
                    to: vec![],
                },
                locality_preference::Distribution {
                    from: "us/*".into(),
                    to: to.iter().map(share).collect(),
                },
            ],
            ..Default::default()
        }
    }

    fn nearest(failover: &[(&str, &str)]) -> wire::LocalityPreference {
        let failover = failover
            .iter()
            .map(|(from, to)| locality_preference::Failover {
                from: (*from).into(),
                to: (*to).into(),
            });
        let scopes = [
            locality_preference::Scope::Region,
            locality_preference::Scope::Zone,
            locality_preference::Scope::Subzone,
        ];
        wire::LocalityPreference {
            scopes: scopes.map(i32::from).into(),
            failover: failover.collect(),
            ..Default::default()
        }
    }

    /// Checks which of `all` a waypoint in `us/a/1` selects, for a sample at the given percentage of its range.
    fn check(wire: &wire::LocalityPreference, all: &[&str], sample: u64, expected: &[&str]) {
        let workloads: Vec<_> = all.iter().map(|locality| workload(locality)).collect();
        let candidates = workloads.iter().map(|workload| (workload, 80)).collect();
        let preference = LocalityPolicy::compile(wire).unwrap();
        let sample = u64::MAX / 100 * sample;
        let preferred = preference.prefer(candidates, &workload("us/a/1"), sample);
        let preferred = preferred.unwrap_or_default();
        let names: Vec<_> = preferred
            .iter()
            .map(|(workload, _)| &*workload.uid)
            .collect();
        assert_eq!(names, expected, "{wire:?} {all:?} {sample}");
    }

    #[test]
    fn failover_prefers_the_nearest_locality_with_endpoints() {
        let near = nearest(&[("us", "eu")]);
        let all = ["us/a/1", "us/a/2", "us/b/1", "asia/a/1", "eu/a/1"];
        check(&near, &all, 0, &all[..1]);
        check(&near, &all[1..], 0, &all[1..2]);
        check(&near, &all[2..], 0, &all[2..3]);
        check(&near, &all[3..], 0, &all[4..]);
        check(&near, &all[3..4], 0, &all[3..4]);
        // Without a failover entry for the region, all other regions rank equally.
        check(&nearest(&[("asia", "eu")]), &all[3..], 0, &all[3..]);
        check(&wire::LocalityPreference::default(), &all, 0, &all);
        check(&near, &[], 0, &[]);
    }

    #[test]
    fn distribute_follows_weights_and_skips_unlisted_localities() {
        let shares = distribute(&[("us/*", 20), ("us/a/1", 50), ("eu/*", 30)]);
        let all = ["us/a/1", "us/b/1", "us/b/2", "eu/a/1", "asia/a/1"];
        check(&shares, &all, 0, &["us/a/1"]);
        check(&shares, &all, 49, &["us/a/1"]);
        check(&shares, &all, 51, &["us/b/1", "us/b/2"]);
        check(&shares, &all, 71, &["eu/a/1"]);
        check(&shares, &all, 99, &["eu/a/1"]);
        // The weight of a locality without endpoints goes to the others.
        check(&shares, &all[1..], 39, &["us/b/1", "us/b/2"]);
        check(&shares, &all[1..], 41, &["eu/a/1"]);
        check(&shares, &all[4..], 0, &[]);
    }

    #[test]
    fn pattern_matches_only_the_parts_it_specifies() {
        let endpoint = workload("us/a/1");
        for (pattern, expected) in [
            ("*", true),
            ("us", true),
            ("us/*", true),
            ("us/a/*", true),
            ("us/a/1", true),
            ("us/a/2", false),
            ("us/b", false),
            ("eu/*", false),
        ] {
            assert_eq!(
                LocalityPattern::compile(pattern).matches(&endpoint.locality),
                expected,
                "{pattern}"
            );
        }
    }
}
