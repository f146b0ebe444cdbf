// SPDX-License-Identifier: Apache-2.0
//! Slow start. Ramps up a new endpoint's weight while it fills caches, compiles code and opens connections.

use std::time::Duration;

/// Slow start settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SlowStart {
    /// Duration of the ramp. Zero disables it, which is Istio's default.
    pub window: Duration,
    /// The initial weight, in percent.
    pub min_percent: u32,
}

impl Default for SlowStart {
    fn default() -> Self {
        Self {
            window: Duration::ZERO,
            min_percent: 10,
        }
    }
}

impl SlowStart {
    /// The percentage of its weight that an endpoint of this age gets. An unknown age gives 100.
    pub fn percent(self, age: Option<Duration>) -> u32 {
        match age {
            Some(age) if age < self.window => {
                let ramp = age.as_micros() * 100 / self.window.as_micros().max(1);
                let ramp = u32::try_from(ramp).unwrap_or(100);
                ramp.clamp(self.min_percent.clamp(1, 100), 100)
            }
            _ => 100,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weight_grows_linearly_from_the_minimum() {
        let start = SlowStart {
            window: Duration::from_secs(100),
            min_percent: 10,
        };
        for (age, percent) in [
            (0, 10),
            (5, 10),
            (10, 10),
            (11, 11),
            (50, 50),
            (99, 99),
            (100, 100),
            (1000, 100),
        ] {
            assert_eq!(
                start.percent(Some(Duration::from_secs(age))),
                percent,
                "{age}"
            );
        }
        assert_eq!(start.percent(None), 100);
        assert_eq!(SlowStart::default().percent(Some(Duration::ZERO)), 100);
        // Never zero, because an endpoint without traffic never warms up.
        let zero_min = SlowStart {
            min_percent: 0,
            ..start
        };
        assert_eq!(zero_min.percent(Some(Duration::ZERO)), 1);
    }
}
