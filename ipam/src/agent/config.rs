// SPDX-License-Identifier: Apache-2.0

//! The agent's settings.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use ipam_core::resource::{DEFAULT_POOL, is_subdomain};
use ipam_core::{Family, Mode, PerFamily, node};
use ipnet::IpNet;
use ops::env_vars::{Reader, Syntax, Variable, split_list, variable};

use crate::cloud::node::NodeFlags;
use crate::daemon::Common;
use crate::{datapath, rest};

/// The owners of the node's own addresses.
pub(super) const ROUTER: &str = "router";
pub(super) const HEALTH: &str = "health";
pub(super) const INGRESS: &str = "ingress";

const NETWORK_POLICY: &str = "CILIUM_ENABLE_K8S_NETWORKPOLICY";
const DEFAULT_PRE_ALLOCATION: u64 = 8;

/// The settings of address allocation.
#[derive(Debug, Clone)]
pub(super) struct Settings {
    pub(super) mode: Mode,
    pub(super) families: PerFamily<bool>,
    pub(super) node_name: String,
    /// Where the CiliumNodeConfigs are.
    pub(super) namespace: String,
    pub(super) has_api_server: bool,
    pub(super) socket: PathBuf,
    pub(super) state_dir: PathBuf,
    pub(super) host_local_dir: PathBuf,
    pub(super) netns_dir: PathBuf,
    pub(super) metrics_address: Option<SocketAddr>,
    /// The node's pod CIDRs, where flags give them.
    pub(super) ranges: PerFamily<Option<IpNet>>,
    /// The owners for which the node reserves one address of each family.
    pub(super) reserved: Vec<&'static str>,
    pub(super) default_pool: String,
    pub(super) pre_allocation: BTreeMap<String, u64>,
    pub(super) update_rate: Duration,
    pub(super) expiration: Duration,
    pub(super) datapath: datapath::Options,
    /// `None` if it is not set.
    network_policy: Option<bool>,
    pub(super) mesh_enforces_network_policy: bool,
    /// `None` in other modes.
    pub(super) cloud: Option<NodeFlags>,
}

#[rustfmt::skip]
pub(super) fn variables() -> Vec<Variable> {
    vec![
        variable("NODE_NAME", "", "The name of this node; required").flag("node-name"),
        variable("CILIUM_SOCKET_PATH", rest::DEFAULT_SOCKET, "The Unix socket of the REST API").flag("socket"),
        variable("CILIUM_STATE_DIR", "/var/run/cilium/ipam", "The directory of the allocation journal").flag("state-dir"),
        variable("CILIUM_HOST_LOCAL_DIR", "/var/lib/cni/networks",
            "Where the plugin host-local keeps its leases; the agent does not take over a node that has one in its pod ranges").flag("host-local-dir"),
        variable("CILIUM_NETNS_DIR", "/var/run/netns",
            "The pods' network namespaces, from which addresses are recovered if the journal is lost").flag("netns-dir"),
        variable("CILIUM_PROMETHEUS_SERVE_ADDR", "",
            "A second listen address, for /metrics and /readyz only").flag("prometheus-serve-addr"),
        variable("CILIUM_ENABLE_K8S", "true",
            "Use the API server; if false, --ipv4-range and --ipv6-range give the node's pod CIDRs")
            .flag("enable-k8s").syntax(Syntax::BOOLEAN),
        variable("CILIUM_IPV4_RANGE", "auto",
            "The node's IPv4 pod CIDR, with --ipam kubernetes or without an API server").flag("ipv4-range"),
        variable("CILIUM_IPV6_RANGE", "auto",
            "The node's IPv6 pod CIDR, with --ipam kubernetes or without an API server").flag("ipv6-range"),
        variable("CILIUM_ENABLE_HEALTH_CHECKING", "true", "Reserve the node's health address, which the probes between nodes need")
            .flag("enable-health-checking").syntax(Syntax::BOOLEAN),
        variable("CILIUM_ENABLE_ENVOY_CONFIG", "false", "Reserve the node's ingress address")
            .flag("enable-envoy-config").syntax(Syntax::BOOLEAN),
        variable("CILIUM_IPAM_DEFAULT_IP_POOL", "default",
            "multi-pool: the pool of pods that select none; a CiliumNodeConfig overrides it").flag("ipam-default-ip-pool"),
        variable("CILIUM_IPAM_MULTI_POOL_PRE_ALLOCATION", "",
            "multi-pool: the spare addresses per pool, as POOL=COUNT; by default 8 from the default pool")
            .flag("ipam-multi-pool-pre-allocation").syntax(Syntax::List),
        variable("CILIUM_IPAM_CILIUM_NODE_UPDATE_RATE", "15s",
            "Minimum interval between the CiliumNode updates that release blocks or report used addresses")
            .flag("ipam-cilium-node-update-rate"),
        variable(NETWORK_POLICY, "", "Enforce NetworkPolicies and CiliumNetworkPolicies; if unset, on except in the mode delegated-plugin")
            .flag("enable-k8s-networkpolicy").syntax(Syntax::BOOLEAN),
        variable("CILIUM_MESH_ENFORCES_NETWORK_POLICY", "false", "Let the mesh's tunnels pass NetworkPolicies; set it only with the control plane's ENFORCE_CILIUM_NETWORK_POLICY")
            .flag("mesh-enforces-network-policy").syntax(Syntax::BOOLEAN),
        variable("CILIUM_IPAM_EXPIRATION", "10m",
            "How long an address stays allocated if its ADD does not finish").flag("ipam-expiration"),
    ]
}

impl Settings {
    pub(super) fn read(reader: &mut Reader<'_>, common: &Common) -> Self {
        let mode = common.mode;
        let optional = [
            ("CILIUM_ENABLE_HEALTH_CHECKING", HEALTH),
            ("CILIUM_ENABLE_ENVOY_CONFIG", INGRESS),
        ];
        let optional = optional.map(|(name, owner)| reader.select_by_bool(name, Some(owner), None));
        let mut settings = Self {
            mode,
            families: common.families,
            node_name: reader.required("NODE_NAME"),
            namespace: common.namespace.clone(),
            has_api_server: reader.select_by_bool("CILIUM_ENABLE_K8S", true, false),
            socket: reader.parse("CILIUM_SOCKET_PATH"),
            state_dir: reader.parse("CILIUM_STATE_DIR"),
            host_local_dir: reader.parse("CILIUM_HOST_LOCAL_DIR"),
            netns_dir: reader.parse("CILIUM_NETNS_DIR"),
            metrics_address: reader.optional("CILIUM_PROMETHEUS_SERVE_ADDR"),
            ranges: PerFamily::default(),
            reserved: [ROUTER]
                .into_iter()
                .chain(optional.into_iter().flatten())
                .collect(),
            default_pool: reader.value("CILIUM_IPAM_DEFAULT_IP_POOL", parse_pool_name),
            pre_allocation: reader.value(
                "CILIUM_IPAM_MULTI_POOL_PRE_ALLOCATION",
                parse_pre_allocation,
            ),
            update_rate: reader.duration("CILIUM_IPAM_CILIUM_NODE_UPDATE_RATE"),
            expiration: reader.duration("CILIUM_IPAM_EXPIRATION"),
            datapath: datapath::Options::read(reader, common),
            network_policy: reader.optional_bool(NETWORK_POLICY),
            mesh_enforces_network_policy: reader.parse("CILIUM_MESH_ENFORCES_NETWORK_POLICY"),
            cloud: NodeFlags::read(reader, common),
        };
        if settings.expiration.is_zero() {
            reader.add_error("CILIUM_IPAM_EXPIRATION", "must not be zero");
        }
        if !settings.has_api_server && !settings.has_one_range() {
            reader.add_error(
                "CILIUM_ENABLE_K8S",
                &format!("must be true with --ipam {}", settings.mode),
            );
        }
        for (family, name) in [
            (Family::Ipv4, "CILIUM_IPV4_RANGE"),
            (Family::Ipv6, "CILIUM_IPV6_RANGE"),
        ] {
            settings.ranges[family] = settings.read_range(reader, family, name);
        }
        if (mode == Mode::DelegatedPlugin || !settings.has_api_server)
            && settings.network_policy.replace(false) == Some(true)
        {
            reader.add_error(NETWORK_POLICY, "must be false without an API server, and in the mode delegated-plugin, where the agent does not see pods start");
        }
        if mode != Mode::MultiPool {
            settings.default_pool = DEFAULT_POOL.into();
        }
        if mode == Mode::DelegatedPlugin {
            settings.reserved.clear();
        }
        settings
    }

    fn read_range(&self, reader: &mut Reader<'_>, family: Family, name: &str) -> Option<IpNet> {
        let range = reader.value(name, |text| match text.parse::<IpNet>() {
            Ok(cidr) if Family::of(cidr.addr()) == family => Ok(Some(cidr.trunc())),
            _ if text == "auto" => Ok(None),
            _ => Err(format!("is not an {family} CIDR")),
        });
        let problem = match range {
            Some(_) if !self.families[family] => format!("is set, but {family} is disabled"),
            Some(_) if self.has_api_server && self.mode != Mode::Kubernetes => {
                format!(
                    "cannot be used with --ipam {}, where the CiliumNode gives the addresses",
                    self.mode
                )
            }
            None if !self.has_api_server && self.families[family] && reader.are_valid(&[name]) => {
                "is required with --enable-k8s=false".into()
            }
            _ => return range,
        };
        reader.add_error(name, &problem);
        None
    }

    pub(super) fn enforces_network_policy(&self) -> bool {
        self.network_policy.unwrap_or(true)
    }

    /// Whether the node has one pod CIDR per family.
    pub(super) fn has_one_range(&self) -> bool {
        matches!(self.mode, Mode::Kubernetes | Mode::ClusterPool)
    }

    /// The settings of the allocator.
    pub(super) fn allocator(&self) -> node::Config {
        let mut config = node::Config::new(self.mode);
        config.families = self.families;
        config.default_pool.clone_from(&self.default_pool);
        config.pre_allocation.clone_from(&self.pre_allocation);
        if self.pre_allocation.is_empty() {
            config
                .pre_allocation
                .insert(self.default_pool.clone(), DEFAULT_PRE_ALLOCATION);
        }
        if let Some(cloud) = &self.cloud {
            config.pre_allocation = [(self.default_pool.clone(), cloud.pre_allocate())].into();
        }
        config.expiry = self.expiration;
        config.seed = rand::random();
        config
    }

    pub(super) fn enabled_families(&self) -> impl Iterator<Item = Family> {
        Family::ALL
            .into_iter()
            .filter(|family| self.families[*family])
    }
}

pub(super) fn parse_pool_name(text: &str) -> Result<String, String> {
    is_subdomain(text)
        .then(|| text.to_owned())
        .ok_or_else(|| "is not a valid pool name".into())
}

pub(super) fn parse_pre_allocation(text: &str) -> Result<BTreeMap<String, u64>, String> {
    let parse = |item: &str| {
        let (pool, count) = item.split_once('=')?;
        Some((
            parse_pool_name(pool.trim()).ok()?,
            count.trim().parse::<u16>().ok()?.into(),
        ))
    };
    let items = split_list(text).map(|item| {
        parse(item).ok_or_else(|| {
            format!("has {item:?}, which is not POOL=COUNT with a count up to 65535")
        })
    });
    items.collect()
}
