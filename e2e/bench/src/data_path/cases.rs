// SPDX-License-Identifier: Apache-2.0
//! The benchmark cases, one per table row.

use super::load::LoadKind;

/// A kind of load on a number of connections, to a server on the same node or on the other one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BenchCase {
    pub id: &'static str,
    pub title: &'static str,
    pub kind: LoadKind,
    pub connections: usize,
    pub same_node: bool,
}

const fn case(
    id: &'static str,
    title: &'static str,
    kind: LoadKind,
    connections: usize,
) -> BenchCase {
    BenchCase {
        id,
        title,
        kind,
        connections,
        same_node: false,
    }
}

const fn same_node(case: BenchCase) -> BenchCase {
    BenchCase {
        same_node: true,
        ..case
    }
}

/// In table order.
pub(crate) const CASES: &[BenchCase] = &[
    case("bulk-up-1", "bulk up, 1 stream", LoadKind::BulkUp, 1),
    case("bulk-down-1", "bulk down, 1 stream", LoadKind::BulkDown, 1),
    case("bulk-up-8", "bulk up, 8 streams", LoadKind::BulkUp, 8),
    case("bulk-down-8", "bulk down, 8 streams", LoadKind::BulkDown, 8),
    case(
        "http-16",
        "HTTP keep-alive, 16 connections",
        LoadKind::Http,
        16,
    ),
    case(
        "http-64",
        "HTTP keep-alive, 64 connections",
        LoadKind::Http,
        64,
    ),
    case(
        "connect-1",
        "new connections, 1 at a time",
        LoadKind::Connect,
        1,
    ),
    case(
        "connect-16",
        "new connections, 16 at a time",
        LoadKind::Connect,
        16,
    ),
    case("ping-1", "1-byte round trips", LoadKind::Ping, 1),
    same_node(case(
        "same-bulk-up-1",
        "same node: bulk up, 1 stream",
        LoadKind::BulkUp,
        1,
    )),
    same_node(case(
        "same-bulk-down-1",
        "same node: bulk down, 1 stream",
        LoadKind::BulkDown,
        1,
    )),
    same_node(case(
        "same-http-16",
        "same node: HTTP, 16 connections",
        LoadKind::Http,
        16,
    )),
    same_node(case(
        "same-connect-16",
        "same node: new connections, 16 at a time",
        LoadKind::Connect,
        16,
    )),
    same_node(case(
        "same-ping-1",
        "same node: 1-byte round trips",
        LoadKind::Ping,
        1,
    )),
];

impl BenchCase {
    pub(crate) fn find(id: &str) -> Option<&'static Self> {
        CASES.iter().find(|case| case.id == id)
    }

    /// The unit of the rate.
    pub(crate) fn unit(&self) -> &'static str {
        match self.kind {
            LoadKind::BulkUp | LoadKind::BulkDown => "Gbit/s",
            LoadKind::Http | LoadKind::Requests => "requests/s",
            LoadKind::Connect | LoadKind::Idle | LoadKind::IdleRequests => "connections/s",
            LoadKind::Ping => "trips/s",
        }
    }

    /// Converts a count and a duration to a rate in that unit.
    pub(crate) fn rate(&self, units: u64, seconds: f64) -> f64 {
        let per_second = units as f64 / seconds;
        match self.kind {
            LoadKind::BulkUp | LoadKind::BulkDown => per_second * 8.0 / 1e9,
            _ => per_second,
        }
    }

    /// The amount of work per which CPU time is reported.
    pub(crate) fn cpu_unit(&self) -> &'static str {
        match self.kind {
            LoadKind::BulkUp | LoadKind::BulkDown => "GiB",
            _ => "10,000",
        }
    }

    /// Converts a count to multiples of that amount.
    pub(crate) fn to_cpu_units(self, units: u64) -> f64 {
        match self.kind {
            LoadKind::BulkUp | LoadKind::BulkDown => units as f64 / f64::from(1 << 30),
            _ => units as f64 / 1e4,
        }
    }
}
