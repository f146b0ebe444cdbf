// SPDX-License-Identifier: Apache-2.0
//! Finds and queries the proxies of one cluster.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use admin_api::cause::Code;
use admin_api::explain::{Call, Decision, Protocol, Report};
use admin_api::ztunnel::{Explanation, WorkloadSummary};
use kinds::Service;
use model::wellknown::EAST_WEST_CLASS;
use serde_json::json;

use super::Options;
use crate::client::admin::{AdminRequest, Error};
use crate::client::kubectl::name;
use crate::client::port::Port;
use crate::client::proxies::{Discovery, ISTIO_GATEWAY, Proxies, Proxy, ProxyKind};
use crate::client::ztunnels::{ADMIN_PORT, GATEWAY_NAME};
use crate::kubernetes::Gateway;

const EXPLAIN: &str = "/debug/explain";

pub(super) struct Site<'p> {
    pub(super) proxies: &'p Proxies,
    pub(super) found: Discovery,
    /// Whether kubectl may be used for a waypoint.
    has_cluster: bool,
}

/// A connection that a client opens.
#[derive(Clone, Copy)]
pub(super) struct Dial<'d> {
    pub(super) source: &'d str,
    pub(super) host: &'d str,
    pub(super) port: Option<u16>,
    pub(super) protocol: Option<Protocol>,
}

impl<'p> Site<'p> {
    pub(super) fn new(proxies: &'p Proxies, namespace: Option<&str>) -> Result<Self, Error> {
        Ok(Self {
            proxies,
            found: proxies.discover(namespace)?,
            has_cluster: proxies.uses_cluster(),
        })
    }

    /// Adds the proxies that the options name.
    pub(super) fn local(proxies: &'p Proxies, options: &Options) -> Result<Self, Error> {
        let mut site = Self::new(proxies, options.namespace.as_deref())?;
        for given in options.addresses.waypoint.iter().chain(&options.gateway) {
            if given.contains(':') {
                site.found
                    .proxies
                    .insert(0, Arc::new(Proxy::gateway_at(given)?));
            } else if proxies.uses_cluster() && site.found.errors.is_empty() {
                crate::commands::proxy_name::select(
                    &site.found.proxies,
                    Some(given),
                    options.namespace.as_deref(),
                )?;
            } else {
                site.has_cluster = true;
            }
        }
        Ok(site)
    }

    fn of_kind(&self, kind: ProxyKind) -> impl Iterator<Item = &Arc<Proxy>> + Clone {
        self.found
            .proxies
            .iter()
            .filter(move |proxy| proxy.kind == kind)
    }

    fn no_ztunnel(&self) -> Error {
        self.found
            .errors
            .first()
            .map_or(Error::new("ztunnel", "none was found"), |error| {
                Error::new(&error.target, &error.cause)
            })
    }

    /// Prefers the response of the ztunnel on the client's node, which the first response names.
    pub(super) fn depart(&self, dial: Dial<'_>) -> Result<Explanation, Error> {
        let port = dial.port.map(|port| ("port", port.to_string()));
        let protocol = (dial.protocol == Some(Protocol::Udp)).then_some(("protocol", "udp"));
        let mut query = form_urlencoded::Serializer::new(String::new());
        let query = query
            .extend_pairs([("source", dial.source), ("destination", dial.host)])
            .extend_pairs(port)
            .extend_pairs(protocol)
            .finish();

        let mut best: Option<Result<Explanation, Error>> = None;
        for ztunnel in self.of_kind(ProxyKind::Ztunnel) {
            let client = best.iter().flatten().next().map(|best| &best.source);
            if client.is_some_and(|client| {
                client.local || !ztunnel.node.is_empty() && ztunnel.node != client.node
            }) {
                continue;
            }
            let response = ztunnel
                .admin()
                .json::<Explanation>(AdminRequest::Get(&format!("{EXPLAIN}?{query}")));
            // An unknown name is more useful than a ztunnel that does not respond.
            if best.is_none()
                || response.is_ok()
                || client.is_none() && response.as_ref().is_err_and(Error::is_unknown_route)
            {
                best = Some(response);
            }
        }

        let mut explanation = best.unwrap_or_else(|| Err(self.no_ztunnel()))?;
        let mut departure = explanation.departure.take().unwrap_or_default();
        let client = &explanation.source;
        if !client.local && self.needs_own_ztunnel(client) {
            for decision in &mut departure.decisions {
                decision.unchecked.push(format!(
                    "the ztunnel on {} is not running or does not respond",
                    client.node
                ));
            }
        }
        Ok(Explanation {
            departure: Some(departure),
            ..explanation
        })
    }

    /// Any ztunnel knows a pod's policies, but only its own one shows that the pod is served.
    fn needs_own_ztunnel(&self, pod: &WorkloadSummary) -> bool {
        pod.in_mesh
            && !pod.node.is_empty()
            && self.proxies.uses_cluster()
            && self.proxies.ztunnels.node.is_none()
    }

    pub(super) fn at_pod(&self, call: &Call) -> Result<Report, Error> {
        let server = call.hop.server.clone().unwrap_or_default();
        let ztunnels = self.of_kind(ProxyKind::Ztunnel);
        // Any ztunnel that was given by address may be the pod's own.
        let mut asked = Vec::from_iter(
            ztunnels
                .clone()
                .filter(|ztunnel| ztunnel.node.is_empty() || ztunnel.node == server.node),
        );
        if asked.is_empty() && self.needs_own_ztunnel(&server) && self.found.errors.is_empty() {
            return Ok(single(Decision::refusing(
                Code::NotServed,
                format_args!("no ztunnel runs on {}", server.node),
            )));
        } else if asked.is_empty() {
            asked.extend(ztunnels.take(1));
        }

        let rank = |report: &Result<Report, Error>| {
            let decision = report.iter().flat_map(|report| &report.decisions).next();
            (
                decision.is_none(),
                decision.map(|decision| (decision.allowed, decision.unchecked.len())),
            )
        };
        let report = asked
            .iter()
            .map(|ztunnel| ask(ztunnel.admin(), call))
            .min_by_key(rank);
        report.unwrap_or_else(|| Err(self.no_ztunnel()))
    }

    /// Calls `query` with the admin port of a waypoint's or gateway's pod.
    pub(super) fn with_admin_of(
        &self,
        pod: &str,
        query: impl FnOnce(&Port) -> Result<Report, Error>,
    ) -> Result<Report, Error> {
        if let Some(proxy) = self.proxy_in(pod) {
            return query(proxy.admin());
        }
        match pod
            .split_once('/')
            .filter(|(namespace, pod)| self.has_cluster && name(namespace).and(name(pod)).is_ok())
        {
            Some((namespace, pod)) => query(&Port::of_pod(
                &self.proxies.ztunnels.cluster,
                namespace,
                pod,
                ADMIN_PORT,
            )),
            None => Err(Error::new(pod, "give its admin address with --waypoint")),
        }
    }

    /// A proxy that was given by address stands for all pods of its workload.
    fn proxy_in(&self, pod: &str) -> Option<&Arc<Proxy>> {
        self.found.proxies.iter().find(|proxy| {
            let (namespace, workload) = &proxy.workload;
            proxy.name() == pod
                || proxy.namespace.is_empty()
                    && format!("{pod}-").starts_with(&format!("{namespace}/{workload}-"))
        })
    }

    pub(super) fn is_ingress_gateway(&self, pod: &WorkloadSummary) -> bool {
        match self.proxy_in(&pod.workload) {
            Some(proxy) => proxy.kind == ProxyKind::Gateway,
            // The discovery misses a gateway with unusual labels, or in a namespace that the user may not list.
            None => !pod.in_mesh && self.proxies.ztunnels.is_ingress_gateway(&pod.workload),
        }
    }

    /// One pod of each.
    pub(super) fn ingress_gateways(&self) -> Vec<Arc<Proxy>> {
        let by_name = BTreeMap::from_iter(
            self.of_kind(ProxyKind::Gateway)
                .map(|proxy| (proxy.gateway_name(), Arc::clone(proxy))),
        );
        by_name.into_values().collect()
    }

    /// The gateway behind a load balancer's or an external address.
    pub(super) fn ingress_gateway_at(&self, address: IpAddr) -> Result<Option<Arc<Proxy>>, Error> {
        for gateway in self
            .ingress_gateways()
            .into_iter()
            .filter(|gateway| !gateway.namespace.is_empty())
        {
            let exposes_it = |service: Service| {
                let spec = service.spec.unwrap_or_default();
                let selector = spec.selector.unwrap_or_default();
                let balancer = service
                    .status
                    .and_then(|status| status.load_balancer?.ingress);
                let mut addresses = balancer
                    .into_iter()
                    .flatten()
                    .filter_map(|entry| entry.ip)
                    .chain(spec.external_ips.into_iter().flatten());
                [GATEWAY_NAME, ISTIO_GATEWAY]
                    .iter()
                    .any(|label| selector.get(*label) == Some(&gateway.gateway))
                    && addresses.any(|own| own.parse() == Ok(address))
            };
            let services = self.proxies.ztunnels.cluster.items(&format!(
                "/api/v1/namespaces/{}/services",
                gateway.namespace
            ))?;
            if services.into_iter().any(exposes_it) {
                return Ok(Some(gateway));
            }
        }
        Ok(None)
    }

    pub(super) fn at_east_west_gateway(&self, call: &Call) -> Result<Report, Error> {
        let ztunnels = &self.proxies.ztunnels;
        let gateways: Vec<Gateway> = ztunnels
            .cluster
            .items("/apis/gateway.networking.k8s.io/v1/gateways")?;
        let dialled = call.address().map(|address| address.ip().to_string());
        let gateway = gateways
            .iter()
            .filter(|gateway| gateway.spec.gateway_class_name == EAST_WEST_CLASS);
        // A host name or NAT can hide which one has the address.
        let gateway = gateway.max_by_key(|gateway| {
            gateway
                .status
                .addresses
                .iter()
                .any(|address| Some(&address.value) == dialled.as_ref())
        });
        let missing = || Error::new(&call.hop.address, "the cluster has no east-west gateway");

        let responses = ztunnels.query_waypoint(
            &gateway.ok_or_else(missing)?.metadata.full_name(),
            AdminRequest::Post(EXPLAIN, &json!(call).to_string()),
        )?;
        responses
            .into_iter()
            .map(|response| response.result)
            .reduce(Result::or)
            .ok_or_else(missing)?
    }
}

pub(super) fn ask(admin: &Port, call: &Call) -> Result<Report, Error> {
    admin.json(AdminRequest::Post(EXPLAIN, &json!(call).to_string()))
}

pub(super) fn single(decision: Decision) -> Report {
    Report {
        decisions: vec![decision],
        ..Report::default()
    }
}
