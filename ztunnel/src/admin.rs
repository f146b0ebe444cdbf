// SPDX-License-Identifier: Apache-2.0
//! Admin API (port 15000, loopback only): config dump, log level, profiling and shutdown.
//!
//! Paths and responses match Istio's ztunnel. `/debug/cluster_paths`, `/debug/connections`, `/debug/drain`, `/debug/dry-run`,
//! `/debug/explain`, `/debug/external` and `/debug/traffic` are Culvert additions.

mod cluster_paths;
mod dry_run;
mod dump;
mod explain;
mod explain_page;
mod heap;
mod profile;
pub(crate) mod servers;
mod traffic;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use identity::Certificates;
use ops::admin::Routes;
use ops::logging::Logs;
use ops::shutdown::Shutdown;
use proxy_core::admin::OpenConnections;

use crate::config::LocalXds;
use crate::dns::Resolver;
use crate::endpoints::EndpointTracker;
use crate::hot_restart::Predecessors;
use crate::mesh_state::MeshState;
use crate::pods::Proxies;
use crate::stored_config::StoredConfig;
use crate::telemetry::Recorder;

const INDEX: &str = "<!DOCTYPE html><title>ztunnel</title><ul>\
<li><a href=\"/config_dump\">config_dump</a>: current configuration and state\
<li><a href=\"/debug/pprof/profile?seconds=10\">debug/pprof/profile</a>: CPU profile, for pprof\
<li><a href=\"/debug/pprof/heap\">debug/pprof/heap</a>: heap profile, for pprof\
<li><a href=\"/debug/pprof/heap/profiling\">debug/pprof/heap/profiling</a>: heap profiling status; ?activate=true, false\
<li><a href=\"/debug/connections?seconds=10\">debug/connections</a>: live stream of connection events, one per line; \
?event= (opened, closed, denied, failed), direction=, resource=, from=, to=, limit=, seconds=, max_rps=, follow=true\
<li><a href=\"/debug/cluster_paths\">debug/cluster_paths</a>: whether this node reaches the linked clusters\
<li><a href=\"/debug/external\">debug/external</a>: the hosts outside the mesh that pods call\
<li><a href=\"/debug/traffic?namespace=NAMESPACE\">debug/traffic</a>: the recent calls of a namespace\
<li><a href=\"/debug/drain\">debug/drain</a>: drain status and open connections\
<li><a href=\"/debug/explain?source=NAMESPACE/POD&destination=SERVICE&port=PORT\">debug/explain</a>: route and policy decision for a connection\
<li><a href=\"/debug/dry-run\">debug/dry-run</a>: effect of dry-run policies on recent connections; \
POST evaluates another policy\
<li>POST /logging?level=...: log level\
<li>POST /quitquitquit: graceful shutdown</ul>\n";

/// The components whose state the admin API exposes.
#[derive(Clone)]
pub(crate) struct AdminState {
    pub mesh: Arc<MeshState>,
    pub certificates: Certificates,
    pub proxies: Arc<Proxies>,
    pub recorder: Arc<Recorder>,
    pub endpoints: Arc<EndpointTracker>,
    pub resolver: Option<Arc<Resolver>>,
    pub local: Option<LocalXds>,
    pub stored_config: Option<Arc<StoredConfig>>,
    pub config: Arc<BTreeMap<String, String>>,
    pub istio_version: Arc<str>,
    pub cluster_id: Arc<str>,
    pub network: Arc<str>,
    pub predecessors: Arc<Predecessors>,
    pub drain_deadline: Duration,
}

pub(crate) fn routes(state: AdminState, logs: Logs, shutdown: Shutdown) -> Routes {
    let proxies = Arc::clone(&state.proxies);
    let open = move || {
        let by_pod = proxies.open_connections();
        OpenConnections {
            total: by_pod.values().sum(),
            by_pod: Some(by_pod),
        }
    };
    let dry_run_proxies = Arc::clone(&state.proxies);
    let observed = Arc::clone(&state.proxies);
    let taps = Arc::clone(&state.recorder.taps);
    let explain_state = state.clone();
    let arrival_state = state.clone();
    let recorder = Arc::clone(&state.recorder);
    let paths_state = state.clone();
    proxy_core::admin::routes(INDEX, logs, shutdown, state.drain_deadline, open)
        .any("/config_dump", move |_| dump::config_dump(&state))
        .get("/debug/connections", move |request| taps.respond(&request))
        .get("/debug/explain", move |request| {
            explain_page::page(&explain_state, &request)
        })
        .post("/debug/explain", move |request| {
            explain_page::arrival_page(&arrival_state, &request)
        })
        .any("/debug/dry-run", move |request| {
            dry_run::page(&dry_run_proxies, &request)
        })
        .get(
            "/debug/traffic",
            proxy_core::observed::page(move |namespace| traffic::observe(&observed, namespace)),
        )
        .get("/debug/external", move |_| {
            // The metrics name the host of a ServiceEntry.
            let mut hosts = recorder.external_hosts.list();
            hosts.retain(|host| host.listed_by.is_none() || host.denied + host.would_deny > 0);
            ops::admin::json(&hosts)
        })
        .any_async("/debug/cluster_paths", move |_| {
            let AdminState {
                mesh,
                cluster_id,
                network,
                ..
            } = &paths_state;
            let targets = cluster_paths::targets(&mesh.read(), cluster_id, network);
            async move { ops::admin::json(&cluster_paths::connect(targets).await) }
        })
        .any_async("/debug/pprof/profile", profile::cpu)
        .any_async("/debug/pprof/heap", |_| heap::profile())
        .any_async("/debug/pprof/heap/profiling", heap::switch)
}
