// SPDX-License-Identifier: Apache-2.0

//! Start-up, until the first address may be assigned:
//!
//! 1. Read the journal, and apply the deferred deletions.
//! 2. Read the Node, its CiliumNode and its settings. Refuse a change of mode while pods run, or wait for their migration.
//! 3. Wait for the node's capacity.
//! 4. Recover the addresses of running pods that the journal does not have.
//! 5. Reserve the node's own addresses, and write the journal.
//!
//! With a complete journal, the agent starts even if the API server does not respond.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use ipam_core::Mode;
use ipam_core::node::{Allocator, Record};
use ipam_core::resource::{CiliumNode, Node, Pod};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::config::Settings;
use super::exchange::{Exchange, Version};
use super::host::NodeNetworks;
use super::journal::{self, Contents, Header};
use super::recovery::{self, PodAddresses};
use super::state::{Problem, Problems, State};
use super::{capacity, defaults, node_config, ownership, registration, service};
use crate::api::{Api, CILIUM_NODES, Key, NODES, Store};
use crate::datapath;

const BOOT_ID_PATH: &str = "/proc/sys/kernel/random/boot_id";
/// How long an agent with a complete journal waits for the API server.
const API_SERVER_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// What the API server has about this node.
struct Objects {
    cilium_node: Option<Arc<CiliumNode>>,
    node_config: BTreeMap<String, String>,
}

/// Returns the state from which addresses may be assigned, and the exchange that keeps it current.
pub(super) async fn run(
    mut settings: Settings,
    api: Option<&Api>,
    problems: Problems,
) -> anyhow::Result<(Arc<State>, Option<Exchange>)> {
    let boot_id = std::fs::read_to_string(BOOT_ID_PATH)
        .context(BOOT_ID_PATH)?
        .trim()
        .to_owned();
    // Its route would pass for a pod's. Without the right to delete it, the datapath reports the cause.
    _ = datapath::remove_health_interface().await;

    let contents = journal::read(&settings.state_dir)
        .with_context(|| format!("reading the journal in {}", settings.state_dir.display()))?;
    let stored_defaults = match &contents {
        Contents::Complete(header, _) => Some(header.defaults),
        Contents::Missing | Contents::Damaged { .. } => None,
    };
    let (previous, mut records) = replay_journal(contents, &settings, &boot_id)?.unzip();
    let previous = previous.filter(|previous| {
        previous.mode == settings.mode || is_migration(previous.mode, settings.mode)
    });
    let is_complete = previous
        .as_ref()
        .is_some_and(|previous| previous.mode == settings.mode);

    let mut objects = match api {
        Some(api) if is_complete => timeout(API_SERVER_TIMEOUT, read_objects(api, &settings))
            .await
            .ok()
            .and_then(Result::ok),
        Some(api) => Some(wait_for_objects(api, &settings, &problems).await),
        None => None,
    };
    let mut pods = api
        .filter(|_| !is_complete)
        .map(|api| recovery::watch_pods(api, &settings.node_name));
    if let (Some(api), Some(pods), Some(objects)) = (api, &mut pods, &mut objects) {
        problems.set(
            Problem::Starting,
            Some("waiting for the list of this node's pods".into()),
        );
        pods.listed().await;
        let found = PodAddresses::read(&settings.netns_dir, Some(pods)).await?;
        let journaled = records.as_deref().unwrap_or_default();
        while is_unmigrated(&settings, objects.cilium_node.as_deref(), &found, journaled)? {
            let message = "waiting for the operator to migrate this node to multi-pool, for which it needs \
                --enable-cluster-pool-to-multi-pool-migration; otherwise keep --ipam cluster-pool";
            problems.set(Problem::Starting, Some(message.into()));
            sleep(RETRY_DELAY).await;
            *objects = wait_for_objects(api, &settings, &problems).await;
        }
        if let (Some(records), Some(cilium_node)) = (&mut records, &objects.cilium_node) {
            adapt_to_migration(records, cilium_node);
        }
    }

    let cilium_node = objects
        .as_ref()
        .and_then(|objects| objects.cilium_node.as_deref());
    let own_defaults = cilium_node.and_then(defaults::of_node).or(stored_defaults);
    settings.datapath.defaults = match own_defaults {
        Some(defaults) => defaults,
        None => {
            problems.set(
                Problem::Starting,
                Some("waiting for the list of CiliumNodes, which needs their CRD".into()),
            );
            defaults::of_cluster(api).await
        }
    };
    info!(defaults = ?settings.datapath.defaults, routing_mode = ?settings.datapath.routing_mode(), "selected the datapath's defaults");

    let stored_config = previous.as_ref().map(|previous| &previous.node_config);
    let header = Header {
        version: journal::VERSION,
        boot_id,
        state_id: match &previous {
            Some(previous) if is_complete => previous.state_id.clone(),
            _ => format!("{:016x}", rand::random::<u64>()),
        },
        node_name: settings.node_name.clone(),
        mode: settings.mode,
        defaults: settings.datapath.defaults,
        node_config: objects
            .as_ref()
            .map(|objects| &objects.node_config)
            .or(stored_config)
            .cloned()
            .unwrap_or_default(),
    };
    node_config::apply(&header.node_config, &mut settings);
    let allocator = Allocator::restore(
        settings.allocator(),
        records.filter(|_| previous.is_some()).unwrap_or_default(),
    );
    let state = Arc::new(State::new(settings, problems, allocator));
    let mut exchange =
        api.map(|api| Exchange::new(api.clone(), Arc::clone(&state), header.clone()));

    loop {
        let has_capacity = match &mut exchange {
            Some(exchange) if !is_complete => exchange.step().await,
            Some(exchange) => {
                if objects.is_none()
                    || timeout(API_SERVER_TIMEOUT, exchange.step()).await != Ok(true)
                {
                    let message = "failed to read the CiliumNode, using the blocks in the journal";
                    state.problems.set(Problem::ApiServer, Some(message.into()));
                }
                true
            }
            None => {
                let ranges = [state.settings.ranges.ipv4, state.settings.ranges.ipv6]
                    .into_iter()
                    .flatten();
                capacity::apply(
                    &state,
                    capacity::in_default_pool(&state.settings, ranges),
                    &NodeNetworks::read(None).await?,
                )?;
                true
            }
        };
        if has_capacity {
            let node = exchange.as_ref().and_then(Exchange::node);
            match claim_addresses(&state, is_complete, node, cilium_node, pods.as_ref()).await? {
                Some(missing) => state.problems.set(Problem::Starting, Some(missing)),
                None => break,
            }
        }
        match &mut exchange {
            Some(exchange) => exchange.changed(RETRY_DELAY).await,
            None => bail!(
                "{}; use a larger range",
                state.problems.get(Problem::Starting).unwrap_or_default()
            ),
        }
    }
    let directory = state.settings.state_dir.display();
    state
        .finish_restore(header)
        .with_context(|| format!("writing the journal in {directory}"))?;
    state.problems.set(Problem::Starting, None);
    Ok((state, exchange))
}

fn is_migration(from: Mode, to: Mode) -> bool {
    (from, to) == (Mode::ClusterPool, Mode::MultiPool)
}

fn mode_switch(from: Mode, to: Mode, pod: &str) -> anyhow::Error {
    anyhow::anyhow!(
        "cannot switch from --ipam {from} to {to} while {pod} has an address; drain the node first, or keep --ipam {from}"
    )
}

/// The journal of this boot, with the deferred deletions applied. Their files stay until it has been written again.
fn replay_journal(
    contents: Contents,
    settings: &Settings,
    boot_id: &str,
) -> anyhow::Result<Option<(Header, Vec<Record>)>> {
    let directory = settings.state_dir.display();
    let (header, records) = match contents {
        Contents::Complete(header, records) if header.boot_id == boot_id => (header, records),
        Contents::Complete(..) => {
            info!("discarding the journal of an earlier boot");
            return Ok(None);
        }
        Contents::Damaged { line } => {
            warn!(%directory, line, "the journal is damaged, recovering the addresses from the running pods");
            return Ok(None);
        }
        Contents::Missing => return Ok(None),
    };
    let mut allocator = Allocator::restore(settings.allocator(), records);
    for key in
        service::deferred_deletions(&settings.socket).context("reading the deferred deletions")?
    {
        allocator.detach(&service::attachment(&key), &mut Vec::new())?;
    }
    if let Some(pod) = allocator
        .allocations()
        .find(|allocation| !allocation.reserved)
    {
        if header.mode != settings.mode && !is_migration(header.mode, settings.mode) {
            return Err(mode_switch(header.mode, settings.mode, &pod.owner));
        }
        let (old, new) = (&header.node_name, &settings.node_name);
        ensure!(
            old == new,
            "cannot change --node-name from {old} to {new} while {} has an address; drain the node first",
            pod.owner
        );
    } else if header.mode != settings.mode || header.node_name != settings.node_name {
        return Ok(None);
    }
    Ok(Some((header, allocator.snapshot())))
}

async fn read_objects(api: &Api, settings: &Settings) -> anyhow::Result<Objects> {
    let key = Key::cluster(&settings.node_name);
    let configs = async {
        match settings.mode {
            Mode::MultiPool => node_config::list(api, &settings.namespace).await,
            _ => Ok(Vec::new()),
        }
    };
    let (node, cilium_node, configs) =
        tokio::try_join!(api.get(&NODES, &key), api.get(&CILIUM_NODES, &key), configs)?;
    let node = serde_json::from_value(node.context("it does not exist; check --node-name")?)?;
    let cilium_node = cilium_node
        .map(|json| Version::parse(settings.mode, json))
        .transpose()?
        .map(|version| version.object);
    Ok(Objects {
        node_config: node_config::merge(configs, &node),
        cilium_node,
    })
}

async fn wait_for_objects(api: &Api, settings: &Settings, problems: &Problems) -> Objects {
    loop {
        let result = read_objects(api, settings)
            .await
            .with_context(|| format!("waiting for Node {}", settings.node_name));
        match problems.report(Problem::ApiServer, result) {
            Some(objects) => return objects,
            None => sleep(RETRY_DELAY).await,
        }
    }
}

/// Whether pods run whose blocks the operator has yet to migrate. Fails if they are from a mode that has no migration.
fn is_unmigrated(
    settings: &Settings,
    cilium_node: Option<&CiliumNode>,
    found: &PodAddresses,
    records: &[Record],
) -> anyhow::Result<bool> {
    let journaled = Allocator::restore(settings.allocator(), records.to_vec());
    let journaled = journaled
        .allocations()
        .filter(|allocation| !allocation.reserved)
        .map(|allocation| &*allocation.owner);
    let Some(pod) = journaled.chain(found.running().map(|(_, pod)| pod)).next() else {
        return Ok(false);
    };
    // Records are passed only at the first start after cluster-pool.
    let last_mode = if records.is_empty() {
        cilium_node.and_then(registration::last_mode)
    } else {
        Some(Mode::ClusterPool)
    };
    match last_mode {
        Some(last) if is_migration(last, settings.mode) => Ok(cilium_node.is_none_or(|node| {
            !node.spec.ipam.pod_cidrs.is_empty() || node.spec.ipam.pools.allocated.is_empty()
        })),
        Some(last) if last != settings.mode => Err(mode_switch(last, settings.mode, pod)),
        _ => Ok(false),
    }
}

/// Moves the allocations of the mode `cluster-pool` to the pool that the operator has put their block in.
fn adapt_to_migration(records: &mut [Record], cilium_node: &CiliumNode) {
    for record in records {
        let Record::Allocated(allocations) = record else {
            continue;
        };
        for allocation in allocations {
            let mut pools = cilium_node.spec.ipam.pools.allocated.iter();
            if let Some(entry) = pools.find(|entry| entry.cidrs.contains(&allocation.block)) {
                allocation.pool.clone_from(&entry.pool);
            }
        }
    }
}

/// Takes the addresses of running pods, and then the node's own. Returns what the node still lacks.
async fn claim_addresses(
    state: &State,
    is_complete: bool,
    node: Option<&Node>,
    cilium_node: Option<&CiliumNode>,
    pods: Option<&Store<Pod>>,
) -> anyhow::Result<Option<String>> {
    let settings = &state.settings;
    if settings.mode == Mode::DelegatedPlugin {
        return Ok(None);
    }
    let missing = state.read(Allocator::waiting_for);
    if let Some(problem) = state
        .problems
        .get(Problem::Capacity)
        .filter(|_| missing.is_some())
    {
        bail!(problem);
    }
    if let Some(missing) = missing.filter(|_| !is_complete) {
        return Ok(Some(waiting_message(state, &missing)));
    }
    // A node whose addresses an agent has assigned is the agent's, also after a reboot.
    let last_mode = cilium_node.and_then(registration::last_mode);
    if !is_complete && matches!(last_mode, None | Some(Mode::DelegatedPlugin)) {
        let blocks = state
            .read(|allocator| Vec::from_iter(allocator.blocks().map(|entry| entry.block.cidr)));
        ownership::check_host_local(&settings.host_local_dir, &blocks)?;
    }

    let found = PodAddresses::read(&settings.netns_dir, pods).await?;
    found.adopt(state)?;
    for (ip, pod) in found
        .running()
        .filter(|(ip, _)| state.read(|allocator| allocator.get(*ip).is_none()))
    {
        // Where capacity comes and goes, an earlier agent can have assigned it.
        ensure!(
            !settings.has_one_range()
                && cilium_node.and_then(registration::last_mode) == Some(settings.mode),
            "another IPAM owns this node: pod {pod} has {ip}, which is outside the node's pod CIDRs; drain the node first"
        );
        found.adopt_one(state, ip)?;
    }
    match capacity::reserve(
        state,
        &capacity::preferred(&NodeNetworks::read(node).await?, node, cilium_node),
    ) {
        Ok(()) => Ok(None),
        Err(error) if is_complete => {
            warn!(%error, "failed to reserve the node's own addresses");
            Ok(None)
        }
        Err(error) => Ok(Some(waiting_message(
            state,
            &format!("the node's own addresses ({error})"),
        ))),
    }
}

fn waiting_message(state: &State, missing: &str) -> String {
    let name = &state.settings.node_name;
    let wait = match state.settings.mode {
        _ if !state.settings.has_api_server => "The range is too small".into(),
        Mode::Kubernetes => format!(
            "Waiting for spec.podCIDRs of Node {name}, which kube-controller-manager --allocate-node-cidrs sets"
        ),
        Mode::ClusterPool => {
            format!("Waiting for the operator to set spec.ipam.podCIDRs of CiliumNode {name}")
        }
        Mode::Crd => {
            format!("Waiting for initial IP to become available in '{name}' custom resource")
        }
        _ => "Waiting for cidr pool to become available".into(),
    };
    format!("{wait}: missing {missing}")
}
