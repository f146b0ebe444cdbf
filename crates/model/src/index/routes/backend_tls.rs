// SPDX-License-Identifier: Apache-2.0
//! BackendTLSPolicies and their CA bundles: the TLS origination settings of a service port, and the status of a policy.

use std::collections::BTreeMap;

use kinds::{Kind, ObjectKey, ParentReference};
use proto::waypoint as wire;

use super::unapplied::check_host_used;
use crate::finding::Code;
use crate::index::derived::Derived;
use crate::index::engine::{Derivation, Links, Table, Work};
use crate::index::findings::{Findings, add_finding};
use crate::index::mesh_config::is_mesh_config;
use crate::index::state::{Change, Component, State};
use crate::index::unread::{Unread, describe_missing};
use crate::index::workloads::hosts::hostnames_of;
use crate::index::workloads::service_entry::ServiceEntries;
use crate::input::gateway_api::backend_tls::{self, BackendTls, CaCerts, MAX_CA_BYTES, Target};
use crate::input::kubernetes::service::ServicePort;
use crate::input::route::status::ParentStatus;
use crate::input::route::{ParentKey, ResolveError, status};
use crate::object::{NamespacedName, Problem};
use crate::status::{Condition, Verdict, summarize};

const INVALID_REFERENCE: &str = "InvalidCACertificateRef";

/// Each route to a service reads its policies. With more, the service is refused.
const MAX_POLICIES_PER_TARGET: usize = 64;

/// The BackendTLSPolicies, by target.
#[derive(Debug, Default)]
pub(crate) struct TlsPolicies {
    objects: Table<NamespacedName, BackendTls>,
    by_target: Links<ParentKey, NamespacedName>,
    /// By [`BackendTls::intended`].
    by_intended_target: Links<ParentKey, NamespacedName>,
    /// By namespace, those that may be meant for a ServiceEntry.
    for_entries: Links<String, NamespacedName>,
}

impl TlsPolicies {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&BackendTls> {
        self.objects.get(name)
    }

    fn check_count(&self, target: &ParentKey) -> Result<(), String> {
        if self.by_target.get(target).len() > MAX_POLICIES_PER_TARGET {
            return Err(format!(
                "the BackendTLSPolicies of {} cannot be applied: there are more than {MAX_POLICIES_PER_TARGET}",
                target.name()
            ));
        }
        Ok(())
    }

    pub(crate) fn referenced_bundles(&self) -> impl Iterator<Item = &NamespacedName> {
        self.objects.values().flat_map(BackendTls::bundles)
    }
}

impl Component for TlsPolicies {
    const KINDS: &[Kind] = &[Kind::BackendTLSPolicy];

    fn apply(&mut self, change: &mut Change<'_>) {
        let after = change.parse(backend_tls::parse);
        self.by_target.set(
            change.name,
            after.iter().flat_map(BackendTls::target_keys).cloned(),
            change.work,
        );
        let intended = after.iter().flat_map(|policy| &policy.intended);
        self.by_intended_target
            .set(change.name, intended.clone().cloned(), change.work);
        let mut targets = intended.chain(after.iter().flat_map(BackendTls::target_keys));
        let entry = targets
            .find(|key| matches!(key, ParentKey::ServiceEntry(_)))
            .map(|_| change.name.namespace.to_string());
        drop(targets);
        self.for_entries.set(change.name, entry, change.work);
        self.objects.set(change.name, after, change.work);
        change.work.ensure(TlsPolicyStatus(change.name.clone()));
    }

    /// Reports the policies whose target no waypoint connects to. Their status has no condition for this.
    fn check(&self, state: &State, findings: &mut Findings) {
        for (name, policy) in self.objects.iter() {
            for host in policy
                .target_keys()
                .flat_map(|key| hostnames_of(state, key))
            {
                if let Some(mut unapplied) = check_host_used(state, &host) {
                    unapplied.message += ", and ztunnel refuses plaintext to its HTTP ports";
                    add_finding(
                        findings,
                        Code::NoWaypoint,
                        name.key(Kind::BackendTLSPolicy),
                        Problem::new("spec.targetRefs", unapplied.message),
                    );
                }
            }
        }
    }
}

/// The CA bundle of each ConfigMap, or its error.
#[derive(Debug, Default)]
pub(crate) struct Bundles {
    objects: Table<NamespacedName, Result<String, String>>,
    /// Why a referenced ConfigMap is not read.
    pub(crate) unread: Table<NamespacedName, Unread>,
}

impl Bundles {
    /// The PEM certificates of a ConfigMap, or why there are none.
    pub(crate) fn certificates(&self, name: &NamespacedName) -> Result<&str, String> {
        match self.objects.get(name) {
            Some(Ok(pem)) => Ok(pem),
            Some(Err(error)) => Err(format!("ConfigMap {name}: {error}")),
            None => {
                let unread = self.unread.get(name);
                let stored = unread.and_then(Unread::stored_authorities);
                stored
                    .filter(|pem| !pem.is_empty())
                    .ok_or_else(|| describe_missing(&name.key(Kind::ConfigMap), unread))
            }
        }
    }

    pub(crate) fn set(
        &mut self,
        name: &NamespacedName,
        bundle: Option<Result<String, String>>,
        work: &mut Work,
    ) {
        self.objects.set(name, bundle, work);
    }
}

impl Component for Bundles {
    const KINDS: &[Kind] = &[Kind::ConfigMap];

    fn apply(&mut self, change: &mut Change<'_>) {
        if !is_mesh_config(change.settings, change.name) {
            let bundle = change
                .object::<kinds::ConfigMap>()
                .map(|object| backend_tls::certificates(object));
            self.set(change.name, bundle, change.work);
        }
    }
}

#[derive(Debug, PartialEq, Eq, Hash)]
struct TlsPolicyStatus(NamespacedName);

impl Derivation for TlsPolicyStatus {
    type Stored = ();

    fn object(&self) -> Option<ObjectKey> {
        Some(self.0.key(Kind::BackendTLSPolicy))
    }

    fn derive(&self, state: &State) -> Option<Derived> {
        let policy = state.routes.tls_policies.get(&self.0)?;
        Some(Derived {
            parents: ancestors(state, &self.0, policy),
            ..Derived::default()
        })
    }
}

/// The TLS origination settings for a port of `host`, from a policy in `namespace`, which owns the host.
///
/// # Errors
/// If the applicable policy is invalid.
pub(crate) fn tls_for(
    state: &State,
    host: &str,
    namespace: &str,
    port: u16,
) -> Result<Option<wire::Tls>, ResolveError> {
    let applicable = policy_for_port(state, host, namespace, port)
        .map_err(|message| ResolveError::new(ResolveError::PROTOCOL, message))?;
    let Some((name, policy)) = applicable else {
        return Ok(None);
    };
    let tls = build_tls(state, policy).map(Some);
    tls.map_err(|(_, message)| {
        let message = format!("BackendTLSPolicy {name} cannot be applied: {message}");
        ResolveError::new(ResolveError::PROTOCOL, message)
    })
}

/// The policy for a port, even if a limit keeps it from being applied.
pub(crate) fn tls_policy_name(
    state: &State,
    host: &str,
    namespace: &str,
    port: u16,
) -> Option<ObjectKey> {
    match policy_for_port(state, host, namespace, port) {
        Ok(found) => found.map(|(name, _)| name.key(Kind::BackendTLSPolicy)),
        Err(_) => policy_of_host(state, host, namespace),
    }
}

/// Any policy that targets a Service or ServiceEntry of a namespace with this host.
pub(crate) fn policy_of_host(state: &State, host: &str, namespace: &str) -> Option<ObjectKey> {
    let by_target = &state.routes.tls_policies.by_target;
    let name =
        targets_of_host(state, host, namespace).find_map(|key| by_target.get(&key).next())?;
    Some(name.key(Kind::BackendTLSPolicy))
}

/// # Errors
/// As [`targets_with_policies`].
fn policy_for_port<'s>(
    state: &'s State,
    host: &str,
    namespace: &str,
    port: u16,
) -> Result<Option<(&'s NamespacedName, &'s BackendTls)>, String> {
    let targets = targets_with_policies(state, host, namespace)?;
    let policies = targets.into_iter().filter_map(|key| {
        let ports = ports_of(state, &key)?;
        let port = ports.iter().find(|candidate| candidate.port == port)?;
        let for_port = oldest_tls_policy(state, &key, Some(&port.name));
        for_port.or_else(|| oldest_tls_policy(state, &key, None))
    });
    Ok(policies.min_by_key(|(name, policy)| (policy.created, *name)))
}

/// A policy that may be meant for a host, but whose reference is invalid or names a port that the host does not have.
pub(crate) fn mistaken_tls_policy(state: &State, host: &str, namespace: &str) -> Option<ObjectKey> {
    let all = &state.routes.tls_policies;
    // `tls_for` has refused a host that is over a limit.
    let name = targets_with_policies(state, host, namespace)
        .ok()?
        .into_iter()
        .find_map(|key| {
            let ports = ports_of(state, &key)?;
            let names_missing_port = |target: &Target| {
                let is_missing = |name: &String| ports.iter().all(|port| port.name != *name);
                target.key.as_ref() == Ok(&key) && target.port.as_ref().is_some_and(is_missing)
            };
            let with_missing_port = all.by_target.get(&key).find(|name| {
                all.get(name)
                    .is_some_and(|policy| policy.targets.iter().any(names_missing_port))
            });
            with_missing_port.or_else(|| all.by_intended_target.get(&key).next())
        })?;
    Some(name.key(Kind::BackendTLSPolicy))
}

/// Any policy that targets a Service, even one of the type ExternalName.
pub(crate) fn policy_of_service(state: &State, service: &NamespacedName) -> Option<ObjectKey> {
    let name = state
        .routes
        .tls_policies
        .by_target
        .get(&ParentKey::Service(service.clone()))
        .next()?;
    Some(name.key(Kind::BackendTLSPolicy))
}

/// Those of [`targets_of_host`] that a policy may be meant for.
///
/// # Errors
/// If some entries or policies are not read, because they are too many. One of them might ask for TLS.
fn targets_with_policies(
    state: &State,
    host: &str,
    namespace: &str,
) -> Result<Vec<ParentKey>, String> {
    let all = &state.routes.tls_policies;
    let reads_entries = all.for_entries.contains_key(namespace);
    if reads_entries
        && state
            .workloads
            .entries
            .has_excess_claimants(host, namespace)
    {
        return Err(format!(
            "the BackendTLSPolicies of {host} cannot be applied: more than {} ServiceEntries of {namespace} have that host",
            ServiceEntries::MAX_CLAIMANTS
        ));
    }

    targets_of_host(state, host, namespace)
        .take_while(|key| reads_entries || matches!(key, ParentKey::Service(_)))
        .map(|key| all.check_count(&key).map(|()| key))
        .collect()
}

/// The Service and the ServiceEntries of a namespace that have a host.
pub(crate) fn targets_of_host(
    state: &State,
    host: &str,
    namespace: &str,
) -> impl Iterator<Item = ParentKey> {
    let service = state.mesh().parse_hostname(host).map(ParentKey::Service);
    let entries = state.workloads.entries.claimants_in(host, namespace);
    let entries = entries.map(|(name, _)| ParentKey::ServiceEntry(name.clone()));
    let keys = service.into_iter().chain(entries);
    keys.filter(move |key| *key.name().namespace == *namespace)
}

/// The oldest policy that targets this port of a service, or the whole service if `port` is `None`.
fn oldest_tls_policy<'s>(
    state: &'s State,
    key: &ParentKey,
    port: Option<&str>,
) -> Option<(&'s NamespacedName, &'s BackendTls)> {
    let all = &state.routes.tls_policies;
    let policies = all
        .by_target
        .get(key)
        .filter_map(|name| all.objects.get_key_value(name));
    let is_target =
        |target: &Target| target.key.as_ref() == Ok(key) && target.port.as_deref() == port;
    policies
        .filter(|(_, policy)| policy.targets.iter().any(is_target))
        .min_by_key(|(name, policy)| (policy.created, *name))
}

/// Builds the TLS settings of a policy.
///
/// # Errors
/// A Gateway API condition reason and a message, if the policy is invalid.
fn build_tls(state: &State, policy: &BackendTls) -> Result<wire::Tls, (&'static str, String)> {
    if let Some(message) = &policy.invalid {
        return Err(("Invalid", message.clone()));
    }
    let (roots, errors) = ca_certificates(state, policy);
    let ca_certificates = match &policy.ca_certs {
        CaCerts::System => String::new(),
        CaCerts::ConfigMaps(_) if roots.is_empty() => {
            let messages: Vec<String> = errors.into_iter().map(|(_, messages)| messages).collect();
            return Err(("NoValidCACertificate", summarize(&messages)));
        }
        CaCerts::ConfigMaps(_) if roots.len() > MAX_CA_BYTES => {
            let message = format!("its certificates are longer than {MAX_CA_BYTES} bytes together");
            return Err(("NoValidCACertificate", message));
        }
        CaCerts::ConfigMaps(_) => roots,
    };

    Ok(wire::Tls {
        server_name: policy.server_name.clone(),
        subject_alt_names: policy.sans.clone(),
        given_authorities: ca_certificates,
        ..wire::Tls::default()
    })
}

/// The PEM certificates that a policy references, and an error for each unresolved reference.
fn ca_certificates(state: &State, policy: &BackendTls) -> (String, Vec<(&'static str, String)>) {
    let mut roots = String::new();
    let mut errors = Vec::new();
    let CaCerts::ConfigMaps(listed) = &policy.ca_certs else {
        return (roots, errors);
    };

    for (position, reference) in listed.iter().enumerate() {
        let path = format!("spec.validation.caCertificateRefs[{position}]");
        let result = match reference {
            Err(message) => Err(("InvalidKind", format!("{path}: {message}"))),
            Ok(name) => state
                .routes
                .bundles
                .certificates(name)
                .map_err(|message| (INVALID_REFERENCE, format!("{path}: {message}"))),
        };
        match result {
            Ok(pem) => {
                roots += pem;
                roots += "\n";
            }
            Err(error) => errors.push(error),
        }
    }
    (roots, errors)
}

/// The status of a policy for each of its targets, and for each gateway that connects to one.
fn ancestors(state: &State, name: &NamespacedName, policy: &BackendTls) -> Vec<ParentStatus> {
    let (_, errors) = ca_certificates(state, policy);
    let refs = match errors.first() {
        None => status::refs_resolved(),
        Some((reason, _)) => {
            let messages: Vec<&String> = errors.iter().map(|(_, messages)| messages).collect();
            status::refs_unresolved(reason, summarize(&messages))
        }
    };
    let status = |reference, accepted| ParentStatus {
        reference,
        conditions: vec![accepted, refs.clone()],
    };

    let mut parents = Vec::new();
    let mut gateways = BTreeMap::new();
    for target in &policy.targets {
        let accepted = tls_accepted(state, name, policy, target);
        let hosts = target.key.iter().flat_map(|key| hostnames_of(state, key));
        // A Gateway's entry shows the first of its targets that is not accepted.
        for gateway in hosts.flat_map(|host| state.ingress.routes.gateways_using(&host)) {
            let shown = gateways.entry(gateway).or_insert_with(|| accepted.clone());
            if shown.verdict == Verdict::True {
                shown.clone_from(&accepted);
            }
        }
        parents.push(status(target.reference.clone(), accepted));
    }

    gateways.retain(|gateway, _| state.workloads.gateways.get(gateway).is_some());
    parents.extend(gateways.into_iter().map(|(gateway, accepted)| {
        let reference = ParentReference {
            group: Some(Kind::Gateway.group().to_owned()),
            kind: Some(Kind::Gateway.name().to_owned()),
            namespace: Some(gateway.namespace.to_string()),
            name: gateway.name.to_string(),
            ..ParentReference::default()
        };
        status(reference, accepted)
    }));
    parents
}

fn tls_accepted(
    state: &State,
    name: &NamespacedName,
    policy: &BackendTls,
    target: &Target,
) -> Condition {
    let rejected = |reason, message: String| status::accepted(Verdict::False, reason, message);
    let key = match &target.key {
        Ok(key) => key,
        Err(message) => return rejected("Invalid", message.clone()),
    };

    let Some(ports) = ports_of(state, key) else {
        let host = state
            .mesh()
            .hostname(&key.name().namespace, &key.name().name);
        if let Some(target) = state.workloads.services.alias_targets(&host).last() {
            return rejected(
                "Invalid",
                format!(
                    "{} is an ExternalName Service: target the owner of {target}",
                    key.name()
                ),
            );
        }
        return rejected(
            "TargetNotFound",
            format!("there is no service {}", key.name()),
        );
    };
    if let Some(port) = &target.port
        && !ports.iter().any(|candidate| candidate.name == *port)
    {
        let message = format!("{} has no port named {port:?}", key.name());
        return rejected("TargetNotFound", message);
    }

    if let Err(message) = state.routes.tls_policies.check_count(key) {
        return rejected("Invalid", message);
    }
    match oldest_tls_policy(state, key, target.port.as_deref()) {
        Some((other, _)) if other != name => {
            let message = format!("BackendTLSPolicy {other} is older and takes precedence");
            return rejected("Conflicted", message);
        }
        _ => {}
    }
    match build_tls(state, policy) {
        Err((reason, message)) => rejected(
            reason,
            format!("{message}: no traffic is sent to the target"),
        ),
        Ok(_) => status::accepted(Verdict::True, "Accepted", summarize(&policy.warnings)),
    }
}

impl BackendTls {
    /// The services that its valid references name.
    pub(crate) fn target_keys(&self) -> impl Iterator<Item = &ParentKey> {
        self.targets.iter().flat_map(|target| &target.key)
    }

    fn bundles(&self) -> impl Iterator<Item = &NamespacedName> {
        let listed = match &self.ca_certs {
            CaCerts::System => [].as_slice(),
            CaCerts::ConfigMaps(listed) => listed,
        };
        listed.iter().flatten()
    }
}

/// The ports of a Service or ServiceEntry.
fn ports_of<'s>(state: &'s State, key: &ParentKey) -> Option<&'s [ServicePort]> {
    match key {
        ParentKey::Service(name) => Some(&state.workloads.services.get(name)?.ports),
        ParentKey::ServiceEntry(name) => Some(&state.workloads.entries.get(name)?.ports),
        ParentKey::EgressNetwork(_) => None,
    }
}
