// SPDX-License-Identifier: Apache-2.0
//! Admin API (port 15000, loopback only): config dump, log level, profiling and shutdown.
//!
//! Paths and responses match Istio's ztunnel. `/debug/drain`, `/debug/dry-run` and `/debug/explain` are Culvert
//! additions.

mod dry_run;
mod dump;
mod explain;
mod explain_page;
mod heap;
mod profile;
pub(crate) mod servers;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use http::StatusCode;
use identity::Certificates;
use ops::admin::{AdminRequest, AdminResponse, Routes, build_response, json, text};
use ops::logging::Logs;
use ops::shutdown::Shutdown;
use serde::Serialize;

use crate::config::LocalXds;
use crate::dns::Resolver;
use crate::endpoints::EndpointTracker;
use crate::hot_restart::Predecessors;
use crate::mesh_state::MeshState;
use crate::pods::Proxies;
use crate::telemetry::Recorder;

const INDEX: &str = "<!DOCTYPE html><title>ztunnel</title><ul>\
<li><a href=\"/config_dump\">config_dump</a>: current configuration and state\
<li><a href=\"/debug/pprof/profile?seconds=10\">debug/pprof/profile</a>: CPU profile, for pprof\
<li><a href=\"/debug/pprof/heap\">debug/pprof/heap</a>: heap profile, for pprof\
<li><a href=\"/debug/pprof/heap/profiling\">debug/pprof/heap/profiling</a>: heap profiling status; ?activate=true, false\
<li><a href=\"/debug/drain\">debug/drain</a>: drain status and open connections\
<li><a href=\"/debug/explain?source=NAMESPACE/POD&destination=SERVICE&port=PORT\">debug/explain</a>: route and policy decision for a connection\
<li><a href=\"/debug/dry-run\">debug/dry-run</a>: effect of dry-run policies on recent connections; \
POST evaluates another policy\
<li>POST /logging?level=...: log level\
<li>POST /quitquitquit: graceful shutdown</ul>\n";

const LOGGING_USAGE: &str = "usage: POST /logging                              (shows the filter)\n\
usage: POST /logging?level=<level or target=level>,... (adds to the filter)\n\
usage: POST /logging?reset                        (restores the startup filter)\n";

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
    pub config: Arc<BTreeMap<String, String>>,
    pub istio_version: Arc<str>,
    pub predecessors: Arc<Predecessors>,
    pub drain_deadline: Duration,
}

pub(crate) fn routes(state: AdminState, logs: Logs, shutdown: Shutdown) -> Routes {
    let quit = shutdown.clone();
    let proxies = Arc::clone(&state.proxies);
    let dry_run_proxies = Arc::clone(&state.proxies);
    let explain_state = state.clone();
    let limit = state.drain_deadline;
    Routes::new()
        .any("/", |_| {
            build_response(StatusCode::OK, "text/html; charset=utf-8", INDEX)
        })
        .any("/config_dump", move |_| dump::config_dump(&state))
        .post("/logging", move |request| logging(&logs, &request))
        .any("/logging", |_| {
            text(StatusCode::METHOD_NOT_ALLOWED, LOGGING_USAGE)
        })
        .post("/quitquitquit", move |_| {
            quit.start();
            text(StatusCode::OK, "shutdown now\n")
        })
        .any("/quitquitquit", |_| {
            text(StatusCode::METHOD_NOT_ALLOWED, "use POST\n")
        })
        .any("/debug/drain", move |request| {
            if request.method == http::Method::POST {
                shutdown.start();
            }
            json(&DrainStatus::new(&shutdown, &proxies, limit))
        })
        .get("/debug/explain", move |request| {
            explain_page::page(&explain_state, &request)
        })
        .any("/debug/dry-run", move |request| {
            dry_run::page(&dry_run_proxies, &request)
        })
        .any_async("/debug/pprof/profile", profile::cpu)
        .any_async("/debug/pprof/heap", |_| heap::profile())
        .any_async("/debug/pprof/heap/profiling", heap::switch)
}

/// Drain progress. A POST starts the drain, like a signal does; the process exits when no connection is open.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct DrainStatus {
    draining: bool,
    /// How long connections may stay open, from the start of the drain.
    limit_seconds: f64,
    open_connections: usize,
    /// Pods without open connections are omitted.
    open_by_pod: BTreeMap<String, usize>,
}

impl DrainStatus {
    fn new(shutdown: &Shutdown, proxies: &Proxies, limit: Duration) -> Self {
        let open_by_pod = proxies.open_connections();
        Self {
            draining: shutdown.subscribe().is_draining(),
            limit_seconds: limit.as_secs_f64(),
            open_connections: open_by_pod.values().sum(),
            open_by_pod,
        }
    }
}

fn logging(logs: &Logs, request: &AdminRequest) -> AdminResponse {
    let changed = match (request.query_value("reset"), request.query_value("level")) {
        (None, None) => Ok(logs.filter()),
        (None, Some(level)) => logs.add(level),
        (Some(_), level) => logs.reset(level.unwrap_or_default()),
    };
    match changed {
        Ok(filter) => text(StatusCode::OK, format!("current log level is {filter}\n")),
        Err(error) => text(StatusCode::BAD_REQUEST, format!("{error}\n{LOGGING_USAGE}")),
    }
}
