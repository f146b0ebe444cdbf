// SPDX-License-Identifier: Apache-2.0
//! Readiness tracking for `/healthz/ready`.
//!
//! Each component registers by name and reports when it becomes ready or unready. The process is ready while all
//! components are. Otherwise the response lists the pending ones.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::sync::Arc;

use parking_lot::Mutex;

/// The readiness of all components of this process. Clones share the state.
#[derive(Debug, Clone, Default)]
pub struct Readiness(Arc<Mutex<BTreeMap<&'static str, bool>>>);

/// Sets one component's readiness, which is initially false.
#[derive(Debug, Clone)]
pub struct ReadyHandle {
    components: Readiness,
    name: &'static str,
}

impl Readiness {
    /// Registers a component as not ready.
    pub fn register(&self, name: &'static str) -> ReadyHandle {
        self.0.lock().insert(name, false);
        ReadyHandle {
            components: self.clone(),
            name,
        }
    }

    /// The names of the components that are not ready, sorted.
    pub fn pending(&self) -> Vec<&'static str> {
        let components = self.0.lock();
        components
            .iter()
            .filter(|(_, ready)| !**ready)
            .map(|(name, _)| *name)
            .collect()
    }

    /// The body of the readiness response: `Ok` if the process is ready.
    ///
    /// # Errors
    /// The text lists the pending components, sorted and separated by commas.
    pub fn report(&self) -> Result<String, String> {
        let pending = self.pending();
        if pending.is_empty() {
            return Ok("ready\n".into());
        }
        let mut text = String::from("not ready, pending: ");
        for (i, name) in pending.iter().enumerate() {
            let separator = if i == 0 { "" } else { ", " };
            let _ = write!(text, "{separator}{name}");
        }
        text.push('\n');
        Err(text)
    }
}

impl ReadyHandle {
    /// Marks the component as ready.
    pub fn ready(&self) {
        self.set(true);
    }

    /// Marks the component as not ready.
    pub fn not_ready(&self) {
        self.set(false);
    }

    fn set(&self, ready: bool) {
        let before = self.components.0.lock().insert(self.name, ready);
        if before != Some(ready) {
            tracing::info!(part = self.name, ready, "readiness changed");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_lists_the_pending_components() {
        let readiness = Readiness::default();
        let workloads = readiness.register("workload proxy manager");
        let state = readiness.register("state manager");
        assert_eq!(
            readiness.report(),
            Err("not ready, pending: state manager, workload proxy manager\n".into())
        );
        state.ready();
        workloads.ready();
        assert_eq!(readiness.report(), Ok("ready\n".into()));
        workloads.not_ready();
        assert_eq!(readiness.pending(), ["workload proxy manager"]);
    }
}
