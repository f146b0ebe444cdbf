// SPDX-License-Identifier: Apache-2.0
//! The settings of the datapath.

use std::path::PathBuf;
use std::time::Duration;

use ipam_core::{Family, Mode, PerFamily};
use ipnet::IpNet;
use ops::env_vars::{Reader, Syntax, Variable, variable};
use serde::{Deserialize, Serialize};

use crate::daemon::{self, Common};

const ROUTING_MODE: &str = "CILIUM_ROUTING_MODE";

/// What applies where a setting is unset. An installation keeps the defaults with which it was first started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Defaults {
    /// Only direct routes. State that names no defaults was written with these.
    #[default]
    V1,
    /// Also the tunnel, masquerading, and exceptions in the node's firewall.
    V2,
}

/// How packets reach the pods of other nodes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum RoutingMode {
    /// Never through the tunnel.
    #[default]
    Native,
    /// Directly where that works, and otherwise through the tunnel.
    Auto,
    Tunnel,
}

impl RoutingMode {
    pub(super) fn parse(text: &str) -> Option<Self> {
        match text {
            "native" => Some(Self::Native),
            "auto" => Some(Self::Auto),
            "tunnel" => Some(Self::Tunnel),
            _ => None,
        }
    }
}

/// Which nodes get a route via their address, if the tunnel is not used.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum DirectRoutes {
    /// A node that is not on a link of this one is an error.
    #[default]
    All,
    OnLink,
    None,
}

/// Where an `Option` is `None`, the method of the same name applies the [`Defaults`].
#[derive(Debug, Clone, Default)]
pub(crate) struct Options {
    pub(crate) defaults: Defaults,
    /// Where `sys/net` is writable.
    pub(crate) procfs: PathBuf,
    /// The MTU of the network between the nodes, unless it is detected.
    pub(crate) mtu: Option<u32>,
    pub(crate) resync_interval: Duration,
    /// `None` turns the probes off.
    pub(crate) probe_interval: Option<Duration>,
    pub(super) masquerade: PerFamily<Option<bool>>,
    /// A trailing `+` matches any suffix. Empty for all.
    pub(super) masquerade_interfaces: Vec<String>,
    pub(super) only_masquerade_default_pool: bool,
    pub(crate) native_cidrs: Vec<IpNet>,
    pub(super) routing_mode: Option<RoutingMode>,
    pub(super) direct_routes: DirectRoutes,
    pub(super) tunnel_port: u16,
    pub(super) checks_sources: Option<bool>,
    pub(super) edits_firewall: Option<bool>,
}

#[rustfmt::skip]
pub(crate) fn variables() -> Vec<Variable> {
    vec![
        variable(ROUTING_MODE, "",
            "How packets reach other nodes' pods: through VXLAN (tunnel), never so (native), or only where a direct route does \
             not work (auto); if unset, auto in a new installation that has direct routes")
            .flag("routing-mode").syntax(Syntax::OneOf(&["auto", "tunnel", "native"])),
        variable("CILIUM_TUNNEL_PROTOCOL", "vxlan", "The tunnel's protocol").flag("tunnel-protocol").syntax(Syntax::OneOf(&["vxlan"])),
        variable("CILIUM_TUNNEL_PORT", "8472", "The tunnel's UDP port, which must be the same on all nodes").flag("tunnel-port"),
        variable("CILIUM_AUTO_DIRECT_NODE_ROUTES", "true",
            "Route the pod addresses of nodes on the same link to those nodes; no effect in the cloud modes")
            .flag("auto-direct-node-routes").syntax(Syntax::BOOLEAN),
        variable("CILIUM_DIRECT_ROUTING_SKIP_UNREACHABLE", "false",
            "With native routing, leave nodes on other links to the network's routers, without an error")
            .flag("direct-routing-skip-unreachable").syntax(Syntax::BOOLEAN),
        variable("CILIUM_MTU", "0", "The MTU of the network between the nodes, and of pods' interfaces; 0 detects it").flag("mtu"),
        variable("CILIUM_ENABLE_IPV4_MASQUERADE", "",
            "Masquerade IPv4 traffic of pods that leaves the cluster; if unset, on in a new installation, except in the mode eni")
            .flag("enable-ipv4-masquerade").syntax(Syntax::BOOLEAN),
        variable("CILIUM_ENABLE_IPV6_MASQUERADE", "", "The same for IPv6")
            .flag("enable-ipv6-masquerade").syntax(Syntax::BOOLEAN),
        variable("CILIUM_EGRESS_MASQUERADE_INTERFACES", "", "Masquerade only on these interfaces; a trailing + matches any suffix")
            .flag("egress-masquerade-interfaces").syntax(Syntax::List),
        variable("CILIUM_IPV4_NATIVE_ROUTING_CIDR", "", "IPv4 destinations for which pods keep their source address")
            .flag("ipv4-native-routing-cidr"),
        variable("CILIUM_IPV6_NATIVE_ROUTING_CIDR", "", "IPv6 destinations for which pods keep their source address")
            .flag("ipv6-native-routing-cidr"),
        variable("CILIUM_ONLY_MASQUERADE_DEFAULT_POOL", "false", "Masquerade only pods of the node's default pool")
            .flag("only-masquerade-default-pool").syntax(Syntax::BOOLEAN),
        variable("CILIUM_ENABLE_SOURCE_IP_VERIFICATION", "",
            "Drop packets that a pod sends from another address than its own; if unset, on")
            .flag("enable-source-ip-verification").syntax(Syntax::BOOLEAN),
        variable("CILIUM_INSTALL_IPTABLES_RULES", "",
            "Accept pods' traffic in the node's forward chains whose policy is to drop; if unset, on in a new installation")
            .flag("install-iptables-rules").syntax(Syntax::BOOLEAN),
        variable("CILIUM_ENABLE_ENDPOINT_HEALTH_CHECKING", "true", "Probe the other nodes' health addresses, and answer their probes")
            .flag("enable-endpoint-health-checking").syntax(Syntax::BOOLEAN),
        variable("CILIUM_HEALTH_CHECK_INTERVAL", "10s",
            "How often each node is probed, and how long it must fail to count as unreachable")
            .flag("health-check-interval"),
        variable("CILIUM_PROCFS", "/proc", "A proc file system in which sys/net is writable").flag("procfs"),
        variable("CILIUM_DATAPATH_RESYNC_INTERVAL", "10s",
            "How often interfaces, routes and rules are checked and repaired")
            .flag("datapath-resync-interval"),
    ]
}

impl Options {
    pub(crate) fn read(reader: &mut Reader<'_>, common: &Common) -> Self {
        let probe_interval = daemon::interval(reader, "CILIUM_HEALTH_CHECK_INTERVAL");
        reader.choice("CILIUM_TUNNEL_PROTOCOL");
        let mut options = Self {
            procfs: reader.parse("CILIUM_PROCFS"),
            mtu: read_mtu(reader, common),
            resync_interval: daemon::interval(reader, "CILIUM_DATAPATH_RESYNC_INTERVAL"),
            probe_interval: reader.select_by_bool(
                "CILIUM_ENABLE_ENDPOINT_HEALTH_CHECKING",
                Some(probe_interval),
                None,
            ),
            masquerade_interfaces: reader
                .value("CILIUM_EGRESS_MASQUERADE_INTERFACES", parse_interfaces),
            only_masquerade_default_pool: reader.select_by_bool(
                "CILIUM_ONLY_MASQUERADE_DEFAULT_POOL",
                true,
                false,
            ),
            tunnel_port: reader.number_within("CILIUM_TUNNEL_PORT", 1..=65535) as u16,
            checks_sources: reader.optional_bool("CILIUM_ENABLE_SOURCE_IP_VERIFICATION"),
            edits_firewall: reader.optional_bool("CILIUM_INSTALL_IPTABLES_RULES"),
            ..Self::default()
        };

        options.read_routing(reader, common.mode);
        for family in Family::ALL {
            options.read_masquerade(reader, common, family);
        }
        options
    }

    fn read_routing(&mut self, reader: &mut Reader<'_>, mode: Mode) {
        let direct = reader.select_by_bool(
            "CILIUM_DIRECT_ROUTING_SKIP_UNREACHABLE",
            DirectRoutes::OnLink,
            DirectRoutes::All,
        );
        self.direct_routes =
            reader.select_by_bool("CILIUM_AUTO_DIRECT_NODE_ROUTES", direct, DirectRoutes::None);
        self.routing_mode = RoutingMode::parse(&reader.choice(ROUTING_MODE));

        if mode.is_cloud() || mode == Mode::DelegatedPlugin {
            self.direct_routes = DirectRoutes::None;
            if self
                .routing_mode
                .is_some_and(|routing| routing != RoutingMode::Native)
            {
                reader.add_error(
                    ROUTING_MODE,
                    &format!(
                        "must be native in the mode {mode}, where the network routes pod addresses"
                    ),
                );
            }
        } else if self.direct_routes == DirectRoutes::None {
            reader.reject_value(ROUTING_MODE, "auto", "this needs --auto-direct-node-routes");
        }
        if self.direct_routes == DirectRoutes::None {
            self.routing_mode.get_or_insert(RoutingMode::Native);
        }
    }

    fn read_masquerade(&mut self, reader: &mut Reader<'_>, common: &Common, family: Family) {
        let name = family.as_str().to_uppercase();
        let cidr = format!("CILIUM_{name}_NATIVE_ROUTING_CIDR");
        let native = reader.optional::<IpNet>(&cidr);
        if native.is_some_and(|native| Family::of(native.addr()) != family) {
            reader.add_error(&cidr, &format!("must be an {family} CIDR"));
        }
        self.native_cidrs.extend(native);

        let switch = format!("CILIUM_ENABLE_{name}_MASQUERADE");
        self.masquerade[family] = match (common.mode, reader.optional_bool(&switch)) {
            _ if !common.families[family] => Some(false),
            (Mode::DelegatedPlugin, Some(true)) => {
                let reason = "must be false in the mode delegated-plugin: the agent does not know the pods' addresses";
                reader.add_error(&switch, reason);
                None
            }
            // As in Cilium. A VPC routes its pods' addresses.
            (Mode::DelegatedPlugin | Mode::Eni, None) => Some(false),
            (_, is_on) => is_on,
        };
    }

    /// Whether traffic that leaves the cluster gets the node's address.
    pub(crate) fn masquerade(&self, family: Family) -> bool {
        self.masquerade[family].unwrap_or(self.defaults == Defaults::V2)
    }

    pub(crate) fn checks_sources(&self) -> bool {
        self.checks_sources.unwrap_or(true)
    }

    pub(super) fn edits_firewall(&self) -> bool {
        self.edits_firewall.unwrap_or(self.defaults == Defaults::V2)
    }

    pub(crate) fn routing_mode(&self) -> RoutingMode {
        self.routing_mode.unwrap_or(match self.defaults {
            Defaults::V1 => RoutingMode::Native,
            Defaults::V2 => RoutingMode::Auto,
        })
    }
}

fn read_mtu(reader: &mut Reader<'_>, common: &Common) -> Option<u32> {
    let mtu = reader.number("CILIUM_MTU");
    let minimum = if common.families.ipv6 {
        super::mtu::IPV6_MINIMUM
    } else {
        576
    };
    if mtu != 0 && !(minimum..=65535).contains(&mtu) {
        reader.add_error(
            "CILIUM_MTU",
            &format!("must be 0, or between {minimum} and 65535"),
        );
    }
    (mtu != 0).then_some(mtu)
}

fn parse_interfaces(text: &str) -> Result<Vec<String>, String> {
    let parse = |name: &str| match name.trim_end_matches('+').len() {
        1..libc::IFNAMSIZ => Ok(name.to_owned()),
        _ => Err(format!(
            "has {name:?}, which is not an interface's name or prefix"
        )),
    };
    daemon::split_words(text).map(parse).collect()
}
