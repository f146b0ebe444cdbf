// SPDX-License-Identifier: Apache-2.0
//! Resolves the Secrets of an Istio Gateway's server.

use std::collections::BTreeSet;

use proto::waypoint as wire;

use super::references::NoKeyPair;
use crate::index::state::State;
use crate::input::istio::gateway::Termination;
use crate::object::NamespacedName;

/// The TLS settings of a server. They borrow the CA certificates, so their size is known before those are copied.
pub(super) struct ResolvedTls<'a> {
    settings: &'a Termination,
    certificates: Vec<NamespacedName>,
    authorities: Vec<&'a str>,
    pub(super) errors: Vec<String>,
}

impl<'a> ResolvedTls<'a> {
    /// Resolves Secret names in the gateway's own namespace, whichever namespace the Istio Gateway is in, and adds them to
    /// `referenced`.
    pub(super) fn new(
        state: &'a State,
        gateway: &NamespacedName,
        settings: &'a Termination,
        referenced: &mut BTreeSet<NamespacedName>,
    ) -> Self {
        let secrets = &state.ingress.secrets;
        let qualify = |name: &String| NamespacedName::new(gateway.namespace.clone(), name.as_str());
        let mut tls = Self {
            settings,
            certificates: Vec::new(),
            authorities: Vec::new(),
            errors: Vec::new(),
        };

        for name in settings.credentials.iter().map(qualify) {
            let error = secrets.key_pair(&name).err();
            if error.as_ref().is_none_or(NoKeyPair::keeps_previous) {
                tls.certificates.push(name.clone());
            }
            tls.errors.extend(error.map(|error| error.to_string()));
            referenced.insert(name);
        }

        let names: Vec<_> = settings.authorities.iter().map(qualify).collect();
        if !names.is_empty() {
            match secrets.authorities(&names) {
                Ok(parts) => tls.authorities = parts,
                Err(error) => tls.errors.push(error),
            }
        }
        referenced.extend(names);
        tls
    }

    pub(super) fn bytes_per_host(&self) -> usize {
        let names = self
            .settings
            .credentials
            .iter()
            .map(String::len)
            .sum::<usize>();
        let authorities: usize = self.authorities.iter().map(|pem| pem.len()).sum();
        prost::Message::encoded_len(&self.settings.message) + names + authorities
    }

    pub(super) fn key_bytes(&self, state: &State) -> usize {
        self.certificates
            .iter()
            .map(|name| state.ingress.secrets.key_pair_bytes(name))
            .sum()
    }

    pub(super) fn message(&self) -> wire::ServerTls {
        let mut message = self.settings.message.clone();
        message.certificates = self.certificates.iter().map(ToString::to_string).collect();
        if let Some(validation) = &mut message.client_validation {
            validation.authorities = self.authorities.join("\n");
        }
        message
    }
}
