// SPDX-License-Identifier: Apache-2.0
//! What a Linkerd sidecar needs to know about a destination before it picks an endpoint, and the rules of its own routes.

use std::net::SocketAddr;

use kinds::linkerd::annotations::Annotations;
use linkerd_policy::Rules;
use proto::waypoint::{self as wire, http_filter};

use super::ServiceTarget;
use crate::index::{DirtyKey, Index};
use crate::input::gateway_api::routes::{grpc, http};
use crate::input::kubernetes::namespace::Namespace;
use crate::input::route::{self, Filter, HttpRule, Reachability};

/// A destination as a sidecar names it.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Target {
    Address(SocketAddr),
    /// A host name in lower case, and a port.
    Host(String, u16),
}

/// A port of a Service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServicePort {
    pub host: String,
    pub protocol: Declared,
    /// Whether a waypoint applies its routes, so that a sidecar must not.
    pub has_waypoint: bool,
}

/// The protocol that a port declares, by Linkerd's rules: a port's name does not count.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Declared {
    None,
    Http1,
    Http2,
    Opaque,
}

impl Index {
    /// The Service that a host name or a VIP refers to.
    pub fn linkerd_resolve(&self, target: &Target) -> Option<ServiceTarget> {
        match target {
            Target::Host(host, port) => self.linkerd_service_target(host, *port),
            Target::Address(address) => {
                self.store
                    .addresses
                    .claimants(address.ip())
                    .find_map(|key| match key {
                        DirtyKey::Service(name) => Some(ServiceTarget {
                            service: name.clone(),
                            port: address.port(),
                            pod: None,
                        }),
                        _ => None,
                    })
            }
        }
    }

    /// `None` if the Service does not exist, and `Some(None)` if it has no such port.
    pub fn linkerd_service_port(&self, target: &ServiceTarget) -> Option<Option<ServicePort>> {
        let name = &target.service;
        let service = self.service(name)?;
        if !service.ports.iter().any(|port| port.port == target.port) {
            return Some(None);
        }
        let namespace = &self.store.objects_in(&name.namespace)?.namespace;
        let opaque = self.opaque_ports(&service.linkerd, namespace, &|name| {
            service.port_named(name)
        });
        let protocol = match service
            .app_protocols
            .get(&target.port)
            .map(|text| text.to_ascii_lowercase())
            .as_deref()
        {
            Some("http") => Declared::Http1,
            Some("kubernetes.io/h2c") => Declared::Http2,
            None if !opaque.contains(target.port) => Declared::None,
            _ => Declared::Opaque,
        };
        Some(Some(ServicePort {
            host: self.mesh.hostname(&name.namespace, &name.name),
            protocol,
            has_waypoint: self.waypoint_of(name, service).is_some(),
        }))
    }

    /// Whether a connection to this address is relayed without protocol detection. For an address outside the mesh, the
    /// default list decides.
    pub fn linkerd_is_opaque(&self, address: SocketAddr) -> bool {
        let port = address.port();
        let workload = self.workload_at(address.ip()).unwrap_or_default();
        if let Some(linkerd) = workload.linkerd.filter(|linkerd| linkerd.sidecar) {
            return linkerd
                .opaque_ports
                .iter()
                .any(|range| (range.first..=range.last).contains(&port.into()));
        }
        let ns = self.store.objects_in(&workload.namespace);
        let ports = match ns.zip(self.pod(&workload.namespace, &workload.name)) {
            Some((ns, pod)) => {
                self.opaque_ports(pod.linkerd_annotations(), &ns.namespace, &|name| {
                    pod.port(name)
                })
            }
            None => self.opaque_ports(&Annotations::default(), &Namespace::default(), &|_| None),
        };
        ports.contains(port)
    }
}

/// Validates the rules of a Server's route like those of any other route. They need no backends.
pub fn inbound_rules(rules: &Rules) -> Vec<wire::HttpRule> {
    let parsed = match rules {
        Rules::Http(rules) => {
            let mut route = kinds::HTTPRoute::default();
            route.spec.rules.clone_from(rules);
            http::parse(&route)
        }
        Rules::Grpc(rules) => {
            let mut route = kinds::GRPCRoute::default();
            route.spec.rules.clone_from(rules);
            grpc::parse(&route)
        }
    };
    let route::Rules::Http(rules) = parsed.rules else {
        return Vec::new();
    };
    let filter = |filter| {
        let kind = match filter {
            Filter::Resolved(filter) => return Some(filter),
            Filter::RedirectToRequestPort(redirect) => http_filter::Kind::Redirect(redirect),
            Filter::Extension { name, .. } => http_filter::Kind::Unknown(name),
            Filter::Mirror { .. } => return None,
        };
        Some(wire::HttpFilter { kind: Some(kind) })
    };
    let rule = |mut rule: HttpRule| {
        if !rule.invalid {
            rule.message.invalid.clear();
        }
        rule.message.filters = rule.filters.into_iter().filter_map(filter).collect();
        rule.message
    };
    rules
        .into_iter()
        .filter(|rule| rule.reachability == Reachability::Reachable)
        .map(rule)
        .collect()
}
