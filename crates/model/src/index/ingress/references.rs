// SPDX-License-Identifier: Apache-2.0
//! Secrets, and the resolution of a gateway's references to Secrets and ConfigMaps.

use std::collections::BTreeSet;
use std::sync::Arc;

use kinds::Kind;
use prost::Message as _;
use proto::waypoint as wire;

use crate::index::consent::{NOT_PERMITTED, Referrer, permit_reference};
use crate::index::engine::Table;
use crate::index::state::{Change, Component, State};
use crate::index::unread::{Unread, describe_missing};
use crate::input::gateway_api::backend_tls::{check_certificates, check_revocation_lists};
use crate::input::gateway_api::listener::{CoreReference, Refusal};
use crate::input::gateway_api::pem_files::CRL_HEADER;
use crate::input::gateway_api::report::PENDING;
use crate::input::gateway_api::secret::{KeyPair, key_pair};
use crate::object::NamespacedName;
use crate::output::xds::Content;

/// The Secrets that gateways and plugins refer to.
#[derive(Debug, Default)]
pub(crate) struct Secrets {
    objects: Table<NamespacedName, Secret>,
    /// Why a referenced Secret is not read.
    pub(crate) unread: Table<NamespacedName, Unread>,
}

/// A Secret and the result of its validation.
#[derive(Debug, PartialEq)]
struct Secret {
    object: Arc<kinds::Secret>,
    key_pair: Result<KeyPair, String>,
    /// The CA certificates for clients and then the revocation lists, if it has either.
    authorities: Option<Result<String, String>>,
}

/// Why a Secret gives no key pair, with the message for its status.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoKeyPair {
    #[error("{0}")]
    Absent(String),
    /// A renewal may have written half of it.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unknown(String),
}

impl NoKeyPair {
    /// Whether a gateway goes on using the last valid key pair, if it has one.
    pub(crate) fn keeps_previous(&self) -> bool {
        !matches!(self, Self::Absent(_))
    }
}

/// A resolved reference to a certificate.
pub(crate) struct Certificate {
    /// The Secret that the gateway uses. It may have a key pair of it although the reference is refused.
    pub(crate) secret: Option<NamespacedName>,
    pub(crate) refusal: Option<Refusal>,
}

impl Secrets {
    pub(crate) fn get(&self, name: &NamespacedName) -> Option<&kinds::Secret> {
        Some(&self.objects.get(name)?.object)
    }

    /// Why [`Self::get`] does not find a Secret.
    pub(crate) fn describe_missing(&self, name: &NamespacedName) -> String {
        describe_missing(&name.key(Kind::Secret), self.unread.get(name))
    }

    /// Whether a Secret has not been read yet.
    pub(crate) fn is_unknown(&self, name: &NamespacedName) -> bool {
        matches!(self.unread.get(name), Some(Unread::Unknown { .. }))
    }

    /// Whether a Secret is unread or invalid, so that only a gateway pod may still have its key pair.
    pub(crate) fn is_unavailable(&self, name: &NamespacedName) -> bool {
        self.key_pair(name)
            .is_err_and(|error| error.keeps_previous())
    }

    /// The certificate and key in a Secret, or why there are none.
    pub(crate) fn key_pair(&self, name: &NamespacedName) -> Result<&KeyPair, NoKeyPair> {
        match self.objects.get(name).map(|secret| &secret.key_pair) {
            Some(Ok(pair)) => Ok(pair),
            Some(Err(error)) => Err(NoKeyPair::Invalid(format!("Secret {name}: {error}"))),
            None if self.is_unknown(name) => Err(NoKeyPair::Unknown(self.describe_missing(name))),
            None => Err(NoKeyPair::Absent(self.describe_missing(name))),
        }
    }

    /// The GatewaySecret for a Secret.
    pub(crate) fn content(&self, name: &NamespacedName) -> Content {
        match self.key_pair(name) {
            Ok(pair) => Content::Present(pair.message.encode_to_vec().into()),
            Err(NoKeyPair::Invalid(_) | NoKeyPair::Unknown(_)) => Content::Unknown,
            Err(NoKeyPair::Absent(_)) => Content::Absent,
        }
    }

    /// The CA certificates of a Secret, or why they are not known. Empty if it has none, or does not exist.
    pub(crate) fn own_authorities(&self, name: &NamespacedName) -> Result<&str, String> {
        match (self.objects.get(name), self.unread.get(name)) {
            (Some(secret), None) => match &secret.authorities {
                Some(Ok(pem)) => Ok(pem),
                Some(Err(reason)) => Err(format!("Secret {name}: {reason}")),
                None => Ok(""),
            },
            (_, Some(unread)) => unread
                .stored_authorities()
                .ok_or_else(|| self.describe_missing(name)),
            (None, None) => Ok(""),
        }
    }

    /// The CA certificates of the first of these Secrets that has any, or why there are none. An unread Secret may have
    /// some, so the later ones do not replace it. Their revocation lists count too.
    pub(crate) fn authorities(&self, names: &[NamespacedName]) -> Result<Vec<&str>, String> {
        for (position, name) in names.iter().enumerate() {
            let pem = self.own_authorities(name)?;
            if !pem.is_empty() {
                let later = names[position + 1..].iter();
                let lists = later.filter_map(|name| self.revocation_lists(name).ok());
                return Ok([pem].into_iter().chain(lists).collect());
            }
        }
        let names: Vec<_> = names.iter().map(|name| &*name.name).collect();
        Err(format!(
            "there is no ca.crt in Secret {}",
            names.join(" or ")
        ))
    }

    /// The revocation lists of a Secret, or why there are none.
    pub(crate) fn revocation_lists(&self, name: &NamespacedName) -> Result<&str, String> {
        let pem = self.own_authorities(name)?;
        match pem.find(CRL_HEADER) {
            Some(start) => Ok(&pem[start..]),
            None if self.get(name).is_none() => Err(self.describe_missing(name)),
            None => Err(format!("there is no ca.crl in Secret {name}")),
        }
    }

    /// The bytes that a gateway is sent of a Secret.
    pub(crate) fn key_pair_bytes(&self, name: &NamespacedName) -> usize {
        self.key_pair(name)
            .map_or(0, |pair| pair.message.chain.len() + pair.message.key.len())
    }
}

fn authorities(secret: &kinds::Secret) -> Option<Result<String, String>> {
    let certificates = secret.get("cacert").or_else(|| secret.get("ca.crt"));
    let lists = secret.get("crl").or_else(|| secret.get("ca.crl"));

    // Without an error, the CA of the server's own Secret would be trusted, or revoked clients.
    let name = secret.metadata.name.as_deref().unwrap_or_default();
    if certificates.is_none() && name.ends_with("-cacert") {
        return Some(Err("there is no ca.crt or cacert".to_owned()));
    }
    if lists.is_none()
        && secret
            .keys()
            .iter()
            .any(|key| matches!(*key, "crl" | "ca.crl"))
    {
        return Some(Err("the revocation list is empty".to_owned()));
    }

    let parts = [
        certificates.map(|pem| check_certificates(&pem)),
        lists.map(|pem| check_revocation_lists(&pem)),
    ];
    parts
        .iter()
        .any(Option::is_some)
        .then(|| parts.into_iter().flatten().collect())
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
    let hostname = &listener.hostname;
    let names = listener.tls.as_ref()?.certificates.iter();
    let valid = names.filter_map(|secret| {
        let (namespace, name) = secret.split_once('/')?;
        let pair = state
            .ingress
            .secrets
            .key_pair(&NamespacedName::new(namespace, name));
        Some((secret.as_str(), pair.ok()?))
    });
    let (secrets, pairs): (Vec<_>, Vec<_>) = valid.unzip();

    let is_covered = pairs.iter().any(|pair| pair.covers(hostname));
    (!hostname.is_empty() && !secrets.is_empty() && !is_covered).then(|| {
        let secrets = secrets.join(" or ");
        format!("the certificate in Secret {secrets} is not for {hostname}")
    })
}

/// Resolves a reference to a certificate. `reason` is that of a reference that is
/// permitted but invalid.
pub(crate) fn resolve_certificate(
    state: &State,
    from: Referrer<'_>,
    reference: &CoreReference,
    reason: &'static str,
    referenced: &mut Referenced,
) -> Certificate {
    let refused = |reason, message: &str| Certificate {
        secret: None,
        refusal: Some(refusal(reference, reason, message)),
    };
    let name = match &reference.target {
        Ok(name) => name,
        Err(message) => return refused(reason, message),
    };
    if let Err(message) = permit_reference(state, from, Kind::Secret, name) {
        return refused(NOT_PERMITTED, &message);
    }
    referenced.secrets.insert(name.clone());

    let error = state.ingress.secrets.key_pair(name).err();
    let is_used = error.as_ref().is_none_or(NoKeyPair::keeps_previous);
    Certificate {
        secret: is_used.then(|| name.clone()),
        refusal: error.map(|error| match error {
            NoKeyPair::Unknown(message) => refusal(reference, PENDING, &message),
            _ => refusal(reference, reason, &error.to_string()),
        }),
    }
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
