// SPDX-License-Identifier: Apache-2.0
//! Guards: a Service with an enforced policy guards its target ports, whatever path a call takes to them.
//!
//! Its endpoints refer to one resource for ztunnels, which names the policies. Each of those is a resource of its own, so that
//! a policy of a whole waypoint is not copied for every Service.

use std::collections::BTreeSet;

use prost::Message as _;
use proto::security::{Action, Authorization, Guard, Scope};
use proto::waypoint::{self as wire, PolicyAction};
use xxhash_rust::xxh64::Xxh64;

use super::authorization::policies_for;
use super::budget::admit_whole;
use super::proxy_settings::trust_domains;
use super::request_authentication::JwtRules;
use crate::index::budget::Charges;
use crate::index::derived::{Derived, Resource};
use crate::index::engine::{Derivation, Priority, Table, Work};
use crate::index::plugins::chain::fail_closed_plugins;
use crate::index::state::{Component, State};
use crate::index::workloads::binding::bind_service;
use crate::input::istio::authorization_policy::{Policy, whole_name};
use crate::input::istio::mesh_config::Visibility;
use crate::input::istio::target_refs::TargetKey;
use crate::input::waypoint::binding::{BindError, Binding};
use crate::object::NamespacedName;
use crate::wellknown::{GATEWAY_CLASS, WAYPOINT_CLASS};

/// The Services that guard their target ports.
#[derive(Debug, Default)]
pub(crate) struct Guards {
    services: Table<NamespacedName, ()>,
}

impl Component for Guards {}

impl Guards {
    pub(crate) fn contains(&self, service: &NamespacedName) -> bool {
        self.services.contains_key(service)
    }
}

/// The policy names for an endpoint of these Services.
pub(crate) fn guard_names<'s>(
    state: &'s State,
    services: impl Iterator<Item = &'s NamespacedName>,
) -> impl Iterator<Item = String> {
    services
        .filter(|name| state.policy.guards.contains(name))
        .map(|name| guard_name(name).to_string())
}

fn guard_name(service: &NamespacedName) -> NamespacedName {
    let name = format!("{}{}", proto::GUARD_PREFIX, service.name);
    NamespacedName::new(service.namespace.clone(), name)
}

/// The guard of a Service, if it has one.
#[derive(Debug, PartialEq, Eq, Hash)]
pub(crate) struct ServiceGuard(pub(crate) NamespacedName);

impl Derivation for ServiceGuard {
    type Stored = bool;

    const PRIORITY: Priority = Priority::Early;

    fn derive(&self, state: &State) -> Option<Derived<bool>> {
        let name = &self.0;
        let service = state.workloads.services.get(name)?;
        let waypoint = match bind_service(state, &service.waypoint, name, Visibility::Public) {
            Binding::Unbound
            | Binding::Rejected {
                reason: BindError::UnsupportedTrafficType,
                ..
            } => None,
            // Its policies hold also while it is missing.
            Binding::Bound { gateway, .. } | Binding::Rejected { gateway, .. } => Some(gateway),
        };
        let found = waypoint
            .as_ref()
            .and_then(|it| state.workloads.gateways.get(it));
        let waypoint = match found.map_or(WAYPOINT_CLASS, |gateway| &gateway.class) {
            WAYPOINT_CLASS => waypoint,
            // An ingress gateway is an ordinary caller.
            GATEWAY_CLASS => None,
            // Another implementation takes no detour, and does not say what it has checked.
            _ => return Some(Derived::default()),
        };

        let mut enforced = Enforced {
            digest: state.remote.clusters.ids().next().map(|_| Xxh64::default()),
            ..Enforced::default()
        };
        enforced.add(state, &TargetKey::Service(name.clone()));
        let has_own_policy = !enforced.is_empty();
        if let Some(waypoint) = &waypoint
            && (has_own_policy || !service.is_headless)
        {
            enforced.add_waypoint(state, waypoint, &name.namespace);
        }
        if enforced.is_empty() {
            return Some(Derived::default());
        }

        let guard = Guard {
            hostname: state.mesh().hostname(&name.namespace, &name.name),
            has_own_policy,
            waypoint: waypoint.map(|it| it.to_string()).unwrap_or_default(),
            policies: enforced.policies.iter().map(ToString::to_string).collect(),
            checks_all_ports: enforced.checks_all_ports,
            checked_ports: enforced.checked_ports.into_iter().map(u32::from).collect(),
            trust_domains: trust_domains(state),
            digest: enforced.digest.map_or(0, |it| it.digest()),
        };
        let name = guard_name(name);
        let message = Authorization {
            guard: Some(guard),
            ..without_rules(&name)
        };
        Some(Derived {
            stored: true,
            ..Derived::from_resources([Resource::authorization(&name, &message)])
        })
    }

    fn store(&self, is_guard: bool, state: &mut State, work: &mut Work) {
        let services = &mut state.policy.guards.services;
        services.set(&self.0, is_guard.then_some(()), work);
    }
}

/// The enforced policies of some targets, as in a [`Guard`].
#[derive(Default)]
struct Enforced {
    policies: BTreeSet<NamespacedName>,
    checks_all_ports: bool,
    checked_ports: BTreeSet<u16>,
    /// Of their content, if a waypoint of another cluster may have to prove that it has the same.
    digest: Option<Xxh64>,
}

impl Enforced {
    fn is_empty(&self) -> bool {
        self.policies.is_empty() && !self.checks_all_ports && self.checked_ports.is_empty()
    }

    fn hash(&mut self, content: impl FnOnce() -> Vec<u8>) {
        if let Some(digest) = &mut self.digest {
            digest.update(&content());
        }
    }

    fn add(&mut self, state: &State, target: &TargetKey) {
        for policy in policies_for(state, target)
            .into_iter()
            .filter(|it| is_enforced(it))
        {
            self.hash(|| policy.encode_length_delimited_to_vec());
            let name = NamespacedName::new(&*policy.namespace, &*policy.name);
            match state.policy.authorizations.get(&name) {
                Some(_) => _ = self.policies.insert(whole_name(&name)),
                // It stands for an invalid RequestAuthentication.
                None => self.checks_all_ports = true,
            }
        }
        let tokens = JwtRules::of_targets(state, std::slice::from_ref(target));
        self.checks_all_ports |= tokens.require_token();
        for rule in tokens.as_written() {
            self.hash(|| rule.encode_length_delimited_to_vec());
        }
        self.add_plugins(state, target);
    }

    fn add_waypoint(&mut self, state: &State, waypoint: &NamespacedName, namespace: &str) {
        self.add(state, &TargetKey::Gateway(waypoint.clone()));
        self.add(state, &TargetKey::GatewayClass(WAYPOINT_CLASS.to_owned()));
        // These have the plugins whose targets cannot be read.
        for namespace in [namespace, &waypoint.namespace, state.root_namespace()] {
            self.add_plugins(state, &TargetKey::Namespace(namespace.to_owned()));
        }
    }

    fn add_plugins(&mut self, state: &State, target: &TargetKey) {
        for plugin in fail_closed_plugins(state, target) {
            let ports = plugin.ports;
            self.hash(|| plugin.content().encode_length_delimited_to_vec());
            self.hash(|| format!("{ports:?}").into_bytes());
            self.checks_all_ports |= ports.is_empty();
            self.checked_ports.extend(ports);
        }
    }
}

pub(crate) fn is_enforced(policy: &wire::Policy) -> bool {
    !policy.dry_run && policy.action() != PolicyAction::Audit
}

/// The resource that carries a policy for guards, if any may name it.
pub(super) fn whole_policy(
    state: &State,
    name: &NamespacedName,
    policy: &Policy,
    charges: &mut Charges,
) -> Option<Resource> {
    let is_guard = policy
        .authorization
        .as_ref()
        .is_some_and(|it| it.guard.is_some());
    let selecting = policy.for_gateways.as_ref().filter(|_| is_guard);
    let whole = policy.for_waypoints.as_ref().or(selecting);
    let whole = whole.filter(|it| is_enforced(it))?;

    let mut encoded = whole.encode_to_vec();
    if !admit_whole(state, name, policy, &encoded, charges) {
        // An authorizer without a name decides nothing at a ztunnel, and denies at a waypoint.
        let substitute = wire::Policy {
            namespace: whole.namespace.clone(),
            name: whole.name.clone(),
            action: PolicyAction::Custom.into(),
            rules: vec![wire::PolicyRule::default()],
            ..wire::Policy::default()
        };
        encoded = substitute.encode_to_vec();
    }
    let name = whole_name(name);
    let message = Authorization {
        whole_policy: encoded,
        ..without_rules(&name)
    };
    Some(Resource::authorization(&name, &message))
}

/// A policy that denies nothing.
fn without_rules(name: &NamespacedName) -> Authorization {
    Authorization {
        name: name.name.to_string(),
        namespace: name.namespace.to_string(),
        scope: Scope::WorkloadSelector.into(),
        action: Action::Deny.into(),
        ..Authorization::default()
    }
}
