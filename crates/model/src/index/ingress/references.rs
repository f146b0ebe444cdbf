// SPDX-License-Identifier: Apache-2.0
//! Secrets, and the resolution of a gateway's references to Secrets and ConfigMaps.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::Kind;
use proto::waypoint as wire;

use crate::index::consent::{NOT_PERMITTED, Referrer, permit_reference};
use crate::index::engine::Table;
use crate::index::state::{Change, Component, State};
use crate::input::gateway_api::backend_tls::check_certificates;
use crate::input::gateway_api::listener::{CoreReference, Refusal};
use crate::input::gateway_api::secret::{KeyPair, key_pair};
use crate::object::NamespacedName;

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
    /// The CA certificates for clients, if it has any.
    authorities: Option<Result<String, String>>,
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

    /// The CA certificates of the first of these Secrets that has any, or why there are none.
    pub(crate) fn authorities(&self, names: &[NamespacedName]) -> Result<&str, String> {
        for name in names {
            if let Some(authorities) = self
                .objects
                .get(name)
                .and_then(|secret| secret.authorities.as_ref())
            {
                return authorities
                    .as_deref()
                    .map_err(|reason| format!("Secret {name}: {reason}"));
            }
        }
        if let Some(name) = names.iter().find(|name| self.unread.contains_key(name)) {
            return Err(self.describe_missing(name));
        }
        let names: Vec<_> = names.iter().map(|name| &*name.name).collect();
        Err(format!(
            "there is no ca.crt in Secret {}",
            names.join(" or ")
        ))
    }

    /// The bytes that a gateway is sent of a Secret.
    pub(crate) fn key_pair_bytes(&self, name: &NamespacedName) -> usize {
        self.key_pair(name)
            .map_or(0, |pair| pair.message.chain.len() + pair.message.key.len())
    }
}

fn authorities(secret: &kinds::Secret) -> Option<Result<String, String>> {
    let pem = secret.get("cacert").or_else(|| secret.get("ca.crt"))?;
    Some(match secret.get("crl").or_else(|| secret.get("ca.crl")) {
        Some(_) => Err("it has a revocation list, which is not supported".to_owned()),
        None => check_certificates(&pem),
    })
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
                authorities: authorities(object),
            });
            self.objects.set(change.name, after, change.work);
        }
    }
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

/// Resolves a reference to a certificate into the name of its Secret. `reason` is that of a reference that is
/// permitted but invalid.
pub(crate) fn resolve_certificate(
    state: &State,
    from: Referrer<'_>,
    reference: &CoreReference,
    reason: &'static str,
    referenced: &mut Referenced,
) -> Result<NamespacedName, Refusal> {
    let target = reference.target.as_ref();
    let name = target.map_err(|message| refusal(reference, reason, message))?;
    permit_reference(state, from, Kind::Secret, name)
        .map_err(|message| refusal(reference, NOT_PERMITTED, &message))?;
    referenced.secrets.insert(name.clone());
    state
        .ingress
        .secrets
        .key_pair(name)
        .map_err(|message| refusal(reference, reason, &message))?;
    Ok(name.clone())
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
    permit_reference(state, from, Kind::ConfigMap, name)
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
