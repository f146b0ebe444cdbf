// SPDX-License-Identifier: Apache-2.0
//! Parses the parent and backend references of a route. The index resolves them.

use std::collections::HashSet;
use std::sync::Arc;

use kinds::{Kind, check_subdomain};
use serde_json::json;

use super::Host;
use crate::input::istio::endpoint::is_hostname;
use crate::input::istio::target_refs::TargetKey;
use crate::input::kubernetes::service::{ServicePort, port_number};
use crate::object::NamespacedName;

const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";
const ISTIO_GROUP: &str = "networking.istio.io";

/// A resource that a route can attach to.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum ParentKey {
    /// A Kubernetes service.
    Service(NamespacedName),
    /// A ServiceEntry, with all its hosts.
    ServiceEntry(NamespacedName),
    /// One of Linkerd's EgressNetworks.
    EgressNetwork(NamespacedName),
}

impl ParentKey {
    /// The object's name.
    pub(crate) fn name(&self) -> &NamespacedName {
        match self {
            Self::Service(name) | Self::ServiceEntry(name) | Self::EgressNetwork(name) => name,
        }
    }

    /// The same object as the target of a policy.
    pub(crate) fn target(&self) -> TargetKey {
        match self {
            Self::Service(name) => TargetKey::Service(name.clone()),
            Self::ServiceEntry(name) => TargetKey::ServiceEntry(name.clone()),
            // No policy can target it, but those of its namespace apply as to a ServiceEntry.
            Self::EgressNetwork(name) => TargetKey::ServiceEntry(NamespacedName::new(
                name.namespace.clone(),
                format!("EgressNetwork/{}", name.name),
            )),
        }
    }
}

/// A service that a route attaches to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Parent {
    /// The reference as written, for the route's status.
    pub reference: kinds::ParentReference,
    /// The service.
    pub object: ParentKey,
}

impl Parent {
    /// Parses a parent reference. Returns None for kinds other than services.
    fn parse(reference: &kinds::ParentReference, namespace: &Arc<str>) -> Option<Self> {
        let group = reference.group.as_deref().unwrap_or(GATEWAY_GROUP);
        let kind = reference.kind.as_deref().unwrap_or("Gateway");
        let namespace = match reference.namespace.as_deref() {
            None | Some("") => namespace.clone(),
            Some(other) => other.into(),
        };
        let name = NamespacedName::new(namespace, reference.name.as_str());
        let object = match (group, kind) {
            ("", "Service") => ParentKey::Service(name),
            (ISTIO_GROUP, "ServiceEntry") => ParentKey::ServiceEntry(name),
            _ => return None,
        };
        Some(Self {
            reference: reference.clone(),
            object,
        })
    }

    /// Whether the reference selects this port. Without `port` and `sectionName` it selects all ports of a service,
    /// and none of an EgressNetwork.
    pub(crate) fn selects(&self, port: &ServicePort) -> bool {
        let section = self.reference.section_name.as_deref();
        let port_filter = self.reference.port;
        if matches!(self.object, ParentKey::EgressNetwork(_)) {
            return port_filter == Some(port.port.into());
        }
        section.is_none_or(|name| name.is_empty() || *name == port.name)
            && port_filter.is_none_or(|number| number == i64::from(port.port))
    }
}

/// The kind of a parent, if it is a Gateway or a ListenerSet.
pub(crate) fn gateway_kind(reference: &kinds::ParentReference) -> Option<Kind> {
    let group = reference.group.as_deref().unwrap_or(GATEWAY_GROUP);
    match (group, reference.kind.as_deref()) {
        (GATEWAY_GROUP, None | Some("Gateway")) => Some(Kind::Gateway),
        (GATEWAY_GROUP, Some("ListenerSet")) => Some(Kind::ListenerSet),
        _ => None,
    }
}

/// Parses the references to services, without duplicates. An API server allows 32; files may have more.
pub(crate) fn parents(references: &[kinds::ParentReference], namespace: &Arc<str>) -> Vec<Parent> {
    let mut seen = HashSet::new();
    let unique = references
        .iter()
        .filter(|reference| seen.insert(json!(reference).to_string()));
    unique
        .filter_map(|reference| Parent::parse(reference, namespace))
        .collect()
}

/// The destination of a backend reference, by name.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) enum Reference {
    /// A port of a Kubernetes service.
    Service {
        /// The service.
        name: NamespacedName,
        port: u16,
    },
    /// A port of the service with this hostname (Istio's `Hostname` kind).
    Host {
        /// The host name.
        host: Host,
        port: u16,
    },
    /// A VirtualService destination.
    Destination {
        /// The host name.
        host: Host,
        /// The port. Defaults to the service's only port, or else to the port that the client connected to.
        port: Option<u16>,
        /// The DestinationRule subset.
        subset: Option<String>,
    },
    /// The address that the client connected to, in one of Linkerd's EgressNetworks.
    EgressNetwork {
        name: NamespacedName,
        /// Defaults to the port that the client connected to.
        port: Option<u16>,
    },
    Invalid(ResolveError),
}

/// Why a reference cannot be resolved.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct ResolveError {
    /// The condition reason: Gateway API's, or Istio's where Gateway API has none.
    pub reason: &'static str,
    /// The condition message.
    pub message: String,
}

impl ResolveError {
    /// The referenced kind is not a supported backend.
    pub(crate) const INVALID_KIND: &'static str = "InvalidKind";
    /// The backend does not exist.
    pub(crate) const NOT_FOUND: &'static str = "BackendNotFound";
    /// The route cannot use the backend's protocol.
    pub(crate) const PROTOCOL: &'static str = "UnsupportedProtocol";
    /// The subset cannot be resolved.
    pub(crate) const SUBSET: &'static str = "SubsetNotFound";
    /// The reference is malformed.
    pub(crate) const DESTINATION: &'static str = "InvalidDestination";

    /// Creates an error with a condition reason and message.
    pub(crate) fn new(reason: &'static str, message: impl Into<String>) -> Self {
        Self {
            reason,
            message: message.into(),
        }
    }
}

/// Parses a backend reference of a route in this namespace.
pub(crate) fn parse(reference: &kinds::RouteBackendReference, namespace: &Arc<str>) -> Reference {
    try_parse(reference, namespace).unwrap_or_else(Reference::Invalid)
}

fn try_parse(
    reference: &kinds::RouteBackendReference,
    route_namespace: &Arc<str>,
) -> Result<Reference, ResolveError> {
    let group = reference.group.as_deref().unwrap_or_default();
    let kind = reference.kind.as_deref().unwrap_or("Service");
    let invalid = |message: String| ResolveError::new(ResolveError::DESTINATION, message);
    let port = || match reference.port {
        None => Err(invalid("has no port".to_owned())),
        Some(number) => {
            port_number(number).ok_or_else(|| invalid(format!("{number} is not a port number")))
        }
    };
    let explicit_namespace = reference.namespace.as_deref().filter(|n| !n.is_empty());
    match (group, kind) {
        ("", "Service") => {
            let name = reference.name.as_str();
            if name.contains('.') || check_subdomain(name).is_err() {
                return Err(invalid(format!("{name:?} is not a valid Service name")));
            }
            let namespace = explicit_namespace.map_or_else(|| route_namespace.clone(), Arc::from);
            Ok(Reference::Service {
                name: NamespacedName::new(namespace, name),
                port: port()?,
            })
        }
        (ISTIO_GROUP, "Hostname") => {
            let host = reference.name.to_ascii_lowercase();
            if explicit_namespace.is_some() {
                return Err(invalid("a Hostname has no namespace".to_owned()));
            }
            if !is_hostname(&host) {
                return Err(invalid(format!("{host:?} is not a hostname")));
            }
            Ok(Reference::Host {
                host: host.into(),
                port: port()?,
            })
        }
        _ => {
            let group_name = if group.is_empty() { "core" } else { group };
            let message = format!("kind {kind} of group {group_name} is not a supported backend");
            Err(ResolveError::new(ResolveError::INVALID_KIND, message))
        }
    }
}
