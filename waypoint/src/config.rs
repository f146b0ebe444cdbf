// SPDX-License-Identifier: Apache-2.0
//! Process configuration from environment variables, with Istio's names where Istio has one.
//!
//! Parses a map of variables and the CPU count into one struct per component, or reports all configuration errors at
//! once, each with its variable. No other code in the process reads the environment.

mod variables;

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use http::HeaderValue;
use identity::tls::{CipherSuites, KeyExchange};
use identity::{ControlPlaneConfig, TokenSource};
use l7_proxy::dial_guard::DialGuard;
use l7_proxy::gateway::HttpLimits;
use l7_proxy::local::{HeaderLimits, Limits, LocalInfo};
use ops::env_vars::{ConfigError, Reader};
use ops::logging::{Format, LogConfig, TargetAliases};
use ops::program;
use proxy_core::config::{CertificateConfig, Credentials, drain_deadline, hbone_engine, non_empty};
use spiffe::{SpiffeId, TrustDomain};

pub use self::variables::VARIABLES;
use crate::gateway::GatewayConfig;
use crate::plugins::{HostVariables, ModuleSource, PluginsConfig};

/// The defaults that differ for a gateway.
const GATEWAY_DEFAULTS: [(&str, &str); 2] = [
    // Its clients are untrusted.
    ("HTTP2_MAX_CONCURRENT_STREAMS", "100"),
    // Each visitor may hold an event stream open.
    ("MAX_REQUESTS_PER_ENDPOINT", "65536"),
];

/// All inputs of configuration parsing.
pub struct Sources {
    pub variables: BTreeMap<String, String>,
    /// Logical CPUs of the machine.
    pub cpus: usize,
}

/// What the process is.
#[derive(Debug)]
pub enum Mode {
    Waypoint,
    Gateway(GatewayConfig),
    EastWest {
        /// Set if it also has TLS passthrough listeners.
        passthrough: Option<GatewayConfig>,
    },
}

#[derive(Debug)]
pub struct Config {
    pub mode: Mode,
    pub local: LocalInfo,
    pub xds: ControlPlaneConfig,
    pub certificates: CertificateConfig,
    /// The SPIRE agent's Workload API, which then replaces the CA.
    pub spire_socket: Option<std::path::PathBuf>,
    pub hbone: hbone::Config,
    pub cipher_suites: CipherSuites,
    pub key_exchange: KeyExchange,
    pub remote_trust_domains: spiffe::RemoteTrustDomains,
    pub limits: Limits,
    pub drain_deadline: Duration,
    pub drain_idle_timeout: Duration,
    /// The protocols that a request may upgrade to.
    pub upgrades: Vec<HeaderValue>,
    pub dial_guard: DialGuard,
    pub plugins: PluginsConfig,
    pub workers: usize,
    pub log: LogConfig,
    /// The effective value of each variable, for the startup log and the config dump.
    pub effective: BTreeMap<String, String>,
}

impl Config {
    /// Lowers the limits on connections to what the file descriptors allow. At a limit, only the largest client or
    /// namespace loses connections. Without descriptors, all would.
    pub(crate) fn fit_descriptors(&mut self, descriptors: usize) {
        let lower = |name: &str, value: &mut usize, eighths: usize| {
            let limit = (descriptors / 8 * eighths).max(1);
            if *value > limit {
                tracing::info!(
                    name,
                    limit,
                    descriptors,
                    "setting lowered to fit RLIMIT_NOFILE"
                );
                *value = limit;
            }
        };

        // A connection may need a socket to its endpoint, and at a gateway has one to its client.
        if let Mode::Gateway(gateway)
        | Mode::EastWest {
            passthrough: Some(gateway),
        } = &mut self.mode
        {
            lower("MAX_CONNECTIONS", &mut self.limits.connections, 3);
            gateway.total_udp_flows = gateway.total_udp_flows.min(descriptors / 16);
            lower("MAX_TLS_HANDSHAKES", &mut gateway.handshakes, 1);
        } else {
            lower("MAX_CONNECTIONS", &mut self.limits.connections, 7);
        }
    }

    pub fn from_sources(sources: &Sources) -> Result<Self, ConfigError> {
        let mut variables = sources.variables.clone();
        if variables
            .get("PROXY_MODE")
            .is_some_and(|mode| mode == "gateway")
        {
            for (name, value) in GATEWAY_DEFAULTS {
                variables.entry(name.into()).or_insert_with(|| value.into());
            }
        }
        let mut reader = Reader::new(VARIABLES, &variables);
        let drain_deadline = drain_deadline(&mut reader);
        let mode = mode(&mut reader, drain_deadline);
        let local = local_info(&mut reader, &mode);
        let credentials = Credentials {
            token: TokenSource::File(reader.text_with_default("AUTH_TOKEN").into()),
            cluster_id: local.as_ref().map_or("", |local| &local.cluster_id),
        };
        let xds = server(&mut reader, &credentials, "XDS_ADDRESS", "XDS_ROOT_CA");
        let ca = server(&mut reader, &credentials, "CA_ADDRESS", "CA_ROOT_CA");
        let certificates = CertificateConfig::read(&mut reader, ca);
        let spire_socket = reader.optional("SPIRE_SOCKET");
        let hbone = hbone::Config {
            engine: hbone_engine(&mut reader),
            pool_always_spreads: reader.select_by_bool("POOL_ALWAYS_SPREAD", true, false),
            ..hbone::Config::default()
        };
        let cipher_suites = reader.value("MESH_CIPHER_SUITES", CipherSuites::parse);
        let key_exchange = reader.value("COMPLIANCE_POLICY", KeyExchange::parse);
        let remote_trust_domains = reader.parse("REMOTE_TRUST_DOMAINS");
        let limits = Limits {
            tunnels: positive_number(&mut reader, "MAX_TUNNELS", 1_000_000),
            connections: positive_number(&mut reader, "MAX_CONNECTIONS", 10_000_000),
            requests_per_endpoint: positive_number(
                &mut reader,
                "MAX_REQUESTS_PER_ENDPOINT",
                1_000_000,
            ),
            idle_connections: positive_number(&mut reader, "MAX_IDLE_CONNECTIONS", 1_000_000),
            streams: reader.number_within("HTTP2_MAX_CONCURRENT_STREAMS", 1..=1_000_000),
            retry_body_bytes: positive_number(&mut reader, "MAX_RETRY_BODY_BYTES", 64 << 20),
            headers: HeaderLimits {
                bytes: reader.number_within("MAX_HEADER_BYTES", 8 << 10..=8 << 20),
                count: positive_number(&mut reader, "MAX_HEADER_COUNT", 10_000),
            },
        };
        let drain_idle_timeout = reader.duration("DRAIN_IDLE_TIMEOUT");
        let upgrades = upgrades(&mut reader);
        let dial_guard = DialGuard {
            allow_link_local: reader.select_by_bool("ALLOW_LINK_LOCAL_ENDPOINTS", true, false),
            exempt: Vec::new(),
        };
        let namespace = local.as_ref().map_or("", |local| &local.namespace);
        let plugins = plugins(&mut reader, &variables, namespace);
        let workers = workers(&mut reader, sources.cpus);
        let log = log(&mut reader);
        let effective = reader.finish()?;
        Ok(Self {
            mode,
            local: local
                .expect("broken invariant: missing local info is reported as a config error"),
            xds,
            certificates,
            spire_socket,
            hbone,
            cipher_suites,
            key_exchange,
            remote_trust_domains,
            limits,
            drain_deadline,
            drain_idle_timeout,
            upgrades,
            dial_guard,
            plugins,
            workers,
            log,
            effective,
        })
    }
}

fn mode(reader: &mut Reader<'_>, drain_deadline: Duration) -> Mode {
    reader.one_of(
        "PROXY_MODE",
        &["waypoint", "gateway", "east-west", "east-west-passthrough"],
    );
    match &*reader.text_with_default("PROXY_MODE") {
        "gateway" => Mode::Gateway(gateway_config(reader, drain_deadline)),
        "east-west" => Mode::EastWest { passthrough: None },
        "east-west-passthrough" => Mode::EastWest {
            passthrough: Some(gateway_config(reader, drain_deadline)),
        },
        _ => Mode::Waypoint,
    }
}

/// Of a gateway. Each takes a socket and about 7 KiB.
const MAX_UDP_FLOWS: u32 = 16_384;

fn gateway_config(reader: &mut Reader<'_>, drain_deadline: Duration) -> GatewayConfig {
    GatewayConfig {
        address: Ipv6Addr::UNSPECIFIED.into(),
        handshakes: positive_number(reader, "MAX_TLS_HANDSHAKES", 1_000_000),
        handshake_timeout: positive_duration(reader, "HANDSHAKE_TIMEOUT"),
        http: HttpLimits {
            header_timeout: positive_duration(reader, "HTTP_HEADER_TIMEOUT"),
            idle_timeout: positive_duration(reader, "HTTP_IDLE_TIMEOUT"),
            max_resets: positive_number(reader, "HTTP2_MAX_RESETS", 1_000_000),
        },
        inactivity_timeout: positive_duration(reader, "CONNECTION_INACTIVITY_TIMEOUT"),
        drain_accept_period: reader.duration("DRAIN_ACCEPT_PERIOD"),
        listener_drain_deadline: drain_deadline,
        udp_idle_timeout: positive_duration(reader, "UDP_IDLE_TIMEOUT"),
        max_udp_flows: positive_number(reader, "MAX_UDP_FLOWS_PER_LISTENER", MAX_UDP_FLOWS),
        total_udp_flows: MAX_UDP_FLOWS as usize,
    }
}

/// A proxy with any of these fetches its modules itself, unless `WASM_MODULE_SOURCE` says otherwise.
const OWN_FETCH_VARIABLES: [&str; 12] = [
    "WASM_INSECURE_REGISTRIES",
    "WASM_HTTP_REQUEST_TIMEOUT",
    "WASM_HTTP_REQUEST_MAX_RETRIES",
    "WASM_FETCH_TIMEOUT",
    "ISTIO_WASM_MAX_BINARY_SIZE_BYTES",
    "ALLOW_LINK_LOCAL_ENDPOINTS",
    "HTTP_PROXY",
    "http_proxy",
    "HTTPS_PROXY",
    "https_proxy",
    "SSL_CERT_FILE",
    "SSL_CERT_DIR",
];

fn plugins(
    reader: &mut Reader<'_>,
    variables: &BTreeMap<String, String>,
    namespace: &str,
) -> PluginsConfig {
    let allowed = reader.list("WASM_ALLOWED_HOST_ENV").into_iter();
    let allowed = allowed.map(|name| (name.clone(), variables.get(&name).cloned()));

    // The control plane would not apply these.
    let is_set = |name: &&str| variables.get(*name).is_some_and(|value| !value.is_empty());
    let default_source = match OWN_FETCH_VARIABLES.iter().any(is_set) {
        true => ModuleSource::Proxy,
        false => ModuleSource::ControlPlane,
    };
    PluginsConfig {
        module_source: reader
            .optional("WASM_MODULE_SOURCE")
            .unwrap_or(default_source),
        max_plugins: positive_number(reader, "WASM_MAX_PLUGINS", 1000),
        trusted_namespaces: [namespace.to_owned(), reader.parse("ROOT_NAMESPACE")],
        ready_timeout: reader.duration("WASM_READY_TIMEOUT"),
        // This stays valid if the program's file is replaced.
        compiler_program: "/proc/self/exe".into(),
        max_compile_memory_bytes: reader.number("WASM_MAX_COMPILE_MEMORY_BYTES"),
        compile_time: positive_duration(reader, "WASM_COMPILE_CPU_TIME"),
        max_namespace_cpu_percent: reader.number_within("WASM_MAX_NAMESPACE_CPU_PERCENT", 1..=100),
        max_namespace_memory_bytes: reader.number("WASM_MAX_NAMESPACE_MEMORY_BYTES"),
        max_foreign_memory_bytes: reader.number("WASM_MAX_FOREIGN_MEMORY_BYTES"),
        host_variables: HostVariables(allowed.collect()),
        insecure_registries: reader.list("WASM_INSECURE_REGISTRIES"),
        proxies: http_client::Proxies::read(reader),
        request_timeout: positive_duration(reader, "WASM_HTTP_REQUEST_TIMEOUT"),
        request_attempts: reader.number_within("WASM_HTTP_REQUEST_MAX_RETRIES", 1..=100),
        fetch_timeout: positive_duration(reader, "WASM_FETCH_TIMEOUT"),
        max_module_bytes: positive_number(reader, "ISTIO_WASM_MAX_BINARY_SIZE_BYTES", 1 << 30),
        max_cache_bytes: reader.number("WASM_MAX_CACHE_BYTES"),
        module_expiry: positive_duration(reader, "WASM_MODULE_EXPIRY"),
        purge_interval: positive_duration(reader, "WASM_PURGE_INTERVAL"),
        max_memory_bytes: positive_number(reader, "WASM_MAX_MEMORY_BYTES", u32::MAX),
        max_buffer_bytes: positive_number(reader, "WASM_MAX_BUFFER_BYTES", 1 << 30),
        max_shared_bytes: positive_number(reader, "WASM_MAX_SHARED_BYTES", 1 << 30),
        max_callouts: positive_number(reader, "WASM_MAX_CALLOUTS", 1_000_000),
        max_metrics: positive_number(reader, "WASM_MAX_METRICS", 1_000_000),
        callback_time: positive_duration(reader, "WASM_CALLBACK_CPU_TIME"),
        start_time: positive_duration(reader, "WASM_START_CPU_TIME"),
    }
}

fn positive_duration(reader: &mut Reader<'_>, name: &str) -> Duration {
    let duration = reader.duration(name);
    if duration.is_zero() && reader.are_valid(&[name]) {
        reader.add_error(name, "must be more than 0");
    }
    duration
}

/// Returns `None` if the identity or the address is missing or invalid; the error is recorded in `reader`.
fn local_info(reader: &mut Reader<'_>, mode: &Mode) -> Option<LocalInfo> {
    let gateway = match mode {
        Mode::Waypoint => reader.required("GATEWAY_NAME"),
        // An Istio Gateway selects its pods by their labels.
        Mode::Gateway(_) | Mode::EastWest { .. } => reader.text("GATEWAY_NAME").unwrap_or_default(),
    };
    let pod = reader.required("POD_NAME");
    let namespace = reader.required("POD_NAMESPACE");
    let service_account = reader.text_with_default("SERVICE_ACCOUNT");
    let domain = reader
        .text_with_default("TRUST_DOMAIN")
        .parse::<TrustDomain>();
    if let Err(error) = &domain {
        reader.add_error("TRUST_DOMAIN", &error.to_string());
    }
    reader.required("INSTANCE_IP");
    let address = reader.parsed("INSTANCE_IP", |text| {
        text.parse::<IpAddr>()
            .map_err(|_| "is not an IP address".to_owned())
    });
    let cluster_id = non_empty(reader, "ISTIO_META_CLUSTER_ID")
        .unwrap_or_else(|| reader.text_with_default("CLUSTER_ID"));
    let node = reader.text("NODE_NAME").unwrap_or_default();
    let network = reader.text("NETWORK").unwrap_or_default();
    let istio_version = reader.text_with_default("ISTIO_META_ISTIO_VERSION");
    let metadata = reader.metadata();
    if namespace.is_empty() {
        return None;
    }
    let identity = match SpiffeId::new(&domain.ok()?, &namespace, &service_account) {
        Ok(identity) => identity,
        Err(error) => {
            reader.add_error("SERVICE_ACCOUNT", &error.to_string());
            return None;
        }
    };
    Some(LocalInfo {
        gateway,
        pod,
        namespace,
        service_account,
        identity,
        address: address?.to_canonical(),
        node,
        network: network.into(),
        cluster_id: cluster_id.into(),
        istio_version,
        metadata,
    })
}

fn positive_number(reader: &mut Reader<'_>, name: &str, max: u32) -> usize {
    usize::try_from(reader.number_within(name, 1..=max)).unwrap_or(usize::MAX)
}

fn server(
    reader: &mut Reader<'_>,
    credentials: &Credentials<'_>,
    address: &str,
    root: &str,
) -> ControlPlaneConfig {
    let text = reader.text_with_default(address);
    if text.is_empty() {
        reader.add_error(address, "must not be empty");
    }
    let address = reader.https(address, &text);
    credentials.for_server(reader, address, root)
}

/// `websocket` is returned in lower case, other names as they are written.
fn upgrades(reader: &mut Reader<'_>) -> Vec<HeaderValue> {
    let is_name_char = |byte: u8| byte.is_ascii_alphanumeric() || b"-._+/".contains(&byte);
    let mut protocols = Vec::new();
    for name in &reader.list("HTTP_UPGRADES") {
        if name.eq_ignore_ascii_case("websocket") {
            protocols.push(HeaderValue::from_static("websocket"));
        } else if name.bytes().all(is_name_char) && !name.eq_ignore_ascii_case("h2c") {
            protocols.extend(HeaderValue::from_bytes(name.as_bytes()));
        } else {
            let reason = format!("{name:?} is not a protocol that can be upgraded to");
            reader.add_error("HTTP_UPGRADES", &reason);
        }
    }
    protocols
}

fn workers(reader: &mut Reader<'_>, cpus: usize) -> usize {
    let threads = reader.threads("WAYPOINT_WORKER_THREADS", cpus.max(1));
    threads.unwrap_or_else(|| cpus.max(2))
}

fn log(reader: &mut Reader<'_>) -> LogConfig {
    reader.one_of("LOG_FORMAT", &["plain", "json"]);
    let is_json = reader.text_with_default("LOG_FORMAT") == "json";
    LogConfig {
        filter: reader.text_with_default("RUST_LOG"),
        format: if is_json { Format::Json } else { Format::Plain },
        base_directives: "",
    }
}

impl program::Config for Config {
    const LOG_ALIASES: TargetAliases = &[("waypoint", &["l7_rules", "l7_proxy", "proxy_core"])];

    fn log(&self) -> &LogConfig {
        &self.log
    }

    fn effective(&self) -> &BTreeMap<String, String> {
        &self.effective
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(variables: &[(&str, &str)]) -> Result<Config, ConfigError> {
        let variables = variables.iter();
        Config::from_sources(&Sources {
            variables: variables
                .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
                .collect(),
            cpus: 4,
        })
    }

    const REQUIRED_VARS: [(&str, &str); 4] = [
        ("GATEWAY_NAME", "wp"),
        ("POD_NAME", "wp-1"),
        ("POD_NAMESPACE", "shop"),
        ("INSTANCE_IP", "10.0.0.7"),
    ];

    #[test]
    fn connections_are_limited_by_the_file_descriptors() {
        for (mode, descriptors, expected) in [
            ("gateway", 8000, 3000),
            ("waypoint", 8000, 7000),
            ("gateway", 1 << 20, 65536),
        ] {
            let mut config =
                parse(&[&REQUIRED_VARS[..], &[("PROXY_MODE", mode)]].concat()).unwrap();
            config.fit_descriptors(descriptors);
            assert_eq!(config.limits.connections, expected, "{mode}");
        }
    }

    #[test]
    fn required_variables_are_enough() {
        let config = parse(&REQUIRED_VARS).unwrap();
        assert_eq!(
            config.local.identity.as_str(),
            "spiffe://cluster.local/ns/shop/sa/default"
        );
        assert_eq!(config.workers, 4);
        assert_eq!(config.xds.address, "https://istiod.istio-system.svc:15012");
        assert_eq!(config.effective["POD_NAME"], "wp-1");
        assert_eq!(config.effective["MAX_TUNNELS"], "10000");
        assert_eq!(config.drain_idle_timeout, Duration::from_secs(2));
    }

    #[test]
    fn a_gateway_has_its_own_defaults_and_needs_no_name() {
        let with = |extra: &[(&'static str, &'static str)]| {
            parse(&[&REQUIRED_VARS[1..], &[("PROXY_MODE", "gateway")], extra].concat())
        };
        let config = with(&[]).unwrap();
        assert!(matches!(config.mode, Mode::Gateway(gateway) if gateway.handshakes == 4096));
        assert_eq!(config.limits.streams, 100);
        let config = with(&[("HTTP2_MAX_CONCURRENT_STREAMS", "7")]).unwrap();
        assert_eq!(config.limits.streams, 7);
        let error = with(&[("HANDSHAKE_TIMEOUT", "0s")]).unwrap_err();
        assert_eq!(error.errors[0].variable, "HANDSHAKE_TIMEOUT");
    }

    #[test]
    fn all_config_errors_are_reported_at_once() {
        let error = parse(&[
            ("INSTANCE_IP", "here"),
            ("TRUST_DOMAIN", "NOT A DOMAIN"),
            ("MAX_TUNNELS", "0"),
            ("MESH_CIPHER_SUITES", "RC4"),
            ("LOG_FORMAT", "xml"),
            ("XDS_ADDRESS", "http://plain"),
        ])
        .unwrap_err();
        let reported: Vec<&str> = error
            .errors
            .iter()
            .map(|error| error.variable.as_str())
            .collect();
        for name in [
            "GATEWAY_NAME",
            "POD_NAME",
            "POD_NAMESPACE",
            "INSTANCE_IP",
            "TRUST_DOMAIN",
            "MAX_TUNNELS",
            "MESH_CIPHER_SUITES",
            "LOG_FORMAT",
            "XDS_ADDRESS",
        ] {
            assert!(reported.contains(&name), "{name} in {reported:?}");
        }
    }
}
