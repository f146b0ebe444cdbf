// SPDX-License-Identifier: Apache-2.0
//! BackendTLSPolicies and their CA bundles in the index: what a change marks dirty, the TLS origination settings of a
//! service port, and the status of a policy.

use std::collections::{BTreeMap, BTreeSet};

use kinds::{Kind, ParentReference};
use proto::waypoint as wire;

use crate::index::links::relink;
use crate::index::store::replace;
use crate::index::{Derived, DirtyKey, Index};
use crate::input::gateway_api::backend_tls::{BackendTls, CaCerts, MAX_CA_BYTES, Target};
use crate::input::kubernetes::service::ServicePort;
use crate::input::route::status::ParentStatus;
use crate::input::route::{Host, ParentKey, ResolveError, status};
use crate::object::NamespacedName;
use crate::status::{Condition, Verdict, summarize};

const INVALID_REFERENCE: &str = "InvalidCACertificateRef";

impl Index {
    pub(in crate::index) fn set_tls_policy(
        &mut self,
        name: &NamespacedName,
        policy: Option<BackendTls>,
    ) {
        let before = replace(&mut self.store.tls_policies, name, policy.clone());
        if before == policy {
            return;
        }
        let keys = |policy: Option<&BackendTls>| -> BTreeSet<ParentKey> {
            let keys = policy.into_iter().flat_map(BackendTls::target_keys);
            keys.cloned().collect()
        };
        let (before, after) = (keys(before.as_ref()), keys(policy.as_ref()));
        let by_target = &mut self.store.tls_policies_by_target;
        relink(by_target, name, &before, &after);
        self.dirty.insert(DirtyKey::TlsPolicy(name.clone()));
        for key in before.union(&after) {
            self.mark_tls_target(key);
        }
    }

    /// Applies the CA bundle of a ConfigMap. `None` means that the ConfigMap does not exist.
    pub(in crate::index) fn apply_bundle(
        &mut self,
        name: &NamespacedName,
        bundle: Option<Result<String, String>>,
    ) {
        if replace(&mut self.store.bundles, name, bundle.clone()) == bundle {
            return;
        }
        self.mark_gateways_referencing(|referenced| referenced.bundles.contains(name));
        let policies = self.store.tls_policies.iter();
        let dependents = policies.filter(|(_, policy)| policy.bundles().any(|used| used == name));
        let dependents: Vec<(NamespacedName, Vec<ParentKey>)> = dependents
            .map(|(name, policy)| (name.clone(), policy.target_keys().cloned().collect()))
            .collect();
        for (policy, keys) in dependents {
            self.dirty.insert(DirtyKey::TlsPolicy(policy));
            for key in &keys {
                self.mark_tls_target(key);
            }
        }
    }

    /// The ConfigMaps that policies and ingress gateways reference.
    pub fn referenced_bundles(&self) -> BTreeSet<NamespacedName> {
        let policies = self.store.tls_policies.values();
        let gateways = self.store.ingress.resolved.values();
        let of_gateways = gateways.flat_map(|gateway| &gateway.referenced.bundles);
        policies
            .flat_map(BackendTls::bundles)
            .chain(of_gateways)
            .cloned()
            .collect()
    }

    /// Marks the status of the BackendTLSPolicies for a service.
    pub(in crate::index) fn mark_tls_policies_for(&mut self, key: &ParentKey) {
        let policies = self.store.tls_policies_by_target.get(key);
        let policies = policies.into_iter().flatten().cloned();
        self.dirty.extend(policies.map(DirtyKey::TlsPolicy));
    }

    /// Marks the status of the BackendTLSPolicies for the services that have a host.
    pub(super) fn mark_tls_policies_of_host(&mut self, host: &str) {
        let service = self.parse_service_host(host).map(ParentKey::Service);
        let entries = self.claimants(host);
        let entries = entries.map(|(name, _)| ParentKey::ServiceEntry(name.clone()));
        for key in service.into_iter().chain(entries).collect::<Vec<_>>() {
            self.mark_tls_policies_for(&key);
        }
    }

    /// Marks a service, its BackendTLSPolicies and the routes to it.
    fn mark_tls_target(&mut self, key: &ParentKey) {
        self.mark_tls_policies_for(key);
        self.dirty.insert(DirtyKey::from_parent(key));
        for host in self.hostnames_of(key) {
            self.mark_routes_matching(&host);
        }
    }

    /// The TLS origination settings for a port of `host`, from a policy in `namespace`, which owns the host.
    ///
    /// # Errors
    /// If the applicable policy is invalid.
    pub(in crate::index) fn tls_for(
        &self,
        host: &str,
        namespace: &str,
        port: u16,
    ) -> Result<Option<wire::Tls>, ResolveError> {
        if self.store.tls_policies.is_empty() {
            return Ok(None);
        }
        let service = self.parse_service_host(host).map(ParentKey::Service);
        let entries = self.claimants(host).map(|(name, _)| name.clone());
        let keys = service
            .into_iter()
            .chain(entries.map(ParentKey::ServiceEntry));
        let keys = keys.filter(|key| *key.name().namespace == *namespace);
        let policies = keys.filter_map(|key| {
            let ports = self.ports_of(&key)?;
            let port = ports.iter().find(|candidate| candidate.port == port)?;
            let for_port = self.oldest_tls_policy(&key, Some(&port.name));
            for_port.or_else(|| self.oldest_tls_policy(&key, None))
        });
        let Some((name, policy)) = policies.min_by_key(|(name, policy)| (policy.created, *name))
        else {
            return Ok(None);
        };
        let tls = self.build_tls(policy).map(Some);
        tls.map_err(|(_, message)| {
            let message = format!("BackendTLSPolicy {name} cannot be applied: {message}");
            ResolveError::new(ResolveError::PROTOCOL, message)
        })
    }

    /// The oldest policy that targets this port of a service, or the whole service if `port` is `None`.
    fn oldest_tls_policy(
        &self,
        key: &ParentKey,
        port: Option<&str>,
    ) -> Option<(&NamespacedName, &BackendTls)> {
        let policies = self.store.tls_policies_by_target.get(key)?;
        let policies = policies
            .iter()
            .filter_map(|name| self.store.tls_policies.get_key_value(name));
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
    fn build_tls(&self, policy: &BackendTls) -> Result<wire::Tls, (&'static str, String)> {
        if let Some(message) = &policy.invalid {
            return Err(("Invalid", message.clone()));
        }
        let (roots, errors) = self.ca_certificates(policy);
        let ca_certificates = match &policy.ca_certs {
            CaCerts::System => String::new(),
            CaCerts::ConfigMaps(_) if roots.is_empty() => {
                let messages: Vec<String> =
                    errors.into_iter().map(|(_, messages)| messages).collect();
                return Err(("NoValidCACertificate", summarize(&messages)));
            }
            CaCerts::ConfigMaps(_) if roots.len() > MAX_CA_BYTES => {
                let message =
                    format!("its certificates are longer than {MAX_CA_BYTES} bytes together");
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
    fn ca_certificates(&self, policy: &BackendTls) -> (String, Vec<(&'static str, String)>) {
        let (mut roots, mut errors) = (String::new(), Vec::new());
        let CaCerts::ConfigMaps(listed) = &policy.ca_certs else {
            return (roots, errors);
        };
        for (position, reference) in listed.iter().enumerate() {
            let path = format!("spec.validation.caCertificateRefs[{position}]");
            let result = match reference {
                Err(message) => Err(("InvalidKind", format!("{path}: {message}"))),
                Ok(name) => match self.store.bundles.get(name) {
                    None => Err((
                        INVALID_REFERENCE,
                        format!("{path}: there is no ConfigMap {name}"),
                    )),
                    Some(Err(message)) => Err((
                        INVALID_REFERENCE,
                        format!("{path}: ConfigMap {name}: {message}"),
                    )),
                    Some(Ok(pem)) => Ok(pem),
                },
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

    pub(in crate::index) fn derive_tls_policy(&self, name: &NamespacedName) -> Option<Derived> {
        let policy = self.store.tls_policies.get(name)?;
        let (_, errors) = self.ca_certificates(policy);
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
        let (mut parents, mut gateways) = (Vec::new(), BTreeMap::new());
        for target in &policy.targets {
            let accepted = self.tls_accepted(name, policy, target);
            let hosts = target.key.iter().flat_map(|key| self.hostnames_of(key));
            // A Gateway's entry shows the first of its targets that is not accepted.
            for gateway in hosts.flat_map(|host| self.gateways_using(host)) {
                let shown = gateways.entry(gateway).or_insert_with(|| accepted.clone());
                if shown.verdict == Verdict::True {
                    shown.clone_from(&accepted);
                }
            }
            parents.push(status(target.reference.clone(), accepted));
        }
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
        Some(Derived {
            parents,
            ..Derived::default()
        })
    }

    fn tls_accepted(
        &self,
        name: &NamespacedName,
        policy: &BackendTls,
        target: &Target,
    ) -> Condition {
        let rejected = |reason, message: String| status::accepted(Verdict::False, reason, message);
        let key = match &target.key {
            Ok(key) => key,
            Err(message) => return rejected("Invalid", message.clone()),
        };
        let Some(ports) = self.ports_of(key) else {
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
        match self.oldest_tls_policy(key, target.port.as_deref()) {
            Some((other, _)) if other != name => {
                let message = format!("BackendTLSPolicy {other} is older and takes precedence");
                return rejected("Conflicted", message);
            }
            _ => {}
        }
        match self.build_tls(policy) {
            Err((reason, message)) => rejected(
                reason,
                format!("{message}: no traffic is sent to the target"),
            ),
            Ok(_) => status::accepted(Verdict::True, "Accepted", summarize(&policy.warnings)),
        }
    }

    /// The ports of a Service or ServiceEntry.
    fn ports_of(&self, key: &ParentKey) -> Option<&[ServicePort]> {
        let ns = self.store.objects_in(&key.name().namespace)?;
        Some(match key {
            ParentKey::Service(name) => &ns.services.get(&name.name)?.ports,
            ParentKey::ServiceEntry(name) => &ns.entries.get(&name.name)?.ports,
            ParentKey::EgressNetwork(_) => return None,
        })
    }

    /// The hostnames of a Service or ServiceEntry.
    pub(in crate::index) fn hostnames_of(&self, key: &ParentKey) -> Vec<Host> {
        match key {
            ParentKey::Service(name) => {
                vec![self.mesh.hostname(&name.namespace, &name.name).into()]
            }
            ParentKey::ServiceEntry(name) => {
                let ns = self.store.objects_in(&name.namespace);
                let entry = ns.and_then(|ns| ns.entries.get(&name.name));
                entry.map_or_else(Vec::new, |entry| entry.hosts.to_vec())
            }
            ParentKey::EgressNetwork(name) => {
                vec![crate::input::linkerd::egress::hostname(name).into()]
            }
        }
    }
}

impl BackendTls {
    /// The services that its valid references name.
    pub(in crate::index) fn target_keys(&self) -> impl Iterator<Item = &ParentKey> {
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
