// SPDX-License-Identifier: Apache-2.0
//! Integration tests of the node agent and the CNI plugin. One module for each suite, and their fixtures.

#![allow(clippy::unwrap_used, reason = "test helpers may panic")]

mod lab;
mod support;

mod agent;
mod any_state;
mod capture;
mod cni;
mod live;
mod plan;
mod zds;
