// SPDX-License-Identifier: Apache-2.0
//! Finds where a call enters the mesh: at its client's ztunnel, or at an ingress gateway.

use std::net::IpAddr;
use std::sync::Arc;

use admin_api::explain::{ASSUMED_ADDRESS, Call, Payload, Protocol};
use admin_api::mesh::Mesh;
use admin_api::ztunnel::{self, WorkloadSummary};
use http::StatusCode;

use super::ends::{self, Ends, Source};
use super::site::{Dial, Site, ask};
use super::walk::{Walk, to_listener};
use super::{Explanation, INPUT, Options};
use crate::client::admin::Error;
use crate::client::concurrently;
use crate::client::proxies::{Proxy, ProxyKind};
use crate::client::ztunnels::CONFIG_DUMP;

pub(super) fn explain(
    site: &Site<'_>,
    ends: &Ends,
    options: &Options,
) -> Result<Explanation, Error> {
    // ztunnel does not say which end it lacks. Any address is a valid destination, so a call to one shows that.
    let probe = |source: &str, host: &str| {
        site.depart(Dial {
            source,
            host,
            port: Some(1),
            protocol: None,
        })
    };
    let any_address = ASSUMED_ADDRESS.to_string();
    let is_not_found = |error: &Error| error.response(StatusCode::NOT_FOUND).is_some();

    // An outside client may also be the endpoint of a ServiceEntry. Then it is the gateway's host that ztunnel does not know.
    let is_outside = |error: &Error, source: &str| {
        is_not_found(error)
            && probe(source, &any_address).map_or_else(
                |error| is_not_found(&error),
                |summary| summary.source.node.is_empty(),
            )
    };
    let result = match &ends.source {
        Source::Outside(address) => from_outside(site, *address, ends, options),
        Source::Workload(source) => match (source.parse(), &options.gateway) {
            (Ok(address), Some(_)) => from_outside(site, address, ends, options),
            (Err(_), Some(_)) => Err(Error::new(
                INPUT,
                "with --gateway, the source must be `outside` or an address",
            )),
            (address, None) => {
                from_ztunnel(site, source, ends, options).or_else(|error| match address {
                    Ok(address) if is_outside(&error, source) => {
                        from_outside(site, address, ends, options)
                    }
                    _ => Err(error),
                })
            }
        },
    };
    result.map_err(|error| {
        let Some(message) = error.response(StatusCode::NOT_FOUND) else {
            return error;
        };
        let source = match &ends.source {
            Source::Workload(source) if source.parse::<IpAddr>().is_err() => source.clone(),
            Source::Workload(_) | Source::Outside(_) => format!("outside/{any_address}"),
        };
        if probe(&source, &any_address).is_err() {
            ends::unknown_source(&source, message, site.proxies)
        } else if probe(&source, &ends.host).is_err() {
            ends.unknown_destination(message, site.proxies)
        } else {
            Error::new(INPUT, message)
        }
    })
}

fn from_ztunnel(
    site: &Site<'_>,
    source: &str,
    ends: &Ends,
    options: &Options,
) -> Result<Explanation, Error> {
    let mut summary = site.depart(Dial {
        source,
        host: &ends.host,
        port: ends.port,
        protocol: ends.payload.protocol,
    })?;
    let client = &summary.source;
    let pod = &client.workload;
    if site.is_ingress_gateway(client) {
        return Err(Error::new(
            INPUT,
            format_args!(
                "{pod} is an ingress gateway; use the source `outside` with the URL that its clients call"
            ),
        ));
    }
    if !client.in_mesh
        && site
            .proxies
            .ztunnels
            .query_any(CONFIG_DUMP)
            .is_some_and(|mesh| has_sidecar(pod, &mesh))
    {
        return Err(Error::new(
            INPUT,
            format_args!(
                "{pod} has a Linkerd sidecar, whose connections cannot be explained; read the destination's access log"
            ),
        ));
    }

    let mut payload = ends.payload.clone();
    if payload.authority().is_empty() {
        payload
            .headers
            .push(("host".to_owned(), summary.destination.clone()));
    }
    let departure = summary.departure.take().unwrap_or_default();
    let paths = Walk::new(options).depart(site, departure, &payload);
    Ok(Explanation::new(summary, paths))
}

/// A ztunnel takes such a pod for a plaintext client.
fn has_sidecar(pod: &str, mesh: &Mesh) -> bool {
    let mut with_sidecar = mesh.workloads.iter().filter(|workload| {
        workload
            .linkerd
            .as_ref()
            .is_some_and(|linkerd| linkerd.sidecar)
    });
    with_sidecar.any(|workload| pod.split_once('/') == Some((&workload.namespace, &workload.name)))
}

fn from_outside(
    site: &Site<'_>,
    address: IpAddr,
    ends: &Ends,
    options: &Options,
) -> Result<Explanation, Error> {
    let mut explanation = match gateways_for(site, ends, options)? {
        Some(gateways) => at_gateways(site, &gateways, address, ends, options)?,
        None => from_ztunnel(site, &format!("outside/{address}"), ends, options)?,
    };
    explanation.summary.source = WorkloadSummary {
        workload: format!("outside host {address}"),
        ..WorkloadSummary::default()
    };
    Ok(explanation)
}

/// The gateways that the destination may lead to, or `None` if it is a pod or a Service.
fn gateways_for(
    site: &Site<'_>,
    ends: &Ends,
    options: &Options,
) -> Result<Option<Vec<Arc<Proxy>>>, Error> {
    Ok(match (&options.gateway, ends.host.parse()) {
        (Some(name), _) => {
            let pods = crate::commands::proxy_name::select(
                &site.found.proxies,
                Some(name),
                options.namespace.as_deref(),
            )?;
            Some(Vec::from_iter(
                pods.into_iter().find(|pod| pod.kind == ProxyKind::Gateway),
            ))
        }
        (None, _) if ends.is_object => None,
        // A Service's own name, as in a webhook's URL.
        (None, Err(_)) if ends.host.split('.').nth(2) == Some("svc") => None,
        (None, Ok(address)) => site
            .ingress_gateway_at(address)?
            .map(|gateway| vec![gateway]),
        (None, Err(_)) => Some(site.ingress_gateways()),
    })
}

fn at_gateways(
    site: &Site<'_>,
    gateways: &[Arc<Proxy>],
    address: IpAddr,
    ends: &Ends,
    options: &Options,
) -> Result<Explanation, Error> {
    if gateways.is_empty() {
        return Err(Error::new(
            INPUT,
            "no running ingress gateway was found; `ambient check` shows the state of each Gateway",
        ));
    }
    let port = ends.port.unwrap_or(80);
    let protocol = ends
        .payload
        .protocol
        .or((port == 443).then_some(Protocol::Https));
    let call = Call {
        source_ip: Some(address),
        payload: Payload {
            protocol,
            ..ends.payload.clone()
        },
        ..Call::default()
    };
    let mut answers = concurrently(gateways, |gateway| {
        let call = to_listener(gateway, port, call.clone());
        (ask(gateway.admin(), &call), call)
    });
    if answers
        .iter()
        .any(|(report, _)| report.as_ref().is_ok_and(|report| report.serves_host))
    {
        answers.retain(|(report, _)| report.as_ref().is_ok_and(|report| report.serves_host));
    } else if answers.iter().any(|(report, _)| report.is_err()) {
        // A gateway that does not respond may be the one for the host.
        answers.retain(|(report, _)| report.is_err());
    }

    let note = (answers.len() > 1)
        .then(|| "the host may lead to several gateways; choose one with --gateway".to_owned());
    let summary = ztunnel::Explanation {
        destination: format!("{}:{port}", ends.host),
        source_ip: Some(address),
        ..Default::default()
    };
    let mut walk = Walk::new(options);
    let paths = answers
        .into_iter()
        .flat_map(|(report, call)| walk.follow(site, Some(&call), report))
        .collect();
    Ok(Explanation {
        notes: Vec::from_iter(note),
        ..Explanation::new(summary, paths)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_pod_with_linkerds_proxy_has_a_sidecar() {
        let mesh = crate::json::typed(serde_json::json!({"workloads": [
            {"namespace": "app", "name": "sc", "linkerd": {"sidecar": true}},
            {"namespace": "app", "name": "waypoint", "linkerd": {"sidecar": false}},
            {"namespace": "other", "name": "sc"},
        ]}));
        assert_eq!(
            ["app/sc", "app/waypoint", "other/sc"].map(|pod| has_sidecar(pod, &mesh)),
            [true, false, false]
        );
    }
}
