// SPDX-License-Identifier: Apache-2.0
//! The node's side of the pod network: the router addresses, forwarding, routes, the tunnel and masquerading.
//!
//! Level-triggered: `Datapath` compares the kernel with a plan after each change of this node's blocks or of a
//! CiliumNode, and periodically. Nothing is removed when the agent exits; `ipam cleanup` does that. The plugin creates
//! each pod's [`veth`] pair.

pub(crate) mod bandwidth;
mod gate;
mod health;
pub(crate) mod host_ports;
mod masquerade;
mod mtu;
pub mod netlink;
mod options;
mod peers;
mod plan;
mod probes;
mod records;
mod report;
mod router;
mod routes;
pub(crate) mod source_check;
mod tunnel;
pub mod veth;

use std::collections::BTreeSet;
use std::io;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use admin_api::ipam::Path;
use ipam_core::Family;
use ipam_core::resource::CiliumNode;
use ipnet::IpNet;
use nftables::forward::{self, Direction, Exception};
use rtnetlink::Handle;
use tokio::sync::watch;

pub(crate) use self::gate::BlockGate;
pub(crate) use self::health::PORT as PROBE_PORT;
use self::options::RoutingMode;
pub(crate) use self::options::{Defaults, Options, variables};
use self::peers::{Peers, first_of};
use self::plan::Plan;
use self::probes::Prober;
pub(crate) use self::records::Records;
pub(crate) use self::report::Report;
pub use self::router::DEVICE as ROUTER_DEVICE;
use self::routes::{MainTable, NextHop};
pub use self::tunnel::DEVICE as TUNNEL_DEVICE;
use self::veth::PodAddress;
use crate::api::{self, Api, CILIUM_NODES, Store, WatchSpec};
use crate::rest::{AttachmentKey, Mtu};

/// How long the first pass waits for the other nodes.
const LIST_TIMEOUT: Duration = Duration::from_secs(3);
const FIREWALL_COMMENT: &str = "culvert: pod traffic";
pub(crate) const POLICY_TABLE: &str = "culvert-network-policy";

/// What this node owns.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Local {
    /// The pods' gateway of each family.
    pub routers: Vec<IpAddr>,
    /// The addresses that other nodes probe.
    pub health: Vec<IpAddr>,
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

/// Keeps the kernel in line with this node's blocks and the other nodes' CiliumNodes.
pub(crate) struct Datapath {
    options: Options,
    node_name: String,
    local: watch::Receiver<Local>,
    /// The value of `local` in the last pass.
    applied: watch::Sender<Local>,
    /// Absent without an API server.
    nodes: Option<Store<CiliumNode>>,
    /// `None` until the CiliumNodes have been listed, unless an earlier agent has stored them.
    peers: Option<Peers>,
    /// With this copy, an agent that starts without the API server can repair its node.
    peers_file: PathBuf,
    probes: watch::Sender<probes::Inputs>,
    blocked: watch::Receiver<BTreeSet<IpAddr>>,
    report: Report,
}

impl Datapath {
    /// Configures the node once, also if the API server does not respond. Failures are reported, and [`Self::run`] retries.
    pub(crate) async fn start(
        options: Options,
        api: Option<&Api>,
        node_name: String,
        local: watch::Receiver<Local>,
        report: Report,
        peers_file: PathBuf,
    ) -> Self {
        report::describe_metric();
        let (probes, inputs) = watch::channel(probes::Inputs::default());
        let (blocked_sender, blocked) = watch::channel(BTreeSet::new());
        let prober = api.and(options.probe_interval).map(|interval| Prober {
            node_name: node_name.clone(),
            procfs: options.procfs.clone(),
            interval,
            inputs,
            blocked: blocked_sender,
            report: report.clone(),
        });

        let mut nodes = api.map(|api| api.watch(WatchSpec::all(&CILIUM_NODES)));
        if let Some(nodes) = &mut nodes {
            _ = tokio::time::timeout(LIST_TIMEOUT, nodes.listed()).await;
        }
        let stored = api.and_then(|_| std::fs::read(&peers_file).ok());
        let mut datapath = Self {
            options,
            node_name,
            local,
            applied: watch::Sender::default(),
            nodes,
            peers: stored.and_then(|json| serde_json::from_slice(&json).ok()),
            peers_file,
            probes,
            blocked,
            report,
        };
        datapath.update_peers();
        datapath.reconcile().await;

        if let Some(prober) = prober {
            ops::task::spawn("probes", prober.run());
        }
        datapath
    }

    pub(crate) fn gate(&self) -> BlockGate {
        BlockGate(self.applied.subscribe())
    }

    /// Never returns.
    pub(crate) async fn run(mut self) {
        let mut resync = tokio::time::interval(self.options.resync_interval);
        resync.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                Ok(()) = self.local.changed() => {}
                Ok(()) = self.blocked.changed() => {}
                // Most changes of a CiliumNode concern its demand or its status.
                () = api::changed(&mut self.nodes) => if !self.update_peers() {
                    continue;
                },
                _ = resync.tick() => {}
            }
            self.reconcile().await;
        }
    }

    /// Returns whether they have changed.
    fn update_peers(&mut self) -> bool {
        let mut peers = match &self.nodes {
            Some(nodes) if !nodes.is_listed() => return false,
            Some(nodes) => Peers::new(nodes.objects().values(), &self.node_name),
            None => Peers::default(),
        };
        // The tunnel outlasts a deletion of this node's CiliumNode.
        if let Some(previous) = self.peers.as_ref().filter(|_| peers.own.is_empty()) {
            peers.own.clone_from(&previous.own);
        }
        let previous = self.peers.replace(peers);
        let has_changed = previous != self.peers;
        if has_changed && self.nodes.is_some() {
            let stored =
                cni_plugin::files::write_config(&self.peers_file, &serde_json::json!(self.peers));
            self.report.set_errors("stored nodes", stored.err());
        }
        has_changed
    }

    async fn reconcile(&mut self) {
        let local = self.local.borrow_and_update().clone();
        let errors = Box::pin(self.sync_routing(&local)).await;
        self.report.set_errors(
            "routes",
            errors.unwrap_or_else(|error| vec![error.to_string()]),
        );
        self.applied.send_replace(local);
    }

    /// Returns the errors of single routes.
    async fn sync_routing(&self, local: &Local) -> io::Result<Vec<String>> {
        let handle = netlink::connect()?;
        let routers = router::sync(&handle, &local.routers).await;
        let forwarding = local
            .routers
            .iter()
            .map(|ip| netlink::enable_forwarding(&self.options.procfs, *ip));
        self.report.set_errors(
            "router",
            forwarding.chain([routers]).filter_map(Result::err),
        );

        let address = |ip: &IpAddr| {
            Some(PodAddress {
                ip: *ip,
                gateway: first_of(&local.routers, Family::of(*ip))?,
            })
        };
        self.probes.send_modify(|inputs| {
            inputs.addresses = local.health.iter().filter_map(address).collect()
        });

        let mut errors = Vec::new();
        let failures = match &self.peers {
            Some(peers) => self.sync_peers(&handle, local, peers, &mut errors).await?,
            // Until the API server responds, what the previous agent has set up for the other nodes stays.
            None => {
                self.find_tunnel(&handle, None).await?;
                let table = MainTable::read(&handle).await?;
                let kept = table
                    .own
                    .iter()
                    .copied()
                    .filter(|route| route.next_hop != NextHop::Unreachable);
                let desired = kept.chain(plan::local_routes(local)).collect();
                table.sync(&handle, &desired, None).await
            }
        };
        errors.extend(failures.iter().map(io::Error::to_string));
        Ok(errors)
    }

    /// Returns the routes that could not be changed, and adds to `errors` those that could not be planned.
    async fn sync_peers(
        &self,
        handle: &Handle,
        local: &Local,
        peers: &Peers,
        errors: &mut Vec<String>,
    ) -> io::Result<Vec<io::Error>> {
        let network_mtu = match self.options.mtu {
            Some(mtu) => mtu,
            None => mtu::detect(handle, &peers.own).await,
        };
        let mut tunnel_result = self.sync_tunnel(handle, local, peers, network_mtu).await;
        // A tunnel that is up stays in use after a failed step.
        let tunnel = self.find_tunnel(handle, Some(network_mtu)).await?;

        let table = MainTable::read(handle).await?;
        let plan = Plan::new(&plan::Inputs {
            options: &self.options,
            local,
            peers,
            table: &table,
            underlay: tunnel.and(peers.underlay()).map(Family::of),
            blocked: &self.blocked.borrow(),
        });
        errors.extend(plan.errors);
        let uses_tunnel = plan
            .targets
            .iter()
            .any(|target| target.path == Path::Tunnel);
        let underlay = peers.underlay().filter(|_| uses_tunnel);
        errors.extend(
            underlay.and_then(|underlay| mtu::shortfall(network_mtu, underlay, &local.routers)),
        );
        if let Some(index) = tunnel {
            tunnel_result =
                tunnel_result.and(tunnel::sync_entries(handle, index, &plan.endpoints).await);
        }
        self.report.set_failure("tunnel", tunnel_result.err());

        // The rules come before the routes: a connection that was masqueraded stays so.
        let rules = masquerade::plan(&self.options, local, &plan.internal);
        let applied = blocking(move || nftables::apply_or_remove(masquerade::TABLE, rules)).await;
        self.report.set_failure("masquerade", applied.err());
        self.sync_forward_chains(local, &plan.untunnelled).await;

        let failures = table.sync(handle, &plan.routes, tunnel).await;
        self.probes
            .send_modify(|inputs| inputs.targets = plan.targets);
        Ok(failures)
    }

    /// Accepts the traffic of this node's pods, and what a Service sends on to those of other nodes.
    async fn sync_forward_chains(&self, local: &Local, untunnelled: &[IpNet]) {
        let mut exceptions = Vec::new();
        if self.options.edits_firewall() {
            let own = local.blocks.iter().map(|block| block.cidr);
            let ranges = IpNet::aggregate(&own.chain(untunnelled.iter().copied()).collect());
            // The pods' prefix is also that of LXC's bridge, so it is used only if another plugin has their ranges.
            let prefix = if local.blocks.is_empty() {
                veth::HOST_PREFIX
            } else {
                tunnel::DEVICE
            };
            for direction in [Direction::From, Direction::To] {
                exceptions.push(Exception::Interface(direction, prefix));
                exceptions.extend(
                    ranges
                        .iter()
                        .map(|range| Exception::Range(direction, *range)),
                );
            }
        }
        let accepted = blocking(move || forward::apply(FIREWALL_COMMENT, &exceptions)).await;
        self.report.set_errors("forward chains", accepted.err());
    }

    /// Creates the tunnel's interface and rules, or removes them.
    async fn sync_tunnel(
        &self,
        handle: &Handle,
        local: &Local,
        peers: &Peers,
        network_mtu: u32,
    ) -> io::Result<()> {
        let Some(underlay) = peers
            .underlay()
            .filter(|_| self.options.routing_mode() != RoutingMode::Native)
        else {
            netlink::delete_link(handle, tunnel::DEVICE).await?;
            return blocking(|| nftables::apply_or_remove(tunnel::TABLE, None)).await;
        };

        let senders = peers.others.iter().flat_map(|peer| &peer.addresses);
        let senders = senders.map(|ip| (*ip, String::new())).collect();
        let port = self.options.tunnel_port;
        blocking(move || tunnel::apply_rules(port, &senders)).await?;

        let device = tunnel::Device {
            node: &self.node_name,
            underlay,
            routers: &local.routers,
            mtu: mtu::in_tunnel(network_mtu, underlay, &local.routers),
        };
        device.sync(handle, &self.options).await
    }

    /// Returns the index of the tunnel's interface if that is up, and publishes the MTU for new pods.
    async fn find_tunnel(
        &self,
        handle: &Handle,
        network_mtu: Option<u32>,
    ) -> io::Result<Option<u32>> {
        let link = netlink::find_link(handle, tunnel::DEVICE).await?;
        self.report.set_mtu(Mtu {
            network: network_mtu,
            tunnel: link.as_ref().and_then(mtu::of),
        });
        Ok(link.filter(netlink::is_up).map(|link| link.header.index))
    }
}

/// Runs blocking work, such as a change of nftables, outside the runtime's workers.
pub(crate) async fn blocking<T: Send + 'static, E: std::error::Error + Send + Sync + 'static>(
    work: impl FnOnce() -> Result<T, E> + Send + 'static,
) -> io::Result<T> {
    tokio::task::spawn_blocking(work)
        .await?
        .map_err(io::Error::other)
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

/// Deletes the interface of an earlier agent's health addresses, which the kernel may not have done yet.
pub(crate) async fn remove_health_interface() -> io::Result<()> {
    netlink::delete_link(&netlink::connect()?, health::DEVICE).await
}

/// Whether an interface is the agent's, or the host end of a pod's.
pub fn is_own_interface(name: &str) -> bool {
    name.starts_with(veth::HOST_PREFIX)
        || [router::DEVICE, router::PEER, tunnel::DEVICE, health::DEVICE].contains(&name)
}

/// Removes the agent's interfaces, routes and rules. Pods keep their interfaces and host ports. Blocking.
pub(crate) fn remove() -> anyhow::Result<()> {
    netlink::block_on(async {
        let handle = netlink::connect()?;
        let failures = MainTable::read(&handle)
            .await?
            .sync(&handle, &BTreeSet::new(), None)
            .await;
        for device in [router::DEVICE, tunnel::DEVICE, health::DEVICE] {
            netlink::delete_link(&handle, device).await?;
        }
        failures.into_iter().next().map_or(Ok(()), Err)
    })?;

    for table in [
        masquerade::TABLE,
        tunnel::TABLE,
        source_check::TABLE,
        POLICY_TABLE,
    ] {
        nftables::apply_or_remove(table, None)?;
    }
    Ok(forward::apply(FIREWALL_COMMENT, &[])?)
}
