// SPDX-License-Identifier: Apache-2.0
//! Classifies TLS handshake errors into values for a metric label.

use std::error::Error as StdError;
use std::io;

use rustls::{AlertDescription, CertificateError, Error, OtherError};

use super::{PeerIdentityError, TlsError};

/// The label value for a handshake error; `other` if it is unclassified.
///
/// Accepts rustls and socket errors, wrapped or not.
pub fn handshake_reason(error: &(dyn StdError + 'static)) -> &'static str {
    let mut next = Some(error);
    while let Some(error) = next {
        if let Some(error) = error.downcast_ref::<Error>() {
            return rustls_reason(error);
        }
        if let Some(error) = error.downcast_ref::<TlsError>() {
            return match error {
                TlsError::Protocol { .. } => "protocol",
                TlsError::NoPeerIdentity => "no_identity",
                TlsError::Config { .. } | TlsError::NoExpectedIdentity => "other",
            };
        }
        next = match error.downcast_ref::<io::Error>() {
            // An io::Error shows its content only through `get_ref`.
            Some(io) => match io.get_ref() {
                Some(inner) => Some(inner as &(dyn StdError + 'static)),
                None => return io_reason(io.kind()),
            },
            None => error.source(),
        };
    }
    "other"
}

fn io_reason(kind: io::ErrorKind) -> &'static str {
    match kind {
        io::ErrorKind::InvalidData => "not_tls",
        io::ErrorKind::UnexpectedEof
        | io::ErrorKind::ConnectionReset
        | io::ErrorKind::ConnectionAborted
        | io::ErrorKind::BrokenPipe => "gone",
        _ => "other",
    }
}

fn rustls_reason(error: &Error) -> &'static str {
    match error {
        Error::NoCertificatesPresented => "no_certificate",
        Error::InvalidCertificate(reason) => certificate_reason(reason),
        Error::PeerIncompatible(_) => "incompatible",
        Error::NoApplicationProtocol => "protocol",
        Error::InvalidMessage(_) => "not_tls",
        Error::AlertReceived(AlertDescription::CloseNotify) => "gone",
        Error::AlertReceived(_) => "refused_by_peer",
        Error::PeerMisbehaved(_)
        | Error::InappropriateMessage { .. }
        | Error::InappropriateHandshakeMessage { .. }
        | Error::DecryptError => "misbehaved",
        _ => "other",
    }
}

fn certificate_reason(reason: &CertificateError) -> &'static str {
    match reason {
        CertificateError::Expired | CertificateError::ExpiredContext { .. } => "expired",
        CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => {
            "not_valid_yet"
        }
        CertificateError::UnknownIssuer => "unknown_issuer",
        CertificateError::Revoked => "revoked",
        CertificateError::BadSignature => "bad_signature",
        CertificateError::Other(OtherError(inner)) => match inner.downcast_ref() {
            Some(PeerIdentityError::NoIdentity { .. }) => "no_identity",
            Some(PeerIdentityError::WrongTrustDomain { .. }) => "trust_domain",
            Some(PeerIdentityError::WrongIdentity { .. }) => "wrong_identity",
            None => "bad_certificate",
        },
        _ => "bad_certificate",
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[test]
    fn errors_are_classified_whether_wrapped_or_not() {
        let check = |error: Error, expected| {
            assert_eq!(handshake_reason(&error), expected, "{error}");
            let wrapped = io::Error::new(io::ErrorKind::InvalidData, error);
            assert_eq!(handshake_reason(&wrapped), expected);
        };
        check(Error::NoCertificatesPresented, "no_certificate");
        check(CertificateError::Expired.into(), "expired");
        check(CertificateError::UnknownIssuer.into(), "unknown_issuer");
        check(CertificateError::Revoked.into(), "revoked");
        let two_names = PeerIdentityError::NoIdentity {
            expected: "one".into(),
        };
        let two_names = CertificateError::Other(OtherError(Arc::new(two_names)));
        check(two_names.into(), "no_identity");
        check(
            Error::AlertReceived(AlertDescription::UnknownCA),
            "refused_by_peer",
        );
        let other = io::Error::other(TlsError::Protocol { found: "".into() });
        assert_eq!(handshake_reason(&other), "protocol");
        let garbage = io::Error::from(io::ErrorKind::InvalidData);
        assert_eq!(handshake_reason(&garbage), "not_tls");
        let eof = io::Error::from(io::ErrorKind::UnexpectedEof);
        assert_eq!(handshake_reason(&eof), "gone");
    }
}
