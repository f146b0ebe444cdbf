// SPDX-License-Identifier: Apache-2.0
//! `/debug/explain`: what this proxy would do with a hypothetical call. A POST takes any call and has every decision. A GET takes a
//! request to a waypoint's service, and has one.

use std::net::SocketAddr;
use std::sync::Arc;

use admin_api::cause::Code;
use admin_api::explain::{Call, Decision, Payload, Protocol, Report};
use hbone::wire::ConnectRequest;
use http::{HeaderName, HeaderValue, Method, StatusCode};
use l7_proxy::downstream::Downstream;
use l7_proxy::failure::{Failure, Flag};
use l7_proxy::proxy::Proxy;
use l7_proxy::telemetry::BackendFailure;
use ops::admin::{AdminRequest, AdminResponse, json, text};
use ops::workers::WorkerId;
use proxy_core::explain::{InvalidCall, LastFailure, ParsedCall, field, with_last_failure};
use spiffe::SpiffeId;

use crate::east_west::EastWestGateway;
use crate::gateway::{self, Gateway};
use crate::listener::hbone::{Clients, TunnelClient, admit};

const USAGE: &str = "usage: GET /debug/explain?service=<namespace>/<host>&port=<port>&source=<SPIFFE id>\n\
    optional: ip=<client IP> method=<GET> path=</> header=<name: value>, repeatable\n";

pub(super) struct Explainer {
    pub proxy: Arc<Proxy>,
    pub gateway: Option<Arc<Gateway>>,
    pub east_west: Option<Arc<EastWestGateway>>,
}

impl Explainer {
    pub(super) async fn respond(self: Arc<Self>, request: AdminRequest) -> AdminResponse {
        if request.method == Method::POST {
            return match ParsedCall::from_body(&request.body) {
                Ok(parsed) => json(&self.report(&parsed).await),
                Err(error) => error.response(),
            };
        }

        let vip = |namespace: &str, host: &str| {
            Some(
                self.proxy
                    .state
                    .read()
                    .mesh
                    .service(namespace, host)?
                    .vips
                    .first()?
                    .address,
            )
        };
        let parsed = match parse_query(&request.query, vip) {
            Ok(parsed) => parsed,
            Err(error) => return text(StatusCode::BAD_REQUEST, format!("{error}\n{USAGE}")),
        };
        let decisions = self.report(&parsed).await.decisions;
        let mut decision = decisions
            .into_iter()
            .min_by_key(|decision| decision.allowed)
            .unwrap_or_default();
        decision.next = None;
        decision.notes.extend(
            decision
                .unchecked
                .iter()
                .map(|step| format!("{step} is not evaluated here")),
        );
        if parsed.call.source_ip.is_none() {
            decision
                .notes
                .push("no ip was given: IP rules are evaluated against 0.0.0.0".to_owned());
        }
        json(&decision)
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
        let peer = client.identify(proxy, &ConnectRequest::new(parsed.authority.clone()));
        if let Some(east_west) = &self.east_west {
            return east_west.explain(&peer, &parsed.call);
        }

        let destination = admit(proxy, &peer).await?;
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

/// `vip` finds the address of a namespace's host.
fn parse_query(
    query: &[(String, String)],
    vip: impl Fn(&str, &str) -> Option<std::net::IpAddr>,
) -> Result<ParsedCall, InvalidCall> {
    let mut service = None;
    let mut port = None;
    let mut call = Call::default();
    let mut payload = Payload {
        protocol: Some(Protocol::Http),
        method: "GET".to_owned(),
        path: "/".to_owned(),
        headers: Vec::new(),
    };
    for (key, value) in query {
        let invalid = |field| InvalidCall::Field {
            field,
            value: value.clone(),
        };
        match key.as_str() {
            "service" => service = Some(value.split_once('/').ok_or_else(|| invalid("service"))?),
            "port" => port = Some(field("port", value)?),
            "source" => {
                call.hop.client_identity = Some(field::<SpiffeId>("source", value)?.to_string())
            }
            "ip" => call.source_ip = Some(field("ip", value)?),
            "method" => payload.method = field::<Method>("method", value)?.to_string(),
            "path" => payload.path = field::<http::Uri>("path", value)?.to_string(),
            "header" => {
                let (name, value) = value.split_once(':').ok_or_else(|| invalid("header"))?;
                field::<HeaderValue>("header", value.trim())?;
                payload.headers.push((
                    field::<HeaderName>("header", name.trim())?.to_string(),
                    value.trim().to_owned(),
                ));
            }
            _ => {
                return Err(InvalidCall::Field {
                    field: "parameter",
                    value: key.clone(),
                });
            }
        }
    }

    let (namespace, host) = service.ok_or(InvalidCall::Missing("service"))?;
    let port = port.ok_or(InvalidCall::Missing("port"))?;
    call.hop
        .client_identity
        .as_ref()
        .ok_or(InvalidCall::Missing("source"))?;
    if payload.authority().is_empty() {
        payload.headers.push(("host".to_owned(), host.to_owned()));
    }
    call.hop.address = vip(namespace, host).map_or_else(
        || format!("{host}:{port}"),
        |ip| SocketAddr::new(ip, port).to_string(),
    );
    ParsedCall::new(Call { payload, ..call })
}

#[cfg(test)]
mod tests {
    use super::*;

    const VALID: &str = "service=shop/web.shop&port=80&source=spiffe://cluster.local/ns/shop/sa/a";

    fn parse(query: &str) -> Result<ParsedCall, InvalidCall> {
        let pairs = query.split('&').filter_map(|pair| pair.split_once('='));
        parse_query(
            &Vec::from_iter(pairs.map(|(key, value)| (key.to_owned(), value.to_owned()))),
            |_, _| None,
        )
    }

    #[test]
    fn the_host_defaults_to_that_of_the_service() {
        assert_eq!(parse(VALID).unwrap().call.payload.authority(), "web.shop");
        assert_eq!(
            parse(&format!("{VALID}&header=Host: a"))
                .unwrap()
                .call
                .payload
                .authority(),
            "a"
        );
    }

    #[test]
    fn an_error_names_its_parameter() {
        for invalid in [
            "service=web",
            "port=x",
            "source=a",
            "ip=1",
            "method=G T",
            "path=/a b",
            "header=a",
            "colour=red",
        ] {
            let error = parse(&format!("{VALID}&{invalid}"))
                .err()
                .unwrap()
                .to_string();
            assert!(
                error.contains(invalid.split('=').next().unwrap()),
                "{error}"
            );
        }
        assert_eq!(
            parse("port=80").err().unwrap().to_string(),
            "service is missing"
        );
    }
}
