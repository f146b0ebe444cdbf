// SPDX-License-Identifier: Apache-2.0
//! Routes to endpoints that have only a host name: everything is decided except the IP address.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use hbone::wire::Authority;
use mesh::balance::{self, EndpointAddress};
use mesh::{Service, Workload};

use super::{Route, RouteError};
use crate::dns::hostnames::HostError;

/// The IP address or host name at which a workload is dialed.
pub(super) enum DialTarget {
    Ip(IpAddr),
    Hostname(Arc<str>),
}

impl DialTarget {
    /// Chooses the workload's address for a connection to `original`.
    pub(super) fn choose(
        workload: &Workload,
        service: Option<&Service>,
        original: IpAddr,
    ) -> Result<Self, RouteError> {
        match balance::choose_address(workload, service, original) {
            EndpointAddress::Ip(ip) => Ok(Self::Ip(ip)),
            EndpointAddress::Hostname(host) => Ok(Self::Hostname(host)),
            EndpointAddress::Unreachable => Err(RouteError::NoAddress(workload.uid.clone())),
        }
    }

    /// Builds the route with `to`, or an unresolved route for a host name. `original` sets the preferred address
    /// family.
    pub(super) fn route(self, original: IpAddr, to: impl FnOnce(IpAddr) -> Route) -> Route {
        match self {
            Self::Ip(ip) => to(ip),
            Self::Hostname(host) => Route::Unresolved(UnresolvedRoute {
                host,
                original,
                route: Box::new(to(PLACEHOLDER_IP)),
            }),
        }
    }
}

/// Fills the route's address until the host name is resolved. Never dialed or shown.
const PLACEHOLDER_IP: IpAddr = IpAddr::V4(Ipv4Addr::UNSPECIFIED);

/// A route whose host name has not been resolved yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnresolvedRoute {
    host: Arc<str>,
    original: IpAddr,
    route: Box<Route>,
}

impl UnresolvedRoute {
    /// The host name to resolve.
    pub fn host(&self) -> &Arc<str> {
        &self.host
    }

    /// The original destination, whose address family is preferred.
    pub fn original(&self) -> IpAddr {
        self.original
    }

    /// The route, with a placeholder address.
    pub fn route(&self) -> &Route {
        &self.route
    }

    /// Converts the route into a rejection because the host name did not resolve.
    pub fn reject(self, reason: HostError) -> Route {
        let (workload, service) = match *self.route {
            Route::Direct {
                workload, service, ..
            }
            | Route::Hbone {
                workload, service, ..
            }
            | Route::Waypoint {
                waypoint: workload,
                service,
                ..
            } => (workload, service),
            Route::Gateway {
                gateway, service, ..
            } => (gateway, Some(service)),
            other @ (Route::Passthrough { .. } | Route::Unresolved(_) | Route::Rejected { .. }) => {
                return other;
            }
        };
        let reason = RouteError::UnresolvedHost {
            workload: workload.uid.clone(),
            host: self.host,
            reason,
        };
        Route::Rejected { reason, service }
    }

    /// Completes the route with the resolved address.
    pub fn with_ip(self, ip: IpAddr) -> Route {
        let mut route = *self.route;
        match &mut route {
            Route::Direct { destination, .. } => destination.set_ip(ip),
            Route::Hbone {
                tunnel, authority, ..
            } => {
                tunnel.set_ip(ip);
                if let Authority::Addr(address) = authority {
                    *address = SocketAddr::new(ip, address.port());
                }
            }
            Route::Waypoint { tunnel, .. } | Route::Gateway { tunnel, .. } => tunnel.set_ip(ip),
            Route::Passthrough { .. } | Route::Unresolved(_) | Route::Rejected { .. } => {}
        }
        route
    }
}
