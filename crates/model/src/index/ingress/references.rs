// SPDX-License-Identifier: Apache-2.0
//! ReferenceGrants and Secrets, and the resolution of a gateway's references to Secrets and ConfigMaps.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::Kind;
use proto::waypoint as wire;

use crate::index::engine::Table;
use crate::index::state::{Change, Component, State};
use crate::input::gateway_api::listener::{CoreReference, Refusal};
use crate::input::gateway_api::secret::{KeyPair, key_pair};
use crate::object::NamespacedName;

pub(crate) const NOT_PERMITTED: &str = "RefNotPermitted";

/// The Secrets that gateways and plugins refer to.
#[derive(Debug, Default)]
pub(crate) struct Secrets {
    objects: Table<NamespacedName, Secret>,
    /// Why a referenced Secret is not read.
    pub(crate) unread: Table<NamespacedName, String>,
}

/// A Secret and the result of its validation.
#[derive(Debug, PartialEq)]
struct Secret {
    object: Arc<kinds::Secret>,
    key_pair: Result<KeyPair, String>,
}

impl Secrets {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&kinds::Secret> {
        Some(&self.objects.get(name)?.object)
    }

    /// Why [`Self::get`] does not find a Secret.
    pub(crate) fn describe_missing(&self, name: &NamespacedName) -> String {
        match self.unread.get(name) {
            Some(reason) => format!("Secret {name} is not read: {reason}"),
            None => format!("there is no Secret {name}"),
        }
    }

    /// The certificate and key in a Secret, or why there are none.
    pub(crate) fn key_pair(&self, name: &NamespacedName) -> Result<&KeyPair, String> {
        let secret = self
            .objects
            .get(name)
            .ok_or_else(|| self.describe_missing(name))?;
        secret
            .key_pair
            .as_ref()
            .map_err(|error| format!("Secret {name}: {error}"))
    }
}

impl Component for Secrets {
    const KINDS: &[Kind] = &[Kind::Secret];

    fn apply(&mut self, change: &mut Change<'_>) {
        let object = change.object::<kinds::Secret>();
        // Secrets are polled, and validating a key is slow.
        if self.get(change.name) != object.map(|object| &**object) {
            let after = object.map(|object| Secret {
                object: object.clone(),
                key_pair: key_pair(object),
            });
            self.objects.set(change.name, after, change.work);
        }
    }
}

/// The ReferenceGrants.
#[derive(Debug, Default)]
pub(crate) struct ReferenceGrants {
    objects: Table<NamespacedName, kinds::ReferenceGrantSpec>,
}

impl ReferenceGrants {
    /// Checks that a reference stays within its namespace, or that a ReferenceGrant permits it.
    pub(crate) fn permit(
        &self,
        from: Referrer<'_>,
        kind: Kind,
        target: &NamespacedName,
    ) -> Result<(), String> {
        if *target.namespace == *from.namespace {
            return Ok(());
        }

        let is = |expected: Kind, group: &str, kind: &str| {
            expected.group() == group && expected.name() == kind
        };
        for (_, grant) in self.objects.in_namespace(&target.namespace) {
            let has_source = grant.from.iter().any(|source| {
                is(from.kind, &source.group, &source.kind) && source.namespace == from.namespace
            });
            let has_target = grant.to.iter().any(|to| {
                is(kind, &to.group, &to.kind)
                    && to.name.as_deref().is_none_or(|name| *name == *target.name)
            });
            if has_source && has_target {
                return Ok(());
            }
        }
        Err(format!(
            "no ReferenceGrant lets {}s in {} refer to {kind} {target}",
            from.kind, from.namespace
        ))
    }
}

impl Component for ReferenceGrants {
    const KINDS: &[Kind] = &[Kind::ReferenceGrant];

    fn apply(&mut self, change: &mut Change<'_>) {
        let after = change
            .object::<kinds::ReferenceGrant>()
            .map(|grant| grant.spec.clone());
        self.objects.set(change.name, after, change.work);
    }
}

/// The object that holds a reference.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Referrer<'a> {
    pub(crate) kind: Kind,
    pub(crate) namespace: &'a str,
}

/// The objects that a gateway's permitted references name, whether they exist or not.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Referenced {
    pub(crate) secrets: BTreeSet<NamespacedName>,
    pub(crate) bundles: BTreeSet<NamespacedName>,
}

/// Says so if a listener has certificates, and none is for its hostname.
pub(crate) fn uncovered_hostname(state: &State, listener: &wire::Listener) -> Option<String> {
    let secrets = &listener.tls.as_ref()?.certificates;
    let hostname = &listener.hostname;
    let covers = |secret: &String| {
        secret.split_once('/').is_some_and(|(namespace, name)| {
            let pair = state
                .ingress
                .secrets
                .key_pair(&NamespacedName::new(namespace, name));
            pair.is_ok_and(|pair| pair.covers(hostname))
        })
    };
    (!hostname.is_empty() && !secrets.is_empty() && !secrets.iter().any(covers)).then(|| {
        let secrets = secrets.join(" or ");
        format!("the certificate in Secret {secrets} is not for {hostname}")
    })
}

/// Resolves a reference to a certificate into the name of its GatewaySecret. `reason` is that of a reference that is
/// permitted but invalid.
pub(crate) fn resolve_certificate(
    state: &State,
    from: Referrer<'_>,
    reference: &CoreReference,
    reason: &'static str,
    referenced: &mut Referenced,
) -> Result<String, Refusal> {
    let target = reference.target.as_ref();
    let name = target.map_err(|message| refusal(reference, reason, message))?;
    state
        .ingress
        .grants
        .permit(from, Kind::Secret, name)
        .map_err(|message| refusal(reference, NOT_PERMITTED, &message))?;
    referenced.secrets.insert(name.clone());
    state
        .ingress
        .secrets
        .key_pair(name)
        .map_err(|message| refusal(reference, reason, &message))?;
    Ok(name.to_string())
}

/// Resolves a reference to a ConfigMap into its CA certificates.
pub(crate) fn resolve_authorities<'s>(
    state: &'s State,
    from: Referrer<'_>,
    reference: &CoreReference,
    referenced: &mut Referenced,
) -> Result<&'s str, Refusal> {
    let target = reference.target.as_ref();
    let name = target.map_err(|message| refusal(reference, "InvalidCACertificateKind", message))?;
    state
        .ingress
        .grants
        .permit(from, Kind::ConfigMap, name)
        .map_err(|message| refusal(reference, NOT_PERMITTED, &message))?;
    referenced.bundles.insert(name.clone());
    state
        .routes
        .bundles
        .certificates(name)
        .map_err(|message| refusal(reference, "InvalidCACertificateRef", &message))
}

fn refusal(reference: &CoreReference, reason: &'static str, message: &str) -> Refusal {
    Refusal::new(reason, format!("{}: {message}", reference.field))
}
