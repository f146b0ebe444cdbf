// SPDX-License-Identifier: Apache-2.0
//! Asks the control plane to fetch a JWKS again when it cannot verify a token. Its issuer may have a new signing key
//! (OpenID Connect Core, 10.1.1).

use std::collections::BTreeMap;
use std::time::Instant;

use parking_lot::Mutex;
use proto::JWKS_REFETCH_INTERVAL;
use proto::ads::ResourceState;
use tokio::sync::watch;

/// The sources that were reported within the last [`JWKS_REFETCH_INTERVAL`]. Only a rule can name one, which bounds them.
#[derive(Default)]
pub struct OutdatedKeys {
    reported: Mutex<BTreeMap<String, Instant>>,
    states: watch::Sender<Vec<ResourceState>>,
}

impl OutdatedKeys {
    pub(crate) fn report(&self, source: &str, now: Instant) {
        let mut reported = self.reported.lock();
        reported.retain(|_, at| now.saturating_duration_since(*at) < JWKS_REFETCH_INTERVAL);
        if reported.contains_key(source) {
            return;
        }

        reported.insert(source.to_owned(), now);
        let states = reported.keys().map(|source| ResourceState {
            name: source.clone(),
            ..ResourceState::default()
        });
        self.states.send_replace(states.collect());
    }

    /// The reports for the xDS stream.
    pub fn subscribe(&self) -> watch::Receiver<Vec<ResourceState>> {
        self.states.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_source_is_reported_once_per_interval() {
        let (keys, start) = (OutdatedKeys::default(), Instant::now());
        let mut reports = keys.subscribe();
        let mut report = |source, at| {
            keys.report(source, at);
            let is_sent = reports.has_changed().unwrap();
            let states = reports.borrow_and_update();
            is_sent.then(|| Vec::from_iter(states.iter().map(|state| &*state.name)).join(" "))
        };

        assert_eq!(report("a", start).as_deref(), Some("a"));
        assert_eq!(report("a", start + JWKS_REFETCH_INTERVAL / 2), None);
        assert_eq!(report("b", start).as_deref(), Some("a b"));
        assert_eq!(
            report("a", start + JWKS_REFETCH_INTERVAL).as_deref(),
            Some("a")
        );
    }
}
