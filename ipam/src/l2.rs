// SPDX-License-Identifier: Apache-2.0
//! L2 announcements: one node answers ARP and NDP for the addresses of each Service.
//!
//! ```text
//!  policies, Services, all Nodes, EndpointSlices, interfaces ─► plan (pure) ─► leases: one election per Service
//!                                                                  └─────────► responder: answers while the Lease is held
//! ```
//! Only the link layer is handled here; kube-proxy forwards the packets. Leases are not released at exit, so an agent
//! that restarts within the lease duration keeps its addresses, and connections through the node survive.

mod interfaces;
mod leases;
mod plan;
mod policy;
mod responder;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::Context as _;
use cluster::lease::LeaseTimes;
use ipam_core::resource::Node;
use ipam_core::service::{ReadyEndpoints, Service};
use ops::env_vars::{Reader, Syntax, Variable, variable};
use ops::metrics::Metrics;
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use self::interfaces::Interface;
use self::leases::Elections;
use self::plan::{LocalNode, Plan};
use self::policy::Policy;
use self::responder::Responder;
use crate::api::{Api, ENDPOINT_SLICES, Key, NODES, SERVICES, Store, WatchSpec};
use crate::daemon::{Common, lease_times};
use crate::status::MIN_PASS_INTERVAL;

/// The settings of the announcer.
#[derive(Debug, Clone)]
pub(crate) struct Config {
    times: LeaseTimes,
    namespace: String,
    devices: Vec<String>,
}

#[rustfmt::skip]
pub(crate) fn variables() -> Vec<Variable> {
    vec![
        variable("CILIUM_ENABLE_L2_ANNOUNCEMENTS", "false",
            "Answer ARP and NDP for the Services that a CiliumL2AnnouncementPolicy selects")
            .flag("enable-l2-announcements").syntax(Syntax::BOOLEAN),
        variable("CILIUM_L2_ANNOUNCEMENTS_LEASE_DURATION", "15s",
            "How long other nodes wait for the announcing node to renew a Service's Lease")
            .flag("l2-announcements-lease-duration"),
        variable("CILIUM_L2_ANNOUNCEMENTS_RENEW_DEADLINE", "5s",
            "How long a node keeps answering without a renewal").flag("l2-announcements-renew-deadline"),
        variable("CILIUM_L2_ANNOUNCEMENTS_RETRY_PERIOD", "2s",
            "Interval between attempts to acquire or renew a Service's Lease").flag("l2-announcements-retry-period"),
        variable("CILIUM_DEVICES", "",
            "The interfaces for announcements, separated by commas; eth+ matches a prefix, and !eth1 excludes. \
             By default, those with an address in a subnet").flag("devices"),
    ]
}

impl Config {
    /// `None` if announcements are off.
    pub(crate) fn read(reader: &mut Reader<'_>, common: &Common) -> Option<Self> {
        let names = [
            "CILIUM_L2_ANNOUNCEMENTS_RETRY_PERIOD",
            "CILIUM_L2_ANNOUNCEMENTS_RENEW_DEADLINE",
            "CILIUM_L2_ANNOUNCEMENTS_LEASE_DURATION",
        ];
        let config = Self {
            times: lease_times(reader, names),
            namespace: common.namespace.clone(),
            devices: reader.list("CILIUM_DEVICES"),
        };
        reader.select_by_bool("CILIUM_ENABLE_L2_ANNOUNCEMENTS", Some(config), None)
    }
}

/// Starts the announcer, which runs until the process exits.
///
/// # Errors
/// The process may not open packet sockets. It would hold Leases without answering.
pub(crate) fn start(
    config: Config,
    api: &Api,
    node_name: &str,
    metrics: &Metrics,
) -> anyhow::Result<()> {
    let responder = Responder::new(config.times.retry_period, metrics)
        .context("--enable-l2-announcements needs the capability NET_RAW")?;
    let (policy_sender, policies) = watch::channel(None);
    let (lease_sender, leases) = watch::channel(None);
    let announcer = Announcer {
        policies,
        services: api.watch(WatchSpec::all(&SERVICES)),
        nodes: api.watch(WatchSpec::all(&NODES)),
        refused: BTreeSet::new(),
        slices: None,
        interfaces: Vec::new(),
        elections: Elections::new(api, &config.namespace, node_name, config.times),
        responder,
        leases_in_use: lease_sender,
        node_name: node_name.to_owned(),
        api: api.clone(),
        config: config.clone(),
    };
    ops::task::spawn("L2 policies", policy::watch(api.clone(), policy_sender));
    let collection = leases::collect(api.clone(), config.namespace, config.times, leases);
    ops::task::spawn("L2 Lease collection", collection);
    ops::task::spawn("L2 announcer", announcer.run());
    Ok(())
}

struct Announcer {
    config: Config,
    api: Api,
    node_name: String,
    /// `None` until they are listed.
    policies: watch::Receiver<Option<Vec<Policy>>>,
    services: Store<Service>,
    nodes: Store<Node>,
    /// What the last plan refused, so that it is logged once.
    refused: BTreeSet<(Key, IpAddr)>,
    /// Watched from the first time that a Service needs them, because they change often.
    slices: Option<Store<ReadyEndpoints>>,
    interfaces: Vec<Interface>,
    elections: Elections,
    responder: Responder,
    leases_in_use: watch::Sender<Option<BTreeSet<String>>>,
}

impl Announcer {
    async fn run(mut self) {
        let _closed_only_by_a_panic = self.policies.wait_for(Option::is_some).await.is_ok();
        tokio::join!(self.services.listed(), self.nodes.listed());
        let mut ticks = tokio::time::interval(self.config.times.retry_period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let slices_changed = async {
                match &mut self.slices {
                    Some(slices) => slices.changed().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                _ = ticks.tick() => self.list_interfaces().await,
                Ok(()) = self.policies.changed() => {}
                _ = self.services.changed() => {}
                _ = self.nodes.changed() => {}
                _ = slices_changed => {}
                () = self.elections.changed() => {}
            }
            self.reconcile();
            tokio::time::sleep(MIN_PASS_INTERVAL).await;
        }
    }

    async fn list_interfaces(&mut self) {
        let devices = self.config.devices.clone();
        let listed = tokio::task::spawn_blocking(move || interfaces::list(&devices)).await;
        match listed.unwrap_or_else(|error| Err(error.into())) {
            Ok(interfaces) if interfaces == self.interfaces => {}
            Ok(interfaces) => {
                let names = Vec::from_iter(interfaces.iter().map(|interface| &interface.name));
                tracing::info!(?names, "interfaces for announcements changed");
                self.interfaces = interfaces;
            }
            Err(error) => tracing::warn!(%error, "failed to list interfaces"),
        }
    }

    fn reconcile(&mut self) {
        let mut plan = self.plan();
        for (service, address) in plan.refused.difference(&self.refused) {
            tracing::warn!(%service, %address, "not announcing an address that is a Node's");
        }
        self.refused = std::mem::take(&mut plan.refused);
        if plan.needs_endpoints && self.slices.is_none() {
            self.slices = Some(self.api.watch(WatchSpec::all(&ENDPOINT_SLICES)));
        }
        self.elections
            .retain(|lease| plan.announcements.contains_key(lease));
        let mut held = BTreeMap::new();
        for (lease, announcements) in &plan.announcements {
            let leadership = self.elections.join(lease);
            if leadership.is_held() {
                held.extend(
                    announcements
                        .iter()
                        .map(|it| (it.clone(), leadership.clone())),
                );
            }
        }
        self.responder.update(&self.interfaces, &held);
        self.leases_in_use.send_replace(Some(plan.leases));
    }

    fn plan(&self) -> Plan {
        let node = self.nodes.get(&Key::cluster(&self.node_name));
        let slices = self
            .slices
            .iter()
            .flat_map(|slices| slices.objects().values());
        let slices = slices.filter(|slice| slice.nodes.contains(&self.node_name));
        let interfaces = self.interfaces.iter().map(|interface| &*interface.name);
        let node = LocalNode {
            name: &self.node_name,
            labels: node.map(|node| &node.metadata.labels),
            interfaces: interfaces.collect(),
            endpoints: slices.collect(),
        };
        let policies = self.policies.borrow();
        let policies = policies.as_deref().unwrap_or_default();
        let of_nodes = self
            .nodes
            .objects()
            .values()
            .flat_map(Node::addresses)
            .collect();
        Plan::new(policies, self.services.objects().values(), &node, &of_nodes)
    }
}
