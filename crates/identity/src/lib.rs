// SPDX-License-Identifier: Apache-2.0
//! Workload certificates: signing requests, rotation, revocation and mTLS configuration.
//!
//! ```text
//!  Certificates ──CSR──► CaClient ──gRPC──► control plane
//!      │  one task per identity: fetch, publish, sleep for half the lifetime, fetch ...
//!      ▼
//!  WorkloadCertificate ──► tls::server_config / tls::client_config ──► validation: roots and CRLs
//! ```
//!
//! Given SPIFFE IDs and a control plane address, the crate produces rustls configurations that authenticate peers by
//! SPIFFE ID only. It does not depend on pods, policies or tunnels, and a private key leaves it only for
//! a [`CertificateDirectory`].
//!
//! [`jwks`] holds the keys that verify the other kind of credential, JWTs.

mod certificate;
pub use certificate::{
    CertificateError, CertificateInfo, InvalidCertificate, LinkerdName, WorkloadCertificate,
};

mod ca_client;
pub use ca_client::{CaClient, CsrRequest, IMPERSONATED_IDENTITY, IstioCa};

mod rotation;
pub use rotation::{
    CertificateFeed, CertificateSource, CertificateState, CertificateStatus, Certificates, Clock,
    Config, FeedSender, FixedCertificates, Signer, Supervise,
};

mod cert_path;
mod crypto;
pub mod der;
mod directory;
pub use directory::CertificateDirectory;
pub mod tls;
pub mod validation;

pub mod jwks;

mod revocation;
pub use revocation::{
    MAX_LIST_BYTES, PathCertificate, PeerRole, PeerValidity, RevocationChecker, RevocationList,
    RevocationListError, RevocationObserver, RevokedCertificate,
};

mod istiod;
pub use istiod::{
    AuthenticatedChannel, Authentication, ControlPlane, ControlPlaneConfig, ControlPlaneError,
    RootSource, Secret, TcpConnector, TokenSource, WORKLOAD_ENTRY_HEADER,
};

/// Whether this build includes the `testing` feature.
pub const FOR_TESTS: bool = cfg!(feature = "testing");

#[cfg(feature = "testing")]
#[doc(hidden)]
pub mod testing;

#[cfg(test)]
mod tests;

/// A boxed future that may move between threads.
pub type BoxFuture<'a, T> = std::pin::Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// Formats an error and its sources on one line; libraries put the useful part last.
fn error_chain(error: &dyn std::error::Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let cause_text = cause.to_string();
        if !text.ends_with(&cause_text) {
            text.push_str(": ");
            text.push_str(&cause_text);
        }
        source = cause.source();
    }
    text
}
