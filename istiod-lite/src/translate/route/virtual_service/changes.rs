// SPDX-License-Identifier: Apache-2.0
//! Fault injection, direct responses and mirrors of a VirtualService rule.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use cluster::kinds::virtual_service as vs;
use proto::waypoint as wire;

use super::{
    super::{Faults, Filter, values},
    Here,
};

/// An older spelling of `mirrorPercent`.
pub(super) const MIRROR_PERCENT: &str = "mirror_percent";
/// As in Istio.
const MIN_DELAY: Duration = Duration::from_millis(1);
/// As the waypoint takes them.
const MAX_DELAY: Duration = Duration::from_secs(3600);
const MAX_BODY: usize = 1 << 20;
/// The waypoint takes 16 filters in a rule, of which five may be of other fields.
const MAX_MIRRORS: usize = 11;

/// What is made of requests on purpose.
pub(super) fn fault(
    one: &vs::HttpRoute,
    at: &str,
    own: &mut Faults,
    notes: &mut Faults,
) -> Option<wire::Fault> {
    let given = one.fault.as_ref()?;
    let at = format!("{at}.fault");
    own.unknown(&at, &given.unknown_fields);
    let delay = given.delay.as_ref().map(|delay| {
        let at = format!("{at}.delay");
        own.unknown(&at, &delay.unknown_fields);
        let time = match delay.fixed_delay.as_deref().map(values::fraction) {
            Some(Ok(time)) if (MIN_DELAY..=MAX_DELAY).contains(&time) => Some(time),
            Some(Err(words)) => {
                own.add(format!("{at}.fixedDelay"), words);
                None
            }
            Some(Ok(_)) | None => {
                own.add(format!("{at}.fixedDelay"), "is no time from 1ms to 1h");
                None
            }
        };
        wire::fault::Delay {
            share: share(
                percent(delay.percentage.as_ref(), delay.percent),
                &at,
                own,
                notes,
            ),
            duration: time.map(values::wire),
        }
    });
    let abort = given.abort.as_ref().map(|abort| {
        use wire::fault::abort::Status;
        let at = format!("{at}.abort");
        own.unknown(&at, &abort.unknown_fields);
        let grpc = abort.grpc_status.as_deref().map(str::trim);
        let status = match (abort.http_status, grpc.filter(|text| !text.is_empty())) {
            (Some(code), None) => match status(code) {
                Some(code) => Ok(Status::Http(code)),
                None => Err(format!("{code} is no status from 200 to 599")),
            },
            (None, Some(name)) => match values::grpc_status(name) {
                Some(code) => Ok(Status::Grpc(code)),
                None => Err(format!("{name:?} is no status of gRPC")),
            },
            _ => Err("names not one of httpStatus and grpcStatus".to_owned()),
        };
        wire::fault::Abort {
            share: share(percent(abort.percentage.as_ref(), None), &at, own, notes),
            status: status.map_err(|words| own.add(&at, words)).ok(),
        }
    });
    if delay.is_none() && abort.is_none() {
        own.add(&at, "names neither a delay nor an abort");
    }
    Some(wire::Fault { delay, abort })
}

/// An answer that needs no destination.
pub(super) fn direct_response(
    one: &vs::HttpRoute,
    at: &str,
    own: &mut Faults,
) -> Option<wire::DirectResponse> {
    let given = one.direct_response.as_ref()?;
    let at = format!("{at}.directResponse");
    own.unknown(&at, &given.unknown_fields);
    let status = status(given.status).unwrap_or_else(|| {
        let words = format!("{} is no status from 200 to 599", given.status);
        own.add(format!("{at}.status"), words);
        0
    });
    let body = match &given.body {
        None => Vec::new(),
        Some(body) => {
            own.unknown(&format!("{at}.body"), &body.unknown_fields);
            match (&body.string, &body.bytes) {
                (Some(text), None) => text.as_bytes().to_vec(),
                (None, Some(coded)) => BASE64.decode(coded).unwrap_or_else(|error| {
                    own.add(format!("{at}.body.bytes"), format!("is no base64: {error}"));
                    Vec::new()
                }),
                _ => {
                    own.add(format!("{at}.body"), "is not one of string and bytes");
                    Vec::new()
                }
            }
        }
    };
    if body.len() > MAX_BODY {
        let words = format!("has {} bytes, {MAX_BODY} may be", body.len());
        own.add(format!("{at}.body"), words);
    }
    for (given, field) in [
        (!one.route.is_empty(), "route"),
        (one.redirect.is_some(), "redirect"),
    ] {
        if given {
            own.add(&at, format!("goes with no {field}"));
        }
    }
    Some(wire::DirectResponse { status, body })
}

fn status(code: i64) -> Option<u32> {
    u32::try_from(code)
        .ok()
        .filter(|code| (200..600).contains(code))
}

/// A percentage, or else its deprecated form as a whole number.
fn percent(given: Option<&vs::Percent>, deprecated: Option<i64>) -> Option<f64> {
    let whole = deprecated.map(|whole| i32::try_from(whole).map_or(f64::INFINITY, f64::from));
    given.map(|given| given.value).or(whole)
}

/// The share of requests that get a fault. As in Istio, none do without a percentage.
fn share(
    percent: Option<f64>,
    at: &str,
    own: &mut Faults,
    notes: &mut Faults,
) -> Option<wire::Share> {
    let at = format!("{at}.percentage");
    if percent.is_none() {
        notes.add(&at, "is not set, so no request gets the fault");
    }
    Some(wire::Share {
        numerator: millionths(percent.or(Some(0.0)), &at, own),
        denominator: 1_000_000,
    })
}

/// Of a million.
fn millionths(percent: Option<f64>, at: &str, own: &mut Faults) -> u32 {
    const MILLION: f64 = 1_000_000.0;
    match percent.unwrap_or(100.0) {
        // Between 0 and a million, so nothing is lost but what is smaller than a millionth.
        #[expect(
            clippy::cast_possible_truncation,
            clippy::cast_sign_loss,
            reason = "bounded right here"
        )]
        value if (0.0..=100.0).contains(&value) => (value / 100.0 * MILLION).round() as u32,
        other => {
            own.add(at, format!("{other} is no percentage"));
            0
        }
    }
}

pub(super) fn mirrors(
    one: &vs::HttpRoute,
    at: &str,
    here: Here<'_>,
    own: &mut Faults,
) -> Vec<Filter> {
    let first = one.mirror.as_ref().map(|to| {
        let numerator = millionths(
            percent(
                one.mirror_percentage.as_ref(),
                one.mirror_percent
                    .or_else(|| one.unknown_fields.get(MIRROR_PERCENT)?.as_i64()),
            ),
            &format!("{at}.mirrorPercentage"),
            own,
        );
        Filter::Mirror {
            to: here.target(to, &format!("{at}.mirror"), own),
            numerator,
            denominator: 1_000_000,
        }
    });
    let mut filters: Vec<Filter> = first.into_iter().collect();
    own.at_most(MAX_MIRRORS, one.mirrors.len(), &format!("{at}.mirrors"));
    for (position, mirror) in one.mirrors.iter().take(MAX_MIRRORS).enumerate() {
        let at = format!("{at}.mirrors[{position}]");
        own.unknown(&at, &mirror.unknown_fields);
        filters.push(Filter::Mirror {
            to: here.target(&mirror.destination, &at, own),
            numerator: millionths(
                percent(mirror.percentage.as_ref(), None),
                &format!("{at}.percentage"),
                own,
            ),
            denominator: 1_000_000,
        });
    }
    filters
}
