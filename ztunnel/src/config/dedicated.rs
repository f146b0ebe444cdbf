// SPDX-License-Identifier: Apache-2.0
//! The settings of dedicated mode, in which ztunnel serves one workload in its own network namespace.

use std::net::{IpAddr, UdpSocket};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use identity::CertificateDirectory;
use ops::env_vars::{Reader, split_list};
use ops::probe::Probe;
use proxy_core::config::non_empty;

const WORKLOAD: &str = "PROXY_WORKLOAD_INFO";
/// Lists the servers that systemd-resolved forwards to.
const RESOLVED_UPSTREAMS: &str = "/run/systemd/resolve/resolv.conf";
const DEFAULT_ROUTE_WAIT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DedicatedConfig {
    pub namespace: String,
    /// The name of the WorkloadEntry or pod.
    pub name: String,
    pub service_account: String,
    /// Where each new certificate is stored.
    pub output: Option<CertificateDirectory>,
    /// The certificate that authenticates to the control plane.
    pub credentials: Option<CertificateDirectory>,
    /// The maximum age of the configuration in `output` that a start uses. `None` if none is stored.
    pub stored_config_max_age: Option<Duration>,
    /// Set if the machine reports to the control plane.
    pub reporting: Option<Reporting>,
    /// Where systemd waits for the start.
    pub notify_socket: Option<String>,
}

/// A machine reports if it has a group, a probe or both.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reporting {
    pub address: IpAddr,
    /// The WorkloadGroup from which the control plane creates its WorkloadEntry.
    pub group: Option<String>,
    pub probe: Option<Probe>,
}

/// Returns `None` in shared mode.
pub(super) fn dedicated(reader: &mut Reader<'_>) -> Option<DedicatedConfig> {
    reader.one_of("PROXY_MODE", &["shared", "dedicated"]);
    if reader.text("PROXY_MODE").as_deref() != Some("dedicated") {
        return None;
    }
    reader.reject_value("XDS_ON_DEMAND", "true", "needs PROXY_MODE=shared");
    if reader
        .text("HANDOVER_UDS")
        .is_some_and(|path| path != "none")
    {
        reader.add_error("HANDOVER_UDS", "hot restart needs PROXY_MODE=shared");
    }
    let workload = reader.text(WORKLOAD).unwrap_or_default();
    let parts: Vec<_> = workload.split('/').collect();
    let is_name =
        |part: &&str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_graphic());
    let (&[namespace, name, service_account], true) = (&parts[..], parts.iter().all(is_name))
    else {
        let reason = format!(
            "{workload:?} is not NAMESPACE/NAME/SERVICE_ACCOUNT, which PROXY_MODE=dedicated needs"
        );
        reader.add_error(WORKLOAD, &reason);
        return None;
    };
    let max_age = reader.duration("STORED_CONFIG_MAX_AGE");
    let notify_socket = non_empty(reader, "NOTIFY_SOCKET");
    // systemd may start ztunnel before the network.
    let route_wait = notify_socket
        .as_ref()
        .map_or(Duration::ZERO, |_| DEFAULT_ROUTE_WAIT);
    let reporting = reporting(reader, route_wait);
    let name = match &reporting {
        Some(Reporting {
            address,
            group: Some(group),
            ..
        }) => proto::registered_entry_name(group, *address),
        _ => name.to_owned(),
    };

    let mut directory =
        |name| non_empty(reader, name).map(|path| CertificateDirectory(path.into()));
    Some(DedicatedConfig {
        namespace: namespace.to_owned(),
        name,
        reporting,
        notify_socket,
        service_account: service_account.to_owned(),
        output: directory("OUTPUT_CERTS"),
        credentials: directory("PROV_CERT"),
        stored_config_max_age: Some(max_age).filter(|age| !age.is_zero()),
    })
}

fn reporting(reader: &mut Reader<'_>, route_wait: Duration) -> Option<Reporting> {
    let group = non_empty(reader, "ISTIO_META_AUTO_REGISTER_GROUP");
    let probe = reader.parsed("READINESS_PROBE", |path| {
        let text = std::fs::read(path).map_err(|error| format!("cannot be read: {error}"))?;
        let json =
            serde_json::from_slice(&text).map_err(|error| format!("is not JSON: {error}"))?;
        Probe::parse(&json).map_err(|reason| format!("is not a valid probe: {reason}"))
    });
    if group.is_none() && probe.is_none() {
        return None;
    }

    let Some(address) = reader
        .optional("INSTANCE_IP")
        .or_else(|| wait_for_default_address(route_wait))
    else {
        reader.add_error(
            "INSTANCE_IP",
            "is required on a machine without a default route",
        );
        return None;
    };
    Some(Reporting {
        address,
        group,
        probe,
    })
}

#[expect(clippy::disallowed_methods, reason = "no runtime has started yet")]
fn wait_for_default_address(limit: Duration) -> Option<IpAddr> {
    let start = Instant::now();
    while default_address().is_none() && start.elapsed() < limit {
        std::thread::sleep(Duration::from_millis(100));
    }
    default_address()
}

/// The source address of the default route. Connecting a UDP socket to a documentation address sends nothing.
fn default_address() -> Option<IpAddr> {
    let towards = |local: &str, remote: &str| {
        let socket = UdpSocket::bind(local).ok()?;
        socket.connect(remote).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    towards("0.0.0.0:0", "192.0.2.1:9").or_else(|| towards("[::]:0", "[2001:db8::1]:9"))
}

/// The ports that inbound tunnels may reach.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum TunnelPorts {
    #[default]
    All,
    /// All, but `redirect machine` closes the tunnel port of a machine that has a firewall.
    Auto,
    Only(Vec<u16>),
}

pub(super) fn tunnel_ports(reader: &mut Reader<'_>) -> TunnelPorts {
    reader.value("TUNNEL_PORTS", |text| {
        let port = |item: &str| {
            item.parse()
                .map_err(|_| format!("has {item:?}, which is not a port"))
        };
        match text {
            "" | "*" => Ok(TunnelPorts::All),
            "auto" => Ok(TunnelPorts::Auto),
            _ => split_list(text)
                .map(port)
                .collect::<Result<_, _>>()
                .map(TunnelPorts::Only),
        }
    })
}

/// The file of upstream DNS servers. systemd-resolved's own queries are captured, so forwarding to it would loop.
pub(super) fn resolv_conf(reader: &mut Reader<'_>) -> PathBuf {
    let default = reader.default_of("RESOLV_CONF");
    let target = Path::new(default).read_link();
    let default = match target.is_ok_and(|target| target.ends_with("stub-resolv.conf")) {
        true => RESOLVED_UPSTREAMS,
        false => default,
    };
    reader.text_or("RESOLV_CONF", default).into()
}
