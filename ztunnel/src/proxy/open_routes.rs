// SPDX-License-Identifier: Apache-2.0
//! Plaintext to a port whose Linkerd Server has a route for callers outside the mesh. Only a waypoint can match
//! requests to routes, so the connection goes to the pod's waypoint, which sends the authorized requests back.
//!
//! ```text
//!  caller ── plaintext ─► ztunnel ── Linkerd's TLS ─► waypoint ── HBONE ─► ztunnel ─► application
//! ```

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Instant;

use linkerd_bridge::{Client, Payload, Stream};
use mesh::balance::{self, PortRule};
use mesh::workload::Linkerd;
use mesh::{PickContext, Policy, PolicySet, Store, Workload};
use prost::Message as _;
use proto::inbound::InboundPolicy;

use super::context::{ConnectTarget, PodContext};
use crate::failure::Failure;
use crate::route;
use crate::route::required_keys::RequiredKeys;

/// If a policy has such a route for `port`, the policies that ztunnel still enforces.
pub(super) fn other_policies(mut policies: PolicySet, port: u16) -> Option<PolicySet> {
    let open_ports = |encoded: &[u8]| {
        let rules = InboundPolicy::decode(encoded).ok();
        rules
            .filter(|rules| rules.admits_plaintext)
            .unwrap_or_default()
            .ports
    };
    let has_open_route = |policy: &Policy| {
        let ports = policy
            .at_waypoints
            .as_ref()
            .and_then(|rules| rules.compiled(open_ports));
        ports.is_some_and(|ports| ports.contains(&port.into()))
    };
    policies.remove_denials(has_open_route).then_some(policies)
}

/// A pod of a waypoint.
pub(super) struct Waypoint {
    linkerd: Arc<Linkerd>,
    /// Its address, with the application's port.
    destination: SocketAddr,
}

impl Waypoint {
    /// `None` if the port has no such route or no ready waypoint. The Server's policy then decides as for any connection.
    pub(super) async fn find(
        pod: &PodContext,
        workload: &Workload,
        local: SocketAddr,
    ) -> Option<Self> {
        let shared = &pod.shared;
        let policies = shared.mesh.read().policies_for(workload);
        other_policies(policies, local.port())?;

        if let Some(on_demand) = &shared.on_demand {
            let required = |store: &Store| {
                let mut keys = RequiredKeys::default();
                keys.add_waypoint_check(store, workload, local.ip(), &shared.settings.network);
                keys
            };
            on_demand.fetch(&shared.mesh, required).await.ok()?;
        }

        let store = shared.mesh.read();
        let service = route::service_behind_waypoint(&store, workload, local.port());
        let of_service = service
            .as_ref()
            .and_then(|service| service.waypoints().next());
        let reference = of_service.or(workload.waypoint.as_deref())?;
        let health = shared.endpoints.health();
        let context = PickContext {
            health: &health,
            tried: &[],
            now: Instant::now(),
        };
        let rule = PortRule::DefinedOrTunnelled;
        let waypoint =
            balance::pick_next_hop(&store, reference, workload, rule, context, &mut rand::rng())
                .ok()?
                .workload;

        let ip = waypoint
            .addresses
            .iter()
            .min_by_key(|ip| ip.is_ipv4() != local.is_ipv4())?;
        Some(Self {
            linkerd: waypoint.linkerd.clone()?,
            destination: SocketAddr::new(*ip, local.port()),
        })
    }

    /// Connects with the pod's identity, by which the waypoint knows where the requests of `caller` go.
    pub(super) async fn connect(
        &self,
        pod: &PodContext,
        workload: &Workload,
        caller: SocketAddr,
    ) -> Result<Box<Stream>, Failure> {
        let source = (&workload.identity, pod.certificate_source());
        let client = Client::new(
            source,
            (&self.linkerd, self.destination),
            &pod.shared.settings.hbone,
        );
        let client = client.await.map_err(Failure::Tunnel)?;

        let socket = pod
            .connect_with_timeout(client.address(), ConnectTarget::Other)
            .await?;
        client
            .connect(socket, Payload::FromPlaintext(caller))
            .await
            .map_err(Failure::Tunnel)
    }
}
