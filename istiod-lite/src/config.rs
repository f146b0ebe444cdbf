// SPDX-License-Identifier: Apache-2.0
//! Flags and environment → what the program needs. A flag wins over its variable.
//! All mistakes are reported at once.

mod arguments;
mod reader;

use std::{collections::BTreeMap, fmt, net::SocketAddr, path::PathBuf, time::Duration};

use ops::logging::LogConfig;
use spiffe::TrustDomain;

pub use self::arguments::Arguments;
use self::reader::Reader;
use crate::{
    authenticate::NodeAccount,
    ca::{Lifetimes, ServingName},
    installation::Installation,
    leader::LeaseTimes,
    translate::Mesh,
    waypoints::PodSettings,
};

/// The environment, handed in.
pub type Environment = BTreeMap<String, String>;

/// What the program needs.
#[derive(Debug, Clone)]
pub struct Config {
    /// Where the cluster's objects come from.
    pub source: SourceConfig,
    /// Where clients connect.
    pub listen: SocketAddr,
    /// Where operators look.
    pub admin: SocketAddr,
    /// Where kubelets and scrapers look.
    pub monitoring: SocketAddr,
    /// The revisions that it answers to; there is one.
    pub revisions: Vec<String>,
    /// Its namespace and revision.
    pub installation: Installation,
    /// How long istiod's locks must rest before its work is taken over.
    pub takeover_delay: Duration,
    /// What this replica is called among others.
    pub replica: String,
    /// The timers of the leader election.
    pub lease: LeaseTimes,
    /// How often objects that are not watched are read from the API server.
    pub poll_interval: Duration,
    /// What is the same for the whole mesh.
    pub mesh: Mesh,
    /// Whether the trust domain in `mesh` overrides that of the mesh configuration.
    pub trust_domain_is_given: bool,
    /// Whether the mesh configuration's `caCertificates` are trusted.
    pub multi_root: bool,
    /// The certificate authority.
    pub authority: AuthorityConfig,
    /// How callers prove who they are.
    pub tokens: TokenConfig,
    /// Who else is trusted where the keys of token issuers are fetched; the file need not be there.
    pub jwks_roots: PathBuf,
    /// The pods of waypoints.
    pub waypoint_pods: PodSettings,
    /// How the process logs.
    pub log: LogConfig,
}

/// Where the cluster's objects come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceConfig {
    /// A directory of manifests.
    Directory(PathBuf),
    /// An API server, reached as this kubeconfig says or as the pod's own service account.
    Kubernetes(Option<PathBuf>),
}

/// The certificate authority.
#[derive(Debug, Clone)]
pub struct AuthorityConfig {
    /// Where its roots are published, and without an API server its keys kept.
    pub state: PathBuf,
    /// A plugged-in authority.
    pub cacerts: Option<PathBuf>,
    /// The names that the server's certificate is for.
    pub serving_names: Vec<ServingName>,
    /// How long certificates live.
    pub lifetimes: Lifetimes,
    /// How long after it was sent new roots a proxy is assumed to have them.
    pub root_settle_time: Duration,
}

/// How callers prove who they are.
#[derive(Debug, Clone)]
pub struct TokenConfig {
    /// Who knows tokens.
    pub authority: TokenAuthority,
    /// Whom they must be for.
    pub audiences: Vec<String>,
    /// Accounts that may ask for the identities of their node's pods.
    pub node_accounts: Vec<NodeAccount>,
}

/// Who knows tokens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TokenAuthority {
    /// The API server that the cluster's objects come from.
    Server,
    /// We, by the keys that sign them.
    Keys {
        /// The file of these keys.
        jwks: PathBuf,
        /// Who signs.
        issuer: String,
    },
}

/// All that is wrong with the configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub struct Mistakes(pub Vec<String>);

impl fmt::Display for Mistakes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("the configuration has mistakes:")?;
        self.0
            .iter()
            .try_for_each(|mistake| write!(f, "\n  {mistake}"))
    }
}

impl Config {
    /// Reads flags and environment.
    ///
    /// # Errors
    /// Lists all mistakes.
    pub fn read(arguments: &Arguments, environment: &Environment) -> Result<Self, Mistakes> {
        let mut reader = Reader {
            environment,
            mistakes: Vec::new(),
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
        let trust_domain_is_given = reader.given(&a.trust_domain, "TRUST_DOMAIN").is_some();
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
        let token_authority = reader.token_authority(a, source.as_ref());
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
        if default_ttl > max_ttl {
            reader
                .mistakes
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
        let cacerts = reader.given(&a.cacerts, "CACERTS_DIR").map(PathBuf::from);
        let waypoint_pods = reader.waypoint_pods(a);
        let jwks_roots = reader.text(&a.jwks_roots, "JWKS_EXTRA_ROOTS", "/cacerts/extra.pem");
        let log = reader.log();
        let (Some(source), Some(listen), Some(admin), Some(monitoring), Some(trust_domain), true) = (
            source,
            listen,
            admin,
            monitoring,
            trust_domain,
            reader.mistakes.is_empty(),
        ) else {
            return Err(Mistakes(reader.mistakes));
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
            trust_domain_is_given,
            multi_root: multi_root == Some(true),
            authority: AuthorityConfig {
                state: state.into(),
                cacerts,
                serving_names,
                lifetimes: Lifetimes {
                    default: default_ttl,
                    max: max_ttl,
                },
                root_settle_time,
            },
            tokens: TokenConfig {
                authority: token_authority,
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
