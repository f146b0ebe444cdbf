// SPDX-License-Identifier: Apache-2.0
//! Compares the namespaces and service accounts in policies with those of the mesh.

use std::collections::{HashMap, HashSet};

use kinds::restriction::resembles;

use crate::index::state::State;
use crate::input::istio::authorization_policy::named::Account;

/// Every cluster has them, so manifests do not define them.
const BUILT_IN: [&str; 3] = ["default", "kube-system", "kube-public"];

pub(super) struct Sources<'s> {
    state: &'s State,
    accounts: HashMap<&'s str, Option<HashSet<&'s str>>>,
    namespaces: HashMap<&'s str, Option<String>>,
}

impl<'s> Sources<'s> {
    pub(super) fn new(state: &'s State) -> Self {
        Self {
            state,
            accounts: HashMap::new(),
            namespaces: HashMap::new(),
        }
    }

    pub(super) fn unknown_namespace(&mut self, pattern: &'s str) -> Option<String> {
        self.namespaces
            .entry(pattern)
            .or_insert_with(|| unknown_namespace(self.state, pattern))
            .clone()
    }

    pub(super) fn unknown_account(&mut self, account: &'s Account) -> Option<String> {
        let Account {
            trust_domain,
            namespace,
            name,
        } = account;
        let state = self.state;
        let own = state.mesh().trust_domain.as_str();
        if let Some(other) = trust_domain.as_ref().filter(|domain| *domain != own) {
            // `cluster.local` stands for the mesh's own.
            let in_use = self
                .accounts
                .entry(namespace)
                .or_insert_with(|| service_accounts(state, namespace));
            let names_own_workload = other != "cluster.local"
                && in_use
                    .as_ref()
                    .is_some_and(|all| all.contains(name.as_str()));
            let is_misspelt = (resembles(other, own) || names_own_workload)
                && !has_linked_clusters(state)
                && !state.mesh_config().trust_domain_aliases.contains(other);
            return is_misspelt.then(|| format!("the mesh's trust domain is {own}, not {other}"));
        }

        if let Some(reason) = self.unknown_namespace(namespace) {
            return Some(reason);
        }
        let in_use = self
            .accounts
            .entry(namespace)
            .or_insert_with(|| service_accounts(state, namespace))
            .as_ref()?;
        // A linked cluster exports only some of its pods.
        (!has_linked_clusters(state) && !name.contains('*') && !in_use.contains(name.as_str()))
            .then(|| format!("no workload runs as the service account {namespace}/{name}"))
    }
}

fn unknown_namespace(state: &State, pattern: &str) -> Option<String> {
    let matches = |name: &str| match (pattern.strip_prefix('*'), pattern.strip_suffix('*')) {
        (Some(suffix), _) => name.ends_with(suffix),
        (_, Some(prefix)) => name.starts_with(prefix),
        _ => name == pattern,
    };
    let namespaces = &state.workloads.namespaces;
    let startup = &state.settings.startup;
    let known = || {
        namespaces
            .names()
            .map(|name| &**name)
            .chain(BUILT_IN)
            .chain([state.root_namespace(), &startup.installation.namespace])
    };
    if known().any(matches)
        || state
            .workloads
            .pods
            .objects()
            .in_namespace(pattern)
            .next()
            .is_some()
    {
        return None;
    }

    let knows_all = namespaces.names().next().is_some()
        && !has_linked_clusters(state)
        && startup.config.discovery_selectors.is_empty();
    match known().find(|name| resembles(pattern, name)) {
        Some(similar) => Some(format!(
            "there is no namespace {pattern}; did you mean {similar}?"
        )),
        None => knows_all.then(|| format!("there is no namespace {pattern}")),
    }
}

fn has_linked_clusters(state: &State) -> bool {
    state.remote.clusters.ids().next().is_some()
}

/// The service accounts of a namespace's workloads. `None` without pods: they may be in other manifests, or in another cluster.
fn service_accounts<'s>(state: &'s State, namespace: &str) -> Option<HashSet<&'s str>> {
    let pods = state.workloads.pods.objects().in_namespace(namespace);
    let mut accounts: HashSet<_> = pods.map(|(_, pod)| &*pod.service_account).collect();
    if accounts.is_empty() {
        return None;
    }
    let entries = state
        .workloads
        .workload_entries
        .objects()
        .in_namespace(namespace);
    accounts.extend(entries.map(|(_, entry)| &*entry.endpoint.service_account));
    Some(accounts)
}
