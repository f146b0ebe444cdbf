// SPDX-License-Identifier: Apache-2.0
//! PeerAuthentications: the mTLS mode that a workload inherits, and the policies that enforce it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use kinds::{Kind, ObjectKey};
use proto::STATIC_STRICT;

use super::targets::unmatched_scope;
use crate::finding::Code;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Links, SelectorIndex, Table, Work};
use crate::index::findings::{Findings, add_finding};
use crate::index::state::{Change, Component, State};
use crate::index::workloads::service_entry::ByAge;
use crate::input::istio::peer_authentication::mtls::{
    InheritedMode, MtlsRequirement, peer_accepted,
};
use crate::input::istio::peer_authentication::{self, Mode, PeerAuthentication, mtls};
use crate::input::istio::selector::WorkloadScope;
use crate::object::{Labels, NamespacedName, Problem};

/// The PeerAuthentications, by what they apply to.
#[derive(Debug, Default)]
pub(crate) struct PeerAuthentications {
    objects: Table<NamespacedName, PeerAuthentication>,
    /// The policies that have the same selector in a namespace. The oldest comes first.
    by_selector: BTreeMap<(Arc<str>, Labels), BTreeSet<ByAge>>,
    /// Only the oldest policy with each selector, because no other can apply.
    selectors: SelectorIndex,
    /// The policies without a selector, by namespace. The oldest comes first.
    namespace_wide: Links<Arc<str>, ByAge>,
}

impl PeerAuthentications {
    pub(crate) fn objects(&self) -> &Table<NamespacedName, PeerAuthentication> {
        &self.objects
    }

    fn oldest<'p>(
        &'p self,
        names: impl IntoIterator<Item = &'p NamespacedName>,
    ) -> Option<(&'p NamespacedName, &'p PeerAuthentication)> {
        let policies = names
            .into_iter()
            .filter_map(|name| self.objects.get_key_value(name));
        policies.min_by_key(|(name, policy)| (policy.created, *name))
    }

    /// Must be called while `objects` still holds the policy's previous version.
    fn set_selector(
        &mut self,
        name: &NamespacedName,
        after: Option<&PeerAuthentication>,
        work: &mut Work,
    ) {
        let place = |policy: &PeerAuthentication| {
            let selector = (name.namespace.clone(), policy.scope.selector()?.clone());
            Some((selector, (policy.created, name.clone())))
        };
        let before = self.objects.get(name).and_then(place);
        let after = after.and_then(place);
        if before == after {
            return;
        }

        if let Some((selector, age)) = before
            && let Some(policies) = self.by_selector.get_mut(&selector)
        {
            policies.remove(&age);
            self.selectors.set(name, None, work);
            match policies.first() {
                Some((_, oldest)) => self.selectors.set(oldest, Some(&selector.1), work),
                None => drop(self.by_selector.remove(&selector)),
            }
        }

        if let Some((selector, age)) = after {
            let policies = self.by_selector.entry(selector.clone()).or_default();
            if policies.first().is_none_or(|oldest| age < *oldest) {
                if let Some((_, newer)) = policies.first() {
                    self.selectors.set(newer, None, work);
                }
                self.selectors.set(name, Some(&selector.1), work);
            }
            policies.insert(age);
        }
    }
}

impl Component for PeerAuthentications {
    const KINDS: &[Kind] = &[Kind::PeerAuthentication];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        let after = change.parse(peer_authentication::parse);
        let selector = after.as_ref().and_then(|policy| policy.scope.selector());
        if selector.is_some() && *name.namespace == *change.settings.mesh.root_namespace {
            change.problems.push(Problem::new(
                "spec.selector",
                "has no effect in the root namespace: the policy is ignored",
            ));
        }
        let work = &mut *change.work;

        let is_namespace_wide = after.is_some() && selector.is_none();
        let created = after.as_ref().map(|policy| policy.created);
        if let Some(before) = self
            .objects
            .get(name)
            .filter(|before| Some(before.created) != created)
        {
            self.namespace_wide
                .set(&(before.created, name.clone()), [], work);
        }
        if let Some(created) = created {
            let namespace = is_namespace_wide.then(|| name.namespace.clone());
            self.namespace_wide
                .set(&(created, name.clone()), namespace, work);
        }
        self.set_selector(name, after.as_ref(), work);
        self.objects.set(name, after, work);
        work.ensure(PeerAuthenticationResource(name.clone()));
        work.ensure(StaticStrict);
    }

    fn check(&self, state: &State, findings: &mut Findings) {
        for (name, policy) in self.objects.iter() {
            if let Some(problem) = unmatched_scope(state, name, &policy.scope) {
                add_finding(
                    findings,
                    Code::NoMatchingWorkload,
                    name.key(Kind::PeerAuthentication),
                    problem,
                );
            }

            let oldest = match policy.scope.selector() {
                Some(labels) => self
                    .by_selector
                    .get(&(name.namespace.clone(), labels.clone()))
                    .and_then(BTreeSet::first),
                None => self.namespace_wide.get(&*name.namespace).next(),
            };
            // An invalid policy may be enforced as STRICT beside the oldest.
            if let Some((_, oldest)) =
                oldest.filter(|(_, oldest)| oldest != name && !policy.overrides)
            {
                let reason = format!("is ignored, because the older {oldest} has the same scope");
                add_finding(
                    findings,
                    Code::Conflict,
                    name.key(Kind::PeerAuthentication),
                    Problem::new("spec", reason),
                );
            }
        }
    }
}

/// The policy that a PeerAuthentication needs of its own, if any, and its condition.
#[derive(Debug, PartialEq, Eq, Hash)]
struct PeerAuthenticationResource(NamespacedName);

impl Derivation for PeerAuthenticationResource {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::PeerAuthentication))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let policy = state.policy.peer_authentications.objects.get(&self.0)?;
        let name = mtls::derived_name(&self.0);

        let authorization =
            match mtls::requirement(Some(policy), inherited_mode(state, &self.0.namespace)) {
                _ if policy.overrides => {
                    Some(mtls::strict_everywhere(&name, state.root_namespace()))
                }
                MtlsRequirement::ByPort(rules) if policy.scope != WorkloadScope::All => {
                    Some(mtls::authorization(&name, rules))
                }
                _ => None,
            };
        let resource =
            authorization.map(|authorization| Resource::authorization(&name, &authorization));
        Some(Derived {
            resources: Vec::from_iter(resource),
            ..Derived::from_conditions(peer_accepted(policy))
        })
    }
}

/// The shared policy that denies all plaintext. It exists while any PeerAuthentication does.
#[derive(Debug, PartialEq, Eq, Hash)]
struct StaticStrict;

impl Derivation for StaticStrict {
    type Stored = ();

    fn derive(&self, state: &State) -> Option<Derived> {
        state.policy.peer_authentications.objects.keys().next()?;
        let name = NamespacedName::new(state.root_namespace(), STATIC_STRICT);
        let authorization = mtls::authorization(&name, mtls::static_strict());
        Some(Derived::from_resources([Resource::authorization(
            &name,
            &authorization,
        )]))
    }
}

/// The name of the policy that enforces a workload's mTLS mode, if that needs one.
pub(crate) fn mtls_policy_name(state: &State, namespace: &str, labels: &Labels) -> Option<String> {
    let own = selecting_policy(state, namespace, labels);
    match mtls::requirement(
        own.map(|(_, policy)| policy),
        inherited_mode(state, namespace),
    ) {
        MtlsRequirement::None => None,
        MtlsRequirement::Strict => Some(format!("{}/{STATIC_STRICT}", state.root_namespace())),
        // Only a policy that selects the workload can have port-level modes.
        MtlsRequirement::ByPort(_) => own.map(|(name, _)| mtls::derived_name(name).to_string()),
    }
}

/// NAMESPACE/NAME of the narrowest policy that sets a workload's mode, or an empty string.
pub(crate) fn mode_source(state: &State, namespace: &str, labels: &Labels) -> String {
    let own = selecting_policy(state, namespace, labels).filter(sets_mode);
    let source = own.or_else(|| inherited_policy(state, namespace));
    source.map(|(name, _)| name.to_string()).unwrap_or_default()
}

type Named<'s> = (&'s NamespacedName, &'s PeerAuthentication);

fn sets_mode((_, policy): &Named<'_>) -> bool {
    policy.mode != Mode::Unset
}

/// In the root namespace, a policy with a selector is ignored.
fn selecting_policy<'s>(state: &'s State, namespace: &str, labels: &Labels) -> Option<Named<'s>> {
    let policies = &state.policy.peer_authentications;
    if namespace == state.root_namespace() {
        return None;
    }
    policies.oldest(policies.selectors.selecting(namespace, labels))
}

/// The namespace's policy overrides the mesh's. Of each, only the oldest counts, even if it sets no mode.
fn inherited_policy<'s>(state: &'s State, namespace: &str) -> Option<Named<'s>> {
    let policies = &state.policy.peer_authentications;
    let of_namespace = |namespace: &str| {
        let (_, oldest) = policies.namespace_wide.get(namespace).next()?;
        policies.objects.get_key_value(oldest).filter(sets_mode)
    };
    of_namespace(namespace).or_else(|| of_namespace(state.root_namespace()))
}

fn inherited_mode(state: &State, namespace: &str) -> InheritedMode {
    match inherited_policy(state, namespace) {
        Some((_, policy)) if policy.mode == Mode::Strict => InheritedMode::Strict,
        _ => InheritedMode::Permissive,
    }
}
