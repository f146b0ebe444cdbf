// SPDX-License-Identifier: Apache-2.0
//! Waypoint binding: decides which waypoint handles an object's traffic, or why none does.

use proto::workload::application_tunnel::Protocol;
use proto::workload::gateway_address::Destination;
use proto::workload::{ApplicationTunnel, GatewayAddress, NamespacedHostname, WeightedWaypoint};

use super::WaypointChoice;
use crate::input::gateway_api::gateway::{
    Address, Class, Gateway, Listener, Readiness, SameNamespace, WaypointFor,
};
use crate::input::istio::mesh_config::Visibility;
use crate::mesh::network_address;
use crate::object::{Labels, NamespacedName};
use crate::wellknown;

/// The HBONE port of waypoints, regardless of their listeners.
pub(crate) const HBONE_PORT: u16 = 15008;

/// The host of a waypoint that no proxy can find, so that each refuses the traffic.
const UNREACHABLE_WAYPOINT: &str = "invalid-listener.waypoint.invalid";

/// The kind of destination, which determines the waypoints that may serve it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum DestinationKind {
    Service,
    /// A pod or other workload.
    Workload,
}

/// The label that requests a waypoint.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LabelSource {
    /// The object's own label.
    Object,
    /// Its namespace's label.
    Namespace,
}

/// A request to use a Gateway as a waypoint.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct WaypointRequest {
    pub gateway: NamespacedName,
    /// The label that requests it.
    pub source: LabelSource,
}

/// The result of binding an object to a waypoint.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) enum Binding {
    /// No waypoint is requested, or the inherited one does not serve this kind of object.
    #[default]
    Unbound,
    /// Bound to a waypoint.
    Bound {
        gateway: NamespacedName,
        /// Its address; None if it has no usable one.
        address: Option<GatewayAddress>,
        /// The state of the canary waypoint.
        canary: Canary,
    },
    /// The binding was rejected. There is no fallback to another waypoint.
    Rejected {
        gateway: NamespacedName,
        reason: BindError,
    },
}

/// The state of a canary waypoint, which gets a percentage of the connections.
#[derive(Debug, Clone, PartialEq, Default)]
pub(crate) enum Canary {
    /// No canary is requested.
    #[default]
    NotRequested,
    /// The canary gets its percentage, and the primary waypoint the rest.
    Active {
        gateway: NamespacedName,
        /// Its address; None if it has no usable one.
        address: Option<GatewayAddress>,
        /// Its share in percent.
        percent: u32,
    },
    /// The canary was rejected: all connections use the primary waypoint.
    Rejected(CanaryError),
}

/// Why a canary waypoint is rejected.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CanaryError {
    /// It is the primary waypoint.
    SameAsPrimary,
    /// Its weight is not a number from 0 to 100.
    InvalidWeight(String),
    /// It can't be bound.
    Unbound(NamespacedName, BindError),
}

/// Why a requested waypoint is rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BindError {
    /// There is no such Gateway, or it has no address yet.
    NotReady,
    /// Its listener doesn't admit the object's namespace.
    AttachmentDenied,
    /// The same, possibly because of a mistake. The traffic is refused, as it would otherwise skip its policies.
    InvalidListener,
    /// It does not serve this kind of object.
    UnsupportedTrafficType,
    /// The object is visible only in its own namespace, and the waypoint is in another.
    CrossNamespace,
}

/// The requested waypoint. An object with its own label, even an invalid one, never inherits its namespace's waypoint.
pub(crate) fn requested_waypoint(
    object: &WaypointChoice,
    inherited: &WaypointChoice,
    namespace: &str,
) -> Option<WaypointRequest> {
    let (choice, source) = match object {
        WaypointChoice::Unset => (inherited, LabelSource::Namespace),
        WaypointChoice::None | WaypointChoice::Named { .. } => (object, LabelSource::Object),
    };
    choice
        .gateway(namespace)
        .map(|gateway| WaypointRequest { gateway, source })
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct GatewayWithClass<'a> {
    pub gateway: &'a Gateway,
    /// Its class, if that exists.
    pub class: Option<&'a Class>,
}

/// The object to bind to a waypoint.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BindTarget<'a> {
    pub namespace: &'a str,
    /// That namespace's labels.
    pub labels: &'a Labels,
    /// Whether it is a service or a workload.
    pub kind: DestinationKind,
    pub visibility: Visibility,
}

/// Binds a request to the Gateway that was looked up for it.
pub(crate) fn bind(
    request: WaypointRequest,
    found: Option<GatewayWithClass<'_>>,
    target: BindTarget<'_>,
    network: &str,
) -> Binding {
    let WaypointRequest { gateway, source } = request;
    let reject = |gateway, reason| Binding::Rejected { gateway, reason };
    let Some(found) = found.filter(|found| found.gateway.readiness == Readiness::Ready) else {
        return reject(gateway, BindError::NotReady);
    };
    let is_served = match (found.waypoint_for(), target.kind) {
        (WaypointFor::All, _)
        | (WaypointFor::Services, DestinationKind::Service)
        | (WaypointFor::Workloads, DestinationKind::Workload) => true,
        (WaypointFor::Nothing | WaypointFor::Services | WaypointFor::Workloads, _) => false,
    };
    match found.admit(&gateway, target) {
        Ok(()) => {}
        Err(reason) if is_served => return reject(gateway, reason),
        Err(_) => return reject(gateway, BindError::AttachmentDenied),
    }
    if !is_served {
        // A namespace's label applies only to the kinds of object that its waypoint serves.
        return if source == LabelSource::Namespace && target.kind == DestinationKind::Workload {
            Binding::Unbound
        } else {
            reject(gateway, BindError::UnsupportedTrafficType)
        };
    }
    if target.visibility == Visibility::Namespace && *gateway.namespace != *target.namespace {
        return reject(gateway, BindError::CrossNamespace);
    }
    let destination = found.gateway.address.as_ref().map(|address| match address {
        Address::Hostname(host) => Destination::Hostname(NamespacedHostname {
            namespace: gateway.namespace.to_string(),
            hostname: host.clone(),
        }),
        Address::Ip(ip) => Destination::Address(network_address(network, *ip)),
    });
    let address = destination.map(|destination| GatewayAddress {
        destination: Some(destination),
        hbone_mtls_port: HBONE_PORT.into(),
    });
    Binding::Bound {
        gateway,
        address,
        canary: Canary::NotRequested,
    }
}

/// The requested canary: the object's own, or else the one that accompanies the namespace's waypoint.
pub(crate) fn canary<'a>(
    object: (&WaypointChoice, Option<&'a super::Canary>),
    inherited: Option<&'a super::Canary>,
) -> Option<&'a super::Canary> {
    match object {
        (_, Some(own)) => Some(own),
        (WaypointChoice::Named { .. }, None) => None,
        (WaypointChoice::Unset | WaypointChoice::None, None) => inherited,
    }
}

/// Adds a canary waypoint to a binding. If the canary is rejected, all connections use the primary waypoint.
pub(crate) fn add_canary(
    binding: Binding,
    spec: &super::Canary,
    found: Option<GatewayWithClass<'_>>,
    target: BindTarget<'_>,
    network: &str,
) -> Binding {
    let Binding::Bound {
        gateway, address, ..
    } = binding
    else {
        return binding;
    };
    let request = WaypointRequest {
        gateway: spec.gateway(target.namespace),
        source: LabelSource::Object,
    };
    let canary = match &spec.weight {
        _ if request.gateway == gateway => Canary::Rejected(CanaryError::SameAsPrimary),
        Err(text) => Canary::Rejected(CanaryError::InvalidWeight(text.clone())),
        Ok(percent) => match bind(request, found, target, network) {
            Binding::Bound {
                gateway, address, ..
            } => Canary::Active {
                gateway,
                address,
                percent: *percent,
            },
            Binding::Rejected { gateway, reason } => {
                Canary::Rejected(CanaryError::Unbound(gateway, reason))
            }
            Binding::Unbound => Canary::NotRequested,
        },
    };
    Binding::Bound {
        gateway,
        address,
        canary,
    }
}

impl GatewayWithClass<'_> {
    fn waypoint_for(&self) -> WaypointFor {
        let by_class = || self.class.and_then(|class| class.waypoint_for);
        self.gateway
            .waypoint_for
            .or_else(by_class)
            .unwrap_or(WaypointFor::Services)
    }

    /// The application tunnel that ztunnel uses to deliver traffic to the Gateway's pods, if it captures them.
    pub(crate) fn application_tunnel(&self) -> Option<ApplicationTunnel> {
        self.gateway
            .binding
            .or_else(|| self.class.and_then(|class| class.binding))
    }

    fn admit(&self, gateway: &NamespacedName, target: BindTarget<'_>) -> Result<(), BindError> {
        let same = if *gateway.namespace == *target.namespace {
            SameNamespace::Yes
        } else {
            SameNamespace::No
        };
        let listeners = &self.gateway.listeners;
        let tunnel_listener = self.application_tunnel().and_then(|tunnel| {
            listeners.iter().find(|listener| match tunnel.port {
                0 => tunnel.protocol() == Protocol::Proxy && listener.protocol == "istio.io/PROXY",
                port => i64::from(listener.port) == i64::from(port),
            })
        });
        let hbone = || {
            listeners.iter().find(|listener| {
                listener.protocol == "HBONE" && listener.port == i32::from(HBONE_PORT)
            })
        };
        let allows = |listener: &Listener| listener.allowed_namespaces.allows(same, target.labels);
        match tunnel_listener.or_else(hbone) {
            Some(listener) if allows(listener) => Ok(()),
            None if same == SameNamespace::Yes => Ok(()),
            None if self.gateway.class == wellknown::WAYPOINT_CLASS
                && listeners.iter().any(allows) =>
            {
                Err(BindError::InvalidListener)
            }
            _ if self.gateway.has_mistaken_consent => Err(BindError::InvalidListener),
            _ => Err(BindError::AttachmentDenied),
        }
    }
}

impl Binding {
    /// The waypoint's address, for Service and Workload messages.
    pub(crate) fn address(&self) -> Option<GatewayAddress> {
        match self {
            Self::Bound { address, .. } => address.clone(),
            Self::Rejected {
                gateway,
                reason: BindError::InvalidListener,
            } => Some(GatewayAddress {
                destination: Some(Destination::Hostname(NamespacedHostname {
                    namespace: gateway.namespace.to_string(),
                    hostname: UNREACHABLE_WAYPOINT.to_owned(),
                })),
                hbone_mtls_port: HBONE_PORT.into(),
            }),
            Self::Unbound | Self::Rejected { .. } => None,
        }
    }

    /// The primary and canary Gateways. Both receive the object's config, regardless of their weights.
    pub(crate) fn gateways(&self) -> impl Iterator<Item = &NamespacedName> {
        let (first, second) = match self {
            Self::Unbound | Self::Rejected { .. } => (None, None),
            Self::Bound {
                gateway, canary, ..
            } => match canary {
                Canary::Active { gateway: other, .. } => (Some(gateway), Some(other)),
                Canary::NotRequested | Canary::Rejected(_) => (Some(gateway), None),
            },
        };
        first.into_iter().chain(second)
    }

    /// Both waypoints with their weights, if there is a canary.
    pub(crate) fn weighted(&self) -> Vec<WeightedWaypoint> {
        let Self::Bound {
            address: Some(primary),
            canary:
                Canary::Active {
                    address: Some(canary),
                    percent,
                    ..
                },
            ..
        } = self
        else {
            return Vec::new();
        };
        let weighted = |destination: &GatewayAddress, weight| WeightedWaypoint {
            destination: Some(destination.clone()),
            weight,
        };
        vec![weighted(primary, 100 - percent), weighted(canary, *percent)]
    }
}

#[cfg(test)]
mod tests;
