// SPDX-License-Identifier: Apache-2.0
//! Configuration from flags and environment variables. A flag overrides its variable. All errors are reported at once.

mod arguments;
mod reader;

use std::collections::BTreeMap;
use std::fmt;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use ca::authenticate::NodeAccount;
use ca::signing::{CertLifetimes, ServingName};
use model::Mesh;
use model::installation::Installation;
use model::output::deployment::PodSettings;
use ops::logging::LogConfig;
use spiffe::TrustDomain;

pub use self::arguments::Arguments;
use self::reader::SettingsReader;
use crate::controllers::leader::LeaseTimes;

/// Environment variables by name.
pub type Environment = BTreeMap<String, String>;

/// The validated configuration of istiod-lite.
#[derive(Debug, Clone)]
pub struct Config {
    /// Where the cluster's objects come from.
    pub source: SourceConfig,
    /// Address of the xDS and CA server.
    pub listen: SocketAddr,
    /// Address of the debug endpoints.
    pub admin: SocketAddr,
    /// Address of the probe and metrics endpoints.
    pub monitoring: SocketAddr,
    /// The control plane's revision, then its tags. Never empty.
    pub revisions: Vec<String>,
    /// The control plane's namespace and revision.
    pub installation: Installation,
    /// How long istiod's leader locks must go unrenewed before this control plane takes over.
    pub takeover_delay: Duration,
    /// The name of this replica.
    pub replica: String,
    /// The timers of the leader election.
    pub lease: LeaseTimes,
    /// How often objects that are not watched are read from the API server.
    pub poll_interval: Duration,
    /// Mesh-wide settings.
    pub mesh: Mesh,
    /// Whether the trust domain in `mesh` overrides that of the mesh configuration.
    pub trust_domain_is_set: bool,
    /// Whether the mesh configuration's `caCertificates` are trusted.
    pub multi_root: bool,
    /// The certificate authority.
    pub ca: CaConfig,
    /// Client authentication.
    pub tokens: TokenConfig,
    /// Extra root certificates for fetching JWKS. The file is optional.
    pub jwks_roots: PathBuf,
    /// Pod settings of deployed waypoints.
    pub waypoint_pods: PodSettings,
    /// Log format and filter.
    pub log: LogConfig,
}

/// Where the cluster's objects come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceConfig {
    /// A directory of manifests.
    Directory(PathBuf),
    /// An API server, reached with this kubeconfig or else with the in-cluster configuration.
    Kubernetes(Option<PathBuf>),
}

/// CA settings.
#[derive(Debug, Clone)]
pub struct CaConfig {
    /// The directory where the roots are published. Without an API server it also stores the CA key.
    pub state_dir: PathBuf,
    /// The directory of a plugged-in CA.
    pub cacerts: Option<PathBuf>,
    /// The SANs of the serving certificate.
    pub serving_names: Vec<ServingName>,
    /// Default and maximum certificate lifetimes.
    pub lifetimes: CertLifetimes,
    /// How long after a push of new roots a proxy is assumed to have them.
    pub root_settle_time: Duration,
}

/// Client authentication with service account tokens.
#[derive(Debug, Clone)]
pub struct TokenConfig {
    /// How tokens are verified.
    pub verifier: TokenVerifier,
    /// The accepted audiences.
    pub audiences: Vec<String>,
    /// Service accounts that may request certificates on behalf of the pods on their node.
    pub node_accounts: Vec<NodeAccount>,
}

/// How service account tokens are verified.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenVerifier {
    /// By a TokenReview at the API server.
    TokenReview,
    /// Locally, against a JWKS.
    Jwks {
        /// The JWKS file.
        jwks: PathBuf,
        /// The expected `iss` claim.
        issuer: String,
    },
}

/// All errors found in the configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct ConfigErrors(pub Vec<String>);

impl fmt::Display for ConfigErrors {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("invalid configuration:")?;
        self.0.iter().try_for_each(|error| write!(f, "\n  {error}"))
    }
}

impl Config {
    /// Parses the flags and environment variables.
    ///
    /// # Errors
    /// Lists every invalid setting.
    pub fn read(arguments: &Arguments, environment: &Environment) -> Result<Self, ConfigErrors> {
        let mut reader = SettingsReader {
            environment,
            errors: Vec::new(),
        };
        let a = arguments;
        let source = reader.source(a);
        let listen = reader.parsed(&a.listen, "listen", "LISTEN_ADDRESS", "[::]:15012");
        let admin = reader.parsed(&a.admin, "admin", "ADMIN_ADDRESS", "127.0.0.1:8080");
        let monitoring = reader.parsed(
            &a.monitoring,
            "monitoring",
            "MONITORING_ADDRESS",
            "[::]:15014",
        );
        let revisions = reader.list(&a.revision, "revision", "REVISION", "default");
        let replica = reader.text(&a.pod_name, "POD_NAME", "istiod-lite");
        let root = reader.text(&a.root_namespace, "ROOT_NAMESPACE", "istio-system");
        let installation = Installation::new(root.clone(), &revisions);
        let takeover_delay = reader.duration(
            &a.istiod_takeover_delay,
            "istiod-takeover-delay",
            "ISTIOD_TAKEOVER_DELAY",
            "60s",
        );
        let trust_domain: Option<TrustDomain> = reader.parsed(
            &a.trust_domain,
            "trust-domain",
            "TRUST_DOMAIN",
            TrustDomain::DEFAULT,
        );
        let trust_domain_is_set = reader.value(&a.trust_domain, "TRUST_DOMAIN").is_some();
        let multi_root =
            reader.parsed(&a.multi_root, "multi-root", "ISTIO_MULTIROOT_MESH", "false");
        let cluster_id = reader.text(&a.cluster_id, "CLUSTER_ID", "Kubernetes");
        let cluster_domain = reader.text(&a.domain, "CLUSTER_DOMAIN", "cluster.local");
        let auto_allocate = reader.auto_allocate(a);
        let dry_run_at_ztunnels = reader.parsed(
            &a.dry_run_at_ztunnels,
            "dry-run-at-ztunnels",
            "AMBIENT_ENABLE_DRY_RUN_AUTHORIZATION_POLICY",
            "true",
        );
        let state = reader.required(&a.state, "state", "STATE_DIR");
        let verifier = reader.token_verifier(a, source.as_ref());
        let audiences = reader.list(&a.audience, "audience", "TOKEN_AUDIENCES", "istio-ca");
        let ztunnels = installation.names(&format!("{root}/ztunnel")).join(",");
        let node_accounts = reader.parsed_list(
            &a.node_accounts,
            "node-accounts",
            "CA_TRUSTED_NODE_ACCOUNTS",
            &ztunnels,
        );
        let service = installation.hosts().join(",");
        let serving_names = reader.parsed_list(&a.name, "name", "SERVING_NAMES", &service);
        let default_ttl = reader.duration(
            &a.default_cert_ttl,
            "default-cert-ttl",
            "DEFAULT_WORKLOAD_CERT_TTL",
            "24h",
        );
        let max_ttl = reader.duration(
            &a.max_cert_ttl,
            "max-cert-ttl",
            "MAX_WORKLOAD_CERT_TTL",
            "2160h",
        );
        // Zero stands for an invalid value, which is already reported.
        if default_ttl > max_ttl && !max_ttl.is_zero() {
            reader
                .errors
                .push("default-cert-ttl: is longer than max-cert-ttl".to_owned());
        }
        let root_settle_time = reader.duration(
            &a.root_settle_time,
            "root-settle-time",
            "CA_ROOT_SETTLE_TIME",
            "10s",
        );
        let poll_interval = reader.poll_interval(a);
        let lease = reader.lease(a);
        let cacerts = reader.value(&a.cacerts, "CACERTS_DIR").map(PathBuf::from);
        let waypoint_pods = reader.waypoint_pods(a);
        let jwks_roots = reader.text(&a.jwks_roots, "JWKS_EXTRA_ROOTS", "/cacerts/extra.pem");
        let log = reader.log();
        let (Some(source), Some(listen), Some(admin), Some(monitoring), Some(trust_domain), true) = (
            source,
            listen,
            admin,
            monitoring,
            trust_domain,
            reader.errors.is_empty(),
        ) else {
            return Err(ConfigErrors(reader.errors));
        };
        Ok(Self {
            source,
            listen,
            admin,
            monitoring,
            revisions,
            installation,
            takeover_delay,
            replica,
            lease,
            poll_interval,
            mesh: Mesh {
                cluster_id,
                cluster_domain,
                trust_domain,
                root_namespace: root,
                auto_allocate,
                dry_run_at_ztunnels: dry_run_at_ztunnels == Some(true),
            },
            trust_domain_is_set,
            multi_root: multi_root == Some(true),
            ca: CaConfig {
                state_dir: state.into(),
                cacerts,
                serving_names,
                lifetimes: CertLifetimes {
                    default: default_ttl,
                    max: max_ttl,
                },
                root_settle_time,
            },
            tokens: TokenConfig {
                verifier,
                audiences,
                node_accounts,
            },
            jwks_roots: jwks_roots.into(),
            waypoint_pods,
            log,
        })
    }
}

#[cfg(test)]
mod tests;
