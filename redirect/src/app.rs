// SPDX-License-Identifier: Apache-2.0
//! Start-up and shutdown of the node agent: prepares the node, then starts the servers and the event loop.

use std::time::Duration;

use anyhow::Context;
use capture::Netns;
use cluster::{Api, Connection, Directory, Kind, Source, StatusWriter, WatchSpec};
use http::StatusCode;
use ops::admin::{Routes, text};
use ops::health::Readiness;
use ops::metrics::{Limits, Metrics};
use ops::task;
use tokio::sync::{mpsc, watch};
use tracing::{info, warn};

use crate::agent::checkpoint::CheckpointStore;
use crate::agent::state::{AgentState, NodeOptions};
use crate::agent::uninstall_check::ExitAction;
use crate::agent::{self, AgentParts, Host, taint, uninstall_check};
use crate::cni::lookup::{self, Lookup};
use crate::cni::server::{PluginServer, wait_until_ready};
use crate::cni::{api, install};
use crate::config::{Config, OnExit, SourceConfig};
use crate::preflight::self_test;
use crate::rules::plan::HostOptions;
use crate::rules::pods_cgroup::PodsCgroup;
use crate::rules::probes::{ProbeKey, ProbeMode};
use crate::rules::program;
use crate::zds::server::ZdsServer;

/// CNI calls that can be queued for the event loop.
const CNI_CALL_QUEUE_SIZE: usize = 64;

/// Runs the agent until a termination signal arrives or a task panics.
pub async fn run(config: Config) -> anyhow::Result<()> {
    info!(values = ?config.effective, "agent starts");
    let metrics = Metrics::new(Limits::default());
    metrics.install().context("metrics")?;
    describe_metrics(&metrics);
    // Register before the health server starts, or `/readyz` would report ready too early.
    let readiness = Readiness::default();
    let ready = readiness.register("cluster state");
    let install = config.install.clone();
    let install = install.map(|settings| (settings, readiness.register("CNI plugin")));
    let (shutdown, drain) = ops::shutdown::channel();
    let health = serve_health(&config, &readiness, &metrics, &drain).await?;

    let host_netns = match &config.host_netns {
        Some(path) => Netns::open(path)
            .with_context(|| format!("host network namespace {}", path.display()))?,
        None => Netns::current().context("own network namespace")?,
    };
    let (pod_namespace, on_exit) = (config.pod_namespace.clone(), config.on_exit);
    let daemon_set = config.daemon_set.clone();
    let startup_taint = config.startup_taint.clone();
    // Before touching the node, so that a misconfigured source leaves nothing behind.
    let (source, status, connection) = open_cluster(&config).await?;
    let client = connection.as_ref().map(Connection::client).transpose()?;
    std::fs::create_dir_all(&config.run_dir)
        .with_context(|| format!("run directory {}", config.run_dir.display()))?;
    let probe_key = probe_key(&config).await?;
    let pods_cgroup = match probe_key {
        Some(_) => pods_cgroup(&config).await?,
        None => None,
    };
    let host = Host {
        netns: host_netns.clone(),
        options: HostOptions {
            probe_key,
            pods_cgroup,
            ..config.host.clone()
        },
    };
    let token_renewal = connection
        .map(|connection| publish_lookup(&config, &connection))
        .transpose()?;

    let checkpoints = CheckpointStore::open(&config.run_dir)?;
    let (sandboxes, errors) = checkpoints.load()?;
    for error in errors {
        warn!(%error, "failed to load pod checkpoint");
    }
    let state = AgentState::new(
        NodeOptions {
            enrolment: config.enrolment,
            families: config.host.families,
            dns: config.dns,
            exclusion_namespaces: config.exclusion_namespaces,
            denies_egress: config.denies_egress,
            probe_sources: host.options.probe_sources,
            probe_key: host.options.probe_key.clone(),
            release_deadline: config.release_deadline,
        },
        sandboxes,
    );

    let (desired, desired_receiver) = watch::channel(None);
    let (zds, acks) = ZdsServer::bind(&config.ztunnel_socket, desired_receiver)
        .with_context(|| format!("ztunnel's socket {}", config.ztunnel_socket.display()))?;
    let (call_sender, calls) = mpsc::channel(CNI_CALL_QUEUE_SIZE);
    let status_calls = call_sender.clone();
    let plugin_socket = config.run_dir.join(api::SOCKET);
    let plugin = PluginServer::bind(&plugin_socket, call_sender)
        .with_context(|| format!("plugin socket {}", plugin_socket.display()))?;
    let node = config.node.clone();
    let own_node = node.clone();
    let parts = AgentParts {
        node: config.node,
        source,
        status,
        checkpoints,
        state,
        host,
        host_root: config.host_root,
        rule_check_interval: config.rule_check_interval,
        calls,
        acks,
        ztunnels: zds.ztunnels(),
        desired,
        ready,
    };

    let installed = install.as_ref().map(|(settings, _)| settings.clone());
    let servers = [
        task::spawn("ZDS server", zds.run()),
        task::spawn("plugin server", plugin.run()),
    ];
    let installer_drain = drain.clone();
    let installer = task::spawn("plugin installer", async move {
        if let Some((settings, ready)) = install {
            // Install only once the agent can serve calls. Until then, pods start without the plugin.
            tokio::select! {
                () = wait_until_ready(&status_calls) => {}
                () = installer_drain.requested() => return,
            }
            install::run(settings, ready, installer_drain).await;
        }
    });
    let taint_removal = client.clone().map(|client| {
        task::spawn(
            "taint removal",
            taint::remove_when_ready(client, node, startup_taint, readiness),
        )
    });
    let agent = task::spawn("agent", agent::run(parts, drain));
    let signal = tokio::select! {
        signal = ops::shutdown::terminated() => signal.context("signals")?,
        // Leave the plugin and the rules in place for the restarted agent.
        panicked = task::panicked() => return Err(panicked.into()),
    };
    info!(signal, "agent stops");
    shutdown.start();
    agent.await.context("the agent's loop")?;
    for server in servers
        .into_iter()
        .chain(taint_removal)
        .chain(token_renewal)
    {
        server.abort();
    }
    health.abort();
    // The installer must stop first, or it would restore what is removed below.
    installer.await.context("the CNI plugin's installer")?;
    let exit_action = match (on_exit, client) {
        (OnExit::CleanUp, _) => ExitAction::Uninstall("AMBIENT_DISABLE_SAFE_UPGRADE".to_owned()),
        (OnExit::Leave, None) => ExitAction::Keep,
        (OnExit::Leave, Some(client)) => {
            uninstall_check::decide(&client, &pod_namespace, &daemon_set, &own_node).await
        }
    };
    match exit_action {
        ExitAction::Keep => {}
        ExitAction::Handover => {
            info!("node is annotated for a handover, keeping the CNI plugin and the rules");
            if let Some(installed) = installed {
                installed
                    .hand_over()
                    .context("handing the CNI plugin over")?;
            }
        }
        ExitAction::Uninstall(reason) => {
            info!(
                reason,
                "no agent will replace this one, removing the CNI plugin and the host rules"
            );
            if let Some(installed) = installed {
                installed.remove().context("removing the CNI plugin")?;
            }
            lookup::remove(&config.run_dir)?;
            program::remove_host(&host_netns).context("removing the host rules")?;
        }
    }
    Ok(())
}

fn describe_metrics(metrics: &Metrics) {
    metrics.describe(
        "redirect_drift_repaired_total",
        "Times that drifted rules were repaired.",
    );
    metrics.describe(
        "redirect_failures_total",
        "Steps that failed and will be retried.",
    );
    metrics.describe(
        "redirect_captured_pods",
        "Pods of this node that are in the mesh.",
    );
    metrics.describe(
        "redirect_uncaptured_pods",
        "Started pods of this node that should be in the mesh and are not.",
    );
    metrics.describe(
        "redirect_wrong_namespaces_total",
        "Network namespaces rejected because they do not belong to the pod.",
    );
    metrics.describe(
        "redirect_sandboxes_found_total",
        "Pods whose network namespace was found among the node's processes.",
    );
    metrics.describe(
        "redirect_cni_repaired_total",
        "Times that the CNI plugin installation was repaired.",
    );
    metrics.describe(
        "redirect_istio_rules_removed_total",
        "Pods and nodes from which the iptables rules of Istio's agent were deleted.",
    );
}

/// Opens the source of cluster objects and the status writer. Watches only this node's pods and namespace metadata.
async fn open_cluster(
    config: &Config,
) -> anyhow::Result<(Source, StatusWriter, Option<Connection>)> {
    const MANAGER: &str = "redirect";
    let kubeconfig = match &config.source {
        SourceConfig::Directory(path) => {
            let (source, status) = (Directory::open(path)?, StatusWriter::new(path, MANAGER)?);
            return Ok((source, status, None));
        }
        SourceConfig::Kubernetes(kubeconfig) => kubeconfig,
    };
    let connection = Connection::open(kubeconfig.as_deref()).await?;
    let watches = [
        WatchSpec::all(Kind::Pod).with_fields(format!("spec.nodeName={}", config.node)),
        WatchSpec::metadata(Kind::Namespace),
    ];
    let source = Api::open(&connection, watches)?;
    let status = StatusWriter::to_server(connection.client()?, MANAGER)?;
    Ok((source, status, Some(connection)))
}

/// Starts to supply the CNI plugin with what it needs while this agent is down.
fn publish_lookup(
    config: &Config,
    connection: &Connection,
) -> anyhow::Result<tokio::task::JoinHandle<()>> {
    let lookup = Lookup {
        server: connection.server(),
        token: String::new(),
        selectors: config.selectors.clone(),
        linkerd: config.enrolment.linkerd,
    };
    let client = connection.client()?;
    let namespace = config.pod_namespace.clone();
    let account = format!("plugin-{}", config.daemon_set);
    let run_dir = config.run_dir.clone();
    Ok(task::spawn("plugin token", async move {
        lookup.publish(client, &namespace, &account, &run_dir).await;
    }))
}

/// Serves `/healthz` (process is running), `/readyz` (pods can be enrolled) and `/metrics`.
async fn serve_health(
    config: &Config,
    readiness: &Readiness,
    metrics: &Metrics,
    drain: &ops::shutdown::DrainSignal,
) -> anyhow::Result<tokio::task::JoinHandle<()>> {
    let readiness = readiness.clone();
    let health = Routes::new()
        .get("/build", |_| {
            text(StatusCode::OK, ops::version::full(build_info::version!()))
        })
        .get("/healthz", |_| text(StatusCode::OK, "ok\n"))
        .get("/readyz", move |_| match readiness.report() {
            Ok(body) => text(StatusCode::OK, body),
            Err(body) => text(StatusCode::SERVICE_UNAVAILABLE, body),
        });
    let monitoring = Routes::new().metrics(metrics.clone());
    let listen =
        |address| ops::listen::bind(address).with_context(|| format!("listening on {address}"));
    let (health_listener, monitoring_listener) =
        (listen(config.health)?, listen(config.monitoring)?);
    let (health_drain, monitoring_drain) = (drain.clone(), drain.clone());
    let metrics = metrics.clone();
    Ok(task::spawn("health server", async move {
        let expire = async {
            let mut interval = tokio::time::interval(Duration::from_secs(60));
            loop {
                interval.tick().await;
                metrics.expire(std::time::Instant::now());
            }
        };
        tokio::select! {
            result = health.serve(health_listener, "health", health_drain) => warn!(?result, "health server ended"),
            result = monitoring.serve(monitoring_listener, "monitoring", monitoring_drain) => warn!(?result, "monitoring server ended"),
            () = expire => {}
        }
    }))
}

/// Returns the key for probe tags, if tagging is configured and works on this kernel.
async fn probe_key(config: &Config) -> anyhow::Result<Option<ProbeKey>> {
    if config.probes == ProbeMode::Rewritten {
        return Ok(None);
    }
    if let Err(cause) = tokio::task::spawn_blocking(|| self_test::probe(ProbeMode::Tagged)).await? {
        warn!(
            cause,
            "probe tagging is not supported on this node, falling back to SNAT"
        );
        return Ok(None);
    }
    let key = ProbeKey::load_or_create(&config.run_dir).context("loading the probe key")?;
    Ok(Some(key))
}

async fn pods_cgroup(config: &Config) -> anyhow::Result<Option<PodsCgroup>> {
    let host_root = config.host_root.clone();
    let found = tokio::task::spawn_blocking(move || self_test::pods_cgroup(&host_root)).await?;
    Ok(found.unwrap_or_else(|cause| {
        warn!(
            cause,
            "root pods with hostNetwork pass as the kubelet on the ports of probes"
        );
        None
    }))
}
