// SPDX-License-Identifier: Apache-2.0
//! GatewayPolicies: which of them apply to an object, and their copies in the resources of a gateway.
//!
//! The policies of a request are ordered by target: rule, route, Istio Gateway, listener, ListenerSet, gateway. Among
//! those of one target, the oldest comes first.

mod listeners;
mod status;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use kinds::Kind;
use prost::Message as _;
use proto::waypoint as wire;
use proto::waypoint::gateway_route::Route;

pub(super) use self::listeners::add_listener_policies;
use self::status::PolicyStatus;
use crate::index::budget::{Charges, Item};
use crate::index::engine::{Links, Table};
use crate::index::state::{Change, Component, State};
use crate::input::gateway_policy::{self, GatewayPolicy, restricts_addresses};
use crate::input::istio::gateway::Server;
use crate::input::istio::virtual_service::MergedFrom;
use crate::input::route::RouteId;
use crate::object::NamespacedName;

/// Each policy of an object is copied into each of its resources, and checked for each request.
const MAX_POLICIES_PER_NAME: usize = 100;

/// Stands for the policies of a name that has too many.
static TOO_MANY: LazyLock<GatewayPolicy> = LazyLock::new(|| GatewayPolicy {
    created: 0,
    targets: Vec::new(),
    message: wire::GatewayPolicy {
        invalid: format!(
            "more than {MAX_POLICIES_PER_NAME} GatewayPolicies have a target of one name"
        ),
        ..wire::GatewayPolicy::default()
    },
    crl_secrets: Vec::new(),
    problems: Vec::new(),
});

/// The GatewayPolicies, by target.
#[derive(Debug, Default)]
pub(crate) struct GatewayPolicies {
    objects: Table<NamespacedName, GatewayPolicy>,
    /// By the name of a target of any kind. An empty name stands for all.
    by_target: Links<NamespacedName, NamespacedName>,
}

impl GatewayPolicies {
    /// The policies that may target an object of this name. An error has one of them, if they are too many.
    fn naming(&self, object: &NamespacedName) -> Result<Vec<&NamespacedName>, &NamespacedName> {
        let any = NamespacedName::new(object.namespace.clone(), "");
        let mut names = self.by_target.get(object).chain(self.by_target.get(&any));
        let within_limit = names.by_ref().take(MAX_POLICIES_PER_NAME).collect();
        names.next().map_or(Ok(within_limit), Err)
    }
}

impl Component for GatewayPolicies {
    const KINDS: &[Kind] = &[Kind::GatewayPolicy];

    fn apply(&mut self, change: &mut Change<'_>) {
        let after = change.parse(gateway_policy::parse);
        let targets = after.iter().flat_map(|policy| &policy.targets);
        let names =
            targets.map(|target| NamespacedName::new(change.name.namespace.clone(), &*target.name));
        self.by_target.set(change.name, names, change.work);
        self.objects.set(change.name, after, change.work);
        change.work.ensure(PolicyStatus(change.name.clone()));
    }
}

/// A policy with its name.
type Named<'s> = (&'s NamespacedName, &'s GatewayPolicy);

/// The policies of one object, each list with the oldest first.
#[derive(Default)]
struct Attached<'s> {
    whole: Vec<Named<'s>>,
    by_section: BTreeMap<&'s str, Vec<Named<'s>>>,
}

impl<'s> Attached<'s> {
    fn to(state: &'s State, kind: Kind, object: &NamespacedName) -> Self {
        let all = &state.ingress.gateway_policies;
        let names = match all.naming(object) {
            Ok(names) => names.into_iter(),
            Err(name) => {
                return Self {
                    whole: vec![(name, &TOO_MANY)],
                    ..Self::default()
                };
            }
        };
        let mut policies: Vec<_> = names
            .filter_map(|name| all.objects.get_key_value(name))
            .collect();
        policies.sort_by_key(|(name, policy)| (policy.created, *name));

        let mut attached = Self::default();
        for (name, policy) in policies {
            for target in &policy.targets {
                if target.kind.is_some_and(|named| named != kind)
                    || !(target.name.is_empty() || *target.name == *object.name)
                {
                    continue;
                }
                match &target.section {
                    Some(section) => attached
                        .by_section
                        .entry(section)
                        .or_default()
                        .push((name, policy)),
                    None => attached.whole.push((name, policy)),
                }
            }
        }
        attached
    }

    fn is_empty(&self) -> bool {
        self.whole.is_empty() && self.by_section.is_empty()
    }

    fn of_section(&self, section: &str) -> impl Iterator<Item = Named<'s>> {
        self.by_section.get(section).into_iter().flatten().copied()
    }
}

/// The policies of one xDS resource. Its listeners or rules refer to them by position.
struct PolicyTable<'a> {
    state: &'a State,
    charges: &'a mut Charges,
    /// Such as "to Ingress shop/web".
    place: String,
    /// The namespace that decides how many such resources there are.
    gateway_namespace: &'a str,
    messages: Vec<wire::GatewayPolicy>,
    positions: BTreeMap<NamespacedName, u32>,
}

impl PolicyTable<'_> {
    /// Adds the policies that it lacks, and returns the positions of all.
    fn add<'p>(&mut self, policies: impl Iterator<Item = Named<'p>>) -> Vec<u32> {
        let mut positions = Vec::new();
        for (name, policy) in policies {
            let next = u32::try_from(self.messages.len()).unwrap_or(u32::MAX);
            let position = *self.positions.entry(name.clone()).or_insert(next);
            if position == next {
                let message = self.admit((name, policy));
                self.messages.push(message);
            }
            positions.push(position);
        }
        positions
    }

    /// Over the budget, a policy that restricts access refuses all clients, and any other does nothing.
    fn admit(&mut self, (name, policy): Named<'_>) -> wire::GatewayPolicy {
        if self.charge((name, policy), "", policy.message.encoded_len()) {
            return wire::GatewayPolicy {
                name: name.to_string(),
                ..policy.message.clone()
            };
        }
        let invalid = policy
            .restricts()
            .then_some("it is over the budget of its namespace");
        wire::GatewayPolicy {
            name: name.to_string(),
            invalid: invalid.unwrap_or_default().to_owned(),
            ..wire::GatewayPolicy::default()
        }
    }

    fn charge(&mut self, (name, policy): Named<'_>, part: &str, bytes: usize) -> bool {
        let item = Item::new(
            name.key(Kind::GatewayPolicy),
            policy.created,
            format!("{}{part}", self.place),
        );
        let item = item.for_gateway_policies().used_by(self.gateway_namespace);
        self.charges.admit(self.state, item, bytes)
    }
}

/// Whether the policies of an Istio Gateway have a restriction that only a listener can enforce for this server.
pub(super) fn needs_own_listener(state: &State, gateway: &NamespacedName, server: &Server) -> bool {
    let is_http = matches!(
        server.kind,
        wire::listener::Kind::Http | wire::listener::Kind::Https
    );
    let validates_clients = server
        .tls
        .as_ref()
        .is_some_and(|tls| !tls.authorities.is_empty());
    let policies = Attached::to(state, Kind::IstioGateway, gateway).whole;
    policies.iter().any(|(_, policy)| {
        !is_http && restricts_addresses(&policy.message)
            || validates_clients && !policy.crl_secrets.is_empty()
    })
}

/// A GatewayRoute resource.
pub(super) struct RouteResource<'a> {
    pub(super) id: &'a RouteId,
    pub(super) gateway: &'a NamespacedName,
    pub(super) name: &'a str,
    /// The Istio Gateway that it is bound to. Plain servers share their routes, so its policies must go with the route.
    pub(super) bound_to: Option<&'a NamespacedName>,
    /// For each rule of a VirtualService.
    pub(super) merged_from: &'a [Option<&'a MergedFrom>],
}

/// Only a listener can check the address of a TCP or TLS client, so a route that requires it denies all clients.
fn refuse_if_restricted(policies: &Attached<'_>, backends: &mut Vec<wire::TcpBackend>) {
    let mut whole = policies.whole.iter();
    if let Some((name, _)) = whole.find(|(_, policy)| restricts_addresses(&policy.message)) {
        let reason = format!(
            "GatewayPolicy {name} restricts its clients, which needs a listener as the target"
        );
        *backends = vec![wire::TcpBackend {
            weight: 1,
            target: Some(wire::tcp_backend::Target::Invalid(reason)),
        }];
    }
}

/// Adds the policies of a route and of its rules.
pub(super) fn add_route_policies(
    state: &State,
    resource: &RouteResource<'_>,
    message: &mut wire::GatewayRoute,
    charges: &mut Charges,
) {
    let own = Attached::to(state, resource.id.kind, &resource.id.name);
    let route = match &mut message.route {
        Some(Route::Http(route)) => route,
        Some(Route::Tls(route)) => return refuse_if_restricted(&own, &mut route.backends),
        Some(Route::Tcp(route)) => return refuse_if_restricted(&own, &mut route.backends),
        Some(Route::Udp(route)) => return refuse_if_restricted(&own, &mut route.backends),
        None => return,
    };
    let inherited = resource
        .bound_to
        .map(|name| Attached::to(state, Kind::IstioGateway, name))
        .unwrap_or_default();
    let mut delegates = BTreeMap::new();
    for MergedFrom { delegate, .. } in resource.merged_from.iter().flatten() {
        delegates
            .entry(delegate)
            .or_insert_with(|| Attached::to(state, Kind::VirtualService, delegate));
    }
    if own.is_empty() && inherited.is_empty() && delegates.values().all(Attached::is_empty) {
        return;
    }

    let mut table = PolicyTable {
        state,
        charges,
        place: format!("to {} at {}", resource.name, resource.gateway),
        gateway_namespace: &resource.gateway.namespace,
        messages: Vec::new(),
        positions: BTreeMap::new(),
    };
    let shared = table.add(
        own.whole
            .iter()
            .chain(&inherited.whole)
            .copied()
            .take_while(|_| !route.rules.is_empty()),
    );
    for (position, rule) in route.rules.iter_mut().enumerate() {
        rule.policies = match resource.merged_from.get(position).copied().flatten() {
            None => table.add(own.of_section(&rule.name)),
            Some(from) => {
                let delegate = &delegates[&from.delegate];
                let of_delegate = delegate
                    .of_section(&from.delegate_rule)
                    .chain(delegate.whole.iter().copied());
                table.add(of_delegate.chain(own.of_section(&from.root_rule)))
            }
        };
        rule.policies.extend(&shared);
    }
    route.policies = table.messages;
}
