// SPDX-License-Identifier: Apache-2.0
//! Collects the decisions on a hypothetical call. The code for real calls reports here instead of connecting, waiting, or running
//! an authorizer or a plugin.

use std::net::{IpAddr, SocketAddr};

use admin_api::explain::{
    ASSUMED_ADDRESS, Call, Decision, Passed, Payload, Protocol, TunnelClaims,
};
use admin_api::ztunnel::{Hop, HopTarget, Transport};
use hbone::wire::{PORT, RequestSource};
use l7_rules::authz::rbac;
use l7_rules::gateway_policy::Policies;
use l7_rules::route::Comparison;
use parking_lot::{Mutex, MutexGuard};
use proxy_core::explain::{ENDPOINT_SAMPLES, are_replicas, other_cluster, summarize};
use spiffe::SpiffeId;

use crate::destination::Destination;
use crate::endpoints::{PickedEndpoint, ResolvedEndpoint, UpstreamTransport};
use crate::failure::Failure;
use crate::local::LocalInfo;
use crate::policy::verdict_cause;

/// How often routing is repeated to find a rule's backends and faults. One with 0.25 % of the traffic is missed once in 30,000 times.
const ROUTE_SAMPLES: u64 = 4096;

/// One run of a call.
pub(crate) struct Simulation {
    /// Fixes the random choices of routing.
    pub seed: u64,
    pub payload: Payload,
    trace: Mutex<Trace>,
}

#[derive(Default)]
pub(crate) struct Trace {
    /// What holds for all endpoints.
    pub decision: Decision,
    /// For each workload that load balancing picks from.
    pub endpoints: Vec<Result<Call, Failure>>,
    /// The routes that could apply.
    pub routes: Vec<Comparison>,
    /// A seed for each other result of routing.
    pub other_seeds: Vec<u64>,
}

impl Simulation {
    pub(crate) fn new(seed: u64, payload: Payload) -> Self {
        Self {
            seed,
            payload,
            trace: Mutex::default(),
        }
    }

    pub(crate) fn trace(&self) -> MutexGuard<'_, Trace> {
        self.trace.lock()
    }

    pub(crate) fn note(&self, note: impl ToString) {
        self.trace().decision.notes.push(note.to_string());
    }

    /// Records a step that could refuse the call.
    pub(crate) fn skip(&self, step: impl ToString) {
        self.trace().decision.unchecked.push(step.to_string());
    }

    #[cold]
    pub(crate) fn compare_policies<'p>(
        &self,
        policies: impl Iterator<Item = &'p rbac::Policy> + Clone,
        access: &rbac::AccessContext<'_>,
    ) {
        let decision = &mut self.trace().decision;
        // A denial replaces it.
        decision.cause = verdict_cause(&rbac::decide(policies.clone(), access).verdict);
        decision.add_rules(rbac::explain(policies.clone(), access));
        if let Some(rule) = rbac::rule_on_address(policies, access, ASSUMED_ADDRESS) {
            decision.depends_on_address(rule);
        }
    }

    #[cold]
    pub(crate) fn compare_address(&self, policies: &Policies, address: Option<IpAddr>) {
        if address == Some(ASSUMED_ADDRESS)
            && let Some(name) = policies.with_addresses()
        {
            self.trace()
                .decision
                .depends_on_address(format_args!("GatewayPolicy {name}"));
        }
    }

    /// In the first run, finds the seeds for the others.
    pub(crate) fn sample_routes<T: PartialEq>(&self, route: impl Fn(u64) -> T) {
        if self.seed != 0 {
            return;
        }
        let mut results = vec![route(0)];
        for seed in 1..ROUTE_SAMPLES {
            let result = route(seed);
            if !results.contains(&result) {
                results.push(result);
                self.trace().other_seeds.push(seed);
            }
        }
    }

    /// Records the backend, and returns one pod of each workload that `pick` chooses from.
    pub(crate) fn sample_endpoints(
        &self,
        to: &Destination,
        pick: impl Fn() -> Result<PickedEndpoint, Failure>,
    ) -> Result<Vec<PickedEndpoint>, Failure> {
        let decision = &mut self.trace().decision;
        decision.destination = to
            .service()
            .map(|service| format!("{}:{}", service.key(), to.port_number()));
        decision.subset = to.policy().subset_name().map(ToString::to_string);

        let mut all: Vec<PickedEndpoint> = Vec::new();
        for _ in 0..ENDPOINT_SAMPLES {
            let picked = pick()?;
            // The first by UID, so that an explanation is repeatable.
            match all.iter_mut().find(|known| {
                known.port == picked.port && are_replicas(&known.workload, &picked.workload)
            }) {
                Some(known) if picked.workload.uid < known.workload.uid => *known = picked,
                Some(_) => {}
                None => all.push(picked),
            }
        }
        all.sort_by(|a, b| a.workload.uid.cmp(&b.workload.uid));
        Ok(all)
    }
}

/// The call that an endpoint would get.
pub(crate) fn call_to(
    local: &LocalInfo,
    endpoint: &ResolvedEndpoint,
    mut payload: Payload,
) -> Call {
    let ResolvedEndpoint {
        workload, address, ..
    } = endpoint;
    let plain = Hop {
        transport: Transport::Plain,
        to: HopTarget::Endpoint,
        server: Some(summarize(workload)),
        address: address.to_string(),
        ..Hop::default()
    };
    let tunnel = |to, authority: String, expected: &[SpiffeId]| Hop {
        transport: Transport::Hbone,
        client_identity: Some(local.identity.to_string()),
        to,
        authority: Some(authority),
        expected: expected.iter().map(ToString::to_string).collect(),
        cipher: Some(identity::tls::describe_preferred()),
        ..plain.clone()
    };

    let mut claims = TunnelClaims::default();
    let hop = match &endpoint.transport {
        UpstreamTransport::Plain if endpoint.tls.is_some() => Hop {
            transport: Transport::Tls,
            ..plain
        },
        UpstreamTransport::Plain => plain,
        UpstreamTransport::Linkerd(_) => Hop {
            transport: Transport::Linkerd,
            ..tunnel(
                HopTarget::Endpoint,
                address.to_string(),
                std::slice::from_ref(&workload.identity),
            )
        },
        UpstreamTransport::Tunnel {
            expected,
            caller,
            caller_address,
            enforced,
            checks,
        } => {
            claims.checks = checks.as_ref().map(|checks| checks.encode().into());
            claims.caller_address = *caller_address;
            claims.enforced_rules = enforced.map(|digest| digest.0);
            Hop {
                address: SocketAddr::new(address.ip(), PORT).to_string(),
                on_behalf_of: caller.as_ref().map(ToString::to_string),
                ..tunnel(HopTarget::Endpoint, address.to_string(), expected)
            }
        }
        UpstreamTransport::Waypoint(waypoint) => tunnel(
            HopTarget::Waypoint,
            waypoint.authority().to_string(),
            &waypoint.expected,
        ),
        UpstreamTransport::Gateway(gateway) => {
            claims.endpoint = gateway.request.endpoint.as_deref().map(str::to_owned);
            claims.passed = gateway.request.source.map(|source| match source {
                RequestSource::Waypoint => Passed::Waypoint,
                RequestSource::IngressGateway => Passed::IngressGateway,
            });
            claims.checks = gateway.checks.as_ref().map(|checks| checks.encode().into());
            Hop {
                server: None,
                on_behalf_of: gateway.caller.as_ref().map(ToString::to_string),
                ..tunnel(
                    HopTarget::Gateway,
                    format!("{}:{}", gateway.host, gateway.port),
                    &gateway.expected,
                )
            }
        }
    };

    if endpoint.tls.is_some() {
        payload.protocol = Some(Protocol::Https);
    }
    Call {
        hop,
        source_ip: Some(local.address),
        cluster: other_cluster(workload, &local.cluster_id),
        is_captured: false,
        originates_tls: endpoint.tls.is_some(),
        claims,
        payload,
    }
}
