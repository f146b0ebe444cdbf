// SPDX-License-Identifier: Apache-2.0
//! A gateway's part of the config dump. It never contains a private key.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use l7_rules::gateway::{Listener, Route};
use serde::Serialize;

use super::Gateway;
use super::port::Port;
use super::secret::CertificateSummary;

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
pub struct GatewayDump {
    proxy_protocol: bool,
    listeners: Vec<ListenerDump>,
    routes: BTreeMap<String, RouteDump>,
    certificates: BTreeMap<String, CertificateSummary>,
    #[serde(skip_serializing_if = "Option::is_none")]
    backend_certificate: Option<String>,
    handshakes: usize,
    connections: usize,
    /// Shown in the config dump's own list.
    #[serde(skip)]
    pub problems: Vec<String>,
}

#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct ListenerDump {
    name: Arc<str>,
    protocol: &'static str,
    port: u16,
    target_port: u16,
    listening: bool,
    #[serde(skip_serializing_if = "str::is_empty")]
    hostname: Box<str>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    certificates: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    client_validation: Option<&'static str>,
    /// Its GatewayPolicies, the most specific first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    policies: Vec<Arc<str>>,
}

#[derive(Serialize)]
struct RouteDump {
    /// The host names of the route on each listener that it is attached to.
    listeners: BTreeMap<String, Vec<String>>,
    /// The GatewayPolicies of any of its rules.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    policies: BTreeSet<Arc<str>>,
}

impl Gateway {
    /// Copies the state. No lock that traffic or updates need is held for longer than the copy of a list.
    pub fn dump(&self) -> GatewayDump {
        let snapshot = self.snapshot();
        let (ports, secrets) = (self.ports.lock().clone(), self.secrets.lock().clone());
        let routes: Vec<_> = {
            let state = self.proxy.state.read();
            let routes = state.routes.iter();
            routes
                .map(|(name, route)| (name.to_owned(), Arc::clone(route)))
                .collect()
        };
        let mut problems: Vec<_> = snapshot.problems.iter().cloned().collect();
        problems.extend(ports.iter().filter_map(|(port, result)| {
            let error = result.as_ref().err()?;
            Some(format!("cannot listen on port {port}: {error}"))
        }));
        problems.extend(self.rejected.lock().values().cloned());
        problems.extend(routes.iter().flat_map(|(_, route)| route.problems()));
        let mut certificates = BTreeMap::new();
        for (name, secret) in secrets {
            match secret {
                Ok(secret) => certificates.extend([(name, secret.summary.clone())]),
                Err(reason) => problems.push(reason),
            }
        }
        let gateway = snapshot.listeners.as_deref();
        let listeners = gateway.iter().flat_map(|gateway| gateway.ports());
        let listeners = listeners.flat_map(|port| port.listeners());
        let listeners = listeners.chain(gateway.iter().flat_map(|gateway| gateway.udp_listeners()));
        let backend_certificate = gateway.map(|gateway| gateway.backend_certificate.clone());
        GatewayDump {
            proxy_protocol: gateway.is_some_and(|gateway| gateway.proxy_protocol),
            listeners: listeners
                .map(|listener| ListenerDump::new(listener, &ports))
                .collect(),
            routes: routes
                .into_iter()
                .map(|(name, route)| (name, RouteDump::new(&route)))
                .collect(),
            certificates,
            backend_certificate: backend_certificate.filter(|name| !name.is_empty()),
            handshakes: self.handshakes.stats().pending,
            connections: self.connections.stats().pending,
            problems,
        }
    }
}

impl ListenerDump {
    fn new(listener: &Listener, ports: &BTreeMap<Port, Result<(), String>>) -> Self {
        let tls = listener.tls.as_ref();
        let validation = tls.and_then(|tls| tls.client_validation.as_ref());
        Self {
            name: Arc::clone(&listener.name),
            protocol: listener.kind.as_str_name(),
            port: listener.port,
            target_port: listener.target_port,
            listening: ports.get(&Port::of(listener)) == Some(&Ok(())),
            hostname: listener.hostname.clone(),
            certificates: tls.map(|tls| tls.certificates.clone()).unwrap_or_default(),
            client_validation: validation.map(|validation| validation.mode().as_str_name()),
            policies: listener
                .policies
                .iter()
                .map(|policy| Arc::clone(&policy.name))
                .collect(),
        }
    }
}

impl RouteDump {
    fn new(route: &Route) -> Self {
        let listeners = route.attachments().iter().map(|attachment| {
            let hostnames = attachment.hostnames.iter().map(ToString::to_string);
            (attachment.listener.to_string(), hostnames.collect())
        });
        let policies = route.rules().flat_map(|rule| rule.policies.iter());
        Self {
            listeners: listeners.collect(),
            policies: policies.map(|policy| Arc::clone(&policy.name)).collect(),
        }
    }
}
