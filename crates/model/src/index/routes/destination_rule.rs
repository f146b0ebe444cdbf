// SPDX-License-Identifier: Apache-2.0
//! DestinationRules: the traffic policy and subsets of a service port, and the condition of a rule.

use std::collections::BTreeSet;

use kinds::{Kind, ObjectKey};
use proto::waypoint as wire;

use super::backend_tls::{mistaken_tls_policy, tls_for};
use super::unapplied::{amend_condition, check_host_used};
use crate::index::consent::permit_client_certificate;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Links, Table};
use crate::index::findings::{Findings, add_finding};
use crate::index::remote::derive::remote_subset;
use crate::index::state::{Change, Component, State};
use crate::input::istio::destination_rule::{self, DestinationRule};
use crate::input::istio::endpoint::is_server_name;
use crate::input::istio::mesh_config::InsecureSkipVerify;
use crate::input::istio::service_entry::Resolution;
use crate::input::kubernetes::service::Distribution;
use crate::input::route::{ResolveError, is_exported, matching_names};
use crate::object::{Labels, NamespacedName, Problem, selects};
use crate::output::xds::workload::EndpointSource;
use crate::output::xds::{service, workload};
use crate::status::{self, Verdict, summarize};

/// Each port of each host gets a copy of these names.
const MAX_ENTRY_NAME_BYTES: usize = 1024;

/// The DestinationRules, by host.
#[derive(Debug, Default)]
pub(crate) struct DestinationRules {
    objects: Table<NamespacedName, DestinationRule>,
    /// By `namespace/host`. The host may be a wildcard.
    by_host: Links<String, NamespacedName>,
}

impl DestinationRules {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&DestinationRule> {
        self.objects.get(name)
    }

    /// The rules of a namespace for exactly this host or wildcard, by name.
    pub(crate) fn of_host<'r>(
        &'r self,
        namespace: &str,
        host: &str,
    ) -> impl Iterator<Item = (&'r NamespacedName, &'r DestinationRule)> + use<'r> {
        let names = self.by_host.get(&workload::host_key(namespace, host));
        names.filter_map(|name| self.objects.get_key_value(name))
    }
}

impl Component for DestinationRules {
    const KINDS: &[Kind] = &[Kind::DestinationRule];

    fn apply(&mut self, change: &mut Change<'_>) {
        let mesh = &change.settings.mesh;
        let after = change.parse(|object| destination_rule::parse(object, mesh));

        let host = after.as_ref().and_then(|rule| rule.host.as_ref());
        let key = host.map(|host| workload::host_key(&change.name.namespace, host));
        self.by_host.set(change.name, key, change.work);
        self.objects.set(change.name, after, change.work);
        change
            .work
            .ensure(DestinationRuleStatus(change.name.clone()));
    }

    /// Reports the rules that ask for TLS, but lose to an older rule for the same host.
    fn check(&self, _: &State, findings: &mut Findings) {
        let mut rules = Vec::from_iter(self.objects.iter());
        rules.retain(|(_, rule)| rule.host.is_some() && !rule.selects_clients);
        rules.sort_by_key(|(_, rule)| rule.created);

        let mut seen = BTreeSet::new();
        for (name, rule) in rules {
            let is_oldest = seen.insert((&name.namespace, &rule.host, &rule.export_to));
            if !is_oldest && rule.forbids_any_plaintext() {
                let reason = "an older rule has the same host: this one is ignored, but where it asks for TLS, \
                              nothing is sent in plaintext";
                let object = name.key(Kind::DestinationRule);
                add_finding(findings, object, Problem::new("spec.host", reason));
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
        let refusal = refusal.or_else(|| forbidden.as_ref().map(Problem::to_string));

        let validity = if let Some(reason) = refusal {
            status::waypoint_accepted(Verdict::False, "UnsupportedValue", reason)
        } else if rule.problems.is_empty() {
            status::waypoint_accepted(Verdict::True, "Accepted", String::new())
        } else {
            status::waypoint_accepted(Verdict::True, "PartiallyInvalid", summarize(&rule.problems))
        };

        let unapplied = rule
            .host
            .as_ref()
            .filter(|_| !rule.selects_clients)
            .and_then(|host| check_host_used(state, host));
        let condition = amend_condition(validity, "spec.host", unapplied.as_slice(), 1);
        Some(Derived {
            problems: forbidden.into_iter().collect(),
            ..Derived::from_conditions([condition])
        })
    }
}

const FORBIDDEN: &str = "the mesh configuration forbids it: its traffic is refused";

fn forbids_unverified(state: &State) -> bool {
    state.mesh_config().settings.insecure_skip_verify == InsecureSkipVerify::Forbid
}

/// One port of a host, as the clients in one namespace reach it.
#[derive(Clone, Copy)]
pub(crate) struct DestinationPort<'a> {
    /// The namespace of the route or of the proxy.
    pub(crate) client: &'a str,
    /// The namespace that owns the host.
    pub(crate) namespace: &'a str,
    pub(crate) host: &'a str,
    pub(crate) port: u16,
}

impl DestinationPort<'_> {
    /// # Errors
    /// If an invalid policy forbids sending traffic there.
    pub(crate) fn traffic_policy(
        self,
        state: &State,
    ) -> Result<Option<Box<wire::TrafficPolicy>>, ResolveError> {
        let tls = tls_for(state, self.host, self.namespace, self.port)?;
        let rule = self.usable_rule(state, None)?;

        // A BackendTLSPolicy wins over the rule's TLS settings.
        let mut policy = rule.and_then(|rule| rule.policy(self.port));
        if tls.is_some() {
            policy.get_or_insert_default().tls = tls;
        } else if let Some(policy) = &mut policy {
            self.add_entry_names(state, policy)?;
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
        let Some((labels, mut policy)) = self
            .usable_rule(state, Some(subset))?
            .and_then(|rule| rule.subset(subset, self.port))
        else {
            let message = format!(
                "no DestinationRule of {} has a subset {subset:?}",
                self.host
            );
            return Err(ResolveError::new(ResolveError::SUBSET, message));
        };

        self.add_entry_names(state, &mut policy)?;
        let tls = tls.or(policy.tls);
        if tls.is_none() {
            self.check_plaintext(state, Some(subset))?;
        }
        let policy = wire::TrafficPolicy {
            tls,
            members: Some(wire::Members {
                name: subset.to_owned(),
                workloads: self.subset_members(state, labels),
            }),
            ..policy
        };
        let policy = self.with_mesh_locality(state, Some(policy));
        self.finish(state, policy.unwrap_or_default())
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

    /// The rule that applies.
    ///
    /// # Errors
    /// If it blocks the port.
    fn usable_rule<'s>(
        self,
        state: &'s State,
        subset: Option<&str>,
    ) -> Result<Option<&'s DestinationRule>, ResolveError> {
        let rule = self.competing_rules(state).first().map(|(_, rule)| *rule);
        match rule.and_then(|rule| rule.blocked(self.port, subset)) {
            Some(reason) => Err(self.unusable(reason)),
            None => Ok(rule),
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
        if let Some(header) = &mut policy.proxy_protocol {
            header.tls = policy.tls.replace(wire::Tls {
                server_name: "this version does not support the PROXY protocol".to_owned(),
                ..wire::Tls::default()
            });
        }
        Ok(policy)
    }

    /// Searches the client's namespace, the host's and the root namespace for rules that are exported to the client.
    /// Returns those with the most specific host in the first namespace that has any. The oldest comes first, and applies.
    fn competing_rules(self, state: &State) -> Vec<(&NamespacedName, &DestinationRule)> {
        let names: Vec<_> = matching_names(self.host).collect();
        for namespace in [self.client, self.namespace, state.root_namespace()] {
            for host in &names {
                let own = state.routes.destination_rules.of_host(namespace, host);
                let mut rules = Vec::from_iter(own.filter(|(_, rule)| {
                    !rule.selects_clients && is_exported(&rule.export_to, namespace, self.client)
                }));
                if !rules.is_empty() {
                    rules.sort_by_key(|(_, rule)| rule.created);
                    return rules;
                }
            }
        }
        Vec::new()
    }

    /// Refuses plaintext if an object that is not applied asks for TLS.
    ///
    /// A rule with a `workloadSelector` is for clients in its own namespace. It counts if that is the client's namespace
    /// or the host's, because the proxy cannot tell the selected clients from others. It never affects a third namespace.
    fn check_plaintext(self, state: &State, subset: Option<&str>) -> Result<(), ResolveError> {
        let mut ignored = Vec::from_iter(self.competing_rules(state).into_iter().skip(1));
        for host in matching_names(self.host) {
            for namespace in [self.client, self.namespace] {
                let own = state.routes.destination_rules.of_host(namespace, &host);
                ignored.extend(own.filter(|(_, rule)| rule.selects_clients));
            }
        }

        let object = ignored
            .into_iter()
            .find(|(_, rule)| rule.forbids_plaintext(self.port, subset))
            .map(|(name, _)| name.key(Kind::DestinationRule))
            .or_else(|| mistaken_tls_policy(state, self.host, self.namespace));
        let Some(object) = object else {
            return Ok(());
        };
        let message = format!(
            "{object} asks for TLS to {}, but cannot be applied",
            self.host
        );
        Err(ResolveError::new(ResolveError::PROTOCOL, message))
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
            let is_dynamic = entries.any(|(_, entry)| entry.resolution == Resolution::DynamicDns);
            let domain = host.strip_prefix("*.");
            let name = domain.unwrap_or(host);
            if !is_server_name(name) {
                let message = format!(
                    "the DestinationRule of {host} must set tls.sni to a valid server name"
                );
                return Err(ResolveError::new(ResolveError::PROTOCOL, message));
            }

            name.clone_into(&mut tls.server_name);
            tls.server_name_from_request = is_dynamic && domain.is_some();
            tls.auto_sni = !tls.server_name_from_request;
        }
        Ok(Box::new(policy))
    }

    /// The UIDs of the host's workloads that have these labels.
    fn subset_members(self, state: &State, subset: &Labels) -> Vec<String> {
        let workloads = &state.workloads;
        let mesh = state.mesh();
        let service_name = self.service_name(state);
        let mut uids = service_name
            .as_ref()
            .map_or_else(Vec::new, |name| remote_subset(state, name, subset));

        let selector =
            if let Some(service) = service_name.and_then(|name| workloads.services.get(&name)) {
                &service.selector
            } else if let Some((name, entry)) = workloads
                .entries
                .claimants_in(self.host, self.namespace)
                .next()
            {
                // Inline endpoints match by their own labels.
                for endpoint in entry
                    .endpoints
                    .iter()
                    .filter(|endpoint| selects(subset, &endpoint.labels))
                {
                    uids.push(workload::endpoint_uid(
                        mesh,
                        EndpointSource::ServiceEntry(name),
                        &endpoint.address,
                    ));
                }

                &entry.selector
            } else {
                return uids;
            };
        if selector.is_empty() {
            return uids;
        }

        // Only the labels of pods are read, so a change of their readiness derives no route.
        for (name, labels) in workloads.pods.labels().selected(self.namespace, selector) {
            if selects(subset, labels) {
                uids.push(workload::pod_uid(mesh, name));
            }
        }

        for (name, entry) in workloads
            .workload_entries
            .selected(self.namespace, selector)
        {
            if selects(subset, &entry.endpoint.labels) {
                uids.push(workload::endpoint_uid(
                    mesh,
                    EndpointSource::WorkloadEntry(name),
                    &entry.endpoint.address,
                ));
            }
        }
        uids.sort_unstable();
        uids
    }
}

/// The certificate that a policy presents, with or without a PROXY header.
pub(crate) fn client_certificate(policy: &wire::TrafficPolicy) -> Option<&wire::ClientCertificate> {
    let after_header = policy.proxy_protocol.iter().flat_map(|header| &header.tls);
    after_header
        .chain(&policy.tls)
        .find_map(|tls| tls.certificate.as_ref())
}
