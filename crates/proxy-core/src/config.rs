// SPDX-License-Identifier: Apache-2.0
//! The settings that both proxies read. Each proxy's own table declares the variables and their defaults.

use std::path::PathBuf;
use std::time::Duration;

use identity::{ControlPlaneConfig, RootSource, TokenSource};
use ops::env_vars::Reader;

/// How the proxy obtains and checks certificates.
#[derive(Debug)]
pub struct CertificateConfig {
    pub ca: ControlPlaneConfig,
    /// The requested lifetime.
    pub ttl: Duration,
    /// File of certificate revocation lists. `None`: no revocation checks.
    pub crl: Option<PathBuf>,
}

impl CertificateConfig {
    pub fn read(reader: &mut Reader<'_>, ca: ControlPlaneConfig) -> Self {
        Self {
            ca,
            ttl: reader.duration("SECRET_TTL"),
            crl: non_empty(reader, "CRL_PATH").map(PathBuf::from),
        }
    }
}

/// The ports of the admin, metrics and readiness servers.
#[derive(Debug, Clone, Copy)]
pub struct AdminPorts {
    pub admin: u16,
    pub stats: u16,
    pub readiness: u16,
}

impl AdminPorts {
    pub fn contains(&self, port: u16) -> bool {
        [self.admin, self.stats, self.readiness].contains(&port)
    }

    /// Istio's ports.
    pub const DEFAULT: Self = Self {
        admin: 15000,
        stats: 15020,
        readiness: 15021,
    };
}

/// What the proxy authenticates with, to the xDS server and the CA.
pub struct Credentials<'c> {
    pub token: TokenSource,
    /// The cluster that can validate the token.
    pub cluster_id: &'c str,
}

impl Credentials<'_> {
    /// The settings for the server at `address`, which the roots in `root_variable` verify.
    pub fn for_server(
        &self,
        reader: &mut Reader<'_>,
        address: String,
        root_variable: &str,
    ) -> ControlPlaneConfig {
        let root = reader.text_with_default(root_variable).into();
        if matches!(root, RootSource::Inline(_)) {
            reader.set_effective(root_variable, "inline PEM");
        }
        ControlPlaneConfig {
            address,
            root,
            token: self.token.clone(),
            cluster_id: self.cluster_id.to_owned(),
            alt_hostname: None,
            headers: Vec::new(),
        }
    }
}

/// The value of a variable, unless it is unset or empty.
pub fn non_empty(reader: &mut Reader<'_>, name: &str) -> Option<String> {
    reader.text(name).filter(|value| !value.is_empty())
}

/// The HTTP/2 implementation for tunnels.
pub fn hbone_engine(reader: &mut Reader<'_>) -> hbone::Engine {
    match &*reader.text_with_default("HBONE_ENGINE") {
        "h2" => hbone::Engine::H2,
        "native" => hbone::Engine::Native,
        _ => {
            reader.add_error("HBONE_ENGINE", "is neither native nor h2");
            hbone::Engine::Native
        }
    }
}

/// Shorter than the grace period, so that the process exits before it is killed.
pub fn drain_deadline(reader: &mut Reader<'_>) -> Duration {
    let explicit = reader.optional_duration("CONNECTION_TERMINATION_DEADLINE");
    let grace: Option<u64> = reader.optional_number("TERMINATION_GRACE_PERIOD_SECONDS");
    ops::shutdown::drain_deadline(explicit, grace.map(Duration::from_secs))
}
