// SPDX-License-Identifier: Apache-2.0
//! Configuration from flags and environment variables. A flag overrides its variable. All errors are reported at once.

mod variables;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::{Ipv6Addr, SocketAddr};
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use ca::authenticate::NodeAccount;
use ca::signing::{CertLifetimes, ServingName};
use cluster::lease::LeaseTimes;
use identity::tls::KeyExchange;
use model::consent::{ALL_NAMESPACES, Consent, IstioGatewayScope};
use model::deployment::{ExternalSigner, PodSettings};
use model::installation::{EgressSettings, Installation, egress_mode};
use model::{Mesh, VipRanges};
use ops::env_vars::{ConfigError, Reader, split_list};
use ops::logging::LogConfig;

pub use self::variables::COMMAND_LINE;

/// The validated configuration of istiod-lite.
#[derive(Debug, Clone)]
pub struct Config {
    /// All variables, because the mesh configuration may name any.
    pub environment: model::index::Environment,
    /// Where the cluster's objects come from.
    pub source: SourceConfig,
    /// Address of the xDS and CA server.
    pub listen: SocketAddr,
    /// Address of the debug endpoints.
    pub admin: SocketAddr,
    /// Address of the probe and metrics endpoints.
    pub monitoring: SocketAddr,
    /// Addresses of the APIs for Linkerd's sidecars, used while Linkerd support is on.
    pub linkerd_apis: LinkerdAddresses,
    /// Those of Linkerd's settings that are given explicitly.
    pub linkerd_overrides: LinkerdOverrides,
    /// Address of the injector webhook, used while Linkerd support is on.
    pub linkerd_injector: SocketAddr,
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
    /// Whether referenced Secrets are watched, which needs a right of its own.
    pub watches_secrets: bool,
    /// Mesh-wide settings.
    pub mesh: Mesh,
    /// Whether the trust domain in `mesh` overrides that of the mesh configuration.
    pub trust_domain_is_set: bool,
    /// Whether the mesh configuration's `caCertificates` are trusted.
    pub multi_root: bool,
    /// Whether remote clusters are read and east-west gateways deployed.
    pub multi_cluster: bool,
    /// Whether a request to another cluster passes one waypoint. `None` leaves it to the installation's age.
    pub single_waypoint: Option<bool>,
    /// How long startup waits for the remote clusters.
    pub remote_cluster_timeout: Duration,
    /// The network that ztunnels are installed with, if known.
    pub network: Option<String>,
    /// The certificate authority.
    pub ca: CaConfig,
    /// Client authentication.
    pub tokens: TokenConfig,
    /// The memory budgets of xDS clients.
    pub xds_memory: XdsMemoryLimits,
    /// How old the stored value of an input may be at startup.
    pub stored_max_age: Duration,
    /// The fetching of Wasm modules.
    pub modules: ModulesConfig,
    /// Extra root certificates for fetching JWKS and modules. The file is optional.
    pub jwks_roots: PathBuf,
    /// The forward proxies for fetching JWKS and modules.
    pub proxies: http_client::Proxies,
    /// Whether ingress gateways are deployed and configured.
    pub ingress: bool,
    /// Whether they serve Kubernetes' Ingresses. `None` leaves it to the installation's age and to istiod's presence.
    pub kubernetes_ingress: Option<bool>,
    /// Pod settings of deployed waypoints and ingress gateways.
    pub waypoint_pods: PodSettings,
    /// Log format and filter.
    pub log: LogConfig,
}

/// The control plane's memory that xDS clients may hold, in bytes.
#[derive(Debug, Clone, Copy)]
pub struct XdsMemoryLimits {
    /// For all streams of one pod or machine.
    pub client: usize,
    /// For all clients of one namespace, except node proxies.
    pub namespace: usize,
}

/// The limits and exceptions for fetching Wasm modules.
#[derive(Debug, Clone)]
pub struct ModulesConfig {
    /// The size of all modules of one namespace.
    pub namespace_bytes: usize,
    pub fetch_timeout: Duration,
    /// The hosts that need no valid certificate.
    pub insecure_registries: Vec<String>,
}

/// Where the cluster's objects come from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SourceConfig {
    /// A directory of manifests.
    Directory(PathBuf),
    /// An API server, reached with this kubeconfig or else with the in-cluster configuration.
    Kubernetes(Option<PathBuf>),
}

/// Settings that replace Linkerd's own values.
#[derive(Debug, Clone, Default)]
pub struct LinkerdOverrides {
    pub trust_domain: Option<String>,
    pub default_policy: Option<linkerd_policy::DefaultPolicy>,
    pub cluster_networks: Option<Vec<ipnet::IpNet>>,
    pub opaque_ports: Option<Vec<std::ops::RangeInclusive<u16>>>,
    /// `None` for `auto`.
    pub preserves_requests: Option<bool>,
}

/// The addresses of the APIs for Linkerd's sidecars.
#[derive(Debug, Clone, Copy)]
pub struct LinkerdAddresses {
    pub identity: SocketAddr,
    pub destination: SocketAddr,
    pub policy: SocketAddr,
}

/// CA settings.
#[derive(Debug, Clone)]
pub struct CaConfig {
    /// The directory where the roots are published. Without an API server it also stores the CA key.
    pub state_dir: PathBuf,
    /// The directory of a plugged-in CA.
    pub cacerts: Option<PathBuf>,
    /// The directory of the serving certificate from an external CA.
    pub serving_cert_dir: PathBuf,
    /// The SANs of the serving certificate.
    pub serving_names: Vec<ServingName>,
    /// Default and maximum certificate lifetimes.
    pub lifetimes: CertLifetimes,
    /// How long after a push of new roots a proxy is assumed to have them.
    pub root_settle_time: Duration,
    /// Whether the CA's revocation lists are enforced and distributed.
    pub reads_crl: bool,
}

impl CaConfig {
    /// The file that the root bundle is published to.
    pub(crate) fn roots_path(&self) -> PathBuf {
        self.state_dir.join("root-cert.pem")
    }

    /// The file that the revocation lists are published to, if they are read.
    pub(crate) fn crl_path(&self) -> Option<PathBuf> {
        self.reads_crl
            .then(|| self.state_dir.join(ca::revocation::CRL_FILE))
    }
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

impl Config {
    /// Parses the variables that [`COMMAND_LINE`] returns.
    ///
    /// # Errors
    /// Lists every invalid setting.
    pub fn read(variables: &BTreeMap<String, String>) -> Result<Self, ConfigError> {
        let mut reader = Reader::new(COMMAND_LINE.table, variables);
        let source = source(&mut reader);
        let mesh = mesh(&mut reader);
        let revisions = list(&mut reader, "REVISION", None);
        // Cilium's policies add to NetworkPolicies, and may refer to CIDR groups.
        let enforces_cilium_policy: bool = reader.parse("ENFORCE_CILIUM_NETWORK_POLICY");
        let installation = Installation {
            enforces_cilium_policy,
            linkerd: linkerd(&mut reader),
            remote_trust_domains: reader.parse("REMOTE_TRUST_DOMAINS"),
            enforces_network_policy: reader.parse::<bool>("ENFORCE_NETWORK_POLICY")
                || enforces_cilium_policy,
            exclusion_namespaces: reader.list("TRAFFIC_EXCLUSION_NAMESPACES"),
            egress: EgressSettings {
                mode: egress_mode(&reader.choice("EGRESS_MODE")).unwrap_or_default(),
                entry_namespaces: reader.list("EGRESS_SERVICE_ENTRY_NAMESPACES"),
            },
            cidr_groups: reader.parse::<bool>("CIDR_GROUPS_ENABLED") || enforces_cilium_policy,
            ingress_namespace: Some(reader.parse::<String>("K8S_INGRESS_NS"))
                .filter(|namespace| !namespace.is_empty())
                .unwrap_or_else(|| mesh.root_namespace.clone()),
            consent: consent(&mut reader, &mesh.root_namespace),
            ..Installation::new(mesh.root_namespace.clone(), &revisions)
        };
        let ztunnels = installation.names(&format!("{}/ztunnel", mesh.root_namespace));
        let config = Self {
            environment: model::index::Environment(variables.clone()),
            listen: reader.parse("LISTEN_ADDRESS"),
            admin: reader.parse("ADMIN_ADDRESS"),
            monitoring: reader.parse("MONITORING_ADDRESS"),
            linkerd_overrides: linkerd_overrides(
                &mut reader,
                installation.linkerd.clone().unwrap_or_default(),
            ),
            linkerd_apis: linkerd_apis(&mut reader),
            linkerd_injector: reader.parse("LINKERD_INJECTOR_ADDRESS"),
            takeover_delay: duration(&mut reader, "ISTIOD_TAKEOVER_DELAY"),
            replica: reader.parse("POD_NAME"),
            lease: lease(&mut reader),
            poll_interval: poll_interval(&mut reader),
            watches_secrets: reader.parse("WATCH_SECRETS"),
            trust_domain_is_set: reader.optional::<String>("TRUST_DOMAIN").is_some(),
            multi_root: reader.parse("ISTIO_MULTIROOT_MESH"),
            multi_cluster: reader.parse("AMBIENT_ENABLE_MULTI_NETWORK"),
            single_waypoint: reader.parse::<String>("SINGLE_WAYPOINT").parse().ok(),
            remote_cluster_timeout: duration(&mut reader, "PILOT_REMOTE_CLUSTER_TIMEOUT"),
            network: reader.optional("NETWORK"),
            ca: CaConfig {
                state_dir: reader.required("STATE_DIR").into(),
                cacerts: reader.optional("CACERTS_DIR"),
                serving_cert_dir: reader.parse("SERVING_CERT_DIR"),
                serving_names: list(
                    &mut reader,
                    "SERVING_NAMES",
                    Some(installation.hosts().join(",")),
                ),
                lifetimes: lifetimes(&mut reader),
                root_settle_time: duration(&mut reader, "CA_ROOT_SETTLE_TIME"),
                reads_crl: reader.parse("PILOT_ENABLE_CA_CRL"),
            },
            tokens: TokenConfig {
                verifier: token_verifier(&mut reader, &source),
                audiences: list(&mut reader, "TOKEN_AUDIENCES", None),
                node_accounts: list(
                    &mut reader,
                    "CA_TRUSTED_NODE_ACCOUNTS",
                    Some(ztunnels.join(",")),
                ),
            },
            xds_memory: XdsMemoryLimits {
                client: reader.parse("XDS_MAX_CLIENT_BYTES"),
                namespace: reader.parse("XDS_MAX_NAMESPACE_BYTES"),
            },
            stored_max_age: duration(&mut reader, "STORED_INPUT_MAX_AGE"),
            modules: ModulesConfig {
                namespace_bytes: reader.parse("WASM_MAX_NAMESPACE_MODULE_BYTES"),
                fetch_timeout: duration(&mut reader, "WASM_FETCH_TIMEOUT"),
                insecure_registries: reader.list("WASM_INSECURE_REGISTRIES"),
            },
            jwks_roots: reader.parse("JWKS_EXTRA_ROOTS"),
            proxies: http_client::Proxies::read(&mut reader),
            ingress: reader.parse("ENABLE_INGRESS"),
            kubernetes_ingress: reader
                .parse::<String>("ENABLE_KUBERNETES_INGRESS")
                .parse()
                .ok(),
            waypoint_pods: waypoint_pods(&mut reader),
            log: reader.log(),
            source,
            revisions,
            installation,
            mesh,
        };
        config.check_external_signer(&mut reader);
        reader.finish().map(|_| config)
    }

    /// `None` if the control plane signs.
    pub(crate) fn external_signer(&self) -> Option<&ExternalSigner> {
        self.waypoint_pods.external_signer.as_ref()
    }

    fn check_external_signer(&self, reader: &mut Reader<'_>) {
        if self.external_signer().is_none() {
            return;
        }
        for (name, needs_own_ca) in [
            ("CACERTS_DIR", self.ca.cacerts.is_some()),
            ("LINKERD_ENABLED", self.installation.linkerd.is_some()),
            ("ISTIO_MULTIROOT_MESH", self.multi_root),
            ("SOURCE", matches!(self.source, SourceConfig::Directory(_))),
        ] {
            if needs_own_ca {
                reader.add_error(
                    name,
                    "needs the control plane's own CA, which an external signer replaces",
                );
            }
        }
    }
}

fn external_signer(reader: &mut Reader<'_>) -> Option<ExternalSigner> {
    let csi_driver = reader.parse("SPIRE_CSI_DRIVER");
    let spire = reader
        .optional("SPIRE_SOCKET")
        .map(|socket| ExternalSigner::Spire { socket, csi_driver });
    let ca = reader
        .optional("EXTERNAL_CA_ADDRESS")
        .map(|address| ExternalSigner::Ca { address });
    if spire.is_some() && ca.is_some() {
        reader.add_error(
            "SPIRE_SOCKET",
            "cannot be combined with EXTERNAL_CA_ADDRESS",
        );
    }
    spire.or(ca)
}

fn source(reader: &mut Reader<'_>) -> SourceConfig {
    let kubeconfig = reader.optional("KUBECONFIG");
    reader.value("SOURCE", |text| match text.strip_prefix("dir:") {
        Some(path) if !path.is_empty() => Ok(SourceConfig::Directory(path.into())),
        _ if text == "kubernetes" => Ok(SourceConfig::Kubernetes(kubeconfig.clone())),
        _ => Err("is neither kubernetes nor of the form dir:PATH".to_owned()),
    })
}

fn mesh(reader: &mut Reader<'_>) -> Mesh {
    let ranges = VipRanges {
        v4: reader.parse("PILOT_IP_AUTOALLOCATE_IPV4_PREFIX"),
        v6: reader.parse("PILOT_IP_AUTOALLOCATE_IPV6_PREFIX"),
    };
    Mesh {
        cluster_id: reader.parse("CLUSTER_ID"),
        cluster_domain: reader.parse("CLUSTER_DOMAIN"),
        trust_domain: reader.parse("TRUST_DOMAIN"),
        root_namespace: reader.parse("ROOT_NAMESPACE"),
        auto_allocate: reader.select_by_bool("PILOT_ENABLE_IP_AUTOALLOCATE", Some(ranges), None),
        dry_run_at_ztunnels: reader.parse("AMBIENT_ENABLE_DRY_RUN_AUTHORIZATION_POLICY"),
    }
}

fn consent(reader: &mut Reader<'_>, own_namespace: &str) -> Consent {
    let is_scoped: bool = reader.parse("PILOT_SCOPE_GATEWAY_TO_NAMESPACE");
    let is_strict: bool = reader.parse("PILOT_ENABLE_STRICT_GATEWAY_MERGING");
    let istio_gateways = if is_scoped {
        IstioGatewayScope::OwnNamespace
    } else if is_strict {
        IstioGatewayScope::Unmanaged
    } else {
        IstioGatewayScope::All
    };

    Consent {
        operator_namespaces: [own_namespace.to_owned()].into(),
        network_gateways: namespaces(reader, "NETWORK_GATEWAY_NAMESPACES"),
        acme_solvers: namespaces(reader, "ACME_SOLVER_NAMESPACES"),
        privileged_gateways: namespaces(reader, "PRIVILEGED_GATEWAY_NAMESPACES"),
        istio_gateways,
        namespace_budget: reader.value("NAMESPACE_BUDGET_MIB", parse_mebibytes),
        total_budget: reader.value("TOTAL_BUDGET_MIB", parse_mebibytes),
    }
}

fn parse_mebibytes(text: &str) -> Result<usize, String> {
    match text.parse::<u16>() {
        Ok(mebibytes @ 1..) => Ok(usize::from(mebibytes) << 20),
        _ => Err("is not a number from 1 to 65535".to_owned()),
    }
}

/// Parses a list of namespaces that may be empty.
fn namespaces(reader: &mut Reader<'_>, variable: &str) -> BTreeSet<String> {
    let names = BTreeSet::<String>::from_iter(reader.list(variable));
    for name in &names {
        if name != ALL_NAMESPACES && cluster::check_subdomain(name).is_err() {
            reader.add_error(variable, &format!("{name:?} is neither a namespace nor *"));
        }
    }
    names
}

fn linkerd(reader: &mut Reader<'_>) -> Option<linkerd_policy::Settings> {
    let name = |reader: &mut Reader<'_>, variable| {
        reader.value(variable, |text| {
            cluster::check_subdomain(text).map_err(String::from)?;
            Ok(text.to_owned())
        })
    };
    let settings = linkerd_policy::Settings {
        namespace: name(reader, "LINKERD_NAMESPACE"),
        trust_domain: name(reader, "LINKERD_TRUST_DOMAIN"),
        default_policy: reader.parse("LINKERD_DEFAULT_INBOUND_POLICY"),
        cluster_networks: list(reader, "LINKERD_CLUSTER_NETWORKS", None),
        opaque_ports: reader.value("LINKERD_OPAQUE_PORTS", linkerd_policy::parse_ports),
        inject_enrols: reader.parse("LINKERD_INJECT_ENROLS"),
        ..linkerd_policy::Settings::default()
    };
    reader.select_by_bool("LINKERD_ENABLED", Some(settings), None)
}

fn linkerd_overrides(reader: &mut Reader<'_>, read: linkerd_policy::Settings) -> LinkerdOverrides {
    let preserves_requests = reader
        .parse::<String>("LINKERD_PRESERVE_REQUESTS")
        .parse()
        .ok();
    let mut is_set = |name| reader.optional::<String>(name).is_some();
    LinkerdOverrides {
        trust_domain: is_set("LINKERD_TRUST_DOMAIN").then_some(read.trust_domain),
        default_policy: is_set("LINKERD_DEFAULT_INBOUND_POLICY").then_some(read.default_policy),
        cluster_networks: is_set("LINKERD_CLUSTER_NETWORKS").then_some(read.cluster_networks),
        opaque_ports: is_set("LINKERD_OPAQUE_PORTS").then_some(read.opaque_ports),
        preserves_requests,
    }
}

fn linkerd_apis(reader: &mut Reader<'_>) -> LinkerdAddresses {
    // A wildcard address would conflict with the debug endpoints, which have this port on loopback.
    let ip = reader
        .optional("POD_IP")
        .unwrap_or(Ipv6Addr::UNSPECIFIED.into());
    let identity = reader.optional("LINKERD_IDENTITY_ADDRESS");
    LinkerdAddresses {
        identity: identity.unwrap_or(SocketAddr::new(ip, 8080)),
        destination: reader.parse("LINKERD_DESTINATION_ADDRESS"),
        policy: reader.parse("LINKERD_POLICY_ADDRESS"),
    }
}

fn token_verifier(reader: &mut Reader<'_>, source: &SourceConfig) -> TokenVerifier {
    let has_api_server =
        matches!(source, SourceConfig::Kubernetes(_)) && reader.are_valid(&["SOURCE"]);
    if has_api_server && reader.optional::<PathBuf>("JWKS_PATH").is_none() {
        return TokenVerifier::TokenReview;
    }
    TokenVerifier::Jwks {
        jwks: reader.required("JWKS_PATH").into(),
        issuer: reader.required("TOKEN_ISSUER"),
    }
}

fn lifetimes(reader: &mut Reader<'_>) -> CertLifetimes {
    let names = ["DEFAULT_WORKLOAD_CERT_TTL", "MAX_WORKLOAD_CERT_TTL"];
    let [default, max] = names.map(|name| duration(reader, name));
    if default > max && reader.are_valid(&names) {
        reader.add_error(names[0], "is longer than max-cert-ttl");
    }
    CertLifetimes { default, max }
}

/// How often a replica rewrites its unchanged CA record, to show that it is alive.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(20);

fn poll_interval(reader: &mut Reader<'_>) -> Duration {
    let name = "KUBERNETES_POLL_INTERVAL";
    let interval = duration(reader, name);
    // A replica that polls less often misses its heartbeats.
    let limit = HEARTBEAT_INTERVAL;
    if interval > limit {
        reader.add_error(name, &format!("is longer than {limit:?}"));
    }
    interval
}

fn lease(reader: &mut Reader<'_>) -> LeaseTimes {
    let names = [
        "LEASE_RETRY_PERIOD",
        "LEASE_RENEW_DEADLINE",
        "LEASE_DURATION",
    ];
    let [retry_period, renew_deadline, duration] = names.map(|name| duration(reader, name));
    let is_ordered = retry_period < renew_deadline && renew_deadline < duration;
    if !is_ordered && reader.are_valid(&names) {
        let reason = "must be longer than --lease-retry-period and shorter than --lease-duration";
        reader.add_error("LEASE_RENEW_DEADLINE", reason);
    }
    LeaseTimes {
        duration,
        renew_deadline,
        retry_period,
    }
}

fn waypoint_pods(reader: &mut Reader<'_>) -> PodSettings {
    let default_image = concat!(
        "registry.invalid/culvert/waypoint:",
        env!("CARGO_PKG_VERSION")
    );
    let image = reader.optional("WAYPOINT_IMAGE");
    let pull_policy = reader.choice("WAYPOINT_IMAGE_PULL_POLICY");
    let is_openshift = reader.text_with_default("PLATFORM") == "openshift";
    let policy = reader.value("COMPLIANCE_POLICY", |policy| {
        KeyExchange::parse(policy).map(|_| policy.to_owned())
    });
    PodSettings {
        external_signer: external_signer(reader),
        remote_trust_domains: reader.parse("REMOTE_TRUST_DOMAINS"),
        compliance_policy: (!policy.is_empty()).then_some(policy),
        image: image.unwrap_or_else(|| default_image.to_owned()),
        pull_policy: (!pull_policy.is_empty()).then_some(pull_policy),
        pull_secrets: reader.list("WAYPOINT_IMAGE_PULL_SECRETS"),
        user: (!is_openshift).then_some(PodSettings::DEFAULT_USER),
    }
}

/// Parses a list that must have an item. `derived_default` replaces the table's default.
fn list<T: FromStr<Err: Display>>(
    reader: &mut Reader<'_>,
    name: &str,
    derived_default: Option<String>,
) -> Vec<T> {
    let text = reader.optional(name).or(derived_default);
    let text = text.as_deref().unwrap_or(reader.default_of(name));
    if split_list(text).next().is_none() {
        reader.add_error(name, &format!("{text:?} is an empty list"));
    }
    let mut items = Vec::new();
    for item in split_list(text) {
        match item.parse::<T>() {
            Ok(item) => items.push(item),
            Err(error) => reader.add_error(name, &error.to_string()),
        }
    }
    items
}

/// Parses a duration that must not be zero.
fn duration(reader: &mut Reader<'_>, name: &str) -> Duration {
    reader.value(name, |text| {
        let positive = ops::duration::parse(text).filter(|duration| !duration.is_zero());
        positive.ok_or_else(|| "is not a positive duration such as 90m or 24h".to_owned())
    })
}

#[cfg(test)]
mod tests;
