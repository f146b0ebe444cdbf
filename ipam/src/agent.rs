// SPDX-License-Identifier: Apache-2.0

//! The node agent: assigns pod addresses from the blocks that the node owns, through the API in [`crate::rest`].
//!
//! `ipam_core::node` makes the decisions. This module stores them (`journal`), rebuilds them at start-up (`restore`,
//! `recovery`), serves them (`server`, `service`) and keeps the CiliumNode current (`exchange`). The datapath, the CNI
//! installer and the announcers run as tasks of their own, so their failures do not stop allocation. Nothing is
//! removed at exit.

mod capacity;
mod cloud_routing;
mod config;
mod defaults;
mod exchange;
#[cfg(test)]
mod format_v2;
#[cfg(test)]
mod format_v3;
mod host;
mod journal;
mod metrics;
mod network_policies;
mod node_config;
mod ownership;
mod pod_upkeep;
mod pool_lookup;
mod recovery;
mod registration;
mod restore;
mod server;
mod service;
mod state;

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Context as _;
use http::StatusCode;
use ipam_core::Mode;
use ipam_core::node::NodeBlock;
use ops::admin::{Routes, json, text};
use ops::env_vars::{Reader, Variable};
use ops::health::ReadyHandle;
use ops::task;
use tokio::sync::watch;
use tracing::{info, warn};

use self::cloud_routing::CloudRouting;
use self::config::{HEALTH, ROUTER, Settings};
use self::ownership::InstanceLock;
use self::pool_lookup::PoolLookup;
use self::service::Service;
use self::state::{Problem, Problems, State};
use crate::api::Api;
use crate::cni::install;
use crate::daemon::{Common, Context, Daemon};
use crate::datapath::{self, BlockGate, Datapath};
use crate::{bgp, cloud, l2};

/// Lets a burst of allocations share one comparison of the datapath's inputs.
const DATAPATH_UPDATE_SPACING: Duration = Duration::from_millis(50);

pub(crate) const DAEMON: Daemon<Config> = Daemon {
    usage: "Assigns addresses to the pods of one node, and announces the addresses of Services\n\nUsage: ipam agent [OPTIONS]",
    // Loopback, because /healthz names the node's pods.
    admin: "127.0.0.1:9879",
    variables,
    read: Config::read,
};

pub(crate) struct Config {
    settings: Settings,
    install: install::Options,
    l2: Option<l2::Config>,
    bgp: Option<bgp::Config>,
}

fn variables() -> Vec<Variable> {
    [
        config::variables(),
        datapath::variables(),
        install::variables(),
        cloud::node::variables(),
        l2::variables(),
        bgp::variables(),
    ]
    .into_iter()
    .flatten()
    .collect()
}

impl Config {
    fn read(reader: &mut Reader<'_>, common: &Common) -> Self {
        let settings = Settings::read(reader, common);
        let config = Self {
            install: install::Options::read(reader, common, settings.datapath.mtu),
            settings,
            l2: l2::Config::read(reader, common),
            bgp: bgp::Config::read(reader),
        };
        if (config.l2.is_some() || config.bgp.is_some()) && !config.settings.has_api_server {
            reader.add_error(
                "CILIUM_ENABLE_K8S",
                "must be true with --enable-l2-announcements or --enable-bgp-control-plane",
            );
        }
        config
    }
}

/// Runs until the drain starts.
pub(crate) async fn run(config: Config, context: Context) -> anyhow::Result<()> {
    let drain = context.drain.clone();
    tokio::select! {
        result = Box::pin(serve(config, context)) => result,
        () = drain.requested() => Ok(()),
    }
}

async fn serve(mut config: Config, context: Context) -> anyhow::Result<()> {
    let settings = &config.settings;
    let _lock = (settings.mode != Mode::None)
        .then(|| check_ownership(&config))
        .transpose()?;
    let ready = context.readiness.register("agent");
    let (problems, restored) = (Problems::default(), Arc::new(OnceLock::new()));
    serve_admin(&context, settings, problems.clone(), Arc::clone(&restored))?;
    let api = if settings.has_api_server {
        Some(context.connect().await?)
    } else {
        None
    };
    if let Some((l2, api)) = config.l2.take().zip(api.as_ref())
        && let Err(error) = l2::start(l2, api, &settings.node_name, &context.metrics)
    {
        if settings.mode == Mode::None {
            return Err(error);
        }
        problems.set(
            Problem::Announcer,
            Some(format!("failed to start L2 announcements: {error:#}")),
        );
    }
    if let Some((bgp, api)) = config.bgp.take().zip(api.clone()) {
        problems.bgp.clone().export(&context.metrics);
        task::spawn(
            "BGP speaker",
            bgp::run(
                bgp,
                api,
                settings.node_name.clone(),
                problems.bgp.clone(),
                problems.datapath.clone(),
            ),
        );
    }
    if settings.mode == Mode::None {
        announce_ready(&ready);
        return std::future::pending().await;
    }

    let (state, exchange) = Box::pin(restore::run(config.settings, api.as_ref(), problems)).await?;
    _ = restored.set(Arc::clone(&state));
    metrics::export_allocations(&context.metrics, Arc::clone(&state));
    recovery::spawn_release(Arc::clone(&state), api.as_ref());
    if let Some(exchange) = exchange {
        task::spawn("CiliumNode exchange", exchange.run());
    }
    let selects_pools = api
        .clone()
        .filter(|_| state.settings.mode == Mode::MultiPool);
    let pools = selects_pools.map(|api| PoolLookup::start(api, Arc::clone(&state)));
    let routing = state
        .settings
        .mode
        .is_cloud()
        .then(|| CloudRouting::start(Arc::clone(&state)));
    let policies = network_policies::start(api.as_ref(), &state, &context.metrics).await;
    let blocks = start_datapath(api.as_ref(), Arc::clone(&state), pools.clone()).await;
    let service = Arc::new(Service::new(
        Arc::clone(&state),
        pools,
        routing,
        blocks,
        policies,
    ));
    task::spawn("address expiry", Arc::clone(&service).maintain());
    pod_upkeep::start(api, Arc::clone(&state), Arc::clone(&service)).await;

    let socket = &state.settings.socket;
    let listener =
        server::bind(socket).with_context(|| format!("listening on {}", socket.display()))?;
    task::spawn(
        "CNI installer",
        install::run(
            config.install,
            socket.clone(),
            state.problems.datapath.clone(),
        ),
    );
    announce_ready(&ready);
    let server = task::spawn("API server", server::serve(listener, service));
    tokio::select! {
        served = server => served?.context("accepting connections"),
        error = address_change(&state) => Err(error),
    }
}

/// The connections to the API server stall when the node loses their address, so its new one would stay unpublished.
async fn address_change(state: &State) -> anyhow::Error {
    let published = || {
        let node = state.cilium_node.lock().clone();
        let addresses = node.iter().flat_map(|node| &node.spec.addresses);
        addresses
            .filter(|address| address.kind == "InternalIP")
            .filter_map(|address| address.ip.parse().ok())
            .collect()
    };
    let ip = Box::pin(host::lost_address(
        state.settings.datapath.resync_interval,
        published,
    ))
    .await;
    anyhow::anyhow!(
        "the node no longer has the address {ip}; exiting, to connect again from its new one"
    )
}

fn announce_ready(ready: &ReadyHandle) {
    ready.ready();
    info!("agent is ready");
}

fn check_ownership(config: &Config) -> anyhow::Result<InstanceLock> {
    let settings = &config.settings;
    config.install.check_owner()?;
    InstanceLock::acquire(&settings.socket, &settings.state_dir)
}

fn serve_admin(
    context: &Context,
    settings: &Settings,
    problems: Problems,
    state: Arc<OnceLock<Arc<State>>>,
) -> anyhow::Result<()> {
    metrics::export_problems(&context.metrics, problems.clone());
    let health = move |_| {
        json(
            &state
                .get()
                .map_or_else(|| problems.health(), |state| state.health()),
        )
    };
    context.serve_admin(Routes::new().get("/healthz", health))?;
    if let Some(address) = settings.metrics_address {
        let listener =
            ops::listen::bind(address).with_context(|| format!("listening on {address}"))?;
        let readiness = context.readiness.clone();
        let routes = Routes::new()
            .metrics(context.metrics.clone())
            .get("/readyz", move |_| match readiness.report() {
                Ok(body) => text(StatusCode::OK, body),
                Err(body) => text(StatusCode::SERVICE_UNAVAILABLE, body),
            });
        let server = routes.serve(listener, "metrics", context.drain.clone());
        task::spawn("metrics server", async {
            server
                .await
                .unwrap_or_else(|error| warn!(%error, "metrics server ended"))
        });
    }
    Ok(())
}

/// Starts the datapath and keeps its inputs current. Returns after its first attempt to configure the node.
async fn start_datapath(
    api: Option<&Api>,
    state: Arc<State>,
    pools: Option<PoolLookup>,
) -> BlockGate {
    let mut changes = state.subscribe();
    let (sender, local) = watch::channel(datapath_inputs(&state, pools.as_ref()));
    let settings = &state.settings;
    // Without addresses of its own, the node has nothing to route or to probe.
    let api = api.filter(|_| settings.mode != Mode::DelegatedPlugin);
    let datapath = Datapath::start(
        settings.datapath.clone(),
        api,
        settings.node_name.clone(),
        local,
        state.problems.datapath.clone(),
        settings.state_dir.join("nodes.json"),
    )
    .await;
    let gate = datapath.gate();
    task::spawn("datapath", datapath.run());

    task::spawn("datapath inputs", async move {
        while changes.changed().await.is_ok() {
            let inputs = datapath_inputs(&state, pools.as_ref());
            if *sender.borrow() != inputs {
                sender.send_replace(inputs);
            }
            tokio::time::sleep(DATAPATH_UPDATE_SPACING).await;
        }
    });
    gate
}

fn datapath_inputs(state: &State, pools: Option<&PoolLookup>) -> datapath::Local {
    let native_cidrs = state
        .cilium_node
        .lock()
        .as_deref()
        .map(ipam_cloud::node::vpc_cidrs)
        .unwrap_or_default();
    state.read(|allocator| {
        // Until the pools are listed, use the values stored with the allocations.
        let journaled = |pool: &str| {
            allocator
                .allocations()
                .any(|allocation| allocation.skip_masquerade && allocation.pool == pool)
        };
        let block = |NodeBlock { pool, block, .. }: &NodeBlock| datapath::Block {
            cidr: block.cidr,
            default_pool: *pool == state.settings.default_pool,
            skip_masquerade: pools.is_some_and(|pools| {
                pools
                    .choice(pool)
                    .map_or_else(|| journaled(pool), |choice| choice.skip_masquerade)
            }),
        };
        // A block that the node has lost may be another node's by now.
        let in_use: BTreeSet<_> = allocator
            .allocated()
            .into_iter()
            .flat_map(|entry| entry.cidrs)
            .collect();
        let blocks = allocator
            .blocks()
            .filter(|entry| in_use.contains(&entry.block.cidr))
            .map(block)
            .collect();
        datapath::Local {
            routers: state.reserved_for(ROUTER),
            health: state.reserved_for(HEALTH),
            blocks,
            native_cidrs,
        }
    })
}
