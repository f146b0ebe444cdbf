// SPDX-License-Identifier: Apache-2.0
//! ztunnel's configuration, parsed from environment variables, the mesh config file and the CPU count.
//!
//! The result is one struct per component, or all configuration errors at once, each naming its variable. No other code
//! reads the environment, and components see only their own settings.

mod dedicated;
mod dns;
mod proxy_config;
mod read;
mod variables;
mod warnings;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use capture::socket::{Keepalive, TcpTuning};
use identity::ControlPlaneConfig;
use identity::tls::{CipherSuites, KeyExchange};
use ops::env_vars::Reader;
pub use ops::env_vars::{ConfigError, VariableError};
use ops::logging::{LogConfig, TargetAliases};
use ops::program;
use proxy_core::config::{AdminPorts, CertificateConfig, Credentials, drain_deadline};

pub use self::dedicated::{DedicatedConfig, TunnelPorts};
pub use self::dns::{DnsConfig, DnsListen};
use self::proxy_config::ProxyConfig;
pub use self::variables::{RESTRICTED_VARIABLES, VARIABLES};
pub use self::warnings::ConfigWarnings;

/// All inputs of the configuration parser.
pub struct ConfigSources {
    pub variables: BTreeMap<String, String>,
    /// Contents of `./etc/istio/config/mesh`, if it exists.
    pub mesh_config: Option<String>,
    /// Logical CPUs of the machine.
    pub cpus: usize,
}

#[derive(Debug)]
pub struct Config {
    pub node: NodeConfig,
    /// `None`: shared mode, which serves the pods of a node.
    pub dedicated: Option<DedicatedConfig>,
    /// `None`: no control plane; the local config is the whole mesh.
    pub xds: Option<ControlPlaneConfig>,
    pub xds_mode: XdsMode,
    pub config_wait: ConfigWait,
    pub certificates: CertificateConfig,
    /// The SPIRE agent's Delegated Identity API, which then replaces the CA.
    pub spire_socket: Option<PathBuf>,
    pub host_proc: PathBuf,
    pub local: Option<LocalXds>,
    pub inpod: InPodConfig,
    pub socks5: Socks5,
    pub socks5_handshake_timeout: Duration,
    /// `None`: no pod can opt in.
    pub udp: Option<UdpConfig>,
    /// `None`: the DNS proxy is disabled.
    pub dns: Option<DnsConfig>,
    /// Lists the upstream DNS servers, for the DNS proxy and for endpoints that have a hostname.
    pub resolv_conf: PathBuf,
    pub same_node: SameNode,
    pub tcp: TcpConfig,
    pub hbone: hbone::Config,
    pub cipher_suites: CipherSuites,
    pub key_exchange: KeyExchange,
    pub remote_trust_domains: spiffe::RemoteTrustDomains,
    pub warnings: ConfigWarnings,
    pub baggage: Baggage,
    pub decisions: DecisionLog,
    /// Per-pod connection limit. `None`: derived from the file descriptor limit.
    pub connections_per_pod: Option<usize>,
    pub half_open_tunnels_per_pod: u32,
    pub drain_deadline: Duration,
    pub handover: HandoverConfig,
    pub workers: usize,
    pub log: LogConfig,
    pub ports: AdminPorts,
    /// The effective value of each variable, with secrets redacted, for the startup log and the config dump.
    pub effective: BTreeMap<String, String>,
}

/// How this proxy identifies itself to the control plane.
#[derive(Debug, Clone)]
pub struct NodeConfig {
    pub name: Option<Arc<str>>,
    pub network: Arc<str>,
    pub cluster_id: Arc<str>,
    pub instance_ip: Option<String>,
    pub pod_name: String,
    pub pod_namespace: String,
    pub istio_version: String,
    /// xDS node metadata, in addition to the fixed keys.
    pub metadata: BTreeMap<String, serde_json::Value>,
}

/// Which workloads and services this node subscribes to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum XdsMode {
    /// All workloads and services.
    Wildcard,
    /// This node's workloads, and the destinations that its connections use.
    OnDemand,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum LocalXds {
    File(PathBuf),
    Inline(String),
}

/// Hot restart settings.
#[derive(Debug, Clone)]
pub struct HandoverConfig {
    /// `None`: hot restart is disabled, and each process opens its own listeners.
    pub socket: Option<PathBuf>,
    pub connections: OpenConnections,
    /// How long the old process may drain its open connections.
    pub deadline: Duration,
    /// How long the replaced process stays ready to resume if its successor fails. The default depends on the successor.
    pub probation: Option<Duration>,
    /// How long a process that has replaced one in another pod serves before it reports that it is ready.
    pub ready_delay: Duration,
    /// How long the replaced process keeps trying to move connections that are being opened or reset.
    pub settle_timeout: Duration,
    /// How long after the probation the replaced process keeps the state that only new connections need.
    pub trim_delay: Duration,
}

/// What a hot restart does with open connections. They move only if both processes are set to move them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OpenConnections {
    Move,
    Drain,
}

/// How long a connection waits for configuration that has not arrived yet.
#[derive(Debug, Clone, Copy)]
pub struct ConfigWait {
    /// For the workload of its local pod.
    pub workload: Duration,
    /// For the workload and certificate of a new pod, counted from when the node agent added the pod.
    pub new_pod: Duration,
    /// For all its on-demand lookups.
    pub on_demand: Duration,
    /// For a policy that its destination names; then it is denied.
    pub policy: Duration,
}

/// In-pod mode: the ZDS socket, and options for the sockets opened inside pods.
#[derive(Debug, Clone)]
pub struct InPodConfig {
    pub socket: PathBuf,
    pub port_reuse: PortReuse,
    pub mark: u32,
    pub original_source: OriginalSource,
    pub ipv6: Ipv6,
    pub app_tunnel: AppTunnel,
    pub interception: Interception,
    pub tunnel_ports: TunnelPorts,
}

/// How the capture rules bring inbound plaintext to its listener.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Interception {
    Redirect,
    /// With `tproxy`, as on a machine.
    Transparent,
}

/// The address used to connect to applications that expect the PROXY protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AppTunnel {
    Loopback,
    PodAddress,
}

/// Whether pods can reach the mesh by SOCKS5 too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Socks5 {
    On,
    Off,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PortReuse {
    Shared,
    Exclusive,
}

/// Whether applications see the address of the real client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum OriginalSource {
    Never,
    WherePossible,
    Required,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Ipv6 {
    Enabled,
    Disabled,
}

/// Whether two pods of this node may be connected without a tunnel between them.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SameNode {
    Never,
    Always,
    /// Only if both pods are in these namespaces.
    Within(BTreeSet<String>),
}

impl SameNode {
    /// Whether the shortcut applies between pods of these two namespaces.
    pub fn allows(&self, source: &str, destination: &str) -> bool {
        match self {
            Self::Never => false,
            Self::Always => true,
            Self::Within(namespaces) => {
                namespaces.contains(source) && namespaces.contains(destination)
            }
        }
    }
}

#[derive(Debug, Clone)]
pub struct TcpConfig {
    pub keepalive: Option<Keepalive>,
    /// Unacknowledged data older than this ends a connection.
    pub user_timeout: Option<Duration>,
    /// For sockets whose peer is in the same pod.
    pub application: TcpTuning,
    /// For HBONE connections.
    pub tunnel: TcpTuning,
}

/// Whether the baggage of peers is read, and baggage is sent in responses.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Baggage {
    Exchanged,
    SentOnly,
}

/// The level at which policy decisions are logged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DecisionLog {
    Info,
    Debug,
}

/// The limits of a pod's UDP flows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct UdpConfig {
    pub idle_timeout: Duration,
    /// Each for outbound flows, those from tunnels, and those in plaintext.
    pub max_flows: usize,
}

impl UdpConfig {
    fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let config = Self {
            idle_timeout: reader.duration("UDP_IDLE_TIMEOUT"),
            max_flows: reader.number_within("MAX_UDP_FLOWS_PER_POD", 1..=65_536) as usize,
        };
        reader.select_by_bool("ENABLE_UDP", Some(config), None)
    }
}

impl Config {
    pub fn from_sources(sources: &ConfigSources) -> Result<Self, ConfigError> {
        let mut reader = Reader::new(VARIABLES, &sources.variables);
        read::reject_unsupported(&mut reader);
        let proxy_config = ProxyConfig::read(&mut reader, sources.mesh_config.as_deref());
        let local = read::local(&mut reader);
        let dedicated = dedicated::dedicated(&mut reader);
        let mut node = read::node(&mut reader, &proxy_config);
        if let Some(workload) = &dedicated {
            // A WorkloadEntry has no node.
            node.name = None;
            node.pod_name.clone_from(&workload.name);
            node.pod_namespace.clone_from(&workload.namespace);
        }
        let credentials = Credentials {
            token: read::token(&mut reader),
            cluster_id: &node.cluster_id,
        };
        let mut xds = read::xds(&mut reader, &proxy_config, &credentials);
        let mut ca = read::ca(&mut reader, &credentials);
        let mut inpod = read::inpod(&mut reader);
        let mut handover = read::handover(&mut reader, &inpod);
        if let Some(workload) = &dedicated {
            handover.socket = None;
            inpod.interception = Interception::Transparent;
            inpod.tunnel_ports = dedicated::tunnel_ports(&mut reader);
            for server in xds.iter_mut().chain([&mut ca]) {
                let header = identity::WORKLOAD_ENTRY_HEADER.to_owned();
                server.headers.push((header, workload.name.clone()));
            }
        }
        let resolv_conf = match dedicated {
            Some(_) => dedicated::resolv_conf(&mut reader),
            None => reader.text_with_default("RESOLV_CONF").into(),
        };
        let dns = dns::dns(&mut reader, &node.metadata);
        let xds_mode = read::xds_mode(&mut reader, xds.as_ref(), dns.as_ref());
        let mut warnings = ConfigWarnings::default();
        let spire_socket = reader.optional("SPIRE_ADMIN_SOCKET");
        if spire_socket.is_some() && dedicated.is_some() {
            reader.add_error(
                "SPIRE_ADMIN_SOCKET",
                "serves only pods, and not a dedicated proxy",
            );
        }
        let config = Self {
            spire_socket,
            host_proc: reader.parse("HOST_PROC"),
            node,
            dedicated,
            xds,
            xds_mode,
            config_wait: ConfigWait {
                workload: reader.duration("WORKLOAD_WAIT_TIMEOUT"),
                new_pod: reader.duration("NEW_POD_WAIT_TIMEOUT"),
                on_demand: reader.duration("XDS_ON_DEMAND_TIMEOUT"),
                policy: reader.duration("POLICY_WAIT_TIMEOUT"),
            },
            certificates: CertificateConfig::read(&mut reader, ca),
            local,
            handover,
            inpod,
            socks5: reader.select_by_bool("UNSTABLE_ENABLE_SOCKS5", Socks5::On, Socks5::Off),
            socks5_handshake_timeout: reader.duration("SOCKS5_HANDSHAKE_TIMEOUT"),
            udp: UdpConfig::read(&mut reader),
            dns,
            resolv_conf,
            same_node: read::same_node(&mut reader),
            tcp: read::tcp(&mut reader, &mut warnings),
            hbone: read::hbone(&mut reader, &mut warnings),
            baggage: reader.select_by_bool(
                "ENABLE_RESPONSE_BAGGAGE",
                Baggage::Exchanged,
                Baggage::SentOnly,
            ),
            cipher_suites: reader.value("MESH_CIPHER_SUITES", CipherSuites::parse),
            remote_trust_domains: reader.parse("REMOTE_TRUST_DOMAINS"),
            key_exchange: read::key_exchange(&mut reader, &mut warnings),
            decisions: read::decision_log(&mut reader, &mut warnings),
            connections_per_pod: Some(reader.number("MAX_CONNECTIONS_PER_POD"))
                .filter(|max| *max > 0),
            half_open_tunnels_per_pod: reader
                .number_within("MAX_HALF_OPEN_TUNNELS_PER_POD", 1..=1_000_000),
            drain_deadline: drain_deadline(&mut reader),
            workers: read::workers(&mut reader, &proxy_config, sources.cpus),
            log: read::log(&mut reader, &mut warnings),
            ports: proxy_config.ports,
            effective: BTreeMap::new(),
            warnings,
        };
        let effective = reader.finish()?;
        Ok(Self {
            effective,
            ..config
        })
    }
}

impl program::Config for Config {
    const LOG_ALIASES: TargetAliases = &[("ztunnel", &["proxy_core"])];

    fn log(&self) -> &LogConfig {
        &self.log
    }

    fn effective(&self) -> &BTreeMap<String, String> {
        &self.effective
    }
}

#[cfg(test)]
mod format_v2;
#[cfg(test)]
mod format_v3;
#[cfg(test)]
mod tests;
