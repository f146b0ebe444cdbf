// SPDX-License-Identifier: Apache-2.0
//! Double HBONE to another network: a pooled tunnel to that network's gateway, and inside it a tunnel to the
//! destination.
//!
//! The actual destination is known only once the inner tunnel is established, so the record is opened then (see
//! `attempts`). Its destination labels come only from the destination's identity and baggage: mixing in the gateway's
//! labels would describe a workload that does not exist.

use std::sync::Arc;

use hbone::wire::{ConnectRequest, GatewayRequest};
use hbone::{Dial, GatewayTarget, OpenError, PoolKey, Stream, TunnelInfo};
use proxy_core::fallback_dial::FallbackDial;
use spiffe::SpiffeId;

use super::OutboundContext;
use crate::telemetry::PeerLabels;

/// Where the inner tunnel leads.
pub(super) struct InnerTunnel {
    pub(super) expected: Arc<[SpiffeId]>,
    /// The endpoint that the gateway is asked for. Without one it picks any.
    pub(super) endpoint: Option<Arc<str>>,
    /// Empty unless the gateway's address is a host name.
    pub(super) gateway_host: Arc<str>,
}

/// Opens both tunnels. Returns the stream and the labels of the destination.
pub(super) async fn open(
    ctx: &OutboundContext<'_>,
    key: &PoolKey,
    dial: &dyn Dial,
    to_gateway: ConnectRequest,
    inner: &InnerTunnel,
) -> Result<(Stream, PeerLabels), OpenError> {
    let asked = GatewayRequest {
        source: None,
        endpoint: inner.endpoint.clone(),
    };
    let dial = FallbackDial {
        dial,
        addresses: ctx.pod.shared.host_resolver.addresses(&inner.gateway_host),
    };
    let target = GatewayTarget {
        expected: Arc::clone(&inner.expected),
        inner_request: ConnectRequest {
            network: Some(ctx.pod.shared.settings.network.to_string()),
            ..to_gateway.clone()
        },
        outer_request: ConnectRequest {
            gateway: asked.boxed(),
            ..to_gateway
        },
    };
    let pool = ctx.pod.pool(ctx.worker);
    // Boxed: this future is large and short-lived, while the relay may run for days.
    let opened = Box::pin(pool.open_via_gateway(key, &dial, target)).await;
    opened.map(|(stream, info)| (stream, destination(info)))
}

/// The destination's labels, from its verified identity and its baggage.
fn destination(info: TunnelInfo) -> PeerLabels {
    let labels = PeerLabels::from_peer(info.baggage.as_ref(), &info.peer);
    PeerLabels {
        pod: Arc::clone(&labels.standard.workload).into(),
        ..labels
    }
}

#[cfg(test)]
mod tests {
    use hbone::wire::{Baggage, WorkloadKind};

    use super::*;

    fn info(baggage: Option<Baggage>) -> TunnelInfo {
        TunnelInfo {
            peer: "spiffe://cluster.local/ns/shop/sa/cart".parse().unwrap(),
            reused: false,
            baggage,
        }
    }

    #[test]
    fn destination_labels_come_from_baggage_and_verified_identity() {
        let labels = destination(info(Some(Baggage {
            workload: Some((WorkloadKind::Deployment, "cart".into())),
            namespace: Some("shop".into()),
            service: Some("cart-canonical".into()),
            revision: Some("v2".into()),
            ..Baggage::default()
        })));
        assert_eq!(labels.standard.principal, Some(info(None).peer));
        assert_eq!(labels.log_name(), Some("cart"));
        let pairs: std::collections::HashMap<_, _> = labels.standard.as_source().collect();
        assert_eq!(
            (pairs["source_app"], pairs["source_canonical_service"]),
            ("cart", "cart-canonical")
        );
        assert_eq!(
            (pairs["source_version"], pairs["source_canonical_revision"]),
            ("v2", "v2")
        );
        assert_eq!(
            (&*labels.standard.cluster, &*labels.region),
            ("", ""),
            "never the gateway's"
        );
    }

    #[test]
    fn destination_without_baggage_has_only_its_identity() {
        let labels = destination(info(None));
        let mut expected = PeerLabels::default().with_principal(Some(info(None).peer));
        expected.standard.namespace = "shop".into();
        assert_eq!(labels, expected);
    }
}
