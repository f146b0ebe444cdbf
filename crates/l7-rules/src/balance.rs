// SPDX-License-Identifier: Apache-2.0
//! Load balancing: picks an endpoint by session, hash or load.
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

pub mod load;
pub mod pick;
