// SPDX-License-Identifier: Apache-2.0
//! Resolves the certificates and the client validation of a Gateway API listener.

use kinds::Kind;
use proto::waypoint as wire;
use proto::waypoint::client_validation::Mode;

use super::references::{Referenced, resolve_authorities, resolve_certificate};
use crate::index::consent::{Referrer, permit_reference};
use crate::index::state::State;
use crate::input::gateway_api::ingress::Validation;
use crate::input::gateway_api::listener::{Listener, Refusal, TerminateMode};
use crate::input::istio::gateway::mesh_tls;
use crate::object::NamespacedName;

/// The TLS settings of a listener. It borrows the CA certificates, so its size is known before they are copied.
#[derive(Debug, Default)]
pub(super) struct ListenerTls<'s> {
    uses_mesh_certificates: bool,
    /// Also those that are invalid or not read yet.
    certificates: Vec<NamespacedName>,
    has_valid_certificate: bool,
    /// `None` if no client certificate is requested.
    mode: Option<Mode>,
    authorities: Vec<&'s str>,
    pub(super) unresolved: Vec<Refusal>,
}

/// A Gateway's `spec.tls.frontend` for one port.
#[derive(Clone, Copy)]
pub(super) struct Frontend<'a> {
    pub(super) gateway: Referrer<'a>,
    pub(super) validation: &'a Validation,
}

impl<'s> ListenerTls<'s> {
    pub(super) fn resolve(
        state: &'s State,
        owner: Referrer<'_>,
        listener: &Listener,
        frontend: Option<Frontend<'_>>,
        referenced: &mut Referenced,
    ) -> Self {
        let mut tls = Self::default();
        let requested = match listener.terminate_mode {
            TerminateMode::Simple => None,
            TerminateMode::Mutual => Some(Mode::Required),
            TerminateMode::OptionalMutual => Some(Mode::Optional),
            TerminateMode::IstioMutual => {
                tls.uses_mesh_certificates = true;
                return tls;
            }
        };
        tls.add_certificates(state, owner, listener, referenced);

        // As in Istio, the Gateway's CA certificates come before a Secret's, and the listener's mode before the Gateway's.
        if let Some(Frontend {
            gateway,
            validation,
        }) = frontend
        {
            tls.mode = requested.or(Some(validation.mode));
            for reference in &validation.authorities {
                match resolve_authorities(state, gateway, reference, referenced) {
                    Ok(pem) => tls.authorities.push(pem),
                    Err(refusal) => tls.unresolved.push(refusal),
                }
            }
        } else if requested.is_some() {
            tls.mode = requested;
            tls.add_authorities_of_secret(state, owner, referenced);
        }
        tls
    }

    fn add_certificates(
        &mut self,
        state: &State,
        owner: Referrer<'_>,
        listener: &Listener,
        referenced: &mut Referenced,
    ) {
        const REASON: &str = "InvalidCertificateRef";
        if listener.certificates.is_empty() {
            self.unresolved
                .push(Refusal::new(REASON, "tls.certificateRefs is empty"));
        }
        for reference in &listener.certificates {
            let certificate = resolve_certificate(state, owner, reference, REASON, referenced);
            self.has_valid_certificate |= certificate.refusal.is_none();
            self.certificates.extend(certificate.secret);
            self.unresolved.extend(certificate.refusal);
        }
    }

    /// Istio reads them from the Secret `NAME-cacert`, or else from the certificate's own.
    fn add_authorities_of_secret(
        &mut self,
        state: &'s State,
        owner: Referrer<'_>,
        referenced: &mut Referenced,
    ) {
        let Some(first) = self.certificates.first() else {
            return;
        };
        let separate =
            NamespacedName::new(first.namespace.clone(), format!("{}-cacert", first.name));
        let mut names = vec![separate, first.clone()];
        names.retain(|name| permit_reference(state, owner, Kind::Secret, name).is_ok());

        match state.ingress.secrets.authorities(&names) {
            Ok(parts) => self.authorities.extend(parts),
            Err(message) => self
                .unresolved
                .push(Refusal::new("InvalidCACertificateRef", message)),
        }
        referenced.secrets.extend(names);
    }

    pub(super) fn has_certificate(&self) -> bool {
        self.uses_mesh_certificates || self.has_valid_certificate
    }

    pub(super) fn lacks_authorities(&self) -> bool {
        self.mode.is_some() && self.authorities.is_empty()
    }

    /// What it adds to the resources of a gateway.
    pub(super) fn bytes(&self, state: &State) -> usize {
        let keys = self
            .certificates
            .iter()
            .map(|name| state.ingress.secrets.key_pair_bytes(name));
        keys.chain(self.authorities.iter().map(|pem| pem.len()))
            .sum()
    }

    pub(super) fn message(&self) -> wire::ServerTls {
        if self.uses_mesh_certificates {
            return mesh_tls(Vec::new());
        }
        let client_validation = self.mode.map(|mode| wire::ClientValidation {
            authorities: self
                .authorities
                .iter()
                .flat_map(|pem| [*pem, "\n"])
                .collect(),
            // Without any CA, `Required` refuses all clients.
            mode: if self.lacks_authorities() {
                Mode::Required
            } else {
                mode
            }
            .into(),
            ..wire::ClientValidation::default()
        });
        wire::ServerTls {
            certificates: self.certificates.iter().map(ToString::to_string).collect(),
            client_validation,
            ..wire::ServerTls::default()
        }
    }
}
