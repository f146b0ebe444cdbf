// SPDX-License-Identifier: Apache-2.0
//! Load balancing and resilience: circuit breaking, outlier detection, retries and timeouts.
//!
//! These modules do no I/O; callers pass in the time and randomness. They build on `mesh`, which determines the
//! endpoints that exist, are ready, are nearest and accept connections.
//!
//! ```text
//! traffic: the configuration
//!
//! request ─► circuit ─► pick ─────────────► attempt ─► outcome ─┬─► outlier: eject the endpoint?
//!            breaker    session, hash, load  timeouts           ├─► load: record the latency
//!                          ▲                                    └─► retry: another attempt?
//!                          └──────────────────────────────────────────┘
//! ```

pub mod traffic;

pub mod circuit_breaker;
pub mod timeouts;

pub mod locality;
pub mod pick;

pub mod affinity;
pub use mesh::hash;
pub mod load;
pub mod slow_start;

pub mod outlier;

pub mod retry;
