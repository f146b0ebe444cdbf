// SPDX-License-Identifier: Apache-2.0
//! The backends of outbound routes.

use std::net::SocketAddr;

use linkerd2_proxy_api::destination::WeightedAddr;
use linkerd2_proxy_api::meta::{Metadata, metadata};
use linkerd2_proxy_api::outbound::backend::{
    BalanceP2c, EndpointDiscovery, Kind, balance_p2c, endpoint_discovery,
};
use linkerd2_proxy_api::outbound::{Backend, Queue};
use proto::waypoint as wire;

use super::Parent;
use crate::convert::{self, millis, seconds};

/// The end of the host name that the model gives an EgressNetwork.
const EGRESS_SUFFIX: &str = ".egress.linkerd.invalid";

fn backend(metadata: Metadata, kind: Option<Kind>) -> Backend {
    Backend {
        metadata: Some(metadata),
        queue: Some(Queue {
            capacity: 100,
            failfast_timeout: Some(seconds(3)),
        }),
        kind,
    }
}

/// Balances over the endpoints that the Destination API returns for `host:port`.
pub(super) fn balancer(metadata: Metadata, host: &str, port: u16) -> Backend {
    let get = endpoint_discovery::DestinationGet {
        path: format!("{host}:{port}"),
    };
    let balancer = BalanceP2c {
        discovery: Some(EndpointDiscovery {
            kind: Some(endpoint_discovery::Kind::Dst(get)),
        }),
        load: Some(balance_p2c::Load::PeakEwma(balance_p2c::PeakEwma {
            default_rtt: Some(millis(30)),
            decay: Some(seconds(10)),
        })),
    };
    backend(metadata, Some(Kind::Balancer(balancer)))
}

pub(super) fn forward(metadata: Metadata, address: SocketAddr) -> Backend {
    let endpoint = WeightedAddr {
        addr: Some(address.into()),
        weight: 1,
        ..WeightedAddr::default()
    };
    backend(metadata, Some(Kind::Forward(endpoint)))
}

/// For traffic that a filter rejects.
pub(super) fn without_endpoints(metadata: Metadata) -> Backend {
    backend(metadata, None)
}

/// The backend for a resolved reference, and the reason if its traffic must be rejected.
pub(super) fn resolve(
    parent: &Parent<'_>,
    target: Result<&wire::Destination, &str>,
) -> (Backend, Option<String>) {
    let resolved = target.map_err(str::to_owned).and_then(|destination| {
        let (host, port) = (
            &destination.hostname,
            u16::try_from(destination.port).unwrap_or_default(),
        );
        if host.ends_with(EGRESS_SUFFIX) {
            // As in Linkerd, the backend's port only labels the metrics.
            let mut backend = parent.backend.clone();
            if let Some(Metadata {
                kind: Some(metadata::Kind::Resource(network)),
            }) = &mut backend.metadata
            {
                network.port = port.into();
            }
            return Ok(backend);
        }
        let target = parent.index.linkerd_service_target(host, port);
        let service = target
            .ok_or_else(|| format!("a Linkerd sidecar reaches only Services, and {host} is none"))?
            .service;
        Ok(balancer(
            convert::service(&service.namespace, &service.name, port),
            host,
            port,
        ))
    });
    match resolved {
        Ok(backend) => (backend, None),
        Err(reason) => (without_endpoints(convert::builtin("invalid")), Some(reason)),
    }
}

/// Builds the `Distribution` of a route module from (weight, `RouteBackend`) pairs, or for the parent if there are none.
/// The API repeats these messages for each kind of route.
macro_rules! distribution {
    ($module:ident, $parent:expr, $backends:expr) => {{
        let weighted = $backends.map(|(weight, backend)| $module::WeightedRouteBackend {
            weight,
            backend: Some(backend),
        });
        let backends: Vec<_> = weighted.collect();
        let kind = if backends.is_empty() {
            let backends = vec![$module::RouteBackend {
                backend: Some($parent.backend.clone()),
                ..Default::default()
            }];
            $module::distribution::Kind::FirstAvailable($module::distribution::FirstAvailable {
                backends,
            })
        } else {
            $module::distribution::Kind::RandomAvailable($module::distribution::RandomAvailable {
                backends,
            })
        };
        Some($module::Distribution { kind: Some(kind) })
    }};
}

pub(super) use distribution;
