// SPDX-License-Identifier: Apache-2.0
//! Which guards of a port have yet to allow a call, after what a waypoint has checked.
//!
//! A call through one of the port's Services that has a policy of its own is judged by that Service. Any other call must be
//! allowed by all that guard the port. A policy that selects the workload judges every call.
//!
//! A waypoint of another cluster has applied that cluster's policies. They stand for a guard only if they are the same.

use std::num::NonZeroU64;
use std::sync::Arc;

use serde::{Deserialize, Serialize};
use spiffe::SpiffeId;

use crate::address::{NamespacedHostname, Ports};
use crate::policy::{CallerNeed, Guard};
use crate::store::Store;
use crate::workload::Workload;

/// What a waypoint has checked of the calls on a stream. In the stream of a detour to a waypoint, what it is to check.
///
/// A waypoint's own calls, such as those to an authorizer, have none. No guard applies to them, because it may be the one that
/// is asking.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Checks {
    /// `namespace/name` of the waypoint, if its own policies allow the calls without those of a Service.
    #[serde(skip_serializing_if = "str::is_empty")]
    pub waypoint: Box<str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<CheckedPort>,
    /// For a detour that no Service's guard needs: the port whose token rules apply, without its policies. `ports` is then empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tokens_of: Option<CheckedPort>,
    /// The keys of guards that select the workload.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub selecting: Vec<Arc<str>>,
    /// Set by a waypoint of another cluster: the [digests](Guard::digest) of its own guards for `ports`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub remote_guards: Option<Vec<NonZeroU64>>,
    /// Whether the calls return from a detour. The connection that started it answers for the guards.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_return: bool,
    /// For a detour: whether each request must match an ALLOW rule of the policies that select the workload.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub needs_allow_rule: bool,
    /// As in [`crate::Caller`].
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_allowed_by_source: bool,
    /// Whether the caller has no identity.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_plaintext: bool,
}

/// A port as policies see it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct CheckedPort {
    /// `None` for a port of the workload, which has only the waypoint's own policies.
    pub service: Option<NamespacedHostname>,
    pub port: u16,
}

impl Checks {
    /// The value of the tunnel's header.
    pub fn encode(&self) -> Box<str> {
        let text = serde_json::to_string(self);
        text.expect("broken invariant: it has only text keys")
            .into()
    }

    /// An unreadable header stands for no check.
    pub fn decode(text: &str) -> Self {
        serde_json::from_str(text).unwrap_or_default()
    }

    /// The ports as which a waypoint sees a detour.
    pub fn views(&self) -> impl Iterator<Item = &CheckedPort> {
        self.ports.iter().chain(&self.tokens_of)
    }

    /// These checks of a waypoint, for an endpoint in another cluster. `store` is the waypoint's.
    #[must_use]
    pub fn for_other_cluster(&self, store: &Store) -> Self {
        let digest = |checked: &CheckedPort| {
            let key = checked.service.as_ref()?;
            let name = &store.service(&key.namespace, &key.hostname)?.name;
            let key = format!("{}/{}{name}", key.namespace, proto::GUARD_PREFIX);
            store.policy(&key)?.guard.as_ref()?.digest
        };
        Self {
            remote_guards: Some(self.ports.iter().filter_map(digest).collect()),
            ..self.clone()
        }
    }

    fn has_version_of(&self, guard: &Guard) -> bool {
        let remote = self.remote_guards.as_ref();
        remote.is_none_or(|all| guard.digest.is_some_and(|own| all.contains(&own)))
    }

    fn has_service(&self, guard: &Guard) -> bool {
        let mut ports = self.ports.iter();
        guard.service.is_some() && ports.any(|port| port.service == guard.service)
    }

    fn has_applied(&self, guarded: &GuardedPort<'_>) -> bool {
        let guard = guarded.guard;
        // Without a policy of its own, a Service has the same ones as all others of its waypoint.
        let has_same_policies = guard.service.is_some()
            && !guard.has_own_policy
            && !self.waypoint.is_empty()
            && guard.waypoint == self.waypoint
            && self.ports.iter().any(|port| port.port == guarded.port);
        has_same_policies || self.has_service(guard)
    }

    /// Whether a detour for these makes all checks of `other`.
    pub fn includes(&self, other: &Self) -> bool {
        other.ports.iter().all(|port| self.ports.contains(port))
            && other
                .selecting
                .iter()
                .all(|key| self.selecting.contains(key))
            && self.needs_allow_rule == other.needs_allow_rule
    }
}

/// A guard of one port.
#[derive(Debug, Clone, Copy)]
pub struct GuardedPort<'s> {
    pub key: &'s Arc<str>,
    pub guard: &'s Guard,
    /// The port that its policies see: the Service's, or else the workload's.
    pub port: u16,
}

impl GuardedPort<'_> {
    /// Whether both are Services with only the policies of one waypoint, and have the same port.
    pub fn is_like(&self, other: &Self) -> bool {
        let is_plain = |guard: &Guard| guard.service.is_some() && !guard.has_own_policy;
        is_plain(self.guard)
            && is_plain(other.guard)
            && self.guard.waypoint == other.guard.waypoint
            && self.port == other.port
    }
}

/// What `waypoint` must report of the caller of a call that it has checked, and sends to a workload's port.
pub fn caller_need(
    store: &Store,
    workload: &Workload,
    port: u16,
    waypoint: &SpiffeId,
    checks: &Checks,
) -> CallerNeed {
    if unchecked(store, workload, port, Some(checks)).is_empty() {
        store.caller_need(workload, waypoint)
    } else {
        CallerNeed::Address
    }
}

/// The guards of a workload's TCP port that have yet to allow a call. `checks` are those of the waypoint that sends it.
pub fn unchecked<'s>(
    store: &'s Store,
    workload: &'s Workload,
    port: u16,
    checks: Option<&Checks>,
) -> Vec<GuardedPort<'s>> {
    let mut unchecked = Vec::new();
    if checks.is_some_and(|checks| checks.is_return) {
        return unchecked;
    }

    let mut is_judged = false;
    let mut in_other_version = Vec::new();
    for (key, guard) in store.guards(workload) {
        let is_local = checks.is_some_and(|checks| checks.remote_guards.is_none());
        if is_judged && is_local && guard.service.is_some() {
            continue;
        }
        let of_service = guard.service.as_ref();
        let of_service =
            of_service.and_then(|name| workload.ports_for(&name.namespace, &name.hostname));
        let service_ports = of_service.into_iter().flat_map(Ports::iter);
        let service_ports =
            service_ports.filter_map(|(own, target)| (target == port).then_some(own));
        for port in service_ports.chain(guard.service.is_none().then_some(port)) {
            let guarded = GuardedPort { key, guard, port };
            match checks.filter(|checks| checks.has_applied(&guarded)) {
                Some(checks) if checks.has_version_of(guard) => is_judged |= guard.has_own_policy,
                Some(_) if guard.has_own_policy => {
                    is_judged = true;
                    in_other_version.push(guarded);
                }
                _ => unchecked.push(guarded),
            }
        }
    }

    if is_judged {
        unchecked.retain(|guarded| guarded.guard.service.is_none());
    }
    unchecked.extend(in_other_version);
    unchecked
}
