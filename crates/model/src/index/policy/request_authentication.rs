// SPDX-License-Identifier: Apache-2.0
//! RequestAuthentications and their JWKS: the JWT rules of a waypoint or service, and their conditions.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::UNIX_EPOCH;

use kinds::ProblemKind;
use kinds::{Kind, ObjectKey};
use prost::Message as _;
use proto::waypoint as wire;

use super::targets::{join_problems, policy_namespaces, resolve_targets};
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Links, Priority, ScopeIndex, SelectorIndex, Table, Work};
use crate::index::ingress::policies::{gateway_accepted, selects_only_gateways};
use crate::index::state::{Change, Component, State};
use crate::input::istio::authorization_policy::status::{unless_invalid, waypoint_accepted};
use crate::input::istio::request_authentication::{
    self, Authentication, FetchedJwks, JwksLocation, JwksSource, JwksSources, JwtRule,
};
use crate::input::istio::selector::WorkloadScope;
use crate::input::istio::target_refs::{TargetKey, valid_keys};
use crate::object::{Labels, NamespacedName, Problem};
use crate::status::{self, Verdict};

/// How many JWKS are fetched for one namespace. Each has at most 256 KiB.
const MAX_SOURCES_PER_NAMESPACE: usize = 128;

/// The RequestAuthentications and their JWKS.
#[derive(Debug, Default)]
pub(crate) struct RequestAuthentications {
    objects: Table<NamespacedName, Authentication>,
    pub(crate) gateway_scopes: ScopeIndex<NamespacedName>,
    /// Of those that require a token, by the name of their [`closing_policy`].
    closing_selectors: SelectorIndex,
    by_target: Links<TargetKey, NamespacedName>,
    /// The sources of a namespace that are over its limit.
    refused: Table<Arc<str>, BTreeSet<JwksSource>>,
    /// The JWKS that was last fetched from each location, with any timeout.
    jwks: Table<JwksLocation, FetchedJwks>,
    /// Why the last fetch from a source failed.
    failures: Table<JwksSource, String>,
}

impl RequestAuthentications {
    pub(crate) fn objects(&self) -> &Table<NamespacedName, Authentication> {
        &self.objects
    }

    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&Authentication> {
        self.objects.get(name)
    }

    pub(crate) fn targeting(
        &self,
        target: &TargetKey,
    ) -> impl Iterator<Item = &Authentication> + use<'_> {
        self.by_target.get(target).filter_map(|name| self.get(name))
    }

    pub(crate) fn fetched_jwks(&self) -> impl Iterator<Item = (&str, &JwksSource, &FetchedJwks)> {
        self.sources().filter_map(|(namespace, source)| {
            Some((&**namespace, source, self.jwks.get(&source.location)?))
        })
    }

    /// A rule with its fetched JWKS, or with the reason why it has none.
    fn with_jwks(&self, rule: &JwtRule) -> wire::TokenRule {
        let mut message = rule.message.clone();
        if let Some(source) = &rule.jwks_source {
            // Nothing refreshes the keys of a refused source, so no proxy may keep them.
            if self.is_refused(rule, source) {
                message.keys_source.clear();
            }
            match self.keys(rule, source) {
                Some(jwks) => {
                    message.keys.clone_from(&jwks.keys);
                    let read_at = jwks.read_at.duration_since(UNIX_EPOCH).unwrap_or_default();
                    message.keys_read_at = read_at.as_millis().try_into().unwrap_or(u64::MAX);
                }
                None => {
                    let failure = self.failure(rule, source);
                    message.no_keys =
                        failure.unwrap_or_else(|| format!("{source}: not fetched yet"));
                }
            }
        }
        message
    }

    /// The size of [`Self::with_jwks`], apart from a few bytes of framing.
    fn rule_bytes(&self, rule: &JwtRule) -> usize {
        let keys = rule
            .jwks_source
            .as_ref()
            .and_then(|source| self.keys(rule, source));
        match keys {
            Some(jwks) => rule.message.encoded_len() + jwks.keys.len(),
            None => self.with_jwks(rule).encoded_len(),
        }
    }

    fn is_refused(&self, rule: &JwtRule, source: &JwksSource) -> bool {
        let refused = self.refused.get(rule.namespace());
        refused.is_some_and(|refused| refused.contains(source))
    }

    fn keys(&self, rule: &JwtRule, source: &JwksSource) -> Option<&FetchedJwks> {
        self.jwks
            .get(&source.location)
            .filter(|_| !self.is_refused(rule, source))
    }

    /// Why a source is not fetched, or why its last fetch failed.
    fn failure(&self, rule: &JwtRule, source: &JwksSource) -> Option<String> {
        if self.is_refused(rule, source) {
            return Some(format!(
                "namespace {} has more than {MAX_SOURCES_PER_NAMESPACE} JWKS sources",
                rule.namespace()
            ));
        }
        self.failures.get(source).cloned()
    }

    /// The rules whose JWKS is refused or failed to be fetched.
    fn fetch_problems(&self, authentication: &Authentication) -> Vec<Problem> {
        let problem = |(index, rule): (usize, &JwtRule)| {
            let source = rule.jwks_source.as_ref()?;
            let failure = self.failure(rule, source)?;
            let effect = match self.keys(rule, source) {
                Some(_) => "the keys that were fetched last stay in use",
                None if self.is_refused(rule, source) => "tokens of this issuer are rejected",
                None => "a proxy that has none yet rejects tokens of this issuer",
            };
            Some(Problem::new(
                format!("spec.jwtRules[{index}].{}", source.location.field()),
                format!("the keys are not fetched: {failure}, so {effect}"),
            ))
        };
        let rules = authentication.rules.iter().enumerate();
        rules.filter_map(problem).collect()
    }

    /// A failure keeps the previous JWKS. The result of a fetch that no rule needs any more is dropped.
    pub(crate) fn set_jwks(
        &mut self,
        source: &JwksSource,
        jwks: Result<FetchedJwks, String>,
        work: &mut Work,
    ) {
        if !self.sources().any(|(_, used)| used == source) {
            return;
        }

        match jwks {
            Ok(jwks) => {
                self.jwks.set(&source.location, Some(jwks), work);
                self.failures.set(source, None, work);
            }
            Err(reason) => self.failures.set(source, Some(reason), work),
        }
    }

    pub(crate) fn adopt_jwks(
        &mut self,
        source: &JwksSource,
        jwks: Option<FetchedJwks>,
        work: &mut Work,
    ) {
        self.jwks.set(&source.location, jwks, work);
    }

    /// Returns the JWKS sources to fetch, and evicts the results of all others.
    pub(crate) fn retain_used_jwks(&mut self, work: &mut Work) -> JwksSources {
        let mut by_namespace = JwksSources::new();
        for (namespace, source) in self.sources() {
            let sources = by_namespace.entry(Arc::clone(namespace)).or_default();
            sources.insert(source.clone());
        }

        let used: BTreeSet<_> = by_namespace.values().flatten().collect();
        let unused = self.failures.keys().filter(|source| !used.contains(source));
        for source in unused.cloned().collect::<Vec<_>>() {
            self.failures.set(&source, None, work);
        }

        let used: BTreeSet<_> = used.iter().map(|source| &source.location).collect();
        let unused = self.jwks.keys().filter(|location| !used.contains(location));
        for location in unused.cloned().collect::<Vec<_>>() {
            self.jwks.set(&location, None, work);
        }
        by_namespace
    }

    /// Each use of a source that is within the limit, with its namespace.
    fn sources(&self) -> impl Iterator<Item = (&Arc<str>, &JwksSource)> {
        self.objects.iter().flat_map(move |(name, authentication)| {
            authentication.rules.iter().filter_map(move |rule| {
                let source = rule.jwks_source.as_ref()?;
                (!self.is_refused(rule, source)).then_some((&name.namespace, source))
            })
        })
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
        let scope = after.as_ref().and_then(|object| object.scope.as_ref());
        self.gateway_scopes.set(
            change.name,
            &change.name.namespace,
            scope.map(WorkloadScope::labels),
            change.work,
        );
        let closing = scope.filter(|_| after.as_ref().is_some_and(|object| object.requires_token));
        self.closing_selectors.set(
            &closing_name(change.name),
            closing.and_then(WorkloadScope::selector),
            change.work,
        );
        self.objects.set(change.name, after, change.work);
        change
            .work
            .ensure(AuthenticationStatus(change.name.clone()));
        change
            .work
            .ensure(RefusedSources(Arc::clone(&change.name.namespace)));
    }
}

fn closing_name(authentication: &NamespacedName) -> NamespacedName {
    let name = format!("{}{}", proto::REQUIRED_TOKEN_PREFIX, authentication.name);
    NamespacedName::new(Arc::clone(&authentication.namespace), name)
}

/// Denies all connections to workloads that require a token, which ztunnel cannot check. Gateways ignore it.
fn closing_policy(
    state: &State,
    authentication: &NamespacedName,
    scope: &WorkloadScope,
) -> Resource {
    let name = closing_name(authentication);
    Resource::denial(
        &name,
        scope.to_wire(&name.namespace, state.root_namespace()),
    )
}

/// The names of the [`closing_policy`]s whose selector matches a workload.
pub(super) fn closing_policies<'s>(
    state: &'s State,
    namespace: &'s str,
    labels: &'s Labels,
) -> impl Iterator<Item = &'s NamespacedName> {
    let selectors = &state.policy.authentications.closing_selectors;
    policy_namespaces(state, namespace).flat_map(|namespace| selectors.selecting(namespace, labels))
}

/// The JWKS sources of a namespace that are over its limit: the last ones, by the name of their object.
#[derive(Debug, PartialEq, Eq, Hash)]
struct RefusedSources(Arc<str>);

impl Derivation for RefusedSources {
    type Stored = BTreeSet<JwksSource>;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<Self::Stored>> {
        let objects = &state.policy.authentications.objects;
        let mut objects = objects.in_namespace(&self.0).peekable();
        objects.peek()?;

        let mut admitted = BTreeSet::new();
        let mut refused = BTreeSet::new();
        let rules = objects.flat_map(|(_, authentication)| &authentication.rules);
        for source in rules.filter_map(|rule| rule.jwks_source.as_ref()) {
            if admitted.len() < MAX_SOURCES_PER_NAMESPACE {
                admitted.insert(source);
            } else if !admitted.contains(source) {
                refused.insert(source.clone());
            }
        }
        Some(Derived::from_stored(refused))
    }

    fn store(&self, refused: Self::Stored, state: &mut State, work: &mut Work) {
        let refused = Some(refused).filter(|refused| !refused.is_empty());
        let authentications = &mut state.policy.authentications;
        authentications.refused.set(&self.0, refused, work);
    }
}

/// JWT rules that are not copied yet. Each copy has its own JWKS, so they are charged first.
#[derive(Default)]
pub(crate) struct JwtRules<'s>(Vec<&'s Authentication>);

impl<'s> JwtRules<'s> {
    /// Those that apply to any of these targets.
    pub(crate) fn of_targets(state: &'s State, targets: &[TargetKey]) -> Self {
        let mut applying = Vec::new();
        for target in targets {
            let member = state.remote.shared.member_target(target);
            for key in member.iter().chain([target]) {
                applying.extend(state.policy.authentications.targeting(key));
            }
        }
        Self(applying)
    }

    pub(crate) fn add(&mut self, authentication: &'s Authentication) {
        self.0.push(authentication);
    }

    /// Whether a request without a token is refused, also because a resource is invalid.
    pub(crate) fn require_token(&self) -> bool {
        let mut all = self.0.iter();
        all.any(|one| one.requires_token || one.deny_policy.is_some())
    }

    /// The size of [`Self::to_proto`].
    pub(crate) fn bytes(&self, state: &State) -> usize {
        let authentications = &state.policy.authentications;
        self.rules()
            .map(|rule| authentications.rule_bytes(rule))
            .sum()
    }

    /// The rules with their fetched JWKS.
    pub(crate) fn to_proto(&self, state: &State) -> Vec<wire::TokenRule> {
        let authentications = &state.policy.authentications;
        self.rules()
            .map(|rule| authentications.with_jwks(rule))
            .collect()
    }

    /// The rules without the keys that are fetched.
    pub(crate) fn as_written(&self) -> impl Iterator<Item = &wire::TokenRule> {
        self.rules().map(|rule| &rule.message)
    }

    fn rules(&self) -> impl Iterator<Item = &JwtRule> {
        self.0
            .iter()
            .flat_map(|authentication| &authentication.rules)
    }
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
        let mut problems = state.policy.authentications.fetch_problems(config);
        let warning = join_problems(problems.iter().chain(&config.problems));
        let at_gateways =
            gateway_accepted(state, &self.0, config.scope.as_ref(), warning.as_deref());

        let is_for_workloads =
            targets.is_empty() || matches!(config.scope, Some(WorkloadScope::Selected(_)));
        let closed = config.scope.as_ref().filter(|_| config.requires_token);
        if closed.is_some_and(|scope| !selects_only_gateways(state, &self.0.namespace, scope)) {
            problems.insert(0, Problem::new("spec", CLOSES_WORKLOADS));
        } else if is_for_workloads && at_gateways.is_none() {
            problems.insert(
                0,
                Problem::new("spec", NOT_ENFORCED).of_kind(ProblemKind::NoEffect),
            );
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
            resources: Vec::from_iter(closed.map(|scope| closing_policy(state, &self.0, scope))),
            ..Derived::from_conditions(conditions)
        })
    }
}

const NOT_ENFORCED: &str = "applies to workloads, but ztunnel cannot see JWTs, so it is not enforced; \
                            use targetRefs to attach it to a waypoint";

const CLOSES_WORKLOADS: &str = "requires a token of workloads, but ztunnel cannot see JWTs, so it denies all connections to them; \
                                use targetRefs to attach it to a waypoint or gateway";

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use kinds::{Event, Resource as _};
    use serde_json::json;

    use super::*;
    use crate::index::Index;
    use crate::mesh::Mesh;

    fn index() -> Index {
        Index::new(Mesh {
            cluster_id: "one".to_owned(),
            cluster_domain: "cluster.local".to_owned(),
            trust_domain: spiffe::TrustDomain::default(),
            root_namespace: "istio-system".to_owned(),
            auto_allocate: None,
            dry_run_at_ztunnels: true,
        })
    }

    fn uri(number: usize) -> String {
        format!("https://issuer.invalid/{number}")
    }

    fn applied(namespace: &str, sources: usize) -> Event {
        let rule = |number| json!({"issuer": "i", "jwksUri": uri(number)});
        let object = json!({
            "metadata": {"namespace": namespace, "name": "app"},
            "spec": {
                "targetRefs": [{"group": "", "kind": "Service", "name": "app"}],
                "jwtRules": (0..sources).map(rule).collect::<Vec<_>>(),
            },
        });
        let object: kinds::RequestAuthentication = serde_json::from_value(object).unwrap();
        Event::Applied(object.into_object())
    }

    fn problems(index: &Index) -> Vec<String> {
        let problems = index.problems();
        problems.map(|(_, problem)| problem.to_string()).collect()
    }

    #[test]
    fn sources_over_the_limit_are_refused_in_their_own_namespace() {
        let mut index = index();
        index.apply([
            applied("many", MAX_SOURCES_PER_NAMESPACE + 1),
            applied("shop", 1),
        ]);
        let sources = index.jwks_sources();
        assert_eq!(sources["many"].len(), MAX_SOURCES_PER_NAMESPACE);
        assert_eq!(sources["shop"].len(), 1);
        assert_eq!(
            problems(&index),
            [
                "spec.jwtRules[128].jwksUri: the keys are not fetched: namespace many has more than 128 JWKS sources, \
              so tokens of this issuer are rejected"
            ]
        );

        index.apply([applied("many", 1)]);
        assert!(problems(&index).is_empty());
    }

    #[test]
    fn a_failed_fetch_is_reported_until_one_succeeds() {
        let mut index = index();
        index.apply([applied("shop", 1)]);
        let mut fetch = |result: Result<&str, &str>| {
            let source = JwksSource::uri(uri(0), Duration::from_secs(5));
            let result = result.map(|keys| FetchedJwks::new(keys.to_owned()));
            index.set_jwks(source, result.map_err(Into::into));
            problems(&index).concat()
        };
        assert!(
            fetch(Err("silent"))
                .ends_with("silent, so a proxy that has none yet rejects tokens of this issuer")
        );
        assert_eq!(fetch(Ok("keys")), "");
        assert!(
            fetch(Err("gone")).ends_with("gone, so the keys that were fetched last stay in use")
        );
    }
}
