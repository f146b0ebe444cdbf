// SPDX-License-Identifier: Apache-2.0

use proptest::prelude::*;

use super::*;

const CONFIG: EjectionConfig = EjectionConfig {
    base_time: Duration::from_secs(2),
    max_time: Duration::from_secs(10),
    probe_timeout: Duration::from_secs(3),
    failure_ttl: Duration::from_secs(100),
    max_tracked: 3,
};

fn endpoint(name: &str) -> Endpoint {
    Endpoint {
        workload: name.into(),
        port: 80,
    }
}

fn seconds(count: u64) -> Duration {
    Duration::from_secs(count)
}

#[test]
fn ejection_time_doubles_with_each_consecutive_failure() {
    let mut health = EndpointHealth::new(CONFIG);
    let a = endpoint("a");
    let mut now = Instant::now();
    for expected in [2, 4, 8, 10, 10] {
        assert!(!health.is_ejected(&a, now));
        assert_eq!(health.record_failure(&a, now), Some(seconds(expected)));
        assert!(health.is_ejected(&a, now + seconds(expected) - Duration::from_millis(1)));
        now += seconds(expected);
    }
}

#[test]
fn concurrent_failures_count_as_one() {
    let mut health = EndpointHealth::new(CONFIG);
    let (a, now) = (endpoint("a"), Instant::now());
    assert_eq!(health.record_failure(&a, now), Some(seconds(2)));
    for _ in 0..100 {
        assert_eq!(health.record_failure(&a, now + seconds(1)), None);
    }
    assert_eq!(
        health.record_failure(&a, now + seconds(2)),
        Some(seconds(4))
    );
}

#[test]
fn untried_endpoint_expires() {
    let mut health = EndpointHealth::new(CONFIG);
    let (a, start) = (endpoint("a"), Instant::now());
    health.record_failure(&a, start);
    assert!(health.is_failing(&a));
    health.expire(start + seconds(101));
    assert!(health.is_failing(&a));
    health.expire(start + seconds(102));
    assert!(!health.is_failing(&a) && health.all_healthy());
}

#[test]
fn half_open_allows_one_probe_at_a_time() {
    let mut health = EndpointHealth::new(CONFIG);
    let (a, start) = (endpoint("a"), Instant::now());
    health.record_failure(&a, start);
    let ejection_end = start + seconds(2);
    assert!(!health.is_ejected(&a, ejection_end));
    health.start_attempt(&a, ejection_end);
    assert!(
        health.is_ejected(&a, ejection_end),
        "other connections wait for the probe"
    );
    assert!(
        !health.is_ejected(&a, ejection_end + seconds(3)),
        "a hung probe times out"
    );
    assert_eq!(
        health.record_failure(&a, ejection_end + seconds(1)),
        Some(seconds(4)),
        "the probe's failure counts"
    );
}

#[test]
fn success_or_ttl_resets_the_failure_count() {
    let mut health = EndpointHealth::new(CONFIG);
    let (a, now) = (endpoint("a"), Instant::now());
    health.record_failure(&a, now);
    assert!(health.record_success(&a));
    assert!(!health.record_success(&a));
    assert!(health.all_healthy());
    assert_eq!(health.record_failure(&a, now), Some(seconds(2)));
    let long_after = now + seconds(2 + 100);
    assert_eq!(health.record_failure(&a, long_after), Some(seconds(2)));
}

#[test]
fn ports_of_a_workload_are_tracked_separately() {
    let mut health = EndpointHealth::new(CONFIG);
    let (a, now) = (endpoint("a"), Instant::now());
    let other = Endpoint {
        port: 81,
        ..a.clone()
    };
    health.record_failure(&a, now);
    health.start_attempt(&a, now);
    assert!(!health.is_ejected(&other, now));
    assert_eq!((health.load(&a), health.load(&other)), (1, 0));
}

#[test]
fn full_tracker_evicts_the_ejection_that_ends_first() {
    let mut health = EndpointHealth::new(CONFIG);
    let now = Instant::now();
    for (name, after) in [("a", 1), ("b", 0), ("c", 1), ("d", 1)] {
        health.record_failure(&endpoint(name), now + seconds(after));
    }
    let mut ejected: Vec<_> = health
        .ejected(now + seconds(1))
        .map(|(endpoint, _)| endpoint.workload.to_string())
        .collect();
    ejected.sort();
    assert_eq!(ejected, ["a", "c", "d"]);
}

#[derive(Debug, Clone)]
enum Step {
    Begin(u8),
    End(u8),
    Fail(u8),
    Succeed(u8),
    Wait(u16),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        (0..6_u8).prop_map(Step::Begin),
        (0..6_u8).prop_map(Step::End),
        (0..6_u8).prop_map(Step::Fail),
        (0..6_u8).prop_map(Step::Succeed),
        (0..5_000_u16).prop_map(Step::Wait),
    ]
}

proptest! {
    /// For any sequence of events: load equals open attempts, memory is bounded, and no ejection exceeds the maximum
    /// time.
    #[test]
    fn loads_and_bounds_hold_for_any_event_sequence(steps in prop::collection::vec(step(), 0..200)) {
        let mut health = EndpointHealth::new(CONFIG);
        let mut open = [0_u32; 6];
        let mut now = Instant::now();
        for step in steps {
            let nth = |index: u8| endpoint(&index.to_string());
            match step {
                Step::Begin(index) => {
                    health.start_attempt(&nth(index), now);
                    open[usize::from(index)] += 1;
                }
                Step::End(index) if open[usize::from(index)] > 0 => {
                    health.end_attempt(&nth(index));
                    open[usize::from(index)] -= 1;
                }
                Step::End(_) => {}
                Step::Fail(index) => {
                    let ejection_time = health.record_failure(&nth(index), now);
                    prop_assert!(health.is_ejected(&nth(index), now));
                    prop_assert!(ejection_time.is_none_or(|ejection_time| ejection_time <= CONFIG.max_time));
                }
                Step::Succeed(index) => {
                    health.record_success(&nth(index));
                    prop_assert!(!health.is_ejected(&nth(index), now));
                }
                Step::Wait(milliseconds) => now += Duration::from_millis(milliseconds.into()),
            }
            for (index, open) in open.iter().enumerate() {
                prop_assert_eq!(health.load(&endpoint(&index.to_string())), *open);
            }
            prop_assert!(health.failing.len() <= CONFIG.max_tracked);
            prop_assert_eq!(health.ejected(now + CONFIG.max_time).count(), 0);
        }
    }
}

impl EndpointHealth {
    fn new(config: EjectionConfig) -> Self {
        Self {
            config,
            ..Self::default()
        }
    }
}
