// SPDX-License-Identifier: Apache-2.0
//! Fault injection (delays and aborts for a fraction of requests) and direct responses.

use std::time::Duration;

use bytes::Bytes;
use http::StatusCode;
use proto::waypoint as wire;
use proto::waypoint::fault::abort::Status;
use rand::Rng;

use crate::route::split::Fraction;

/// Istio's limit for a direct response body: 1 MiB.
const MAX_BODY_BYTES: usize = 1 << 20;
/// Upper bound for an injected delay.
const MAX_DELAY: Duration = Duration::from_secs(3600);

/// A rule's fault injection, sampled independently for each request.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct Fault {
    delay: Option<(Fraction, Duration)>,
    abort: Option<(Fraction, Abort)>,
}

/// An injected error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Abort {
    /// The status for non-gRPC clients.
    pub status: StatusCode,
    /// The status for gRPC clients, if the rule specifies one.
    pub grpc: Option<u8>,
}

/// A fixed response that is sent without contacting a backend.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DirectResponse {
    pub status: StatusCode,
    pub body: Bytes,
}

impl Fault {
    /// # Errors
    /// Names the invalid field.
    pub(super) fn compile(fault: Option<&wire::Fault>) -> Result<Self, String> {
        let Some(fault) = fault else {
            return Ok(Self::default());
        };
        let delay = fault.delay.as_ref().map(|delay| {
            let time = delay.duration.map(Duration::try_from);
            match time {
                Some(Ok(time)) if time <= MAX_DELAY => Ok((share(delay.share), time)),
                _ => Err("fault.delay: must be a duration of at most 1 h".to_owned()),
            }
        });
        let abort = fault.abort.as_ref().map(|abort| {
            let compiled = match abort.status {
                Some(Status::Http(code)) => Abort {
                    status: status(code)
                        .ok_or_else(|| format!("fault.abort: invalid status {code}"))?,
                    grpc: None,
                },
                Some(Status::Grpc(code)) => {
                    let code = u8::try_from(code).ok().filter(|code| *code <= 16);
                    let code = code.ok_or("fault.abort: invalid gRPC status")?;
                    Abort {
                        status: grpc_to_http_status(code),
                        grpc: Some(code),
                    }
                }
                None => return Err("fault.abort: missing status".to_owned()),
            };
            Ok((share(abort.share), compiled))
        });
        Ok(Self {
            delay: delay.transpose()?,
            abort: abort.transpose()?,
        })
    }

    /// Samples the delay for one request.
    pub(super) fn delay(&self, rng: &mut impl Rng) -> Option<Duration> {
        let (share, time) = self.delay.as_ref()?;
        share.sample(rng).then_some(*time)
    }

    /// Samples the abort for one request.
    pub(super) fn abort(&self, rng: &mut impl Rng) -> Option<Abort> {
        let (share, abort) = self.abort.as_ref()?;
        share.sample(rng).then_some(*abort)
    }
}

impl DirectResponse {
    /// # Errors
    /// Names the invalid field.
    pub(super) fn compile(response: &wire::DirectResponse) -> Result<Self, String> {
        let code = response.status;
        if response.body.len() > MAX_BODY_BYTES {
            let length = response.body.len();
            return Err(format!(
                "direct_response: {length} bytes, more than {MAX_BODY_BYTES}"
            ));
        }
        Ok(Self {
            status: status(code)
                .ok_or_else(|| format!("direct_response: invalid status {code}"))?,
            body: Bytes::from(response.body.clone()),
        })
    }
}

fn share(share: Option<wire::Share>) -> Fraction {
    let share = share.unwrap_or_default();
    Fraction {
        numerator: share.numerator,
        denominator: share.denominator,
    }
}

fn status(code: u32) -> Option<StatusCode> {
    let code = u16::try_from(code)
        .ok()
        .filter(|code| (200..600).contains(code))?;
    StatusCode::from_u16(code).ok()
}

/// The inverse of gRPC's HTTP-to-gRPC status mapping.
fn grpc_to_http_status(grpc: u8) -> StatusCode {
    match grpc {
        0 => StatusCode::OK,
        3 | 9 | 11 => StatusCode::BAD_REQUEST,
        4 => StatusCode::GATEWAY_TIMEOUT,
        5 => StatusCode::NOT_FOUND,
        6 | 10 => StatusCode::CONFLICT,
        7 => StatusCode::FORBIDDEN,
        8 => StatusCode::TOO_MANY_REQUESTS,
        12 => StatusCode::NOT_IMPLEMENTED,
        14 => StatusCode::SERVICE_UNAVAILABLE,
        16 => StatusCode::UNAUTHORIZED,
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;
    use rand::rngs::StdRng;

    use super::*;

    fn half() -> Option<wire::Share> {
        Some(wire::Share {
            numerator: 1,
            denominator: 2,
        })
    }

    fn abort(status: Status) -> Result<Fault, String> {
        Fault::compile(Some(&wire::Fault {
            delay: None,
            abort: Some(wire::fault::Abort {
                share: half(),
                status: Some(status),
            }),
        }))
    }

    #[test]
    fn a_fraction_of_requests_is_delayed_and_a_fraction_aborted() {
        let wire = wire::Fault {
            delay: Some(wire::fault::Delay {
                share: half(),
                duration: Some(prost_types::Duration {
                    seconds: 0,
                    nanos: 5_000_000,
                }),
            }),
            abort: Some(wire::fault::Abort {
                share: half(),
                status: Some(Status::Grpc(14)),
            }),
        };
        let fault = Fault::compile(Some(&wire)).unwrap();
        let mut rng = StdRng::seed_from_u64(1);
        let samples: Vec<_> = (0..1000)
            .map(|_| (fault.delay(&mut rng), fault.abort(&mut rng)))
            .collect();
        let delayed = samples.iter().filter(|(delay, _)| delay.is_some()).count();
        let aborted = samples.iter().filter(|(_, abort)| abort.is_some()).count();
        assert!((400..600).contains(&delayed), "{delayed}");
        assert!((400..600).contains(&aborted), "{aborted}");
        let (delay, abort) = samples
            .iter()
            .find_map(|(delay, abort)| Some(((*delay)?, (*abort)?)))
            .unwrap();
        assert_eq!(delay, Duration::from_millis(5));
        assert_eq!((abort.status.as_u16(), abort.grpc), (503, Some(14)));
        assert_eq!(Fault::compile(None), Ok(Fault::default()));
    }

    #[test]
    fn invalid_status_or_duration_is_reported() {
        assert_eq!(
            abort(Status::Http(99)).unwrap_err(),
            "fault.abort: invalid status 99"
        );
        assert_eq!(
            abort(Status::Http(600)).unwrap_err(),
            "fault.abort: invalid status 600"
        );
        assert_eq!(
            abort(Status::Grpc(17)).unwrap_err(),
            "fault.abort: invalid gRPC status"
        );
        let no_duration = wire::Fault {
            delay: Some(wire::fault::Delay::default()),
            abort: None,
        };
        assert_eq!(
            Fault::compile(Some(&no_duration)).unwrap_err(),
            "fault.delay: must be a duration of at most 1 h"
        );
        let direct = |status: u32, length: usize| {
            DirectResponse::compile(&wire::DirectResponse {
                status,
                body: vec![b'x'; length],
            })
        };
        assert!(direct(503, MAX_BODY_BYTES).is_ok());
        assert_eq!(
            direct(101, 0).unwrap_err(),
            "direct_response: invalid status 101"
        );
        assert!(direct(200, MAX_BODY_BYTES + 1).is_err());
    }
}
