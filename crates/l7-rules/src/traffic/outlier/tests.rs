// SPDX-License-Identifier: Apache-2.0

use super::*;

fn endpoint(index: usize) -> Endpoint {
    Endpoint {
        workload: format!("pod-{index}").into(),
        port: 80,
    }
}

/// A service's outlier detector, with a fake clock.
struct Service {
    policy: OutlierPolicy,
    outliers: OutlierDetector,
    endpoints: usize,
    now: Instant,
}

impl Service {
    fn new(endpoints: usize) -> Self {
        Self {
            policy: OutlierPolicy::default(),
            outliers: OutlierDetector::default(),
            endpoints,
            now: Instant::now(),
        }
    }

    fn record(&mut self, index: usize, outcomes: &[AttemptOutcome]) -> Option<u64> {
        let mut last = None;
        for outcome in outcomes {
            let Self {
                policy,
                outliers,
                endpoints,
                now,
            } = self;
            last = outliers.record_outcome(policy, &endpoint(index), *outcome, *endpoints, *now);
        }
        last.map(|time| time.as_secs())
    }

    fn advance(&mut self, seconds: u64) {
        self.now += Duration::from_secs(seconds);
    }

    fn is_ejected(&self, index: usize) -> bool {
        self.outliers.is_ejected(&endpoint(index), self.now)
    }
}

const BAD: [AttemptOutcome; 5] = [AttemptOutcome::Status(503); 5];
const GOOD: AttemptOutcome = AttemptOutcome::Status(200);

#[test]
fn on_probation_one_error_doubles_the_ejection_and_one_success_resets_it() {
    let mut service = Service::new(10);
    service.policy.probation = true;
    assert_eq!(service.record(1, &BAD), Some(30));
    // This attempt started before the ejection.
    assert_eq!(service.record(1, &[GOOD]), None);
    assert!(service.is_ejected(1));
    for (previous, next) in [(30, 60), (60, 120), (120, 240), (240, 300)] {
        service.advance(previous);
        assert!(service.outliers.is_failing(&endpoint(1)) && !service.is_ejected(1));
        assert_eq!(service.record(1, &BAD[..1]), Some(next));
    }
    service.advance(300);
    assert_eq!(service.record(1, &[GOOD]), None);
    assert_eq!(service.record(1, &BAD[1..]), None);
    assert_eq!(service.record(1, &BAD[..1]), Some(30));
}

#[test]
fn consecutive_errors_eject_an_endpoint_temporarily() {
    let mut service = Service::new(10);
    assert_eq!(service.record(1, &BAD[1..]), None);
    assert_eq!(service.record(1, &[GOOD]), None);
    assert_eq!(service.record(1, &BAD[1..]), None, "not consecutive");
    assert_eq!(service.record(1, &BAD[..1]), Some(30));
    assert!(service.is_ejected(1) && !service.is_ejected(2));
    // Attempts that started before the ejection are ignored.
    assert_eq!(service.record(1, &BAD), None);
    service.advance(30);
    assert!(!service.is_ejected(1));
    // Each ejection is longer, up to the maximum.
    for expected in [60, 90, 120, 150, 180, 210, 240, 270, 300, 300] {
        assert_eq!(service.record(1, &BAD), Some(expected));
        service.advance(expected);
    }
    // After a long healthy period, the ejection time resets.
    service.advance(301);
    service.record(1, &[GOOD]);
    assert_eq!(service.record(1, &BAD), Some(30));
}

#[test]
fn only_configured_error_classes_are_counted() {
    for (outcome, gateway, all) in [
        (AttemptOutcome::Status(500), false, true),
        (AttemptOutcome::Status(502), true, true),
        (AttemptOutcome::Status(504), true, true),
        (AttemptOutcome::Status(404), false, false),
        (AttemptOutcome::Reset, true, true),
        (AttemptOutcome::TimedOut, true, true),
        // Connect failures are tracked separately.
        (AttemptOutcome::NotConnected, false, false),
        (AttemptOutcome::NotProcessed, false, false),
    ] {
        for (limits, expected) in [((5, 0), gateway), ((0, 5), all)] {
            let mut service = Service::new(10);
            (
                service.policy.consecutive_gateway,
                service.policy.consecutive_5xx,
            ) = limits;
            assert_eq!(
                service.record(1, &[outcome; 5]).is_some(),
                expected,
                "{outcome:?} {limits:?}"
            );
        }
    }
    let mut disabled = Service::new(10);
    disabled.policy.consecutive_gateway = 0;
    assert_eq!(disabled.record(1, &BAD), None);
}

#[test]
fn gateway_errors_and_5xx_are_counted_separately() {
    let mut service = Service::new(10);
    (
        service.policy.consecutive_gateway,
        service.policy.consecutive_5xx,
    ) = (3, 5);
    let response = |status| [AttemptOutcome::Status(status)];
    // A plain 500 resets the gateway error count, but adds to the 5xx count.
    for status in [503, 502, 500, 504] {
        assert_eq!(service.record(1, &response(status)), None, "{status}");
    }
    assert_eq!(service.record(1, &response(500)), Some(30));
    assert_eq!(
        service.record(2, &[BAD[0]; 3]),
        None,
        "max ejection percent reached"
    );
    service.advance(30);
    assert_eq!(service.record(2, &BAD[..1]), Some(30));
}

#[test]
fn ejections_are_capped_by_max_percent() {
    for (endpoints, percent, max) in [
        (10, 10, 1),
        (10, 50, 5),
        (3, 10, 1),
        (2, 100, 2),
        (1, 100, 1),
        (1, 99, 0),
        (0, 100, 0),
        (10, 99, 9),
        (10, 100, 10),
    ] {
        let mut service = Service::new(endpoints);
        service.policy.max_percent = percent;
        let ejected = (0..endpoints)
            .filter(|index| service.record(*index, &BAD).is_some())
            .count();
        assert_eq!(ejected, max, "{endpoints} {percent}");
    }
    // An endpoint that the cap kept in is ejected at its next error once the cap allows it.
    let mut service = Service::new(10);
    service.record(1, &BAD);
    assert_eq!(service.record(2, &BAD), None);
    service.advance(30);
    assert_eq!(service.record(2, &BAD[..1]), Some(30));
}

#[test]
fn endpoint_churn_does_not_leak_records() {
    let mut service = Service::new(3);
    for index in 0..10_000 {
        service.record(index, &BAD[..1]);
    }
    assert!(service.outliers.records.len() <= 16);
    let mut healthy = Service::new(3);
    healthy.record(1, &[AttemptOutcome::Status(503), GOOD]);
    assert!(healthy.outliers.records.is_empty());
}

#[test]
fn interval_rounds_ejection_times_and_decays_the_ejection_count() {
    let mut service = Service::new(10);
    service.policy.interval = Some(Duration::from_secs(20));
    assert_eq!(service.record(1, &BAD), Some(40));
    service.advance(41);
    assert_eq!(service.record(1, &BAD), Some(60));
    // One healthy interval after the second ejection lowers the count to one.
    service.advance(60 + 21);
    assert_eq!(service.record(1, &[GOOD]), None);
    assert_eq!(service.record(1, &BAD), Some(60));
    service.advance(60 + 41);
    assert_eq!(service.record(1, &[GOOD]), None);
    assert_eq!(service.record(1, &BAD), Some(40));
}
