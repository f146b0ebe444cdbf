// SPDX-License-Identifier: Apache-2.0
//! AuthorizationPolicies and the CiliumCIDRGroups that they refer to: the policies of a workload or waypoint, and their
//! conditions.

use std::collections::BTreeMap;
use std::sync::Arc;

use kinds::{Kind, ObjectKey};
use proto::security::Authorization;
use proto::waypoint as wire;

use super::budget::{admit_groups, admit_rules};
use super::callers::is_peer_only;
use super::guards::whole_policy;
use super::peer_authentication::mtls_policy_name;
use super::proxy_settings::trust_domains;
use super::request_authentication::closing_policies;
use super::targets::{gateways_of_target, policy_namespaces, resolve_targets};
use crate::index::budget::Charges;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{
    Derivation, Links, Priority, ScopeIndex, SelectorIndex, Table, Value, Work,
};
use crate::index::ingress::gateway::is_ingress;
use crate::index::ingress::policies::{gateway_accepted, selects_only_gateways};
use crate::index::routes::clusters::unreachable_authorizer;
use crate::index::state::{Change, Component, Settings, State};
use crate::index::statuses::Origin;
use crate::input::istio::authorization_policy::cidr_groups::{CidrGroups, UsableGroups};
use crate::input::istio::authorization_policy::status::{
    unless_invalid, waypoint_accepted, ztunnel_accepted, ztunnels_differ,
};
use crate::input::istio::authorization_policy::{Policy, cidr_groups, translate_with_groups};
use crate::input::istio::mesh_config::HttpOnlyDeny;
use crate::input::istio::target_refs::{TargetKey, valid_keys};
use crate::object::{Labels, NamespacedName, Parsed, Problem};
use crate::wellknown;

const TOKEN_NOT_REQUIRED: &str = "with httpOnlyDeny: IGNORE, as in Istio, waypoints do not enforce its rules that require a token; \
                                  attach the policy and its RequestAuthentication to the waypoint with targetRefs";

/// The translated policies, by what they apply to.
#[derive(Debug, Default)]
pub(crate) struct AuthorizationPolicies {
    objects: Table<NamespacedName, Policy>,
    /// Of the policies that are sent to ztunnels. Workloads refer to those by name, so no other field affects them.
    selectors: SelectorIndex,
    pub(crate) gateway_scopes: ScopeIndex<NamespacedName>,
    pub(crate) by_target: Links<TargetKey, NamespacedName>,
    cidr_groups: Value<CidrGroups>,
    /// The original objects of the policies that refer to CIDR groups.
    with_groups: Table<NamespacedName, Arc<kinds::AuthorizationPolicy>>,
    /// The policies that the connected ztunnels evaluate differently, each with an explanation.
    caller_dependent: Table<NamespacedName, String>,
}

impl AuthorizationPolicies {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&Policy> {
        self.objects.get(name)
    }

    pub(crate) fn objects(&self) -> &Table<NamespacedName, Policy> {
        &self.objects
    }

    /// Translates a policy with the current CIDR groups.
    pub(crate) fn translate(
        &self,
        policy: &kinds::AuthorizationPolicy,
        settings: &Settings,
    ) -> Parsed<Policy> {
        translate_with_groups(policy, &settings.mesh.root_namespace, self.groups(settings))
    }

    fn groups(&self, settings: &Settings) -> UsableGroups<'_> {
        let is_enabled = settings.startup.installation.cidr_groups;
        is_enabled
            .then(|| self.cidr_groups.get())
            .ok_or(cidr_groups::DISABLED)
    }

    pub(crate) fn set_caller_dependent(
        &mut self,
        policies: BTreeMap<NamespacedName, String>,
        work: &mut Work,
    ) {
        self.caller_dependent.set_all(policies, work);
    }

    fn set(
        &mut self,
        name: &NamespacedName,
        mut after: Option<Policy>,
        settings: &Settings,
        work: &mut Work,
    ) {
        if let Some(policy) = &mut after
            && !settings.mesh.dry_run_at_ztunnels
        {
            policy.reject_dry_run();
        }

        let for_ztunnels = after
            .as_ref()
            .filter(|policy| policy.authorization.is_some());
        self.selectors.set(
            name,
            for_ztunnels.and_then(|policy| policy.scope.selector()),
            work,
        );
        let for_gateways = after
            .as_ref()
            .filter(|policy| policy.for_gateways.is_some());
        self.gateway_scopes.set(
            name,
            &name.namespace,
            for_gateways.map(|policy| policy.scope.labels()),
            work,
        );
        let targets = after.iter().flat_map(|policy| valid_keys(&policy.targets));
        self.by_target.set(name, targets.cloned(), work);
        self.objects.set(name, after, work);
        work.ensure(PolicyResource(name.clone()));
    }

    fn apply_group(&mut self, change: &mut Change<'_>) {
        if !change.settings.startup.installation.cidr_groups {
            return change.problems.extend(
                change
                    .object
                    .map(|_| Problem::new("kind", cidr_groups::DISABLED)),
            );
        }

        let name = &*change.name.name;
        let after = change.parse(cidr_groups::parse);
        if self.cidr_groups.get().get(name) != after.as_ref() {
            let groups = self.cidr_groups.get_mut(change.work);
            match after {
                Some(group) => groups.insert(name.to_owned(), group),
                None => groups.remove(name),
            };
        }
    }
}

impl Component for AuthorizationPolicies {
    const KINDS: &[Kind] = &[Kind::AuthorizationPolicy, Kind::CiliumCIDRGroup];

    fn apply(&mut self, change: &mut Change<'_>) {
        if change.kind == Kind::CiliumCIDRGroup {
            return self.apply_group(change);
        }
        let name = change.name;
        let settings = change.settings;

        // Only a policy that refers to groups keeps its original object, to be translated whenever a group changes.
        let object = change.object::<kinds::AuthorizationPolicy>();
        let with_groups =
            object.filter(|policy| cidr_groups::references(&policy.metadata).next().is_some());
        self.with_groups
            .set(name, with_groups.cloned(), change.work);
        if with_groups.is_some() {
            change.work.ensure(TranslationWithGroups(name.clone()));
        } else {
            let after = change.parse(|policy| self.translate(policy, settings));
            self.set(name, after, settings, change.work);
        }
    }
}

/// The translation of a policy that refers to CIDR groups.
#[derive(Debug, PartialEq, Eq, Hash)]
struct TranslationWithGroups(NamespacedName);

impl Derivation for TranslationWithGroups {
    type Stored = Option<Policy>;

    const PRIORITY: Priority = Priority::Early;
    const ORIGIN: Origin = Origin::Translation;

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::AuthorizationPolicy))
    }

    fn derive(&self, state: &State) -> Option<Derived<Option<Policy>>> {
        let policies = &state.policy.authorizations;
        let policy = policies.with_groups.get(&self.0)?;

        let mut charges = Charges::default();
        let groups = policies.groups(&state.settings);
        let groups =
            groups.and_then(|groups| admit_groups(state, &self.0, policy, groups, &mut charges));
        let Parsed { value, problems } =
            translate_with_groups(policy, state.root_namespace(), groups);
        Some(Derived {
            charges,
            problems,
            ..Derived::from_stored(Some(value))
        })
    }

    fn store(&self, policy: Option<Policy>, state: &mut State, work: &mut Work) {
        // Otherwise the policy is deleted or has no groups any more, and is already replaced.
        if policy.is_some() {
            state
                .policy
                .authorizations
                .set(&self.0, policy, &state.settings, work);
        }
    }
}

/// A policy's resource for ztunnels, and its conditions.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PolicyResource(NamespacedName);

impl Derivation for PolicyResource {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::AuthorizationPolicy))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let name = &self.0;
        let policy = state.policy.authorizations.get(name)?;
        let provider_error = provider_error(state, policy);

        let at_ztunnels = ztunnel_accepted(&policy.acceptance)
            .filter(|_| !selects_only_gateways(state, &name.namespace, &policy.scope));

        let notes = policy
            .stricter
            .iter()
            .cloned()
            .chain(remote_ip_note(state, policy));
        let notes = notes.reduce(|first, second| format!("{first}; {second}"));
        let targets = resolve_targets(state, &policy.targets);
        let at_waypoints = waypoint_accepted(&targets, notes.as_deref(), provider_error.as_deref());

        let scope = policy.for_gateways.as_ref().map(|_| &policy.scope);
        let at_gateways = gateway_accepted(state, name, scope, policy.stricter.as_deref());
        let at_gateways =
            at_gateways.map(|condition| unless_invalid(condition, provider_error.as_deref()));

        let conditions = [at_ztunnels, at_waypoints, at_gateways]
            .into_iter()
            .flatten();
        let mut derived = Derived::from_conditions(
            conditions.map(|condition| unless_invalid(condition, policy.invalid.as_deref())),
        );
        if let Some(message) = state.policy.authorizations.caller_dependent.get(name) {
            derived.conditions.push(ztunnels_differ(message.clone()));
            derived.problems.push(Problem::new("spec.rules", message));
        }
        if let Some(mut authorization) = for_ztunnels(state, policy) {
            let written = policy.authorization.as_ref();
            if written.is_some_and(|written| written.request_rules != authorization.request_rules)
                && !selects_only_gateways(state, &name.namespace, &policy.scope)
            {
                derived
                    .problems
                    .push(Problem::new("spec.rules", TOKEN_NOT_REQUIRED));
            }
            admit_rules(
                state,
                name,
                policy,
                &mut authorization,
                &mut derived.charges,
            );
            derived
                .resources
                .push(Resource::authorization(name, &authorization));
        }
        derived
            .resources
            .extend(whole_policy(state, name, policy, &mut derived.charges));
        Some(derived)
    }
}

pub(crate) fn ignores_http_only_deny(state: &State) -> bool {
    state.mesh_config().settings.http_only_deny == HttpOnlyDeny::Ignore
}

/// A policy as sent to ztunnels, with the mesh's `sourceBehindWaypoint` and `httpOnlyDeny` applied.
pub(crate) fn for_ztunnels(state: &State, policy: &Policy) -> Option<Authorization> {
    let mut message = policy.authorization.clone()?;
    message.peer_only = is_peer_only(state);
    if let Some(guard) = &mut message.guard {
        guard.trust_domains = trust_domains(state);
    }
    if let Some(istio) = &policy.istio_rules
        && ignores_http_only_deny(state)
    {
        message.rules.clone_from(&istio.rules);
        message.request_rules.clone_from(&istio.request_rules);
    }
    Some(message)
}

/// The policy names for a workload: the AuthorizationPolicies that select it, then the one that enforces its mTLS mode.
/// Workloads do not list namespace-wide or mesh-wide policies.
pub(crate) fn policy_names(state: &State, namespace: &str, labels: &Labels) -> Vec<String> {
    let selecting = selecting_policies(state, namespace, labels);
    let mut names: Vec<_> = selecting.map(ToString::to_string).collect();
    names.sort_unstable();

    names.extend(mtls_policy_name(state, namespace, labels));
    names
}

/// The policies for ztunnels whose selector matches a workload.
pub(crate) fn selecting_policies<'s>(
    state: &'s State,
    namespace: &'s str,
    labels: &'s Labels,
) -> impl Iterator<Item = &'s NamespacedName> {
    let selectors = &state.policy.authorizations.selectors;
    let closed = &state.plugins.objects.closed_pods.selectors;
    policy_namespaces(state, namespace)
        .flat_map(move |namespace| {
            let selecting = selectors.selecting(namespace, labels);
            selecting
                .into_iter()
                .chain(closed.selecting(namespace, labels))
        })
        .chain(closing_policies(state, namespace, labels))
}

/// The authorization policies that apply to a target.
pub(crate) fn policies_for<'s>(state: &'s State, target: &TargetKey) -> Vec<&'s wire::Policy> {
    let namespace = TargetKey::Namespace(match target {
        TargetKey::Gateway(name) | TargetKey::Service(name) | TargetKey::ServiceEntry(name) => {
            name.namespace.to_string()
        }
        TargetKey::GatewayClass(_) => state.root_namespace().to_owned(),
        TargetKey::Namespace(namespace) => namespace.clone(),
    });
    let member = state.remote.shared.member_target(target);
    let keys = member.iter().chain([target, &namespace]);

    let policies = &state.policy.authorizations;
    let names = keys.clone().flat_map(|key| policies.by_target.get(key));
    let own = names.filter_map(|name| policies.get(name)?.for_waypoints.as_ref());

    // An invalid RequestAuthentication fails closed, as a DENY policy.
    let authentications = keys.flat_map(|key| state.policy.authentications.targeting(key));
    let denials = authentications.filter_map(|authentication| authentication.deny_policy.as_ref());
    own.chain(denials).collect()
}

/// Why the ext_authz provider of a CUSTOM policy is unusable, if it is.
fn provider_error(state: &State, policy: &Policy) -> Option<String> {
    let message = policy
        .for_waypoints
        .as_ref()
        .or(policy.for_gateways.as_ref())?;
    if message.action() != wire::PolicyAction::Custom {
        return None;
    }
    let name = &message.authorizer;
    if let Some(reason) = state.mesh_config().authorizer_error(name) {
        return Some(format!(
            "provider {name:?} {reason}; requests that match the rules are denied"
        ));
    }
    let reason = unreachable_authorizer(state, name, &message.namespace)?;
    Some(format!(
        "provider {name:?} cannot be called, so each check fails: {reason}"
    ))
}

/// A note on how a policy that matches the remote IP differs from Istio, unless all its waypoints name trusted gateways.
fn remote_ip_note(state: &State, policy: &Policy) -> Option<String> {
    let rules = policy.for_waypoints.iter().flat_map(|policy| &policy.rules);
    let matches = rules
        .flat_map(|rule| &rule.clauses)
        .flat_map(|clause| &clause.matches);
    let mut conditions = matches.flat_map(|matcher| &matcher.conditions);
    if !conditions.any(|condition| condition.attribute() == wire::Attribute::RemoteIp) {
        return None;
    }

    let gateways: Vec<_> = valid_keys(&policy.targets)
        .flat_map(|target| gateways_of_target(state, target))
        .collect();
    let is_configured = |name| {
        let gateway = state.workloads.gateways.get(name);
        is_ingress(state, name)
            || gateway.is_some_and(|gateway| !gateway.trusted_gateways.is_empty())
    };
    (gateways.is_empty() || !gateways.iter().all(is_configured)).then(|| {
        format!(
            "unlike in Istio, remoteIpBlocks and remote.ip use X-Forwarded-For only if the waypoint's {} \
             annotation names the client, or the mesh sets numTrustedProxies",
            wellknown::TRUSTED_GATEWAYS
        )
    })
}
