// SPDX-License-Identifier: Apache-2.0
//! Admin API (port 15000, loopback only): config dump, debug pages, log level and shutdown.

mod dry_run;
mod explain;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use admin_api::waypoint::{CertificateDetails, State};
use identity::CertificateState;
use l7_proxy::endpoints::EjectedEndpoint;
use l7_proxy::proxy::Proxy;
use l7_proxy::request_history::observed::Observer;
use l7_rules::authz::jwt::JwtRule;
use l7_rules::route::Service;
use ops::admin::{AdminResponse, Routes, json};
use ops::logging::Logs;
use ops::shutdown::Shutdown;
use proxy_core::admin::OpenConnections;
use serde::Serialize;

use crate::config::Config;
use crate::east_west::{EastWestDump, EastWestGateway};
use crate::gateway::Gateway;
use crate::gateway::dump::GatewayDump;
use crate::plugins::{PluginDump, Plugins};

const INDEX: &str = "<!DOCTYPE html><title>waypoint</title><ul>\
<li><a href=\"/config_dump\">config_dump</a>: current state of this process\
<li><a href=\"/debug/rules\">debug/rules</a>: counters per route rule and policy rule\
<li><a href=\"/debug/requests?seconds=10\">debug/requests</a>: live stream of completed requests, one per line; \
?method=, path= (prefix), status= (404, 5xx), authority=, source=, service=, slower_than_ms=, resource=, from=, to=, headers=true, connections=true, limit=, seconds=, max_rps=, follow=true\
<li>POST /debug/explain: how a call would be authorized and routed\
<li><a href=\"/debug/dry-run\">debug/dry-run</a>: effect of dry-run policies on recent traffic; \
POST evaluates a submitted policy\
<li><a href=\"/debug/traffic?namespace=NAMESPACE\">debug/traffic</a>: the recent calls of a namespace\
<li><a href=\"/debug/drain\">debug/drain</a>: drain status and open connections\
<li>POST /logging?level=...: log level\
<li>POST /quitquitquit: graceful shutdown</ul>\n";

pub(crate) fn routes(
    proxy: &Arc<Proxy>,
    (gateway, east_west): (Option<Arc<Gateway>>, Option<Arc<EastWestGateway>>),
    plugins: &Arc<Plugins>,
    config: &Config,
    logs: Logs,
    shutdown: Shutdown,
) -> Routes {
    let [
        for_drain,
        for_dump,
        for_rules,
        for_requests,
        for_dry_run,
        for_explain,
        for_traffic,
    ] = [proxy; 7].map(Arc::clone);
    let open = move || OpenConnections {
        total: for_drain.connections.count(),
        by_pod: None,
    };
    let explainer = Arc::new(explain::Explainer {
        proxy: for_explain,
        gateway: gateway.clone(),
        east_west: east_west.clone(),
    });
    let observe = move |namespace: &str| {
        let observer = Observer {
            local: &for_traffic.local,
            state: &for_traffic.state,
            history: &for_traffic.history,
            connections: &for_traffic.connections,
        };
        observer.observe(namespace)
    };
    let plugins = Arc::clone(plugins);
    let effective_config = config.effective.clone();
    proxy_core::admin::routes(INDEX, logs, shutdown, config.drain_deadline, open)
        .any("/config_dump", move |_| {
            config_dump(
                &for_dump,
                gateway.as_deref(),
                east_west.as_deref(),
                &plugins,
                &effective_config,
            )
        })
        .get("/debug/rules", move |_| {
            let telemetry = &for_rules.recorder;
            json(&BTreeMap::from(telemetry.rule_counters()))
        })
        .get("/debug/requests", move |request| {
            for_requests.recorder.taps().respond(&request)
        })
        .any("/debug/dry-run", move |request| {
            dry_run::handle(&for_dry_run, &request)
        })
        .get("/debug/traffic", proxy_core::observed::page(observe))
        .any_async("/debug/explain", move |request| {
            Arc::clone(&explainer).respond(request)
        })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConfigDump {
    #[serde(flatten)]
    mesh: mesh::dump::Dump,
    #[serde(flatten)]
    state: State,
    #[serde(skip_serializing_if = "Option::is_none")]
    gateway: Option<GatewayDump>,
    #[serde(skip_serializing_if = "Option::is_none")]
    east_west: Option<EastWestDump>,
    /// The protocol of each service port that this waypoint serves.
    #[serde(rename = "served")]
    port_protocols: BTreeMap<String, BTreeMap<u16, String>>,
    /// The Wasm plugins by resource name.
    plugins: BTreeMap<String, PluginDump>,
    /// Invalid or unsupported configuration, with the reasons.
    problems: Vec<String>,
    connections: ConnectionStats,
    /// Currently ejected endpoints, with the reasons.
    ejected_endpoints: Vec<EjectedEndpoint>,
    /// Remote clusters and network gateways.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    ejected_clusters: Vec<proxy_core::failover::EjectedCluster>,
}

fn leaf_details(state: &CertificateState) -> Option<CertificateDetails> {
    let CertificateState::Available { certificate, .. } = state else {
        return None;
    };
    let leaf = certificate.chain().into_iter().next()?;
    let seconds = |at: SystemTime| at.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs();
    Some(CertificateDetails {
        serial: leaf.serial,
        not_before: seconds(leaf.not_before),
        not_after: seconds(leaf.not_after),
    })
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ConnectionStats {
    open: usize,
    /// The connection limit. The JSON key is released and must not change.
    #[serde(rename = "most")]
    max: usize,
    upstream_tunnels: usize,
    upstream_streams: usize,
}

fn config_dump(
    proxy: &Proxy,
    gateway: Option<&Gateway>,
    east_west: Option<&EastWestGateway>,
    plugins: &Plugins,
    config: &BTreeMap<String, String>,
) -> AdminResponse {
    let certificates = proxy.certificates.states();
    let details = certificates
        .iter()
        .filter_map(|status| Some((status.identity.to_string(), leaf_details(&status.state)?)));
    let certificate_details = details.collect();
    let certificates = certificates.iter().map(|status| {
        let state = match &status.state {
            CertificateState::Initializing => "initializing".to_owned(),
            CertificateState::Available {
                renewal_failure: None,
                ..
            } => "available".to_owned(),
            CertificateState::Available {
                renewal_failure: Some(error),
                ..
            } => format!("available, renewal failed: {error}"),
            CertificateState::Unavailable(error) => format!("unavailable: {error}"),
        };
        (status.identity.to_string(), state)
    });
    let state = State {
        version: ops::version::full(build_info::version!()).to_owned(),
        config: config.clone(),
        certificates: certificates.collect(),
        certificate_details,
        recent_failures: proxy.recorder.recent_failures().latest(),
    };

    let (upstream_tunnels, upstream_streams) = proxy.tunnels_and_streams();
    // The lock blocks config updates, and requests queue behind those, so the problems are collected outside it.
    let (services, settings) = {
        let state = proxy.state.read();
        let services = state.served.iter();
        let services = services.map(|(name, service)| (name.to_string(), Arc::clone(service)));
        (services.collect::<Vec<_>>(), state.settings.clone())
    };
    let problems = services.iter().flat_map(|(_, service)| {
        let problems = service.problems();
        problems.map(|(rule, problem)| format!("{rule}: {problem}"))
    });
    let global_rules = settings.iter().flat_map(|settings| &settings.jwt_rules);
    let service_rules = services.iter().flat_map(|(_, service)| service.jwt_rules());
    let jwt_problems = global_rules
        .chain(service_rules)
        .flat_map(JwtRule::problems);
    let rejection_reasons: Vec<_> = proxy.state.read().rejected.values().cloned().collect();
    let gateway = gateway.map(Gateway::dump);
    let problems = problems
        .chain(gateway.iter().flat_map(|gateway| gateway.problems.clone()))
        .chain(jwt_problems)
        .chain(rejection_reasons)
        .collect();
    let protocols = services
        .into_iter()
        .map(|(name, service)| (name, port_protocols(&service)))
        .collect();
    let mesh = mesh::dump::Dump::new(&proxy.state.read().mesh);
    json(&ConfigDump {
        mesh,
        state,
        gateway,
        east_west: east_west.map(EastWestGateway::dump),
        port_protocols: protocols,
        plugins: plugins.dump(),
        problems,
        connections: ConnectionStats {
            open: proxy.connections.count(),
            max: proxy.limits.connections,
            upstream_tunnels,
            upstream_streams,
        },
        ejected_endpoints: proxy.endpoints.ejected(),
        ejected_clusters: proxy.endpoints.ejected_clusters(),
    })
}

fn port_protocols(service: &Service) -> BTreeMap<u16, String> {
    let ports = service.ports();
    ports
        .map(|(number, port)| (number, format!("{:?}", port.protocol)))
        .collect()
}
