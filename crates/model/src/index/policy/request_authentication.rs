// SPDX-License-Identifier: Apache-2.0
//! RequestAuthentications and their JWKS: the JWT rules of a waypoint or service, and their conditions.

use std::collections::BTreeSet;

use kinds::{Kind, ObjectKey};
use proto::waypoint as wire;

use super::targets::{join_problems, resolve_targets};
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Links, Table, Work};
use crate::index::ingress::policies::gateway_accepted;
use crate::index::state::{Change, Component, State};
use crate::input::istio::authorization_policy::status::{unless_invalid, waypoint_accepted};
use crate::input::istio::request_authentication::{self, Authentication, JwksSource, JwtRule};
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::{TargetKey, valid_keys};
use crate::object::{NamespacedName, Problem};
use crate::status::{self, Verdict};

/// The RequestAuthentications and their JWKS.
#[derive(Debug, Default)]
pub(crate) struct RequestAuthentications {
    objects: Table<NamespacedName, Authentication>,
    by_target: Links<TargetKey, NamespacedName>,
    /// The fetched JWKS of each source, or the fetch error.
    jwks: Table<JwksSource, Result<String, String>>,
}

impl RequestAuthentications {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&Authentication> {
        self.objects.get(name)
    }

    pub(crate) fn objects(&self) -> &Table<NamespacedName, Authentication> {
        &self.objects
    }

    pub(crate) fn targeting(&self, target: &TargetKey) -> impl Iterator<Item = &Authentication> {
        self.by_target.get(target).filter_map(|name| self.get(name))
    }

    /// A rule with its fetched JWKS, or with the reason why it has none.
    pub(crate) fn with_jwks(&self, rule: &JwtRule) -> wire::TokenRule {
        let mut message = rule.message.clone();
        if let Some(source) = &rule.jwks_source
            && message.no_keys.is_empty()
        {
            match self.jwks.get(source) {
                Some(Ok(jwks)) => message.keys.clone_from(jwks),
                Some(Err(reason)) => message.no_keys.clone_from(reason),
                None => message.no_keys = format!("{source}: not fetched yet"),
            }
        }
        message
    }

    /// The result of a fetch that no rule needs any more is dropped.
    pub(crate) fn set_jwks(
        &mut self,
        source: &JwksSource,
        jwks: Result<String, String>,
        work: &mut Work,
    ) {
        if self.sources().any(|used| used == source) {
            self.jwks.set(source, Some(jwks), work);
        }
    }

    /// Returns the JWKS sources in use, and evicts the JWKS of all others.
    pub(crate) fn retain_used_jwks(&mut self, work: &mut Work) -> BTreeSet<JwksSource> {
        let used: BTreeSet<_> = self.sources().cloned().collect();
        let unused: Vec<_> = self
            .jwks
            .keys()
            .filter(|source| !used.contains(source))
            .cloned()
            .collect();
        for source in unused {
            self.jwks.set(&source, None, work);
        }
        used
    }

    fn sources(&self) -> impl Iterator<Item = &JwksSource> {
        let rules = self
            .objects
            .values()
            .flat_map(|authentication| &authentication.rules);
        rules.filter_map(|rule| rule.jwks_source.as_ref())
    }
}

impl Component for RequestAuthentications {
    const KINDS: &[Kind] = &[Kind::RequestAuthentication];

    fn apply(&mut self, change: &mut Change<'_>) {
        let root = &change.settings.mesh.root_namespace;
        let after = change.parse(|object| request_authentication::translate(object, root));

        let targets = after
            .iter()
            .flat_map(|authentication| valid_keys(&authentication.targets));
        self.by_target
            .set(change.name, targets.cloned(), change.work);
        self.objects.set(change.name, after, change.work);
        change
            .work
            .ensure(AuthenticationStatus(change.name.clone()));
    }
}

/// The JWT rules that apply to a target, with their fetched JWKS.
pub(crate) fn jwt_rules_for(state: &State, target: &TargetKey) -> Vec<wire::TokenRule> {
    let authentications = &state.policy.authentications;
    let member = state.remote.shared.member_target(target);
    let applying = member
        .iter()
        .chain([target])
        .flat_map(|key| authentications.targeting(key));
    let rules = applying.flat_map(|authentication| &authentication.rules);
    rules.map(|rule| authentications.with_jwks(rule)).collect()
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct AuthenticationStatus(NamespacedName);

impl Derivation for AuthenticationStatus {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::RequestAuthentication))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let config = state.policy.authentications.get(&self.0)?;
        let targets = resolve_targets(state, &config.targets);
        let warning = join_problems(&config.problems);
        let at_gateways =
            gateway_accepted(state, &self.0, config.scope.as_ref(), warning.as_deref());

        let is_for_workloads =
            targets.is_empty() || matches!(config.scope, Some(WorkloadScope::Selected(_)));
        let mut problems = Vec::new();
        if is_for_workloads && at_gateways.is_none() {
            problems.push(Problem::new("spec", NOT_ENFORCED));
        }

        let message = join_problems(problems.iter().chain(&config.problems));
        let at_waypoints = match targets.as_slice() {
            [] if at_gateways.is_some() => None,
            [] => Some(status::waypoint_accepted(
                Verdict::False,
                "UnsupportedValue",
                message.unwrap_or_default(),
            )),
            targets => waypoint_accepted(targets, message.as_deref(), None),
        };
        let conditions = at_waypoints.into_iter().chain(at_gateways);
        let conditions =
            conditions.map(|condition| unless_invalid(condition, config.invalid.as_deref()));
        Some(Derived {
            problems,
            ..Derived::from_conditions(conditions)
        })
    }
}

const NOT_ENFORCED: &str = "applies to workloads, but ztunnel cannot see JWTs, so it is not enforced; \
                            use targetRefs to attach it to a waypoint";
