// SPDX-License-Identifier: Apache-2.0
//! Traffic shaper for one direction of a link. Decides when each packet is delivered, or drops it. No I/O or clock.
//!
//! ```text
//!  enqueue ─► lost? ─► rate limit queue ─► delay + jitter ─► delivery
//!                      full: dropped       reordered: later packets overtake it
//! ```
//! The result is deterministic for the same packets, times and seed.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashMap};
use std::time::Duration;

use super::config::{LinkConfig, MAX_QUEUE_DELAY};

/// Maximum bytes in flight per direction. Further packets are dropped.
const MAX_BYTES_IN_FLIGHT: usize = 64 << 20;
/// Extra delay of a reordered packet if neither delay nor jitter is configured.
const MIN_REORDER_DELAY: Duration = Duration::from_millis(1);

/// Shapes one direction. Times are relative to an arbitrary epoch.
#[derive(Debug)]
pub(super) struct Shaper {
    config: LinkConfig,
    rng: SplitMix64,
    /// When the rate limiter will have sent all queued packets.
    free_at: Duration,
    /// The same for each flow that has queued packets.
    flows: HashMap<Vec<u8>, Duration>,
    /// Delivery time of the latest in-order packet. Later ones do not arrive before it.
    last_delivery: Duration,
    number: u64,
    bytes: usize,
    in_flight: BinaryHeap<Reverse<Packet>>,
}

/// Ordered by delivery time, then by sequence number.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Packet {
    deliver_at: Duration,
    number: u64,
    bytes: Vec<u8>,
}

impl Shaper {
    pub(super) fn new(config: &LinkConfig, direction: u64) -> Self {
        Self {
            config: config.clone(),
            rng: SplitMix64::new(config.seed, direction),
            free_at: Duration::ZERO,
            flows: HashMap::new(),
            last_delivery: Duration::ZERO,
            number: 0,
            bytes: 0,
            in_flight: BinaryHeap::new(),
        }
    }

    /// Applies a new configuration. Packets in flight are not affected.
    pub(crate) fn reconfigure(&mut self, config: &LinkConfig, direction: u64) {
        self.config = config.clone();
        self.rng = SplitMix64::new(config.seed, direction);
    }

    /// Queues or drops a packet.
    pub(crate) fn enqueue(&mut self, now: Duration, bytes: Vec<u8>) {
        // Use three random numbers for every packet, so that one packet's outcome does not shift those of later ones.
        let (lost, reordered, jitter) = (
            self.rng.next_f64(),
            self.rng.next_f64(),
            self.rng.next_f64(),
        );
        if lost < self.config.loss || self.bytes + bytes.len() > MAX_BYTES_IN_FLIGHT {
            return;
        }
        let Some(departure) = pass_queue(&mut self.free_at, self.config.rate, now, bytes.len())
        else {
            return;
        };
        let arrival = departure + self.config.delay + self.config.jitter.mul_f64(jitter);
        let deliver_at = if reordered < self.config.reorder {
            arrival
                + (self.config.delay / 2)
                    .max(self.config.jitter)
                    .max(MIN_REORDER_DELAY)
        } else {
            self.last_delivery = self.last_delivery.max(arrival);
            self.last_delivery
        };
        // Last, so that the queue of one flow delays no other.
        let Some(deliver_at) = self.pass_flow_queue(deliver_at, &bytes) else {
            return;
        };
        self.bytes += bytes.len();
        self.in_flight.push(Reverse(Packet {
            deliver_at,
            number: self.number,
            bytes,
        }));
        self.number += 1;
    }

    fn pass_flow_queue(&mut self, arrival: Duration, packet: &[u8]) -> Option<Duration> {
        if self.config.flow_rate.is_none() {
            return Some(arrival);
        }

        // The addresses and ports, in a packet without options or extension headers.
        let is_ipv6 = packet.first().is_some_and(|first| first >> 4 == 6);
        let flow = packet
            .get(if is_ipv6 { 8..44 } else { 12..24 })
            .unwrap_or_default();
        if !self.flows.contains_key(flow) {
            self.flows.retain(|_, free_at| *free_at > arrival);
            self.flows.insert(flow.to_vec(), arrival);
        }
        pass_queue(
            self.flows.get_mut(flow)?,
            self.config.flow_rate,
            arrival,
            packet.len(),
        )
    }

    /// Returns the next packet whose delivery time has passed.
    pub(crate) fn dequeue(&mut self, now: Duration) -> Option<Vec<u8>> {
        if self.next_delivery()? > now {
            return None;
        }
        let Reverse(packet) = self.in_flight.pop()?;
        self.bytes -= packet.bytes.len();
        Some(packet.bytes)
    }

    /// Returns the delivery time of the next packet.
    pub(crate) fn next_delivery(&self) -> Option<Duration> {
        self.in_flight
            .peek()
            .map(|Reverse(packet)| packet.deliver_at)
    }
}

/// When a packet leaves a queue that sends at `rate`. `None` if the queue is full.
fn pass_queue(
    free_at: &mut Duration,
    rate: Option<u64>,
    arrival: Duration,
    bytes: usize,
) -> Option<Duration> {
    let Some(rate) = rate else {
        return Some(arrival);
    };
    let start = Some(arrival.max(*free_at)).filter(|start| *start <= arrival + MAX_QUEUE_DELAY)?;
    *free_at = start + Duration::from_secs_f64(bytes as f64 * 8.0 / rate as f64);
    Some(*free_at)
}

/// A PRNG with the same output on every machine (splitmix64).
#[derive(Debug, Clone)]
struct SplitMix64(u64);

impl SplitMix64 {
    fn new(seed: u64, direction: u64) -> Self {
        let mut rng = Self(seed);
        let start = rng.next_u64();
        Self(start ^ direction.wrapping_mul(0x9e37_79b9_7f4a_7c15))
    }

    fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut mixed = self.0;
        mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    /// Returns a number in `[0, 1)`.
    fn next_f64(&mut self) -> f64 {
        (self.next_u64() >> 11) as f64 / (1_u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    /// Sends numbered packets 1 ms apart and returns their arrival times.
    fn send(config: &str, count: u16) -> Vec<(u16, Duration)> {
        let mut shaper = Shaper::new(&config.parse().unwrap(), 0);
        let mut arrived = Vec::new();
        for at in 0..=u32::from(count) + 20_000 {
            let now = MS * at;
            if at < u32::from(count) {
                let number = u16::try_from(at).unwrap();
                shaper.enqueue(now, number.to_be_bytes().to_vec());
            }
            while let Some(bytes) = shaper.dequeue(now) {
                arrived.push((u16::from_be_bytes([bytes[0], bytes[1]]), now));
            }
            if at >= u32::from(count) && shaper.next_delivery().is_none() {
                break;
            }
        }
        assert_eq!(shaper.bytes, 0);
        arrived
    }

    #[test]
    fn delay_applies_to_every_packet_and_keeps_order() {
        let arrived = send("delay=20ms", 100);
        assert_eq!(arrived.len(), 100);
        for (number, at) in arrived {
            assert_eq!(at, MS * (u32::from(number) + 20));
        }
    }

    #[test]
    fn each_flow_has_a_queue_of_its_own() {
        let mut shaper = Shaper::new(&"flow-rate=8mbit".parse().unwrap(), 0);
        for flow in [1, 1, 1, 2] {
            shaper.enqueue(Duration::ZERO, vec![flow; 1000]);
        }

        let arrived = [1, 2, 3]
            .map(|at| Vec::from_iter(std::iter::from_fn(|| Some(shaper.dequeue(MS * at)?[0]))));

        assert_eq!(arrived, [vec![1, 2], vec![1], vec![1]]);
    }

    #[test]
    fn jitter_never_lets_one_packet_overtake_another() {
        let arrived = send("delay=5ms,jitter=10ms", 1000);
        assert!(arrived.windows(2).all(|pair| pair[0].0 < pair[1].0));
        let late = arrived
            .iter()
            .filter(|(number, at)| *at > MS * (u32::from(*number) + 7));
        assert!(late.count() > 100);
    }

    #[test]
    fn loss_and_reordering_match_configured_rates() {
        let arrived = send("loss=1%", 20_000);
        assert!(
            (19_700..19_900).contains(&arrived.len()),
            "{}",
            arrived.len()
        );
        let arrived = send("delay=10ms,reorder=5%", 20_000);
        assert_eq!(arrived.len(), 20_000);
        let overtaken = arrived
            .windows(2)
            .filter(|pair| pair[0].0 > pair[1].0)
            .count();
        assert!((800..1200).contains(&overtaken), "{overtaken}");
    }

    #[test]
    fn same_seed_gives_same_result() {
        let config = "delay=3ms,jitter=4ms,loss=5%,reorder=5%,seed=9";
        assert_eq!(send(config, 2000), send(config, 2000));
        assert_ne!(send(config, 2000), send(&config.replace("=9", "=10"), 2000));
    }

    #[test]
    fn a_rate_spaces_packets_and_bounds_the_queue() {
        let mut shaper = Shaper::new(&"rate=8kbit".parse().unwrap(), 0);
        for _ in 0..10 {
            shaper.enqueue(Duration::ZERO, vec![0; 100]);
        }
        // 100 bytes take 100 ms, so the fourth packet would exceed the maximum queue delay.
        let mut delivery_times = Vec::new();
        while let Some(next) = shaper.next_delivery() {
            delivery_times.push(next);
            assert!(shaper.dequeue(next).is_some());
        }
        assert_eq!(delivery_times, [MS * 100, MS * 200, MS * 300]);
    }

    proptest! {
        #[test]
        fn nothing_arrives_early_or_twice(delay in 0_u64..50, jitter in 0_u64..50, loss in 0..100, reorder in 0..100, seed: u64) {
            let config = format!("delay={delay}ms,jitter={jitter}ms,loss={loss}%,reorder={reorder}%,seed={seed}");
            let mut seen = std::collections::BTreeSet::new();
            for (number, at) in send(&config, 200) {
                prop_assert!(seen.insert(number));
                prop_assert!(at >= MS * u32::from(number) + Duration::from_millis(delay));
            }
        }
    }
}
