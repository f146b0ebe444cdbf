// SPDX-License-Identifier: Apache-2.0
//! Parses environment variables into settings, with one function per component.

use std::sync::Arc;
use std::time::Duration;

use capture::socket::{Keepalive, TcpTuning};
use identity::tls::KeyExchange;
use identity::{ControlPlaneConfig, TokenSource};
use ops::env_vars::Reader;
use ops::logging::{Format, LogConfig};
use proxy_core::config::{Credentials, hbone_engine, non_empty};

use super::proxy_config::ProxyConfig;
use super::{
    AppTunnel, ConfigWarnings, DecisionLog, DnsConfig, HandoverConfig, InPodConfig, Ipv6, LocalXds,
    NodeConfig, OpenConnections, OriginalSource, PortReuse, SameNode, TcpConfig, XdsMode,
};

/// Rejects settings that this build does not support. Ignoring them would mislead the user about what the mesh does.
pub(super) fn reject_unsupported(reader: &mut Reader<'_>) {
    reader.reject_value(
        "FAKE_CA",
        "true",
        "self-signed test certificates are not part of this build; set CA_ADDRESS",
    );
    reader.reject_value(
        "ENABLE_PROXY",
        "false",
        "a process without proxies would do nothing; leave it unset",
    );
    reader.one_of("FAKE_CA", &["true", "false"]);
    reader.one_of("ENABLE_PROXY", &["true", "false"]);
}

pub(super) fn key_exchange(reader: &mut Reader<'_>, warnings: &mut ConfigWarnings) -> KeyExchange {
    if is_true(reader, "TLS12_ENABLED", warnings) {
        warnings.add(
            "TLS12_ENABLED",
            "is ignored: only TLS 1.3 is supported, and TLS 1.2 peers cannot connect",
        );
    }
    reader.value("COMPLIANCE_POLICY", KeyExchange::parse)
}

pub(super) fn decision_log(reader: &mut Reader<'_>, warnings: &mut ConfigWarnings) -> DecisionLog {
    match is_true(reader, "AUTHZ_POLICY_INFO_LOGGING", warnings) {
        true => DecisionLog::Info,
        false => DecisionLog::Debug,
    }
}

/// For the switches that Istio's ztunnel treats as false on any value but `true`.
fn is_true(reader: &mut Reader<'_>, name: &'static str, warnings: &mut ConfigWarnings) -> bool {
    let value = reader.text_with_default(name);
    if !["true", "false", ""].contains(&value.as_str()) {
        warnings.add(
            name,
            format!("{value:?} is neither true nor false; using false"),
        );
    }
    value == "true"
}

pub(super) fn local(reader: &mut Reader<'_>) -> Option<LocalXds> {
    let path = non_empty(reader, "LOCAL_XDS_PATH");
    let inline = reader.secret("LOCAL_XDS").filter(|text| !text.is_empty());
    match (path, inline) {
        (Some(_), Some(_)) => {
            reader.add_error(
                "LOCAL_XDS",
                "LOCAL_XDS_PATH is set too; set only one of them",
            );
            None
        }
        (Some(path), None) => Some(LocalXds::File(path.into())),
        (None, Some(text)) => Some(LocalXds::Inline(text)),
        (None, None) => None,
    }
}

pub(super) fn node(reader: &mut Reader<'_>, proxy_config: &ProxyConfig) -> NodeConfig {
    let cluster_id = reader
        .text("ISTIO_META_CLUSTER_ID")
        .or_else(|| proxy_config.metadata.get("CLUSTER_ID").cloned())
        .or_else(|| reader.text("CLUSTER_ID"))
        .filter(|id| !id.is_empty())
        .unwrap_or_else(|| "Kubernetes".to_owned());
    let configured = proxy_config.metadata.clone().into_iter();
    let configured = configured.map(|(key, value)| (key, value.into()));
    NodeConfig {
        name: non_empty(reader, "NODE_NAME").map(Arc::from),
        network: reader.text("NETWORK").unwrap_or_default().into(),
        cluster_id: cluster_id.into(),
        instance_ip: non_empty(reader, "INSTANCE_IP"),
        pod_name: reader.text("POD_NAME").unwrap_or_default(),
        pod_namespace: reader.text("POD_NAMESPACE").unwrap_or_default(),
        istio_version: reader
            .text("ISTIO_META_ISTIO_VERSION")
            .unwrap_or_else(|| "unknown".to_owned()),
        metadata: configured.chain(reader.metadata()).collect(),
    }
}

pub(super) fn xds(
    reader: &mut Reader<'_>,
    proxy_config: &ProxyConfig,
    credentials: &Credentials<'_>,
) -> Option<ControlPlaneConfig> {
    let default = proxy_config.discovery_address.clone();
    let default = default.unwrap_or_else(|| default_control_plane(reader));
    let text = reader.text_or("XDS_ADDRESS", &default);
    let address = reader.https("XDS_ADDRESS", &text);
    let config = ControlPlaneConfig {
        alt_hostname: non_empty(reader, "ALT_XDS_HOSTNAME"),
        headers: reader.secrets_with_prefix("XDS_HEADER_"),
        ..credentials.for_server(reader, address, "XDS_ROOT_CA")
    };
    (!text.is_empty()).then_some(config)
}

/// On-demand mode excludes the DNS proxy, which cannot distinguish a name that was not requested from one that does not
/// exist.
pub(super) fn xds_mode(
    reader: &mut Reader<'_>,
    control_plane: Option<&ControlPlaneConfig>,
    dns: Option<&DnsConfig>,
) -> XdsMode {
    let mode = reader.select_by_bool("XDS_ON_DEMAND", XdsMode::OnDemand, XdsMode::Wildcard);
    let error = match mode {
        XdsMode::Wildcard => None,
        XdsMode::OnDemand if control_plane.is_none() => {
            Some("needs a control plane, but XDS_ADDRESS is empty")
        }
        XdsMode::OnDemand if dns.is_some() => {
            Some("the DNS proxy needs the whole mesh; set ISTIO_META_DNS_CAPTURE to false")
        }
        XdsMode::OnDemand => None,
    };
    if let Some(error) = error {
        reader.add_error("XDS_ON_DEMAND", error);
    }
    mode
}

pub(super) fn ca(reader: &mut Reader<'_>, credentials: &Credentials<'_>) -> ControlPlaneConfig {
    let default = default_control_plane(reader);
    let address = reader.text_or("CA_ADDRESS", &default);
    if address.is_empty() {
        reader.add_error(
            "CA_ADDRESS",
            "is empty; workloads need a certificate authority",
        );
    }
    let address = reader.https("CA_ADDRESS", &address);
    ControlPlaneConfig {
        alt_hostname: non_empty(reader, "ALT_CA_HOSTNAME"),
        headers: reader.secrets_with_prefix("CA_HEADER_"),
        ..credentials.for_server(reader, address, "CA_ROOT_CA")
    }
}

fn default_control_plane(reader: &mut Reader<'_>) -> String {
    match reader.text("KUBERNETES_SERVICE_HOST") {
        Some(_) => "https://istiod.istio-system.svc:15012".to_owned(),
        None => "https://localhost:15012".to_owned(),
    }
}

pub(super) fn token(reader: &mut Reader<'_>) -> TokenSource {
    const DEFAULT: &str = "./var/run/secrets/tokens/istio-token";
    let token = reader.secret("AUTH_TOKEN");
    match token.filter(|token| !token.is_empty()) {
        Some(token) if is_token_path(&token) => {
            reader.set_effective("AUTH_TOKEN", &token);
            TokenSource::File(token.into())
        }
        Some(token) => TokenSource::Literal(token.into()),
        None if std::path::Path::new(DEFAULT).exists() => {
            reader.set_effective("AUTH_TOKEN", DEFAULT);
            TokenSource::File(DEFAULT.into())
        }
        None => TokenSource::None,
    }
}

/// Whether `AUTH_TOKEN` names a file. The file may be mounted later, so one of its directories suffices. A slash alone
/// does not: a base64 token has slashes too, and a path is logged.
fn is_token_path(value: &str) -> bool {
    let mut ancestors = std::path::Path::new(value).ancestors();
    ancestors.any(|path| path.parent().is_some() && path.exists())
}

pub(super) fn inpod(reader: &mut Reader<'_>) -> InPodConfig {
    let original_source = match reader.optional_bool("ENABLE_ORIG_SRC") {
        Some(true) => OriginalSource::Required,
        Some(false) => OriginalSource::Never,
        None => OriginalSource::WherePossible,
    };
    InPodConfig {
        interception: super::Interception::Redirect,
        tunnel_ports: super::TunnelPorts::All,
        socket: reader.text_with_default("INPOD_UDS").into(),
        port_reuse: reader.select_by_bool(
            "INPOD_PORT_REUSE",
            PortReuse::Shared,
            PortReuse::Exclusive,
        ),
        mark: reader.mark("PACKET_MARK", capture::contract::PACKET_MARK.value),
        original_source,
        ipv6: reader.select_by_bool("IPV6_ENABLED", Ipv6::Enabled, Ipv6::Disabled),
        app_tunnel: reader.select_by_bool(
            "LOCALHOST_APP_TUNNEL",
            AppTunnel::Loopback,
            AppTunnel::PodAddress,
        ),
    }
}

/// Accepts an explicit list of namespaces, so that a typo cannot disable mTLS for the whole mesh.
pub(super) fn same_node(reader: &mut Reader<'_>) -> SameNode {
    const NAME: &str = "SAME_NODE_SHORTCUT";
    let text = reader.text_with_default(NAME);
    match text.trim() {
        "false" | "" => return SameNode::Never,
        "true" => return SameNode::Always,
        _ => {}
    }
    let names = text.split(',').map(str::trim);
    let (valid, invalid): (Vec<_>, Vec<_>) = names.partition(|name| is_namespace(name));
    for name in invalid {
        let reason = format!(
            "must be true, false or a list of namespaces; {name:?} is not a valid namespace"
        );
        reader.add_error(NAME, &reason);
    }
    if valid.iter().any(|name| ["true", "false"].contains(name)) {
        reader.add_error(
            NAME,
            "must be either a boolean or a list of namespaces, not both",
        );
    }
    SameNode::Within(valid.into_iter().map(str::to_owned).collect())
}

/// Whether `name` is an RFC 1123 label, as Kubernetes requires.
fn is_namespace(name: &str) -> bool {
    let is_alnum = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let bytes = name.as_bytes();
    (1..=63).contains(&bytes.len())
        && bytes.iter().all(|byte| is_alnum(*byte) || *byte == b'-')
        && is_alnum(bytes[0])
        && is_alnum(bytes[bytes.len() - 1])
}

pub(super) fn handover(reader: &mut Reader<'_>, inpod: &InPodConfig) -> HandoverConfig {
    // Derived from the ZDS socket, so that two ztunnels on one machine with separate agents do not take over from each
    // other.
    let default = inpod.socket.with_extension("handover");
    let socket = reader.text_or("HANDOVER_UDS", &default.to_string_lossy());
    HandoverConfig {
        socket: (socket != "none").then(|| socket.into()),
        connections: reader.select_by_bool(
            "HANDOVER_CONNECTIONS",
            OpenConnections::Move,
            OpenConnections::Drain,
        ),
        deadline: reader.duration("HANDOVER_DRAIN_DEADLINE"),
        probation: reader.optional_duration("HANDOVER_PROBATION"),
        ready_delay: reader.duration("HANDOVER_READY_DELAY"),
        settle_timeout: reader.duration("HANDOVER_SETTLE_TIMEOUT"),
        trim_delay: reader.duration("HANDOVER_TRIM_DELAY"),
    }
}

pub(super) fn tcp(reader: &mut Reader<'_>, warnings: &mut ConfigWarnings) -> TcpConfig {
    // The kernel's limits.
    let seconds = Duration::from_secs(1)..=Duration::from_secs(32_767);
    let mut period = |name| warnings.clamp(name, reader.duration(name), &seconds);
    let (idle, interval) = (period("KEEPALIVE_TIME"), period("KEEPALIVE_INTERVAL"));
    let probes = reader.number("KEEPALIVE_RETRIES");
    let probes = warnings.clamp("KEEPALIVE_RETRIES", probes, &(1..=127));
    let keepalive = Keepalive {
        idle,
        interval,
        probes,
    };
    let keepalive_total = idle.saturating_add(interval.saturating_mul(probes));
    TcpConfig {
        user_timeout: reader.select_by_bool("USER_TIMEOUT_ENABLED", Some(keepalive_total), None),
        keepalive: reader.select_by_bool("KEEPALIVE_ENABLED", Some(keepalive), None),
        application: tuning(reader, "APPLICATION"),
        tunnel: tuning(reader, "TUNNEL"),
    }
}

fn tuning(reader: &mut Reader<'_>, kind: &str) -> TcpTuning {
    let congestion = reader.text_with_default(&format!("{kind}_CONGESTION_CONTROL"));
    let buffer = reader.number_within(&format!("{kind}_SOCKET_BUFFER"), 0..=1 << 30);
    let buffer = (buffer > 0).then_some(buffer as usize);
    TcpTuning {
        congestion: (congestion != "system").then_some(congestion),
        send_buffer: buffer,
        receive_buffer: buffer,
    }
}

pub(super) fn hbone(reader: &mut Reader<'_>, warnings: &mut ConfigWarnings) -> hbone::Config {
    let mut within = |name, range| warnings.clamp(name, reader.number::<u32>(name), &range);
    let connection_window = within("HTTP2_CONNECTION_WINDOW_SIZE", 65_535..=0x7fff_ffff);
    // A stream cannot have more in flight than its connection.
    let stream_window = within("HTTP2_STREAM_WINDOW_SIZE", 65_535..=connection_window);
    let max_frame = within("HTTP2_FRAME_SIZE", 16_384..=16_777_215);
    let pool_max_streams = within("POOL_MAX_STREAMS_PER_CONNECTION", 1..=1_000_000);
    let pool_unused_release = reader.duration("POOL_UNUSED_RELEASE_TIMEOUT");
    hbone::Config {
        engine: hbone_engine(reader),
        stream_window,
        connection_window,
        max_frame,
        pool_max_streams,
        pool_always_spreads: reader.select_by_bool("POOL_ALWAYS_SPREAD", true, false),
        pool_unused_release,
        ..hbone::Config::default()
    }
}

pub(super) fn workers(
    reader: &mut Reader<'_>,
    proxy_config: &ProxyConfig,
    machine_cpus: usize,
) -> usize {
    let limit = reader.quantity("ZTUNNEL_RESOURCE_CPU_LIMIT");
    // Istio's chart sets this one to the node's CPU count when the container has no limit.
    let available = reader
        .optional_number("ZTUNNEL_CPU_LIMIT")
        .filter(|cpus| *cpus > 0);
    let request = reader.quantity("ZTUNNEL_RESOURCE_CPU_REQUEST").unwrap_or(0);
    let cpus = limit.or(available).unwrap_or(machine_cpus).max(1);
    if let Some(threads) = reader.threads("ZTUNNEL_WORKER_THREADS", cpus) {
        return threads;
    }
    match (proxy_config.concurrency, limit) {
        (Some(0), _) => cpus,
        (Some(concurrency), _) => concurrency,
        (None, Some(limit)) => limit.max(request).max(1),
        (None, None) => cpus.div_ceil(4).max(request).max(2),
    }
}

pub(super) fn log(reader: &mut Reader<'_>, warnings: &mut ConfigWarnings) -> LogConfig {
    let format = match reader.text("LOG_FORMAT").as_deref() {
        Some("json") => Format::Json,
        None | Some("" | "plain") => Format::Plain,
        Some(other) => {
            warnings.add(
                "LOG_FORMAT",
                format!("{other:?} is neither plain nor json; using plain"),
            );
            Format::Plain
        }
    };
    LogConfig {
        filter: ops::logging::expand_bare_targets(&reader.text_with_default("RUST_LOG")),
        format,
        // Denials are logged even if the access log is disabled.
        base_directives: "denied=warn",
    }
}
