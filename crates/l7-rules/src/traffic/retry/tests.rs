// SPDX-License-Identifier: Apache-2.0

use AttemptOutcome::{ClosedIdempotent, NotConnected, NotProcessed, Reset, Status, TimedOut};
use proto::waypoint::Retry;
use rand::SeedableRng as _;
use rand::rngs::StdRng;

use super::*;

fn explicit(attempts: u32, codes: &[u32]) -> RetryPolicy {
    let wire = Retry {
        attempts,
        codes: codes.to_vec(),
        backoff: None,
        ..Retry::default()
    };
    RetryPolicy::compile(Some(&wire)).unwrap()
}

fn attempt(outcome: AttemptOutcome, retries: u32) -> AttemptResult<'static> {
    AttemptResult {
        outcome,
        headers: None,
        retries,
        replayable: true,
        remaining: None,
    }
}

/// Feeds the outcomes to the policy in order. Returns the number of attempts and why retrying stopped.
fn run(policy: &RetryPolicy, outcomes: &[AttemptOutcome]) -> (usize, StopReason) {
    let mut rng = StdRng::seed_from_u64(1);
    for (retries, outcome) in (0..).zip(outcomes) {
        if let RetryDecision::Stop(reason) =
            policy.decide(attempt(*outcome, retries), || true, &mut rng)
        {
            return (retries as usize + 1, reason);
        }
    }
    panic!("retrying never stopped");
}

#[test]
fn gateway_api_conformance_cases() {
    let ok = Status(200);
    let retry_on = |codes: &[u32], attempts| explicit(attempts, codes);
    let bad = Status(500);
    assert_eq!(
        run(&retry_on(&[500], 3), &[bad, bad, ok]),
        (3, StopReason::NotRetriable),
        "succeeds after retries"
    );
    assert_eq!(
        run(&retry_on(&[500], 3), &[bad; 4]),
        (4, StopReason::RetryLimit),
        "retries exhausted"
    );
    assert_eq!(
        run(&retry_on(&[500], 3), &[Status(503)]),
        (1, StopReason::NotRetriable),
        "status not listed"
    );
    for code in [500, 502, 503, 504] {
        let policy = retry_on(&[500, 502, 503, 504], 2);
        assert_eq!(
            run(&policy, &[Status(code), ok]),
            (2, StopReason::NotRetriable),
            "each listed status is retried"
        );
        assert_eq!(
            run(&policy, &[Status(code); 3]),
            (3, StopReason::RetryLimit),
            "each listed status exhausts retries"
        );
    }
    assert_eq!(
        run(&retry_on(&[], 3), &[Reset, Reset, ok]),
        (3, StopReason::NotRetriable),
        "succeeds after resets"
    );
    assert_eq!(
        run(&retry_on(&[], 3), &[Reset; 4]),
        (4, StopReason::RetryLimit),
        "resets exhaust retries"
    );
    assert_eq!(
        run(&retry_on(&[], 2), &[TimedOut, TimedOut, ok]),
        (3, StopReason::NotRetriable),
        "succeeds after timeouts"
    );
    assert_eq!(
        run(&retry_on(&[], 2), &[TimedOut; 3]),
        (3, StopReason::RetryLimit),
        "timeouts exhaust retries"
    );
}

/// The request timeout covers all retries.
#[test]
fn no_retry_outlives_the_request() {
    let mut rng = StdRng::seed_from_u64(1);
    let policy = explicit(5, &[500]);
    let with_remaining = |remaining| AttemptResult {
        remaining: Some(Duration::from_millis(remaining)),
        ..attempt(Status(500), 0)
    };
    assert!(matches!(
        policy.decide(with_remaining(300), || true, &mut rng),
        RetryDecision::Retry(_)
    ));
    assert_eq!(
        policy.decide(with_remaining(25), || true, &mut rng),
        RetryDecision::Stop(StopReason::Deadline)
    );
    assert_eq!(
        policy.decide(with_remaining(0), || true, &mut rng),
        RetryDecision::Stop(StopReason::Deadline)
    );
}

#[test]
fn default_policy_retries_only_safe_outcomes() {
    let safe = RetryPolicy::compile(None).unwrap();
    assert!(!safe.is_explicit());
    for outcome in [NotConnected, NotProcessed, ClosedIdempotent] {
        assert_eq!(run(&safe, &[outcome; 3]), (3, StopReason::RetryLimit));
    }
    for outcome in [Reset, TimedOut, Status(503), Status(500)] {
        assert_eq!(run(&safe, &[outcome]), (1, StopReason::NotRetriable));
    }
    // The first retry after a connect failure is immediate.
    let mut rng = StdRng::seed_from_u64(1);
    let first = safe.decide(attempt(NotConnected, 0), || true, &mut rng);
    assert_eq!(first, RetryDecision::Retry(Duration::ZERO));
    let RetryDecision::Retry(second) = safe.decide(attempt(NotConnected, 1), || true, &mut rng)
    else {
        panic!()
    };
    assert!(second >= DEFAULT_BACKOFF);
}

#[test]
fn zero_attempts_disables_retries() {
    assert_eq!(
        run(&explicit(0, &[500]), &[NotConnected]),
        (1, StopReason::RetryLimit)
    );
    assert!(explicit(0, &[500]).is_explicit());
    assert_eq!(explicit(5000, &[]).attempts, MAX_RETRIES);
}

#[test]
fn unreplayable_request_is_not_retried() {
    let mut rng = StdRng::seed_from_u64(1);
    let streamed = AttemptResult {
        replayable: false,
        ..attempt(NotConnected, 0)
    };
    assert_eq!(
        explicit(3, &[]).decide(streamed, || true, &mut rng),
        RetryDecision::Stop(StopReason::NotReplayable)
    );
}

#[test]
fn budget_is_checked_last() {
    let mut rng = StdRng::seed_from_u64(1);
    let policy = explicit(1, &[500]);
    assert_eq!(
        policy.decide(attempt(Status(500), 0), || false, &mut rng),
        RetryDecision::Stop(StopReason::Budget)
    );
    let never = || panic!("the budget should not be checked");
    assert_eq!(
        policy.decide(attempt(Status(200), 0), never, &mut rng),
        RetryDecision::Stop(StopReason::NotRetriable)
    );
    assert_eq!(
        policy.decide(attempt(Status(500), 1), never, &mut rng),
        RetryDecision::Stop(StopReason::RetryLimit)
    );
}

#[test]
fn backoff_is_exponential_with_jitter() {
    let mut rng = StdRng::seed_from_u64(1);
    let backoff = Some(prost_types::Duration {
        seconds: 0,
        nanos: 100_000_000,
    });
    let wire = Retry {
        attempts: 100,
        codes: vec![],
        backoff,
        ..Retry::default()
    };
    let policy = RetryPolicy::compile(Some(&wire)).unwrap();
    for (retries, bound) in [
        (0, 200),
        (1, 400),
        (2, 800),
        (3, 1000),
        (50, 1000),
        (99, 1000),
    ] {
        let mut delays = Vec::new();
        for _ in 0..200 {
            let RetryDecision::Retry(delay) =
                policy.decide(attempt(Reset, retries), || true, &mut rng)
            else {
                panic!()
            };
            delays.push(delay.as_millis());
        }
        let (min, max) = (delays.iter().min().unwrap(), delays.iter().max().unwrap());
        assert!((100..100 + bound / 10).contains(min), "{retries}: {min}");
        assert!((bound * 9 / 10..=bound).contains(max), "{retries}: {max}");
    }
}

#[test]
fn budget_scales_with_active_requests() {
    let budget = RetryBudget::default();
    for (active, retrying, allowed) in [
        (0, 0, true),
        (1, 2, true),
        (1, 3, false),
        (15, 3, false),
        (20, 3, true),
        (100, 19, true),
        (100, 20, false),
    ] {
        assert_eq!(
            budget.allows(active, retrying),
            allowed,
            "{active} {retrying}"
        );
    }
    let none = RetryBudget {
        percent: 0,
        min_retries: 0,
    };
    assert!(!none.allows(1000, 0));
    assert!(
        RetryBudget {
            percent: 100,
            min_retries: 0
        }
        .allows(u32::MAX, u32::MAX - 1)
    );
}

#[test]
fn invalid_policies_are_rejected_with_a_reason() {
    let error = |codes: &[u32], seconds| {
        let backoff = Some(prost_types::Duration { seconds, nanos: 0 });
        RetryPolicy::compile(Some(&Retry {
            attempts: 1,
            codes: codes.to_vec(),
            backoff,
            ..Retry::default()
        }))
        .unwrap_err()
    };
    assert_eq!(error(&[200], 1), "retry: 200 is not an error status code");
    assert_eq!(error(&[600], 1), "retry: 600 is not an error status code");
    assert_eq!(
        error(&[500, 70_000], 1),
        "retry: 70000 is not an error status code"
    );
    assert_eq!(error(&[], -1), "retry: the back-off is negative");
}

#[test]
fn only_the_listed_conditions_are_retried() {
    let is_retried = |wire: &Retry, outcome, header: Option<(&'static str, u16)>| {
        let header = header.map(|(name, value)| (name.parse().unwrap(), value.into()));
        let headers: HeaderMap = header.into_iter().collect();
        let policy = RetryPolicy::compile(Some(wire)).unwrap();
        policy.is_retriable(AttemptResult {
            headers: Some(&headers),
            ..attempt(outcome, 0)
        })
    };
    let mut wire = Retry {
        codes: vec![503],
        grpc_codes: vec![14],
        except_resets: true,
        ..Retry::default()
    };
    let limited = Some(("x-envoy-ratelimited", 1));
    assert!(is_retried(&wire, Status(200), Some(("grpc-status", 14))));
    assert!(!is_retried(&wire, Status(200), Some(("grpc-status", 13))));
    assert!(is_retried(&wire, NotProcessed, None));
    assert!(!is_retried(&wire, Reset, None) && !is_retried(&wire, TimedOut, None));
    assert!(!is_retried(&wire, Status(503), limited));
    wire.rate_limited = true;
    assert!(is_retried(&wire, Status(429), limited));
}
