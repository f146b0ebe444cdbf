// SPDX-License-Identifier: Apache-2.0
//! Per-destination throughput history, used to choose the worker for the next connection.

use std::collections::HashMap;
use std::net::SocketAddr;

use hbone::Meter;
use ops::workers::Throughput;
use parking_lot::Mutex;

/// A connection that transfers at least this many bytes is a bulk connection, which is worth a second worker.
const BULK_BYTES: u64 = 16 << 20;

/// Consecutive small connections after which a destination no longer counts as bulk.
const EXPIRE_AFTER_CONNECTIONS: u8 = 16;

const MAX_DESTINATIONS: usize = 256;

/// The history of one pod. Unknown destinations are expected to have low throughput.
#[derive(Debug, Default)]
pub(crate) struct ThroughputHints {
    /// Bulk destinations, each with the number of small connections left until its entry expires.
    bulk: Mutex<HashMap<SocketAddr, u8>>,
}

impl ThroughputHints {
    pub(crate) fn expected(&self, destination: SocketAddr) -> Throughput {
        match self.bulk.lock().contains_key(&destination) {
            true => Throughput::High,
            false => Throughput::Low,
        }
    }

    /// Records the bytes that a finished connection transferred in both directions.
    pub(crate) fn record(&self, destination: SocketAddr, meter: &Meter) {
        self.record_bytes(destination, meter.sent().saturating_add(meter.received()));
    }

    fn record_bytes(&self, destination: SocketAddr, bytes: u64) {
        let mut bulk = self.bulk.lock();
        if bytes >= BULK_BYTES {
            if bulk.len() < MAX_DESTINATIONS || bulk.contains_key(&destination) {
                bulk.insert(destination, EXPIRE_AFTER_CONNECTIONS);
            }
        } else if let Some(remaining) = bulk.get_mut(&destination) {
            *remaining -= 1;
            if *remaining == 0 {
                bulk.remove(&destination);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bulk_hint_expires_after_enough_small_connections() {
        let hints = ThroughputHints::default();
        let to = SocketAddr::from(([10, 0, 0, 1], 80));
        hints.record_bytes(to, BULK_BYTES - 1);
        assert_eq!(hints.expected(to), Throughput::Low);
        hints.record_bytes(to, BULK_BYTES);
        for _ in 0..EXPIRE_AFTER_CONNECTIONS {
            assert_eq!(hints.expected(to), Throughput::High);
            hints.record_bytes(to, 1);
        }
        assert_eq!(hints.expected(to), Throughput::Low);
    }

    #[test]
    fn tracked_destinations_are_bounded() {
        let hints = ThroughputHints::default();
        for port in 0..1000 {
            hints.record_bytes(SocketAddr::from(([10, 0, 0, 1], port)), BULK_BYTES);
        }
        assert_eq!(hints.bulk.lock().len(), MAX_DESTINATIONS);
    }
}
