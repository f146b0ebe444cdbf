// SPDX-License-Identifier: Apache-2.0
//! Passes a call from each proxy to the next, along every backend and workload that a proxy may pick.

use std::net::SocketAddr;

use admin_api::cause::Code;
use admin_api::explain::{Call, Decision, Payload, Protocol, Report};
use admin_api::ztunnel::{Hop, HopTarget, Transport, WorkloadSummary};

use super::path::{Path, Step, mark_retried};
use super::site::{Dial, Site, ask, single};
use super::{Options, exposed};
use crate::client::admin::Error;
use crate::client::proxies::{Proxies, Proxy};
use crate::client::ztunnels::Ztunnels;

/// Also ends a loop of routes.
const MAX_HOPS: usize = 64;

pub(super) struct Walk<'w> {
    options: &'w Options,
    hops: usize,
}

impl<'w> Walk<'w> {
    pub(super) fn new(options: &'w Options) -> Self {
        Self { options, hops: 0 }
    }

    /// A ztunnel does not know what its client sends.
    pub(super) fn depart(
        &mut self,
        site: &Site<'_>,
        mut departure: Report,
        payload: &Payload,
    ) -> Vec<Path> {
        for call in departure
            .decisions
            .iter_mut()
            .flat_map(|decision| &mut decision.next)
        {
            call.payload = payload.clone();
        }
        self.follow(site, None, Ok(departure))
    }

    /// The paths that start with a proxy's report on `call`. There is at least one.
    pub(super) fn follow(
        &mut self,
        site: &Site<'_>,
        call: Option<&Call>,
        report: Result<Report, Error>,
    ) -> Vec<Path> {
        let report = match (report, call.and_then(|call| call.cluster.as_ref())) {
            (Err(error), _) => single(Decision::unknown(error)),
            (Ok(report), _) if report.decisions.is_empty() => {
                single(Decision::unknown("the proxy has reported no decision"))
            }
            (Ok(report), Some(cluster))
                if !report.cluster.is_empty() && report.cluster != *cluster =>
            {
                single(Decision::unknown(format_args!(
                    "the context for cluster {cluster} is that of cluster {}",
                    report.cluster
                )))
            }
            (Ok(report), _) => report,
        };

        let mut paths = Vec::new();
        for mut decision in report.decisions {
            if let Some(call) = call {
                describe_request(call, &mut decision);
            }
            let tails = match decision.next.take().filter(|_| decision.allowed) {
                Some(next) => self.send(site, *next),
                None => vec![Path::default()],
            };
            let step = Step {
                hop: call.map(|call| call.hop.clone()),
                source_ip: call.and_then(|call| call.source_ip),
                cluster: call.and_then(|call| call.cluster.clone()),
                decision,
                last_failure: report.last_failure.clone(),
                last_failure_cause: report.last_failure_cause.clone(),
            };
            paths.extend(tails.into_iter().map(|tail| tail.after(step.clone())));
        }
        mark_retried(&mut paths);
        paths
    }

    fn send(&mut self, site: &Site<'_>, call: Call) -> Vec<Path> {
        self.hops += 1;
        if self.hops > MAX_HOPS {
            return self.follow(
                site,
                Some(&call),
                Err(Error::new(
                    "the rest",
                    format_args!("the paths have more than {MAX_HOPS} hops, or a loop"),
                )),
            );
        }
        if call.is_captured
            && let Some((source, to)) = call.source_ip.zip(call.address())
        {
            let dial = Dial {
                source: &source.to_string(),
                host: &to.ip().to_string(),
                port: Some(to.port()),
                protocol: call.payload.protocol,
            };
            return self.redial(site, dial, &call);
        }
        let Some(cluster) = &call.cluster else {
            return self.arrive(site, call);
        };

        let proxies = self.proxies_of(cluster, &site.proxies.ztunnels);
        match Site::new(&proxies, None) {
            Ok(remote) => self.arrive(&remote, call),
            Err(error) => {
                let target =
                    format!("cluster {cluster}, which needs --remote-context {cluster}=CONTEXT");
                self.follow(
                    site,
                    Some(&call),
                    Err(Error::new(
                        target,
                        error.cause.lines().last().unwrap_or_default(),
                    )),
                )
            }
        }
    }

    /// The paths of a call that goes on as another connection.
    fn redial(&mut self, site: &Site<'_>, dial: Dial<'_>, call: &Call) -> Vec<Path> {
        match site.depart(dial) {
            Ok(explanation) => self.depart(
                site,
                explanation.departure.unwrap_or_default(),
                &call.payload,
            ),
            Err(error) => self.follow(site, Some(call), Err(error)),
        }
    }

    /// An address outside the mesh may lead back into it: to an ingress gateway, or in plaintext to a pod.
    fn arrive_outside(&mut self, site: &Site<'_>, call: Call) -> Vec<Path> {
        let mut decision = Decision::from(call.hop.verdict.clone());
        let Some(address) = call.address().filter(|_| decision.allowed) else {
            return self.follow(site, Some(&call), Ok(single(decision)));
        };
        match site.ingress_gateway_at(address.ip()) {
            Ok(None) => {}
            Ok(Some(gateway)) => {
                let call = to_listener(&gateway, address.port(), call);
                return self.follow(site, Some(&call), ask(gateway.admin(), &call));
            }
            Err(error) => return self.follow(site, Some(&call), Err(error)),
        }
        let Some(exposed) = exposed::find(site.proxies, address, call.payload.protocol) else {
            return self.follow(site, Some(&call), Ok(single(decision)));
        };

        let dial = Dial {
            source: &format!("outside/{}", call.client().ip()),
            host: &exposed.host,
            port: Some(exposed.port),
            protocol: call.payload.protocol,
        };
        let tails = self.redial(site, dial, &call);
        decision.reason = format!(
            "it is {}, which forwards the connection without a tunnel",
            exposed.by
        );
        let step = Step {
            hop: Some(call.hop),
            decision,
            ..Step::default()
        };
        tails
            .into_iter()
            .map(|tail| tail.after(step.clone()))
            .collect()
    }

    /// A context that is given without a cluster's name is tried for any.
    fn proxies_of(&self, cluster: &str, local: &Ztunnels) -> Proxies {
        let mut given = self.options.remote_context.iter();
        let named = given
            .clone()
            .find_map(|entry| entry.strip_prefix(cluster)?.strip_prefix('='));
        let context = named
            .or(given.find(|entry| !entry.contains('=')).map(String::as_str))
            .unwrap_or(cluster);
        Ztunnels::of_cluster(
            local.cluster.other(None, Some(context)),
            local.system_namespace.clone(),
            None,
        )
        .into()
    }

    fn arrive(&mut self, site: &Site<'_>, mut call: Call) -> Vec<Path> {
        let pod = call.hop.server.clone().unwrap_or_default();
        let report = match &call.hop.to {
            // ztunnel looks the name up when it connects, and the address may be in the mesh.
            HopTarget::Endpoint | HopTarget::Outside if call.address().is_none() => {
                Ok(single(Decision::unknown(format_args!(
                    "the DNS lookup for the ServiceEntry's endpoint {}, and where it leads: explain a call to its address",
                    call.hop.address
                ))))
            }
            HopTarget::Endpoint => at_endpoint(site, &pod, &mut call),
            HopTarget::Outside => return self.arrive_outside(site, call),
            HopTarget::Gateway => site.at_east_west_gateway(&call),
            HopTarget::Waypoint | HopTarget::Ingress => {
                site.with_admin_of(&pod.workload, |admin| ask(admin, &call))
            }
            HopTarget::Other(kind) => Err(Error::new(
                kind,
                "this version of ambient does not know such a hop",
            )),
        };
        self.follow(site, Some(&call), report)
    }
}

/// Shows the request as it arrives, and how it is changed. A redirect to the same URL never ends.
fn describe_request(Call { payload, .. }: &Call, decision: &mut Decision) {
    if decision.request.is_some() || payload.protocol == Some(Protocol::Http) {
        decision.request = Some(format!(
            "{} {} for {}",
            payload.method,
            payload.path,
            payload.authority()
        ));
    }

    let scheme = if payload.protocol == Some(Protocol::Https) {
        "https"
    } else {
        "http"
    };
    if decision.location
        == Some(format!(
            "{scheme}://{}{}",
            payload.authority(),
            payload.path
        ))
    {
        decision.cause = Code::LocalReply.into();
        decision.allowed = false;
        decision.reason = "redirect loop: the rule matches its own target; narrow its match, or attach it only to the HTTP listener with sectionName".to_owned();
    }

    let Some(next) = &decision.next else { return };
    for (part, before, after) in [
        ("host", payload.authority(), next.payload.authority()),
        ("path", &*payload.path, &*next.payload.path),
    ] {
        if before != after {
            let remark = if after.contains("//") && !before.contains("//") {
                ", with a double slash: match the prefix with its trailing slash"
            } else {
                ""
            };
            decision
                .notes
                .push(format!("rewrites the {part} {before} to {after}{remark}"));
        }
    }
    let values = |payload: &Payload, name: &str| {
        Vec::from_iter(
            payload
                .headers
                .iter()
                .filter(|(given, _)| given == name)
                .map(|(_, value)| value.clone()),
        )
    };
    for (name, _) in payload
        .headers
        .iter()
        .filter(|(name, _)| !["host", "x-forwarded-for"].contains(&name.as_str()))
    {
        let (before, after) = (values(payload, name), values(&next.payload, name));
        if after != before && !after.is_empty() {
            let change = if after.join(",").starts_with(&(before.join(",") + ",")) {
                "keeps the client's value and adds one, as `add` does and `set` does not"
            } else {
                "replaces the client's value"
            };
            decision
                .notes
                .push(format!("for the header {name}, it {change}"));
        }
    }
    for (name, value) in payload
        .headers
        .iter()
        .filter(|(name, _)| next.payload.headers.iter().all(|(kept, _)| kept != name))
    {
        let cause = if value.contains("eyJ") {
            ", as a RequestAuthentication does without forwardOriginalToken"
        } else {
            ""
        };
        decision
            .notes
            .push(format!("removes the header {name}{cause}"));
    }
}

/// If the pod is an ingress gateway, the call goes on to its listener.
fn at_endpoint(site: &Site<'_>, pod: &WorkloadSummary, call: &mut Call) -> Result<Report, Error> {
    let report = site.at_pod(call)?;
    let is_admitted = report
        .decisions
        .iter()
        .all(|decision| decision.allowed && decision.unchecked.is_empty());
    if !is_admitted || !site.is_ingress_gateway(pod) {
        return Ok(report);
    }

    call.hop.to = HopTarget::Ingress;
    let hop = Hop {
        address: call.authority().to_owned(),
        ..Hop::default()
    };
    site.with_admin_of(&pod.workload, |admin| {
        ask(
            admin,
            &Call {
                hop,
                ..call.clone()
            },
        )
    })
}

/// The call at the port that a gateway's Service exposes.
pub(super) fn to_listener(gateway: &Proxy, port: u16, call: Call) -> Call {
    let hop = Hop {
        transport: if call.payload.protocol == Some(Protocol::Https) {
            Transport::Tls
        } else {
            Transport::Plain
        },
        to: HopTarget::Ingress,
        server: Some(WorkloadSummary {
            workload: gateway.name(),
            node: gateway.node.clone(),
            ..WorkloadSummary::default()
        }),
        address: SocketAddr::from(([0; 4], port)).to_string(),
        ..Hop::default()
    };
    Call { hop, ..call }
}
