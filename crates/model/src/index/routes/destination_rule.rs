// SPDX-License-Identifier: Apache-2.0
//! DestinationRules: the traffic policy and subsets of a service port, and the condition of a rule.

mod members;
mod plaintext;
pub(crate) mod required_tls;

use std::collections::BTreeSet;
use std::iter;
use std::sync::Arc;

use kinds::{Kind, ObjectKey};
use proto::waypoint as wire;

use super::backend_tls::tls_for;
use super::unapplied::{amend_condition, check_host_used};
use crate::finding::Code;
use crate::index::consent::permit_client_certificate;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Links, Table};
use crate::index::findings::{Findings, add_finding};
use crate::index::state::{Change, Component, State};
use crate::input::istio::destination_rule::{self, DestinationRule};
use crate::input::istio::endpoint::is_server_name;
use crate::input::istio::mesh_config::InsecureSkipVerify;
use crate::input::istio::service_entry::Resolution;
use crate::input::kubernetes::service::Distribution;
use crate::input::route::{Host, ResolveError, is_exported, matching_names};
use crate::object::{NamespacedName, Problem};
use crate::output::xds::{service, workload};
use crate::status::{self, Verdict, summarize};

/// Each port of each host gets a copy of these names.
const MAX_ENTRY_NAME_BYTES: usize = 1024;

/// Each port of each service that a host matches reads its rules.
const MAX_RULES_PER_HOST: usize = 128;

/// The DestinationRules, by host.
#[derive(Debug, Default)]
pub(crate) struct DestinationRules {
    objects: Table<NamespacedName, DestinationRule>,
    /// By `namespace/host`, each with its creation time. The host may be a wildcard.
    by_host: Links<String, (i64, NamespacedName)>,
    /// The namespaces that have a rule for a host or wildcard, each with that host.
    namespaces: Links<Host, (Arc<str>, Host)>,
    /// Those that may forbid plaintext, by host or wildcard.
    with_tls: Links<Host, NamespacedName>,
}

impl DestinationRules {
    pub(crate) fn objects(&self) -> &Table<NamespacedName, DestinationRule> {
        &self.objects
    }

    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&DestinationRule> {
        self.objects.get(name)
    }

    /// The rules of a namespace for exactly this host or wildcard, the oldest first, up to the limit.
    pub(crate) fn of_host<'r>(
        &'r self,
        namespace: &str,
        host: &str,
    ) -> impl Iterator<Item = (&'r NamespacedName, &'r DestinationRule)> + use<'r> {
        let names = self.by_host.get(&workload::host_key(namespace, host));
        names
            .take(MAX_RULES_PER_HOST)
            .filter_map(|(_, name)| self.objects.get_key_value(name))
    }

    /// The namespaces that have a rule for exactly this host or wildcard.
    pub(crate) fn namespaces_for<'r>(
        &'r self,
        host: &str,
    ) -> impl Iterator<Item = &'r str> + use<'r> {
        self.namespaces.get(host).map(|(namespace, _)| &**namespace)
    }

    fn with_tls<'r>(
        &'r self,
        host: &str,
    ) -> impl Iterator<Item = (&'r NamespacedName, &'r DestinationRule)> + use<'r> {
        let names = self.with_tls.get(host);
        names.filter_map(|name| self.objects.get_key_value(name))
    }

    fn has_too_many(&self, namespace: &str, host: &str) -> bool {
        self.by_host.get(&workload::host_key(namespace, host)).len() > MAX_RULES_PER_HOST
    }
}

impl Component for DestinationRules {
    const KINDS: &[Kind] = &[Kind::DestinationRule];

    fn apply(&mut self, change: &mut Change<'_>) {
        let mesh = &change.settings.mesh;
        let after = change.parse(|object| destination_rule::parse(object, mesh));

        let host = after.as_ref().and_then(|rule| rule.host.as_ref());
        let key = host.map(|host| workload::host_key(&change.name.namespace, host));
        let created = after.as_ref().map(|rule| rule.created);
        if let Some(before) = self
            .objects
            .get(change.name)
            .filter(|before| Some(before.created) != created)
        {
            self.by_host
                .set(&(before.created, change.name.clone()), [], change.work);
        }
        if let Some(created) = created {
            self.by_host
                .set(&(created, change.name.clone()), key, change.work);
        }

        let namespace = &change.name.namespace;
        let before = self
            .objects
            .get(change.name)
            .and_then(|rule| rule.host.as_ref());
        for host in before.into_iter().chain(host) {
            let has_rule = self
                .by_host
                .contains_key(&workload::host_key(namespace, host));
            self.namespaces.set(
                &(namespace.clone(), host.clone()),
                has_rule.then(|| host.clone()),
                change.work,
            );
        }
        let has_tls = after
            .as_ref()
            .is_some_and(DestinationRule::may_forbid_plaintext);
        let tls_host = host.filter(|_| has_tls).cloned();
        self.with_tls.set(change.name, tls_host, change.work);
        self.objects.set(change.name, after, change.work);
        change
            .work
            .ensure(DestinationRuleStatus(change.name.clone()));
    }

    /// Reports the rules whose traffic policy loses to that of an older rule for the same host.
    fn check(&self, state: &State, findings: &mut Findings) {
        let mut rules = Vec::from_iter(self.objects.iter());
        rules.retain(|(_, rule)| rule.host.is_some() && !rule.selects_clients && rule.has_policy());
        rules.sort_by_key(|(_, rule)| rule.created);

        let mut seen = BTreeSet::new();
        for (name, rule) in rules {
            let checks = [plaintext::missing_tls_port, plaintext::unused_tls];
            for problem in checks.iter().filter_map(|check| check(state, name, rule)) {
                add_finding(
                    findings,
                    Code::NoEffect,
                    name.key(Kind::DestinationRule),
                    problem,
                );
            }

            let is_oldest = seen.insert((&name.namespace, &rule.host, &rule.export_to));
            if !is_oldest {
                let reason = match rule.forbids_any_plaintext() {
                    true => {
                        "an older rule for this host has a trafficPolicy: this one's is ignored, but where it asks for TLS, nothing is sent in plaintext"
                    }
                    false => {
                        "an older rule for this host has a trafficPolicy: this one's is ignored"
                    }
                };
                let object = name.key(Kind::DestinationRule);
                add_finding(
                    findings,
                    Code::Conflict,
                    object,
                    Problem::new("spec.host", reason),
                );
            }
        }
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct DestinationRuleStatus(NamespacedName);

impl Derivation for DestinationRuleStatus {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::DestinationRule))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let rule = state.routes.destination_rules.get(&self.0)?;
        let forbidden = rule
            .unverified
            .first()
            .filter(|_| forbids_unverified(state));
        let forbidden = forbidden.map(|field| Problem::new(field, FORBIDDEN));
        let refusal = rule.blocked_by_default().map(str::to_owned);
        let is_crowded = |host: &&Host| {
            state
                .routes
                .destination_rules
                .has_too_many(&self.0.namespace, host)
        };
        let refusal = refusal.or_else(|| {
            rule.host
                .as_ref()
                .filter(is_crowded)
                .map(|host| too_many_rules(host))
        });
        let refusal = refusal.or_else(|| forbidden.as_ref().map(Problem::to_string));

        let validity = if let Some(reason) = refusal {
            status::waypoint_accepted(Verdict::False, "UnsupportedValue", reason)
        } else if rule.problems.is_empty() {
            status::waypoint_accepted(Verdict::True, "Accepted", String::new())
        } else {
            status::waypoint_accepted(Verdict::True, "PartiallyInvalid", summarize(&rule.problems))
        };

        let mut unapplied = rule
            .host
            .as_ref()
            .filter(|_| !rule.selects_clients)
            .and_then(|host| check_host_used(state, host))
            .filter(|unapplied| unapplied.is_unknown() || !rule.is_only_mesh_tls());
        if let Some(unapplied) = &mut unapplied
            && rule.forbids_any_plaintext()
        {
            unapplied.message += if unapplied.has_service {
                ", and ztunnel refuses plaintext where it asks for TLS"
            } else {
                ", and calls leave without its TLS until the real host has a ServiceEntry and this rule names it"
            };
        }
        let condition = amend_condition(validity, "spec.host", unapplied.as_slice(), 1);
        Some(Derived {
            problems: forbidden.into_iter().collect(),
            ..Derived::from_conditions([condition])
        })
    }
}

fn too_many_rules(host: &str) -> String {
    format!("a namespace may have {MAX_RULES_PER_HOST} rules for {host}: its traffic is refused")
}

const FORBIDDEN: &str = "the mesh configuration forbids it: its traffic is refused";

fn forbids_unverified(state: &State) -> bool {
    state.mesh_config().settings.insecure_skip_verify == InsecureSkipVerify::Forbid
}

/// As in Istio, the rules of a namespace for one host are merged: the oldest that has a part defines it.
struct MergedRules<'s> {
    /// The rule with the top-level traffic policy.
    policy: Option<&'s DestinationRule>,
    /// The rule with the requested subset.
    subset: Option<&'s DestinationRule>,
}

impl<'s> MergedRules<'s> {
    fn new(oldest_first: &[(&NamespacedName, &'s DestinationRule)], subset: Option<&str>) -> Self {
        let rules = || oldest_first.iter().map(|(_, rule)| *rule);
        Self {
            policy: rules().find(|rule| rule.has_policy()),
            subset: subset.and_then(|name| rules().find(|rule| rule.has_subset(name))),
        }
    }

    /// Whether a rule gives the policy, and has no definition of the subset that loses to another's.
    fn uses_all_of(&self, rule: &DestinationRule, subset: Option<&str>) -> bool {
        let is_rule =
            |used: Option<&DestinationRule>| used.is_some_and(|used| std::ptr::eq(used, rule));
        is_rule(self.policy)
            && (is_rule(self.subset) || !subset.is_some_and(|name| rule.has_subset(name)))
    }
}

/// One port of a host, as the clients in one namespace reach it.
#[derive(Clone, Copy)]
pub(crate) struct DestinationPort<'a> {
    /// The namespace of the route or of the proxy.
    pub(crate) client: &'a str,
    /// The namespace of the waypoint, if one sends the traffic. Where a rule that it sees asks for TLS, it sends no plaintext.
    pub(crate) waypoint: Option<&'a str>,
    /// Whether the host is the service that the waypoint serves. The rules that the waypoint or the host's namespace sees
    /// then apply to the routes of any namespace. For another host, a route could then use their client certificates.
    pub(crate) is_served: bool,
    /// The namespace that owns the host.
    pub(crate) namespace: &'a str,
    pub(crate) host: &'a str,
    pub(crate) port: u16,
}

impl<'a> DestinationPort<'a> {
    /// # Errors
    /// If an invalid policy forbids sending traffic there.
    pub(crate) fn traffic_policy(
        self,
        state: &State,
    ) -> Result<Option<Box<wire::TrafficPolicy>>, ResolveError> {
        let tls = tls_for(state, self.host, self.namespace, self.port)?;
        let rule = self.usable_rules(state, None)?.policy;

        // A BackendTLSPolicy wins over the rule's TLS settings.
        let mut policy = rule.and_then(|rule| rule.policy(self.port));
        if tls.is_some() {
            policy.get_or_insert_default().tls = tls;
        } else if let Some(policy) = &mut policy {
            self.add_entry_names(state, policy)?;
            self.check_verification(state, policy, None)?;
        }
        if policy.as_ref().is_none_or(|policy| policy.tls.is_none()) {
            self.check_plaintext(state, None)?;
        }
        self.with_mesh_locality(state, policy)
            .map(|policy| self.finish(state, policy))
            .transpose()
    }

    /// # Errors
    /// If the subset does not exist, or an invalid policy forbids sending traffic there.
    pub(crate) fn subset_policy(
        self,
        state: &State,
        subset: &str,
    ) -> Result<Box<wire::TrafficPolicy>, ResolveError> {
        let tls = tls_for(state, self.host, self.namespace, self.port)?;
        let rules = self.usable_rules(state, Some(subset))?;
        let defined = rules
            .subset
            .and_then(|rule| rule.subset(subset, self.port, rules.policy.unwrap_or(rule)));
        let Some((labels, mut policy)) = defined else {
            let message = format!(
                "no DestinationRule of {} has a subset {subset:?}",
                self.host
            );
            return Err(ResolveError::new(ResolveError::SUBSET, message));
        };

        self.add_entry_names(state, &mut policy)?;
        if tls.is_none() {
            self.check_verification(state, &policy, Some(subset))?;
        }
        let tls = tls.or(policy.tls);
        if tls.is_none() {
            self.check_plaintext(state, Some(subset))?;
        }
        let policy = wire::TrafficPolicy {
            tls,
            members: Some(wire::Members {
                name: subset.to_owned(),
                workloads: members::of_subset(state, self, labels),
            }),
            ..policy
        };
        let policy = self.with_mesh_locality(state, Some(policy));
        self.finish(state, policy.unwrap_or_default())
    }

    /// The names of the subsets that the client sees.
    pub(crate) fn subsets(self, state: &State) -> BTreeSet<&str> {
        let rules = self.competing_rules(state).into_iter();
        rules.flat_map(|(_, rule)| rule.subset_names()).collect()
    }

    /// As in Istio, a ServiceEntry's `subjectAltNames` are the default for the rule's. An entry of another tenant must not
    /// choose which server the rule trusts.
    fn add_entry_names(
        self,
        state: &State,
        policy: &mut wire::TrafficPolicy,
    ) -> Result<(), ResolveError> {
        let Some(tls) = policy
            .tls
            .as_mut()
            .filter(|tls| tls.subject_alt_names.is_empty() && !tls.insecure_skip_verify)
        else {
            return Ok(());
        };
        let Some((name, entry)) = state
            .workloads
            .entries
            .claimants_in(self.host, self.namespace)
            .next()
        else {
            return Ok(());
        };
        let rules = self.competing_rules(state);
        let is_trusted = self.client == self.namespace
            || rules
                .first()
                .is_some_and(|(rule, _)| rule.namespace == name.namespace)
            || state.settings.consent().is_operator(self.namespace);
        if !is_trusted {
            return Ok(());
        }

        let names = &entry.subject_alt_names;
        if names.iter().map(|name| name.len() + 1).sum::<usize>() > MAX_ENTRY_NAME_BYTES {
            return Err(self.unusable(&format!("ServiceEntry {name}: spec.subjectAltNames: has more than {MAX_ENTRY_NAME_BYTES} bytes")));
        }
        tls.subject_alt_names.clone_from(names);
        Ok(())
    }

    /// The rules that apply.
    ///
    /// # Errors
    /// If one of them blocks the port.
    fn usable_rules<'s>(
        self,
        state: &'s State,
        subset: Option<&str>,
    ) -> Result<MergedRules<'s>, ResolveError> {
        // A rule that is not read might ask for TLS.
        for host in matching_names(self.host) {
            let mut namespaces = self.search_order(state);
            if namespaces.any(|namespace| {
                state
                    .routes
                    .destination_rules
                    .has_too_many(namespace, &host)
            }) {
                return Err(self.unusable(&too_many_rules(&host)));
            }
        }

        let rules = MergedRules::new(&self.competing_rules(state), subset);
        let blocked = rules.policy.and_then(|rule| rule.blocked(self.port, None));
        match blocked.or_else(|| rules.subset?.blocked(self.port, subset)) {
            Some(reason) => Err(self.unusable(reason)),
            None => Ok(rules),
        }
    }

    fn unusable(self, reason: &str) -> ResolveError {
        let message = format!(
            "the DestinationRule of {} cannot be applied: {reason}",
            self.host
        );
        ResolveError::new(ResolveError::PROTOCOL, message)
    }

    /// The policy in the form that proxies get.
    fn finish(
        self,
        state: &State,
        policy: wire::TrafficPolicy,
    ) -> Result<Box<wire::TrafficPolicy>, ResolveError> {
        let is_unverified = policy
            .tls
            .as_ref()
            .is_some_and(|tls| tls.insecure_skip_verify);
        if is_unverified && forbids_unverified(state) {
            return Err(self.unusable(&format!("insecureSkipVerify: {FORBIDDEN}")));
        }

        // The namespace is empty for a rule of the root namespace.
        if let Some(certificate) =
            client_certificate(&policy).filter(|certificate| !certificate.namespace.is_empty())
        {
            permit_client_certificate(state, &certificate.namespace, self.host, self.namespace)
                .map_err(|reason| self.unusable(&reason))?;
        }

        let mut policy = self.with_server_name(state, policy)?;
        // Istio's waypoint ignores the mode for its own services. A BackendTLSPolicy replaces it.
        policy.requires_mesh_tls &= !self.is_served && policy.tls.is_none();
        if let Some(header) = &mut policy.proxy_protocol {
            header.tls = policy.tls.take();
        }
        Ok(policy)
    }

    /// The namespaces whose rules apply, by precedence.
    fn search_order<'s>(self, state: &'s State) -> impl Iterator<Item = &'s str>
    where
        'a: 's,
    {
        let waypoint = self.waypoint.filter(|_| self.is_served);
        let others = [self.namespace, state.root_namespace()];
        iter::once(self.client).chain(waypoint).chain(others)
    }

    /// Returns the visible rules with the most specific host in the first namespace that has any. The oldest comes first.
    fn competing_rules(self, state: &State) -> Vec<(&NamespacedName, &DestinationRule)> {
        let names: Vec<_> = matching_names(self.host).collect();
        let last = self.search_order(state).count() - 1;
        for (position, namespace) in self.search_order(state).enumerate() {
            let is_visible = |rule: &DestinationRule| {
                let hosting = self.waypoint.into_iter().chain([self.namespace]);
                let mut viewers = hosting.filter(|_| self.is_served).chain([self.client]);
                !rule.selects_clients
                    && viewers.any(|viewer| is_exported(&rule.export_to, namespace, viewer))
            };
            for host in &names {
                let own = state.routes.destination_rules.of_host(namespace, host);
                let rules = Vec::from_iter(own.filter(|(_, rule)| is_visible(rule)));
                // The root namespace is searched again at the end. Its rules for one host stay together, as they are merged.
                let is_deferred = namespace == state.root_namespace()
                    && position < last
                    && rules
                        .iter()
                        .all(|(_, rule)| rule.is_mesh_default(namespace, self.port));
                if !rules.is_empty() && !is_deferred {
                    return rules;
                }
            }
        }
        Vec::new()
    }

    /// The name of the Service that would have the host, if that is in the host's namespace.
    fn service_name(self, state: &State) -> Option<NamespacedName> {
        state
            .mesh()
            .parse_hostname(self.host)
            .filter(|name| *name.namespace == *self.namespace)
    }

    /// Adds the mesh's locality setting, unless the policy or the service's traffic distribution has its own.
    fn with_mesh_locality(
        self,
        state: &State,
        mut policy: Option<wire::TrafficPolicy>,
    ) -> Option<wire::TrafficPolicy> {
        if let Some(locality) = state.mesh_defaults().locality(policy.as_ref())
            && self.distribution(state) == Distribution::Any
        {
            let balancer = policy
                .get_or_insert_default()
                .load_balancer
                .get_or_insert_default();
            balancer.locality = Some(locality.clone());
        }
        policy
    }

    fn distribution(self, state: &State) -> Distribution {
        let workloads = &state.workloads;
        let namespace = workloads.namespaces.get(self.namespace);
        if let Some(own) = self
            .service_name(state)
            .and_then(|name| workloads.services.get(&name))
        {
            service::effective_distribution(own.distribution, own.distribution_explicit, namespace)
        } else if let Some((_, own)) = workloads
            .entries
            .claimants_in(self.host, self.namespace)
            .next()
        {
            service::effective_distribution(own.distribution, own.distribution_explicit, namespace)
        } else {
            Distribution::Any
        }
    }

    /// Sets the default SNI if the policy has TLS without one: as in Istio the request's host, or else the service's.
    fn with_server_name(
        self,
        state: &State,
        mut policy: wire::TrafficPolicy,
    ) -> Result<Box<wire::TrafficPolicy>, ResolveError> {
        let host = self.host;
        if let Some(tls) = &mut policy.tls
            && tls.server_name.is_empty()
        {
            let mut entries = state.workloads.entries.claimants_in(host, self.namespace);
            let is_dynamic = host.starts_with("*.")
                && entries.any(|(_, entry)| entry.resolution == Resolution::DynamicDns);
            let domain = host.strip_prefix("*.");
            let name = domain.unwrap_or(host);
            if !is_server_name(name) {
                let message = format!(
                    "the DestinationRule of {host} must set tls.sni to a valid server name"
                );
                return Err(ResolveError::new(ResolveError::PROTOCOL, message));
            }

            name.clone_into(&mut tls.server_name);
            tls.server_name_from_request = is_dynamic;
            tls.auto_sni = !tls.server_name_from_request;
        }
        Ok(Box::new(policy))
    }
}

/// The certificate that a policy presents, with or without a PROXY header.
pub(crate) fn client_certificate(policy: &wire::TrafficPolicy) -> Option<&wire::ClientCertificate> {
    let after_header = policy.proxy_protocol.iter().flat_map(|header| &header.tls);
    after_header
        .chain(&policy.tls)
        .find_map(|tls| tls.certificate.as_ref())
}
