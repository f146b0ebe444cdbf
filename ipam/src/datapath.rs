// SPDX-License-Identifier: Apache-2.0
//! The node's side of the pod network: the router addresses, forwarding, routes and masquerading.
//!
//! Level-triggered: [`Datapath`] compares the kernel with a plan after each change of this node's blocks or of a
//! CiliumNode, and periodically. Nothing is removed when the agent exits; `ipam cleanup` does that. The plugin creates
//! each pod's [`veth`] pair.

mod masquerade;
pub mod netlink;
mod plan;
mod router;
mod routes;
pub mod veth;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ipam_core::resource::CiliumNode;
use ipam_core::{Family, Mode, PerFamily};
use ipnet::IpNet;
use ops::env_vars::{Reader, Syntax, Variable, variable};
use parking_lot::Mutex;
use rtnetlink::Handle;
use tokio::sync::watch;
use tracing::{info, warn};

use crate::api::{Api, CILIUM_NODES, Store, WatchSpec};
use crate::daemon::Common;
use crate::rest::AttachmentKey;
use plan::Peers;
pub use router::DEVICE as ROUTER_DEVICE;

/// Settings of the datapath.
#[derive(Debug, Clone)]
pub struct Options {
    /// For which families traffic that leaves the cluster gets the node's address.
    pub masquerade: PerFamily<bool>,
    /// Where `sys/net` is writable.
    pub procfs: PathBuf,
    only_masquerade_default_pool: bool,
    native_cidrs: Vec<IpNet>,
    direct_routes: bool,
    resync_interval: Duration,
}

/// What this node owns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Local {
    /// The pods' gateway of each family.
    pub routers: Vec<IpAddr>,
    /// Includes the blocks that have left the CiliumNode and are still in use.
    pub blocks: Vec<Block>,
    /// Destinations that route pod addresses, in addition to those in the settings.
    pub native_cidrs: Vec<IpNet>,
}

/// A range of pod addresses on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Block {
    pub cidr: IpNet,
    /// Whether it is from the node's default pool.
    pub default_pool: bool,
    /// Whether its pool has the annotation `ipam.cilium.io/skip-masquerade`.
    pub skip_masquerade: bool,
}

#[rustfmt::skip]
pub(crate) fn variables() -> Vec<Variable> {
    vec![
        variable("CILIUM_AUTO_DIRECT_NODE_ROUTES", "true",
            "Route other nodes' pod addresses to those nodes, which must be on the same link; no effect in the mode eni")
            .flag("auto-direct-node-routes").syntax(Syntax::BOOLEAN),
        variable("CILIUM_ENABLE_IPV4_MASQUERADE", "false", "Masquerade IPv4 traffic of pods that leaves the cluster")
            .flag("enable-ipv4-masquerade").syntax(Syntax::BOOLEAN),
        variable("CILIUM_ENABLE_IPV6_MASQUERADE", "false", "Masquerade IPv6 traffic of pods that leaves the cluster")
            .flag("enable-ipv6-masquerade").syntax(Syntax::BOOLEAN),
        variable("CILIUM_IPV4_NATIVE_ROUTING_CIDR", "", "IPv4 destinations for which pods keep their source address")
            .flag("ipv4-native-routing-cidr"),
        variable("CILIUM_IPV6_NATIVE_ROUTING_CIDR", "", "IPv6 destinations for which pods keep their source address")
            .flag("ipv6-native-routing-cidr"),
        variable("CILIUM_ONLY_MASQUERADE_DEFAULT_POOL", "false", "Masquerade only pods of the node's default pool")
            .flag("only-masquerade-default-pool").syntax(Syntax::BOOLEAN),
        variable("CILIUM_PROCFS", "/proc", "A proc file system in which sys/net is writable").flag("procfs"),
        variable("CILIUM_DATAPATH_RESYNC_INTERVAL", "10s",
            "How often the router addresses, routes and masquerade rules are checked and repaired")
            .flag("datapath-resync-interval"),
    ]
}

impl Options {
    pub(crate) fn read(reader: &mut Reader<'_>, common: &Common) -> Self {
        const RESYNC: &str = "CILIUM_DATAPATH_RESYNC_INTERVAL";
        let direct_routes = reader.select_by_bool("CILIUM_AUTO_DIRECT_NODE_ROUTES", true, false);
        let mut native_cidrs = Vec::new();
        let [ipv4, ipv6] = Family::ALL.map(|family| {
            let name = family.as_str().to_uppercase();
            let switch = format!("CILIUM_ENABLE_{name}_MASQUERADE");
            let cidr = format!("CILIUM_{name}_NATIVE_ROUTING_CIDR");
            let native = reader.optional::<IpNet>(&cidr);
            if native.is_some_and(|native| Family::of(native.addr()) != family) {
                reader.add_error(&cidr, &format!("must be an {family} CIDR"));
            }
            native_cidrs.extend(native);
            let is_on = reader.select_by_bool(&switch, true, false) && common.families[family];
            match common.mode {
                Mode::DelegatedPlugin if is_on => {
                    let reason = "must be false in the mode delegated-plugin: the agent does not know the pods' addresses";
                    reader.add_error(&switch, reason);
                }
                mode if is_on && !matches!(mode, Mode::Eni | Mode::None) && !direct_routes && native.is_none() => {
                    let reason = "is required to masquerade without --auto-direct-node-routes; it must cover all pods";
                    reader.add_error(&cidr, reason);
                }
                _ => {}
            }
            is_on
        });
        let resync_interval = reader.duration(RESYNC);
        if resync_interval.is_zero() {
            reader.add_error(RESYNC, "must not be zero");
        }
        Self {
            masquerade: PerFamily { ipv4, ipv6 },
            only_masquerade_default_pool: reader.select_by_bool(
                "CILIUM_ONLY_MASQUERADE_DEFAULT_POOL",
                true,
                false,
            ),
            procfs: reader.parse("CILIUM_PROCFS"),
            native_cidrs,
            direct_routes: direct_routes && common.mode != Mode::Eni,
            resync_interval,
        }
    }
}

/// Keeps the kernel in line with this node's blocks and the other nodes' CiliumNodes.
pub struct Datapath {
    options: Options,
    node_name: String,
    handle: Handle,
    local: watch::Receiver<Local>,
    /// Absent if other nodes do not matter.
    nodes: Option<Store<CiliumNode>>,
    /// `None` until the CiliumNodes have been listed.
    peers: Option<Peers>,
    errors: ErrorLog,
}

impl Datapath {
    /// Configures the node once, without waiting for the API server. Failures are reported, and [`Self::run`] retries.
    pub(crate) async fn start(
        options: Options,
        api: Option<&Api>,
        node_name: String,
        mode: Mode,
        local: watch::Receiver<Local>,
        errors: ErrorLog,
    ) -> io::Result<Self> {
        metrics::describe_gauge!(
            ERRORS,
            "Routes, rules and files that the agent currently fails to install."
        );
        let masquerades = options.masquerade.ipv4 || options.masquerade.ipv6;
        let needs_peers = mode != Mode::Eni && (options.direct_routes || masquerades);
        let nodes = api
            .filter(|_| needs_peers)
            .map(|api| api.watch(WatchSpec::all(&CILIUM_NODES)));
        let mut datapath = Self {
            options,
            node_name,
            handle: netlink::connect()?,
            local,
            peers: nodes.is_none().then(Peers::default),
            nodes,
            errors,
        };
        datapath.reconcile().await;
        Ok(datapath)
    }

    /// Never returns.
    pub async fn run(mut self) {
        let mut resync = tokio::time::interval(self.options.resync_interval);
        resync.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Ok(()) = self.local.changed() => {}
                peers = changed_peers(self.nodes.as_mut(), &self.node_name) => {
                    // Most changes of a CiliumNode concern its demand or its status.
                    if self.peers.as_ref() == Some(&peers) {
                        continue;
                    }
                    self.peers = Some(peers);
                }
                _ = resync.tick() => {}
            }
            self.reconcile().await;
        }
    }

    async fn reconcile(&mut self) {
        let local = self.local.borrow_and_update().clone();
        let routers = router::sync(&self.handle, &local.routers).await;
        let forwarding = local
            .routers
            .iter()
            .map(|ip| netlink::enable_forwarding(&self.options.procfs, *ip));
        let errors = forwarding.chain([routers]).filter_map(Result::err);
        self.errors
            .report("router", errors.map(|error| error.to_string()));

        let installed = match routes::installed(&self.handle).await {
            Ok(installed) => installed,
            Err(error) => {
                // A socket error ends the connection.
                if let Ok(handle) = netlink::connect() {
                    self.handle = handle;
                }
                return self.errors.report("routes", [error.to_string()]);
            }
        };
        // Until the API server responds, the routes that the previous agent has left describe the other nodes.
        let peers = self
            .peers
            .clone()
            .unwrap_or_else(|| Peers::from_routes(&installed));
        let (desired, mut errors) = plan::routes(&self.options, &local, &peers);
        let table = masquerade::plan(&self.options, &local, &peers, &desired);
        // The rules come first: a connection that was masqueraded stays so.
        let applied = tokio::task::spawn_blocking(move || masquerade::apply(table)).await;
        let applied = applied.unwrap_or_else(|cause| Err(cause.into()));
        self.errors
            .report("masquerade", applied.err().map(|error| error.to_string()));
        let failures = routes::sync(&self.handle, &installed, &desired).await;
        errors.extend(failures.iter().map(io::Error::to_string));
        self.errors.report("routes", errors);
    }
}

async fn changed_peers(nodes: Option<&mut Store<CiliumNode>>, own_name: &str) -> Peers {
    let Some(nodes) = nodes else {
        return std::future::pending().await;
    };
    nodes.changed().await;
    Peers::new(
        nodes
            .objects()
            .values()
            .filter(|node| node.metadata.name != own_name),
    )
}

const ERRORS: &str = "culvert_ipam_datapath_errors";

/// The current errors of each part. Each is logged once, and counted in a gauge while it lasts. Clones share them.
#[derive(Debug, Clone, Default)]
pub(crate) struct ErrorLog(Arc<Mutex<BTreeMap<&'static str, BTreeSet<String>>>>);

impl ErrorLog {
    pub(crate) fn report(&self, part: &'static str, errors: impl IntoIterator<Item = String>) {
        let errors: BTreeSet<_> = errors.into_iter().collect();
        metrics::gauge!(ERRORS, "part" => part).set(errors.len() as f64);
        let mut parts = self.0.lock();
        let previous = parts.entry(part).or_default();
        for error in errors.difference(previous) {
            warn!(part, error, "failed to configure the node, retrying");
        }
        if errors.is_empty() && !previous.is_empty() {
            info!(part, "the node is configured");
        }
        *previous = errors;
    }

    /// One message for each part that has errors.
    pub(crate) fn messages(&self) -> Vec<String> {
        let message = |(part, errors): (&&str, &BTreeSet<String>)| {
            let first = errors.first()?;
            Some(match errors.len() - 1 {
                0 => format!("failed to configure the node ({part}): {first}"),
                more => format!("failed to configure the node ({part}): {first}, and {more} more"),
            })
        };
        self.0.lock().iter().filter_map(message).collect()
    }
}

/// Deletes the veth pair of an attachment, if it has one. Blocking.
pub fn remove_attachment(key: &AttachmentKey) -> io::Result<()> {
    // On a thread of its own, because the caller's may belong to a runtime.
    let remove = || netlink::block_on(veth::remove(key));
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().spawn_scoped(scope, remove)?;
        thread
            .join()
            .expect("broken invariant: removing an interface does not panic")
    })
}

/// Whether an interface is the router's or the host end of a pod's.
pub fn is_own_interface(name: &str) -> bool {
    name.starts_with(veth::HOST_PREFIX) || [router::DEVICE, router::PEER].contains(&name)
}

/// Removes the masquerade rules, the routes and the router addresses. Pods keep their interfaces. Blocking.
pub(crate) fn remove() -> anyhow::Result<()> {
    masquerade::apply(None)?;
    Ok(netlink::block_on(async {
        let handle = netlink::connect()?;
        let installed = routes::installed(&handle).await?;
        let failures = routes::sync(&handle, &installed, &BTreeSet::new()).await;
        router::sync(&handle, &[]).await?;
        failures.into_iter().next().map_or(Ok(()), Err)
    })?)
}
