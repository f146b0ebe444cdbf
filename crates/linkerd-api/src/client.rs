// SPDX-License-Identifier: Apache-2.0
//! The client of a call, and the namespace whose configuration it may read.

use std::fmt;
use std::net::IpAddr;

use identity::tls::linkerd::{peer_identity, peer_name};
use model::index::Index;
use rustls::pki_types::CertificateDer;
use serde::Deserialize;
use spiffe::{LinkerdDomain, SpiffeId};

/// The service account of Linkerd's Destination and Policy controllers.
pub(crate) const DESTINATION_ACCOUNT: &str = "linkerd-destination";
/// Three names and their JSON keys.
const MAX_CONTEXT_LENGTH: usize = 1024;

/// The client of a request, in its extensions.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Client {
    Account(SpiffeId),
    /// Any other name under the trust anchors, such as that of a machine with a certificate from SPIRE.
    External(String),
    /// A proxy that has no certificate yet.
    Address(IpAddr),
}

impl Client {
    /// `chain` is empty, or the handshake has verified it.
    pub fn of(chain: &[CertificateDer<'_>], ip: IpAddr, domain: &LinkerdDomain) -> Self {
        let account = peer_identity(chain, domain).filter(SpiffeId::is_account);
        account
            .map(Self::Account)
            .or_else(|| peer_name(chain).map(Self::External))
            .unwrap_or(Self::Address(ip))
    }

    /// Its namespace. The one that it claims counts only if that has an ExternalWorkload with its name, or if it is
    /// Linkerd's own controller, which may read all of them from the API server.
    pub(crate) fn namespace(&self, claimed: &str, index: &Index) -> Option<String> {
        match self {
            Self::Account(id) => {
                let is_controller = id.namespace() == index.linkerd()?.namespace
                    && id.service_account() == DESTINATION_ACCOUNT;
                Some(
                    if is_controller {
                        claimed
                    } else {
                        id.namespace()
                    }
                    .to_owned(),
                )
            }
            Self::External(name) => index
                .has_external_workload(claimed, name)
                .then(|| claimed.to_owned()),
            Self::Address(ip) => index.linkerd_proxy_namespace(*ip),
        }
    }
}

impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Account(id) => id.fmt(f),
            Self::External(name) => name.fmt(f),
            Self::Address(ip) => ip.fmt(f),
        }
    }
}

/// What a proxy says about itself in a request. It is not verified, and what is missing is empty.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Context {
    pub(crate) ns: String,
    pub(crate) pod: String,
    pub(crate) external_workload: String,
    #[serde(rename = "nodeName")]
    pub(crate) node: String,
}

impl Context {
    /// Parses the JSON form, or the `namespace:pod` of older proxies.
    pub(crate) fn parse(text: &str) -> Self {
        if text.len() > MAX_CONTEXT_LENGTH {
            return Self::default();
        }
        if text.trim_start().starts_with('{') {
            return serde_json::from_str(text).unwrap_or_default();
        }

        let (ns, pod) = text.split_once(':').unwrap_or_default();
        Self {
            ns: ns.to_owned(),
            pod: pod.to_owned(),
            ..Self::default()
        }
    }
}
