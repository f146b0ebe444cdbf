// SPDX-License-Identifier: Apache-2.0
//! Explains a call at proxies without `POST /debug/explain`. The client's ztunnel predicts all hops, and a waypoint takes one request.

use admin_api::cause::Cause;
use admin_api::explain::{Call, Decision, Protocol, Report};
use admin_api::ztunnel::Explanation;

use super::site::single;
use crate::client::admin::{AdminRequest, Error};
use crate::client::port::Port;

const TOO_OLD: &str = "this version of the proxy cannot explain the call";

pub(super) fn departure(predicted: &Explanation) -> Report {
    single(match predicted.hops.first() {
        Some(hop) => Decision::allowing("").followed_by(Call {
            hop: hop.clone(),
            source_ip: predicted.source_ip,
            ..Call::default()
        }),
        None => Decision::refusing(Cause::default(), &predicted.reason),
    })
}

pub(super) fn at_pod(call: &Call) -> Report {
    let verdict = &call.hop.verdict;
    single(if verdict.reason.is_empty() {
        Decision::unknown(TOO_OLD)
    } else {
        verdict.clone().into()
    })
}

pub(super) fn at_waypoint(
    admin: &Port,
    call: &Call,
    predicted: &Explanation,
) -> Result<Report, Error> {
    let Call { hop, payload, .. } = call;
    let is_predicted = predicted
        .hop_to_waypoint()
        .is_some_and(|first| first.authority == hop.authority)
        && payload.protocol.is_none_or(|it| it == Protocol::Http);
    let Some((service, (_, port))) = predicted
        .service
        .as_deref()
        .zip(predicted.destination.rsplit_once(':'))
        .filter(|_| is_predicted)
    else {
        return Ok(single(Decision::unknown(TOO_OLD)));
    };

    let source = hop.client_identity.as_deref().unwrap_or_default();
    let query = form_urlencoded::Serializer::new(String::new())
        .extend_pairs([
            ("service", service),
            ("port", port),
            ("source", source),
            ("method", &payload.method),
            ("path", &payload.path),
        ])
        .extend_pairs(call.source_ip.map(|ip| ("ip", ip.to_string())))
        .extend_pairs(
            payload
                .headers
                .iter()
                .map(|(name, value)| ("header", format!("{name}:{value}"))),
        )
        .finish();
    let mut decision: Decision = admin.json(AdminRequest::Get(&format!(
        "/debug/explain?{}",
        query.replace('+', "%20")
    )))?;
    decision.request = Some(format!("{} {}", payload.method, payload.path));
    decision.unchecked.extend(
        decision
            .authorizers
            .iter()
            .map(|authorizer| format!("the authorizer {authorizer}")),
    );

    let keeps_service = decision
        .destination
        .as_ref()
        .is_none_or(|backend| *backend == format!("{service}:{port}"));
    Ok(single(
        match predicted.hops.get(1).filter(|_| keeps_service) {
            Some(next) => decision.followed_by(Call {
                hop: next.clone(),
                source_ip: call.address().map(|own| own.ip()),
                ..Call::default()
            }),
            None if decision.allowed && keeps_service => {
                Decision::refusing(Cause::default(), &predicted.reason)
            }
            None => Decision {
                unchecked: vec![TOO_OLD.to_owned()],
                ..decision
            },
        },
    ))
}
