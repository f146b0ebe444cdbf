// SPDX-License-Identifier: Apache-2.0
//! Integration tests of `proto`. One module for each suite.

mod golden;
mod newer_peer;
mod released;
