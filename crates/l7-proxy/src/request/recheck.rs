// SPDX-License-Identifier: Apache-2.0
//! Authorizes the request that opened an upgraded connection again, whenever the policies may have changed.

use std::sync::Arc;

use http::request::Parts;
use l7_rules::authz::jwt::VerifiedJwt;
use l7_rules::route;

use super::uri::NormalizedUri;
use crate::downstream::DownstreamConnection;
use crate::failure::Failure;
use crate::policy::cross_namespace::CrossNamespaceBackend;
use crate::policy::inbound::{self, InboundCaller};
use crate::policy::request_rules::{Credentials, EndpointRules};
use crate::policy::{EffectivePolicies, network};
use crate::state::XdsState;

/// An upgrade request as it was authorized. A recheck does not verify the JWT or call ext_authz again.
pub(super) struct UpgradeHandshake {
    pub(super) head: Parts,
    pub(super) uri: NormalizedUri,
    pub(super) jwt: Option<VerifiedJwt>,
    /// Set if it was authorized for the backend of a cross-namespace route.
    pub(super) backend: Option<route::Destination>,
    /// Set in the last handshake.
    pub(super) sent: Option<SentRequest>,
}

/// A request as it was sent to an endpoint.
pub(super) struct SentRequest {
    pub(super) endpoint: mesh::Endpoint,
    pub(super) head: http::Request<()>,
    pub(super) credentials: Credentials,
}

impl SentRequest {
    /// `None` also for an endpoint that has only a host name.
    fn flow(&self, downstream: &DownstreamConnection) -> Option<network_policy::WaypointCall> {
        let (xds, local) = (downstream.proxy.state.read(), &downstream.proxy.local);
        let workload = xds
            .mesh
            .workload(&self.endpoint.workload)
            .filter(|workload| workload.network == local.network)?;
        let ip = workload
            .addresses
            .iter()
            .min_by_key(|ip| ip.is_ipv4() != local.address.is_ipv4())?;
        network::call(
            &xds,
            local,
            downstream.tracked.attrs().into(),
            workload,
            (*ip, self.endpoint.port).into(),
        )
    }

    fn check(&self, xds: &XdsState, caller: InboundCaller<'_>) -> Result<(), Failure> {
        let Self { endpoint, head, .. } = self;
        caller.check(xds, endpoint, Some(head))?;

        let workload = xds.mesh.workload(&endpoint.workload);
        if let Some(rules) =
            workload.and_then(|workload| EndpointRules::find(xds, workload, endpoint.port))
        {
            let request = inbound::route_request(head, endpoint.port);
            rules.check_request(caller, &self.credentials, &request)?;
        }
        Ok(())
    }
}

impl UpgradeHandshake {
    /// The reason why the request is denied now, if it is. Missing configuration does not close an open connection.
    fn denial(&self, xds: &XdsState, downstream: &DownstreamConnection) -> Option<Arc<str>> {
        let connection = downstream.tracked.attrs();
        if let Some(sent) = &self.sent
            && let Err(failure) = sent.check(xds, connection.into())
        {
            return Some(failure.to_string().into());
        }
        let decide = |policies: &EffectivePolicies, attrs| {
            let request = self.uri.request_attrs(&self.head, self.jwt.as_ref());
            let verdict = policies
                .decide(&policies.http_context(attrs, request))
                .verdict;
            verdict.is_denied().then(|| verdict.to_string().into())
        };
        let policies = EffectivePolicies::lookup(xds, connection.service.as_ref()).ok()?;
        let Some(to) = &self.backend else {
            return decide(&policies, connection);
        };
        match CrossNamespaceBackend::lookup(xds, connection, to) {
            Ok(backend) => decide(&backend.policies, &backend.attrs),
            Err(denial) => Some(denial.text),
        }
    }
}

/// Waits until one of the handshakes is denied, and returns the reason.
pub(super) async fn wait_for_denial(
    downstream: &DownstreamConnection,
    handshakes: &[UpgradeHandshake],
) -> Arc<str> {
    let state = &downstream.proxy.state;
    let mut changes = state.subscribe();
    let flow = handshakes
        .iter()
        .find_map(|handshake| handshake.sent.as_ref()?.flow(downstream));
    loop {
        let denial = |handshake: &UpgradeHandshake| handshake.denial(&state.read(), downstream);
        let network_denial =
            || Some(network::recheck(&state.read(), &downstream.proxy.local, flow.as_ref()?)?.text);
        if let Some(reason) = handshakes.iter().find_map(denial).or_else(network_denial) {
            return reason;
        }
        // Cannot fail: the sender is part of the state, which the connection keeps alive.
        let _ = changes.changed().await;
    }
}
