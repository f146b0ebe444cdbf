// SPDX-License-Identifier: Apache-2.0
//! Locality load balancing (`localityLbSetting`). Invalid entries are reported and ignored.

use kinds::destination_rule as dr;
use proto::waypoint::LocalityPreference;
use proto::waypoint::locality_preference::{Distribution, Failover, Scope, Share};

use super::Diagnostics;

const MAX_ENTRIES: usize = 64;

/// The topology labels that `failoverPriority` supports.
const TOPOLOGY_LABELS: [(&str, Scope); 8] = [
    ("topology.istio.io/network", Scope::Network),
    ("topology.istio.io/cluster", Scope::Cluster),
    ("topology.kubernetes.io/region", Scope::Region),
    ("failure-domain.beta.kubernetes.io/region", Scope::Region),
    ("topology.kubernetes.io/zone", Scope::Zone),
    ("failure-domain.beta.kubernetes.io/zone", Scope::Zone),
    ("topology.istio.io/subzone", Scope::Subzone),
    ("kubernetes.io/hostname", Scope::Node),
];

pub(super) fn parse(
    spec: &dr::LocalitySetting,
    at: &str,
    diag: &mut Diagnostics,
) -> LocalityPreference {
    diag.warn_unknown(at, &spec.unknown_fields);
    if spec.enabled == Some(false) {
        return LocalityPreference::default();
    }
    for (field, count) in [
        ("distribute", spec.distribute.len()),
        ("failover", spec.failover.len()),
        ("failoverPriority", spec.failover_priority.len()),
    ] {
        if count > MAX_ENTRIES {
            let reason = format!("has {count} entries, {MAX_ENTRIES} are used");
            diag.warn(format!("{at}.{field}"), &reason);
        }
    }
    let distribute = spec.distribute.iter().take(MAX_ENTRIES).enumerate();
    let distribute: Vec<_> = distribute
        .filter_map(|(position, entry)| {
            distribution(entry, &format!("{at}.distribute[{position}]"), diag)
        })
        .collect();
    if !distribute.is_empty() {
        diag.warn_unused(
            at,
            &[
                (!spec.failover.is_empty(), "failover"),
                (!spec.failover_priority.is_empty(), "failoverPriority"),
            ],
        );
    }
    let failover = spec.failover.iter().take(MAX_ENTRIES).enumerate();
    let failover = failover.filter_map(|(position, entry)| {
        let at = format!("{at}.failover[{position}]");
        diag.warn_unknown(&at, &entry.unknown_fields);
        if entry.from.is_empty() || entry.to.is_empty() || entry.from == entry.to {
            diag.warn(at, "must name two different regions, and is ignored");
            return None;
        }
        Some(Failover {
            from: entry.from.clone(),
            to: entry.to.clone(),
        })
    });
    let failover = failover.collect();
    let scopes = match spec.failover_priority.as_slice() {
        [] => vec![Scope::Region, Scope::Zone, Scope::Subzone],
        labels => scopes(labels, &format!("{at}.failoverPriority"), diag),
    };
    LocalityPreference {
        distribute,
        scopes: scopes.into_iter().map(i32::from).collect(),
        failover,
    }
}

fn distribution(spec: &dr::Distribution, at: &str, diag: &mut Diagnostics) -> Option<Distribution> {
    diag.warn_unknown(at, &spec.unknown_fields);
    let mut to = Vec::new();
    for (locality, weight) in spec.to.iter().take(MAX_ENTRIES) {
        let weight = diag.number(at, "to", Some(*weight));
        if weight > 0 && is_locality(locality) {
            to.push(Share {
                to: locality.clone(),
                weight,
            });
        }
    }
    let total: u64 = to.iter().map(|share| u64::from(share.weight)).sum();
    if !is_locality(&spec.from) || to.len() != spec.to.len() || total != 100 {
        let reason = "localities must have the form \"region/zone/subzone\" and weights must add up to 100; it is ignored";
        diag.warn(at, reason);
        return None;
    }
    Some(Distribution {
        from: spec.from.clone(),
        to,
    })
}

/// Whether the text is `region[/zone[/subzone]]`. Only `*` may follow a `*`.
fn is_locality(text: &str) -> bool {
    let mut parts = text.splitn(3, '/');
    let first = parts.next().unwrap_or_default();
    let mut wildcard = first == "*";
    !first.is_empty()
        && text.len() <= 512
        && parts.all(|part| {
            let is_valid = !part.is_empty() && (!wildcard || part == "*");
            wildcard |= part == "*";
            is_valid
        })
}

/// Converts the labels up to the first unsupported one. Later labels have no meaning without it.
fn scopes(labels: &[String], at: &str, diag: &mut Diagnostics) -> Vec<Scope> {
    let mut scopes = Vec::new();
    for (position, label) in labels.iter().take(MAX_ENTRIES).enumerate() {
        let known = TOPOLOGY_LABELS.iter().find(|(name, _)| name == label);
        let Some((_, scope)) = known else {
            let reason = format!(
                "{label:?} is not a supported topology label: it and all later labels are ignored"
            );
            diag.warn(format!("{at}[{position}]"), &reason);
            break;
        };
        scopes.push(*scope);
    }
    scopes
}
