// SPDX-License-Identifier: Apache-2.0
//! The parts of telemetry that are the same in both proxies. Access log lines and response flags are not: ztunnel's
//! follow Istio's ztunnel, and the waypoint's follow Envoy.

mod labels;
pub mod otlp;
mod peer;
mod recent_failures;
mod tcp;

pub use self::labels::{ServiceName, WorkloadLabels, or_unknown, standard_labels};
pub use self::peer::{baggage, source_workload};
pub use self::recent_failures::{RecentFailures, caller_name};
pub use self::tcp::{NearSide, TcpCounters};
