// SPDX-License-Identifier: Apache-2.0
//! Merges the servers of the Istio Gateways that select a gateway into listeners, one for each port and host.
//!
//! Servers that terminate no TLS share a listener. Otherwise the older Gateway keeps the port or host.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use proto::waypoint as wire;
use proto::waypoint::listener::Kind;

use crate::index::state::State;
use crate::input::gateway_api::backend_tls::check_certificates;
use crate::input::istio::gateway::{IstioGateway, Server, Termination};
use crate::input::kubernetes::pod::Pod;
use crate::input::kubernetes::service::TargetPort;
use crate::object::NamespacedName;

/// The admin, metrics and readiness ports.
const PROXY_PORTS: [u16; 3] = [15000, 15020, 15021];

#[derive(Debug, Default, PartialEq)]
pub(crate) struct Listeners {
    pub(crate) messages: Vec<wire::Listener>,
    /// The servers of each Istio Gateway that selects the gateway.
    pub(crate) objects: BTreeMap<NamespacedName, Vec<PlacedServer>>,
    /// The Secrets that the servers refer to, whether they exist or not, by the namespace of their Istio Gateway.
    pub(crate) secrets: BTreeMap<Arc<str>, BTreeSet<NamespacedName>>,
}

/// A server at one gateway.
#[derive(Debug, PartialEq)]
pub(crate) struct PlacedServer {
    /// Its position in `spec.servers`.
    pub(crate) index: usize,
    /// Positions in [`Listeners::messages`].
    pub(crate) listeners: Vec<usize>,
    pub(crate) errors: Vec<String>,
}

impl Listeners {
    pub(crate) fn of<'a>(
        &'a self,
        server: &'a PlacedServer,
    ) -> impl Iterator<Item = &'a wire::Listener> {
        server
            .listeners
            .iter()
            .map(|position| &self.messages[*position])
    }
}

/// The CA certificates of a Secret. None if it has none.
fn authorities(secret: &kinds::Secret) -> Option<Result<String, String>> {
    let pem = secret.get("cacert").or_else(|| secret.get("ca.crt"))?;
    Some(match secret.get("crl").or_else(|| secret.get("ca.crl")) {
        Some(_) => Err("it has a revocation list, which is not supported".to_owned()),
        None => check_certificates(&pem),
    })
}

/// Whether two kinds of listener can share a port.
pub(crate) fn is_compatible(a: Kind, b: Kind) -> bool {
    let is_tls = |kind| !matches!(kind, Kind::Http | Kind::Tcp);
    a == b || (is_tls(a) && is_tls(b))
}

/// `objects` are in order of precedence.
pub(crate) fn plan_listeners(
    state: &State,
    gateway: &NamespacedName,
    pods: &[&Pod],
    objects: &[(&NamespacedName, &IstioGateway)],
) -> Listeners {
    let mut plan = Listeners::default();
    let mut kinds: HashMap<u16, Kind> = HashMap::new();
    let mut by_host: HashMap<(u16, &str), usize> = HashMap::new();
    for (name, object) in objects {
        let mut servers = Vec::new();
        for server in &object.servers {
            let target_port = target_port(state, &gateway.namespace, pods, server.port);
            let mut listeners = Vec::new();
            let mut errors = Vec::new();
            let mut hosts: BTreeSet<&str> = server
                .hosts
                .iter()
                .map(|entry| hostname(server, &entry.host))
                .collect();
            if PROXY_PORTS.contains(&target_port) {
                errors.push(format!("port {target_port} is one of the proxy's own"));
                hosts.clear();
            } else if !is_compatible(
                *kinds.entry(target_port).or_insert(server.kind),
                server.kind,
            ) {
                errors.push(format!(
                    "an earlier server has another protocol on port {target_port}"
                ));

                hosts.clear();
            }
            let tls = server.tls.as_ref().map(|tls| {
                let secrets = plan.secrets.entry(name.namespace.clone()).or_default();
                server_tls(state, gateway, tls, secrets, &mut errors)
            });

            for host in hosts {
                let position = *by_host
                    .entry((target_port, host))
                    .or_insert(plan.messages.len());
                match plan.messages.get_mut(position) {
                    None => plan.messages.push(wire::Listener {
                        name: format!("{name}/{}/{host}", server.index),
                        port: server.port.into(),
                        target_port: target_port.into(),
                        kind: server.kind.into(),
                        hostname: host.to_owned(),
                        tls: tls.clone(),
                        https_redirect: server.https_redirect,
                        dialect: wire::Dialect::Istio.into(),
                    }),
                    Some(first) if first.kind() == server.kind && first.tls == tls => {
                        first.https_redirect |= server.https_redirect;
                    }
                    Some(first) => {
                        errors.push(format!(
                            "listener {} has the same port and host",
                            first.name
                        ));

                        continue;
                    }
                }
                listeners.push(position);
            }

            servers.push(PlacedServer {
                index: server.index,
                listeners,
                errors,
            });
        }
        plan.objects.insert((*name).clone(), servers);
    }
    plan
}

/// As in Istio, a server's port is a port of a Service that selects the gateway, or else a port of its pods.
fn target_port(state: &State, namespace: &str, pods: &[&Pod], port: u16) -> u16 {
    let of_pod = |pod: &&Pod| {
        let services = state.workloads.services.selecting(namespace, &pod.labels);
        let services: BTreeMap<_, _> = services.collect();
        let ports = services.into_values().flat_map(|service| &service.ports);
        let mut ports =
            ports.filter(|entry| entry.port == port && entry.waypoint_protocol.is_some());
        ports.find_map(|entry| match &entry.target {
            TargetPort::Number(number) => Some(*number),
            TargetPort::Named(name) => pod.port(name),
        })
    };
    pods.iter().find_map(of_pod).unwrap_or(port)
}

/// Resolves Secret names in the gateway's own namespace, whichever namespace the Istio Gateway is in.
fn server_tls(
    state: &State,
    gateway: &NamespacedName,
    tls: &Termination,
    referenced: &mut BTreeSet<NamespacedName>,
    errors: &mut Vec<String>,
) -> wire::ServerTls {
    let qualify = |name: &String| NamespacedName::new(gateway.namespace.clone(), name.as_str());
    let mut message = tls.message.clone();
    for name in tls.credentials.iter().map(qualify) {
        match state.ingress.secrets.key_pair(&name) {
            Ok(_) => message.certificates.push(name.to_string()),
            Err(error) => errors.push(error),
        }
        referenced.insert(name);
    }

    let secrets: Vec<_> = tls.authorities.iter().map(qualify).collect();
    if let Some(validation) = &mut message.client_validation {
        match secrets
            .iter()
            .find_map(|name| Some((name, authorities(state.ingress.secrets.get(name)?)?)))
        {
            Some((_, Ok(pem))) => validation.authorities = pem,
            Some((name, Err(reason))) => errors.push(format!("Secret {name}: {reason}")),
            None => errors.push(format!(
                "there is no ca.crt in Secret {}",
                tls.authorities.join(" or ")
            )),
        }
    }
    referenced.extend(secrets);
    message
}

/// The listener hostname for a server's host. Empty stands for any.
fn hostname<'a>(server: &Server, host: &'a str) -> &'a str {
    if host == "*" || server.kind == Kind::Tcp {
        ""
    } else {
        host
    }
}
