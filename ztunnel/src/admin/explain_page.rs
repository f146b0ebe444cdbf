// SPDX-License-Identifier: Apache-2.0
//! `/debug/explain?source=&destination=&port=`: predicts the route and policy decision for a connection from the
//! current state.

use std::net::SocketAddr;
use std::time::Instant;

use admin_api::ztunnel::Explanation;
use http::StatusCode;
use identity::CertificateState;
use mesh::Store;
use ops::admin::{AdminRequest, AdminResponse, json, text};

use super::AdminState;
use super::explain::{ExplainContext, ExplainQuery, explain};

const USAGE: &str = "usage: /debug/explain?source=NAMESPACE/POD&destination=SERVICE&port=PORT\n\
source may be an address, destination an address or NAMESPACE/POD; port is optional for a service with a single port;\n\
protocol=udp explains a UDP flow\n";

pub(super) fn page(admin: &AdminState, request: &AdminRequest) -> AdminResponse {
    let value = |key| request.query_value(key).filter(|value| !value.is_empty());
    let port = value("port").map(str::parse::<u16>).transpose();
    let (Some(source), Some(destination), Ok(port)) = (value("source"), value("destination"), port)
    else {
        return text(StatusCode::BAD_REQUEST, USAGE);
    };
    let protocol = match value("protocol") {
        None | Some("tcp") => network_policy::Protocol::Tcp,
        Some("udp") => network_policy::Protocol::Udp,
        Some(_) => return text(StatusCode::BAD_REQUEST, USAGE),
    };
    let query = ExplainQuery {
        protocol,
        source,
        destination,
        port,
    };
    // Always lock in this order: writers wait for both locks.
    let store = admin.mesh.read();
    let health = admin.endpoints.health();
    let context = ExplainContext {
        store: &store,
        health: &health,
        network: admin.proxies.network(),
        proxy_ports: admin.proxies.proxy_ports(),
        now: Instant::now(),
    };
    match explain(context, query) {
        Ok(explanation) => {
            let notes = notes(admin, &store, &explanation);
            json(&Explanation {
                notes,
                ..explanation
            })
        }
        Err(error) => text(StatusCode::NOT_FOUND, format!("{error}\n")),
    }
}

/// Collects the notes. For a client on this node, they include its certificate and proxy state.
fn notes(admin: &AdminState, store: &Store, explanation: &Explanation) -> Vec<String> {
    let client = &explanation.source;
    let mut notes = Vec::new();
    if !client.local {
        notes.push(format!(
            "{} is not on this node: query the ztunnel on its node for details",
            client.workload
        ));
    } else if client.in_mesh {
        let states = admin.certificates.states();
        let certificate = states
            .iter()
            .find(|status| status.identity.as_str() == client.identity);
        match certificate.map(|status| &status.state) {
            Some(CertificateState::Available { .. }) => {}
            Some(CertificateState::Initializing) | None => notes.push(format!(
                "there is no certificate yet for {}",
                client.identity
            )),
            Some(CertificateState::Unavailable(error)) => notes.push(format!(
                "there is no certificate for {}: {error}",
                client.identity
            )),
        }
        let pods = admin.proxies.view();
        let pod = pods
            .values()
            .find(|pod| format!("{}/{}", pod.info.namespace, pod.info.name) == client.workload);
        match pod {
            None => notes.push(format!("{} is not served here (yet)", client.workload)),
            Some(pod) => {
                if let Some(error) = &pod.binding_error {
                    notes.push(format!("its connections are refused: {error}"));
                }
            }
        }
    }
    let hops = explanation.hops.iter();
    for policy in hops.flat_map(|hop| &hop.verdict.policies) {
        let stored = store.policy(policy);
        if stored.is_some_and(|p| p.enforcement == mesh::policy::Enforcement::DryRun) {
            notes.push(format!("policy {policy} is in dry run"));
        }
    }
    for hop in &explanation.hops {
        if hop.address.parse::<SocketAddr>().is_err() {
            notes.push(format!("the DNS lookup for {} is not checked", hop.address));
        }
    }
    if explanation.hop_to_waypoint().is_some() {
        notes.push("the waypoint also applies its own rules to each request".to_owned());
    }
    notes
}
