// SPDX-License-Identifier: Apache-2.0
//! Tools that several test suites, and the tour, share.
//!
//! - [`fault_run`], [`load`]: background traffic during a fault, and its results
//! - [`rollout`]: replaces a ztunnel under its open connections
//! - [`ca`]: the files of a plugged-in CA
//! - [`ingress`]: an ingress gateway and its certificate
//! - [`envoy`]: Envoy in the place of a sidecar
//! - [`clients`]: `helm` and `kubectl`

pub mod clients;
pub mod envoy;
pub mod fault_run;
pub mod ingress;
pub mod load;
pub mod rollout;

pub use crate::lab::ca;
