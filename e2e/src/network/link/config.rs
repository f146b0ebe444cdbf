// SPDX-License-Identifier: Apache-2.0
//! Link impairment settings and their text form: `delay=20ms,jitter=5ms,loss=1%,reorder=2%,rate=50mbit,mtu=1400`.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// Impairments applied to each direction of a link.
#[derive(Debug, Clone, PartialEq)]
pub struct LinkConfig {
    /// One-way delay.
    pub delay: Duration,
    /// Maximum random extra delay. It does not reorder packets.
    pub jitter: Duration,
    /// Fraction of packets that are dropped, from 0 to 1.
    pub loss: f64,
    /// Fraction of packets that are delayed so that later ones overtake them.
    pub reorder: f64,
    /// Bits per second. Packets that would queue for longer than [`MAX_QUEUE_DELAY`] are dropped.
    pub rate: Option<u64>,
    /// The same for each flow, as clouds have it.
    pub flow_rate: Option<u64>,
    /// Maximum packet size in bytes.
    pub mtu: u32,
    /// Seed of the random number generator.
    pub seed: u64,
}

/// How long a packet may queue for a rate-limited link.
pub(super) const MAX_QUEUE_DELAY: Duration = Duration::from_millis(200);

/// The largest delay and jitter.
const MAX_DELAY: Duration = Duration::from_secs(10);

impl Default for LinkConfig {
    fn default() -> Self {
        Self {
            delay: Duration::ZERO,
            jitter: Duration::ZERO,
            loss: 0.0,
            reorder: 0.0,
            rate: None,
            flow_rate: None,
            mtu: 1500,
            seed: 1,
        }
    }
}

impl FromStr for LinkConfig {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut config = Self::default();
        for part in text
            .split(',')
            .map(str::trim)
            .filter(|part| !part.is_empty())
        {
            let (name, value) = part
                .split_once('=')
                .ok_or_else(|| format!("`{part}`: expected NAME=VALUE"))?;
            let invalid = |problem: &str| format!("{name}: `{value}` is {problem}");
            match name {
                "delay" => {
                    config.delay =
                        parse_delay(value).ok_or_else(|| invalid("not a duration like 20ms"))?
                }
                "jitter" => {
                    config.jitter =
                        parse_delay(value).ok_or_else(|| invalid("not a duration like 5ms"))?
                }
                "loss" => {
                    config.loss =
                        parse_percent(value).ok_or_else(|| invalid("not a percentage like 1%"))?
                }
                "reorder" => {
                    config.reorder =
                        parse_percent(value).ok_or_else(|| invalid("not a percentage like 1%"))?
                }
                "rate" => {
                    config.rate =
                        Some(parse_rate(value).ok_or_else(|| invalid("not a rate like 50mbit"))?);
                }
                "flow-rate" => {
                    config.flow_rate =
                        Some(parse_rate(value).ok_or_else(|| invalid("not a rate like 50mbit"))?);
                }
                "mtu" => {
                    // 1280 is the minimum MTU of IPv6 (RFC 8200 section 5).
                    let mtu = value.parse().ok().filter(|mtu| (1280..=9000).contains(mtu));
                    config.mtu = mtu.ok_or_else(|| invalid("not between 1280 and 9000"))?;
                }
                "seed" => config.seed = value.parse().map_err(|_| invalid("not a number"))?,
                other => {
                    return Err(format!(
                        "unknown link setting `{other}`; expected one of: delay, jitter, loss, reorder, rate, flow-rate, mtu, seed"
                    ));
                }
            }
        }
        Ok(config)
    }
}

/// The unit is required: a bare number would be read as seconds.
fn parse_delay(text: &str) -> Option<Duration> {
    ops::duration::parse(text)
        .filter(|delay| text.ends_with(char::is_alphabetic) && *delay <= MAX_DELAY)
}

fn parse_percent(text: &str) -> Option<f64> {
    let percent: f64 = text.strip_suffix('%')?.parse().ok()?;
    (0.0..=100.0).contains(&percent).then_some(percent / 100.0)
}

fn parse_rate(text: &str) -> Option<u64> {
    let (number, scale) = match text.strip_suffix("gbit") {
        Some(number) => (number, 1_000_000_000),
        None => match text.strip_suffix("mbit") {
            Some(number) => (number, 1_000_000),
            None => (text.strip_suffix("kbit")?, 1_000),
        },
    };
    number
        .parse::<u64>()
        .ok()
        .and_then(|number| number.checked_mul(scale))
        .filter(|rate| *rate > 0)
}

impl fmt::Display for LinkConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "delay={}us,jitter={}us,loss={}%,reorder={}%,mtu={},seed={}",
            self.delay.as_micros(),
            self.jitter.as_micros(),
            self.loss * 100.0,
            self.reorder * 100.0,
            self.mtu,
            self.seed
        )?;
        for (name, rate) in [("rate", self.rate), ("flow-rate", self.flow_rate)] {
            if let Some(rate) = rate {
                write!(f, ",{name}={}kbit", rate / 1000)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_parses_and_round_trips() {
        let config: LinkConfig =
            "delay=20ms,jitter=500us, loss=1%,reorder=0.5%,rate=50mbit,flow-rate=5mbit,mtu=1400,seed=7"
                .parse()
                .unwrap();
        let expected = LinkConfig {
            delay: Duration::from_millis(20),
            jitter: Duration::from_micros(500),
            loss: 0.01,
            reorder: 0.005,
            rate: Some(50_000_000),
            flow_rate: Some(5_000_000),
            mtu: 1400,
            seed: 7,
        };
        assert_eq!(config, expected);
        assert_eq!(config.to_string().parse::<LinkConfig>().unwrap(), expected);
        assert_eq!("".parse::<LinkConfig>().unwrap(), LinkConfig::default());
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (text, part) in [
            ("delay", "NAME=VALUE"),
            ("delay=20", "delay"),
            ("delay=5", "delay"),
            ("delay=11s", "delay"),
            ("delay=-1ms", "delay"),
            ("loss=0.1", "1%"),
            ("loss=101%", "loss"),
            ("rate=fast", "rate"),
            ("rate=0mbit", "rate"),
            ("mtu=100", "1280"),
            ("colour=red", "expected one of"),
        ] {
            let error = text.parse::<LinkConfig>().unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
