// SPDX-License-Identifier: Apache-2.0
//! Detects wall clock steps by comparing the wall clock with the monotonic clock.

use std::fmt;
use std::time::{Duration, SystemTime};

use tokio::time::Instant;

/// How often the clocks are compared.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The smallest difference that counts as a step. NTP slewing within one interval and the delay between reading the two
/// clocks stay far below it.
const STEP_THRESHOLD: Duration = Duration::from_secs(1);

/// The last readings of the wall clock and the monotonic clock.
#[derive(Debug)]
pub(super) struct StepDetector {
    wall: SystemTime,
    monotonic: Instant,
}

/// Direction and size of a clock step. Resuming from suspend looks like a forward step.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ClockStep {
    Forward(Duration),
    Back(Duration),
}

impl fmt::Display for ClockStep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            // To the nearest second: the two clocks are not read at the same moment.
            Self::Forward(delta) => write!(f, "{:.0} s forward", delta.as_secs_f64()),
            Self::Back(delta) => write!(f, "{:.0} s back", delta.as_secs_f64()),
        }
    }
}

impl StepDetector {
    pub(super) fn new(wall: SystemTime) -> Self {
        Self {
            wall,
            monotonic: Instant::now(),
        }
    }

    /// Records a reading. Returns the step, if the clock was set since the previous reading.
    pub(super) fn observe(&mut self, wall: SystemTime) -> Option<ClockStep> {
        let monotonic = Instant::now();
        let expected = self.wall + monotonic.saturating_duration_since(self.monotonic);
        *self = Self { wall, monotonic };
        let step = match wall.duration_since(expected) {
            Ok(delta) => ClockStep::Forward(delta),
            Err(behind) => ClockStep::Back(behind.duration()),
        };
        let (ClockStep::Forward(delta) | ClockStep::Back(delta)) = step;
        (delta >= STEP_THRESHOLD).then_some(step)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_is_displayed_to_the_nearest_second() {
        let step = |millis| Duration::from_millis(millis);
        assert_eq!(ClockStep::Forward(step(2_999)).to_string(), "3 s forward");
        assert_eq!(ClockStep::Back(step(3_001)).to_string(), "3 s back");
    }

    #[tokio::test(start_paused = true)]
    async fn a_step_is_detected_only_when_the_clock_was_set() {
        const SECOND: Duration = Duration::from_secs(1);
        let mut wall = SystemTime::UNIX_EPOCH + 1_800_000_000 * SECOND;
        let mut detector = StepDetector::new(wall);
        for (elapsed, wall_elapsed, expected) in [
            (SECOND, SECOND, None),
            (3600 * SECOND, 3600 * SECOND, None),
            (SECOND, SECOND + SECOND / 2, None),
            (SECOND, 61 * SECOND, Some(ClockStep::Forward(60 * SECOND))),
            (SECOND, SECOND, None),
        ] {
            tokio::time::advance(elapsed).await;
            wall += wall_elapsed;
            assert_eq!(
                detector.observe(wall),
                expected,
                "{elapsed:?}, {wall_elapsed:?}"
            );
        }
        tokio::time::advance(SECOND).await;
        wall -= 59 * SECOND;
        assert_eq!(detector.observe(wall), Some(ClockStep::Back(60 * SECOND)));
    }
}
