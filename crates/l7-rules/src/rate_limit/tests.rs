// SPDX-License-Identifier: Apache-2.0

use proptest::prelude::*;

use super::*;

const SECOND: u64 = 1_000_000_000;

fn limit(requests: u32, seconds: i64, burst: u32, by: Option<WireBy>) -> RateLimit {
    limit_of("HTTPRoute shop/r", requests, seconds, burst, by)
}

fn limit_of(route: &str, requests: u32, seconds: i64, burst: u32, by: Option<WireBy>) -> RateLimit {
    let wire = wire::RateLimit {
        server: String::new(),
        requests,
        per: Some(prost_types::Duration { seconds, nanos: 0 }),
        burst,
        by,
    };
    RateLimit::compile(route.into(), &wire).unwrap()
}

#[test]
fn allows_a_burst_then_one_request_per_interval() {
    let (limit, buckets) = (limit(2, 1, 3, None), BucketStore::default());
    let take = |now| buckets.take_at(&limit, b"", now);
    let remaining: Vec<_> = (0..3).map(|_| take(0).remaining).collect();
    assert_eq!(remaining, [2, 1, 0]);
    let rejected = take(0);
    assert_eq!(rejected.retry_after, Some(Duration::from_millis(500)));
    assert_eq!(rejected.reset, Duration::from_millis(1500));
    assert!(take(SECOND / 2 - 1).retry_after.is_some());
    assert_eq!(take(SECOND / 2).retry_after, None);
    assert!(
        take(SECOND / 2).retry_after.is_some(),
        "the refilled token is already used"
    );
    assert_eq!(
        take(100 * SECOND).remaining,
        2,
        "tokens accumulate only up to the burst"
    );
}

#[test]
fn burst_with_a_very_long_refill_time_is_capped() {
    let (limit, buckets) = (limit(1, 86_400, MAX_REQUESTS, None), BucketStore::default());
    let now = 1000 * SECOND;
    let passed = (0..60_000).filter(|_| buckets.take_at(&limit, b"", now).retry_after.is_none());
    assert_eq!(passed.count(), 53_375, "capped at the maximum refill time");
}

#[test]
fn buckets_are_per_client_and_per_route() {
    let alice: SpiffeId = "spiffe://td/ns/a/sa/alice".parse().unwrap();
    let bob: SpiffeId = "spiffe://td/ns/a/sa/bob".parse().unwrap();
    let buckets = BucketStore::default();
    let check =
        |limit: &RateLimit, identity: &SpiffeId, header: Option<&'static str>, allowed: bool| {
            let mut headers = HeaderMap::new();
            headers.extend(header.map(|value| {
                (
                    HeaderName::from_static("x-user"),
                    HeaderValue::from_static(value),
                )
            }));
            let status = buckets.take(limit, Some(identity), &headers);
            assert_eq!(
                status.retry_after.is_none(),
                allowed,
                "{identity} {header:?}"
            );
        };
    let by_identity = limit(1, 3600, 0, Some(WireBy::Identity(())));
    check(&by_identity, &alice, None, true);
    check(&by_identity, &alice, Some("u"), false);
    check(&by_identity, &bob, None, true);
    let other = limit_of(
        "HTTPRoute shop/other",
        1,
        3600,
        0,
        Some(WireBy::Header("X-User".into())),
    );
    check(&other, &alice, Some("u"), true);
    check(&other, &bob, Some("u"), false);
    check(&other, &bob, Some("v"), true);
    check(&other, &bob, None, true);
    check(&other, &alice, None, false);
    let all = limit_of("HTTPRoute shop/all", 1, 3600, 0, None);
    check(&all, &alice, Some("u"), true);
    check(&all, &bob, Some("v"), false);
}

#[test]
fn xds_push_does_not_refill_buckets() {
    let buckets = BucketStore::default();
    assert_eq!(
        buckets.take_at(&limit(1, 60, 0, None), b"", 0).retry_after,
        None
    );
    assert!(
        buckets
            .take_at(&limit(1, 60, 0, None), b"", 0)
            .retry_after
            .is_some()
    );
}

#[test]
fn excess_clients_share_the_overflow_bucket_until_refilled_buckets_are_evicted() {
    let (limit, buckets) = (limit(1, 60, 0, None), BucketStore::default());
    let mut rejected = 0;
    for client in 0..3 * MAX_BUCKETS {
        let status = buckets.take_at(&limit, &client.to_be_bytes(), 0);
        rejected += usize::from(status.retry_after.is_some());
    }
    assert!(buckets.count() <= MAX_BUCKETS, "{}", buckets.count());
    // Only one of the clients that share the overflow bucket is allowed.
    assert!(rejected >= 2 * MAX_BUCKETS - 1, "{rejected}");
    let later = buckets.take_at(&limit, b"new client", 61 * SECOND);
    assert_eq!(later.retry_after, None);
    assert!(buckets.count() < MAX_BUCKETS);
}

#[test]
fn the_clients_of_one_namespace_take_no_buckets_of_another() {
    let buckets = BucketStore::default();
    let flooded = limit_of("HTTPRoute acme/r", 1, 60, 0, None);
    for client in 0..2 * MAX_BUCKETS {
        buckets.take_at(&flooded, &client.to_be_bytes(), 0);
    }

    for client in 0..10 {
        let status = buckets.take_at(&limit(1, 60, 0, None), &[client], 0);
        assert_eq!(status.retry_after, None);
    }
}

#[test]
fn a_push_does_not_refill_the_overflow_bucket() {
    let buckets = BucketStore::default();
    let before = limit(1, 60, 0, None);
    for client in 0..2 * MAX_BUCKETS {
        buckets.take_at(&before, &client.to_be_bytes(), 0);
    }
    let pushed = limit(1, 60, 0, None);
    let status = buckets.take_at(&pushed, b"new client", SECOND);
    assert_eq!(status.retry_after, Some(Duration::from_secs(59)));
}

#[test]
fn headers_round_up_to_whole_seconds() {
    let (limit, buckets) = (limit(1, 90, 2, None), BucketStore::default());
    let headers_at = |now| {
        let mut headers = HeaderMap::new();
        buckets
            .take_at(&limit, b"", now)
            .write_headers(&mut headers);
        [
            "x-ratelimit-limit",
            "x-ratelimit-remaining",
            "x-ratelimit-reset",
            "retry-after",
        ]
        .map(|name| {
            headers
                .get(name)
                .map(|value| value.to_str().unwrap().to_owned())
        })
    };
    let some = |text: &str| Some(text.to_owned());
    assert_eq!(headers_at(0), [some("2"), some("1"), some("90"), None]);
    assert_eq!(headers_at(1), [some("2"), some("0"), some("180"), None]);
    assert_eq!(
        headers_at(2),
        [some("2"), some("0"), some("180"), some("90")]
    );
}

#[test]
fn invalid_limit_is_rejected_with_its_field_name() {
    let check = |change: fn(&mut wire::RateLimit), expected: &str| {
        let mut wire = wire::RateLimit {
            server: String::new(),
            requests: 1,
            per: Some(prost_types::Duration {
                seconds: 1,
                nanos: 0,
            }),
            ..wire::RateLimit::default()
        };
        change(&mut wire);
        let error = RateLimit::compile("r".into(), &wire).unwrap_err();
        assert!(error.contains(expected), "{error}");
    };
    check(
        |wire| wire.requests = 0,
        "rate_limit.requests 0 is not between 1 and 1000000",
    );
    check(|wire| wire.burst = 1_000_001, "rate_limit.burst");
    check(|wire| wire.per = None, "rate_limit.per");
    check(
        |wire| {
            wire.per = Some(prost_types::Duration {
                seconds: -1,
                nanos: 0,
            })
        },
        "rate_limit.per",
    );
    check(
        |wire| wire.by = Some(WireBy::Header("a b".into())),
        "rate_limit.header",
    );
}

proptest! {
    /// In any period, at most the burst plus the tokens refilled in that period are allowed.
    #[test]
    fn no_more_than_the_rate_passes(
        requests in 1u32..50, burst in 1u32..50,
        steps in prop::collection::vec(0u64..SECOND / 4, 1..200),
    ) {
        let (limit, buckets) = (limit(requests, 1, burst, None), BucketStore::default());
        let (mut now, mut passed) = (0, 0u64);
        for step in steps {
            now += step;
            let status = buckets.take_at(&limit, b"", now);
            prop_assert!(status.remaining <= burst);
            passed += u64::from(status.retry_after.is_none());
            prop_assert!(passed <= u64::from(burst) + now / limit.rate.interval, "{passed} by {now}");
            if let Some(wait) = status.retry_after {
                // A client that waits for `Retry-After` is allowed.
                let mut bucket = Bucket(now + nanoseconds(status.reset));
                let then = now + nanoseconds(wait);
                prop_assert_eq!(limit.rate.take(&mut bucket, then).retry_after, None);
            }
        }
    }
}
