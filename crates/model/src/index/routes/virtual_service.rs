// SPDX-License-Identifier: Apache-2.0
//! VirtualServices: the ones that apply to a service, the merging of delegates, and their condition.

use std::collections::{BTreeSet, HashMap};

use kinds::{Kind, ObjectKey};

use super::route::{RouteStatus, RouteUse, route_problems};
use super::size::RouteSize;
use super::unapplied::{UnappliedHost, amend_condition, check_host};
use crate::finding::Code;
use crate::index::budget::{Charges, Item, PartKind};
use crate::index::consent::may_route_service;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Links, Priority, Table, Work};
use crate::index::findings::{Findings, add_finding};
use crate::index::ingress::istio_routes::{bound_rules, derive_gateway_routes};
use crate::index::state::{Change, Component, State};
use crate::index::statuses::Origin;
use crate::input::istio::virtual_service::{self, Delegates, Source};
use crate::input::route::hosts::indexed_domains;
use crate::input::route::tables::{AttachedRoute, Resolver};
use crate::input::route::{
    Host, Reference, ResolveError, Route, RouteId, Rules, is_exported, matching_names,
};
use crate::input::waypoint::binding::Binding;
use crate::object::{NamespacedName, Problem, created};
use crate::output::xds::workload::host_key;
use crate::status::{self, Condition, Verdict, summarize};

const NO_EFFECT_MESSAGE: &str =
    "it names no hosts, and no other VirtualService delegates to it: it has no effect";

/// Each service that a wildcard matches reads its VirtualServices. The oldest apply.
const MAX_PER_WILDCARD: usize = 16;

/// The VirtualServices, with their delegates merged in.
#[derive(Debug, Default)]
pub(crate) struct VirtualServices {
    objects: Table<RouteId, Route>,
    /// By `namespace/host`, for each of their `spec.hosts`, which may be wildcards. Each has its creation time.
    by_host: Links<String, (i64, RouteId)>,
    /// By each host that they have at gateways.
    by_gateway_host: Links<Host, RouteId>,
    /// By each wildcard that covers an exact one of those.
    by_gateway_domain: Links<Host, RouteId>,
    /// The original objects of those that delegate or may be delegates.
    sources: Table<NamespacedName, Source>,
    /// Those that delegate to each delegate.
    delegated_by: Links<NamespacedName, NamespacedName>,
}

impl VirtualServices {
    pub(crate) fn objects(&self) -> &Table<RouteId, Route> {
        &self.objects
    }

    pub(crate) fn get(&self, id: &RouteId) -> Option<&Route> {
        self.objects.get(id)
    }

    pub(crate) fn has_host(&self, namespace: &str, host: &str) -> bool {
        self.by_host.contains_key(&host_key(namespace, host))
    }

    /// Those of a namespace that apply with exactly this host or wildcard.
    fn with_host(&self, namespace: &str, host: &str) -> impl Iterator<Item = &RouteId> + use<'_> {
        let limit = if host.starts_with('*') {
            MAX_PER_WILDCARD
        } else {
            usize::MAX
        };
        self.by_host
            .get(&host_key(namespace, host))
            .take(limit)
            .map(|(_, id)| id)
    }

    pub(crate) fn with_gateway_host(&self, host: &str) -> impl Iterator<Item = &RouteId> + use<'_> {
        self.by_gateway_host.get(host)
    }

    /// The names of its HTTP rules before delegates are merged, if it or a root that delegates to it is bound to a gateway.
    pub(crate) fn gateway_rule_names(&self, name: &NamespacedName) -> Option<Vec<String>> {
        let route = |name: &NamespacedName| {
            self.objects.get(&RouteId {
                kind: Kind::VirtualService,
                name: name.clone(),
            })
        };
        let mut roots = self.delegated_by.get(name).chain([name]);
        roots.find_map(|root| route(root).and_then(bound_rules))?;

        Some(match self.sources.get(name) {
            Some(source) => source
                .object
                .spec
                .http
                .iter()
                .filter_map(|rule| rule.name.clone())
                .collect(),
            None => route(name)?
                .http_rules()
                .map(|rule| rule.message.name.clone())
                .collect(),
        })
    }

    pub(crate) fn in_gateway_domain(
        &self,
        wildcard: &str,
    ) -> impl Iterator<Item = &RouteId> + use<'_> {
        self.by_gateway_domain.get(wildcard)
    }

    fn set(&mut self, name: &NamespacedName, after: Option<Route>, work: &mut Work) {
        let id = RouteId {
            kind: Kind::VirtualService,
            name: name.clone(),
        };
        let hosts = after.iter().flat_map(|route| &route.hosts);
        let keys = hosts.map(|host| host_key(&name.namespace, host));
        let created = after.as_ref().map(|route| route.created);
        if let Some(before) = self
            .objects
            .get(&id)
            .filter(|before| Some(before.created) != created)
        {
            self.by_host.set(&(before.created, id.clone()), [], work);
        }
        if let Some(created) = created {
            self.by_host.set(&(created, id.clone()), keys, work);
        }

        let gateway_hosts = after
            .iter()
            .filter_map(bound_rules)
            .flat_map(|rules| &rules.gateway_hosts);
        let exact = gateway_hosts.clone().filter(|host| !host.starts_with('*'));
        let domains = exact.flat_map(|host| indexed_domains(host));
        self.by_gateway_domain
            .set(&id, domains.map(Host::from), work);
        self.by_gateway_host.set(&id, gateway_hosts.cloned(), work);
        self.objects.set(&id, after, work);
        work.ensure(RouteSize(id.clone()));
        work.ensure(RouteStatus(id));
    }
}

impl Component for VirtualServices {
    const KINDS: &[Kind] = &[Kind::VirtualService];

    fn apply(&mut self, change: &mut Change<'_>) {
        let name = change.name;
        let object = change.object::<kinds::VirtualService>();
        let delegates: Vec<_> = object
            .into_iter()
            .flat_map(|object| virtual_service::delegates(object))
            .collect();
        let has_delegates = !delegates.is_empty();

        let source = object.filter(|object| has_delegates || object.spec.hosts.is_empty());
        self.sources
            .set(name, source.cloned().map(Source::new), change.work);
        self.delegated_by.set(name, delegates, change.work);

        if has_delegates {
            change.work.ensure(TranslationWithDelegates(name.clone()));
        } else {
            let after = object
                .map(|object| virtual_service::translate(object, None, &change.settings.mesh));
            change
                .problems
                .extend(after.iter().flat_map(route_problems));
            self.set(name, after, change.work);
        }
    }

    /// Reports the subsets that are used but have no endpoint.
    fn check(&self, state: &State, findings: &mut Findings) {
        let mut is_empty = HashMap::new();
        for (id, route) in self
            .objects
            .iter()
            .filter(|(_, route)| !route.hosts.is_empty())
        {
            for (traffic, target) in route.targets() {
                let has_no_members = || {
                    let backend = Resolver::resolve(state, id, &target.reference, (None, traffic));
                    let members = backend
                        .ok()
                        .and_then(|backend| backend.traffic_policy?.members);
                    members.is_some_and(|members| members.workloads.is_empty())
                };
                if let Reference::Destination {
                    host,
                    subset: Some(subset),
                    ..
                } = &target.reference
                    && *is_empty
                        .entry((&id.name.namespace, traffic, &target.reference))
                        .or_insert_with(has_no_members)
                {
                    let reason = format!("no pod of {host} has the labels of subset {subset:?}");
                    add_finding(
                        findings,
                        Code::NoMatchingWorkload,
                        id.name.key(id.kind),
                        Problem::new(&target.field, reason),
                    );
                }
            }
        }
    }
}

/// The translation of a VirtualService that delegates.
#[derive(Debug, PartialEq, Eq, Hash)]
struct TranslationWithDelegates(NamespacedName);

impl Derivation for TranslationWithDelegates {
    type Stored = Option<Route>;

    const PRIORITY: Priority = Priority::Early;
    const ORIGIN: Origin = Origin::Translation;

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::VirtualService))
    }

    fn derive(&self, state: &State) -> Option<Derived<Option<Route>>> {
        let all = &state.routes.virtual_services;
        let source = &all.sources.get(&self.0)?.object;
        virtual_service::delegates(source).next()?;

        let mut delegates = ChargedDelegates {
            state,
            root: self.0.key(Kind::VirtualService),
            created: created(&source.metadata).unwrap_or_default(),
            charges: Charges::default(),
        };
        let route = virtual_service::translate(source, Some(&mut delegates), state.mesh());
        let problems = route_problems(&route).collect();
        Some(Derived {
            problems,
            charges: delegates.charges,
            ..Derived::from_stored(Some(route))
        })
    }

    fn store(&self, route: Option<Route>, state: &mut State, work: &mut Work) {
        // Otherwise it is deleted or has no delegates any more, and is already replaced.
        if route.is_some() {
            state.routes.virtual_services.set(&self.0, route, work);
        }
    }
}

/// Charges each root for its copies of delegates, which the control plane keeps even if the root applies nowhere.
struct ChargedDelegates<'s> {
    state: &'s State,
    root: ObjectKey,
    created: i64,
    charges: Charges,
}

impl Delegates for ChargedDelegates<'_> {
    fn find(&self, name: &NamespacedName) -> Option<Source> {
        self.state
            .routes
            .virtual_services
            .sources
            .get(name)
            .cloned()
    }

    fn reserve(&mut self, at: &str, delegate: &NamespacedName, bytes: usize) -> Result<(), String> {
        let place = format!("to the requests that {at} delegates");
        let item = Item::new(self.root.clone(), self.created, place)
            .in_control_plane()
            .used_by(&delegate.namespace);
        if self.charges.admit(self.state, item.clone(), bytes) {
            return Ok(());
        }
        Err(format!("does not fit: {}", item.exceeded(self.state)))
    }
}

/// The VirtualServices for a host of a service in `namespace`.
pub(crate) fn virtual_services_for<'s>(
    state: &'s State,
    host: &str,
    namespace: &str,
    binding: &Binding,
) -> Vec<AttachedRoute<'s>> {
    let all = &state.routes.virtual_services;
    // A VirtualService may match the host more than once.
    let mut ids = BTreeSet::new();
    let waypoints = binding.gateways().map(|waypoint| &*waypoint.namespace);
    for owner in BTreeSet::from_iter(waypoints.chain([namespace])) {
        for name in matching_names(host) {
            let own = all.with_host(owner, &name);
            ids.extend(own.filter(|id| may_route_service(id, namespace, binding)));
        }
    }

    let attached = ids.into_iter().filter_map(|id| {
        let route = all
            .get(id)
            .filter(|route| is_exported_to_waypoint(id, route, binding))?;
        Some(AttachedRoute {
            id,
            route,
            parents: Vec::new(),
        })
    });
    attached.collect()
}

fn is_exported_to_waypoint(id: &RouteId, route: &Route, binding: &Binding) -> bool {
    let Rules::VirtualService(rules) = &route.rules else {
        return false;
    };
    binding
        .gateways()
        .any(|gateway| is_exported(&rules.export_to, &id.name.namespace, &gateway.namespace))
}

/// Adds the conditions of a VirtualService, and its routes at gateways.
pub(crate) fn derive_virtual_service(
    state: &State,
    id: &RouteId,
    route: &Route,
    unresolved: &[(String, ResolveError)],
    derived: &mut Derived<RouteUse>,
) {
    let validity = validity(state, id, route, unresolved);

    let applies = |service: &NamespacedName, binding: &Binding| {
        may_route_service(id, &service.namespace, binding)
            && is_exported_to_waypoint(id, route, binding)
    };
    let mut unapplied: Vec<_> = route
        .hosts
        .iter()
        .filter_map(|host| check_host(state, host, applies))
        .collect();
    let all = &state.routes.virtual_services;
    for wildcard in route.hosts.iter().filter(|host| host.starts_with('*')) {
        if !all
            .with_host(&id.name.namespace, wildcard)
            .any(|other| other == id)
        {
            unapplied.push(UnappliedHost::over_limit(format!(
                "waypoints apply only the {MAX_PER_WILDCARD} oldest VirtualServices of a namespace for {wildcard}"
            )));
        }
    }

    // The hosts that no service has are then the public names, for its gateways.
    let mut hosts = route.hosts.len();
    if bound_rules(route).is_some() {
        hosts -= unapplied.extract_if(.., |host| host.is_unknown()).count();
    }
    derived.conditions.push(amend_condition(
        validity.clone(),
        "spec.hosts",
        &unapplied,
        hosts,
    ));

    derive_gateway_routes(state, id, &validity, derived);
}

/// Why the roots of a delegate do not apply it, where its size is the cause.
fn refusals_by_roots(state: &State, delegate: &NamespacedName) -> Vec<String> {
    let all = &state.routes.virtual_services;
    let mut refusals = Vec::new();
    for root in all.delegated_by.get(delegate) {
        let id = RouteId {
            kind: Kind::VirtualService,
            name: root.clone(),
        };
        let Some(Rules::VirtualService(rules)) = all.get(&id).map(|route| &route.rules) else {
            continue;
        };
        let at_merge = rules
            .refused_delegates
            .iter()
            .find(|refused| refused.name == *delegate);
        let at_merge = at_merge.map(|refused| format!("this delegate {}", refused.reason));

        let at_proxies = state.budgets.refused(&root.key(id.kind)).find(|item| {
            item.part().is_some_and(|part| {
                matches!(part.kind, PartKind::DelegatedRules | PartKind::ClientTables)
                    && part.namespaces.contains(&delegate.namespace)
            })
        });
        let reason = at_merge.or_else(|| Some(at_proxies?.refusal(state)));
        refusals.extend(reason.map(|reason| {
            format!("spec.http: the requests that VirtualService {root} delegates get an error: {reason}")
        }));
    }
    refusals
}

/// The condition of a VirtualService, regardless of where it applies.
fn validity(
    state: &State,
    id: &RouteId,
    route: &Route,
    unresolved: &[(String, ResolveError)],
) -> Condition {
    let mut errors: Vec<_> = route.errors.iter().map(ToString::to_string).collect();
    errors.extend(
        unresolved
            .iter()
            .map(|(field, error)| format!("{field}: {}", error.message)),
    );

    if route.hosts.is_empty() {
        errors.extend(refusals_by_roots(state, &id.name));
    }

    if errors.is_empty() {
        let is_unused = route.hosts.is_empty()
            && !state
                .routes
                .virtual_services
                .delegated_by
                .contains_key(&id.name);
        let message = if is_unused { NO_EFFECT_MESSAGE } else { "" };
        return status::waypoint_accepted(Verdict::True, "Accepted", message.to_owned());
    }

    let (invalid, total) = route.count_invalid_rules();
    if invalid > 0 && invalid == total {
        status::waypoint_accepted(Verdict::False, "UnsupportedValue", summarize(&errors))
    } else {
        status::waypoint_accepted(Verdict::True, "PartiallyInvalid", summarize(&errors))
    }
}
