// SPDX-License-Identifier: Apache-2.0
//! Expiry metrics of the workload certificates that a proxy holds, computed at each scrape.
//!
//! There is no series per identity, so their number is fixed. `ambient ps certificates` names the identities.

use std::time::{SystemTime, UNIX_EPOCH};

use identity::{CertificateState, Certificates};
use ops::metrics::Metrics;

const COUNT: (&str, &str) = (
    "culvert_workload_certificates",
    "The number of this proxy's identities, by the state of their certificate (unstable)",
);
const EXPIRY: (&str, &str) = (
    "culvert_workload_certificate_expiry_timestamp_seconds",
    "When the first of this proxy's certificates expires, in Unix seconds; 0 if it has none (unstable)",
);

const STATES: [&str; 4] = ["valid", "expiring", "expired", "missing"];

/// Registers the gauges.
pub(crate) fn register(metrics: &Metrics, certificates: Certificates) {
    for (name, help) in [COUNT, EXPIRY] {
        metrics.describe(name, help);
    }
    let counts = STATES.map(|state| (state, metrics.gauge(COUNT.0, &[("state", state)])));
    let expiry = metrics.gauge(EXPIRY.0, &[]);
    metrics.before_scrape(move || {
        let now = SystemTime::now();
        let states = certificates.states().into_iter();
        let needed = states.filter(|status| !status.state.awaits_process());
        let periods = needed.map(|status| {
            let CertificateState::Available { certificate, .. } = status.state else {
                return None;
            };
            Some(certificate.not_before()..certificate.not_after())
        });
        let periods: Vec<_> = periods.collect();
        for (state, gauge) in &counts {
            let matching = periods
                .iter()
                .filter(|period| state_at(period.as_ref(), now) == *state);
            gauge.set(matching.count() as f64);
        }
        let first = periods.iter().flatten().map(|period| period.end).min();
        let first = first.and_then(|time| time.duration_since(UNIX_EPOCH).ok());
        expiry.set(first.unwrap_or_default().as_secs_f64());
    });
}

/// A certificate is renewed after half of its lifetime, so one in its last quarter has missed its renewal, whatever the
/// configured lifetime is.
fn state_at(validity: Option<&std::ops::Range<SystemTime>>, now: SystemTime) -> &'static str {
    let Some(validity) = validity else {
        return "missing";
    };
    let lifetime = validity.end.duration_since(validity.start);
    match validity.end.duration_since(now) {
        Err(_) => "expired",
        Ok(left) if left < lifetime.unwrap_or_default() / 4 => "expiring",
        Ok(_) => "valid",
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn a_certificate_is_expiring_in_the_last_quarter_of_its_lifetime() {
        let hour = |hours: u64| UNIX_EPOCH + Duration::from_secs(hours * 3600);
        let validity = hour(0)..hour(24);
        let states = [0, 18, 19, 25].map(|now| state_at(Some(&validity), hour(now)));
        assert_eq!(states, ["valid", "valid", "expiring", "expired"]);
        assert_eq!(state_at(None, hour(0)), "missing");
    }
}
