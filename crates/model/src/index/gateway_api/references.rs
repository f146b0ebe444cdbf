// SPDX-License-Identifier: Apache-2.0
//! ReferenceGrants and Secrets in the index, and the resolution of a gateway's references to Secrets and ConfigMaps.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::Kind;
use proto::waypoint as wire;

use crate::index::Index;
use crate::index::store::replace;
use crate::input::gateway_api::listener::{CoreReference, Refusal};
use crate::input::gateway_api::secret::{KeyPair, key_pair};
use crate::object::NamespacedName;

pub(super) const NOT_PERMITTED: &str = "RefNotPermitted";

/// A Secret and the result of its validation.
#[derive(Debug)]
pub(super) struct Secret {
    object: Arc<kinds::Secret>,
    key_pair: Result<KeyPair, String>,
}

/// The object that holds a reference.
#[derive(Debug, Clone, Copy)]
pub(super) struct Referrer<'a> {
    pub kind: Kind,
    pub namespace: &'a str,
}

/// The objects that a gateway's permitted references name, whether they exist or not.
#[derive(Debug, Default)]
pub(super) struct Referenced {
    pub secrets: BTreeSet<NamespacedName>,
    pub bundles: BTreeSet<NamespacedName>,
}

impl Index {
    pub(in crate::index) fn set_grant(
        &mut self,
        name: &NamespacedName,
        after: Option<kinds::ReferenceGrantSpec>,
    ) {
        let before = replace(&mut self.store.ingress.grants, name, after.clone());
        if before == after {
            return;
        }
        for from in before.iter().chain(&after).flat_map(|grant| &grant.from) {
            self.mark_ingress_in(&from.namespace);
        }
    }

    /// Checks that a reference stays within its namespace, or that a ReferenceGrant permits it.
    pub(super) fn check_grant(
        &self,
        from: Referrer<'_>,
        kind: Kind,
        target: &NamespacedName,
    ) -> Result<(), String> {
        let is = |expected: Kind, group: &str, kind: &str| {
            expected.group() == group && expected.name() == kind
        };
        let permits = |grant: &kinds::ReferenceGrantSpec| {
            let (mut sources, mut targets) = (grant.from.iter(), grant.to.iter());
            sources.any(|source| {
                is(from.kind, &source.group, &source.kind) && source.namespace == from.namespace
            }) && targets.any(|to| {
                is(kind, &to.group, &to.kind)
                    && to.name.as_deref().is_none_or(|name| *name == *target.name)
            })
        };
        let is_granted = || {
            let first = NamespacedName::new(target.namespace.clone(), "");
            let grants = self.store.ingress.grants.range(first..);
            grants
                .take_while(|(name, _)| name.namespace == target.namespace)
                .any(|(_, grant)| permits(grant))
        };
        if *target.namespace == *from.namespace || is_granted() {
            return Ok(());
        }
        Err(format!(
            "no ReferenceGrant lets {}s in {} refer to {kind} {target}",
            from.kind, from.namespace
        ))
    }

    pub(in crate::index) fn set_secret(
        &mut self,
        name: &NamespacedName,
        object: Option<&Arc<kinds::Secret>>,
    ) {
        if self.secret(name) == object.map(|object| &**object) {
            return;
        }
        match object {
            Some(object) => {
                let secret = Secret {
                    object: object.clone(),
                    key_pair: key_pair(object),
                };
                self.store.ingress.secrets.insert(name.clone(), secret)
            }
            None => self.store.ingress.secrets.remove(name),
        };
        self.mark_gateways_referencing(|referenced| referenced.secrets.contains(name));
        self.mark_gateway_workloads(&name.namespace);
        self.mark_plugins_in(&name.namespace);
    }

    pub(in crate::index) fn secret(&self, name: &NamespacedName) -> Option<&kinds::Secret> {
        Some(&self.store.ingress.secrets.get(name)?.object)
    }

    /// The certificate and key in a Secret, or why there are none.
    pub(in crate::index) fn key_pair(&self, name: &NamespacedName) -> Result<&KeyPair, String> {
        let secret = self.store.ingress.secrets.get(name);
        let secret = secret.ok_or_else(|| format!("there is no Secret {name}"))?;
        let key_pair = secret.key_pair.as_ref();
        key_pair.map_err(|error| format!("Secret {name}: {error}"))
    }

    /// Says so if a listener has certificates, and none is for its hostname.
    pub(in crate::index) fn uncovered_hostname(&self, listener: &wire::Listener) -> Option<String> {
        let (secrets, hostname) = (&listener.tls.as_ref()?.certificates, &listener.hostname);
        let covers = |secret: &String| {
            secret.split_once('/').is_some_and(|(namespace, name)| {
                let pair = self.key_pair(&NamespacedName::new(namespace, name));
                pair.is_ok_and(|pair| pair.covers(hostname))
            })
        };
        (!hostname.is_empty() && !secrets.is_empty() && !secrets.iter().any(covers)).then(|| {
            let secrets = secrets.join(" or ");
            format!("the certificate in Secret {secrets} is not for {hostname}")
        })
    }

    /// The Secrets that ingress gateways are permitted to use and refer to, and the pull Secrets of plugins. No other
    /// Secret has to be read.
    pub fn referenced_secrets(&self) -> BTreeSet<NamespacedName> {
        let gateways = self.store.ingress.resolved.values();
        let secrets = gateways.flat_map(|gateway| &gateway.referenced.secrets);
        let secrets = secrets.chain(self.istio_secrets());
        secrets.chain(self.pull_secrets()).cloned().collect()
    }

    pub(super) fn mark_gateways_referencing(&mut self, is_affected: impl Fn(&Referenced) -> bool) {
        let gateways = self.store.ingress.resolved.iter();
        let affected = gateways.filter(|(_, gateway)| is_affected(&gateway.referenced));
        self.dirty_gateways
            .extend(affected.map(|(name, _)| name.clone()));
    }

    /// Resolves a reference to a certificate into the name of its GatewaySecret. `reason` is that of a reference that is
    /// permitted but invalid.
    pub(super) fn resolve_certificate(
        &self,
        from: Referrer<'_>,
        reference: &CoreReference,
        reason: &'static str,
        referenced: &mut Referenced,
    ) -> Result<String, Refusal> {
        let target = reference.target.as_ref();
        let name = target.map_err(|message| refusal(reference, reason, message))?;
        self.check_grant(from, Kind::Secret, name)
            .map_err(|message| refusal(reference, NOT_PERMITTED, &message))?;
        referenced.secrets.insert(name.clone());
        self.key_pair(name)
            .map_err(|message| refusal(reference, reason, &message))?;
        Ok(name.to_string())
    }

    /// Resolves a reference to a ConfigMap into its CA certificates.
    pub(super) fn resolve_authorities(
        &self,
        from: Referrer<'_>,
        reference: &CoreReference,
        referenced: &mut Referenced,
    ) -> Result<&str, Refusal> {
        let target = reference.target.as_ref();
        let name =
            target.map_err(|message| refusal(reference, "InvalidCACertificateKind", message))?;
        self.check_grant(from, Kind::ConfigMap, name)
            .map_err(|message| refusal(reference, NOT_PERMITTED, &message))?;
        referenced.bundles.insert(name.clone());
        let message = match self.store.bundles.get(name) {
            Some(Ok(pem)) => return Ok(pem),
            Some(Err(error)) => format!("ConfigMap {name}: {error}"),
            None => format!("there is no ConfigMap {name}"),
        };
        Err(refusal(reference, "InvalidCACertificateRef", &message))
    }
}

fn refusal(reference: &CoreReference, reason: &'static str, message: &str) -> Refusal {
    Refusal::new(reason, format!("{}: {message}", reference.field))
}
