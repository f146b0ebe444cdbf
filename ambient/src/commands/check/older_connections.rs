// SPDX-License-Identifier: Apache-2.0
//! Reports the connections from before their server joined the mesh. No I/O.

use std::collections::BTreeSet;

use admin_api::ztunnel::{State, UNCAPTURED};

use super::{Finding, Level};

const MAX_LISTED_CLIENTS: usize = 5;

/// One warning for each pod that has such connections.
pub(super) fn check(ztunnel: &str, state: &State) -> Vec<Finding> {
    let findings = state.workload_state.values().filter_map(|pod| {
        let inbound = pod.connections.iter().flat_map(|all| &all.inbound);
        let older = Vec::from_iter(inbound.filter(|it| &*it.protocol == UNCAPTURED));
        let clients = BTreeSet::from_iter(older.iter().map(|it| it.src.ip().to_string()));
        let mut listed = Vec::from_iter(clients.iter().take(MAX_LISTED_CLIENTS).cloned());
        if clients.len() > listed.len() {
            listed.push(format!("{} more", clients.len() - listed.len()));
        }

        let message = format!(
            "{}/{} has connections from before it joined the mesh ({}, from {}). Policies apply to them, but they are plaintext until their clients reconnect",
            pod.info.namespace,
            pod.info.name,
            older.len(),
            listed.join(", ")
        );
        let subject = format!("ztunnel {ztunnel}");
        (!older.is_empty()).then(|| Finding::new(&subject, Level::Warning, message))
    });
    findings.collect()
}
