// SPDX-License-Identifier: Apache-2.0
//! `POST /debug/explain`: what this proxy would do with a hypothetical call.

use std::sync::Arc;

use admin_api::cause::Code;
use admin_api::explain::{Call, Decision, Report};
use hbone::wire::ConnectRequest;
use l7_proxy::downstream::Downstream;
use l7_proxy::failure::{Failure, Flag};
use l7_proxy::proxy::Proxy;
use l7_proxy::telemetry::BackendFailure;
use ops::admin::{AdminRequest, AdminResponse, json};
use ops::workers::WorkerId;
use proxy_core::explain::{LastFailure, ParsedCall, with_last_failure};
use spiffe::SpiffeId;

use crate::east_west::EastWestGateway;
use crate::gateway::{self, Gateway};
use crate::listener::hbone::{Clients, DetourRequest, TunnelClient, admit_stream};

pub(super) struct Explainer {
    pub proxy: Arc<Proxy>,
    pub gateway: Option<Arc<Gateway>>,
    pub east_west: Option<Arc<EastWestGateway>>,
}

impl Explainer {
    pub(super) async fn respond(self: Arc<Self>, request: AdminRequest) -> AdminResponse {
        match ParsedCall::from_body(&request.body) {
            Ok(parsed) => json(&self.report(&parsed).await),
            Err(error) => error.response(),
        }
    }

    async fn report(&self, parsed: &ParsedCall) -> Report {
        let proxy = &self.proxy;
        let worker = proxy
            .workers
            .all()
            .next()
            .expect("broken invariant: a proxy has a worker");
        let of_decisions = |decisions| Report {
            decisions,
            ..Report::default()
        };
        let report =
            match (&parsed.identity, &self.gateway) {
                (Some(identity), _) => {
                    let decisions = self.of_tunnel(worker, identity, parsed).await;
                    of_decisions(decisions.unwrap_or_else(|failure| {
                        vec![Decision::refusing(failure.cause(), failure)]
                    }))
                }
                (None, Some(gateway)) => {
                    gateway::explain::explain(gateway, worker, parsed.address, &parsed.call).await
                }
                (None, None) => of_decisions(vec![Decision::refusing(
                    Code::NotServed,
                    "this proxy accepts only tunnels",
                )]),
            };
        let mut report = with_last_failure(
            Report {
                cluster: proxy.local.cluster_id.to_string(),
                ..report
            },
            self.last_failure(&parsed.call),
        );

        let payload = &parsed.call.payload;
        let failure = proxy
            .recorder
            .failing_calls
            .get(payload.authority(), &payload.path);
        for decision in report
            .decisions
            .iter_mut()
            .filter(|decision| decision.next.is_some())
        {
            match failure {
                Some(BackendFailure::NoResponse) if decision.unchecked.is_empty() => {
                    decision.unchecked.push("the backend, at which the last such request failed: repeat it".to_owned());
                }
                Some(BackendFailure::Status(status)) => decision.notes.push(format!(
                    "the last real request of this kind got {status} from its backend: check that the route's backend, and any rewrite of the host or path, are what the application expects"
                )),
                _ => {}
            }
        }
        report
    }

    async fn of_tunnel(
        &self,
        worker: WorkerId,
        identity: &SpiffeId,
        parsed: &ParsedCall,
    ) -> Result<Vec<Decision>, Failure> {
        let proxy = &self.proxy;
        let clients = self
            .east_west
            .as_ref()
            .map_or(Clients::AnyNetwork, |_| Clients::OtherNetworks);
        let client = TunnelClient {
            clients,
            worker,
            addr: parsed.call.client(),
            identity,
        };
        let request = ConnectRequest {
            caller: parsed.caller.clone(),
            caller_address: parsed.call.claims.caller_address,
            checks: parsed.call.claims.checks.as_deref().map(Into::into),
            ..ConnectRequest::new(parsed.authority.clone())
        };
        let mut peer = client.identify(proxy, &request);
        if let Some(east_west) = &self.east_west {
            return east_west.explain(&peer, &parsed.call);
        }

        let destination = admit_stream(proxy, &mut peer, DetourRequest::of(&request)).await?;
        let downstream = Downstream {
            peer,
            server_name: None,
            destination,
        };
        Ok(l7_proxy::explain::explain(proxy, &downstream, &parsed.call.payload).await)
    }

    /// The address of an ingress gateway's client is rarely known, so any client of the host counts there.
    fn last_failure(&self, call: &Call) -> Option<LastFailure> {
        let path = call.payload.path.split('?').next();
        let failure = self
            .proxy
            .recorder
            .recent_failures()
            .latest()
            .into_iter()
            .rfind(|failure| {
                let details = &failure.details;
                let is_same_call = match call.hop.client_identity {
                    Some(_) => {
                        failure.identity == call.hop.client_identity
                            && failure.destination.as_deref() == Some(call.authority())
                    }
                    None => details.host.as_deref() == Some(call.payload.authority()),
                };
                // A client may end a healthy connection with a reset.
                let is_client_reset = details.path.is_none()
                    && failure.flag == Flag::DownstreamConnectionTermination.as_str();
                is_same_call
                    && !is_client_reset
                    && (details.path.is_none()
                        || details.path.as_deref() == path
                            && details.method.as_ref() == Some(&call.payload.method))
            })?;
        let predictable = [
            Flag::Denied,
            Flag::Identity,
            Flag::NoRoute,
            Flag::NoCluster,
            Flag::NoHealthyUpstream,
        ];
        Some(LastFailure {
            unix_milliseconds: failure.unix_milliseconds,
            is_predictable: predictable.iter().any(|flag| flag.as_str() == failure.flag),
            reason: failure.reason,
            cause: failure.details.cause,
        })
    }
}
