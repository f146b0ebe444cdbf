// SPDX-License-Identifier: Apache-2.0
//! The status and findings of HTTPLocalRateLimitPolicies. The limits themselves are part of a Server's inbound policy.

use kinds::{Kind, ObjectKey};
use linkerd_policy::Resource;

use super::policy::policy_resources;
use super::policy::report::lacks_waypoint;
use crate::finding::Code;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Table};
use crate::index::findings::{Findings, add_finding};
use crate::index::state::{Change, Component, State};
use crate::input::linkerd::rate_limit;
use crate::input::route::status;
use crate::object::{NamespacedName, Problem};
use crate::status::Verdict;

const KIND: Kind = Kind::HTTPLocalRateLimitPolicy;

/// The names of all HTTPLocalRateLimitPolicies. An invalid one is in no inbound policy, but has a status.
#[derive(Debug, Default)]
pub(crate) struct RateLimits {
    names: Table<NamespacedName, ()>,
}

impl Component for RateLimits {
    const KINDS: &[Kind] = &[KIND];

    fn apply(&mut self, change: &mut Change<'_>) {
        self.names
            .set(change.name, change.object.map(drop), change.work);
        change.work.ensure(RateLimitStatus(change.name.clone()));
    }

    /// Reports the accepted policies that do not limit all requests to their Server.
    fn check(&self, state: &State, findings: &mut Findings) {
        for name in self.names.keys() {
            let Ok(server) = rate_limited_server(state, name) else {
                continue;
            };

            let protocol = policy_resources(state, &name.namespace)
                .and_then(|policies| policies.protocol(server));
            let reason = if !protocol.is_some_and(rate_limit::applies) {
                format!("has no effect under the proxyProtocol of Server {server}, as in Linkerd")
            } else if lacks_waypoint(state, &name.namespace, server) {
                format!("Server {server} needs a waypoint to limit the requests to ambient pods")
            } else {
                continue;
            };
            add_finding(
                findings,
                Code::NoEffect,
                name.key(KIND),
                Problem::new("spec.targetRef", reason),
            );
        }
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct RateLimitStatus(NamespacedName);

impl Derivation for RateLimitStatus {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(KIND))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        state.linkerd.rate_limits.names.get(&self.0)?;
        let condition = match rate_limited_server(state, &self.0) {
            Ok(_) => status::accepted(Verdict::True, "Accepted", String::new()),
            Err((reason, message)) => status::accepted(Verdict::False, reason, message),
        };
        Some(Derived::from_conditions([condition]))
    }
}

/// The Server that a policy applies to, or else the condition reason and message.
fn rate_limited_server<'s>(
    state: &'s State,
    name: &'s NamespacedName,
) -> Result<&'s str, (&'static str, String)> {
    let policies = policy_resources(state, &name.namespace);
    let resource = policies.and_then(|policies| Some((policies, policies.get(KIND, &name.name)?)));
    let Some((policies, Resource::RateLimit(own))) = resource else {
        let message = "has an invalid or unknown field: the object is ignored";
        return Err(("UnsupportedValue", message.to_owned()));
    };

    let server = own.server.as_str();
    let oldest = policies.rate_limit(server).map_or("", |limit| &limit.name);
    match policies.protocol(server) {
        None => Err((
            "NoMatchingTarget",
            format!("spec.targetRef: there is no Server {server}"),
        )),
        Some(_) if *oldest != *name.name => Err((
            "RateLimitReasonAlreadyExists",
            format!("spec.targetRef: the older policy {oldest} applies to Server {server}"),
        )),
        Some(_) => Ok(server),
    }
}
